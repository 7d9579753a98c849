"""Writes and reads checkpoints: the global weights as a safetensors file, with a small JSON metadata file.

These checkpoints are for generating text, evaluating and exporting. :mod:`atoll.organiser.exports.model_export`
converts them for transformers. A peer restarts from the protocol's own store (:mod:`atoll.protocol.storage.store`)
instead.
"""

import contextlib
import json
import logging
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from atoll.protocol.archive.stated_license import UNSTATED, StatedLicense
from atoll.protocol.base.disk import TEMPORARY, Buffer, replace_file
from atoll.protocol.base.errors import CheckpointError, ManifestError, ResourceError, why_unreadable
from atoll.protocol.base.filesystem import check_visible, set_aside
from atoll.protocol.base.private_files import make_private_folder
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position
from atoll.protocol.rules.versions import PROTOCOL
from atoll.protocol.storage.checkpoints import MAX_HEADER, file_pieces, float32_header

from .catalog import spec_of
from .config import AnyModelConfig, read_model_table
from .data_config import DataConfig
from .files import MissingFile, looking_in, obtain

log = logging.getLogger(__name__)

FORMAT = 1
KEEP = 3


@dataclass(frozen=True)
class Metadata:
    """The contents of a checkpoint's JSON file."""

    run: str
    """The run id, in hex."""
    name: str
    """The run's display name."""
    model: dict[str, Any]
    """The ``[model]`` table."""
    round: int
    outer_step: int
    tokens: int
    digest: str
    """The state digest at the checkpoint's commit, in hex."""

    @classmethod
    def at(cls, manifest: Manifest, position: Position, digest: str) -> Metadata:
        """Return the metadata of a run's state at ``position``, whose hex digest is ``digest``."""
        return cls(
            run=manifest.run_id.hex(),
            name=manifest.name,
            model=read_model_table(manifest.model).to_table(),
            round=position.head.round,
            outer_step=position.head.outer_step,
            tokens=position.tokens,
            digest=digest,
        )


@dataclass(frozen=True)
class EarlierData:
    """Data that a run trained on before its organiser changed it."""

    data: dict[str, str | int | float | bool]
    """The ``[data]`` table, without its chat template and its system prompt."""
    last_step: int
    """The last outer step that was trained on it."""


@dataclass(frozen=True)
class Provenance:
    """Where the weights come from, for the model card. It is stored in the safetensors header, where readers of format
    1 that do not know it ignore it."""

    commit: str = ""
    """The id of the commit, in hex."""
    data: dict[str, str | int | float | bool] = field(default_factory=dict)
    """The ``[data]`` table of the phase that has trained the last outer step."""
    contributors: dict[str, str] = field(default_factory=dict)
    """The public names, by peer id, of the contributors, as far as the writer knows them."""
    inner: dict[str, str | int | float | bool] = field(default_factory=dict)
    """The ``[inner]`` table, whose optimizer and batch a run that continues from these weights keeps."""

    credits: dict[str, int] = field(default_factory=dict)
    """The tokens of each contributor, summed over the stages. Checkpoints of 0.2.0 lack them."""
    uncredited: int = 0
    """The tokens whose contributors the writer does not know."""
    results: dict[str, list[tuple[int, float]]] = field(default_factory=dict)
    """The validation loss and the metrics up to these weights (:data:`atoll.protocol.archive.results.Results`)."""
    averaged: list[int] = field(default_factory=list)
    """The outer steps of which the weights are the mean, if they are one. The other facts are those of the last."""
    license: StatedLicense = UNSTATED
    """What the organiser has stated with ``atoll host --license``, if the writer knows of it."""
    revoked: dict[str, int] = field(default_factory=dict)
    """For each member that has failed its audits, the counted tokens that were taken from its credits."""
    earlier_data: list[EarlierData] = field(default_factory=list)
    """What the run trained on before ``data``, oldest first. Checkpoints of 0.9.0 and before lack it."""
    protocol: int = 0
    """The protocol under which ``data`` was trained, or 0 in checkpoints of 0.11.0 and before."""

    @classmethod
    def of(cls, manifest: Manifest, commit: str, contributors: Mapping[str, str]) -> Provenance:
        """Return the provenance of weights that were trained with the settings of ``manifest``."""
        return cls(commit, dict(manifest.data), dict(contributors), dict(manifest.inner), protocol=manifest.protocol)


@dataclass(frozen=True)
class Checkpoint:
    params: NDArray[np.float32]
    """The weights as a flat vector, in the order of the model's layout."""
    model: AnyModelConfig
    metadata: Metadata
    provenance: Provenance = field(default_factory=Provenance)

    @property
    def data(self) -> DataConfig:
        """The fields of the run's ``[data]`` table that decide how a prompt becomes tokens."""
        table = self.provenance.data
        keys = ("chat_template", "system_prompt")
        return DataConfig.from_table({key: table[key] for key in keys if key in table})

    @property
    def has_bos(self) -> bool:
        """Whether the trained texts began with the tokenizer's BOS token, so that a prompt should too."""
        if self.provenance.protocol >= PROTOCOL:
            return True
        from atoll.protocol.rules import history

        return history.has_bos(self.provenance.protocol, self.provenance.data)

    @property
    def has_todays_validation(self) -> bool:
        """Whether what today's reader holds out of the run's data is what the run has held out."""
        if self.provenance.protocol >= PROTOCOL:
            return True
        from atoll.protocol.rules import history

        return history.has_todays_order(self.provenance.protocol, self.provenance.data, self.metadata.model)


