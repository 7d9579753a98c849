"""Checks of whether a machine can take part in a run.

The entry point is :mod:`.doctor`. It may import what ``runtime`` may.
"""
