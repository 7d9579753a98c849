"""Turns a row and a seed into one run: its length, and the key under which its result is stored."""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from blake3 import blake3

from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.manifest import LATER, Manifest

from .rows import Row, changed
from .scenario import Scenario
from .ticks import groups, round_ticks, run_ticks
from .timetable import draws, rounds_made, rounds_within, run_seconds

SWEEP_SEED = 1_000
"""The seed that sweeps are made on; no row is judged by it."""
AA_SEED = 1_000_003
"""Added to the seed of the text in the A/A row."""
BASELINE = "data-parallel"
"""The name of the row that --baseline adds."""
WITHOUT_EFFECT: Mapping[str, tuple[str, ...]] = {
    "data": ("path", "python", "count"),
    "round": ("silence", "grace", "first_lease", "max_lease"),
    "state": ("checkpoint_every",),
}
"""Fields of a manifest that the simulation does not look at; real nodes do at those of rounds."""


@dataclass(frozen=True)
class Job:
    """One run: a row at a seed."""

    row: Row
    seed: int
    manifest: Manifest
    """With this seed's initial parameters, and as many rounds as the budget allows."""

    @property
    def ticks(self) -> int:
        """How long it takes."""
        rules = self.manifest.round
        return run_ticks(self.row.scenario, self.manifest.budget.rounds, rules, _step_tokens(self.manifest))

    @property
    def tokens(self) -> int:
        """About how many tokens it trains on: what its work is measured by."""
        scenario = self.row.scenario
        return round(self.ticks * scenario.peers * _pace(self.manifest, scenario) * _step_tokens(self.manifest))

    def describe(self) -> dict[str, Any]:
        """All that is to be told to whoever runs it."""
        dump = self.manifest.model_dump(exclude={"name", "owner", "signature", "access"})
        return {"manifest": dump, "scenario": self.row.scenario.model_dump(), "seed": self.seed}

    def subjects(self) -> list[str]:
        """Names of this run whatever code makes it, the best first. The version of a codec's format is code, too:
        manifests of the earlier ones are refused, so that no row could ask for those runs."""
        return [self.key("", version) for version in range(self.manifest.codec.version, 0, -1)]

    def key(self, code: str, codec_version: int | None = None) -> str:
        """The name of its result: equal keys, equal results. Only what the result depends on is part of it.

        codec_version: as if the manifest had this one."""
        described = self.describe()
        planned = self.manifest.budget.rounds
        if (made := rounds_made(self.row.manifest, self.row.scenario, self.seed, planned)) != planned:
            described["schedule"] = made  # which once spanned the planned ones
        manifest = {section: dict(v) if isinstance(v, dict) else v for section, v in described["manifest"].items()}
        real = self.row.scenario.real
        for section, names in WITHOUT_EFFECT.items():
            for name in names:
                if not real or section != "round":
                    manifest[section].pop(name, None)
        if not manifest["round"]["overlap"]:
            for name in ("overlap", "merge", "mix"):
                del manifest["round"][name]
        if self.manifest.round.merge != "eager":
            del manifest["round"]["eager"]
        if manifest["round"]["max_group"] >= self.row.scenario.peers:
            del manifest["round"]["max_group"]
        if manifest["round"]["fragments"] == 1:
            for section, name in LATER:
                del manifest[section][name]
        del manifest["state"]["embeddings"]  # those of the model
        del manifest["state"]["columns"]  # those of the model
        for section, name in (("codec", "rank"), ("codec", "window"), ("codec", "kept"), ("round", "least_steps")):
            if not manifest[section][name]:
                del manifest[section][name]
        manifest["codec"]["version"] = codec_version or manifest["codec"]["version"]
        if manifest["codec"]["version"] == 1:
            del manifest["codec"]["version"]
        if manifest["outer"]["period"] == 1:
            del manifest["outer"]["period"]
        if manifest["round"]["stale"] == "keep":
            for name in ("stale", "max_age"):
                del manifest["round"][name]
        if manifest["round"]["by"] == "steps":
            for name in ("by", "every"):
                del manifest["round"][name]
        # Once a circumstance, and results of then are to be found.
        once = {name: manifest["round"].pop(name) for name in ("weights", "average")}
        scenario = {**described["scenario"], **once}
        if scenario["budget"] == "wall":  # the rounds say it all
            scenario["budget"] = "tokens"
        if not real:
            del scenario["real"], scenario["again"]
        if real or self.manifest.round.by != "time":
            del scenario["step_time"]
        elif scenario["method"] == "data-parallel":  # which has no rounds, and once knew no time
            scenario["step_time"] = None
        text = json.dumps([{**described, "manifest": manifest, "scenario": scenario}, code], sort_keys=True)
        return blake3(text.encode()).hexdigest()[:32]


def job(row: Row, seed: int, tokens: int | None) -> Job:
    """The run of ``row`` at ``seed``.

    tokens: of all its peers together, unless the row says how many, or has as many as another one, or as much time
    (:class:`Measure`; at this seed, which draws what is lost). None: the manifest's rounds. Raises :class:`UsageError`
    when not even one round fits.
    """
    in_time = row.measure is not None and row.scenario.budget == "wall"
    rounds = _rounds_in_time(row, seed, tokens) if in_time else _rounds(row, seed, tokens)
    return Job(row, seed, _seeded(row.manifest.replace(budget={"rounds": rounds}), seed))


