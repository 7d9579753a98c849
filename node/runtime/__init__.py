"""The running node: its session and the daemon.

The entry point is :mod:`.daemon`, and :mod:`.life` has the loop that a node runs. It may import ``atoll.protocol``,
``models``, ``data``, ``training``, ``islands`` and ``monitor``.
"""
