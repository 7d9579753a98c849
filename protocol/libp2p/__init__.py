"""The Transport for real networks: the p2p daemon, framing, bandwidth caps, reachability checks, relaying and the DHT.

The entry point is :mod:`.transport`. It may import ``base`` and ``wire``.
"""
