"""Rows of a comparison: which manifest, under which circumstances, compared with what; and the runs they take.

A study file is TOML::

    base = "run.toml"                 # the manifest that rows change; default: the first one of the command line
    tokens = 1_000_000                # of all peers of a reference run; these four and the study's peers are defaults
    seeds = 1                         # that the command line overrides
    max_seeds = 5                     # seeds are added up to so many while a margin is undecided
    margin = 1.0                      # percent

    [manifest.round]                  # changes to the manifest in every row
    inner_steps = 30
    [scenario]                        # and the circumstances of every row (see Scenario)
    peers = 4

    [[row]]
    name = "int4"
    against = "float32"               # default: the first row; "" for none
    margin = 1.0
    seeds = 3
    manifest = { codec = { name = "int4" } }
    scenario = { lost = 0.5 }
    [row.sweep]                       # tried on one seed of their own, the best is used
    "outer.lr" = [0.4, 0.7, 1.0]
    "scenario.rate" = [0.5, 1.0]
"""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import ConfigError, why_unreadable
from atoll.protocol.rules.manifest import Manifest

from .jobs import AA_SEED as AA_SEED
from .jobs import BASELINE as BASELINE
from .jobs import SWEEP_SEED as SWEEP_SEED
from .jobs import WITHOUT_EFFECT as WITHOUT_EFFECT
from .jobs import Job as Job
from .jobs import aa_row as aa_row
from .jobs import baseline_row as baseline_row
from .jobs import job as job
from .link import Link
from .lowrank import largest_rank
from .rows import Measure as Measure
from .rows import Row as Row
from .rows import Study as Study
from .rows import changed as changed
from .scenario import Scenario
from .scheduler import feedback
from .supported import check_supported, read_manifest
from .timetable import unforeseen


def read_study(
    path: Path,
    base: Manifest | None,
    defaults: Mapping[str, Any],
    *,
    margin: float | None = None,
    peers: int | None = None,
) -> Study:
    """The rows of a study file.

    base: the manifest to change, where the file names none. defaults: of scenarios. margin, peers: instead of what the
    file says of all rows. Raises :class:`ConfigError` (a :class:`ManifestError` for what is wrong in a manifest) with
    the file in front.
    """
    try:
        raw = tomllib.loads(path.read_text("utf-8"))
    except OSError as error:
        raise ConfigError(f"{why_unreadable(path, error)}; expected a study, a TOML file (docs/compare.md)") from None
    except (UnicodeError, tomllib.TOMLDecodeError) as error:
        raise ConfigError(f"{path} is not a TOML file: {error}") from None
    _known(raw, ("base", "tokens", "seeds", "max_seeds", "margin", "manifest", "scenario", "row"), str(path))
    if margin is not None:
        raw["margin"] = margin
    if peers is not None:
        raw["scenario"] = {**_typed(raw.get("scenario", {}), dict, f"{path}: scenario"), "peers": peers}
    if "base" in raw:
        base = read_manifest(path.parent / _typed(raw["base"], str, f"{path}: base"))
    if base is None:
        from atoll.node.organiser.manifest_draft import new_manifest

        base = new_manifest("compare")
    try:
        common = changed(base, _typed(raw.get("manifest", {}), dict, "manifest"))
        tables = _typed(raw.get("row", []), list, "row")
        if not tables:
            raise ConfigError("a study needs at least one [[row]]")
        first = str(tables[0].get("name", "")) if isinstance(tables[0], dict) else ""
        rows = tuple(_row(table, number, common, raw, first, defaults) for number, table in enumerate(tables, 1))
        check_rows(rows)
    except ConfigError as error:
        raise type(error)(f"{path}: {error}") from None
    return Study(rows, *(_whole(raw.get(key), key) for key in ("tokens", "seeds", "max_seeds")))


