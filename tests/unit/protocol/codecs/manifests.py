"""Manifests that select a codec."""

from atoll.protocol.rules.manifest import Manifest

from ....support.unsigned_manifest import unsigned_manifest

SIZE, MEMBERS = 10_000, 5


def manifest(codec: str = "sparse", **more: object) -> Manifest:
    return unsigned_manifest(
        "averages",
        parameters=SIZE,
        theta0="00" * 32,
        state={"chunk": 16384},
        codec={"name": codec, "error_feedback": 0.9, **more},
    )
