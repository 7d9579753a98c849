"""Reads what a command declares about its options, for the lenient parser and for the help."""

import inspect
from functools import cache
from types import UnionType
from typing import Any, NamedTuple, Union, get_args, get_origin, get_type_hints


class Quantity(NamedTuple):
    """The unit in which a command receives a number. Users may type any unit of the same kind."""

    kind: str
    unit: str
    name: str


QUANTITIES = {
    "SECONDS": Quantity("DURATION", "s", "seconds"),
    "MINUTES": Quantity("DURATION", "min", "minutes"),
    "DAYS": Quantity("DURATION", "d", "days"),
    "GB": Quantity("SIZE", "GB", "gigabytes"),
}
"""The metavars that make a numeric option accept units."""


def declaration(command: Any, parameter: Any) -> tuple[Any, Any]:
    """Return the type of one value of a parameter, and its ``typer.Option`` or ``typer.Argument``."""
    kind, info = get_args(_hints(inspect.unwrap(command.callback))[parameter.name])
    while get_origin(kind) in (Union, UnionType, list):
        kind = get_args(kind)[0]
    return kind, info


@cache
def _hints(function: Any) -> dict[str, Any]:
    return get_type_hints(function, include_extras=True)