def _row(
    table: Any, number: int, base: Manifest, study: Mapping[str, Any], first: str, defaults: Mapping[str, Any]
) -> Row:
    where = f"row {number}"
    table = _typed(table, dict, where)
    _known(table, ("name", "against", "margin", "seeds", "tokens", "manifest", "scenario", "sweep"), where)
    name = _typed(table.get("name"), str, f"{where}: name")
    where = f"row {name!r}"
    against = _typed(table.get("against", first if name != first else ""), str, f"{where}: against")
    margin = table.get("margin", study.get("margin") if against else None)
    if margin is not None and (
        isinstance(margin, bool) or not isinstance(margin, int | float) or not 0 <= margin < 1000
    ):
        raise ConfigError(f"{where}: margin: expected a percentage, 0 for better than the other row; found {margin!r}")
    if margin is not None and not against:
        raise ConfigError(f"{where}: margin = {margin:g} has no row that it is measured from; say which with against")
    scenario = {**defaults, **_typed(study.get("scenario", {}), dict, "scenario")}
    scenario |= _typed(table.get("scenario", {}), dict, f"{where}: scenario")
    if scenario.get("method") == "data-parallel":
        own, shared = table.get("scenario", {}), ("peers", "rate", "data_seed", "budget", "step_time")
        scenario = {k: v for k, v in scenario.items() if k in own or k in shared}
    try:
        manifest = changed(base, _typed(table.get("manifest", {}), dict, f"{where}: manifest"))
    except ConfigError as error:
        raise type(error)(f"{where}: {error}") from None
    sweep = {}
    for key, values in _typed(table.get("sweep", {}), dict, f"{where}: sweep").items():
        good = isinstance(values, list) and values and all(isinstance(v, int | float) for v in values)
        if not good or key.count(".") != 1:
            raise ConfigError(f'{where}: sweep: expected "table.key" = [numbers], found {key} = {values!r}')
        sweep[key] = tuple(values)
    row = Row(
        name,
        manifest,
        Scenario.of(scenario, where),
        against or None,
        margin,
        _whole(table.get("seeds"), f"{where}: seeds"),
        _whole(table.get("tokens"), f"{where}: tokens"),
        sweep,
    )
    row.variants()  # a wrong key is refused now, not after hours
    return row


