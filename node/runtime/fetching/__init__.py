"""Downloads of a node's data and model files, and sharing data with peers.

The entry point is :mod:`.data_feed`. It may import what ``runtime`` may.
"""
