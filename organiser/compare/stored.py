"""Finds the runs that other versions of atoll have stored, for ``--any-code``.

Keys differ between versions, so a run is recognised by the manifest, scenario and seed in its record.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from atoll.protocol.base.errors import ConfigError, VersionError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.tables.defaults import suggested_chunk, with_version

from .jobs import Job, job
from .link import ROUND_TRIPS, Link, unpack_transfers, wall_times
from .rows import Row, changed
from .scenario import Scenario
from .supported import under_todays_rules

Record = Mapping[str, Any]


class StoredRuns:
    """An index of ``records``. Among runs with equal settings and length, the last one counts."""

    def __init__(self, records: Iterable[Record], link: Link) -> None:
        self.link = link
        self.runs: dict[str, dict[int, Record]] = defaultdict(dict)
        """The records by their settings, and then by their planned rounds."""
        for record in records:
            try:
                made = _job_of(record)
            except KeyError, TypeError, ValueError, ConfigError, VersionError:
                continue  # No row can have its settings.
            self.runs[_settings(made)][made.manifest.budget.rounds] = record

    def find(self, wanted: Job) -> Record | None:
        """Return the stored run of this job, if there is one."""
        if not self.runs:
            return None
        return self._find_equal(wanted) or self._find_with_earlier_chunk(wanted)

    def _find_with_earlier_chunk(self, wanted: Job) -> Record | None:
        """Find the run of a row that leaves ``state.chunk`` to its default, which has grown for small models."""
        state = wanted.manifest.state
        fragment = state.parameters // wanted.manifest.round.fragments
        earlier = _earlier_chunk(fragment)
        if state.chunk != suggested_chunk(fragment) or state.chunk <= earlier:
            return None
        manifest = changed(wanted.manifest, {"state": {"chunk": earlier}})
        return self._find_equal(replace(wanted, manifest=manifest))

    def _find_equal(self, wanted: Job) -> Record | None:
        by_rounds = self.runs.get(_settings(wanted), {})
        row = wanted.row
        if row.takes_time_budget:
            return self._as_long_as_its_reference(wanted, by_rounds)
        planned = by_rounds.get(wanted.manifest.budget.rounds)
        if row.scenario.deaths or row.scenario.idle:  # Such runs got more rounds, to make up for the lost steps.
            return self._closest(by_rounds, "tokens", row, wanted.tokens) or planned
        return planned

    def _as_long_as_its_reference(self, wanted: Job, by_rounds: Mapping[int, Record]) -> Record | None:
        row, reference = wanted.row, wanted.row.measure
        if reference is None:
            return by_rounds.get(wanted.manifest.budget.rounds)
        # A sweep's seed has no run of the reference. Any point of the reference's own sweep takes equally long.
        rows = [reference, *reference.variants()]
        found = (self.find(job(each, seed, wanted.asked)) for seed in (wanted.seed, 0) for each in rows)
        theirs = next((record for record in found if record and record["loss"] is not None), None)
        if theirs is None:
            return None
        return self._closest(by_rounds, row.scenario.budget, row, self._spent(theirs, row.scenario.budget, reference))

    def _closest(self, by_rounds: Mapping[int, Record], budget: str, row: Row, amount: float) -> Record | None:
        """Return the run that spent most nearly ``amount`` of the budget, unless it is off by more than a round."""
        misses = {}
        for rounds, record in by_rounds.items():
            if record["loss"] is not None:
                spent = self._spent(record, budget, row)
                misses[rounds] = abs(spent - amount) / (spent / rounds)
        best = min(misses, key=misses.__getitem__, default=None)
        return by_rounds[best] if best is not None and misses[best] <= 1 else None

    def _spent(self, record: Record, budget: str, row: Row) -> float:
        if budget != "wall":
            return float(record["ticks" if budget == "time" else "tokens"])
        transfers = unpack_transfers(record["transfers"])
        seconds = row.scenario.step_time or record["step_seconds"]
        return wall_times([record["ticks"]], transfers, seconds, self.link, ROUND_TRIPS)[0]


def _earlier_chunk(parameters: int) -> int:
    """Return a fragment's default chunk up to 0.11.0: 1/128 of it, rounded down to a power of two, from 4096 on."""
    wanted = max(parameters // 128, 4096)
    return 1 << (wanted.bit_length() - 1)


def _job_of(record: Record) -> Job:
    """Return the job that made a record, with its manifest under today's rules."""
    tables = {**record["manifest"], "name": "stored", "access": Manifest.SUGGESTED["access"]}
    conditions = dict(record["scenario"])
    # The first results lack some fields, and have two others in their scenario.
    moved = {name: conditions.pop(name) for name in ("weights", "average") if name in conditions}
    tables["round"] = {"overlap": 0, "merge": "carry", "mix": 0.5} | tables["round"] | moved
    tables["outer"] = {"period": 1} | tables["outer"]
    tables["codec"] = with_version({key: value for key, value in tables["codec"].items() if key != "version"})
    manifest = under_todays_rules(Manifest.from_dict(tables))
    return Job(Row("stored", manifest, Scenario.model_validate(conditions)), record["seed"], manifest)


def _settings(run: Job) -> str:
    """Return the run's settings as text, without its length."""
    settings = run.settings()
    del settings["scenario"]["budget"]
    del settings["manifest"]["budget"]["rounds"]
    # It follows from the other settings. Up to 0.11.0, a row with its own state.chunk had one digest for all seeds.
    del settings["manifest"]["state"]["theta0"]
    # An upgraded manifest file may have gained round.reclaim, which the same row of a study lacks.
    settings["manifest"]["round"].pop("reclaim", None)
    return json.dumps(settings, sort_keys=True)
