"""A manifest whose run id is known, and its owner."""

from atoll.protocol.wire.identity import Ed25519Signer

from ....support.unsigned_manifest import unsigned_manifest

OWNER = Ed25519Signer.from_seed(bytes(range(32)))
KNOWN = unsigned_manifest(
    "known", parameters=1000, theta0="00" * 32, model={"a": 1.5}, data={"source": "é"}, inner={"lr": 1e-3}
)
