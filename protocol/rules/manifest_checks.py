"""Validation rules that involve several tables of a manifest. Each check raises :class:`ValueError`.

This is consensus, because all peers must accept the same manifests.
"""

from atoll.protocol.diloco.lowrank import LowRankLayout, largest_rank
from atoll.protocol.diloco.radial import NORM_BYTES
from atoll.protocol.wire.messages import MAX_CHUNKS, MAX_MEMBERS

from .retired_choices import RETIRED_CHOICES
from .tables.settings import Settings
from .versions import RETIRED

MAX_FRAGMENTS = 64
MAX_NORMS = 1 << 20
"""Maximum bytes of norms in one averaged chunk."""
SIGNING = "signing puts them in"
"""The hint that ends an error message about missing tensor shapes."""


def check_combinations(manifest: Settings) -> None:
    """Check the settings of ``[round]`` that need or exclude a setting of another table."""
    rules = manifest.round
    access = manifest.access
    if access.admit == "list" and rules.quorum > len(access.peers):
        raise ValueError(
            f"round.quorum = {rules.quorum} exceeds the {len(access.peers)} peers of access.peers: no round could start"
        )
    if access.has_tickets and rules.max_group > MAX_MEMBERS // 2:
        raise ValueError(
            f'access.admit = "{access.admit}" makes rosters larger, and allows round.max_group = {MAX_MEMBERS // 2} at '
            f"most; found {rules.max_group}"
        )
    if rules.merge == "eager" and manifest.outer.optimizer == "delayed-nesterov":
        raise ValueError(
            'round.merge = "eager" previews the outer step of "nesterov" or "sgd", which outer.optimizer = '
            '"delayed-nesterov" does not take; use round.merge = "carry"'
        )
    batch = manifest.inner.get("batch")
    if rules.nodes and not (type(batch) is int and batch > 0):
        raise ValueError("round.nodes needs inner.batch, a whole number above 0")
    if manifest.budget.by == "tokens" and not (rules.by == "tokens" and rules.nodes):
        raise ValueError('budget.by = "tokens" needs round.by = "tokens" and round.nodes; set budget.by = "steps"')


def check_current(manifest: Settings) -> None:
    """Check that a manifest of today's protocol selects none of the rules of earlier ones."""
    if manifest.is_outdated:
        return
    for name in RETIRED:
        table, _, key = name.partition(".")
        if dict(getattr(manifest, table)).get(key):
            raise ValueError(f"{name} no longer exists, because every run has the newest rule; leave it out")
    for choice in RETIRED_CHOICES:
        if getattr(getattr(manifest, choice.table), choice.key) == choice.value:
            raise ValueError(choice.refusal)
    if manifest.round.robust and not manifest.round.allowance:
        raise ValueError("round.robust needs round.allowance of at least 1; the usual value is 1")


def check_audits(manifest: Settings) -> None:
    """Check that an auditor can check the run's rounds, and that the owner can undo a removal."""
    if manifest.access.admit == "earned":
        _check_earned_admission(manifest)
    if manifest.audit.auditor and manifest.audit_obstacle:
        raise ValueError(
            f"a run with {manifest.audit_obstacle} cannot be audited; leave out audit.auditor, which "
            "`atoll run audit --off` does in a live run"
        )


def _check_earned_admission(manifest: Settings) -> None:
    other = "use --admit ticket, and invite people whom you know"
    if manifest.audit_obstacle:
        raise ValueError(
            f'access.admit = "earned" needs audits, and a run with {manifest.audit_obstacle} cannot be audited; {other}'
        )
    if not manifest.audit.remove:
        raise ValueError(
            'access.admit = "earned" needs audit.remove, or a stranger that fails its audits would stay admitted; set '
            f"it, or {other}"
        )
    if manifest.round.allowance != 1:
        raise ValueError(
            'access.admit = "earned" needs round.allowance = 1, or one newcomer could outweigh several members; grant '
            "speed to invited nodes with `atoll ticket issue --speed`"
        )


def check_rank(manifest: Settings) -> None:
    """Check that the low-rank codec's settings are consistent with the other tables."""
    codec = manifest.codec
    state = manifest.state
    if manifest.round.least_steps and not codec.window:
        raise ValueError(
            f"round.least_steps = {manifest.round.least_steps} without codec.window does nothing; leave it out, or let "
            'the rank of codec.name = "lowrank" be re-estimated with codec.window = 10 and codec.kept = 0.9'
        )
    if not codec.kind.has_factors:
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


