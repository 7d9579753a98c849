"""BLAKE3, the only hash function of the protocol."""

from blake3 import blake3

type BytesLike = bytes | bytearray | memoryview
"""The buffer types that codecs, digests and transports accept."""


def blake3_digest(*parts: BytesLike) -> bytes:
    """Return the 32-byte BLAKE3 hash of the concatenated parts. The boundaries between parts do not affect it."""
    hasher = blake3()
    for part in parts:
        hasher.update(part)
    digest: bytes = hasher.digest()
    return digest