def save(
    folder: Path,
    params: NDArray[np.float32],
    metadata: Metadata,
    keep: int = KEEP,
    provenance: Provenance | None = None,
) -> Path:
    """Write ``step-N.safetensors`` and ``step-N.json`` into ``folder``, and return the path of the former.

    Each file is written atomically and the metadata comes last, so a checkpoint is complete once its metadata exists.
    Only the ``keep`` newest checkpoints remain. Those of later steps are removed too, because they belong to a chain
    that the peer has left. Renamed copies and the files of other runs or programs stay. Calls must not overlap.

    Raises:
        ResourceError: The disk is full or the folder is not writable.
    """
    header = {"run": metadata.run, "outer_step": str(metadata.outer_step)}
    if provenance is not None:
        header["provenance"] = msgspec.json.encode(provenance).decode()
    tensors = spec_of(read_model_table(metadata.model)).unflatten(params)
    front = float32_header(header, {name: tensor.shape for name, tensor in tensors.items()})
    hasher = blake3()

    def hashed() -> Iterator[Buffer]:
        for piece in file_pieces(front, params):
            hasher.update(piece)
            yield piece

    target = folder / f"step-{metadata.outer_step:08d}.safetensors"
    try:
        make_private_folder(folder)
        for leftover in folder.glob(f".step-*.*.[0-9]*{TEMPORARY}"):  # A process exited while it wrote these.
            leftover.unlink(missing_ok=True)
        if not _is_saved(target, metadata.run):
            for other in filter(os.path.lexists, (target, target.with_suffix(".json"))):
                log.warning("%s", set_aside(other))
        replace_file(target, hashed(), durable=True)
        record = {"format": FORMAT, **asdict(metadata), "bytes": len(front) + 4 * params.size}
        record["blake3"] = hasher.hexdigest()
        replace_file(target.with_suffix(".json"), json.dumps(record, indent=2).encode() + b"\n", durable=True)
        steps = [path for path in _steps(folder) if _is_saved(path, metadata.run)]
        now = steps.index(target.with_suffix(".json")) + 1
        for later in set(_steps(folder)).difference(steps):
            if later.stem > target.stem:  # Readers would take it for this run's newest checkpoint.
                log.warning("%s", set_aside(later))
        for old in [*steps[now:], *steps[:now][: -max(keep, 1)]]:
            # Remove the metadata first, because weights without it are ignored.
            old.unlink(missing_ok=True)
            old.with_suffix(".safetensors").unlink(missing_ok=True)
    except OSError as error:
        raise ResourceError(
            f"cannot write the checkpoint {target}: {error.strerror}; free space or use another folder"
        ) from None
    return target


def load(path: Path, *, run: str | None = None, model: AnyModelConfig | None = None) -> Checkpoint:
    """Read a checkpoint.

    Args:
        path: A ``.safetensors`` file, its ``.json`` file, or a folder whose newest checkpoint is read.
        run: The hex id of the run that the checkpoint must belong to.
        model: The model that the checkpoint must match.

    Raises:
        CheckpointError: The checkpoint is missing, truncated or modified, or belongs to another run or model.
    """
    from safetensors import SafetensorError
    from safetensors.numpy import load as from_bytes

    try:
        check_visible(path)
        if path.is_dir():
            steps = _steps(path)
            if not steps:
                raise CheckpointError(f"there is no checkpoint in {path}; expected step-….safetensors and step-….json")
            path = steps[-1]
        elif not path.with_suffix(".safetensors").exists():
            what = f"{path} is not a checkpoint" if path.exists() else f"there is no checkpoint at {path}"
            raise CheckpointError(f"{what}; give a .safetensors file that atoll wrote, or its folder")
    except OSError as error:
        raise CheckpointError(
            f"{why_unreadable(error.filename or path, error)}; run as the user who wrote it"
        ) from None
    record, data = _read(path.with_suffix(".json")), _read(path.with_suffix(".safetensors"))
    path = path.with_suffix(".safetensors")
    try:
        fields = json.loads(record)
        form = fields.pop("format")
        size, digest = fields.pop("bytes"), fields.pop("blake3")
        metadata = Metadata(**fields)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise CheckpointError(f"{path.with_suffix('.json')} is not valid checkpoint metadata: {error!r}") from None
    if form != FORMAT:
        raise CheckpointError(f"{path} has format {form}, this atoll reads {FORMAT}; use the version that wrote it")
    header = _header_of(data)
    other = header.get("run")
    if other is not None and other != metadata.run:
        raise CheckpointError(
            f"{path} is of run {other[:16]}…, but the metadata beside it of run {metadata.run[:16]}…; "
            "put the files of one checkpoint together again, or use another one"
        )
    if len(data) > size:
        raise CheckpointError(f"{path} has {len(data)} bytes, expected {size}: it is another file; use another one")
    if len(data) != size:
        raise CheckpointError(f"{path} has {len(data)} bytes, expected {size}: it is truncated; use another one")
    if blake3(data).hexdigest() != digest:
        raise CheckpointError(f"{path} is damaged: its bytes do not match its metadata; use another one")
    if run is not None and metadata.run != run:
        raise CheckpointError(f"{path} is of run {metadata.run[:16]}…, expected {run[:16]}…; give one of this run")
    try:
        own = read_model_table(metadata.model)
    except ManifestError as error:
        raise CheckpointError(f"{path} is of a model that this atoll does not know: {error}") from None
    obtain_model(own, path.parent)
    spec = spec_of(own)
    if model is not None and spec_of(model).tensors != spec.tensors:
        raise CheckpointError(f"{path} is of another model ({spec.summary}), expected {spec_of(model).summary}")
    try:
        tensors = from_bytes(data)
    except SafetensorError as error:
        raise CheckpointError(f"{path} is not a safetensors file: {error}") from None
    if {n: (t.shape, t.dtype) for n, t in tensors.items()} != {s.name: (s.shape, np.dtype("f4")) for s in spec.tensors}:
        raise CheckpointError(f"{path} holds other tensors than its model ({spec.summary}) defines")
    return Checkpoint(spec.flatten(tensors), own, metadata, _provenance(header))


