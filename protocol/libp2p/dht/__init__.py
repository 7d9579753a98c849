"""The hivemind DHT node, with bounded messages, storage and request rates.

The entry point is :mod:`.node`. It may import ``base``, ``wire`` and ``libp2p``.
"""
