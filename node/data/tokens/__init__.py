"""Tokenizers, chat templates, and the tokens and loss mask of an example.

The entry point is :mod:`.packing`. It may import what ``data`` may.
"""
