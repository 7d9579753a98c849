"""Fits advice to the command that prints it.

Code that several commands share words its advice with the options of ``atoll host`` or ``atoll node``. Another command
may lack such an option, or take the same setting as ``TABLE.KEY=VALUE``.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

FLAG = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*")
_FIELDS = {"--chat-template": "data.chat_template", "--columns": "data.columns", "--loss-on": "data.loss_on"}
"""The options of a new run whose fields can change in a live one."""
_FIELD_FLAG = re.compile(rf"({'|'.join(_FIELDS)})(?: (\w+=|all\b))?")
_SET_FLAG = re.compile(r"--set (?=data\.\w+=)")
_USUAL_OWNERS = ("atoll host", "atoll manifest new", "atoll node", "atoll bootstrap")
"""The commands that a note prefers, if several have an option."""
_OWNERS_NAMED = 2


def commands_of(command: Any, name: str = "atoll") -> Iterator[tuple[str, Any]]:
    """Yield a click command and all commands below it, with names such as ``atoll run set``."""
    yield name, command
    for word, child in getattr(command, "commands", {}).items():
        yield from commands_of(child, f"{name} {word}")


def flags_of(command: Any) -> set[str]:
    return {"--help", *(flag for parameter in command.params for flag in (*parameter.opts, *parameter.secondary_opts))}


def foreign_flags(text: str, name: str, commands: Mapping[str, Any]) -> list[str]:
    """Return atoll's options in ``text`` that belong neither to the command ``name`` nor to one that the text names."""
    named = [name, *(other for other in commands if re.search(rf"{other}(?![\w-])", text))]
    explained = {flag for other in named for flag in flags_of(commands[other])}
    unexplained = [flag for flag in dict.fromkeys(FLAG.findall(text)) if flag not in explained]
    return [flag for flag in unexplained if _owners(flag, commands)]  # The others belong to programs such as pip.


def fit_advice(root: Any, arguments: Sequence[str], message: str) -> str:
    """Return ``message`` with each option that the running command lacks respelled, or assigned to its command.

    Args:
        root: The click command ``atoll``.
        arguments: The words of the command line after ``atoll``.
        message: An error or a warning.
    """
    if not FLAG.search(message):
        return message
    commands = dict(commands_of(root))
    candidates = (" ".join(["atoll", *arguments[:count]]) for count in (2, 1, 0))
    name = next(candidate for candidate in candidates if candidate in commands)
    if _takes_settings(commands[name]):
        message = _FIELD_FLAG.sub(_as_setting, _SET_FLAG.sub("", message))

    by_owners: dict[str, list[str]] = {}
    for flag in foreign_flags(message, name, commands):
        owners = " and ".join(f"`{owner}`" for owner in _owners(flag, commands)[:_OWNERS_NAMED])
        by_owners.setdefault(owners, []).append(flag)
    notes = [f"{owners} for {', '.join(flags)}" for owners, flags in by_owners.items()]
    return f"{message} (see {'; '.join(notes)}, which this command lacks)" if notes else message


def _owners(flag: str, commands: Mapping[str, Any]) -> list[str]:
    """Return the commands that have an option, the usual ones first."""
    names = dict.fromkeys([*_USUAL_OWNERS, *commands])
    return [name for name in names if flag in flags_of(commands[name])]


def _takes_settings(command: Any) -> bool:
    return any(parameter.metavar == "TABLE.KEY=VALUE" and "--set" not in parameter.opts for parameter in command.params)


def _as_setting(match: re.Match[str]) -> str:
    flag, start_of_value = match.groups()
    return f"{_FIELDS[flag]}={start_of_value or 'VALUE'}"
