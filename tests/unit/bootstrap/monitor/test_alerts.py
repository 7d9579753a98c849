"""What the organiser is told of a run, on a clock that the test moves."""

import random
import re

import pytest
from msgspec.structs import replace

from atoll.bootstrap.monitor.advice import Advice
from atoll.bootstrap.monitor.alerts.conditions import DAY, HOUR, MINUTE, inert
from atoll.bootstrap.monitor.publication import Publication
from atoll.protocol.status.attendance.outlook import Timetable
from atoll.protocol.status.updates import Expiry, LossRow, RelayRow
from atoll.protocol.watch.lies import LieRow

from .alerted import ADDRESS, NODES, STEERED, Run
from .runs import RUN, peer, peer_id

HOSTILE = "@everyone <!channel> **now** [x](https://evil.example/a) <b>www.evil.com</b> `rm` 10.0.0.1\n#1 _a_"


def lie(number):
    return LieRow(peer_id(number), RUN.run_id, 0, 0, round=3, outer_step=3)


@pytest.fixture
def run(tmp_path):
    run = Run(tmp_path)
    assert run.go(10 * MINUTE) == []
    yield run
    run.history.close()


def test_a_healthy_run_gives_only_its_summaries_and_its_end():
    run = Run(info=replace(STEERED, outer_steps=100))
    assert run.go(2 * HOUR, advances=False, peers=NODES[:1], tick=HOUR) == []  # The volunteers have yet to come.
    assert run.go(50 * HOUR, tick=30 * MINUTE) == ["Daily summary"] * 2
    summary = run.messages[0].body
    assert all(
        part in summary for part in (" % done, ", " left: the run is training", "Validation loss: 2 ", "4 present")
    )
    assert run.go(3 * DAY, advances=False, peers=[], tick=HOUR) == ["The run has ended"]
    assert f"atoll export {ADDRESS} -o my-model" in run.messages[-1].body
    run.history.close()


BLOCKED = [peer(number, state="lacking data", reason="it is gated") for number in range(4)]
DIVERGED = [replace(node, divergence="the loss is 9") for node in NODES]
FAULTS = {
    "The run has stalled": ({"advances": False}, f"atoll status {ADDRESS}"),
    "Too few nodes": ({"advances": False, "peers": NODES[:2]}, "--key owner.key round.quorum=2"),
    "Nodes cannot train": ({"advances": False, "peers": BLOCKED}, "--key owner.key --data PATH"),
    "The run has diverged": (
        {"loss": 9.0, "peers": DIVERGED},
        f"atoll run rewind {ADDRESS} --key owner.key --to 1 inner.lr=0.01",
    ),
    "A node is suspect": ({"lies": [lie(1)]}, f"atoll run ban {ADDRESS} --key owner.key {peer_id(1)}"),
    "The relay is full": ({"relay": RelayRow(rate=1e6, limit=1e6, full=True)}, "--relay-rate"),
    "A disk is filling up": ({"full_disks": ["the disk is full"]}, "--archive-size"),
    "An expiry is near": ({"expiries": [Expiry(1e9 + DAY, "The ticket 1", "Renew it.", "atoll ticket")]}, "expires in"),
}


@pytest.mark.parametrize("title", FAULTS)
def test_each_fault_gives_exactly_two_messages_even_across_a_restart(run, title):
    fault, remedy = FAULTS[title]
    assert run.go(40 * MINUTE, **fault) == [title]
    assert remedy in run.messages[0].body
    (row,) = run.board.view()["alerts"]
    assert (row["title"], "abab" in str(row)) == (title, False)
    run.restart()
    assert run.go(5, advances=False, peers=[], tick=5) == []  # A monitor starts without knowing anybody.
    assert run.go(20 * MINUTE, **fault) == []
    assert run.go(4 * MINUTE, advances=False) == []  # The first round after a fault takes a while.
    assert len(run.go(20 * MINUTE)) == 1
    assert (run.messages[-1].tone, run.board.view()["alerts"]) == ("success", [])


def test_a_pause_by_the_server_is_the_divergence_and_one_by_the_owner_is_nothing(run):
    run.change("paused", "pause")
    assert run.go(HOUR, advances=False, peers=[]) == []
    run.change("paused", "pause", is_delegated=True)
    assert run.go(HOUR, advances=False, peers=[]) == ["The run has diverged"]
    assert "the server has paused it" in run.messages[0].body
    assert run.messages[0].body.endswith(f"inner.lr=0.01\natoll run resume {ADDRESS} --key owner.key")
    run.change("running", "resume")
    assert run.go(20 * MINUTE) == ["The loss is back to normal"]


