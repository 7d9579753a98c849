"""The health check of a local peer."""

import json
import time
from dataclasses import replace

import pytest

from atoll.cli.output.status import shortcomings
from atoll.node.reporting.health import check_health
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.membership.admission import ASK_EVERY, REMIND_EVERY

from .snapshots import PEER, report, snapshot


@pytest.mark.parametrize(("ages", "code"), [([5, 5], 0), ([5, 500], 1), ([500, 5], 1), ([5, None], 1)])
def test_an_observer_is_healthy_only_while_it_follows_every_stage(tmp_path, ages, code):
    events = [{"event": "state", "state": "observing", "t": time.time()}]
    for stage, age in enumerate(ages):
        (tmp_path / f"stage-{stage}").mkdir()
        events += [] if age is None else [{"event": "commit", "stage": stage, "t": time.time() - age}]
    (tmp_path / EVENT_FILE).write_text("".join(json.dumps(event) + "\n" for event in events))
    assert check_health(tmp_path, 60, as_json=True) == code


@pytest.mark.parametrize(("age", "code"), [(5, 0), (500, 1)])
def test_a_box_whose_first_node_is_a_spare_is_healthy_while_its_other_nodes_contribute(tmp_path, age, code):
    commit = {"event": "commit", "contributors": {"b": 1.0}}
    (tmp_path / "node-1").mkdir()
    (tmp_path / EVENT_FILE).write_text(json.dumps(commit | {"peer": "a", "t": time.time()}) + "\n")
    (tmp_path / "node-1" / EVENT_FILE).write_text(json.dumps(commit | {"peer": "b", "t": time.time() - age}) + "\n")
    assert check_health(tmp_path, 60, as_json=True) == code


@pytest.mark.parametrize(("state", "code"), [("paused", 0), ("lacking data", 1), ("blocked", 1)])
def test_a_node_that_lacks_something_is_unhealthy_and_its_cause_is_shown(tmp_path, state, code):
    events = [{"event": "rest", "state": state, "reason": "gated"}, {"event": "progress", "state": state}]
    (tmp_path / EVENT_FILE).write_text("".join(json.dumps(event | {"t": time.time()}) + "\n" for event in events))
    assert check_health(tmp_path, 60, as_json=True) == code
    lines = shortcomings(replace(snapshot(), reports={PEER: report(rest=(state, "gated"))}), 103.0)
    assert lines == [f"{state}: 1 node (reef: gated)"] * code


@pytest.mark.parametrize(
    ("age", "later", "code"), [(REMIND_EVERY + ASK_EVERY, [], 0), (2 * REMIND_EVERY, [], 1), (5, ["exit"], 1)]
)
def test_a_stranger_is_healthy_while_a_server_keeps_it_in_line(tmp_path, capsys, age, later, code):
    queued = {"event": "queued", "place": 2, "length": 3, "seconds": None, "reason": "others come first"}
    events = [{"event": "looking"}, queued, *({"event": kind} for kind in later)]
    (tmp_path / EVENT_FILE).write_text("".join(json.dumps(event | {"t": time.time() - age}) + "\n" for event in events))
    assert check_health(tmp_path, 60, as_json=True) == check_health(tmp_path, 60, as_json=False) == code
    assert ("place 2 of 3" in capsys.readouterr().out) == (not later)
