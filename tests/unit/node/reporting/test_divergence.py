"""The detection of diverged training, and what the health check makes of it."""

import asyncio
import json
import math
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from atoll.cli.output.status import show_local
from atoll.node.reporting.divergence import GIVE_UP, NODE_REMEDY, RUN_REMEDY, DivergenceDetector
from atoll.node.reporting.health import check_health
from atoll.node.runtime.duties import divergence as duty
from atoll.protocol.base.errors import NonFinite

CURVES = json.loads(Path(__file__).with_name("curves.json").read_text())
"""The moving averages that byte-level models of width 32 reported in real training, by default every fifth step."""


def make(vocabulary=256):
    events = []

    def log(name, **fields):
        if name != "lowest_loss":
            events.append({"event": name, **fields})

    return DivergenceDetector(vocabulary, log), events


def feed(detector, losses, outer_step=1):
    for second, loss in enumerate(losses):
        detector.on_progress(second, outer_step=outer_step, loss=loss, work=second + 1, skipped=0)


@pytest.mark.parametrize(
    ("losses", "expected"),
    [
        ([5.9, 5.7, 5.6, 3.0], []),
        ([3.0, 60.0, 60.0, 3.0, 60.0, 60.0], []),
        ([3.0, 60.0, 60.0, 60.0, 70.0], ["diverged"]),
        ([60.0, 60.0, 60.0, 6.0, 7.0, 7.0, 7.0], ["diverged"]),
        ([5.6, 5.5, 5.5, 5.5], []),
        ([2000.0, 5.548, 5.548], ["diverged"]),
        ([3.0, 5.548, 5.548, 5.548], ["diverged"]),
        ([60.0, 60.0, 60.0, 3.0], ["diverged", "recovered"]),
    ],
)
def test_a_lasting_loss_above_guessing_is_a_divergence(losses, expected):
    detector, events = make()
    feed(detector, losses)
    assert [event["event"] for event in events] == expected
    if expected == ["diverged"]:
        with pytest.raises(NonFinite, match=r"guessing at random scores 5\.5; .*lower learning rates"):
            detector.check()
    else:
        detector.check()


def test_the_loss_is_not_judged_before_the_first_outer_step_or_without_a_scale():
    for (detector, events), outer_step in ((make(), 0), (make(None), 5)):
        feed(detector, [60.0] * 5, outer_step)
        assert events == []


def test_one_high_loss_suffices_at_the_end_of_the_run():
    detector, events = make()
    detector.on_progress(0, outer_step=2, loss=60.0, work=1, skipped=0, is_last=True)
    assert [event["kind"] for event in events] == ["loss"]


