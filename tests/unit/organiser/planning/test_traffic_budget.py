"""A plan saves bytes where that costs practically no loss, and keeps the budgets, as does a live run."""

import math
from dataclasses import replace
from functools import cache

import pytest

from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.planning import overview
from atoll.organiser.planning.formats import is_sparse_useful
from atoll.organiser.planning.learning import planned_loss
from atoll.organiser.planning.planner import PlanRequest, make_plan, plan_for_host
from atoll.organiser.planning.prediction import predict
from atoll.organiser.planning.traffic_budget import TrafficBudget
from atoll.organiser.tuning import report
from atoll.organiser.tuning.choices import Choice, choices
from atoll.organiser.tuning.tuning import tune
from atoll.protocol.base.errors import UsageError

from .surveys import Home, monthly_traffic, survey_of

GB = 1e9


@cache
def plan(preset="150m", nodes=12, gpu="rtx3060", settings=(), **more):
    # The budgets below suit this speed of the cards.
    options = {"preset": preset, "nodes": nodes, "gpu": gpu, "mfu": 0.35, "days": 14, "settings": list(settings)} | more
    return plan_for_host(PlanRequest.read(options).with_tokenizer(expects_text=True))


def loss(found):
    return planned_loss(found, found.job.shape.trained, found.job.tokens)


@pytest.mark.parametrize(
    ("run", "codec", "steps"),
    [
        (("150m", 12, "rtx3060"), "int8", 100),
        (("400m", 30, "rtx3060"), "int8", 100),
        (("1b", 30, "rtx4090"), "int4", 247),
    ],
)
def test_a_run_of_weeks_fits_a_home_and_costs_its_server_far_less_than_the_first_settings_would(run, codec, steps):
    found = plan(*run).found
    overlap = steps // found.settings.fragments
    first = predict(found.job, replace(found.settings, codec=codec, inner_steps=steps, overlap=overlap))
    assert monthly_traffic(found).volunteer <= 600 * GB < monthly_traffic(first).volunteer
    assert monthly_traffic(found).server <= 0.4 * monthly_traffic(first).server
    assert loss(found) <= 1.01 * loss(first)


@pytest.mark.slow
def test_the_server_helps_only_nodes_that_need_it():
    direct = plan(open_ports=True)
    assert direct.helper_share == 0
    assert direct.traffic.month.server <= 100 * GB
    assert direct.traffic.month.volunteer <= 600 * GB
    assert plan().helper_share == 1
    assert plan(open_ports=True, helper_rate="100Mbit").found.round.helped > 0.3
    # Without any help, these rounds would exceed the nodes' budget.
    tight = plan(open_ports=True, codec="int2", inner_steps=100, volunteer_traffic="620GB")
    assert 0 < tight.helper_share < 1
    assert tight.traffic.month.volunteer <= 620 * GB


@pytest.mark.parametrize(("who", "size"), [("volunteer", 180), ("server", 700)])
def test_a_tight_budget_is_kept_and_says_what_it_costs(who, size):
    tight = plan(**{f"{who}_traffic": f"{size}GB"})
    assert 0.7 * size * GB < getattr(tight.traffic.month, who) <= size * GB
    assert tight.budget_cost == pytest.approx(loss(tight.found) / loss(plan().found) - 1, rel=0.1)
    assert f"--{who}-traffic {size}.0 GB costs about {tight.budget_cost:.1%}" in "\n".join(overview.host_lines(tight))
    assert not tight.warnings
    assert tight.traffic.describe().endswith("out a month at that pace") == (who == "server")
    assert plan().budget_cost == 0


def test_a_budget_that_cannot_be_kept_is_a_warning():
    assert "times the budget of 600.0 GB" in plan(codec="int8", inner_steps=100).warnings[0]
    assert not plan(codec="int8", inner_steps=100, volunteer_traffic="none").warnings
    assert not plan(codec="int8", inner_steps=100, up="1Gbit").warnings
    assert "--server-traffic" in plan(server_traffic="1GB").warnings[0]


@pytest.mark.parametrize("size", ["0", "600", "-1GB", "much", "5kB", "nan"])
def test_a_wrong_budget_is_refused(size):
    with pytest.raises(UsageError, match="--volunteer-traffic"):
        TrafficBudget.read(size, None)


def test_a_small_run_gives_up_nothing():
    small = plan("10m", 4, days=None, tokens=10**9, open_ports=True, inner_steps=62)
    assert (small.found.settings.codec, small.helper_share) == ("int8", 1)


