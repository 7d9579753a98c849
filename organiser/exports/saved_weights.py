"""Reads the recent weights from what a run leaves on disk: a checkpoint, a state folder or a swarm's output folder."""

import contextlib
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from atoll.node.models import export as checkpoints
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.export import Checkpoint, Provenance
from atoll.node.models.huggingface.lora import ADAPTER_CONFIG, ADAPTER_WEIGHTS, LoraSpec
from atoll.node.models.spec import ModelSpec
from atoll.node.reporting.command_warnings import print_warning
from atoll.node.runtime.contributors import UNKNOWN_AUDITS, audited, commit_of, credited, logged_contributors
from atoll.node.runtime.data_history import with_data_history
from atoll.node.runtime.session import MANIFEST_FILE
from atoll.protocol.archive.history import HISTORY_FOLDER
from atoll.protocol.archive.restore_points import describe_ranges
from atoll.protocol.archive.results import validated_since
from atoll.protocol.archive.stated_license import stored_license
from atoll.protocol.audit.book import auditor_of
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.errors import CheckpointError, StateError, StateLocked
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.phases.log import FOLDER
from atoll.protocol.phases.unconfirmed import UNCONFIRMED_WEIGHTS, interrupted_by, open_claim, unconfirmed_pause
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.position import Position
from atoll.protocol.rules.stages import stage_folder
from atoll.protocol.storage.store import Store
from atoll.protocol.watch.credits import Credits, Ledger, Tally, read_tallies
from atoll.protocol.wire.messages import Head

from .state_folders import (
    is_state_folder,
    known_audits,
    known_names,
    known_results,
    open_bases,
    open_unlocked,
    read_base,
    read_phases,
)

SOURCES = "a checkpoint, a node's state folder or a swarm's output folder"
Replay = Callable[[Store, Manifest, Path, bytes], Checkpoint]
"""Returns the weights at a commit id from a store, which belongs to the given manifest and folder."""
_Sources = dict[int, list[Callable[[], Checkpoint]]]
"""For each outer step, the functions that can read one chain's weights."""


class MissingStep(CheckpointError):
    """The source does not hold the weights of an outer step. ``ranges`` are the steps that it holds."""

    def __init__(self, outer_step: int, ranges: Sequence[tuple[int, int]]) -> None:
        choice = f"choose one of {describe_ranges(ranges)}" if ranges else "it holds none"
        super().__init__(
            f"the source does not hold outer step {outer_step}; {choice}. Only a server keeps old steps, as far as "
            "its --archive-size allows"
        )
        self.outer_step = outer_step
        self.ranges = ranges


def state_folders_at(path: Path) -> list[Path]:
    """Return ``path`` if it is a state folder, or else the state folders in it, with those of the nodes of a box.

    Raises:
        CheckpointError: There is nothing at ``path`` that this user can see.
    """
    if not os.path.lexists(path):
        raise CheckpointError(f"there is no checkpoint at {path}; give {SOURCES}")
    folders = []
    if is_state_folder(path):
        folders = [path]
    elif os.path.isfile(path / MANIFEST_FILE) or _holds_stages(path):
        folders = [folder for folder in sorted(path.iterdir()) if is_state_folder(folder)]
    return folders + [node for top in folders for node in sorted(top.glob("node-[0-9]*")) if is_state_folder(node)]


def read_weights(path: Path, outer_step: int | None = None) -> Checkpoint:
    """Return the global weights at ``path``, by default the newest. :mod:`.past_weights` also reads an archive's past.

    Raises:
        StateError: There are none. It is a :class:`MissingStep` if there are others.
    """
    folders = state_folders_at(path)
    if not folders and not os.path.isfile(path / MANIFEST_FILE):
        return _read_checkpoint(path, outer_step)
    # A swarm writes this copy only at its end, so it is the newest state.
    found = checkpoints.load(path / "checkpoint") if os.path.isdir(path / "checkpoint") else None
    if found is None or outer_step not in (None, found.metadata.outer_step):
        found = _newest(path, folders, outer_step)
    return with_records(found, folders)


