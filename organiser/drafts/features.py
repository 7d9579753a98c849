"""The defaults that turn on the features of new runs, such as robust merging and a budget in tokens."""

from atoll.protocol.rules.field_marks import NewRuns, marked
from atoll.protocol.rules.manifest import Manifest

from .draft import Draft
from .scaling import swarm_settings
from .settings import NEW_RUN

WITH_ROBUST = tuple(key for key, new in marked(Manifest, NewRuns) if new.needs_robust)
"""The features of new runs that only robust merging uses."""
MERGE_RULE = ("merge", "eager")
"""The fields of ``[round]`` that are valid only with an overlap."""


def with_new_features(draft: Draft, peers: int | None = None) -> Draft:
    """Apply :func:`with_features`, and :func:`with_group` for so many ``peers``."""
    return with_group(with_features(draft), peers)


def with_features(draft: Draft) -> Draft:
    """Return the draft with the features of new runs that it does not rule out."""
    features = dict(NEW_RUN)
    if draft.values.get("outer.optimizer") == "delayed-nesterov":  # It has its own rule for groups.
        features["outer.group_scaling"] = False
    if not draft.values.get("round.robust", True):
        features = {key: value for key, value in features.items() if key not in WITH_ROBUST}
    return draft.with_defaults(features)


def with_group(draft: Draft, peers: int | None) -> Draft:
    """Return the draft with the batch of all nodes and the quorum for ``peers`` nodes, or lanes."""
    found = swarm_settings(
        peers,
        nodes=draft.values.get("round.nodes"),
        quorum=draft.values.get("round.quorum"),
        max_group=draft.values.get("round.max_group"),
        is_robust=bool(draft.values.get("round.robust")),
    )
    return draft.with_defaults({f"round.{key}": value for key, value in found.items()})


def without_merge_rule(draft: Draft) -> Draft:
    """Return the draft without a rule for merging, if the overlap that it needs is to follow from the budget.

    :func:`with_merge_rule` adds it to the manifest once that has its budget.
    """
    return draft if "round.overlap" in draft.values else draft.without(*(f"round.{name}" for name in MERGE_RULE))


def with_merge_rule(draft: Draft, manifest: Manifest) -> Manifest:
    """Return ``manifest`` with the given rule for merging."""
    rule = {name: draft.values[f"round.{name}"] for name in MERGE_RULE if f"round.{name}" in draft.values}
    return manifest.replace(round=rule) if rule else manifest


def counting_tokens(draft: Draft, manifest: Manifest) -> Manifest:
    """Return ``manifest`` with the features that build on counted tokens, unless they are ruled out."""
    rules = manifest.round
    if not (rules.by == "tokens" and rules.nodes):
        return manifest
    manifest = manifest.replace(budget={"by": draft.values.get("budget.by", "tokens")})
    if manifest.budget.by == "tokens":
        manifest = manifest.replace(round={"reclaim": draft.values.get("round.reclaim", True)})
    if not manifest.is_elastic or "round.overlap" in draft.values:
        return manifest
    return manifest.replace(round={"overlap": rules.inner_steps // rules.fragments})
