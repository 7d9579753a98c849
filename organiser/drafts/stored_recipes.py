"""Works out once, at the upgrade, which values of the recipe the owner of an outdated run has set.

Such a run has not recorded them all. A value counts as the owner's unless the release that signed it would have derived
it. Only this module knows those formulas. Before you change one in :mod:`.scaling` that it still shares, copy it here.
"""

import math
from collections.abc import Collection, Mapping
from typing import Any

from atoll.node.models.config import InnerConfig
from atoll.node.models.module_config import is_module
from atoll.node.sizing.shape import ModelShape
from atoll.node.training.schedule import whole_rounds
from atoll.protocol.codecs import get_codec
from atoll.protocol.codecs.sparse import KEPT
from atoll.protocol.rules import history
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.tables.tuning_section import CODEC_KEYS

from . import scaling
from .recipe import FALLING_KEYS, Outline, derive, differing
from .recipe_record import recipe_values, with_following_keys, with_own_keys

DEMO_SCHEDULE = (0.03, 0.1)
"""The ``inner.warmup`` and ``inner.final_lr`` of a run that got no recipe."""


def has_recipe(phase: Phase) -> bool:
    """Return whether the values of an outdated phase were derived. :func:`with_record` then needs the model's shape."""
    return any(not _has_demo_schedule(origin.manifest) for origin in _origins(phase).values())


def with_record(settings: Manifest, phase: Phase) -> Manifest:
    """Return the upgraded ``settings`` of an outdated phase with the record of :mod:`.recipe_record`."""
    origins = {key: origin for key, origin in _origins(phase).items() if not _has_demo_schedule(origin.manifest)}
    if not origins:
        return settings
    shape = ModelShape.from_manifest(settings)
    chosen = {key for key, origin in origins.items() if not origin.delegate and _is_chosen(origin, shape, key)}
    # An outer step may be that of an even older formula. It stays, but to keep it would also bind it to its codec.
    unsure = chosen.intersection(CODEC_KEYS).difference(settings.tuning.keep)
    return with_following_keys(with_own_keys(settings, chosen - unsure), origins.keys() - unsure)


def with_draft_record(manifest: Manifest, protocol: int) -> Manifest:
    """Return a new run with that record, if it comes from a draft of an earlier ``protocol``."""
    stored = manifest.replace(protocol=max(protocol, history.UNIFIED))
    return with_record(manifest, Phase.first_of(stored))


def _origins(phase: Phase) -> dict[str, Phase]:
    """Return for each key of the recipe the phase since which it has its value."""
    if is_module(phase.manifest.model):
        return {}
    origins: dict[str, Phase] = {}
    earlier: Mapping[str, Any] = {}
    for step in phase.line:
        values = recipe_values(step.manifest)
        origins |= {key: step for key, value in values.items() if value != earlier.get(key)}
        earlier = values
    return origins


def _has_demo_schedule(manifest: Manifest) -> bool:
    inner = InnerConfig.from_table(manifest.inner)
    return (inner.warmup, inner.final_lr) == DEMO_SCHEDULE


def _is_chosen(phase: Phase, shape: ModelShape, key: str) -> bool:
    """Return whether a phase's value follows neither from its outline, nor from the owner's other values."""
    others = _unexplained(phase, shape, own=())
    # For example, the weight decay differs because it has followed the owner's rate.
    return key in others and key in _unexplained(phase, shape, own=others - {key})


def _unexplained(phase: Phase, shape: ModelShape, own: Collection[str]) -> set[str]:
    """Return the keys for which the phase's release would have derived another value, given the ``own`` ones."""
    manifest = phase.manifest
    run = Outline.of(manifest, whole_rounds(manifest, manifest, phase.outer_step), own, phase.first)
    derived = _lora_recipe(manifest, shape, run) if scaling.is_lora(run.model) else derive(shape, run)
    values = recipe_values(manifest)
    keys = differing(values, derived)
    if run.is_pretraining and not scaling.is_pretraining(run.model):  # The run of --init-from has lowered these.
        keys -= {key for key in keys.intersection(FALLING_KEYS) if values[key] < derived[key]}
    return keys


def _lora_recipe(manifest: Manifest, shape: ModelShape, run: Outline) -> dict[str, Any]:
    """Return LoRA's recipe by key as the releases from 0.11.0 to 0.13.0 derived it. Its numbers must not change."""
    recipe = {
        "inner.adamw_lr": _lora_rate(manifest, shape, run),
        "inner.warmup": min(max(40 / run.steps, 0.02), 0.2),
        "inner.beta2": 0.95,
        "inner.weight_decay": 0.0,
    }
    return recipe | _lora_outer_step(run)


def _lora_rate(manifest: Manifest, shape: ModelShape, run: Outline) -> float:
    position = math.log(min(max(shape.frozen, 1.5e9), 8e9) / 1.5e9) / math.log(8e9 / 1.5e9)
    alpha = scaling.lora_alpha(run.model) or 32
    swept = 1e-3 * math.pow(0.3, position) * math.sqrt(min(32 / alpha, 1))
    if run.steps >= 2000:
        return max(0.4 * swept, 2e-4)
    if history.has_lora_rate_by_nodes(manifest.protocol):
        full_rate_steps = 70 * run.peers
    else:
        full_rate_steps = 140 if "rehearsal" in manifest.data else 64
    return max(swept * math.sqrt(min(full_rate_steps / run.steps, 1)), 3e-4)


def _lora_outer_step(run: Outline) -> dict[str, float]:
    codec = get_codec(run.codec)
    usual_rate = 0.7 + 0.1 * min(max(math.log2(run.peers / 4), 0), 2)
    if not run.own.keys().isdisjoint(("outer.optimizer", "outer.momentum")):
        return {} if codec.is_sparse else {"outer.lr": usual_rate}
    if codec.is_sparse:
        rate = scaling.sparse_outer_rate(run.peers) if run.density > KEPT else 1.0
        return {"outer.lr": rate, "outer.momentum": 0.0}
    if run.steps < 2000 and "outer.lr" not in run.own:
        return {"outer.lr": 1.0, "outer.momentum": 0.0}
    return {"outer.lr": usual_rate if codec.has_factors or run.has_overlap else 1.0, "outer.momentum": 0.6}
