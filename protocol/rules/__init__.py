"""Rules that all peers evaluate identically: the manifest, and which rosters and commits are valid.

The entry point is :mod:`.manifest`. It may import ``base``, ``codecs``, ``diloco`` and ``wire``.
"""