def check_rows(rows: Iterable[Row]) -> None:
    """Raises :class:`ConfigError` for names that are there twice or missing, and for what no model or swarm can do."""
    rows = list(rows)
    texts: dict[str, object] = {}
    for row in rows:
        check_supported({"model": row.manifest.model, "data": row.manifest.data}, f"row {row.name!r}: ")
        if row.name in texts:
            raise ConfigError(f"there are two rows {row.name!r}; give each a name of its own")
        texts[row.name] = row.manifest.data.get("files")
    for row in rows:
        if row.against is not None and row.against not in texts:
            raise ConfigError(f"row {row.name!r}: there is no row {row.against!r} to compare with")
        if row.against is not None and texts[row.against] != texts[row.name]:
            raise ConfigError(
                f"row {row.name!r} has other training text than {row.against!r}, and each is scored on what its own "
                "holds out: their losses say nothing about one another; give both the same [data]"
            )
        if row.scenario.peers < row.manifest.round.quorum:
            raise ConfigError(
                f"row {row.name!r}: quorum = {row.manifest.round.quorum} exceeds peers = {row.scenario.peers}; set "
                f"manifest.round.quorum to at most {row.scenario.peers}"
            )
        rules = row.manifest.round
        if row.scenario.real:
            continue  # nodes run whatever a manifest may say
        if rules.by == "time" and row.scenario.method != "data-parallel":
            if row.scenario.step_time is None:
                raise ConfigError(
                    f'row {row.name!r}: manifest.round.by = "time" needs to know how long an inner step takes, for '
                    "time goes by in steps here; say it with --step-time SECONDS, or as scenario.step_time"
                )
            if row.scenario.fragments > 1:
                raise ConfigError(
                    f'row {row.name!r}: manifest.round.by = "time" does not go with scenario.fragments, whose rounds '
                    "overlap; set manifest.round.fragments instead"
                )
        if rules.by != "steps" and row.scenario.idle:
            raise ConfigError(
                f"row {row.name!r}: idle peers stand still after their inner steps, and manifest.round.by = "
                f'"{rules.by}" waits for no steps; leave one of them out'
            )
        chunks = -(-row.manifest.state.parameters // row.manifest.state.chunk)
        if row.scenario.fragments > chunks:
            raise ConfigError(
                f"row {row.name!r}: fragments = {row.scenario.fragments} exceeds the model's {chunks} chunks; set it "
                f"to at most {chunks}, or manifest.state.chunk lower"
            )
        if row.scenario.left_out == "residual" and not feedback(row.manifest, row.scenario):
            raise ConfigError(
                f'row {row.name!r}: left_out = "residual", but there is no residual with manifest.codec.name = '
                f'"{row.manifest.codec.name}" and error_feedback = {row.manifest.codec.error_feedback:g}; choose a '
                'codec that errs, with error feedback, or left_out = "drop"'
            )
        if row.scenario.rank and row.manifest.codec.name == "lowrank":
            raise ConfigError(
                f'row {row.name!r}: manifest.codec.name = "lowrank" sends factors by itself; leave scenario.rank out'
            )
        experiment = {"fragments": row.scenario.fragments > 1, "rank": row.scenario.rank > 0}
        whole = {"fragments": rules.fragments > 1, "average": rules.average == "radial"}
        if any(whole.values()) and any(experiment.values()):
            ours = " and ".join(f"manifest.round.{key}" for key, said in whole.items() if said)
            others = " and ".join(f"scenario.{key}" for key, tried in experiment.items() if tried)
            raise ConfigError(f"row {row.name!r}: {ours} does not go with {others}; leave one of them out")
        if row.scenario.rank:
            from atoll.node.models.config import ModelConfig
            from atoll.node.models.tensor_specs import tensor_specs

            most = largest_rank(tensor_specs(ModelConfig.from_table(row.manifest.model)))
            if row.scenario.rank > most:
                raise ConfigError(
                    f"row {row.name!r}: rank = {row.scenario.rank} makes no matrix of the model half as large; set it "
                    f"to at most {most}"
                )


def with_measures(rows: Sequence[Row], link: Link, wanted: Collection[str]) -> tuple[Row, ...]:
    """The rows, the wanted ones knowing which other one they have the tokens or the time of: the one that they are
    compared with. A row that stands for itself is swept at the tokens it has as it stands. Raises :class:`ConfigError`
    for times that nobody can know."""
    named = {row.name: row for row in rows}

    def measured(row: Row, asking: tuple[str, ...] = ()) -> Row:
        budget = row.scenario.budget
        where = f'row {row.name!r}: scenario.budget = "{budget}"'
        if budget == "wall" and row.against is None:
            raise ConfigError(f"{where} is the time of the row it is compared with; say which with against")
        if budget == "tokens" and (row.tokens is not None or row.name in asking):
            return row
        if row.against is None:
            return replace(row, measure=Measure(replace(row, sweep={}), link)) if row.sweep else row
        if row.name in asking:
            raise ConfigError(f"{where}: rows {', '.join(map(repr, asking))} have the time of one another")
        if row.tokens is not None:
            raise ConfigError(
                f"{where} says how long it runs, and so does tokens = {row.tokens}; leave one of them out"
            )
        other = named[row.against]
        for each in (row, other) if budget == "wall" else ():
            if why := unforeseen(each.manifest, each.scenario):
                raise ConfigError(f"{where}: row {each.name!r} has no time that is known before it runs: {why}")
            if each.scenario.step_time is None:
                raise ConfigError(
                    f"{where} needs to know how long an inner step takes in row {each.name!r}; say it with --step-time "
                    "SECONDS, or as scenario.step_time"
                )
        slow = [key for key in other.sweep if key != "scenario.rate" and not key.startswith("outer.")]
        if slow and budget != "tokens":
            raise ConfigError(f"{where}: how long row {other.name!r} takes depends on its sweep of {', '.join(slow)}")
        return replace(row, measure=Measure(measured(other, (*asking, row.name)), link))

    return tuple(measured(row) if row.name in wanted else row for row in rows)


def _known(table: Mapping[str, Any], keys: tuple[str, ...], where: str) -> None:
    import difflib

    for key in table:
        if key not in keys:
            near = difflib.get_close_matches(key, keys, 1)
            hint = f"; did you mean {near[0]!r}?" if near else f"; known are {', '.join(keys)}"
            raise ConfigError(f"{where}: unknown key {key!r}{hint}")


def _typed(value: Any, kind: type[Any], where: str) -> Any:
    if not isinstance(value, kind):
        words = {"dict": "a table", "list": "an array", "str": "a string"}[kind.__name__]
        raise ConfigError(f"{where}: expected {words}, found {value!r}")
    return value


def _whole(value: Any, where: str) -> int | None:
    if value is not None and (not isinstance(value, int) or isinstance(value, bool) or value < 1):
        raise ConfigError(f"{where}: expected a whole number of at least 1, found {value!r}")
    return value
