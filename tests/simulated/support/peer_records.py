"""Directory records for the tests of status reports."""

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.peer_records import Record

OWNER = Ed25519Signer.from_seed(bytes(32))
SEED = f"/ip4/127.0.0.1/tcp/9/p2p/{OWNER.peer_id}"


def records_of(run: Manifest, head: Head, *peers: str) -> list[Record]:
    return [
        Record(
            run=run.run_id,
            peer=peer,
            issued=1.0,
            expires=61.0,
            addresses=(),
            state="training",
            head=head,
            reachable=True,
        )
        for peer in peers
    ]
