"""A signer that is fast enough for simulations, and has no place outside them."""

from functools import lru_cache

from blake3 import blake3

from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transport import PeerId


class FastSigner(Signer):
    """INSECURE, FOR SIMULATION ONLY: anyone who knows a peer's id can sign as that peer.

    A signature is a BLAKE3 hash keyed by the peer id, which may be any string. This is about forty times cheaper than
    Ed25519 and still detects a signature of the wrong message or from the wrong peer.
    """

    def __init__(self, peer_id: PeerId) -> None:
        self.peer_id = peer_id

    def sign(self, message: bytes) -> bytes:
        return blake3(message, key=_simulation_key(self.peer_id)).digest()

    def verify(self, peer: PeerId, message: bytes, signature: bytes) -> bool:
        return signature == blake3(message, key=_simulation_key(peer)).digest()


@lru_cache(maxsize=4096)
def _simulation_key(peer: PeerId) -> bytes:
    return blake3(peer.encode(), derive_key_context="atoll 2025 insecure simulation signer").digest()
