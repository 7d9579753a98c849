"""What a node's terminal says while it waits."""

import io
import itertools
import json
import re
import threading
from pathlib import Path

import pytest
from rich.console import Console

from atoll.bootstrap import observer
from atoll.node import runtime
from atoll.node.reporting import console, waits
from atoll.node.reporting.console import ConsoleEcho, LogStyle
from atoll.node.reporting.waits import TASKS, Waits

TRAINING = {"event": "state", "state": "training"}


def progress(**fields):
    return {"event": "progress", "steps": 0, "leased": 8, "held": 0.0} | fields


def told(events, seconds, every_second=lambda now: None, step=1):
    """Return the lines by their times, after ``events`` at time 0."""
    waiting = Waits(0)
    for event in events:
        waiting.note(event, 0)
    lines = {}
    for now in range(step, seconds + 1, step):
        if event := every_second(now):
            waiting.note(event, now)
        if line := waiting.line(now):
            lines[now] = line
    return lines


@pytest.mark.parametrize(
    ("events", "words"),
    [
        ([{"event": "looking"}], "connecting to the run,"),
        ([{"event": "state", "state": "starting"}, {"event": "preparing", "task": "trainer"}], "loading PyTorch"),
        ([{"event": "start"}], "loading the run's weights"),
        ([{"event": "state", "state": "waiting", "reason": "1 of 2 peers"}], "next round.*1 of 2 peers"),
        ([{"event": "state", "state": "averaging"}], "averaging"),
        ([TRAINING, progress()], "computing a step"),
        ([TRAINING, progress(leased=0)], "used up its samples"),
        ([TRAINING, progress(), progress(held=1.0)], "until a round has ended"),
        ([TRAINING, {"event": "ended"}], "restarted"),
        ([TRAINING, {"event": "rest", "state": "paused", "reason": "a game", "step": "left"}], "paused .a game"),
    ],
)
def test_a_wait_says_what_it_is_for_after_half_a_minute(events, words):
    lines = told(events, 60)
    assert list(lines) == [30]
    assert re.search(words, lines[30])


def test_every_task_of_the_runtime_has_words():
    folders = [Path(package.__file__).parent for package in (runtime, observer)]
    source = "".join(path.read_text() for folder in folders for path in folder.rglob("*.py"))
    assert set(re.findall(r'"preparing",.* task="(\w+)"', source)) == TASKS.keys() - {"devices"}


def test_a_wait_of_a_week_takes_few_lines():
    times = list(told([{"event": "looking"}], 7 * 86400, step=30))
    assert times[:4] == [30, 120, 390, 1200]
    assert len(times) == 33


def test_a_new_cause_is_told_soon_although_the_pauses_have_grown():
    lines = told(
        [{"event": "looking"}], 900, lambda now: {"event": "preparing", "task": "data"} if now == 800 else None
    )
    assert f"so far; at the moment, {TASKS['data']}" in lines[800], "the new cause has not taken all that time"


def test_leaving_is_not_blamed_for_the_wait_before_it():
    lines = told([TRAINING], 110, lambda now: {"event": "state", "state": "leaving"} if now == 100 else None)
    assert list(lines) == [30]


def test_a_moment_of_being_held_is_not_named_as_the_cause_of_a_long_step():
    lines = told([TRAINING], 200, lambda now: progress(trained=now, held=0.014 if now >= 100 else 0.0))
    assert lines
    assert all(waits.IN_STEP in line for line in lines.values())


def test_a_node_that_advances_says_nothing_of_waits():
    assert not told([TRAINING], 600, lambda now: progress(steps=now // 10))
    assert not told([TRAINING], 600, lambda now: progress(steps=now // 100, step_time=100.0))
    assert not told([{"event": "looking"}], 600, lambda now: {"event": "download", "done": now})
    assert not told([{"event": "start"}, {"event": "state", "state": "observing"}], 600)


@pytest.mark.parametrize("style", [LogStyle.plain, LogStyle.console])
def test_the_line_comes_although_no_event_does(style, monkeypatch):
    has_line = threading.Event()

    class Output(io.StringIO):
        def write(self, text):
            if "devices are being checked" in text:
                has_line.set()
            return super().write(text)

    monkeypatch.setattr(console, "LOOK_EVERY", 0.01)
    clock = itertools.count(0, waits.FIRST_PAUSE)
    echo = ConsoleEcho(style, console=Console(file=Output(), force_terminal=True, width=200), clock=lambda: next(clock))
    echo.announce_waits("devices")
    try:
        assert has_line.wait(30)
    finally:
        echo.close()


def test_json_output_has_only_events(capsys):
    threads = threading.active_count()
    echo = ConsoleEcho(LogStyle.json)
    echo.announce_waits("devices")
    echo({"event": "looking"})
    assert (threading.active_count(), json.loads(capsys.readouterr().out)) == (threads, {"event": "looking"})