def _check_largest_rank(manifest: Settings) -> None:
    """Check that the low-rank codec at least halves the size of some matrix."""
    layout = manifest.layout
    rank = manifest.codec.rank
    if not isinstance(layout, LowRankLayout):
        return
    shapes = [(piece.rows, piece.columns) for pieces in layout.pieces for piece in pieces]
    max_rank = largest_rank(shapes)
    if max_rank == 0:
        raise ValueError(
            'codec.name = "lowrank" cannot halve the size of any matrix with state.chunk = '
            f'{manifest.state.chunk}; use larger chunks, or codec.name = "int4"'
        )
    if rank > max_rank:
        rows, columns = max(shapes, key=lambda shape: largest_rank([shape]))
        raise ValueError(
            f"codec.rank = {rank} is too high to halve the size of any matrix: the largest in one chunk has {rows} "
            f"rows and {columns} columns; the maximum is {max_rank}"
        )


def check_fragments(manifest: Settings) -> None:
    """Check that the model can be divided into ``round.fragments`` fragments."""
    rules = manifest.round
    state = manifest.state
    if rules.fragments == 1:
        _check_single_fragment(manifest)
        return
    if not state.layers:
        raise ValueError(
            f"round.fragments = {rules.fragments} needs state.layers, the sizes of the model's tensors; {SIGNING}"
        )
    if rules.packing == "balanced":
        pieces = sum(map(len, state.layers))
        what = "tensors"
    else:
        pieces = len(state.layers)
        what = "layers"
    # The message names the lower of the two limits.
    if rules.fragments > MAX_FRAGMENTS and pieces >= MAX_FRAGMENTS:
        raise ValueError(f"round.fragments = {rules.fragments}: the maximum is {MAX_FRAGMENTS}")
    if rules.fragments > pieces:
        raise ValueError(
            f"round.fragments = {rules.fragments} exceeds the {pieces} {what} of the model (state.layers); the maximum "
            f"is {pieces}"
        )
    _check_layout(manifest)


def _check_single_fragment(manifest: Settings) -> None:
    """Refuse the settings that do nothing if the model is one fragment."""
    rules = manifest.round
    has_factors = manifest.codec.kind.has_factors
    advice = "with round.fragments = 1 does nothing; leave it out, or set round.fragments to 2 or more"
    if manifest.state.layers and rules.average == "mean" and not has_factors:
        raise ValueError(f"state.layers {advice}")
    if rules.packing != "balanced":
        raise ValueError(f'round.packing = "{rules.packing}" {advice}')
    if has_factors or manifest.state.exact:
        _check_layout(manifest)


def _check_layout(manifest: Settings) -> None:
    """Check the chunks that result from the fragments and the codec."""
    if manifest.layout.count > MAX_CHUNKS:
        raise ValueError(
            f"round.fragments = {manifest.round.fragments} makes {manifest.layout.count} chunks, and {MAX_CHUNKS} are "
            "allowed; use larger chunks"
        )
    _check_largest_rank(manifest)


def check_tensors(manifest: Settings) -> None:
    """Check the list of tensors that radial merging needs."""
    rules = manifest.round
    state = manifest.state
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
    previous = -1
    for number in state.embeddings:
        if previous < number < tensors:
            previous = number
        elif previous < 0:
            raise ValueError(f"state.embeddings: expected tensor indices from 0 to {tensors - 1}, found {number}")
        else:
            raise ValueError(
                f"state.embeddings: expected increasing tensor indices from 0 to {tensors - 1}, found {number} "
                f"after {previous}"
            )
    if len(state.embeddings) == tensors:
        raise ValueError(
            'round.average = "radial" with all tensors in state.embeddings is the mean; set round.average to "mean"'
        )
    most_norms = manifest.merging.most_norms
    largest_group = MAX_NORMS // (NORM_BYTES * most_norms)
    if rules.max_group > largest_group:
        raise ValueError(
            f'round.max_group = {rules.max_group} with round.average = "radial" makes more than {MAX_NORMS} bytes '
            f"of norms per chunk ({most_norms} tensors); the maximum is {largest_group}, or use smaller chunks"
        )
