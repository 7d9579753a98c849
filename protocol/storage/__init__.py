"""The commit log and the checkpoints in a peer's state folder.

The entry point is :mod:`.store`. It may import ``base``, ``codecs``, ``diloco``, ``wire`` and ``rules``.
"""
