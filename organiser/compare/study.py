"""Reads and validates study files, which list the rows of a comparison (docs/reference/compare.md)."""

import codecs
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from atoll.node.models.data_config import DataConfig
from atoll.organiser.drafts.spellings import as_percent
from atoll.protocol.base.errors import ConfigError, why_unreadable
from atoll.protocol.base.units import as_count
from atoll.protocol.rules.manifest import Manifest

from .rows import Row, Study, changed
from .scenario import Scenario
from .supported import check_supported, read_manifest


def read_study(
    path: Path,
    base: Manifest | None,
    defaults: Mapping[str, Any],
    *,
    margin: float | None = None,
    peers: int | None = None,
) -> Study:
    """Read a study file.

    Args:
        path: The TOML file.
        base: The manifest that the rows change, unless the file names one.
        defaults: Default scenario settings.
        margin: Overrides the file's top-level margin.
        peers: Overrides the file's top-level number of peers.

    Raises:
        ConfigError: The file is invalid, and the message starts with its path. An error in a manifest is a
            :class:`ManifestError`.
    """
    try:
        raw = tomllib.loads(_text(path.read_bytes()))
    except OSError as error:
        raise ConfigError(
            f"{why_unreadable(path, error)}; expected a study, a TOML file (docs/reference/compare.md)"
        ) from None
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
        from atoll.node.models.presets import DEFAULT_PRESET
        from atoll.organiser.drafts.manifest_draft import build_manifest

        base = build_manifest({"name": "compare", "model": {"preset": DEFAULT_PRESET}, "data": {"source": "stdlib"}})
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


def _text(data: bytes) -> str:
    """Decode UTF-8 with or without a byte-order mark, or UTF-16 with one."""
    return data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")


def _row(
    table: Any, number: int, base: Manifest, study: Mapping[str, Any], first: str, defaults: Mapping[str, Any]
) -> Row:
    where = f"row {number}"
    table = _typed(table, dict, where)
    _known(table, ("name", "against", "margin", "seeds", "tokens", "manifest", "scenario", "sweep"), where)
    name = _typed(table.get("name"), str, f"{where}: name")
    where = f"row {name!r}"
    against = _typed(table.get("against", first if name != first else ""), str, f"{where}: against")
    margin = as_percent(table.get("margin", study.get("margin") if against else None))
    if margin is not None and (
        isinstance(margin, bool) or not isinstance(margin, int | float) or not 0 <= margin < 1000
    ):
        raise ConfigError(f"{where}: margin: expected a percentage (0 for better than the reference), found {margin!r}")
    if margin is not None and not against:
        raise ConfigError(f"{where}: margin = {margin:g} needs a reference row; specify one with against")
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
        Scenario.for_run(manifest, scenario, where),
        against or None,
        margin,
        _whole(table.get("seeds"), f"{where}: seeds"),
        _whole(table.get("tokens"), f"{where}: tokens"),
        sweep,
    )
    row.variants()  # Reject an invalid sweep key now instead of hours into the comparison.
    return row


def check_rows(rows: Iterable[Row]) -> None:
    """Check that a set of rows can be run.

    Raises:
        ConfigError: A name is repeated, a reference is missing, or a row's settings do not fit its peers.
    """
    rows = list(rows)
    texts: dict[str, object] = {}
    for row in rows:
        check_supported({"model": row.manifest.model, "data": row.manifest.data}, f"row {row.name!r}: ")
        if row.name in texts:
            raise ConfigError(f"there are two rows {row.name!r}; give each a unique name")
        texts[row.name] = DataConfig.from_table(row.manifest.data).files
    for row in rows:
        if row.against is not None and row.against not in texts:
            raise ConfigError(f"row {row.name!r}: there is no row {row.against!r} to compare with")
        if row.against is not None and texts[row.against] != texts[row.name]:
            raise ConfigError(
                f"row {row.name!r} uses different training text from {row.against!r}, so their held-out losses are "
                "not comparable; give both the same [data]"
            )
        if row.scenario.peers < row.manifest.round.quorum:
            raise ConfigError(
                f"row {row.name!r}: quorum = {row.manifest.round.quorum} exceeds peers = {row.scenario.peers}; set "
                f"manifest.round.quorum to at most {row.scenario.peers}"
            )
        is_simulated = not row.scenario.real and row.scenario.method == "diloco"
        if is_simulated and row.manifest.round.by == "time" and row.scenario.step_time is None:
            raise ConfigError(
                f'row {row.name!r}: manifest.round.by = "time" needs the duration of an inner step, because '
                "simulated time is counted in steps; set --step-time SECONDS or scenario.step_time"
            )


def with_measures(rows: Sequence[Row]) -> list[Row]:
    """Return the rows, each linked to the reference whose tokens it matches.

    A row that has a sweep and no reference gives every sweep point the tokens of its unswept settings.
    """
    named = {row.name: row for row in rows}

    def measured(row: Row, asking: tuple[str, ...] = ()) -> Row:
        if row.tokens is not None or row.name in asking:
            return row
        if row.against is None:
            return replace(row, measure=replace(row, sweep={})) if row.sweep else row
        return replace(row, measure=measured(named[row.against], (*asking, row.name)))

    return [measured(row) for row in rows]


def _known(table: Mapping[str, Any], keys: tuple[str, ...], where: str) -> None:
    import difflib

    for key in table:
        if key not in keys:
            near = difflib.get_close_matches(key, keys, 1)
            hint = f"; did you mean {near[0]!r}?" if near else f"; valid keys are {', '.join(keys)}"
            raise ConfigError(f"{where}: unknown key {key!r}{hint}")


def _typed(value: Any, kind: type[Any], where: str) -> Any:
    if not isinstance(value, kind):
        words = {"dict": "a table", "list": "an array", "str": "a string"}[kind.__name__]
        raise ConfigError(f"{where}: expected {words}, found {value!r}")
    return value


def _whole(value: Any, where: str) -> int | None:
    value = as_count(value)
    if value is not None and (not isinstance(value, int) or isinstance(value, bool) or value < 1):
        raise ConfigError(f"{where}: expected a whole number of at least 1, found {value!r}")
    return value
