"""Finds the values inside the cells of a table, which ``--columns`` names as COLUMN.KEY."""

import contextlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from .columns import Values
from .conversations import decoded, is_turns
from .literals import read_literal
from .rows import column_key


def structured(cell: Any) -> Any:
    """Return the list or the object that a cell of a CSV file spells, or else the cell."""
    if not (isinstance(cell, str) and cell[:1] in ("[", "{") and cell[-1] in "]}"):
        return cell
    value = decoded(cell)
    if value is cell:  # It is not JSON.
        with contextlib.suppress(ValueError):
            return read_literal(cell)
    return value


def objects_in(cell: Any) -> list[dict[str, Any]]:
    """Return the object in a cell, or those in its list, by the keys of their columns. Turns do not count."""
    value = structured(cell)
    if is_turns(value):
        return []
    items = value if isinstance(value, list) else [value]
    return [{column_key(key): item[key] for key in item} for item in items if isinstance(item, dict)]


def inner_values(values: Values) -> dict[str, list[Any]]:
    """Return some values of each COLUMN.KEY, given some of each column."""
    inner: dict[str, list[Any]] = {}
    for column, cells in values.items():
        for cell in cells:
            for item in objects_in(cell):
                for key, value in item.items():
                    inner.setdefault(f"{column}.{key}", []).append(value)
    return inner


def unnested(cells: Mapping[str, Any], names: Collection[str]) -> Iterator[dict[str, Any]]:
    """Yield a row in which ``names`` are columns. A list of objects gives one row for each of them."""
    columns = (name.partition(".")[0] for name in names if "." in name and name not in cells)
    column = next((column for column in columns if objects_in(cells.get(column))), None)
    if column is None:
        yield dict(cells)
        return
    rest = {key: cell for key, cell in cells.items() if key != column}
    for item in objects_in(cells[column]):
        yield from unnested(rest | {f"{column}.{key}": value for key, value in item.items()}, names)
