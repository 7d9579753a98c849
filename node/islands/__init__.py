"""Implementations of the Island interface: the trainer process and its child.

The entry point is :mod:`.process_island`. It may import ``atoll.protocol``, ``models``, ``data`` and ``training``.
"""
