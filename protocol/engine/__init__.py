"""The state machine of a peer. Start reading at ``Peer._main``.

The entry point is :mod:`.peer`. It may import ``base``, ``codecs``, ``diloco``, ``wire``, ``rules``, ``storage``,
``membership``, ``sync`` and ``averaging``.
"""