def test_sparse_saves_no_traffic_where_int2_has_less_loss_and_fewer_bytes():
    assert is_sparse_useful(256, 2)
    assert not is_sparse_useful(256, 30)
    assert not is_sparse_useful(64, 100)


@pytest.mark.slow
def test_a_plan_takes_sparse_for_slow_uplinks_but_int2_to_keep_a_budget():
    links = {"up": "1Mbit", "down": "100Mbit", "relay_rate": "500Mbit", "helper_rate": "500Mbit"}
    run = {"preset": "1b", "nodes": 8, "gpu": "h100", "mfu": 0.35, "tokens": 10**11, **links}
    fastest = make_plan(PlanRequest.read(run | {"volunteer_traffic": "none"}))
    assert fastest.found.settings.format == "sparse-256"
    frugal = make_plan(PlanRequest.read(run | {"volunteer_traffic": "300GB"}))
    assert frugal.found.settings.format == "int2"
    assert frugal.traffic.overshoot() <= 1


# --- live runs


@cache
def live(*settings, is_open=False, **survey):
    planned = plan(settings=settings, data=("private",), tokenizer="bytes")
    home = Home(speed=planned.found.tokens_per_second / 12, is_open=is_open)
    return survey_of(make_draft(planned.draft()).manifest, [home] * 12, **survey)


LAVISH = "codec.name=int8", "round.inner_steps=100"


def test_a_tuning_does_not_undo_the_savings_of_a_plan():
    assert not tune(live()).values


@pytest.mark.slow_after(1)
@pytest.mark.usefixtures("cheap_sparse")
def test_sparse_replaces_int2_only_within_the_budget_of_a_home():
    usual = live()
    speed = usual.volunteers[0].speed
    survey = survey_of(usual.manifest, [Home(speed=speed)] * 8 + [Home(0.3, 10, speed)] * 4)
    assert survey.manifest.codec.name == "int2"
    assert tune(survey).best.choice.codec == "sparse"

    # The nodes move 580 GB a month. Smaller contributions with larger averages would take that beyond 600 GB.
    heavier = replace(survey, use=replace(survey.use, usual_traffic=4 * survey.use.usual_traffic))
    tuning = tune(heavier, kept={"round.inner_steps"})
    assert 500 * GB < tuning.traffic.month(tuning.best).volunteer <= 600 * GB


@pytest.mark.parametrize(
    "budget", [TrafficBudget(200 * GB), TrafficBudget(math.inf, 1200 * GB)], ids=["node", "server"]
)
def test_a_run_over_its_budget_is_brought_back_with_a_coarser_codec(budget):
    tuning = tune(live(*LAVISH), traffic_budget=budget)
    month = tuning.traffic.month(tuning.best)
    assert month.volunteer <= budget.volunteer
    assert month.server <= budget.server
    assert tuning.best.choice.codec in {"int4", "int2"}
    assert "traffic budget" in report.reason(tuning)
    assert report.to_json(tuning)["advice"]["traffic_excess"]


def test_only_a_stated_budget_forces_a_change_and_it_counts_the_measured_bytes():
    survey = live(*LAVISH)
    assert tune(survey).traffic.month(tune(survey).current).volunteer > 600 * GB
    assert not tune(survey).saves_traffic
    budget = TrafficBudget(2000 * GB)
    assert not tune(survey, traffic_budget=budget).saves_traffic
    heavier = replace(survey, use=replace(survey.use, usual_traffic=3 * survey.use.usual_traffic))
    assert tune(heavier, traffic_budget=budget).saves_traffic
    assert not tune(heavier, traffic_budget=budget, attended=0.25).saves_traffic


def test_a_budget_that_kept_settings_break_is_a_note():
    tuning = tune(live(*LAVISH), traffic_budget=TrafficBudget(100 * GB), kept={"codec.name", "round.inner_steps"})
    assert not tuning.values
    assert "traffic" in [note["kind"] for note in report.notes(tuning)]


@pytest.mark.parametrize(
    ("survey", "share"),
    [
        ({}, None),
        ({"relayed": 0.0}, 0.0),
        ({"is_open": True}, 0.0),
        ({"is_open": True, "helper_share": 0.0}, None),
        ({"helper_share": 0.0}, 1.0),
    ],
    ids=["relayed", "punched", "open", "open and unhelped", "relayed and unhelped"],
)
def test_the_helper_follows_the_measured_connections(survey, share):
    assert tune(live(**survey), traffic_budget=TrafficBudget(600 * GB)).traffic.helper_share() == share


def test_a_live_run_is_offered_int2():
    manifest = live(*LAVISH).manifest
    assert "int2" in {choice.codec for choice in choices(manifest, [Choice.of(manifest).seats], 10_000)}
