"""What ``atoll run tune`` proposes for runs whose volunteers are not as planned."""

import json
from dataclasses import replace

import msgspec
import pytest

from atoll.bootstrap.hosting.tuning.adviser import advice_in
from atoll.node.data.schedule import MANY_EPOCHS
from atoll.organiser.planning.formats import FINE
from atoll.organiser.steering.changes import revise, with_same_budget
from atoll.organiser.tuning import report
from atoll.organiser.tuning.time_left import TimeLeft
from atoll.organiser.tuning.tuning import WORTH, WORTH_REVERSING, tune
from atoll.protocol.rules.permission.bounds import check_bounds
from atoll.protocol.status.compute.use import compute_use
from atoll.protocol.watch.links import LinkStatus
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transition import Base

from ..planning.surveys import Home, planned, survey_of

AS_PLANNED = [Home()] * 8
QUARTER = [Home(5, 25)] * 8
SLOW_THIRD = [Home()] * 6 + [Home(1, 10)] * 3
CROWD = [Home()] * 32
BY_STEPS = "budget.by=steps"
UNDIVIDED = ["round.nodes=0", "round.helpers=false"]


def with_data(survey, *recent, **goal):
    """Return the tuning of a run that may add the tokens which make up for a change."""
    return tune(survey, *recent, epoch_tokens=lambda: 10**11, **goal)


def applied(tuning):
    """Return the manifest that ``atoll run set`` makes of a tuning."""
    manifest = tuning.forecaster.manifest
    revised = revise(manifest, tuning.values)
    step = tuning.forecaster.survey.testimony.window.commits[-1].outer_step
    return revised if "budget.rounds" in tuning.values else with_same_budget(manifest, revised, step)


def advice(tuning):
    return " ".join(report.describe_advice(tuning))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("settings", [UNDIVIDED, [BY_STEPS], []], ids=str)
