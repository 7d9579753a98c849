"""The peer directory, control messages, bandwidth estimates and clock skew.

The entry point is :mod:`.directory`. It may import ``base``, ``codecs``, ``diloco``, ``wire``, ``rules`` and
``storage``.
"""
