"""The Transport interface, identities, addresses, messages and signed records.

The entry point is :mod:`.transport`. It may import ``base``, ``codecs`` and ``diloco``.
"""
