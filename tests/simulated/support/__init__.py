"""Swarms, scenarios and fixtures that several files of simulated tests share."""
