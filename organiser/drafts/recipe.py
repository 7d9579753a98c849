"""Derives a run's recipe: its rates, warm-up, weight decay and outer step.

:func:`derive` is the only place that does so, from an :class:`Outline` of the run as it now is. A new run calls it
through :func:`recipe`, and a live one through :mod:`..steering.following`. :mod:`.scaling` has the single rules.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from atoll.node.models.config import AnyModelConfig, InnerConfig, read_model_table
from atoll.node.sizing.shape import ModelShape
from atoll.protocol.codecs import get_codec
from atoll.protocol.codecs.sparse import KEPT
from atoll.protocol.rules.inner_optimizers import MUON, inner_optimizer
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.tables.tuning_section import RECIPE_KEYS
from atoll.protocol.rules.tables.values import Scalar

from . import scaling
from .draft import Draft

FALLING_KEYS = ("inner.lr", "inner.adamw_lr", "inner.weight_decay")
"""The values that are lower in a longer run."""
ROUNDING = 0.02
"""Values that differ by less than this share are the same. Budgets and rates are rounded."""
_INPUTS = (*RECIPE_KEYS, "inner.momentum", "inner.beta1", "outer.optimizer")
"""The settings from which others follow, if the owner has set them."""


@dataclass(frozen=True, kw_only=True)
class Outline:
    """What a recipe depends on, apart from the model's shape.

    Args:
        model: The ``[model]`` table.
        optimizer: The inner optimizer.
        codec: The name of the codec.
        steps: The steps that each node takes in the whole run, including those that it has taken.
        tokens: The tokens of the whole run.
        round_steps: The inner steps of a round.
        peers: The nodes that train.
        is_pretraining: Whether the run trains a model from random weights, or continues to do so on text.
        own: The values that the owner has set, by key.
        density: That of the ``sparse`` codec.
        delay: The rounds for which the nodes train on before an average arrives.
        has_overlap: Whether the nodes may train during a round.
        is_after_text: Whether these steps fine-tune on examples, in a run that has trained on text before.
        is_rehearsing: Whether the run has a ``data.rehearsal``.
        has_lora_momentum: Whether it has an outer momentum beside :data:`.scaling.SHORT_BETA1`. None if that is open.
    """

    model: AnyModelConfig
    optimizer: str
    codec: str
    steps: float
    tokens: float
    round_steps: int
    peers: int
    is_pretraining: bool
    own: Mapping[str, Any] = field(default_factory=dict)
    density: int = KEPT
    delay: float = 0.0
    has_overlap: bool = False
    is_after_text: bool = False
    is_rehearsing: bool = False
    has_lora_momentum: bool | None = None

    @property
    def is_narrow(self) -> bool:
        """Whether the run teaches a chat model little data, where keeping the base matters more than the loss."""
        return self.is_rehearsing and self.steps < scaling.NARROW_STEPS

    @classmethod
    def of(cls, manifest: Manifest, rounds: float, own: Collection[str] = (), first: Manifest | None = None) -> Outline:
        """Return the outline of a run that has so many of the manifest's rounds in all.

        ``own`` are the keys that the owner has set, beside ``tuning.keep``. ``first`` is the run's first manifest.
        """
        rules, tuning = manifest.round, manifest.tuning
        inner = InnerConfig.from_table(manifest.inner)
        model = read_model_table(manifest.model)
        planned = rules.nodes or rules.quorum
        step_tokens = inner.batch * planned * manifest.tokens_per_unit
        tokens = rounds * (manifest.round_tokens or rules.inner_steps * step_tokens)
        began_on_text = scaling.trains_on_text(manifest.model, (first or manifest).data)
        is_after_text = began_on_text and not scaling.trains_on_text(manifest.model, manifest.data)

        keys = {*own, *tuning.keep}
        if inner.optimizer == MUON.name and inner.momentum != scaling.MUON_MOMENTUM:
            keys.add("inner.momentum")
        if manifest.outer.optimizer != Manifest.SUGGESTED["outer"]["optimizer"]:
            keys.add("outer.optimizer")
        return cls(
            model=model,
            optimizer=inner.optimizer,
            codec=manifest.codec.name,
            steps=max(tokens / step_tokens, 1),
            tokens=tokens,
            round_steps=rules.inner_steps,
            peers=tuning.crowd or planned,
            is_pretraining=scaling.pretrains(model, manifest.data) and not is_after_text,
            own=values_of(keys, inner, manifest.outer),
            density=manifest.codec.density,
            delay=tuning.delay,
            has_overlap=rules.overlap > 0,
            is_after_text=is_after_text,
            is_rehearsing=bool(manifest.data.get("rehearsal")),
            has_lora_momentum=manifest.outer.momentum > 0 and inner.beta1 <= scaling.SHORT_BETA1,
        )


def values_of(keys: Collection[str], inner: InnerConfig, outer: object) -> dict[str, Any]:
    """Return the values of those ``keys`` that belong to the recipe, or from which it follows."""
    tables = {"inner": inner, "outer": outer}
    fields = (key.split(".") for key in _INPUTS if key in keys)
    return {f"{table}.{name}": getattr(tables[table], name) for table, name in fields}


def differing(values: Mapping[str, Any], derived: Mapping[str, Any]) -> set[str]:
    """Return the keys that both have, with values that differ by more than :data:`ROUNDING`."""
    shared = values.keys() & derived.keys()
    return {key for key in shared if not math.isclose(values[key], derived[key], rel_tol=ROUNDING)}


def derive(shape: ModelShape, run: Outline) -> dict[str, Scalar]:
    """Return the recipe by key, without the owner's values. A missing key has the same value for any such run."""
    inner = _inner(shape, run)
    outer = _outer(run)
    if alpha := scaling.lora_alpha(run.model):
        inner |= _lora_inner(shape, run, alpha, outer)
    if run.is_pretraining and scaling.is_swept(run.codec, run.own.get("outer.optimizer", "nesterov")):
        usual = {} if run.optimizer == MUON.name else {"inner.adamw_lr": float(inner["adamw_lr"])}
        swept = scaling.pretraining_settings(
            shape,
            run.optimizer,
            steps=run.steps,
            round_steps=run.round_steps,
            peers=run.peers,
            delay=run.delay,
            own=usual | dict(run.own),
        )
        inner |= swept["inner"]
        outer = swept["outer"]
    tables = {"inner": inner, "outer": outer}
    found = {f"{name}.{key}": value for name, table in tables.items() for key, value in table.items()}
    return {key: value for key, value in found.items() if key not in run.own}


