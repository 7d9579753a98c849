"""Reads the newest weights from what a run leaves on disk: a checkpoint, a state folder or a swarm's output folder."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from atoll.node.models import export as checkpoints
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.export import Checkpoint, Provenance
from atoll.node.models.lora import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from atoll.node.runtime.contributors import logged_contributors
from atoll.node.runtime.session import MANIFEST_FILE
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.errors import CheckpointError, StateError, StateLocked
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.stages import stage_folder
from atoll.protocol.storage.store import Store

from .stage_weights import join_stages

SOURCES = "a checkpoint, a node's state folder or a swarm's output folder"


def read_weights(path: Path) -> Checkpoint:
    """Return the newest global weights at ``path``. Raises :class:`StateError` if there are none."""
    if not os.path.lexists(path):
        raise CheckpointError(f"there is no checkpoint at {path}; give {SOURCES}")
    if _is_state_folder(path):
        folders = [path]
    elif os.path.isfile(path / MANIFEST_FILE) or _holds_stages(path):
        folders = [folder for folder in sorted(path.iterdir()) if _is_state_folder(folder)]
    elif os.path.isfile(path / "config.json") or os.path.isfile(path / ADAPTER_CONFIG):
        raise CheckpointError(f"{path} is an exported model, which transformers loads directly; give {SOURCES}")
    else:
        found = checkpoints.load(path)
        if (stage := found.model.to_table().get("stage")) is not None:
            raise CheckpointError(f"{path} holds only stage {stage} of its model; give the run's address or an archive")
        return found
    # A swarm writes this copy only at its end, so it is the newest state.
    found = checkpoints.load(path / "checkpoint") if os.path.isdir(path / "checkpoint") else _newest(path, folders)
    known = found.provenance.contributors
    logged = {peer: name or known.get(peer, "") for peer, name in logged_contributors(folders).items()}
    return replace(found, provenance=replace(found.provenance, contributors=known | logged))


def read_initial(path: Path) -> dict[str, NDArray[Any]]:
    """Return the trained tensors at ``path`` by name. ``path`` may also be the folder of a peft adapter."""
    if not os.path.isfile(path / ADAPTER_CONFIG):
        found = read_weights(path)
        return spec_of(found.model).unflatten(found.params)
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        return {name: tensor.float().numpy() for name, tensor in load_file(path / ADAPTER_WEIGHTS).items()}
    except (OSError, SafetensorError) as error:
        raise CheckpointError(f"cannot read {path / ADAPTER_WEIGHTS}: {error}; only safetensors are read") from None


def _is_state_folder(folder: Path) -> bool:
    return os.path.isfile(folder / MANIFEST_FILE) and any(
        os.path.isdir(parent / "store") for parent in (folder, folder / stage_folder(0))
    )


def _holds_stages(folder: Path) -> bool:
    """Return whether the subfolders of ``folder`` are state folders of a run with stages."""
    return any(_is_state_folder(stage.parent) for stage in folder.glob(f"*/{stage_folder(0)}"))


def _newest(path: Path, folders: list[Path]) -> Checkpoint:
    if folders and (manifest := Manifest.load(folders[0] / MANIFEST_FILE)).stage_manifests:
        return join_stages(path, manifest, folders, _from_store)
    newest: Checkpoint | None = None
    problem: StateError = CheckpointError(f"{path} holds no trained weights; give {SOURCES}")
    for folder in folders:
        try:
            found = _from_state_folder(folder)
        except StateError as error:
            problem = error
            continue
        if newest is None or found.metadata.outer_step > newest.metadata.outer_step:
            newest = found
    if newest is None:
        raise problem
    return newest


def _from_state_folder(folder: Path) -> Checkpoint:
    """Replay the commit log from the store's newest checkpoint, or use the last exported one while the node runs."""
    manifest = Manifest.load(folder / MANIFEST_FILE)
    try:
        store = Store.open(folder / "store", manifest.run_id, manifest.layout, warn=_warn)
    except StateLocked:
        if not any((folder / "checkpoints").glob("step-*.json")):
            raise CheckpointError(
                f"{folder} is in use by a running node that has not written a checkpoint yet; give the run's address "
                "instead, or stop the node"
            ) from None
        _warn(f"{folder} is in use, so its last checkpoint is used; the run's address gives the current weights")
        return checkpoints.load(folder / "checkpoints")
    try:
        return _from_store(store, manifest, folder)
    finally:
        store.close()


def _from_store(store: Store, manifest: Manifest, folder: Path, target: bytes | None = None) -> Checkpoint:
    replica = _replayed(store, manifest, folder, target)
    position = replica.position
    contributors = checkpoints.newest_provenance(folder / "checkpoints").contributors
    metadata = checkpoints.Metadata.at(manifest, position, replica.state.digest().hex())
    provenance = Provenance(position.head.id.hex(), dict(manifest.data), contributors)
    return Checkpoint(replica.params, read_model_table(manifest.model), metadata, provenance)


def _replayed(store: Store, manifest: Manifest, folder: Path, target: bytes | None) -> Replica:
    loaded = store.load(target)
    if loaded is None or loaded.head.outer_step == 0:
        raise CheckpointError(f"{folder} holds no outer step yet; wait for the first round, or give the run's address")
    model = read_model_table(manifest.model)
    checkpoints.obtain_model(model, folder)
    state = loaded.state or GlobalState.fresh(manifest.layout, spec_of(model).initial())
    replica = Replica(manifest, manifest.layout, get_codec(manifest.codec.name), state, loaded.position)
    for entry in loaded.replay:
        commit = store.commit(entry.id)
        if commit is None or commit.body.state != replica.state.digest():
            raise CheckpointError(f"the commit log in {folder} is damaged; start the node once to repair it from peers")
        replica.apply(commit.body, entry.id, store.chunks(entry.id))
    return replica


def _warn(message: str) -> None:
    print(f"atoll: warning: {message}", file=sys.stderr)