def _rounds(row: Row, seed: int, tokens: int | None) -> int:
    scenario, manifest, step_tokens = row.scenario, row.manifest, _step_tokens(row.manifest)
    each_tick = scenario.peers * _pace(manifest, scenario) * step_tokens
    if row.measure is not None:
        theirs = job(row.measure.row, seed, tokens)
        ticks = theirs.ticks if scenario.budget == "time" else theirs.tokens / each_tick
    elif (asked := row.tokens or tokens) is not None:
        ticks = asked / each_tick
    else:
        return manifest.budget.rounds
    if round(ticks) == run_ticks(scenario, manifest.budget.rounds, manifest.round, step_tokens):
        return manifest.budget.rounds
    each = round_ticks(scenario, manifest.round, step_tokens)
    rounds = round(ticks / each) * groups(scenario, manifest.round)
    if rounds < 1:
        raise UsageError(
            f"row {row.name!r}: the {ticks:.1f} inner steps that it has are less than one round, which takes {each}; "
            f"give --tokens {math.ceil(each * each_tick)} or more"
        )
    return rounds


def _rounds_in_time(row: Row, seed: int, tokens: int | None) -> int:
    assert row.measure is not None
    other, link = row.measure.row, row.measure.link
    theirs = job(other, seed, tokens).manifest.budget.rounds
    seconds = run_seconds(other.manifest, other.scenario, draws(other.scenario, seed), link, theirs)
    rounds = rounds_within(row.manifest, row.scenario, draws(row.scenario, seed), link, seconds)
    if rounds < 1:
        raise UsageError(
            f"row {row.name!r}: the {seconds:.1f} s of row {other.name!r} are less than one round; give more --tokens"
        )
    return rounds


@lru_cache(maxsize=4096)
def _seeded(manifest: Manifest, seed: int) -> Manifest:
    """With other initial parameters and another order of the text."""
    return changed(manifest, {"model": {"seed": int(manifest.model.get("seed", 0)) + seed}})


def aa_row(reference: Row) -> Row:
    """The reference on other text, or with real nodes once more: what no setting has caused."""
    was = reference.scenario
    other = {"again": was.again + 1} if was.real else {"data_seed": was.data_seed + AA_SEED}
    scenario = was.model_copy(update=other)
    return replace(
        reference, name=f"{reference.name} (A/A)", scenario=scenario, against=reference.name, margin=None, sweep={},
        repeats=True,
    )  # fmt: skip


def baseline_row(reference: Row, rates: tuple[float, ...], tokens: int | None) -> Row:
    """Synchronous data-parallel training at equal tokens and steps, with its own sweep of the learning rate.

    tokens: as of :func:`job`. Raises :class:`UsageError` where nobody can know the reference's tokens.
    """
    was = reference.scenario
    if was.real and reference.manifest.round.by == "time":
        raise UsageError(
            f'--baseline: row {reference.name!r} is run by real nodes with manifest.round.by = "time", so how many '
            "tokens it takes is known when it is over, and the baseline is to have as many; leave --baseline out, or "
            "let the first row be a simulated one"
        )
    scenario = Scenario(method="data-parallel", peers=was.peers, step_time=was.step_time)
    row = replace(
        reference, name=BASELINE, scenario=scenario, against=reference.name, margin=None, chosen={}, measure=None,
        manifest=reference.manifest.replace(outer={"period": 1}),  # it may have fewer rounds, and takes no outer steps
        sweep={"scenario.rate": rates} if len(rates) > 1 else {},
    )  # fmt: skip
    theirs = job(reference, 0, tokens)
    steps = theirs.ticks if was.budget == "time" else round(theirs.ticks * _pace(reference.manifest, was))
    with contextlib.suppress(UsageError):  # H steps may be more than all of theirs
        if job(row, 0, tokens).ticks == steps:
            return row
    # Rounds are nothing but a measure here, so they may be shorter.
    most = reference.manifest.round.inner_steps
    rules = {
        "by": "steps", "every": 0, "overlap": 0, "merge": "carry", "eager": 0.5, "fragments": 1, "packing": "balanced",
        "least_steps": 0, "weights": "tokens",
        "inner_steps": next(each for each in range(most, 0, -1) if steps % each == 0),
    }  # fmt: skip
    return replace(
        row, manifest=changed(row.manifest, {"round": rules}), tokens=steps * was.peers * _step_tokens(row.manifest),
    )  # fmt: skip


def _pace(manifest: Manifest, scenario: Scenario) -> float:
    """Inner steps that a peer makes in a tick, the mean of all and of the whole run."""
    peers = [(scenario.speed(peer), scenario.life(peer)) for peer in range(scenario.peers)]
    if not scenario.idle:
        return sum(speed * life for speed, life in peers) / len(peers)
    each = round_ticks(scenario, manifest.round, _step_tokens(manifest))
    most = manifest.round.inner_steps
    return sum(min(int(each * speed), most) * life for speed, life in peers) / (each * len(peers))


def _step_tokens(manifest: Manifest) -> int:
    return int(manifest.inner["batch"]) * int(manifest.model["context"])