def _inner(shape: ModelShape, run: Outline) -> dict[str, Scalar]:
    inner = scaling.schedule(run.steps)
    if run.is_pretraining and not scaling.is_lora(run.model):
        rates = scaling.learning_rates(shape, run.tokens, run.steps, run.optimizer)
        if run.optimizer == MUON.name:
            momentum = run.own.get("inner.momentum", scaling.MUON_MOMENTUM)
            rates |= scaling.muon_settings(rates["lr"], run.steps, run.peers, momentum)
        rate_key = inner_optimizer(run.optimizer).rate
        peak_rate = run.own.get(f"inner.{rate_key}", rates[rate_key])
        inner |= {**rates, "weight_decay": scaling.weight_decay(peak_rate, run.steps)}
    return inner


def _lora_inner(shape: ModelShape, run: Outline, alpha: float, outer: Mapping[str, Scalar]) -> dict[str, Scalar]:
    """Return the fields of ``[inner]`` with which the peers learn as one process does, under this outer step."""
    is_plain = run.own.get("outer.optimizer") == "sgd" or get_codec(run.codec).is_sparse
    usual_momentum = 0.0 if is_plain else scaling.LONE_MOMENTUM
    momentum = float(run.own.get("outer.momentum", outer.get("momentum", usual_momentum)))
    lone_rate = scaling.lora_rate(shape.frozen, alpha, run.steps, is_rehearsing=run.is_rehearsing)
    rate = scaling.peer_rate(lone_rate, run.peers, momentum)
    if run.is_narrow:
        highest_lone_rate = scaling.lora_rate(shape.frozen, alpha, steps=1, is_rehearsing=True)
        rate = min(rate, scaling.peer_rate(highest_lone_rate, 1, momentum))
    has_short_momentum = (
        momentum and run.steps < scaling.SHORT_TUNING_STEPS and run.peers >= scaling.LORA_MOMENTUM_PEERS
    )
    return {"adamw_lr": rate, "beta1": scaling.SHORT_BETA1 if has_short_momentum else InnerConfig().beta1}


