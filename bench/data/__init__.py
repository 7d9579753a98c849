"""Benchmarks of what it costs to prepare the data of a run."""
