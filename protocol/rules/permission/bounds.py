"""The settings that a server may give a run under the owner's permission, which is the ``[tuning]`` table.

Numeric bounds refer to the settings that the owner signed last, so that many small changes cannot creep past them.
"""

from fractions import Fraction
from typing import Any

from atoll.protocol.base.errors import ManifestError
from atoll.protocol.codecs import get_codec
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.tables.tuning_section import KEPT_KEYS, RECIPE_KEYS
from atoll.protocol.wire.transition import Base

MAX_SEATS = 128
MAX_INNER_STEPS = 1000
"""A server may go up to these two limits, or to the owner's values if those are higher."""
SIZE_FACTOR = 2
"""The factor by which a setting that follows the size of a round may miss its proportion."""
SCHEDULE_KEYS = ("inner.schedule_start", "inner.schedule_done", "inner.schedule_rate")
"""Where the learning-rate schedule continues. No value gives a rate above the peak."""
_MEASURED = ("tuning.crowd", "tuning.delay")
"""What the recipe is derived for. No node trains by them."""
_BOOKKEEPING = ("codec.version", "state.theta0", "signature")
_FOR_SPARSE = {"outer.optimizer": "sgd", "codec.error_feedback": 0.95}
_FOR_DENSE = {"outer.optimizer": "nesterov", "codec.error_feedback": 1.0}
"""These two and :func:`recipe_ranges` repeat values of new runs, because those may change and consensus may not."""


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
    if forbidden := changed.difference(KEPT_KEYS, SCHEDULE_KEYS, _MEASURED, _BOOKKEEPING):
        raise ManifestError(f"the server may not change {', '.join(sorted(forbidden))}")
    if kept := changed.intersection(before.tuning.keep) - {"budget.rounds"}:
        raise ManifestError(f"the owner has set {', '.join(sorted(kept))}, so the server may not change that")
    for key in changed.intersection(SCHEDULE_KEYS):
        _check_range(key, new.get(key, 0), 0, 1)
    _check_round(signed, after)
    _check_sizes(signed, after)
    _check_codec(_by_key(signed), old, new)
    _check_budget(signed, before, after, base)
    _check_recipe(signed, after, base)


def recipe_ranges(signed: Manifest, after: Manifest, base: Base) -> dict[str, tuple[float, float]]:
    """Return the lowest and the highest value that a server may give to each key of the recipe.

    They have room for the recipe of another budget or crowd, and keep a thief near the owner's values. The arguments
    are those of :func:`check_bounds`.
    """
    outer = signed.outer
    if after.codec.kind.is_sparse:
        highest_rate = 1.0 if after.outer.momentum else 2.0
        highest_momentum = 0.0
    else:
        highest_rate = 1.0
        highest_momentum = min(max((1 + outer.momentum) / 2, 0.6), 0.85)  # It remembers at most twice the rounds.
    if after.codec.kind.is_sparse == signed.codec.kind.is_sparse:
        highest_rate = max(highest_rate, outer.lr)
        highest_momentum = max(highest_momentum, outer.momentum)
    ranges = {"outer.lr": (min(outer.lr, 0.5), highest_rate), "outer.momentum": (0.0, highest_momentum)}

    inner = {key: float(value) for key, value in signed.inner.items() if type(value) in (int, float)}
    ranges |= {f"inner.{key}": (inner[key] / 4, inner[key] * 2) for key in ("lr", "adamw_lr") if key in inner}
    if "beta2" in inner:
        ranges["inner.beta2"] = min(inner["beta2"], 0.95), max(inner["beta2"], 0.99)
    if "warmup" in inner:
        ranges["inner.warmup"] = min(inner["warmup"], 0.02), max(inner["warmup"], 0.2)
    if "weight_decay" in inner:
        # The decay of a short run would make a long one forget what it has learnt.
        decay = inner["weight_decay"]
        signed_steps = _steps(signed, signed.start.tokens, signed.start.head.outer_step)
        shortening = max(signed_steps / _steps(after, base.tokens, base.head.outer_step), Fraction(1))
        ranges["inner.weight_decay"] = 0.0, max(decay, min(4 * decay * float(shortening), 0.1))
    return ranges


def _steps(settings: Manifest, tokens: int, outer_step: int) -> Fraction:
    """Return the inner steps of a whole run with these settings, which has had so many tokens and outer steps."""
    total = max(tokens + _tokens_left(settings, outer_step), Fraction(1))
    return total * settings.round.inner_steps / Fraction(settings.round.every)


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


def _check_range(key: str, value: object, lowest: Fraction | float, highest: Fraction | float) -> None:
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
    """Check that the kind of outer optimizer changes only with the codec, and only to what suits the new one."""
    signed_codec, old_codec, new_codec = (get_codec(values["codec.name"]) for values in (signed, old, new))
    is_sparse = new_codec.is_sparse
    if new_codec is not old_codec and (new_codec.has_factors or old_codec.has_factors):
        raise ManifestError("the server may not change to or from the lowrank codec")
    for key in _FOR_SPARSE:
        allowed = [old[key]]
        if is_sparse != old_codec.is_sparse:
            allowed.append((_FOR_SPARSE if is_sparse else _FOR_DENSE)[key])
            if is_sparse == signed_codec.is_sparse:
                allowed.append(signed[key])
        if new[key] not in allowed:
            raise ManifestError(f"the server may change {key} only to the usual value for a new codec")


def _check_recipe(signed: Manifest, after: Manifest, base: Base) -> None:
    """Check even the values that stay, or a server could carry those of one budget or codec over to another."""
    owners = _by_key(signed)
    new = _by_key(after)
    ranges = recipe_ranges(signed, after, base)
    for key in RECIPE_KEYS:
        if repr(new.get(key)) == repr(owners.get(key)):
            continue
        if key not in ranges:
            raise ManifestError(f"the server may not change {key}, which the owner's settings lack")
        _check_range(key, new.get(key), *ranges[key])


def _check_budget(signed: Manifest, before: Manifest, after: Manifest, base: Base) -> None:
    left = _tokens_left(after, base.head.outer_step)
    most = most_tokens_left(signed, before, base)
    if left > most:
        raise ManifestError(f"the server may not raise the budget above {int(base.tokens + most):,} tokens")
    # A budget is a whole number of rounds.
    if "budget.rounds" in before.tuning.keep and left <= most - Fraction(after.round.every):
        raise ManifestError("the owner has set the budget, so the server may not lower it")