def _outer(run: Outline) -> dict[str, Scalar]:
    codec = get_codec(run.codec)
    has_own_step = not run.own.keys().isdisjoint(("outer.optimizer", "outer.momentum"))
    if has_own_step:
        return {} if codec.is_sparse else {"lr": scaling.outer_rate(run.peers)}
    if codec.is_sparse:
        rate = scaling.sparse_outer_rate(run.peers) if run.density > KEPT else scaling.SPARSE_OUTER["lr"]
        return {**scaling.SPARSE_OUTER, "lr": rate}
    is_lora = scaling.is_lora(run.model)
    has_lora_step = is_lora and not (codec.has_factors or run.has_overlap)
    has_momentum = has_lora_step and _suits_momentum(run)
    # After text, the outer momentum still holds the far longer steps of pre-training, which outweigh a short phase.
    is_short = (is_lora or run.is_after_text) and run.steps < scaling.SHORT_TUNING_STEPS
    if is_short and not has_momentum and "outer.lr" not in run.own:
        return {"lr": scaling.LORA_OUTER_RATE, "momentum": 0.0}
    rate = scaling.LORA_OUTER_RATE if has_lora_step else scaling.outer_rate(run.peers)
    return {"lr": rate, "momentum": scaling.LONE_MOMENTUM}


def _suits_momentum(run: Outline) -> bool:
    """Return whether a short LoRA run whose nodes wait for the rounds gets an outer momentum."""
    if run.has_lora_momentum is False:  # β₁ does not follow a change, and the usual one overshoots with the momentum.
        return False
    if run.own.keys() & {f"inner.{inner_optimizer(run.optimizer).rate}", "inner.beta1"}:
        return bool(run.has_lora_momentum)  # A given or inherited rate would move 2.5 times as far with a new one.
    return not run.is_narrow and scaling.gains_from_momentum(run.peers, run.steps / run.round_steps)


def recipe(shape: ModelShape, draft: Draft, tokens: int | None, peers: int) -> dict[str, Scalar]:
    """Return the fields of ``[inner]``, ``[round]`` and ``[outer]`` for a new run by key, with some that it has set.

    Args:
        shape: The model.
        draft: The run's settings, with their usual values.
        tokens: The token budget, or None if the number of rounds sets the length of the run.
        peers: The number of nodes that are expected.
    """
    model, inner, rules = draft.model, draft.inner, draft.round
    has_overlap = rules.overlap > 0 or draft.trains_through
    if tokens is None and not scaling.is_scaled(model, shape.trained):
        codec = draft.codec.kind
        is_plain = not (codec.is_sparse or codec.has_factors or has_overlap)
        has_lora_step = scaling.is_lora(model) and is_plain and not draft.has("outer.optimizer", "outer.momentum")
        return {"outer.lr": scaling.LORA_OUTER_RATE} if has_lora_step else {}
    budget = tokens or scaling.TOKENS_PER_PARAMETER * shape.trained

    batch = inner.batch
    if not draft.has("inner.batch") and not rules.every:
        batch = scaling.batch_size(shape, budget, peers, inner.optimizer)
        if draft.stages.count > 1:
            batch = max(batch, scaling.SEQUENCES_PER_STAGE * draft.stages.count)
    step_tokens = batch * shape.context * peers

    data = draft.tables.get("data", {})
    is_pretraining = scaling.pretrains(model, data)
    round_steps = _round_steps(draft, budget / step_tokens, is_pretraining=is_pretraining)
    steps = max(tokens / step_tokens, 1) if tokens else draft.budget.rounds * round_steps
    tuning = draft.tables.get("tuning", {})
    # A budget in tokens brings its overlap only after the recipe.
    will_overlap = bool(tokens and rules.nodes) and draft.with_defaults({"budget.by": "tokens"}).trains_through
    run = Outline(
        model=model,
        optimizer=inner.optimizer,
        codec=draft.codec.name,
        steps=steps,
        tokens=steps * step_tokens,
        round_steps=round_steps,
        peers=tuning.get("crowd") or peers,
        is_pretraining=is_pretraining,
        own=values_of(draft.own, inner, draft.outer),
        density=draft.codec.density,
        delay=tuning.get("delay", 0.0),
        has_overlap=has_overlap,
        is_rehearsing=bool(data.get("rehearsal")),
        has_lora_momentum=False if will_overlap else None,
    )
    return {"inner.batch": batch, "round.inner_steps": round_steps, **derive(shape, run)}


def _round_steps(draft: Draft, steps: float, *, is_pretraining: bool) -> int:
    """Return the inner steps of a round in a new run of so many steps."""
    rules = draft.round
    # These settings are only valid for some lengths of a round, so that length must stay what their author assumed.
    has_own_overlap = draft.has("round.overlap") and rules.overlap > 0
    if draft.has("round.inner_steps", "round.fragments") or rules.every or has_own_overlap:
        return rules.inner_steps
    if not is_pretraining:
        return min(scaling.inner_steps(steps), scaling.longest_round(steps, is_tuned=True))
    is_swept = scaling.is_swept(draft.codec.name, draft.outer.optimizer)
    return scaling.inner_steps(steps, scaling.PRETRAINING_ROUNDS if is_swept else scaling.ROUNDS)
