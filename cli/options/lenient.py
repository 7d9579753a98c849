"""Lets every option of every command accept values the way people type them, and gives every command its help.

A value is respelled before typer validates it, so limits, messages and environment variables work as declared. The
declaration decides what is accepted: an integer may be written as ``1M``, ``1e6`` or ``1,000,000``, an enum in any
letter case, a ``PERCENT`` with a percent sign, an address in quotes, and ``SECONDS`` or ``GB`` with any unit.
"""

import contextlib
import inspect
from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Any

from typer.core import TyperGroup

from atoll.organiser.drafts.spellings import as_choice, as_percent, as_type
from atoll.protocol.base import units

from .declarations import QUANTITIES, declaration
from .help import render

NAMES_WITH_SPACES = ("pause_for",)
"""The repeatable options whose variable must not be split at spaces, as in ``League of Legends.exe``."""


class LenientGroup(TyperGroup):
    """The root command, which makes the options of all commands below it lenient."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        _make_lenient(self)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Note which help was asked for, because typer treats ``-h`` and ``--help`` as one option."""
        ctx.meta["is_short_help"] = "--help" not in args and "-h" in args
        return super().parse_args(ctx, args)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Resolve names of two words, such as ``anchor delegate``, whose first word is a command of its own."""
        name = " ".join(args[:2])
        return super().resolve_command(ctx, [name, *args[2:]] if name in self.commands else args)


def _make_lenient(command: Any) -> None:
    command.get_help = lambda ctx: render(ctx, is_short=ctx.meta.get("is_short_help", False))
    for parameter in command.params:
        parameter.process_value = partial(_process, parameter.process_value, partial(_respelled, command, parameter))
        if parameter.name in NAMES_WITH_SPACES:
            parameter.value_from_envvar = partial(_unsplit_variable, parameter)
    for child in getattr(command, "commands", {}).values():
        _make_lenient(child)


def _unsplit_variable(parameter: Any, ctx: Any) -> list[str] | None:
    value = parameter.resolve_envvar_value(ctx)
    return None if value is None else [value]


def _process(process_value: Callable[[Any, Any], Any], respell: Callable[[Any], Any], ctx: Any, value: Any) -> Any:
    return process_value(ctx, respell(value))


def _respelled(command: Any, parameter: Any, value: Any) -> Any:
    if isinstance(value, list | tuple):
        return type(value)(_respelled(command, parameter, item) for item in value)
    if not isinstance(value, str):
        return value
    kind, info = declaration(command, parameter)
    if parameter.metavar in QUANTITIES:
        return _quantity(value, parameter, kind, info)
    if parameter.metavar == "PERCENT":
        return as_percent(value)
    if parameter.metavar == "MULTIADDR":
        from atoll.protocol.wire.address import trim_address

        return trim_address(value)
    if kind is int:
        return str(units.as_count(value))
    if inspect.isclass(kind) and issubclass(kind, Enum):
        return as_choice(value, (choice.value for choice in kind))
    return as_type(value, kind)


def _quantity(text: str, parameter: Any, kind: Any, info: Any) -> float:
    """Return a duration or size in the unit of its option, after checking the option's limits."""
    quantity = QUANTITIES[parameter.metavar]
    field = parameter.opts[0] + (f" ({parameter.envvar})" if parameter.envvar else "")
    parse = units.parse_size if quantity.kind == "SIZE" else units.parse_duration
    one = parse(f"1{quantity.unit}")
    least, most = info.min or 0, info.max or float("inf")
    # An integer option also takes a count such as 1k. One beyond its limit, such as 5m, is a duration.
    if kind is int and isinstance(count := units.as_count(text), int) and least <= count <= most:
        return count
    with contextlib.suppress(ValueError):
        if parse is units.parse_duration and float(text) * one > units.LONGEST:
            text = f"{units.LONGEST:.0f}s"  # `inf` means for ever.
    value = parse(text, field, bare=one) / one
    with contextlib.suppress(ValueError):
        value = float(text)  # A bare number stays exact.
    if not least <= value <= most:
        limit = f"at least {least:,}" if value < least else f"at most {most:,.0f}"
        raise units.UnitError(f"{field}: {text[:40]!r} is out of range; give {limit}{quantity.unit}")
    return round(value) if kind is int else value
