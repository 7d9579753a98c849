"""The signers and the manifest of the specification's examples."""

import numpy as np

from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer

from ..support.unsigned_manifest import unsigned_manifest

A = Ed25519Signer.from_seed(bytes(range(32)))
B = Ed25519Signer.from_seed(bytes(range(32, 64)))
PARAMETERS, CHUNK = 70, 64
LAYOUT = ChunkLayout(PARAMETERS, CHUNK)


def manifest() -> Manifest:
    state = GlobalState.fresh(LAYOUT, np.zeros(PARAMETERS, np.float32))
    return unsigned_manifest(
        "example",
        parameters=PARAMETERS,
        theta0=state.digest().hex(),
        state={"chunk": CHUNK},
        round={
            "inner_steps": 50,
            "quorum": 2,
            "max_group": 16,
            "silence": 5.0,
            "grace": 0.25,
            "overlap": 0,
            "merge": "carry",
            "mix": 0.5,
            "weight_cap": 25600,
            "first_lease": 100,
            "max_lease": 400,
        },
        outer={"optimizer": "nesterov", "lr": 0.7, "momentum": 0.6},
        codec={"name": "int8", "error_feedback": 1.0},
        budget={"rounds": 60},
    ).sign(A)
