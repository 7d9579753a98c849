"""The recipe, the rounds and the stated worth of a new pre-training run."""

import json
import math
from dataclasses import replace

import pytest

from atoll.__main__ import run
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts import scaling
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.planning import overview
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.organiser.planning.worth import Worth
from atoll.organiser.steering.changes import revise
from atoll.organiser.tuning.tuning import tune

from .surveys import Home, survey_of

SHORT = {"preset": "tiny", "nodes": 8, "tokens": 17_000_000}
LONG = {"preset": "10m", "nodes": 8, "tokens": 20_000_000_000}


def plan(options, **more):
    return plan_for_host(PlanRequest.read({"data": ["private"], **options, **more}))


def manifest_of(options, **more):
    return make_draft(plan(options, **more).draft()).manifest


def drafted(*words, tokens=17_000_000, nodes=8):
    given = read_flags({"preset": "tiny", "data": ["private"]}, words)
    return make_draft(replace(given, tokens=tokens, peers=nodes)).manifest


def forgetting(manifest, rate="lr"):
    """Return how often weight decay makes a run forget its weights."""
    steps = manifest.budget.rounds * manifest.round.inner_steps
    gain = manifest.outer.lr / (1 - manifest.outer.momentum)
    return manifest.inner[rate] * manifest.inner["weight_decay"] * steps * gain


@pytest.mark.parametrize(
    ("preset", "steps", "round_steps", "peers"),
    [("150m", 95_000, 150, 12), ("400m", 79_000, 136, 30), ("1b", 139_000, 489, 30), ("400m", 8160, 30, 8)],
)
def test_real_sizes_get_settings_within_the_published_ones(preset, steps, round_steps, peers):
    """The bounds come from the configurations of MuLoCo, OpenDiLoCo, modded-nanogpt and nanochat."""
    shape = ModelShape.from_preset(preset)
    found = scaling.pretraining_settings(shape, "muon", steps=steps, round_steps=round_steps, peers=peers, own={})
    inner, outer = found["inner"], found["outer"]
    gain = outer["lr"] / (1 - outer["momentum"])
    assert 4.5 <= gain <= 10
    assert 1.4 <= inner["lr"] * math.sqrt(steps) * gain <= 19
    assert 0.6 <= inner["lr"] * inner["weight_decay"] * steps * gain <= 4.05
    assert inner["adamw_lr"] <= 0.008


def test_the_outer_momentum_grows_with_the_nodes_and_the_rounds():
    momenta = [drafted(nodes=nodes).outer.momentum for nodes in (2, 4, 8, 32)]
    assert momenta == sorted(set(momenta))
    assert momenta[2] == 0.8 < drafted(tokens=10**11).outer.momentum


@pytest.mark.parametrize(("round_steps", "momentum"), [(1, 0.6), (3, 0.8), (10, 0.84)])
def test_rounds_that_muons_momentum_outlasts_get_a_lower_outer_one(round_steps, momentum):
    assert drafted(f"round.inner_steps={round_steps}", nodes=32).outer.momentum == momentum


def test_the_outer_momentum_remembers_only_a_small_part_of_a_run():
    assert [scaling.outer_momentum(32, rounds, 100) for rounds in (10, 40, 100)] == [0.6, 0.8, 0.84]


def test_a_lower_rate_also_lowers_that_of_the_head():
    usual = drafted().inner
    assert drafted(f"inner.lr={usual['lr'] / 10}").inner["adamw_lr"] == pytest.approx(usual["adamw_lr"] / 10, rel=0.01)
    assert drafted("inner.lr=0.05").inner["adamw_lr"] == usual["adamw_lr"]


def test_the_outer_step_survives_a_phase_with_the_sparse_codec():
    manifest = drafted()
    sparse = revise(manifest, {"codec.name": "sparse"})
    assert revise(sparse, {"codec.name": "int2"}).outer == sparse.outer == manifest.outer


@pytest.mark.parametrize("word", ["inner.lr=0.02", "outer.momentum=0.9", "outer.lr=0.7", "inner.momentum=0.95"])
def test_the_weight_decay_follows_given_settings(word):
    key, _, value = word.partition("=")
    table, _, name = key.partition(".")
    manifest = drafted(word)
    assert manifest.model_dump()[table][name] == float(value)
    assert forgetting(manifest) == pytest.approx(scaling.FORGETTING, rel=0.02)


def test_adamw_keeps_its_rate_and_gets_the_outer_step():
    manifest = drafted("inner.optimizer=adamw")
    assert (manifest.outer.lr, manifest.outer.momentum) == (1, 0.8)
    assert manifest.inner["adamw_lr"] == drafted("inner.optimizer=adamw", "codec.name=sparse").inner["adamw_lr"]
    assert forgetting(manifest, "adamw_lr") == pytest.approx(scaling.FORGETTING, rel=0.02)


