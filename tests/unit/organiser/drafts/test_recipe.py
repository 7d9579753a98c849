"""Fine-tuning gets enough steps and averages, and a rate for its model, from every command that makes a run."""

import itertools
import json
import math
import re
import tomllib
from dataclasses import replace

import pytest

from atoll.__main__ import run
from atoll.node.data.mixture import Epoch
from atoll.node.models.config import ModelConfig
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts.examples import Examples
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.manifest_draft import read_draft
from atoll.organiser.drafts.recipe import Outline, derive
from atoll.organiser.planning import given_settings, report
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.organiser.swarm.options import SwarmOptions
from atoll.organiser.swarm.template import template
from atoll.protocol.base.errors import UsageError
from tests.unit.cli.signed_runs import finish, sign
from tests.unit.node.data.inputs import jsonl, put

__all__ = ["sign"]

RATES = {135_000_000: (2.8e-4, 3.8e-3), 3_000_000_000: (1.7e-4, 8.6e-4), 8_000_000_000: (1.7e-4, 4.3e-4)}


@pytest.fixture
def plan_chats(monkeypatch):
    """Plans LoRA on so many chats of one length, whose counts are calculated instead of read."""

    def plan(count, length, **arguments):
        def counted(given, shape, **_):
            is_packed = given.values.get("data.packing") != "single"
            sequences = math.ceil(count / (1024 // length)) if is_packed else count
            shape = replace(shape, is_packed=is_packed, fill=count * length / (sequences * 1024))
            return given_settings.PlannedData(shape, Epoch(sequences * 1024), Examples(count, sequences, length, 1024))

        monkeypatch.setattr(given_settings, "with_data", counted)
        usual = {"parameters": 135_000_000, "lora": 8, "context": 1024, "data": ["chats.jsonl"], "tokenizer": "bytes"}
        return plan_for_host(PlanRequest.read(usual | arguments))

    return plan


@pytest.mark.slow
@pytest.mark.parametrize("parameters", RATES)
@pytest.mark.parametrize(
    ("count", "least_steps"), [(50, 50), (200, 60), (1500, 350), (50_000, 2500), (1_000_000, 3000)]
)
def test_a_grid_of_plans_has_enough_steps_and_averages_and_no_warning(plan_chats, count, least_steps, parameters):
    for nodes, length in itertools.product((2, 8, 32), (44, 500)):
        plan = plan_chats(count, length, parameters=parameters, nodes=nodes)
        found = plan.found
        case = nodes, length, found.settings
        assert found.fits, case
        assert found.job.tokens == {50: 10, 200: 6}.get(count, 3) * plan.epoch.tokens, case
        assert found.job.tokens / found.step_tokens >= least_steps, case
        assert found.actual_rounds >= max(0.9 * found.rounds, 10), case
        lowest, highest = RATES[parameters]
        assert lowest <= plan.learning_rates["adamw_lr"] <= highest, case
        assert plan.warnings + report.warnings(found) == [], case


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("length", [{}, {"days": 14}])
def test_a_short_run_waits_for_all_its_averages_and_names_one_machine(plan_chats, length):
    plan = plan_chats(1500, 44, **length)
    settings = plan.found.settings
    assert (settings.overlap, settings.batch) == (0, 2)
    if length:  # Before a date, time costs nothing.
        assert (settings.codec, settings.inner_steps) == ("int8", 10)
    assert "data would help" not in "".join(plan.lines())
    assert plan_chats(200, 44, **length).alone_command.startswith("atoll swarm --nodes 1 --device cuda")
    assert plan_chats(1_000_000, 500, **length).outlay.choice != "alone"


@pytest.mark.slow_after(1)
def test_fast_cards_with_little_data_get_so_few_rounds_that_they_beat_one_of_them(plan_chats):
    plan = plan_chats(3000, 500, parameters=600_000_000, lora=16, nodes=5, gpu="rtx4090")
    assert plan.found.finish < plan.outlay.alone.training
    assert 10 <= plan.found.actual_rounds < 90


@pytest.mark.slow
def test_five_unequal_cards_fine_tune_about_twice_as_fast_as_the_best(plan_chats, tmp_path):
    gpus = ["rtx3060", "rtx3060", "rtx4070", "rtx4070", "rtx4090"]
    (tmp_path / "five.toml").write_text("".join(f'[[machine]]\ngpu = "{gpu}"\n' for gpu in gpus))
    outlay = plan_chats(50_000, 500, parameters=8 * 10**9, lora=16, machines=tmp_path / "five.toml").outlay
    assert (outlay.choice, outlay.best.gpu.name) == ("swarm", "rtx4090")
    assert 1.6 < outlay.alone.training / outlay.swarm.training < 2.5


@pytest.mark.slow
def test_the_json_of_a_small_run_keeps_every_kind_of_machine(capsys, plan_chats, tmp_path):
    plan_chats(50, 44)
    gpus = ["rtx3090", "rtx4090", "rtx3060"]
    (tmp_path / "machines.toml").write_text("".join(f'[[machine]]\ngpu = "{gpu}"\n' for gpu in gpus))
    options = [
        "--parameters",
        "135M",
        "--tokenizer",
        "bytes",
        "--lora",
        "8",
        "--context",
        "1024",
        "--data",
        "chats.jsonl",
        "--json",
    ]
    assert run(["plan", *options, "--epochs", "3", "--machines", str(tmp_path / "machines.toml")]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["nodes"], result["expected_nodes"]) == (2, 3)
    assert [kind["gpu"] for kind in result["machines"]] == gpus
    assert [kind["count"] for kind in result["machines"]] == [1, 1, 0]


def test_a_small_run_for_all_nodes_warns_of_its_few_steps(capsys, plan_chats):
    assert "--set round.nodes=32 plans for all" in "".join(plan_chats(200, 44, nodes=32).lines())
    options = [
        "--parameters",
        "135M",
        "--tokenizer",
        "bytes",
        "--lora",
        "8",
        "--context",
        "1024",
        "--data",
        "chats.jsonl",
    ]
    assert run(["plan", *options, "--nodes", "32", "--set", "round.nodes=32", "--epochs", "3"]) == 0
    assert "only 19 steps of 32 examples" in capsys.readouterr().err


@pytest.mark.slow
def test_waiting_keeps_the_date_and_given_settings(plan_chats):
    slow = {"lora": 256, "up": "1Mbit"}
    assert plan_chats(1500, 44, **slow, days=1).found.finish > 1800
    assert plan_chats(1500, 44, **slow, days=1 / 48).found.finish <= 1800
    plan = plan_chats(1500, 44, overlap=2, lr=0.005)
    assert (plan.found.settings.overlap, plan.learning_rates) == (2, {"adamw_lr": 0.005})


@pytest.mark.parametrize("given", [{"tokens": 30_000}, {"batch": 1}])
def test_given_tokens_and_batches_keep_their_meaning_with_a_warning(plan_chats, given):
    plan = plan_chats(200, 44, **given)
    assert plan.found.job.shape.is_packed
    assert "lower --context to 64" in plan.warnings[0]


@pytest.mark.parametrize(
    ("steps", "given", "decay"), [(3600, {}, 0), (95_000, {}, 0.00312), (95_000, {"inner.lr": 0.01}, 0.00105)]
)
def test_long_pre_training_gets_weight_decay(steps, given, decay):
    shape = ModelShape.from_preset("150m")
    model = ModelConfig.from_table({"preset": "150m"})
    # The rule for codecs without a sweep of their own.
    outline = Outline(
        model=model,
        optimizer="muon",
        codec="lowrank",
        steps=steps,
        tokens=1e11,
        round_steps=100,
        peers=12,
        is_pretraining=True,
        own=given,
    )
    assert derive(shape, outline)["inner.weight_decay"] == pytest.approx(decay, rel=0.01)


def test_a_plan_by_date_without_data_names_a_corpus_that_is_large_enough(capsys):
    assert run(["plan", "--preset", "150m", "--nodes", "12", "--gpu", "rtx3060", "--days", "14"]) == 0
    assert re.search(r"--data hf://karpathy/fineweb-edu-100b-shuffle \([\d.]+ epochs?\)\n", capsys.readouterr().out)


@pytest.mark.slow
def test_a_draft_by_date_without_data_keeps_to_four_epochs(capsys, tmp_path):
    assert run(["plan", "--preset", "10m", "--days", "14", "-o", str(tmp_path / "run.toml")]) == 0
    said = "".join(capsys.readouterr())
    assert "(4 epochs)" in said
    assert "such as --data hf://" in said


@pytest.mark.slow
def test_a_plan_a_draft_and_a_swarm_make_the_same_small_run(capsys, tmp_path, monkeypatch):
    import transformers

    from tests.support.tiny_models import VOCAB, write_tokenizer

    monkeypatch.chdir(tmp_path)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=VOCAB, **sizes))
    model.save_pretrained(write_tokenizer(tmp_path / "model"))
    put(tmp_path, {"rows/a.jsonl": jsonl([{"prompt": f"Pier {n}?", "completion": " Open."} for n in range(200)])})
    swarm = SwarmOptions(draft=read_flags({"model": "model", "lora": 8, "data": ["rows"], "epochs": 6}))
    runs = [template(swarm).model_dump()]
    for command in (["plan"], ["manifest", "new"]):
        options = ["--model", "model", "--lora", "8", "--data", "rows", "--nodes", "32", "-o", "run.toml", "--force"]
        assert run([*command, *options]) == 0
        assert "planned for 4, because" in capsys.readouterr().out
        runs.append(read_draft(tmp_path / "run.toml", digest=False).model_dump())
    assert run(["manifest", "new", *options, "--overlap", "5"]) == 0
    assert "only 3 rounds" in capsys.readouterr().err
    for tables in runs:
        rules = tables["round"]
        assert (tables["data"]["packing"], tables["model"]["context"], tables["inner"]["batch"]) == ("single", 1024, 2)
        assert (rules["nodes"], rules["quorum"], rules["inner_steps"], rules.get("overlap", 0)) == (4, 2, 10, 0)
        assert (tables["outer"]["lr"], tables["outer"]["momentum"]) == (1, 0.6)
        assert (tables["inner"]["beta1"], tables["inner"]["grad_clip"]) == (0.5, 1)
        assert tables["inner"]["adamw_lr"] == pytest.approx(1.68e-3, rel=0.03)


