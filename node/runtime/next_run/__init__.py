"""Lets a node outlast its run, for ``atoll node --follow``. The entry point is :class:`.follower.Follower`.

It imports no model code, so the process that waits holds no GPU and little memory.
"""