def test_one_false_loss_advises_no_rewind_and_hides_no_other_alert(run):
    run.go(5 * MINUTE, loss=None)
    false = [LossRow("liar", run.step - 2, True, 0.1), LossRow("a", run.step, True, 2.0)]
    assert run.go(MINUTE, advances=False, losses=false) + run.go(HOUR) == ["The loss has risen"]
    assert ("false loss" in run.messages[0].body, "rewind" in run.messages[0].body) == (True, False)
    assert run.go(HOUR, advances=False, peers=[]) == ["Too few nodes"]


def test_a_rise_that_the_nodes_then_confirm_is_one_alert(run):
    titles = run.go(10 * MINUTE, loss=9.0) + run.go(HOUR, loss=9.0, peers=DIVERGED) + run.go(HOUR)
    assert titles == ["The run has diverged", "The loss is back to normal"]


def test_a_rewind_is_never_advised_to_before_the_present_data(run):
    run.go(10 * MINUTE, loss=0.5)
    run.change("running", "set", has_new_data=True)
    run.history.add_chain = lambda chain, stage=0: chain  # The generated commits are all of one phase.
    run.go(10 * MINUTE, loss=2.5)
    assert run.go(10 * MINUTE, loss=9.0, peers=DIVERGED) == ["The run has diverged"]
    assert "--to 21 " in run.messages[0].body


def test_an_outage_does_not_delay_the_next_stall(run):
    run.go(2 * DAY, advances=False, peers=[], tick=HOUR)
    run.go(10 * MINUTE)
    assert run.go(15 * MINUTE, advances=False) == ["The run has stalled"]


def test_advice_outlasts_a_time_without_nodes(run):
    run.advice = Advice(0, 2e9, 0.3, "Shorter rounds would gain 30 %.")
    assert run.go(40 * MINUTE) == ["The run could learn faster"]
    assert run.go(8 * MINUTE, advances=False, peers=[]) + run.go(40 * MINUTE) == []


def test_nodes_that_come_and_go_do_not_hide_a_stall(run):
    titles = []
    for _ in range(10):
        titles += run.go(3 * MINUTE, advances=False, peers=NODES[:2]) + run.go(3 * MINUTE, advances=False)
    assert titles == ["The run has stalled"]


def test_a_run_that_never_takes_its_first_step_stalls():
    run = Run()
    assert run.go(2 * HOUR, advances=False, tick=10 * MINUTE) == []
    assert run.go(2 * HOUR, advances=False, tick=10 * MINUTE) == ["The run has stalled"]
    run.history.close()


def alerts_in(run, hours, peers):
    titles = run.go(hours * HOUR, advances=peers is NODES, peers=peers, tick=20 * MINUTE)
    return [title for title in titles if title != "Daily summary"]


@pytest.mark.parametrize(("hours", "quiet"), [("", 2), ("8-20 UTC", 8)])  # The clock starts at 01:47 UTC.
def test_too_few_for_the_start_are_told_within_hours_and_again_once_they_could_start(hours, quiet):
    run = Run(info=replace(STEERED, quorum=10))
    run.timetable = Timetable(run.now + 14 * DAY, hours)
    assert alerts_in(run, quiet, []) == []
    assert alerts_in(run, 1, []) == ["Too few nodes"]
    assert alerts_in(run, 9, [peer(number) for number in range(5)]) == ["Too few nodes"]
    assert (
        "only 5 of the 10 nodes that a round needs are here. The run's deadline is 2001-09-23" in run.messages[-1].body
    )
    assert run.messages[-1].body.endswith(f"atoll run set {ADDRESS} --key owner.key round.quorum=3")
    run.history.close()


@pytest.mark.slow
@pytest.mark.parametrize(("hours", "first_night"), [("1:45-6:45 UTC", 0), ("", 2)])
def test_an_ordinary_night_sends_nothing_but_an_evening_without_nodes_does(tmp_path, hours, first_night):
    run = Run(tmp_path, replace(STEERED, outer_steps=100))
    run.timetable = Timetable(hours=hours)
    assert len(alerts_in(run, 5, NODES) + alerts_in(run, 19, []) + alerts_in(run, 5, NODES)) == first_night
    run.restart()
    assert alerts_in(run, 19, []) + run.go(15 * MINUTE, advances=False) == []  # The nodes first have to catch up.
    assert alerts_in(run, 5, NODES) + alerts_in(run, 10, []) == []
    assert "nodes are expected in" in run.board.view()["next_round"]
    assert 3 * DAY < run.board.view()["eta_seconds"] < 4 * DAY  # 55 steps are left, and an evening has 15.
    assert alerts_in(run, 9, []) == []
    assert alerts_in(run, 3, []) == ["Too few nodes"]
    assert alerts_in(run, 21, []) + alerts_in(run, 5, NODES) == ["Enough nodes are training again"]
    run.history.close()


