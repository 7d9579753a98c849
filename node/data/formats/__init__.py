"""File formats, and the layouts of rows that become training examples.

The entry point is :mod:`.rows`. It may import what ``data`` may.
"""