def newest_provenance(folder: Path) -> Provenance:
    """Return the provenance of the newest checkpoint in ``folder`` without reading its tensors, or an empty one.

    ``folder`` may also be one of a checkpoint's two files.
    """
    try:
        return _provenance(_read_header(folder if folder.is_file() else _steps(folder)[-1]))
    except OSError, IndexError:
        return Provenance()


def _provenance(header: dict[str, str]) -> Provenance:
    try:
        return msgspec.json.decode(header.get("provenance", "{}"), type=Provenance)
    except msgspec.DecodeError:
        return Provenance()


def obtain_model(model: AnyModelConfig, near: Path) -> None:
    """Get the files that a checkpoint's model needs from the cache, from a ``*.files`` folder in ``near`` or in its
    parent, or from the Hub. The run's initial weights are not among them, and the layers of stages are downloaded
    only when they are used."""
    if missing := model.unpinned():
        raise CheckpointError(f"the model in {near} is not pinned: it has no {missing[0]}")
    with looking_in(*near.glob("*.files"), *near.absolute().parent.glob("*.files")):
        for pin in model.pins().values():
            if pin.span is None and pin.part != "initial":
                obtain(pin)
            elif pin.span is not None and pin.repository is None:
                with contextlib.suppress(MissingFile):
                    obtain(pin)


def keep(path: Path, folder: Path) -> Path | None:
    """Hard-link or copy a checkpoint into ``folder``, where its writer will not delete it.

    Returns:
        The new path, or None if the checkpoint is already gone or there is no room. Neither file is kept then.
    """
    kept = folder / path.name
    try:
        make_private_folder(folder)
        for suffix in (".safetensors", ".json"):
            source, target = path.with_suffix(suffix), kept.with_suffix(suffix)
            target.unlink(missing_ok=True)
            try:
                os.link(source, target)
            except OSError:
                shutil.copyfile(source, target)
    except OSError:
        for suffix in (".json", ".safetensors"):
            kept.with_suffix(suffix).unlink(missing_ok=True)
        return None
    return kept


def _is_saved(path: Path, run: str) -> bool:
    """Return whether :func:`save` wrote the checkpoint of ``path`` for ``run``, and under this name."""
    header = _read_header(path)
    return header.get("run") == run and path.stem == f"step-{header.get('outer_step', ''):0>8}"


def _read_header(path: Path) -> dict[str, str]:
    """Return the metadata in the weights' header for one of a checkpoint's files, or nothing if it cannot be read."""
    try:
        with path.with_suffix(".safetensors").open("rb") as file:
            size = file.read(8)
            return _header_of(size + file.read(min(int.from_bytes(size, "little"), MAX_HEADER)))
    except OSError:
        return {}


def _header_of(data: bytes) -> dict[str, str]:
    """Return the metadata in the header of a safetensors file, or nothing if it cannot be read."""
    try:
        header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
        return msgspec.convert(header["__metadata__"], dict[str, str])
    except ValueError, KeyError, TypeError, RecursionError, msgspec.ValidationError:
        return {}


def _steps(folder: Path) -> list[Path]:
    """Return the metadata files of the complete checkpoints in ``folder``, oldest first."""
    found = sorted(p for p in folder.glob("step-*.json") if p.with_suffix(".safetensors").exists())
    # A user's copy, such as step-best.json, would otherwise pass for the newest.
    return [path for path in found if re.fullmatch(r"step-\d{8,}", path.stem)] or found


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise CheckpointError(
            f"{why_unreadable(path, error)}; a checkpoint is step-….safetensors and step-….json beside it"
        ) from None
