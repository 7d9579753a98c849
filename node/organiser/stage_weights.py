"""Joins the whole model from the state folders of a run with stages."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from atoll.node.models import export as checkpoints
from atoll.node.models.config import read_model_table
from atoll.node.models.export import Checkpoint, Provenance
from atoll.protocol.base.errors import CheckpointError, StateError
from atoll.protocol.rules.manifest import Manifest, StageManifest
from atoll.protocol.rules.stages import model_digest, stage_folder
from atoll.protocol.storage.store import Store

Replay = Callable[[Store, Manifest, Path, bytes], Checkpoint]
"""Returns the weights at a commit id from a store, which belongs to the given manifest and folder."""


def join_stages(path: Path, manifest: Manifest, folders: Sequence[Path], replay: Replay) -> Checkpoint:
    """Return the whole model at the newest outer step that these state folders hold for every stage.

    Raises:
        CheckpointError: There is no such step. The message names the stages that are missing in ``path``.
    """
    with contextlib.ExitStack() as stack:
        sources: list[dict[int, Callable[[], Checkpoint]]] = [{} for _ in manifest.stage_manifests]
        for stage in manifest.stage_manifests:
            for folder in folders:
                sources[stage.index] |= _sources(stack, stage, folder / stage_folder(stage.index), replay)
        advice = (
            "give the run's address, the state folder of a stopped archive (that of a running one is locked), or a "
            "folder that holds the state folders of a lane"
        )
        if missing := [str(stage) for stage, steps in enumerate(sources) if not steps]:
            raise CheckpointError(f"{path} holds no trained weights of stage {' or '.join(missing)}; {advice}")
        if not (common := set(sources[0]).intersection(*sources)):
            newest = ", ".join(str(max(steps)) for steps in sources)
            raise CheckpointError(f"the stages in {path} are at the outer steps {newest}, and share none; {advice}")
        parts = [steps[max(common)]() for steps in sources]
    digest = model_digest(manifest.run_id, max(common), (bytes.fromhex(part.metadata.digest) for part in parts))
    model = read_model_table(manifest.model)
    metadata = replace(parts[0].metadata, run=manifest.run_id.hex(), model=model.to_table(), digest=digest.hex())
    contributors = {peer: name for part in parts for peer, name in part.provenance.contributors.items()}
    provenance = Provenance(",".join(part.provenance.commit for part in parts), dict(manifest.data), contributors)
    return Checkpoint(np.concatenate([part.params for part in parts]), model, metadata, provenance)


def _sources(
    stack: contextlib.ExitStack, stage: StageManifest, folder: Path, replay: Replay
) -> dict[int, Callable[[], Checkpoint]]:
    """Return a function that reads the stage's weights, for each outer step that ``folder`` can give."""
    found: dict[int, Callable[[], Checkpoint]] = {}
    for file in (folder / "checkpoints").glob("step-*.json"):
        with contextlib.suppress(ValueError):
            found[int(file.stem.removeprefix("step-"))] = partial(checkpoints.load, file, run=stage.run_id.hex())
    if not os.path.isdir(folder / "store"):
        return found
    with contextlib.suppress(StateError):  # The store of a running node is locked.
        store = Store.open(folder / "store", stage.run_id, stage.layout, warn=lambda text: None)
        stack.callback(store.close)
        best = store.best().id
        on_chain = {best, *(entry.parent for entry in store.chain(best, 1))}
        for head in store.restorable().values():
            if head.outer_step and head.id in on_chain:
                found[head.outer_step] = partial(replay, store, stage, folder, head.id)
    return found
