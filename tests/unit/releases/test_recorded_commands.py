"""Every recorded command, flag, argument, environment variable and exit code still works."""

import json

import pytest

from atoll.__main__ import run

from ...releases import record_commands
from ...releases.released import INTERFACE

RECORDED = json.loads((INTERFACE / "commands.json").read_text())
REMOVED = {}
"""The recorded options that are gone, by command. CHANGELOG.md has an upgrade step for each."""


@pytest.fixture(scope="module")
def current():
    return dict(record_commands.commands())


def is_same_value(parsed, text):
    """Return whether a parsed value means what the text meant in the release. A bare number keeps its unit."""
    parsed = parsed[0] if isinstance(parsed, list | tuple) else parsed
    parsed = getattr(parsed, "value", parsed)
    return parsed == float(text) if isinstance(parsed, int | float) else str(parsed) == text


def differences(released, parameter, context):
    """Yield the ways in which a current parameter breaks a script that was written for the released one."""
    now = record_commands.describe(parameter)
    for key in ("flags", "negative", "variables"):
        yield from (f"lost {name}" for name in released.get(key, []) if name not in now.get(key, []))
    if released.get("takes_value") != now.get("takes_value"):
        yield "changed between a switch and an option with a value"
    if released.get("repeats") and not now.get("repeats"):
        yield "no longer repeats"
    if now.get("required") and not released.get("required"):
        yield "became required"
    for text in released.get("values", []):
        try:
            parsed = parameter.process_value(context, [text] if now.get("repeats") else text)
        except Exception as error:
            yield f"refuses {text}: {error}"
        else:
            if not is_same_value(parsed, text):
                yield f"reads {text} as {parsed!r}"


@pytest.mark.parametrize("name", RECORDED["commands"])
def test_a_command_accepts_its_flags_arguments_and_variables(current, name):
    command = current[name]
    context = command.context_class(command)
    options = {flag: each for each in command.params if each.param_type_name == "option" for flag in each.opts}
    arguments = iter(each for each in command.params if each.param_type_name == "argument")
    problems, matched = [], []
    for released in RECORDED["commands"][name]:
        label = released.get("argument") or released["flags"][0]
        if label in REMOVED.get(name, ()):
            assert label not in options
            continue
        parameter = next(arguments, None) if "argument" in released else options.get(label)
        matched.append(parameter)
        found = ["is gone"] if parameter is None else differences(released, parameter, context)
        problems += [f"{label} {problem}" for problem in found]
    problems += [f"{each.name} is new and required" for each in command.params if each.required and each not in matched]
    assert problems == []


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_every_command_has_help(flag, capsys):
    for name in RECORDED["commands"]:
        assert run([*name.split()[1:], flag]) == 0
        assert name in capsys.readouterr().out


def test_the_variables_are_still_named_in_the_sources():
    assert set(RECORDED["variables"]) - set(record_commands.variables()) == set()


def test_each_error_keeps_its_exit_code():
    assert RECORDED["exit_codes"].items() <= record_commands.exit_codes().items()
