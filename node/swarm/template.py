"""The manifest that a local swarm starts from, and how it is fitted to the speed of this machine."""

from __future__ import annotations

from atoll.node.data.pinning import absolute
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.presets import DEFAULT_PRESET, PRESETS
from atoll.node.organiser.manifest_draft import new_manifest, read_template, with_inner_steps, with_token_budget
from atoll.node.organiser.model_choice import ModelChoice
from atoll.node.organiser.stage_drafts import untying_notice
from atoll.node.organiser.unused_settings import warn
from atoll.protocol.base.errors import ManifestError, UsageError
from atoll.protocol.rules.manifest import Manifest

from .budget import Costs
from .options import SwarmOptions
from .stages import lanes_of

LARGE_MODEL = 20_000_000
"""The number of parameters from which a CPU needs the small steps below to finish rounds within minutes."""
CPU_CONTEXT, CPU_BATCH = 128, 2
ROUND_SECONDS = 15.0
"""The time that the inner steps of a round take at most when the swarm chooses their number."""
MIN_INNER_STEPS = 2


def template(options: SwarmOptions) -> Manifest:
    """Return the unsigned manifest to start from, with a quorum that this many nodes can reach."""
    if options.manifest is not None:
        if options.text_field is not None:
            raise UsageError("--manifest already sets the text column; leave out --text-field")
        manifest = read_template(options.manifest, options.data)
        if manifest.round.quorum > (lanes := lanes_of(options.nodes, manifest.stages.count)):
            of = f"the {lanes} lanes of " if manifest.stage_manifests else ""
            raise ManifestError(
                f"{options.manifest}: quorum = {manifest.round.quorum} exceeds {of}--nodes {options.nodes}; "
                "start more nodes, or lower the quorum"
            )
        if manifest.access.admit != "open":
            warn(["[access] has no effect in a local swarm, which admits any peer on this machine"], options.manifest)
        # The nodes of this swarm get new identities, which no list of peers can contain.
        return manifest.replace(access={"admit": "open", "peers": []})
    table, stages = options.model.table(), options.model.stages or 1
    lanes_of(options.nodes, stages)
    if not table.keys() & {"preset", "source"} and stages > PRESETS[DEFAULT_PRESET]["layers"]:
        table["layers"] = stages  # The demo model has too few layers to cut.
    manifest = _new(options, table, options.batch)
    warn(untying_notice(table, manifest))
    model = read_model_table(manifest.model)
    if options.device == "cpu" and spec_of(model).total_parameters >= LARGE_MODEL:
        is_chosen = options.model.context is not None or "source" not in manifest.model
        context = model.context if is_chosen else min(model.context, CPU_CONTEXT)
        manifest = _new(options, {**manifest.model, "context": context}, options.batch or CPU_BATCH)
    quorum = min(manifest.round.quorum, lanes_of(options.nodes, manifest.stages.count))
    # The group leaves room for a few nodes that the user starts by hand.
    return manifest.replace(round={"quorum": quorum, "max_group": max(manifest.round.max_group, options.nodes + 4)})


def _new(options: SwarmOptions, model: dict[str, object], batch: int | None) -> Manifest:
    return new_manifest(
        data=absolute(options.data) or "stdlib",
        val_data=absolute(options.val_data),
        text_field=options.text_field,
        model=model,
        batch=batch,
        lr=options.lr,
        inner_steps=options.inner_steps,
        stages=options.model.stages_table(),
    )


def fitted(manifest: Manifest, options: SwarmOptions, costs: Costs, cores: int) -> Manifest:
    """Return ``manifest`` with rounds that are short enough to watch, and with the token budget of ``options``."""
    lanes = lanes_of(options.nodes, manifest.stages.count)
    if options.model != ModelChoice() and options.inner_steps is None:
        step = costs.step * max(lanes / cores, 1.0)
        steps = max(int(ROUND_SECONDS / step), MIN_INNER_STEPS)
        manifest = with_inner_steps(manifest, min(steps, manifest.round.inner_steps))
    return manifest if options.tokens is None else with_token_budget(manifest, options.tokens, lanes)