def _read_checkpoint(path: Path, outer_step: int | None) -> Checkpoint:
    if os.path.isfile(path / "config.json") or os.path.isfile(path / ADAPTER_CONFIG):
        raise CheckpointError(f"{path} is an exported model, which transformers loads directly; give {SOURCES}")
    steps = _exported_steps(path)
    if outer_step is not None and steps and outer_step not in steps:
        raise MissingStep(outer_step, [(step, step) for step in steps])
    found = checkpoints.load(path if outer_step is None else steps.get(outer_step, path))
    if (stage := found.model.to_table().get("stage")) is not None:
        raise CheckpointError(
            f"{path} holds only stage {stage} of its model; give the run's address or a server's state folder"
        )
    if outer_step is not None and outer_step != (held := found.metadata.outer_step):
        raise MissingStep(outer_step, [(held, held)])
    return found


def _exported_steps(folder: Path) -> dict[int, Path]:
    numbers = {file.stem.removeprefix("step-"): file for file in folder.glob("step-*.json")}
    return {int(number): file for number, file in numbers.items() if number.isdecimal()}


def with_records(found: Checkpoint, folders: Sequence[Path]) -> Checkpoint:
    """Return a checkpoint with its contributors' names and audits, its results and its licence from state folders."""
    provenance = _with_names(found.provenance, folders)
    if folders:
        phase = read_phases(folders, Manifest.load(folders[0] / MANIFEST_FILE))[0].newest
        outer_step = found.metadata.outer_step
        results = known_results(folders, validated_since(phase, outer_step), outer_step)
        provenance = replace(provenance, results=results, license=stored_license(folders))
        book = known_audits(folders, phase)
        if auditor_of(phase) and not book.all():
            print_warning(UNKNOWN_AUDITS)
        provenance = audited(provenance, book.records(phase))
    return replace(found, provenance=provenance)


def with_phases(found: Checkpoint, phase: Phase) -> Checkpoint:
    """Return a checkpoint with the data of the phases that have trained it. ``phase`` is the run's newest."""
    return replace(found, provenance=with_data_history(found.provenance, phase, found.metadata.outer_step))


def _with_names(provenance: Provenance, folders: Sequence[Path]) -> Provenance:
    """Give the contributors their newest names. Without complete credits, add those that the event logs show."""
    known = provenance.contributors
    if provenance.uncredited or not provenance.credits:
        known = dict.fromkeys(logged_contributors(folders), "") | known
    names = known_names(folders, [peer for peer, name in known.items() if not name])
    return replace(provenance, contributors={peer: names.get(peer, name) for peer, name in known.items()})


def read_initial(path: Path, spec: ModelSpec | None = None) -> dict[str, NDArray[Any]]:
    """Return the trained tensors at ``path`` by name. ``path`` may also be the folder of a peft adapter of ``spec``."""
    if not os.path.isfile(path / ADAPTER_CONFIG):
        found = read_weights(path)
        return spec_of(found.model).unflatten(found.params)
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        tensors = {name: tensor.float().numpy() for name, tensor in load_file(path / ADAPTER_WEIGHTS).items()}
    except (OSError, SafetensorError) as error:
        raise CheckpointError(f"cannot read {path / ADAPTER_WEIGHTS}: {error}; only safetensors are read") from None
    return spec.from_adapter(tensors) if isinstance(spec, LoraSpec) else tensors


def _holds_stages(folder: Path) -> bool:
    """Return whether the subfolders of ``folder`` are state folders of a run with stages or phases."""
    return any(is_state_folder(sub.parent) for name in (stage_folder(0), FOLDER) for sub in folder.glob(f"*/{name}"))


def _newest(path: Path, folders: list[Path], outer_step: int | None = None) -> Checkpoint:
    if not folders:
        raise CheckpointError(f"{path} holds no trained weights; give {SOURCES}")
    log, damage = read_phases(folders, Manifest.load(folders[0] / MANIFEST_FILE))
    if damage:  # The stores alone could give weights that a rewind has abandoned.
        raise CheckpointError(
            f"{damage[0]}; start its node or server once to fetch them again, or give the run's address"
        )
    if not (phase := log.newest).number:
        return join_chains(path, log.first, folders, _from_store, outer_step)
    if (pause := open_claim(phase)) is not None:
        phase = interrupted_by(pause)  # A folder also holds the state that the pause names, which may be any weights.
    elif unconfirmed_pause(phase):
        print_warning(UNCONFIRMED_WEIGHTS)
    sources = [_phase_sources(phase, index, folders) for index in range(len(phase.first.chains))]
    if outer_step is None and not any(sources):
        raise CheckpointError(
            f"the run has continued from outer step {phase.outer_step}, and {path} holds no trained weights from there "
            "on; give the run's address"
        )
    return with_phases(_joined(path, phase.manifest, folders, sources, outer_step), phase)


