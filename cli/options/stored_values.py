"""Turns the values of options into JSON."""

import os
from enum import Enum
from pathlib import Path
from typing import Any

import typer

from .declarations import declaration


def given_values(ctx: typer.Context) -> dict[str, Any]:
    """Return the options that the command line or a variable has given, by parameter name."""
    sources = {name: getattr(ctx.get_parameter_source(name), "name", "") for name in ctx.params}
    given = [name for name, source in sources.items() if source in ("COMMANDLINE", "ENVIRONMENT")]
    return {name: plain_value(ctx, name) for name in given}


def plain_value(ctx: typer.Context, name: str) -> Any:
    """Return the value of a parameter in a form that JSON can hold, and that does not depend on the directory."""
    is_path = declaration(ctx.command, next(one for one in ctx.command.params if one.name == name))[0] is Path

    def plain(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return list(map(plain, value))
        if is_path:
            return os.path.abspath(value)
        return value.value if isinstance(value, Enum) else value

    return plain(ctx.params[name])
