"""What a node needs to share a PC with its owner: the signals to which it gives way, and the ways to keep it awake.

The entry point is :mod:`.giving_way`. It may import what ``runtime`` may.
"""