def join_chains(
    path: Path, manifest: Manifest, folders: Sequence[Path], replay: Replay, outer_step: int | None = None
) -> Checkpoint:
    """Return the whole model at an outer step, by default the newest that these folders hold intact for every chain.

    Raises:
        CheckpointError: There is no such step. The message names the stages that are missing in ``path``.
    """
    with contextlib.ExitStack() as stack:
        sources = [_sources(stack, chain, folders, replay) for chain in manifest.chains]
        return _joined(path, manifest, folders, sources, outer_step)


def _joined(
    path: Path, manifest: Manifest, folders: Sequence[Path], sources: Sequence[_Sources], outer_step: int | None
) -> Checkpoint:
    model = read_model_table(manifest.model)
    common = set(sources[0]).intersection(*sources)
    if outer_step is not None:
        if outer_step not in common:
            raise MissingStep(outer_step, [(step, step) for step in common])
        common = {outer_step}
    if not common:
        raise CheckpointError(_why_no_model(path, sources))
    checkpoints.obtain_model(model, folders[0])
    for step in sorted(common, reverse=True):
        try:
            parts = [_first_intact(steps[step]) for steps in sources]
            break
        except StateError as error:
            if step == min(common):
                raise
            _warn(f"outer step {step} cannot be read, so an earlier one is used: {error}")
    digest = manifest.whole_digest(step, [bytes.fromhex(part.metadata.digest) for part in parts])
    metadata = replace(parts[0].metadata, run=manifest.first.run_id.hex(), model=model.to_table(), digest=digest.hex())
    contributors = {peer: name for part in parts for peer, name in part.provenance.contributors.items()}
    provenance = replace(
        Provenance.of(manifest, ",".join(part.provenance.commit for part in parts), contributors),
        credits=dict(sum((Counter(part.provenance.credits) for part in parts), Counter[str]())),
        uncredited=sum(part.provenance.uncredited for part in parts),
        revoked=parts[0].provenance.revoked,  # A run with stages has no audits.
    )
    params = np.concatenate([part.params for part in parts]) if len(parts) > 1 else parts[0].params
    return Checkpoint(params, model, metadata, provenance)


def _sources(stack: contextlib.ExitStack, chain: Manifest, folders: Sequence[Path], replay: Replay) -> _Sources:
    """Find a chain's weights in the stores, and in the exported checkpoints, which a running node does not lock."""
    found: _Sources = defaultdict(list)
    for state in folders:
        folder, newest = state / chain.subfolder, math.inf
        try:
            if os.path.isdir(folder / "store"):
                if os.path.isdir(folder / HISTORY_FOLDER):  # An archive is always running, and writes no exports.
                    store = open_unlocked(state, chain)
                else:
                    store = Store.open(folder / "store", chain.run_id, chain.layout, warn=_warn)
                    stack.callback(store.close)
                newest = store.best().outer_step or newest  # Later exports belong to a chain that the peer has left.
                for head in _trained_heads(store):
                    found[head.outer_step].append(partial(replay, store, chain, folder, head.id))
        except StateLocked:
            _warn(f"{folder} is in use, so only its checkpoints are read; the run's address gives the current weights")
        except StateError as error:
            _warn(str(error))
        for step, file in _exported_steps(folder / "checkpoints").items():
            if step <= newest:
                found[step].append(partial(checkpoints.load, file, run=chain.run_id.hex()))
    return found


def _trained_heads(store: Store) -> list[Head]:
    """Return the restorable commits of a store's best chain that have trained weights, newest first."""
    best = store.best()
    on_chain = {best.id, *(entry.parent for entry in store.chain(best.id, 1))}
    heads = [head for head in store.restorable().values() if head.height and head.outer_step and head.id in on_chain]
    return sorted(heads, key=lambda head: -head.height)