@pytest.mark.slow
def test_a_continued_run_sizes_its_step_by_the_new_examples(sign, tmp_path):
    finish(sign("--batch", "32"), tmp_path / "old")
    put(tmp_path, {"rows/a.jsonl": jsonl([{"prompt": f"Pier {n}?", "completion": " Open."} for n in range(200)])})
    for command in (["plan"], ["manifest", "new"]):
        assert run([*command, "--init-from", "old", "--data", "rows", "--nodes", "4", "-o", "new.toml", "--force"]) == 0
        tables = tomllib.loads((tmp_path / "new.toml").read_text())
        assert (tables["data"]["packing"], tables["inner"]["batch"]) == ("single", 2)


def test_too_few_epochs_are_refused_with_a_number_that_works(plan_chats):
    with pytest.raises(UsageError, match=r"--epochs: 0\.001 is less than one step") as refusal:
        plan_chats(200, 44, epochs=0.001)
    assert plan_chats(200, 44, epochs=float(str(refusal.value).split()[-1])).found.fits


@pytest.mark.parametrize(("epochs", "steps"), [(0.03, 3), (0.2, 20)])
def test_a_run_of_few_small_steps_gets_a_warning(plan_chats, epochs, steps):
    assert f"only {steps} steps, in which" in " ".join(plan_chats(200, 44, epochs=epochs).warnings)