def test_skipped_steps_between_useful_ones_are_no_divergence():
    detector, events = make()
    for second in range(200):
        detector.on_progress(second, outer_step=1, loss=3.0, work=second // 2, skipped=10 * second)
    assert events == []


@pytest.mark.parametrize(("pace", "remedy"), [(0, RUN_REMEDY), (1, NODE_REMEDY)])
def test_a_node_without_finite_gradients_reports_it_and_then_gives_up(pace, remedy):
    detector, events = make(None)
    for second in range(int(GIVE_UP)):
        detector.on_progress(second, outer_step=1 + pace * second, loss=None, work=7, skipped=50 * second)
    assert (events[-1]["kind"], events[-1]["remedy"]) == ("not_finite", remedy)
    assert len(events) == 1 + pace
    with pytest.raises(NonFinite, match="NaN or infinite"):
        detector.on_progress(GIVE_UP + 1, outer_step=1, loss=None, work=7, skipped=10_000)


def test_an_observer_only_warns_about_a_high_validation_loss():
    detector, events = make()
    for outer_step, loss in enumerate([5.6, 3.0, 5.4, 60.0]):
        detector.on_evaluation(outer_step, loss)
    detector.check()
    detector.on_evaluation(4, math.nan)
    assert [event["event"] for event in events] == ["warning", "diverged"]
    assert "overfitted" in events[0]["message"]


def test_one_slow_step_with_a_high_loss_is_no_divergence():
    detector, events = make()
    for second in range(10):
        detector.on_progress(second, outer_step=1, loss=60.0, work=1, skipped=0)
    assert events == []


def test_a_restarted_node_remembers_a_high_loss_until_it_sees_a_low_one():
    events = []
    detector = DivergenceDetector(256, lambda name, **fields: events.append(name), DIVERGED)
    feed(detector, [None])
    assert detector.is_diverged
    feed(detector, [3.0])
    assert events == ["diverged", "recovered"]


def commit(averaged=True, share=0.5):
    return {"event": "commit", "averaged": averaged, "contributors": {"me": share}}


DIVERGED = {"event": "diverged", "kind": "loss", "reason": "the training loss is 60", "remedy": "lower the rate"}


@pytest.mark.parametrize(
    ("recent", "words"),
    [
        ([commit()], None),
        ([commit(averaged=False, share=0)], "no round has averaged this node's work for 100"),
        ([commit(share=0), {"event": "digest"}], "no round has averaged this node's work"),
        ([commit(share=0), {"event": "state", "state": "observing"}], None),
        ([commit(False, 0), {"event": "state", "state": "observing"}], "no round has taken an outer step"),
        ([DIVERGED, commit()], "training has diverged: the training loss is 60; lower the rate"),
        ([DIVERGED, {"event": "state", "state": "finished"}], "training has diverged"),
        ([DIVERGED, {"event": "recovered"}, commit()], None),
        ([DIVERGED, {"event": "start"}, commit()], None),
    ],
)
def test_health_means_that_useful_work_reaches_commits(tmp_path, capsys, recent, words):
    now = time.time()
    events = [{"t": now - 1000, **commit()}, *({"t": now, **event} for event in recent)]
    (tmp_path / "events.jsonl").write_text("".join(json.dumps({**event, "peer": "me"}) + "\n" for event in events))
    assert check_health(tmp_path, 300, as_json=False) == (words is not None)
    assert (words or "healthy: ") in capsys.readouterr().out
    show_local(tmp_path, as_json=False)
    assert ("has diverged" in capsys.readouterr().out) == ("diverged" in (words or ""))


@pytest.mark.parametrize("name", CURVES)
def test_real_curves(name):
    detector, events = make()
    feed(detector, CURVES[name])
    assert [event["event"] for event in events] == (["diverged"] if name.startswith("diverged") else [])


def test_in_the_learning_study_only_the_run_that_got_worse_than_guessing_is_reported():
    for line in (Path(__file__).parents[4] / "docs/learning/results.jsonl").read_text().splitlines():
        detector, events = make()
        feed(detector, losses := [point["loss"] for point in json.loads(line)["curve"] for _ in range(10)])
        assert bool(events) == (max(losses) > 9)


@pytest.mark.parametrize(
    ("later", "expected"),
    [([3.86] * 10, ["diverged"]), ([3.86] * 9 + [2.2] * 9, []), ([3.86] * 10 + [3.2, 2.5], ["diverged", "recovered"])],
)
def test_a_lasting_rise_below_guessing_is_a_divergence(later, expected):
    detector, events = make()
    feed(detector, [0.5, *[2.16] * 10, *later])
    assert [event["event"] for event in events] == expected


@pytest.mark.parametrize(
    ("rewind", "data", "is_kept"),
    [(0, "text text", True), (1, "text text", False), (0, "text hub", False), (0, "private private", False)],
)
def test_the_lowest_loss_outlasts_a_change_but_not_a_rewind_or_new_data(tmp_path, monkeypatch, rewind, data, is_kept):
    def log(name, **fields):
        with (tmp_path / "events.jsonl").open("a") as file:
            file.write(json.dumps({"t": 1.0, "event": name, "peer": "me", **fields}) + "\n")

    feed(DivergenceDetector(256, log), [2.16] * 10)
    log("start")
    old, new = (
        SimpleNamespace(data={"source": source}, stages=SimpleNamespace(count=1), generation=14)
        for source in data.split()
    )
    first = SimpleNamespace(number=0, manifest=old)
    phase = SimpleNamespace(number=1, manifest=new, last_rewind=rewind)
    phase.line = [first, phase]
    monkeypatch.setattr(duty, "spec_of", lambda model: SimpleNamespace(vocabulary=256))
    session = SimpleNamespace(folder=tmp_path, phase=phase, model=None, event=log)
    detector = asyncio.run(duty.divergence_detector(session))
    feed(detector, [3.86] * 10)
    assert detector.is_diverged == is_kept
