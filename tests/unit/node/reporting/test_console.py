"""A node's events in words, and the table of a run's peers."""

import json
import os
import pty
import subprocess
import sys
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from atoll.cli.output.status import BEGINS, CROWDED, _local_lines
from atoll.node.lookup.snapshot import Snapshot
from atoll.node.reporting.console import PROGRESS_EVERY, ConsoleEcho, LogStyle
from atoll.node.reporting.event_lines import (
    _LINES,
    _LINES_WITH_STEP,
    ALONE,
    BELOW_QUORUM,
    describe,
    describe_progress,
    describe_use,
)
from atoll.protocol.base.event_log import missing
from atoll.protocol.wire.anchor import Anchor
from atoll.protocol.wire.messages import GENESIS, Head

from .snapshots import MISSING, OTHER, PEER, lines, snapshot, told


def test_addresses_are_printed_as_they_are(capsys: pytest.CaptureFixture[str]) -> None:
    """Some of their parts are names of emoji."""
    address = "/ip6/2a01:4f8:c0c:100::1/tcp/31330"
    ConsoleEcho(LogStyle.console)({"t": 0.0, "event": "warning", "message": address})
    assert address in capsys.readouterr().out


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize("error", [False, True])
def test_a_command_outlives_its_reader(error: bool) -> None:
    """``atoll swarm | tee log``: Ctrl-C ends tee first, and rich then ended the swarm before it had left in order."""
    script = (
        "import os, sys\nfrom atoll.node.reporting.terminal import PipeSafeConsole\n"
        f"console = PipeSafeConsole(stderr={error})\nsys.stdin.read()\n"
        "for _ in range(3): console.print('x' * 9999)\nos._exit(130)"
    )
    stream = {"stderr" if error else "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, **stream) as process:  # type: ignore[call-overload]
        reader = process.stderr if error else process.stdout
        reader.close()
        process.stdin.close()
        assert process.wait(30) == 130


@pytest.mark.parametrize("kind", [*_LINES, *_LINES_WITH_STEP, "new kind"])
def test_events_with_missing_fields_can_be_described(kind: str) -> None:
    text = describe({"event": kind})
    assert text is None or "\n" not in text
    assert describe_progress({"event": "progress", "loss": None})
    assert describe_use({"event": "progress", "trained": None, "held": 1, "waited": 0}) == ""
    assert describe_use({"event": "progress", "trained": 0.0, "held": 0.0, "waited": 0.0}) == ""


def test_steps_in_vain_are_shown_where_there_are_any() -> None:
    assert "100 tokens/s, 7 steps skipped (gradient not finite), out" in describe_progress(
        {"tokens_per_s": 100, "skipped": 7}
    )
    assert "skipped" not in describe_progress({"tokens_per_s": 100, "skipped": 0})


def test_what_a_trainers_time_went_into() -> None:
    text = describe_use({"event": "progress", "trained": 60.0, "held": 30.0, "waited": 10.0})
    assert text == "of 100 s: 60 % training, 30 % paused for rounds, 10 % without samples"


def test_what_to_open_is_said_to_who_cannot_be_reached() -> None:
    event = {"event": "reachable", "reachable": False, "ports": [41733], "seen": ["203.0.113.7"], "answers": 3}
    text = str(describe(event))
    assert "3 tried and failed at 203.0.113.7, TCP port 41733" in text
    assert "forward it in the router" in text
    assert "failed" not in str(describe(event | {"reachable": True}))
    proxied = str(describe(event | {"proxied": True}))
    assert "behind a proxy" in proxied
    assert "port" not in proxied


def test_the_drift_comes_with_its_scale() -> None:
    line = describe({"event": "metrics", "outer_step": 3, "values": {"drift_from_base": 0.1, "score": 2.0}})
    assert line.endswith("drift_from_base 0.1 (0 is unchanged, above 0.5 is high), score 2")


def test_a_lone_commit_is_said_to_be_one() -> None:
    event = {"event": "commit", "round": 3, "outer_step": 2, "members": [PEER], "seconds": 0.5, "lone": True}
    for took_part in (True, False):
        text = str(describe(event | {"took_part": took_part}))
        assert "alone, nobody else took part: such rounds are discarded" in text
    assert "alone" not in str(describe(event | {"lone": False}))
    assert "alone" in str(describe(event | {"averaged": False}))


def test_a_run_below_its_quorum_is_said_to_be_that_and_what_it_means() -> None:
    assert describe(MISSING) == f"now training: {MISSING['reason']}; {BELOW_QUORUM}"
    assert describe({"event": "state", "state": "waiting", "reason": "for a round"}) == "now waiting: for a round"


def test_a_nodes_progress_says_so_as_long_as_it_is_true() -> None:
    def said_after(*events: dict) -> str:
        progress = {"event": "progress", "state": "training", "outer_step": 3}
        mixed = [progress, *(shown for event in events for shown in (event, progress))]
        return lines(((PROGRESS_EVERY * number, event) for number, event in enumerate(mixed, 1)), width=300)[-1]

    lone = {"event": "commit", "round": 3, "outer_step": 2, "members": [PEER], "lone": True}
    assert "single node" not in said_after()
    assert str(MISSING["reason"]) not in said_after()
    assert said_after(MISSING).endswith(f"training; {missing(1, 2)}")
    assert str(MISSING["reason"]) not in said_after(MISSING, {"event": "state", "state": "training"})
    assert said_after(lone).endswith("training; the last round was made by a single node")
    assert "single node" not in said_after(lone, lone | {"members": [PEER, OTHER], "lone": False})


def test_the_state_folder_says_both() -> None:
    lone = {"event": "commit", "t": 1.0, "round": 3, "outer_step": 2, "members": [PEER], "lone": True}
    text = "\n".join(_local_lines({"state": MISSING | {"t": 1.0}, "commit": lone}, 2.0))
    assert f"{MISSING['reason']}; {BELOW_QUORUM}" in text
    assert ALONE in text


def test_what_going_over_to_another_chain_has_cost() -> None:
    event = {
        "event": "resync",
        "round": 9,
        "outer_step": 7,
        "lost_commits": 2,
        "lost_averaged": 5120,
        "lost_tokens": 300,
    }
    assert describe(event) == (
        "outer step 7: continues from the model of the others; "
        "lost: 2 rounds that the others do not have, with 5,120 of this "
        "node's tokens and 300 tokens that this node had not contributed yet"
    )
    assert "2 or more rounds" in str(describe(event | {"lost_more": True}))
    plain = {"event": "resync", "round": 9, "outer_step": 7}
    assert describe(plain, 24) == "outer step 7/24: caught up with the others"
    assert str(describe(plain | {"lost_more": True})).endswith("others; lost: rounds that the others do not have")
    assert describe(plain | {"left_round": 0}, 24) == "outer step 7/24: fetched the state of the others"


def test_a_commit_that_was_caught_up_with_is_not_told_as_the_nodes_own() -> None:
    event = {"event": "commit", "round": 3, "outer_step": 2, "members": [PEER, OTHER], "seconds": 0.5, "averaged": True}
    own = str(describe(event | {"took_part": True}, 24))
    assert own == "round 3: committed outer step 2/24 with 2 members in 0.5 s"
    assert describe(event) == own.replace("/24", ""), "logs of older nodes"
    late = str(describe(event | {"took_part": False}, 24))
    assert late == "round 3: caught up with outer step 2/24, averaged by 2 members without this node"


def test_a_round_of_samples_alone_is_no_outer_step() -> None:
    event = {"event": "commit", "round": 1, "outer_step": 0, "members": [PEER, OTHER], "averaged": False}
    assert describe(event) == "round 1: hands out samples to 2 members, no outer step"
    later = event | {"round": 9, "outer_step": 7, "members": [PEER], "took_part": False}
    assert describe(later, 24) == "round 9: hands out samples to 1 member, no outer step (caught up)"


def test_what_is_in_the_way_of_the_run_in_words() -> None:
    looking = {"event": "looking", "run": "ab" * 32, "at": ["/ip4/127.0.0.1/tcp/9/p2p/" + PEER]}
    assert describe(looking) == f"looking for run ababababab at /ip4/127.0.0.1/tcp/9/p2p/{PEER}"
    reasons = {f"peer {i}": f"/ip4/127.0.0.1/tcp/{i}: connection refused" for i in range(6)}
    text = str(describe({"event": "unreached", "reasons": reasons}))
    assert "/ip4/127.0.0.1/tcp/0: connection refused; " in text
    assert text.endswith("and 2 more")
    assert describe({"event": "unreached", "reasons": {}}) == "the run answers"


def test_progress_tells_how_far_the_run_is() -> None:
    start = {"event": "start", "peer": PEER, "rounds": 24}
    assert "12.5 % done: training" in lines_of(start, {"event": "progress", "state": "training", "outer_step": 3})[-1]


def test_plain_style_prints_progress_now_and_then() -> None:
    progress = [(second, {"event": "progress", "state": "training", "steps": second}) for second in range(25)]
    shown = lines([*progress, (24, {"event": "warning", "message": "the disk [bold]is[/] slow"})], width=200)
    assert len(shown) == 25 // PROGRESS_EVERY + 2
    assert "the disk [bold]is[/] slow" in shown[-1]


def test_json_style_prints_the_events_and_quiet_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    event: dict[str, Any] = {"t": 1.0, "event": "state", "peer": "p", "state": "training"}
    ConsoleEcho(LogStyle.json)(event)
    ConsoleEcho(LogStyle.quiet)(event)
    assert json.loads(capsys.readouterr().out) == event


NODE = """
import sys, time
from atoll.node.reporting.console import ConsoleEcho
from atoll.node.runtime.options import LogStyle
echo = ConsoleEcho(LogStyle(sys.argv[1]))
sys.stdin.readline()
for number in range(3):
    echo({"t": 0, "event": "warning", "message": f"message {number}"})
    echo({"t": 0, "event": "progress", "loss": 1.0})
echo.close()
print("all said", file=sys.stderr)
sys.exit(42)
"""


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("style", ["auto", "plain", "json"])
@pytest.mark.parametrize("where", ["pipe", "terminal", "full disk"])
def test_a_node_goes_on_when_nobody_can_read_what_it_prints(style: str, where: str) -> None:
    """``atoll node … | tee log`` and Ctrl-C, which ends tee first; a closed window; a log file on a full disk."""
    if where == "full disk" and not os.path.exists("/dev/full"):
        pytest.skip("there is no /dev/full")
    read, write = os.pipe() if where == "pipe" else pty.openpty() if where == "terminal" else (-1, -1)
    if where == "full disk":
        write = os.open("/dev/full", os.O_WRONLY)
    node = subprocess.Popen(
        [sys.executable, "-c", NODE, style], stdin=subprocess.PIPE, stdout=write, stderr=subprocess.PIPE, text=True
    )
    os.close(write)
    if read >= 0:
        os.close(read)
    _, said = node.communicate("go\n", timeout=60)
    assert (node.returncode, said) == (42, "all said\n")


def test_status_shows_the_best_head_and_who_has_it() -> None:
    text, _ = told(snapshot(), is_verbose=True, width=160)
    for word in (
        "1 node, 1 of them training",
        "07070707",
        "outer step 4",
        "reef",
        "50 ms",
        "4,500",
        "3 s ago",
        "serving",
    ):
        assert word in text, word


def test_status_in_a_narrow_terminal_cuts_nothing_short() -> None:
    shown = snapshot()
    longest = msgspec.structs.replace(shown.records[0], name="n" * 32, state="averaging", version="0.1.0")
    for name, width, there in (("reef", 80, "seen"), ("n" * 32, 80, "commit"), ("n" * 32, 160, "version")):
        records = (msgspec.structs.replace(longest, name=name), shown.records[1])
        text, _ = told(replace(shown, records=records), is_verbose=True, width=width)
        header, first, *_ = text.splitlines()[-3:]
        assert there in header
        assert first.split()[:5] == [name, f"…{PEER[-6:]}", "averaging", "4", "07070707"]


def test_status_counts_whom_it_has_heard_lately() -> None:
    shown = snapshot()
    assert "1 node, 1 of them training" in told(shown, 103.0)[0]
    assert "0 nodes, 0 of them training" in told(shown, 130.0)[0]
    assert "9,000 tokens averaged together" in told(shown, is_verbose=True)[0]
    alone = msgspec.structs.replace(shown.records[0], head=Head(bytes([7] * 32), 5, 0, 6, 4))
    assert "tokens averaged" not in told(replace(shown, records=(alone,)), is_verbose=True)[0], (
        "commits of one peer weigh nothing"
    )


def test_status_says_that_the_run_is_below_its_quorum() -> None:
    shown = replace(snapshot(), quorum=2)
    text, found = told(shown)
    assert f"{missing(1, 2)}: {BELOW_QUORUM}" in text
    assert (found["quorum"], found["live"], found["below_quorum"]) == (2, 1, True)
    new = tuple(msgspec.structs.replace(record, head=GENESIS) for record in shown.records)
    assert f"{missing(1, 2)}: {BEGINS}" in told(replace(shown, records=new))[0]
    second = msgspec.structs.replace(shown.records[0], peer="other", state="waiting")
    for state, live in (("waiting", 2), ("averaging", 2), ("joining", 1), ("leaving", 1), ("observing", 1)):
        records = (*shown.records, msgspec.structs.replace(second, state=state))
        text, found = told(replace(shown, records=records))
        assert (found["live"], found["below_quorum"], "a round needs" in text) == (live, live < 2, live < 2), state
    # Nobody else can be in a roster.
    assert told(replace(shown, admitted=frozenset({OTHER})))[1]["live"] == 0
    assert told(replace(shown, admitted=frozenset({PEER})))[1]["live"] == 1
    # Whoever has not renewed its record is gone.
    assert told(replace(shown, records=(*shown.records, second)), 130.0)[1]["live"] == 0
    # At the end of the run, and where nobody gives the manifest, nothing of the kind is said.
    for other, below in ((replace(shown, over=True), False), (snapshot(), None)):
        text, found = told(other)
        assert "a round needs" not in text
        assert found["below_quorum"] is below


def test_status_says_that_more_peers_train_than_the_run_is_made_for() -> None:
    shown = snapshot()
    shown = replace(
        shown, records=(*shown.records, msgspec.structs.replace(shown.records[0], peer="other")), capacity=1
    )
    text, found = told(shown)
    assert f"2 nodes train in a run sized for 1: {CROWDED}" in text
    assert found["capacity"] == 1
    for other in (replace(shown, capacity=2), replace(shown, capacity=None), replace(shown, over=True)):
        assert CROWDED not in told(other)[0]


def test_status_says_that_the_head_is_of_one_peer_alone() -> None:
    for lone, words in ((1, "the last round was"), (3, "the last 3 rounds were")):
        text, found = told(replace(snapshot(), quorum=1, lone=lone))
        assert f"{words} made by a single node: {ALONE}" in text
        assert found["lone_commits"] == lone
    for unknown in (0, None):
        text, found = told(replace(snapshot(), quorum=1, lone=unknown))
        assert "single node" not in text
        assert found["lone_commits"] is unknown


def test_who_has_left_is_no_node_of_the_run_any_more() -> None:
    shown = snapshot()
    gone = msgspec.structs.replace(shown.records[0], state="leaving", name="gone")
    text, _ = told(Snapshot(shown.address, (*shown.records, gone), 0), width=160)
    assert "1 node, 1 of them training" in text
    assert "gone" in text


def test_status_shows_the_anchor_and_who_says_to_have_it() -> None:
    shown = snapshot()
    anchor = Anchor(bytes(32), 17, shown.best)
    records = [msgspec.structs.replace(shown.records[0], anchor=b"sealed", anchored=True), *shown.records[1:]]
    # One that holds an older anchor does not count.
    records.append(msgspec.structs.replace(shown.records[0], anchor=b"older", anchored=True))
    anchored = Snapshot(shown.address, tuple(records), 0, anchor, b"sealed")
    text, found = told(anchored, is_verbose=True, width=160)
    assert "has signed the history up to outer step 4, and 1 of 2 nodes and servers follow it" in text
    assert found["anchor"] == {"number": 17, "head": found["best"]}
    assert [peer["anchored"] for peer in found["peers"]] == [True, False, False]


@pytest.mark.parametrize(
    ("held", "words"), [(True, "is in this node's history"), (False, "is not in this node's history")]
)
def test_an_anchor_in_words(held: bool, words: str) -> None:
    event = {"event": "anchor", "number": 17, "commit": "ab" * 32, "round": 6, "height": 5, "held": held}
    assert words in str(describe(event))


def test_status_as_json() -> None:
    _, found = told(snapshot())
    assert found["best"]["outer_step"] == 4
    assert found["anchor"] is None
    assert [peer["behind"] for peer in found["peers"]] == [0, 5]
    assert found["refused"] == 1
    assert found["peers"][0]["age"] == 3.0


def lines_of(*events: dict) -> list[str]:
    """Return what a plain console prints for events that are ten minutes apart."""
    return lines(((600.0 * number, event) for number, event in enumerate(events, 1)), width=300)


def test_a_round_gets_one_line() -> None:
    one_round = [
        {"event": "state", "state": "training"},
        {"event": "state", "state": "waiting", "reason": "for a round"},
        {"event": "seal", "round": 2, "members": [PEER]},
        {"event": "state", "state": "averaging"},
        {"event": "refused", "from": PEER, "fault": "slow", "reason": "its part 0+29 has stalled"},
        {"event": "commit", "round": 2, "outer_step": 1, "members": [PEER]},
    ]
    shown = lines_of(*one_round, *one_round, MISSING, one_round[0])
    assert [line.split(":")[0] for line in shown] == ["now training", *["outer step 1"] * 2, *["now training"] * 2]


def test_every_abort_gives_its_reason() -> None:
    shown = lines_of(*[{"event": "void", "round": 2, "reason": "it timed out"}] * 3)
    assert ["aborted (it timed out)" in line for line in shown] == [True, True, True]
    assert ["in a row" in line for line in shown] == [False, False, True]


def test_a_paused_node_is_silent_and_promises_no_work_that_it_lacks() -> None:
    freed = {"event": "rest", "state": "paused", "reason": "a game", "step": "freed"}
    progress = {"event": "progress", "state": "training", "outer_step": 3}
    assert lines_of(freed | {"has_work": False}, progress, {"event": "link", "behind": True}) == ["the device is free"]
    assert "last work" in lines_of(freed | {"has_work": True})[0]


def test_a_link_keeps_up_again_only_once_the_node_is_in_a_round() -> None:
    commit, fine = {"event": "commit", "round": 2, "outer_step": 1}, {"event": "link"}
    behind = [{"event": "link", "behind": True}, commit | {"took_part": False}, fine]
    assert "keeps up" not in lines_of(*behind)[-1]
    assert "keeps up" in lines_of(*behind, commit, fine)[-1]


def test_a_link_does_not_keep_up_again_while_it_lacks_the_needed_rate() -> None:
    slow = {"event": "link", "slow": True, "share": 0.2, "upload": 15_800, "needed_upload": 67_000}
    in_a_new_phase = {"event": "link", "upload": 15_800, "needed_upload": 17_800}
    assert lines_of(slow, in_a_new_phase) == lines_of(slow)
    assert "keeps up" in lines_of(slow, in_a_new_phase, in_a_new_phase | {"upload": 90_000})[-1]


def test_a_node_that_follows_a_change_does_not_say_that_it_leaves() -> None:
    (line,) = lines_of({"event": "state", "state": "leaving"}, {"event": "phase", "phase": 1, "outer_step": 3})
    assert "has changed the run" in line
