"""Prints the command line of the importable atoll: ``python -m tests.releases.record_commands > commands.json``.

``tests/unit/releases/test_recorded_commands.py`` compares the record with the current code.
"""

import inspect
import json
import re
from pathlib import Path

import typer.main

import atoll
from atoll.__main__ import app
from atoll.protocol.base import errors

TREE = Path(atoll.__file__).parents[2]
SAMPLES = {int: [2], float: [0.5]}


def commands(command=None, name="atoll"):
    """Yield every command with its full name, including the hidden ones."""
    command = command or typer.main.get_command(app)
    yield name, command
    for word, child in getattr(command, "commands", {}).items():
        yield from commands(child, f"{name} {word}")


def values(parameter):
    """Return values that a parameter accepts: all of its choices, or the default and the limits of a number."""
    kind = parameter.type_descriptor
    if kind.choices:
        return [str(getattr(choice, "value", choice)) for choice in kind.choices]
    numbers = [value for value in (parameter.default, parameter.min, parameter.max) if type(value) in (int, float)]
    return sorted({str(value) for value in numbers or SAMPLES.get(kind.annotation, [])})


def describe(parameter):
    """Return what a script can rely on about an option or argument, without the properties that are false."""
    is_option = parameter.param_type_name == "option"
    variables = [parameter.envvar] if isinstance(parameter.envvar, str) else list(parameter.envvar or [])
    found = {
        "flags": parameter.opts if is_option else [],
        "negative": parameter.secondary_opts,
        "argument": None if is_option else parameter.name,
        "takes_value": not (is_option and (parameter.is_flag or parameter.count)),
        "repeats": parameter.multiple or parameter.nargs == -1 or getattr(parameter, "count", False),
        "required": parameter.required,
        "variables": variables,
        "values": values(parameter),
    }
    return {key: value for key, value in found.items() if value}


def variables():
    """Return the environment variables of the options, and those that the sources and the container files name."""
    files = [
        path
        for folder in ("protocol", "node", "organiser", "bootstrap", "cli")
        for path in (TREE / folder).rglob("*.py")
    ]
    files += [*(TREE / "src/atoll").glob("*.py"), *(path for path in (TREE / "docker").glob("*") if path.is_file())]
    pattern = r"\b(?:ATOLL|XDG)_[A-Z0-9_]*[A-Z0-9]\b"
    texts = [path.read_text(encoding="utf-8") for path in files]
    texts += [str(parameter.envvar) for _, command in commands() for parameter in command.params]
    return sorted({name for text in texts for name in re.findall(pattern, text)})


def exit_codes():
    classes = inspect.getmembers(errors, inspect.isclass)
    return {name: kind.exit_code for name, kind in classes if issubclass(kind, errors.AtollError)}


if __name__ == "__main__":
    blocks = [
        f"{json.dumps(name)}: [" + ",".join(f"\n  {json.dumps(describe(each))}" for each in command.params) + "]"
        for name, command in commands()
    ]
    print('{"commands": {\n' + ",\n".join(blocks) + "},")
    print(f'"variables": {json.dumps(variables())},\n"exit_codes": {json.dumps(exit_codes())}}}')
