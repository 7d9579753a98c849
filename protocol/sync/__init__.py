"""Serving the run's state to other peers, fetching it from them, and gossiping anchors.

The entry point is :mod:`.fetcher`. It may import ``base``, ``codecs``, ``diloco``, ``wire``, ``rules``, ``storage`` and
``membership``.
"""
