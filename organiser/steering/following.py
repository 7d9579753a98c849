"""Lets the recipe of a live run follow a change of its budget, its batch, its rounds, its codec or its crowd."""

import math
from collections.abc import Collection, Mapping
from typing import Any

from atoll.node.models.config import InnerConfig
from atoll.node.models.module_config import is_module
from atoll.node.models.presets import INNER
from atoll.node.sizing.shape import ModelShape
from atoll.node.training.schedule import whole_rounds
from atoll.organiser.drafts.recipe import FALLING_KEYS, Outline, derive, values_of
from atoll.organiser.drafts.scaling import is_pretraining
from atoll.organiser.drafts.tables import as_tables
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase, phase_of
from atoll.protocol.rules.tables.tuning_section import RECIPE_KEYS

ROUNDING = 0.02
"""Values that differ by less than this share are the same. Budgets and rates are rounded."""


def with_recipe(current: Manifest, settings: Manifest, outer_step: int, given: Collection[str] = ()) -> Manifest:
    """Return ``settings`` with the recipe of a run that was planned with them. The owner's values stay.

    Args:
        current: The manifest of the newest phase.
        settings: The next settings, with their final budget.
        outer_step: The outer step from which they apply.
        given: The keys that this change sets.

    Raises:
        AtollError: The recipe has to change, and the configuration of a Hugging Face model cannot be fetched.
    """
    if not has_new_outline(current, settings, outer_step, given):
        return settings

    phase = phase_of(current)
    rounds = whole_rounds(current, settings, outer_step)
    shape = ModelShape.from_manifest(settings)
    released = set(current.tuning.keep) - set(settings.tuning.keep)
    limits = _inherited_limits(phase.first, shape)
    own = {*given, *(_unlisted_choices(phase, shape) - released - limits.keys())}
    values = _recipe_of(settings)
    derived = derive(shape, Outline.of(settings, rounds, own, phase.first))
    derived |= {key: min(float(derived[key]), limit) for key, limit in limits.items() if key in derived}
    return settings.replace(**as_tables({key: derived[key] for key in _differing(values, derived)}))


def has_new_outline(current: Manifest, settings: Manifest, outer_step: int, given: Collection[str]) -> bool:
    """Return whether :func:`with_recipe` derives anything for these arguments, and so needs the model's shape."""

    def outline(manifest: Manifest) -> Outline:
        return Outline.of(manifest, whole_rounds(current, manifest, outer_step), given, phase_of(current).first)

    return outline(settings) != outline(current)


def _inherited_limits(first: Manifest, shape: ModelShape) -> dict[str, float]:
    """Return the values that an older run has lowered, if this one continues its pre-training with ``--init-from``."""
    if is_pretraining(first.model) or is_module(first.model) or _has_fixed_settings(first):
        return {}
    run = Outline.of(first, first.budget.rounds)
    if not run.is_pretraining:
        return {}
    values, derived = _recipe_of(first), derive(shape, run)
    keys = _differing(values, derived).intersection(FALLING_KEYS)
    return {key: values[key] for key in keys if values[key] < derived[key]}


def _unlisted_choices(phase: Phase, shape: ModelShape) -> set[str]:
    """Return the keys whose values the owner has signed although the recipe gave others, as in an edited draft."""
    values = _recipe_of(phase.manifest)
    origins: dict[Phase, set[str]] = {}
    for key, value in values.items():
        origin = phase
        while origin.previous is not None and _recipe_of(origin.previous.manifest)[key] == value:
            origin = origin.previous
        if not origin.delegate:
            origins.setdefault(origin, set()).add(key)
    return {key for origin, keys in origins.items() for key in keys if _is_chosen(origin, shape, key)}


def _is_chosen(phase: Phase, shape: ModelShape, key: str) -> bool:
    """Return whether a phase's value follows neither from its outline, nor from the owner's other values."""
    manifest = phase.manifest
    if _has_fixed_settings(manifest):
        return True
    rounds = whole_rounds(manifest, manifest, phase.outer_step)
    values = _recipe_of(manifest)
    differing = _differing(values, derive(shape, Outline.of(manifest, rounds, (), phase.first)))
    if key not in differing:
        return False
    # For example, the weight decay differs because it has followed the owner's rate.
    return key in _differing(values, derive(shape, Outline.of(manifest, rounds, differing - {key}, phase.first)))


def _has_fixed_settings(manifest: Manifest) -> bool:
    """Return whether a run has the demo's schedule. It then got no recipe, even if some value equals a derived one."""
    inner = InnerConfig.from_table(manifest.inner)
    return (inner.warmup, inner.final_lr) == (INNER["warmup"], INNER["final_lr"])


def _recipe_of(manifest: Manifest) -> dict[str, Any]:
    """Return the values that follow the run. A user's own loop has its own inner optimizer."""
    keys = [key for key in RECIPE_KEYS if key.startswith("outer.") or not is_module(manifest.model)]
    return values_of(keys, InnerConfig.from_table(manifest.inner), manifest.outer)


def _differing(values: Mapping[str, Any], derived: Mapping[str, Any]) -> set[str]:
    shared = values.keys() & derived.keys()
    return {key for key in shared if not math.isclose(values[key], derived[key], rel_tol=ROUNDING)}
