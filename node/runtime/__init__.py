"""The running node: its session and the daemon.

The entry point is :mod:`.daemon`. It may import ``atoll.protocol``, ``models``, ``data``, ``training``, ``islands`` and
``monitor``.
"""
