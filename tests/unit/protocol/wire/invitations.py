"""An invitation, and the address that carries it."""

from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.ticket import (
    Invitation,
)

RUN = bytes(range(32))
OWNER, BOOTSTRAP, SECOND, PEER = (Ed25519Signer.from_seed(bytes([seed]) * 32) for seed in range(4))
INVITATION = Invitation.issue(
    RUN, OWNER, [BOOTSTRAP.peer_id, SECOND.peer_id], uses=2, expires=1000, secret=bytes(range(100, 132))
)
ADDRESS = RunAddress(RUN, [f"/ip4/127.0.0.1/tcp/1/p2p/{BOOTSTRAP.peer_id}"], INVITATION)
