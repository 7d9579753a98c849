"""Lets every option of every command accept values the way people type them.

A value is respelled before typer validates it, so limits, messages and environment variables work as declared. The
declaration decides what is accepted: an integer may be written as ``1M``, ``1e6`` or ``1,000,000``, an enum in any
letter case, a ``PERCENT`` with a percent sign, and a ``MULTIADDR`` in quotes.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Any, get_args, get_type_hints

from typer.core import TyperGroup

from atoll.node.organiser.spellings import as_choice, as_count, as_percent, as_type


class LenientGroup(TyperGroup):
    """The root command, which makes the options of all commands below it lenient."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        _make_lenient(self)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Resolve names of two words, such as ``anchor delegate``, whose first word is a command of its own."""
        name = " ".join(args[:2])
        return super().resolve_command(ctx, [name, *args[2:]] if name in self.commands else args)


def _make_lenient(command: Any) -> None:
    hints = get_type_hints(inspect.unwrap(command.callback)) if command.callback is not None else {}
    for parameter in command.params:
        respell = partial(_respelled, hints.get(parameter.name), parameter.metavar)
        parameter.process_value = partial(_process, parameter.process_value, respell)
    for child in getattr(command, "commands", {}).values():
        _make_lenient(child)


def _process(process_value: Callable[[Any, Any], Any], respell: Callable[[Any], Any], ctx: Any, value: Any) -> Any:
    return process_value(ctx, respell(value))


def _respelled(annotation: Any, metavar: str | None, value: Any) -> Any:
    if isinstance(value, list | tuple):
        return type(value)(_respelled(annotation, metavar, item) for item in value)
    if not isinstance(value, str):
        return value
    if metavar == "PERCENT":
        return as_percent(value)
    if metavar == "MULTIADDR":
        from atoll.protocol.wire.address import trim_address

        return trim_address(value)
    for kind in (annotation, *get_args(annotation)):
        if kind is int:
            return str(as_count(value))
        if inspect.isclass(kind) and issubclass(kind, Enum):
            return as_choice(value, (choice.value for choice in kind))
    return as_type(value, annotation)