def test_a_run_that_goes_as_planned_is_left_alone(settings):
    tuning = tune(survey_of(planned(*settings), AS_PLANNED))
    assert (tuning.values, advice(tuning)) == ({}, "No setting is worth changing.")
    assert advice_in(json.dumps(report.to_json(tuning)).encode(), 0.0) is None


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("settings", "homes", "server"),
    [
        (UNDIVIDED, QUARTER, 100),
        ([BY_STEPS], QUARTER, 100),
        ([BY_STEPS], AS_PLANNED, 10),
        ([BY_STEPS], CROWD, 400),
        ([BY_STEPS, "round.overlap=0", "round.fragments=1"], QUARTER, 100),
        ([*UNDIVIDED, "round.by=steps"], QUARTER, 100),
        ([], SLOW_THIRD, 100),
        ([], CROWD, 400),
    ],
)
@pytest.mark.usefixtures("cheap_sparse")
def test_one_change_mends_a_wrong_plan_as_predicted_and_none_follows(settings, homes, server):
    manifest = planned(*settings)
    tuning = with_data(survey_of(manifest, homes, server))
    assert tuning.current.merged_share < 0.85
    # A crowd is seated only as far as that lowers the loss.
    assert tuning.best.merged_share > (0.7 if homes is CROWD else 0.85)
    revised = applied(tuning)
    # The run does not even know of its last change here, so it is not that which keeps it steady.
    after = with_data(survey_of(revised, homes, server, trained=tuning.forecaster.tokens_done), plan=manifest)
    assert after.values == {}
    # The links are inferred from the rounds, and those of a crowd come out up to a quarter too slow before the change.
    tolerance = 0.1 if homes is CROWD else 0.05
    assert after.current.speed == pytest.approx(tuning.best.speed, rel=tolerance)
    assert after.current.seconds_left == pytest.approx(tuning.seconds_left, rel=tolerance)
    assert after.current.tokens_left == pytest.approx(tuning.current.tokens_left + tuning.added_tokens, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("slow", [Home(1, 10), Home(2, 10), Home(1, 50)], ids=str)
@pytest.mark.usefixtures("cheap_sparse")
def test_a_new_run_with_slow_uplinks_is_tuned_as_well_as_one_without_int2(slow, monkeypatch):
    homes = [Home()] * 6 + [slow] * 3
    new = with_data(survey_of(planned(), homes))
    monkeypatch.setattr("atoll.organiser.tuning.choices.DENSE", FINE)
    old = with_data(survey_of(planned(), homes))
    assert new.gain >= old.gain > WORTH
    assert new.best.merged_share >= old.best.merged_share


@pytest.mark.slow_after(1)
@pytest.mark.usefixtures("cheap_sparse")
def test_a_server_may_mend_a_third_of_slow_links_by_the_date_and_then_leaves_the_run_alone():
    manifest = planned()
    goal = {"time": TimeLeft(2000), "epoch_tokens": lambda: 10**11}
    tuning = tune(survey_of(manifest, SLOW_THIRD), **goal)
    assert tuning.best.merged_share > 0.99

    revised = applied(tuning)
    signed = manifest.replace(tuning={"max_tokens": 10**11})
    step = tuning.forecaster.survey.testimony.window.commits[-1].outer_step
    done = tuning.forecaster.tokens_done
    base = Base(manifest.run_id, Head(b"h" * 32, step, done, step, step), b"d" * 32, done, 0)
    check_bounds(signed, signed, revised.replace(tuning={"max_tokens": 10**11}), base)

    after = tune(survey_of(revised, SLOW_THIRD, trained=done), **goal)
    assert after.best.choice == tuning.best.choice


def test_slow_uplinks_get_int2_and_longer_rounds_before_sparse():
    tuning = with_data(survey_of(planned(), [Home()] * 6 + [Home(2, 10)] * 3))
    assert tuning.best.choice.codec == "int2"
    assert tuning.best.merged_share > 0.9 > tuning.current.merged_share


def test_links_that_only_very_long_rounds_would_mend_are_left_behind():
    tuning = tune(survey_of(planned(), [Home()] * 6 + [Home(0.5, 10)] * 3))
    assert tuning.values == {}
    assert tuning.fullest.merged_share > 0.95
    assert "outweighs the gain" in advice(tuning)


def test_the_server_reads_the_advice_from_the_json():
    tuning = with_data(survey_of(planned(BY_STEPS), QUARTER))
    found = advice_in(json.dumps(report.to_json(tuning)).encode(), 0.0)
    assert found.gain == pytest.approx(tuning.gain, abs=1e-3)
    assert f"{tuning.gain:.0%} faster if you changed the" in found.summary


@pytest.mark.slow
def test_a_crowd_trains_more_tokens_by_the_same_date_as_far_as_the_data_reaches():
    survey = survey_of(planned(), CROWD, 1000)  # With a server that fills up, fewer seats would learn as fast.
    tuning = tune(survey, epoch_tokens=lambda: 10**11)
    after = tune(survey_of(applied(tuning), CROWD, 1000)).current
    assert after.seconds_left == pytest.approx(tuning.current.seconds_left, rel=0.03)
    assert after.choice.max_group == 24, "the last eight would cost more loss than their tokens gain"
    assert after.tokens_left > 2.25 * tuning.current.tokens_left
    assert applied(tuning).round.quorum == survey.manifest.round.quorum
    assert "as before" in advice(tuning)
    scarce = tune(survey, epoch_tokens=lambda: 3 * 10**9 // MANY_EPOCHS)
    assert scarce.added_tokens == pytest.approx(1e9, rel=0.03)
    assert tune(survey, epoch_tokens=lambda: 10**8).added_tokens == tune(survey).added_tokens == 0


def test_a_full_relay_is_named_with_a_rate_that_mends_it():
    tuning = tune(survey_of(planned(), AS_PLANNED, 10))
    assert "--relay-rate 80Mbit" in advice(tuning)
    assert tune(survey_of(planned(), AS_PLANNED, 80)).current.prediction.stretch < 1.2
    assert tuning.current.prediction.stretch > 5


def test_a_gain_that_costs_more_in_learning_is_refused_with_the_reason():
    tuning = tune(survey_of(planned(BY_STEPS), SLOW_THIRD))
    assert tuning.values == {}
    assert tuning.fullest.merged_share > 0.95
    assert "the links of 3 nodes are too slow" in advice(tuning)
    assert "outweighs the gain" in advice(tuning)


def test_links_that_have_lost_no_work_are_not_blamed():
    survey = survey_of(planned(BY_STEPS), CROWD, done=planned(BY_STEPS).budget.rounds - 1)
    modest = [msgspec.structs.replace(one, upload=one.upload / 20) for one in survey.volunteers[:3]]
    tuning = tune(replace(survey, volunteers=[*modest, *survey.volunteers[3:]]))
    assert tuning.current.prediction.round.portions
    assert "has no room for" in advice(tuning)
    assert "too slow" not in advice(tuning)


def test_a_run_near_its_end_is_not_changed():
    manifest = planned(BY_STEPS)
    assert tune(survey_of(manifest, QUARTER, done=manifest.budget.rounds - 4)).values == {}


def test_a_recent_change_is_undone_only_for_a_large_gain():
    first = planned(BY_STEPS)
    longer = with_same_budget(first, revise(first, {"round.inner_steps": 2 * first.round.inner_steps}), 0)
    survey = survey_of(longer, AS_PLANNED)
    assert WORTH < tune(survey).gain < WORTH_REVERSING
    held = tune(survey, [first])
    assert (held.values, held.is_held_back) == ({}, True)
    assert tune(survey_of(first, AS_PLANNED, 10), [longer]).values["round.inner_steps"] > first.round.inner_steps


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("homes", [AS_PLANNED, QUARTER], ids=["as-planned", "quarter"])
@pytest.mark.parametrize(
    "claims",
    [
        {"speed": 1e15},
        {"speed": 1e-6},
        {"upload": 1.0, "download": 1.0, "link": LinkStatus(0.0, slow=True, behind=True, relayed=0.0)},
        {"upload": 1e14, "download": 1e14, "is_reachable": True},
        {"speed": 1e15, "upload": 1.0, "link": LinkStatus(0.0, slow=True)},
        {"presence": "standby", "speed": 1e15},
    ],
)
def test_one_lying_node_cannot_steer_the_advice(homes, claims):
    survey = survey_of(planned(BY_STEPS), homes)
    volunteers = [msgspec.structs.replace(survey.volunteers[0], **claims), *survey.volunteers[1:]]
    lied = replace(survey, volunteers=volunteers, use=compute_use(survey.testimony.window, volunteers))
    honest, found = with_data(survey), with_data(lied)
    assert bool(found.values) == bool(honest.values)
    # It may tip the scales between two changes that are almost equally good, as one honest node more or less would.
    assert honest.forecaster.forecast(found.best.choice).learning_speed > 0.95 * honest.best.learning_speed
    assert found.best.speed == pytest.approx(honest.best.speed, rel=0.15)


def test_one_node_that_claims_to_stand_by_adds_no_seat_to_a_small_run():
    manifest = planned("round.nodes=3", "round.max_group=4", "round.quorum=3")
    assert "round.max_group" not in with_data(survey_of(manifest, [Home()] * 5, 400)).values
    assert with_data(survey_of(manifest, [Home()] * 6, 400)).values["round.max_group"] == 6


@pytest.mark.parametrize(("admit", "count"), [("open", 1), ("ticket", 0)])
def test_seats_for_identities_that_cost_nothing_come_with_a_warning(admit, count):
    tuning = with_data(survey_of(planned(f"access.admit={admit}"), CROWD, 400))
    assert "round.max_group" in tuning.values
    assert len(report.warnings(tuning)) == count


def test_rates_that_are_stated_too_low_are_corrected_by_the_time_of_the_averaging():
    survey = survey_of(planned(BY_STEPS), AS_PLANNED)
    modest = [
        msgspec.structs.replace(one, upload=one.upload / 4, download=one.download / 4) for one in survey.volunteers
    ]
    assert tune(replace(survey, volunteers=modest)).values == {}


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("count", [1, 2, 40])
@pytest.mark.parametrize(
    "settings",
    [
        [*UNDIVIDED, "round.by=time", "round.every=30"],
        [*UNDIVIDED, "round.by=steps", "round.fragments=4", "round.inner_steps=40", "round.overlap=25"],
        ["round.nodes=0", "round.max_group=8", "round.pace=slowest"],
        ["codec.name=sparse"],
    ],
    ids=["by-time", "in-flight", "groups", "sparse"],
)
def test_any_kind_of_run_gets_advice_that_it_can_take_whatever_its_nodes_claim(settings, count):
    manifest = planned(*settings)
    survey = survey_of(manifest, [Home(2, 10)] * count)
    absurd = [msgspec.structs.replace(one, speed=0, step_time=5e-324, upload=5e-324) for one in survey.volunteers]
    for told in (survey, replace(survey, volunteers=absurd, use=compute_use(survey.testimony.window, absurd))):
        tuning = tune(told)
        json.dumps(report.to_json(tuning), allow_nan=False)
        assert report.describe_measurement(tuning)
        assert applied(tuning).outer_steps > survey.testimony.window.commits[-1].outer_step


@pytest.mark.parametrize("settings", [[BY_STEPS], []], ids=str)
def test_a_change_keeps_the_tokens_of_a_budget_although_slow_links_lose_some(settings):
    manifest = planned(*settings)
    tuning = tune(survey_of(manifest, SLOW_THIRD))
    left = (manifest.budget.rounds - 20) * manifest.round_tokens
    assert tuning.current.tokens_left == pytest.approx(left, rel=1e-3)
    assert tuning.fullest.tokens_left == pytest.approx(left, rel=1e-3)