def test_a_standstill_is_told_again_once_it_costs_the_date():
    run = Run(info=replace(STEERED, outer_steps=30))
    run.timetable = Timetable(run.now + 13 * HOUR)
    assert alerts_in(run, 4, NODES) + alerts_in(run, 2, []) == ["Too few nodes"]
    assert "end late" not in run.messages[-1].body
    assert alerts_in(run, 6, []) == ["Too few nodes"]
    assert "it will end late" in run.messages[-1].body
    run.history.close()


@pytest.mark.slow
def test_one_blocked_node_is_the_organisers_business_only_if_the_quorum_needs_it(run):
    assert run.go(HOUR, peers=[*NODES[:3], BLOCKED[3]]) == []
    assert run.go(HOUR, advances=False, peers=[*NODES[:2], BLOCKED[3]]) == ["Nodes cannot train"]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("period", [3 * MINUTE, 12 * MINUTE, 45 * MINUTE, 3 * HOUR])
def test_a_flapping_condition_gives_at_most_ten_messages_a_day(run, period):
    titles = []
    for _ in range(round(DAY / 2 / period) - 1):
        titles += run.go(period, advances=False, peers=[], full_disks=["full"], tick=period / 3)
        titles += run.go(period, advances=False, peers=[], tick=period / 3)
    assert 1 <= sum("disk" in title for title in titles) <= 10


def test_a_condition_that_returns_every_other_day_is_told_each_time(run):
    for _ in range(6):
        titles = run.go(HOUR, advances=False, peers=[], full_disks=["full"], tick=10 * MINUTE)
        titles += run.go(HOUR, advances=False, peers=[], tick=10 * MINUTE)
        assert sum("disk" in title for title in titles) == 2, "its beginning and its end"
        run.go(2 * DAY, advances=False, peers=[], tick=DAY)


@pytest.mark.slow
def test_a_stream_of_new_suspects_gives_a_few_messages_without_their_markup(run):
    titles, rng = [], random.Random(0)
    for _ in range(100):
        liar = rng.randrange(10**6)
        peers = [*NODES, peer(liar, name=HOSTILE)]
        titles += run.go(10 * MINUTE, peers=peers, lies=[lie(liar)], tick=5 * MINUTE)
    assert 2 <= len(titles) <= 5
    assert not any(re.search(r"[@<>*`\[]|evil\.", message.body.replace(ADDRESS, "")) for message in run.messages)


def test_inert_text_has_no_mention_markup_or_link_and_stays_readable():
    assert not re.search(r"[@<>*`_#\[\]\n]|://|\.[a-z]|10\.0", inert(HOSTILE))
    assert inert("Zoë's brave-otter: HTTP 403 at 2.5 s.") == "Zoë's brave-otter: HTTP 403 at 2.5 s."


def test_an_expiry_after_the_end_of_the_run_is_no_news():
    run = Run(info=replace(STEERED, outer_steps=100))
    assert run.go(HOUR, expiries=[Expiry(1e9 + DAY, "The ticket 1", "", "")]) == []
    run.history.close()


def test_the_end_waits_for_the_last_loss_and_the_last_upload():
    run = Run(info=replace(STEERED, outer_steps=10))
    run.publication = Publication("a/b", HOUR, 2e9, "https://hub.example/a/b", outer_step=5)
    assert run.go(9 * MINUTE) + run.go(MINUTE, loss=None) + run.go(5 * MINUTE, advances=False) == []
    assert run.go(5 * MINUTE, advances=False, losses=[LossRow("a", 10, True, 1.5)]) == []
    run.publication = replace(run.publication, outer_step=10)
    assert run.go(2 * MINUTE, advances=False) == ["The run has ended"]
    assert all(part in run.messages[0].body for part in ("loss: 1.5", "step 10 is at https://hub.example/a/b"))
    run.history.close()


@pytest.mark.parametrize(("error", "seconds"), [("HTTP 503", HOUR), ("", 4 * HOUR)])
def test_uploads_that_fail_or_stop_are_reported(run, error, seconds):
    run.publication = Publication("a/b", HOUR, run.now, is_private=True, error=error)
    assert run.go(seconds, tick=10 * MINUTE) == ["The upload fails"]
    assert run.messages[0].body.endswith("--push-to-hub NAME")


@pytest.mark.parametrize("content", [b"", b"[1]", b'{"alerts": {"disk": {"told_at": "x"}}}', b"\xff"])
def test_a_damaged_memory_only_repeats_a_message(run, content):
    (run.folder / "alerts.json").write_bytes(content)
    run.restart()
    assert run.go(5 * MINUTE, full_disks=["full"]) == ["A disk is filling up"]
