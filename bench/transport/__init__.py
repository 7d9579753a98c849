"""The benchmark of the libp2p transport. It is all in ``__main__.py``."""
