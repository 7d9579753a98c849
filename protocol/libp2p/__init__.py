"""The Transport for real networks: the p2p daemon, framing, reachability checks and the DHT.

The entry point is :mod:`.transport`. It may import ``base`` and ``wire``.
"""
