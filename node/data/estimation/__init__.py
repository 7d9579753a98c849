"""Estimates the size of a data set from a sample of its rows, so that a plan need not read all of it.

The entry point is :mod:`.estimate`. It may import what ``data`` may.
"""
