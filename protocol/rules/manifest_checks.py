"""Validation rules that involve several tables of a manifest. Each check raises :class:`ValueError`."""

from __future__ import annotations

from typing import Protocol

from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.lowrank import LowRankLayout, largest_rank
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.diloco.radial import NORM_BYTES
from atoll.protocol.wire.messages import MAX_CHUNKS

from .manifest_sections import (
    CodecSection,
    OuterSection,
    RoundSection,
    StateSection,
)

MAX_FRAGMENTS = 64
MAX_NORMS = 1 << 20
"""Maximum bytes of norms in one averaged chunk."""
SIGNING = "signing puts them in"
"""The hint that ends an error message about missing tensor shapes."""


class _Tables(Protocol):
    """The parts of a :class:`~.manifest.Manifest` that the checks read."""

    @property
    def round(self) -> RoundSection: ...
    @property
    def outer(self) -> OuterSection: ...
    @property
    def codec(self) -> CodecSection: ...
    @property
    def state(self) -> StateSection: ...
    @property
    def layout(self) -> ChunkLayout: ...
    @property
    def merging(self) -> Merging: ...


def check_rank(manifest: _Tables) -> None:
    """Check that the low-rank codec's settings are consistent with the other tables."""
    codec, state = manifest.codec, manifest.state
    if manifest.round.least_steps and not codec.window:
        raise ValueError(
            f"round.least_steps = {manifest.round.least_steps} without codec.window does nothing; leave it out, or let "
            'the rank of codec.name = "lowrank" be re-estimated with codec.window = 10 and codec.kept = 0.9'
        )
    if codec.name != "lowrank":
        if state.columns:
            raise ValueError(f'state.columns with codec.name = "{codec.name}" does nothing; leave it out')
        return
    rules = manifest.round
    if codec.window and rules.overlap > rules.inner_steps // rules.fragments:
        raise ValueError(
            f"codec.window = {codec.window} with overlap = {rules.overlap}: a rank is estimated between two "
            "rounds, but several would be in flight at once; the maximum overlap is "
            f"{rules.inner_steps // rules.fragments}"
        )
    if manifest.outer.optimizer == "sgd":
        raise ValueError(
            'codec.name = "lowrank" derives its factors from the outer momentum, but outer.optimizer '
            '= "sgd" has none; use outer.optimizer = "nesterov" (its momentum may be 0)'
        )
    if manifest.round.average == "radial":
        raise ValueError(
            'codec.name = "lowrank" sends factors, but round.average = "radial" needs the norms of tensors; use '
            'round.average = "mean", or codec.name = "int4"'
        )
    if not state.layers or not state.columns:
        raise ValueError(
            'codec.name = "lowrank" needs state.layers and state.columns, the shapes of the model\'s tensors; '
            f"{SIGNING}"
        )


def _check_largest_rank(manifest: _Tables) -> None:
    layout, rank = manifest.layout, manifest.codec.rank
    if not isinstance(layout, LowRankLayout):
        return
    shapes = [(piece.rows, piece.columns) for pieces in layout.pieces for piece in pieces]
    most = largest_rank(shapes)
    if most == 0:
        raise ValueError(
            'codec.name = "lowrank" cannot halve the size of any matrix with state.chunk = '
            f'{manifest.state.chunk}; use larger chunks, or codec.name = "int4"'
        )
    if rank > most:
        rows, columns = max(shapes, key=lambda shape: largest_rank([shape]))
        raise ValueError(
            f"codec.rank = {rank} is too high to halve the size of any matrix: the largest in one chunk has {rows} "
            f"rows and {columns} columns; the maximum is {most}"
        )


def check_fragments(manifest: _Tables) -> None:
    rules, state = manifest.round, manifest.state
    if rules.fragments == 1 and manifest.codec.name == "lowrank":
        if rules.packing != "balanced":
            raise ValueError(
                f'round.packing = "{rules.packing}" with round.fragments = 1 does nothing; leave it out, or set '
                "round.fragments to 2 or more"
            )
        _check_count(manifest)
        return
    if rules.fragments == 1:
        idle = state.layers and rules.average == "mean"
        if rules.packing != "balanced" or idle:
            what = "state.layers" if idle else f'round.packing = "{rules.packing}"'
            raise ValueError(
                f"{what} with round.fragments = 1 does nothing; leave it out, or set round.fragments to 2 or more"
            )
        return
    if not state.layers:
        raise ValueError(
            f"round.fragments = {rules.fragments} needs state.layers, the sizes of the model's tensors; {SIGNING}"
        )
    tensors, layers = sum(map(len, state.layers)), len(state.layers)
    most, what = (tensors, "tensors") if rules.packing == "balanced" else (layers, "layers")
    if rules.fragments > MAX_FRAGMENTS <= most:
        raise ValueError(f"round.fragments = {rules.fragments}: the maximum is {MAX_FRAGMENTS}")
    if rules.fragments > most:
        raise ValueError(
            f"round.fragments = {rules.fragments} exceeds the {most} {what} of the model (state.layers); the maximum "
            f"is {most}"
        )
    _check_count(manifest)


def _check_count(manifest: _Tables) -> None:
    if manifest.layout.count > MAX_CHUNKS:
        raise ValueError(
            f"round.fragments = {manifest.round.fragments} makes {manifest.layout.count} chunks, and {MAX_CHUNKS} are "
            "allowed; use larger chunks"
        )
    _check_largest_rank(manifest)


def check_tensors(manifest: _Tables) -> None:
    rules, state = manifest.round, manifest.state
    if rules.average == "mean":
        if state.embeddings:
            raise ValueError(
                'state.embeddings with round.average = "mean" does nothing, as all tensors use the mean; leave it '
                'out, or set round.average to "radial"'
            )
        return
    if not state.layers:
        raise ValueError(f'round.average = "radial" needs state.layers, the sizes of the model\'s tensors; {SIGNING}')
    tensors = sum(map(len, state.layers))
    last = -1
    for number in state.embeddings:
        if not last < number < tensors:
            raise ValueError(
                f"state.embeddings: expected increasing tensor indices from 0 to {tensors - 1}, found {number} "
                f"after {last}" if last >= 0 else
                f"state.embeddings: expected tensor indices from 0 to {tensors - 1}, found {number}"
            )  # fmt: skip
        last = number
    if len(state.embeddings) == tensors:
        raise ValueError(
            'round.average = "radial" with all tensors in state.embeddings is the mean; set round.average to "mean"'
        )
    most = MAX_NORMS // (NORM_BYTES * manifest.merging.most_norms)
    if rules.max_group > most:
        raise ValueError(
            f'round.max_group = {rules.max_group} with round.average = "radial" makes more than {MAX_NORMS} bytes '
            f"of norms per chunk ({manifest.merging.most_norms} tensors); the maximum is {most}, or use smaller chunks"
        )
