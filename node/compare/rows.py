"""The rows of a comparison: a manifest, a scenario, and the reference row to compare with."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from atoll.node.models.presets import PRESETS
from atoll.node.organiser.manifest_draft import DERIVED, PINNED, complete
from atoll.protocol.rules.manifest import Manifest, RoundSection

from .link import Link
from .scenario import Scenario
from .supported import check_supported


@dataclass(frozen=True)
class Row:
    """One line of the table."""

    name: str
    manifest: Manifest
    scenario: Scenario
    against: str | None = None
    """Name of the row it is compared with."""
    margin: float | None = None
    """Percent; 0: it is to be better; None: no verdict is asked for."""
    seeds: int | None = None
    tokens: int | None = None
    sweep: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    chosen: Mapping[str, float] = field(default_factory=dict)
    """What the sweep has found."""
    measure: Measure | None = None
    """Whose tokens or time it has; None: it has its own tokens, those of the study, or its manifest's rounds."""
    repeats: bool = False
    """Whether it is the row it is compared with, once more: with what that one's sweep finds."""

    @property
    def title(self) -> str:
        """Its name, and what it has of a sweep."""
        chosen = ", ".join(f"{key.partition('.')[2]} {value:g}" for key, value in self.chosen.items())
        return f"{self.name} ({chosen})" if chosen else self.name

    def variants(self) -> list[Row]:
        """A row for each point of the sweep; none without one."""
        if not self.sweep or self.chosen:
            return []
        names = list(self.sweep)
        return [self.at(dict(zip(names, values, strict=True))) for values in itertools.product(*self.sweep.values())]

    def at(self, point: Mapping[str, float]) -> Row:
        """The row with these values of what is swept."""
        changes: dict[str, dict[str, Any]] = {}
        for key, value in point.items():
            table, _, name = key.partition(".")
            changes.setdefault(table, {})[name] = value
        scenario = changes.pop("scenario", {})
        return replace(
            self,
            manifest=changed(self.manifest, changes) if changes else self.manifest,
            scenario=Scenario.of({**self.scenario.model_dump(), **scenario}, f"row {self.name!r}"),
            chosen=dict(point),
        )


@dataclass(frozen=True)
class Measure:
    """The row that another one has as many tokens as, or ticks, or as much wall time on this link, as its
    ``scenario.budget`` says."""

    row: Row
    link: Link


@dataclass(frozen=True)
class Study:
    rows: tuple[Row, ...]
    tokens: int | None = None
    seeds: int | None = None
    max_seeds: int | None = None


def changed(manifest: Manifest, changes: Mapping[str, Any]) -> Manifest:
    """``manifest`` with some fields changed, unsigned; what had followed from others follows from the new ones.

    Raises :class:`ManifestError`.
    """
    check_supported(changes)
    raw = manifest.model_dump(exclude={"owner", "signature"})
    bare = {key: dict(value) if isinstance(value, Mapping) else value for key, value in raw.items()}
    for section, key in DERIVED:
        del bare[section][key]
    usual = complete(bare)
    usual["round"].setdefault("stale", RoundSection.model_fields["stale"].default)  # with several rounds in flight
    for section, key in DERIVED:
        if raw[section][key] != usual[section][key]:
            bare[section][key] = raw[section][key]
    if "preset" in changes.get("model", {}):
        sizes = PRESETS[raw["model"]["preset"]].items()
        bare["model"] = {key: value for key, value in bare["model"].items() if (key, value) not in sizes}
    if changes.get("data"):
        bare["data"] = {key: value for key, value in bare["data"].items() if ("data", key) not in PINNED}
    for key, value in changes.items():
        bare[key] = {**bare[key], **value} if isinstance(value, Mapping) and key in bare else value
    return Manifest.from_dict(complete(bare))
