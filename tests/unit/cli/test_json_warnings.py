"""A command's JSON has the warnings of its text, and its help and examples are true."""

import json

import pytest

from atoll.__main__ import run
from atoll.node.reporting.command_warnings import begin_command, hand_over, print_warning, with_warnings


@pytest.fixture
def rows(tmp_path):
    lines = [json.dumps({"prompt": f"question {n}?", "completion": f"answer {n} " * 5}) for n in range(100)]
    (tmp_path / "rows.jsonl").write_text("\n".join([*lines, "{broken"]) + "\n")
    return str(tmp_path / "rows.jsonl")


@pytest.mark.parametrize("words", [["data", "show"], ["plan", "--preset=tiny", "--timeout=5", "--data"]])
def test_skipped_rows_and_all_other_warnings_are_in_the_json(words, rows, capsys):
    assert run([*words, rows, "--json"]) == 0
    output = capsys.readouterr()
    warnings = json.loads(output.out)["warnings"]
    assert sum("skipped 1 broken row" in warning for warning in warnings) == 1
    printed = [line.removeprefix("atoll: warning: ") for line in output.err.splitlines() if "warning: " in line]
    assert set(printed) <= set(warnings)


def test_warnings_outlast_an_exec_and_are_listed_once():
    begin_command()
    print_warning("a row was skipped")
    hand_over()
    begin_command()
    assert with_warnings({"warnings": ["own"]}) == {"warnings": ["own", "a row was skipped"]}
    assert with_warnings({}) == {}


def test_data_show_prints_no_held_out_row_as_trained(rows, capsys):
    options = ["--tokenizer=bytes", "--context=128", "--examples=200", "--set=data.hold_out=true", "--json"]
    assert run(["data", "show", rows, *options]) == 0
    found = json.loads(capsys.readouterr().out)
    assert sum(sum(example["trained"]) for example in found["examples"]) == found["trained_tokens"]
    assert len(found["examples"]) < 100


@pytest.mark.parametrize("command", ["host", "plan"])
def test_a_command_that_asks_for_a_model_names_no_default_preset(command, capsys):
    assert run([command, "--help"]) == 0
    words = " ".join(capsys.readouterr().out.replace("│", " ").split())
    assert "none; --days or --until chooses one" in words
