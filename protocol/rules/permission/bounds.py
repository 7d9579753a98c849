"""The settings that a server may give a run under the owner's permission, which is the ``[tuning]`` table.

Numeric bounds refer to the settings that the owner signed last, so that many small changes cannot creep past them.
"""

from __future__ import annotations

from fractions import Fraction
from typing import Any

from atoll.protocol.base.errors import ManifestError
from atoll.protocol.codecs import get_codec
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.tables.tuning_section import CODEC_KEYS, TUNED_KEYS
from atoll.protocol.wire.transition import Base

MAX_SEATS = 128
MAX_INNER_STEPS = 1000
"""A server may go up to these two limits, or to the owner's values if those are higher."""
SIZE_FACTOR = 2
"""The factor by which a setting that follows the size of a round may miss its proportion."""
SCHEDULE_KEYS = ("inner.schedule_start", "inner.schedule_done")
"""Where the learning-rate schedule continues. No value gives a rate above the owner's peak."""
_BOOKKEEPING = ("codec.version", "state.theta0", "signature")
_FOR_SPARSE = dict(zip(CODEC_KEYS, ("sgd", 1.0, 0.0, 0.95), strict=True))
_FOR_DENSE = dict(zip(CODEC_KEYS, ("nesterov", 0.7, 0.6, 1.0), strict=True))
"""These two repeat the defaults of new runs, because defaults may change and consensus may not."""


def check_bounds(signed: Manifest, before: Manifest, after: Manifest, base: Base) -> None:
    """Raise :class:`ManifestError` unless a server may change a run's settings from ``before`` to ``after``.

    Args:
        signed: The settings that the owner signed last.
        before: The settings in force.
        after: The new settings.
        base: The state from which they start.
    """
    old = _by_key(before)
    new = _by_key(after)
    changed = {key for key in old.keys() | new.keys() if repr(old.get(key)) != repr(new.get(key))}  # 1 is not True.
    if forbidden := changed.difference(TUNED_KEYS, SCHEDULE_KEYS, _BOOKKEEPING):
        raise ManifestError(f"the server may not change {', '.join(sorted(forbidden))}")
    if kept := changed.intersection(before.tuning.keep) - {"budget.rounds"}:
        raise ManifestError(f"the owner has set {', '.join(sorted(kept))}, so the server may not change that")
    for key in changed.intersection(SCHEDULE_KEYS):
        _check_range(key, new.get(key, 0), 0, 1)
    _check_round(signed, after)
    _check_sizes(signed, after)
    _check_codec(_by_key(signed), old, new)
    _check_budget(signed, before, after, base)


def most_tokens_left(signed: Manifest, before: Manifest, base: Base) -> Fraction:
    """Return the most tokens that a server may plan after a base. The arguments are those of :func:`check_bounds`."""
    total = signed.start.tokens + _tokens_left(signed, signed.start.head.outer_step)
    if "budget.rounds" not in before.tuning.keep:
        total = max(total, Fraction(before.tuning.max_tokens))
    # Rounds can hold more tokens than planned, which must not make the present budget invalid.
    return max(total - base.tokens, _tokens_left(before, base.head.outer_step))


def _tokens_left(settings: Manifest, outer_step: int) -> Fraction:
    """Return the tokens that the budget plans after an outer step."""
    return Fraction(settings.regular_steps - outer_step, settings.round.fragments) * Fraction(settings.round.every)


def _by_key(settings: Manifest) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for name, value in settings.model_dump().items():
        if isinstance(value, dict):
            values |= {f"{name}.{key}": item for key, item in value.items()}
        else:
            values[name] = value
    return {key: _whole(value) for key, value in values.items()}


def _whole(value: Any) -> Any:
    """Return a float with a whole value as an integer, as the canonical form does."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _check_range(key: str, value: object, lowest: Fraction | int, highest: Fraction | int) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not lowest <= value <= highest:
        raise ManifestError(f"the server may set {key} only from {float(lowest):.10g} to {float(highest):.10g}")


def _check_round(signed: Manifest, after: Manifest) -> None:
    rules = after.round
    seats = max(MAX_SEATS, signed.round.max_group)
    _check_range("round.nodes", rules.nodes, 1, seats)
    _check_range("round.max_group", rules.max_group, rules.quorum, seats)
    _check_range("round.inner_steps", rules.inner_steps, 1, max(MAX_INNER_STEPS, signed.round.inner_steps))
    # With a quorum of 2, this falls when fewer than four nodes are planned.
    if rules.contributors < signed.round.contributors:
        raise ManifestError(f"the server may not set round.nodes to {rules.nodes}, because that weakens the quorum")


def _check_sizes(signed: Manifest, after: Manifest) -> None:
    """Check that the tokens of a round, the weight cap and the leases have grown as the round has."""
    per_node = Fraction(after.round.inner_steps, signed.round.inner_steps)
    in_all = per_node * Fraction(after.round.nodes, signed.round.nodes)
    growths = {
        "every": [in_all],
        "first_lease": [per_node],
        # These two grow with the nodes only in a large run.
        "max_lease": [per_node, in_all],
        "weight_cap": [per_node, in_all],
    }
    for key, factors in growths.items():
        size = Fraction(getattr(signed.round, key))
        lowest = size * min(factors) / SIZE_FACTOR
        highest = size * max(factors) * SIZE_FACTOR
        _check_range(f"round.{key}", getattr(after.round, key), lowest, highest)


def _check_codec(signed: dict[str, Any], old: dict[str, Any], new: dict[str, Any]) -> None:
    """Check that the outer optimizer changes only with the codec, and only to what suits the new one."""
    signed_codec, old_codec, new_codec = (get_codec(values["codec.name"]) for values in (signed, old, new))
    is_sparse = new_codec.is_sparse
    if new_codec is not old_codec and (new_codec.has_factors or old_codec.has_factors):
        raise ManifestError("the server may not change to or from the lowrank codec")
    for key in CODEC_KEYS:
        allowed = [old[key]]
        if is_sparse != old_codec.is_sparse:
            allowed.append((_FOR_SPARSE if is_sparse else _FOR_DENSE)[key])
            if is_sparse == signed_codec.is_sparse:
                allowed.append(signed[key])
        if new[key] not in allowed:
            raise ManifestError(f"the server may change {key} only to the usual value for a new codec")


def _check_budget(signed: Manifest, before: Manifest, after: Manifest, base: Base) -> None:
    left = _tokens_left(after, base.head.outer_step)
    most = most_tokens_left(signed, before, base)
    if left > most:
        raise ManifestError(f"the server may not raise the budget above {int(base.tokens + most):,} tokens")
    # A budget is a whole number of rounds.
    if "budget.rounds" in before.tuning.keep and left <= most - Fraction(after.round.every):
        raise ManifestError("the owner has set the budget, so the server may not lower it")
