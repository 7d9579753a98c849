"""Lets a command take the options of other commands without declaring them again."""

import inspect
from collections.abc import Callable, Collection, Mapping
from typing import Any

Command = Callable[..., int]


def inherit(command: Command, source: Command, without: Collection[str] = ()) -> None:
    """Add the options of ``source`` to ``command``, which receives them in its ``**`` parameter.

    An option that ``command`` declares itself is kept. ``ctx`` and the parameters in ``without`` are left out.
    """
    declared = inspect.signature(command).parameters
    parameters = {name: one for name, one in declared.items() if one.kind is not one.VAR_KEYWORD}
    theirs = inspect.signature(source).parameters
    names = [name for name in theirs if name != "ctx" and name not in without]
    parameters |= {n: theirs[n].replace(kind=inspect.Parameter.KEYWORD_ONLY) for n in names if n not in parameters}
    command.__signature__ = inspect.Signature(list(parameters.values()))  # type: ignore[attr-defined]
    command.__annotations__ = {name: one.annotation for name, one in parameters.items()}


def defaults_of(command: Command) -> dict[str, Any]:
    """Return the default of each parameter that has one."""
    parameters = inspect.signature(command).parameters.values()
    return {one.name: one.default for one in parameters if one.default is not one.empty}


def as_words(command: Any, values: Mapping[str, Any]) -> list[str]:
    """Return the words of a command line that give the options of a click command these values, by parameter name."""
    words: list[str] = []
    for parameter in command.params:
        value = values.get(parameter.name)
        if value is None or parameter.param_type_name != "option":
            continue
        if parameter.is_flag:
            words += (parameter.opts if value else parameter.secondary_opts)[:1]
        else:
            items = value if isinstance(value, list | tuple) else [value]
            words += [f"{parameter.opts[0]}={item}" for item in items]
    return words
