"""One averaging round: the Island interface, the replica, the all-reduce and the vote.

The entry point is :mod:`.round`. It may import ``base``, ``codecs``, ``diloco``, ``wire``, ``rules`` and
``membership``.
"""