def _phase_sources(phase: Phase, index: int, folders: Sequence[Path]) -> _Sources:
    """Find a chain's weights from the start of a phase on. Exports are not read, because they name no phase."""
    found: _Sources = defaultdict(list)
    chain = phase.manifest.chains[index]
    for state in folders:
        if phase.state == "running" and phase.error is None:
            store = open_unlocked(state, chain)
            for head in _trained_heads(store):
                found[head.outer_step].append(partial(_from_store, store, chain, state / chain.subfolder, head.id))
        if phase.bases and (read := _base_reader(phase, index, state)) is not None:
            found[phase.bases[index].head.outer_step].append(read)
    return found


def _base_reader(phase: Phase, index: int, state: Path) -> Callable[[], Checkpoint] | None:
    """Return what reads the base of a chain of a later phase, if it is trained and a state folder has it."""
    chain = phase.manifest.chains[index]
    base = phase.bases[index]
    source = phase.holding(base)
    assert source is not None
    before = source.manifest.chains[index]

    def from_base() -> Checkpoint:
        params, position = read_base(state, chain, base.digest).params, Position(base.head, base.cursor, base.tokens)
        metadata = checkpoints.Metadata.at(chain, position, base.digest.hex())
        provenance = replace(_provenance(state, before, position), commit=commit_of(phase, index, position))
        return Checkpoint(params, read_model_table(chain.model), metadata, provenance)

    if not base.head.outer_step:
        return None
    if open_bases(state, chain).get(base.digest) is not None:
        return from_base
    store = open_unlocked(state, before)
    if base.head.height and base.head.id in store.restorable():
        return partial(_from_store, store, before, state / before.subfolder, base.head.id)
    return None


def _provenance(state: Path, chain: Manifest, position: Position) -> Provenance:
    """Return the provenance of a position in ``chain``, with the contributions that a state folder knows."""
    exported = checkpoints.newest_provenance(state / chain.first.chains[chain.index].subfolder / "checkpoints")
    ledger = Ledger(state, read_phases([state], chain.first)[0].known.values())
    tally = ledger.count(Tally.at(chain.run_id, position.head, position.tokens), read_tallies(state).get(chain.index))
    return credited(Provenance.of(chain, position.head.id.hex(), exported.contributors), Credits({chain.index: tally}))


def _first_intact(readers: Sequence[Callable[[], Checkpoint]]) -> Checkpoint:
    for read in readers[:-1]:
        with contextlib.suppress(StateError):
            return read()
    return readers[-1]()


def _why_no_model(path: Path, sources: Sequence[_Sources]) -> str:
    if len(sources) == 1:
        return f"{path} holds no outer step yet; wait for a round, stop the node if it runs, or give the run's address"
    advice = "give the run's address, the state folder of a server, or a folder with the state folders of a lane"
    if missing := [str(stage) for stage, steps in enumerate(sources) if not steps]:
        return f"{path} holds no trained weights of stage {' or '.join(missing)}; {advice}"
    newest = ", ".join(str(max(steps)) for steps in sources)
    return f"the stages in {path} are at the outer steps {newest}, and share none; {advice}"


def _from_store(store: Store, manifest: Manifest, folder: Path, target: bytes) -> Checkpoint:
    """Replay the commit log from the store's newest checkpoint up to the commit ``target``."""
    damaged = CheckpointError(f"the history in {folder} is damaged; start the node once to repair it from the others")
    if (loaded := store.load(target)) is None:
        raise damaged
    model = read_model_table(manifest.model)
    root = (folder, *folder.parents)[len(Path(manifest.subfolder).parts)]
    if loaded.state is None and manifest.phase:
        state = read_base(root, manifest, bytes.fromhex(manifest.state.theta0))
    else:
        state = loaded.state or GlobalState.fresh(manifest.layout, spec_of(model).initial())
    replica = Replica(manifest, manifest.layout, get_codec(manifest.codec.format), state, loaded.position)
    for entry in loaded.replay:
        commit = store.commit(entry.id)
        if commit is None or commit.body.state != replica.state.digest():
            raise damaged
        replica.apply(commit.body, entry.id, store.chunks(entry.id))
    metadata = checkpoints.Metadata.at(manifest, replica.position, replica.state.digest().hex())
    return Checkpoint(replica.params, model, metadata, _provenance(root, manifest, replica.position))


def _warn(message: str) -> None:
    print_warning(message)
