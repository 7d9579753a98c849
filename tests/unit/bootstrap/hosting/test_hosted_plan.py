"""The settings of a new run of ``atoll host``, without the command."""

import json
import os
import shutil
import time
from pathlib import Path

import numpy as np
import pytest

import atoll
from atoll.__main__ import run
from atoll.bootstrap.hosting.folder import HostFolder
from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.models import export
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.huggingface import derived_files
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.manifest_draft import read_draft
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.drafts.tokenizer_choice import VOCABULARY, with_tokenizer
from atoll.organiser.planning.gpus import GPUS
from atoll.organiser.planning.machines import Machine
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.protocol.membership.names import read_names
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.locations import location_of
from tests.support import tiny_models
from tests.support.hosting import free_port


def test_the_functions_give_the_manifest_of_the_command_without_files_or_output(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    plan = plan_for_host(PlanRequest.read({"preset": "demo", "nodes": 8, "admit": "ticket", "data": ["private"]}))
    made = make_draft(plan.draft()).manifest
    assert (os.listdir(), tuple(capsys.readouterr())) == ([], ("", ""))
    assert (plan.found.job.is_behind_nat, plan.found.job.machines[0].up, made.round.quorum) == (True, 2.5e6, 3)

    server = f"--public-name 127.0.0.1 --listen 127.0.0.1:{free_port()} --http off --skip-check --service systemd"
    assert run(f"host --preset demo --nodes 8 --admit ticket --data private --state s {server}".split()) == 0
    hosted = Manifest.load("s/run.toml")
    for table in ("protocol", "round", "outer", "codec", "access", "budget", "inner"):
        assert getattr(made, table) == getattr(hosted, table)


@pytest.mark.slow
@pytest.mark.parametrize("words", ["--preset demo", "--preset demo --open-ports --nodes 6 --up 1Mbit", "--days 2min"])
def test_plan_and_host_give_the_same_run_and_state_its_rounds(host, words, capsys):
    tiny_models.write_corpus(Path("corpus"))
    words = [*words.split(), "--data", "corpus"]
    assert run(["plan", *words, "-o", "planned.toml"]) == 0
    capsys.readouterr()
    report = host(*words, "--skip-check", "--verbose").out
    planned, served = read_draft("planned.toml", digest=False), Manifest.load("server/run.toml")
    assert served.protocol == planned.protocol
    for table in ("model", "round", "outer", "codec", "budget", "inner"):
        assert getattr(planned, table) == getattr(served, table)
    assert f"tokens/s; {served.budget.rounds} rounds" in report


@pytest.mark.slow
def test_a_run_by_date_resumes_with_the_same_words_and_keeps_its_date(host):
    words = ["--days", "14", "--preset", "demo", "--gpu", "cpu", "--data", "private", "--skip-check"]
    began = time.time()
    assert host(*words).code == 0
    folder = HostFolder(Path("server").absolute())
    first = folder.load()
    assert began <= first.until - 14 * 86400 <= time.time()
    assert Manifest.load(folder.manifest).inner["decay"] == "wsd"
    for again in (words, []):
        assert host(*again).code == 0
        assert (folder.load().run_id, folder.load().until) == (first.run_id, first.until)
    assert "another --gpu" in host("--gpu", "t4").err


@pytest.mark.slow
def test_any_size_can_be_planned_for_listed_machines():
    machines = [Machine(6, GPUS["t4"], 1, 1e6, 5e6, is_behind_nat=True), Machine(2, GPUS["a100"], 1, 1e8, 1e8)]
    plan = plan_for_host(PlanRequest.read({"parameters": 10**8, "machines": machines, "data": ["private"]}))
    made = make_draft(plan.draft()).manifest
    assert plan.found.job.machines == tuple(machines)
    assert (made.round.inner_steps, made.round.quorum) == (plan.found.settings.inner_steps, 3)


def hosted(words, state):
    server = f"--public-name 127.0.0.1 --listen 127.0.0.1:{free_port()} --http off --skip-check --service systemd"
    assert run(f"host {words} --data corpus --tokens 200k --state {state} {server}".split()) == 0
    return Manifest.load(f"{state}/run.toml")


@pytest.mark.long
@pytest.mark.parametrize("model", ["--preset demo --tokenizer base", "--model base --lora 2", "--model base"])
def test_a_hosted_run_takes_a_tokenizer_validation_data_and_earlier_weights(model, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    tiny_models.write_model(tmp_path / "base")
    tiny_models.write_corpus(tmp_path / "corpus")
    (tmp_path / "held.txt").write_text(tiny_models.sentences(100, seed=1))
    first = hosted(f"{model} --val-data held.txt --optimizer adamw8bit --batch 3", "first")
    assert location_of(first.model["tokenizer"]) == str(tmp_path / "base")
    assert location_of(first.data["val_path"]) == str(tmp_path / "held.txt")
    assert hosted(f"{model} --val-data ./held.txt", "first").run_id == first.run_id
    params = spec_of(read_model_table(first.model)).initial() + 1
    metadata = export.Metadata(first.run_id.hex(), "first", dict(first.model), 1, 1, 1, "00" * 32)
    export.save(tmp_path / "saved", params, metadata, provenance=export.Provenance.of(first, "", {}))
    shutil.rmtree("base")
    second = hosted("--init-from saved", "second")
    assert np.array_equal(spec_of(read_model_table(second.model)).initial(), params)
    assert (second.name, second.inner["optimizer"], second.inner["batch"]) == ("saved", "adamw8bit", 3)
    capsys.readouterr()
    assert run(["plan", "--init-from", "saved", "--tokens", "1M", "--up", "1Gbit", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["parameters"] == params.size


@pytest.mark.slow
def test_a_cpu_run_asks_for_no_gpu_and_each_warning_is_printed_once(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "corpus").mkdir()
    (tmp_path / "corpus" / "a.txt").write_text(tiny_models.sentences(400, seed=1))
    hosted("--preset demo --gpu cpu", "s")
    assert capsys.readouterr().err.count("the run passes over its data") == 1
    options = json.loads((tmp_path / "s" / "host.json").read_text())["options"]
    assert list(read_names([tmp_path / "s"]).values()) == ["bootstrap"], "`atoll run` would doubt that the run is new"
    assert ("RAM" in options["hardware"], "GPU" in options["hardware"]) == (True, False)


def test_the_cache_of_model_files_needs_no_installed_atoll(monkeypatch):
    """The image of ``--service compose`` has only its sources."""
    monkeypatch.setattr("importlib.metadata.version", {"transformers": "5", "peft": "1"}.__getitem__)
    assert derived_files._versions.__wrapped__() == [atoll.__version__, "5", "1"]


@pytest.mark.hub
def test_the_chosen_tokenizer_is_on_the_hub_and_reads_several_bytes_a_token(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    text = "Volunteers train one language model together, and any of them may leave at any time."
    (tmp_path / "text.txt").write_text(text)
    given, notes = with_tokenizer(read_flags({"preset": "60m", "data": [str(tmp_path / "text.txt")]}))
    assert not notes.warnings
    tokenizer = load_tokenizer(Path(given.model_choice.tokenizer))
    assert tokenizer.size == VOCABULARY
    assert 3 * len(tokenizer.encode(text)) < len(text)
