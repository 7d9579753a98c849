"""The short and the long help of every command."""

import os
import re
import shlex
import subprocess
import sys

import pytest
import typer.main

from atoll.__main__ import app, run
from tests.reference import commands

COMMANDS = dict(commands(typer.main.get_command(app), "atoll"))


@pytest.fixture
def show(capsys, monkeypatch):
    def show(name, flag, columns=80):
        monkeypatch.setenv("COLUMNS", str(columns))
        assert run([*name.split()[1:], flag]) == 0
        return capsys.readouterr().out

    return show


@pytest.mark.slow_after(5)
@pytest.mark.parametrize("name", COMMANDS)
def test_short_help_is_one_screen_and_long_help_is_complete(name, show):
    short, long = show(name, "-h"), show(name, "--help")
    assert len(short.splitlines()) <= 30
    assert f"`{name} --help`" in short.splitlines()[-1]
    for text in (short, long):
        assert text.isascii()
        assert max(map(len, text.splitlines())) <= 80
        assert not re.search(r"<bool>|\[default: \(|\\\[|\0| $", text, re.MULTILINE)
    for parameter in COMMANDS[name].params:
        if parameter.param_type_name == "option" and not parameter.hidden:
            for flag in (*parameter.opts, *parameter.secondary_opts):
                assert re.search(rf"^  (\S+, )*{flag}(,| |$)", long, re.MULTILINE), flag
            assert not parameter.envvar or f"[env: {parameter.envvar}]" in long
            assert re.fullmatch("[A-Z_]*", parameter.envvar or ""), "a shell cannot set this variable"


def test_groups_metavars_and_defaults(show):
    long = show("atoll node", "--help")
    network = long.partition("\nNetwork:\n")[2].partition("\n\n")[0]
    assert "--listen [IP:]PORT" in network
    words = " ".join(long.split())
    for text in ("--timeout DURATION", "[default: 60s]", "--data-cache SIZE", "[default: 4GB]", "--finish exit|stay"):
        assert text in words
    short = show("atoll node", "-h")
    assert "--max-upload" in short
    assert "--rdzv-id" not in short


def test_a_wrapped_example_can_be_pasted(show):
    examples = show("atoll ticket issue", "--help", columns=50).partition("Examples:\n")[2]
    assert examples.count("\n") > 1
    assert shlex.split(examples.replace("\\\n", "")) == shlex.split(
        COMMANDS["atoll ticket issue"].help.splitlines()[-1]
    )


def test_a_group_without_a_command_prints_its_help(capsys):
    assert run(["manifest"]) == 2
    output = capsys.readouterr()
    assert "Usage: atoll manifest" in output.out
    assert not output.err


def test_help_through_a_pipe_in_an_ascii_locale(show):
    variables = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "COLUMNS": ""}
    command = [sys.executable, "-m", "atoll", "node", "-h"]
    done = subprocess.run(command, capture_output=True, env=os.environ | variables, check=True)
    assert done.stdout.decode("ascii") == show("atoll node", "-h")