@pytest.mark.parametrize("word", ["codec.name=sparse", "codec.name=lowrank", "outer.optimizer=sgd"])
def test_a_run_that_was_not_swept_keeps_its_recipe(word):
    manifest = drafted(word)
    assert manifest.outer.momentum <= 0.6
    assert manifest.inner["weight_decay"] == 0


@pytest.mark.parametrize(
    "more", [{}, {"optimizer": "adamw"}, {"codec": "sparse"}, {"lr": 0.005}, {"settings": ["inner.momentum=0.95"]}]
)
def test_a_plan_states_the_rates_of_its_manifest(more):
    planned = plan(SHORT, **more)
    inner = make_draft(planned.draft()).manifest.inner
    assert planned.learning_rates == {key: inner[key] for key in planned.learning_rates}


def test_a_short_run_takes_minutes_more_for_a_lower_loss():
    patient = plan(SHORT)
    hasty = plan(SHORT, overlap=25)
    assert (patient.found.settings.inner_steps, patient.found.settings.overlap) == (10, 0)
    assert hasty.found.finish < patient.found.finish < 900
    assert Worth.of(patient.found).loss_cost < Worth.of(hasty.found).loss_cost / 1.5
    assert "the nodes wait for each average" in " ".join(overview.plan_lines(patient))


def test_the_pauses_of_a_short_run_do_not_count_against_its_cards():
    said = " ".join(" ".join(plan(SHORT).lines()).split())
    assert "8 cards learn about as much as 6 in one machine (perhaps 4 to 7), while they train" in said


@pytest.mark.slow
def test_a_crowd_behind_a_slow_server_does_not_wait_for_hours_and_is_told_what_it_loses():
    crowd = plan({"preset": "150m", "tokenizer": "bytes", "nodes": 100})
    assert not crowd.waits
    assert crowd.found.job.tokens > 40 * crowd.found.job.shape.trained
    assert "fewer --nodes" in Worth.of(crowd.found).describe()


def test_mixed_cards_are_worth_a_share_of_their_compute():
    worth = Worth(cards=10, compute_share=0.5, loss_cost=0, exponent=0.08, has_equal_cards=False)
    assert worth.describe() == "10 cards learn about as much as 50% of their compute in one machine"


@pytest.mark.slow_after(1)
def test_a_long_run_keeps_its_cards_busy():
    found = plan(LONG).found
    assert found.trains_through
    assert found.compute_share > 0.95


@pytest.mark.slow_after(1)
def test_a_tuning_saves_hours_within_the_limit_on_the_loss_but_gives_up_nothing_for_minutes():
    manifest = manifest_of(SHORT)
    assert tune(survey_of(manifest, [Home(speed=40_000)] * 8)).values == {}
    on_slow_links = tune(survey_of(manifest, [Home(0.1, 1, speed=2000)] * 8))
    assert on_slow_links.current.seconds_left > 5 * 3600
    assert on_slow_links.seconds_left < on_slow_links.current.seconds_left - 2 * 3600
    assert 0 < on_slow_links.final_loss_change <= 0.005


@pytest.mark.slow_after(1)
def test_a_tuning_shortens_rounds_that_the_real_nodes_take_slowly():
    manifest = manifest_of(SHORT, inner_steps=103, overlap=103)
    tuning = tune(survey_of(manifest, [Home(speed=1000)] * 8, done=8))
    assert tuning.values["round.inner_steps"] < 30
    assert tuning.loss_change < -0.01


@pytest.mark.slow_after(1)
def test_a_plan_says_what_its_cards_are_worth(capsys):
    words = ["plan", "--preset", "10m", "--tokens", "20B", "--nodes", "6", "--gpus", "2"]
    assert run([*words, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    worth = report["worth"]
    assert 1 < worth["fewest_cards"] < worth["equal_cards"] < worth["most_cards"] < worth["cards"] == 12
    assert worth["equal_cards"] == pytest.approx(12 * report["compute_share"] / worth["token_cost"], rel=0.01)
    assert run([*words, "--verbose"]) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert f"12 cards learn about as much as {worth['equal_cards']:.0f} in one machine (perhaps " in said


@pytest.mark.parametrize("more", [{"nodes": 1}, {"preset": None, "parameters": 135_000_000, "lora": 8}])
def test_no_worth_is_stated_for_one_node_or_for_fine_tuning(more):
    assert Worth.of(plan(SHORT, **more).found) is None
