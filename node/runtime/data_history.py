"""Finds the data that a run's weights were trained on up to their own outer step, for exports and model cards."""

import itertools
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from atoll.node.models.export import EarlierData, Provenance
from atoll.protocol.archive.restore_points import segments
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.versions import RETIRED

_INCIDENTAL = (
    *("positions", "epoch_units", "mix_mb", "fill", "system_prompt", "too_small"),
    *(key.removeprefix("data.") for key in RETIRED if key.startswith("data.")),
)
"""The keys of ``[data]`` that can change while the same data is trained, as they do in an upgrade."""
_PINNED_AGAIN = ("files", "packing", "chat_template")
"""Those that also change if an upgrade reads the same files again. Elsewhere, a new hash means other data."""
_OF_PROMPTS = ("chat_template", "system_prompt")


def with_data_history(provenance: Provenance, phase: Phase, outer_step: int) -> Provenance:
    """Return ``provenance`` with the settings that have trained an outer step which ``phase`` has reached.

    The step at which a phase starts was trained by an earlier one. What a rewind has abandoned is left out.
    """
    trained: list[tuple[Manifest, int]] = []  # Each with the last step that it has trained.
    later: list[Manifest] = []
    for chain, end in segments(phase, 0):
        last_step = outer_step if end is None else min(end.head.outer_step, outer_step)
        if chain.start.head.outer_step < last_step:
            trained.append((chain, last_step))
            later = []
        else:
            later.append(chain)
    if not trained:
        trained = [(phase.first, 0)]

    manifest = trained[-1][0]
    data = dict(manifest.data)
    for chain in later:  # The organiser may have corrected or withdrawn the system prompt of the same data.
        if not _is_same(manifest, chain):
            break
        data = _without(data, "system_prompt")
        if "system_prompt" in chain.data:
            data["system_prompt"] = chain.data["system_prompt"]
    earlier = [
        EarlierData(_without(before.data, *_OF_PROMPTS), last_step)
        for (before, last_step), (after, _) in itertools.pairwise(trained)
        if not _is_same(before, after)
    ]
    return replace(provenance, data=data, protocol=manifest.protocol, inner=dict(manifest.inner), earlier_data=earlier)


def _is_same(before: Manifest, after: Manifest) -> bool:
    is_upgrade = before.generation < after.generation
    ignored = (*_INCIDENTAL, *_PINNED_AGAIN) if is_upgrade else _INCIDENTAL
    return _without(before.data, *ignored) == _without(after.data, *ignored)


def _without(table: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {key: value for key, value in table.items() if key not in keys}
