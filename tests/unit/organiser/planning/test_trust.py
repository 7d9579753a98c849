"""The plan of a new run promises nothing that its links cannot carry, and says what it assumes."""

import json

import pytest

from atoll.__main__ import run
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.planning import report
from atoll.organiser.planning.learning import learning_speed
from atoll.organiser.planning.planner import PlanRequest, make_plan
from atoll.protocol.base.units import parse_rate
from atoll.protocol.codecs import get_codec
from tests.support import tiny_models

HOME = {"up": "20Mbit", "down": "100Mbit"}
SERVER = {"relay_rate": "100Mbit", "helper_rate": "100Mbit"}


def plan(**options):
    return make_plan(PlanRequest.read(options))


def text(**options):
    return "\n".join(plan(**options).lines())


@pytest.mark.parametrize("server", [{}, {"relay_rate": "100Mbit"}, SERVER], ids=["open", "relay", "helper"])
@pytest.mark.parametrize(("nodes", "group"), [(4, 8), (24, 8), (100, 64), (100, 128)])
@pytest.mark.parametrize("codec", ["int8", "int4"])
def test_no_plan_beats_the_bytes_of_any_link(server, nodes, group, codec):
    fixed = {"max_group": group, "codec": codec, "inner_steps": 40, "fragments": 4, "overlap": 10}
    found = plan(preset="1b", nodes=nodes, **HOME, **server, **fixed).found
    update = get_codec(codec).encoded_size(1 << 20) / (1 << 20) * found.job.shape.trained
    members = nodes / found.groups
    helped = found.round.helped
    # The seconds that each link needs for one round at its full rate, from the least that must cross it.
    least = {
        "up": update * (helped + 2 * (1 - helped) * (members - 1) / members) / parse_rate(HOME["up"], ""),
        "down": found.groups * update * (members - 1) / members / parse_rate(HOME["down"], ""),
    }
    if server:
        relayed = 2 * (1 - helped) * (members - 1) * found.groups + (found.groups - 1) * (nodes - found.groups)
        least["server"] = update * (nodes * helped + relayed) / parse_rate(server["relay_rate"], "")
    assert {link: seconds for link, seconds in least.items() if seconds > found.cycle} == {}
    assert found.finish >= 0.99 * (found.rounds - 1) / found.stretch * found.cycle


@pytest.mark.slow
def test_sparse_is_chosen_only_if_it_gains_more_than_it_costs():
    options = {"preset": "1b", "nodes": 8, "gpu": "h100", "up": "1Mbit", "down": "100Mbit", "mfu": 0.35}
    chosen, sparse = plan(**options).found, plan(**options, codec="sparse", settings=["codec.density=64"]).found
    assert chosen.settings.format != "sparse"
    assert learning_speed(chosen) > learning_speed(sparse)
    assert plan(**options, tokens=10**11).found.settings.format == "int2"


@pytest.mark.slow
def test_a_lora_run_takes_four_bits_if_only_those_keep_it_whole():
    options = {"parameters": 8 * 10**9, "lora": 16, "tokens": 3 * 10**8, "gpu": "rtx3060", **HOME}
    chosen = plan(**options)
    assert chosen.found == plan(**options, base_dtype="nf4").found
    assert chosen.found.settings.stages == 1
    assert chosen.draft().values["model.base_dtype"] == "nf4"
    assert "--base-dtype nf4" in chosen.cautions[0]
    assert "nf4" not in text(**options | {"gpu": "h100"})
    for given in ({"base_dtype": "bfloat16"}, {"stages": 4}):
        kept = plan(**options, **given)
        assert kept.found.job.shape.frozen_dtype != "nf4"
        assert "with --base-dtype nf4" in "\n".join(kept.lines())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        (
            {"preset": "60m", "nodes": 8, "gpu": "h100", "up": "1Mbit", "relay_rate": "30Mbit", "tokens": 10**10},
            "--relay-rate too",
        ),
        ({"preset": "60m", "nodes": 100, "gpu": "h100", "up": "1Mbit", "mfu": 0.35, "tokens": 10**9}, "fewer --nodes"),
        ({"parameters": 8 * 10**9, "nodes": 8, "gpu": "h100", "up": "100Gbit", "stages": 8, "batch": 4}, "--batch"),
        ({"preset": "1b", "nodes": 3, "up": "100Gbit", "stages": 2}, "add 1 more"),
    ],
)
def test_every_bottleneck_names_a_remedy(options, remedy):
    assert remedy in report.to_json(plan(**options).found)["explanation"]


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    "options",
    [
        {"preset": "10m"},
        {"preset": "10m", "optimizer": "adamw", "tokens": 10**10},
        {"preset": "10m", "settings": ["inner.lr=0.003"]},
        pytest.param({"model": "model", "lora": 2, "tokens": 10**6}, marks=pytest.mark.long),
        pytest.param({"model": "model", "from_scratch": True, "tokens": 10**6}, marks=pytest.mark.long),
    ],
)
def test_the_report_states_the_optimizer_and_the_rates_of_the_manifest(options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if "model" in options:
        tiny_models.write_model(tmp_path / "model")
    planned = plan(**options, **HOME, data=["private"])
    inner = make_draft(planned.draft()).manifest.inner
    assert planned.learning_rates == {key: inner[key] for key in planned.learning_rates}
    (line,) = [line for line in planned.lines() if line.startswith("optimizer")]
    assert inner["optimizer"] in line.lower()
    assert f"{inner['lr' if inner['optimizer'] == 'muon' else 'adamw_lr']:g}" in line


@pytest.mark.slow
def test_the_report_says_whether_it_assumes_open_ports():
    assert "every node is assumed to have an open port" in text(preset="10m", **HOME)
    assert "all nodes are assumed to be behind NAT" in text(preset="10m", **HOME, **SERVER)


@pytest.mark.slow
def test_memory_bandwidth_bounds_the_speed_of_a_narrow_model_unless_the_mfu_is_given():
    def machine(**options):
        return report.to_json(plan(up="10Gbit", batch=32, **options).found)["machines"][0]

    narrow = machine(preset="60m", gpu="h100")
    assert 1.3 * narrow["mfu"] < machine(preset="1b", gpu="h100")["mfu"]
    assert 1.5 * narrow["mfu"] < machine(preset="60m", gpu="rtx3090")["mfu"]
    assert machine(preset="60m", gpu="h100", mfu=0.5, optimizer="adamw")["mfu"] == 0.5
    assert "% on l4" in text(preset="60m", gpu="l4", **HOME)


def test_the_json_has_the_optimizer(capsys):
    assert run(["plan", "--preset", "10m", "--up", "1Gbit", "--open-ports", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["optimizer"], list(found["learning_rates"]), found["open_ports"]) == ("muon", ["lr", "adamw_lr"], 4)


@pytest.mark.parametrize("words", [["150m"], ["@address", "--nodes", "4"]])
def test_a_live_plan_takes_only_an_address(capsys, words):
    assert run(["plan", *words]) == 2
    assert "address" in capsys.readouterr().err


@pytest.mark.slow
def test_the_manifest_has_the_four_bits_that_the_plan_chose(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny_models.write_model(tmp_path / "model")
    monkeypatch.setattr("atoll.organiser.planning.planner.needs_four_bits", lambda job: True)
    planned = plan(model="model", lora=2, tokens=10**6, data=["private"], **HOME)
    assert make_draft(planned.draft()).manifest.model["base_dtype"] == "nf4"
