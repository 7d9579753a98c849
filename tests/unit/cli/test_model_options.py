"""The model options of ``atoll manifest new``, and ``atoll export`` and ``generate`` on what they produce."""

import json
import shutil

import numpy as np
import pytest
import typer

from atoll.__main__ import run
from atoll.cli.options.counts import parse_count

from .signed_runs import (
    finish,
    initial,
    sign,  # noqa: F401
)


@pytest.mark.slow
def test_a_built_in_model_pins_files_only_for_a_tokenizer(sign, llama, tmp_path):  # noqa: F811
    plain = sign("--context", "32", "--admit", "open", name="plain")
    assert (plain.inner["optimizer"], plain.model["context"]) == ("muon", 32)
    assert {path.name for path in (tmp_path / "plain.files").iterdir()} == {plain.data["files"], "locations.jsonl"}
    with_tokenizer = sign("--tokenizer", llama, "--admit", "open")
    assert with_tokenizer.inner["optimizer"] == "muon"
    assert with_tokenizer.model["vocab"] > 256


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "rate"), [((), 5e-5), (("--lora", "4"), 2e-4), (("--from-scratch",), 6e-4), (("--lr", "1e-3"), 1e-3)]
)
def test_a_hugging_face_model_gets_adamw_and_a_rate_for_its_task(sign, llama, options, rate):  # noqa: F811
    manifest = sign("--model", llama, "--rounds", "60", *options)  # A token budget would scale the rate.
    assert (manifest.inner["optimizer"], manifest.inner["adamw_lr"]) == ("adamw", rate)
    assert manifest.model["context"] == 64


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "options", [("--fragments", "2"), ("--codec", "lowrank", "--rank", "2"), ("--average", "radial")]
)
def test_rules_that_need_the_shapes_of_tensors_get_them(sign, llama, options):  # noqa: F811
    assert len(sign("--model", llama, *options).state.layers) == 4


@pytest.mark.slow
def test_the_files_folder_is_enough_on_another_machine(sign, llama, tmp_path, monkeypatch, capsys):  # noqa: F811
    folder = shutil.copytree(llama, tmp_path / "model")
    sign("--model", folder, "--lora", "2")
    shutil.rmtree(folder)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "empty"))
    assert run(["manifest", "check", "run.toml"]) == 0
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "also empty"))
    shutil.rmtree(tmp_path / "run.files")
    assert run(["manifest", "check", "run.toml"]) == 6
    assert ".files folder" in capsys.readouterr().err


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["built-in", "full", "lora"])
def test_a_run_continues_from_a_checkpoint(sign, llama, kind, tmp_path, capsys):  # noqa: F811
    options = {"built-in": (), "full": ("--model", llama), "lora": ("--model", llama, "--lora", "2")}[kind]
    first = sign(*options)
    params = finish(first, tmp_path / "checkpoint")
    second = sign("--init-from", "checkpoint", "--admit", "open", name="second")
    assert np.array_equal(initial(second), params)
    assert second.inner["optimizer"] == first.inner["optimizer"]
    assert second.model["seed"] != first.model["seed"]
    assert (tmp_path / "second.files" / second.model["initial_hash"]).exists()
    capsys.readouterr()
    assert run(["generate", "checkpoint", "-p", "the reef", "-n", "3"]) == 0
    assert capsys.readouterr().out.startswith("the reef")


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--lora", "2")])
def test_a_run_continues_from_an_export(sign, llama, options, tmp_path, capsys):  # noqa: F811
    first = sign("--model", llama, *options)
    params = finish(first, tmp_path / "checkpoint")
    capsys.readouterr()
    assert run(["export", "checkpoint", "-o", "out", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["run"] == first.run_id.hex()
    (tmp_path / "out").rename(tmp_path / "moved")
    assert np.array_equal(initial(sign("--init-from", "moved", name="second")), params)


@pytest.mark.slow
def test_lora_adapts_a_trained_built_in_model(sign, tmp_path):  # noqa: F811
    finish(sign(), tmp_path / "checkpoint")
    adapted = sign("--init-from", "checkpoint", "--lora", "2", name="second")
    assert (adapted.model["source"], adapted.model["lora_rank"], adapted.model["context"]) == ("hf", 2, 128)


def test_a_token_budget_does_not_depend_on_the_number_of_nodes(sign):  # noqa: F811
    manifest = sign("--tokens", "1M", "--peers", "4", "--batch", "4", "-H", "50", "--admit", "open")
    assert (manifest.round.by, manifest.budget.rounds, manifest.round.every) == ("tokens", 10, 100_000)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ("manifest new --lora 8", 2, "give --model or --init-from"),
        ("manifest new --from-scratch", 2, "needs --model"),
        ("manifest new --model m --preset 10m", 2, "only one of them"),
        ("manifest new --model m --base-dtype NF4", 2, "needs --lora"),
        ("manifest new --model ./missing/folder", 3, "there is no folder"),
        ("manifest new --init-from nothing", 6, "there is no checkpoint at"),
        ("manifest new --tokens 1M --rounds 3", 2, "only one of them"),
        ("manifest new --tokens many", 2, "not a count"),
        ("manifest new --tokens 10", 3, "less than one step"),
        ("swarm --manifest run.toml --lora 8", 2, "already sets the model"),
        ("export nothing -o out", 6, "there is no checkpoint at"),
        ("export . -o out", 6, "there is no checkpoint in"),
    ],
)
def test_contradictions_and_missing_sources_are_named(arguments, code, words, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert run(arguments.split()) == code
    assert words in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_counts_are_read_as_people_type_them():
    for text in ("1M", "1m", "1e6", "1,000,000", "1_000_000", "1000k", "0.001B", " 1000000 ", 10**6):
        assert parse_count(text) == 10**6
    for text in ("", "0", "-1", "1,5", "1.5", "1e99", "nan", "1MB", "9" * 5000):
        with pytest.raises(typer.BadParameter):
            parse_count(text)
