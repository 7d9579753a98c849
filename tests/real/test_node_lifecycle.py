"""Nodes that join, crash, freeze, restart and leave in a small run of real processes on 127.0.0.1.

The tests share one endless run. Nodes ``a`` and ``b`` are never touched, and the others are killed, stopped and
restarted. Each test leaves the run as it found it, or with more nodes, so any test can run alone.
"""

import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from atoll.node.reporting.events import Event
from atoll.protocol.wire.address import Multiaddr, RunAddress
from atoll.protocol.wire.identity import load_identity

from ..stopping import stop
from ..support.slowness import is_within, scaled
from ..time_until_round import BUSY, inner_seconds
from . import leaks
from .harness import (
    LEAVE,
    START,
    Process,
    Swarm,
    common_round,
    disagreements,
    lies_at,
    place,
    signal_all,
    small_manifest,
    stop_tree,
    text_folder,
    until,
)

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

BACK = 60.0
"""Seconds within which a node that has started contributes again."""


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    """A bootstrap peer and the nodes a, b, c of a run that does not end."""
    folder = tmp_path_factory.mktemp("swarm")
    with place(folder) as here:
        found = Swarm(here, small_manifest(text_folder(folder / "text"), budget={"rounds": 100_000}), keep=128)
        for name in "abc":
            found.start(name)
        for name in "abc":
            found.nodes[name].wait_for("commit")
        yield found


def node(swarm: Swarm, name: str) -> Process:
    """The node of that name, started if it does not run."""
    if name not in swarm.nodes or swarm.nodes[name].code is not None:
        swarm.start(name)
    contributes(swarm, swarm.nodes[name])
    return swarm.nodes[name]


def contributes(swarm: Swarm, process: Process, seconds: float = BACK) -> Event:
    """Wait until a commit that ``a`` logs from now on has averaged something of this node; that commit."""
    a = swarm.nodes["a"]
    peer = process.wait_for("start")["peer"]
    before = len(a.all("commit"))

    def contributed() -> list[Event]:
        assert process.code is None, f"{process.name} ended\n{process.story()}"
        return [event for event in a.all("commit")[before:] if event["contributors"].get(peer, 0) > 0]

    try:
        return a.wait(f"a commit with a contribution of {process.name}", contributed, seconds)[0]
    except AssertionError as error:
        raise AssertionError(f"{error}\n{process.story()}") from None


def agree(swarm: Swarm) -> None:
    """Wait for a round after now that all running nodes have logged, and compare all that they ever logged; and compute
    the averages of their last commits again."""
    running = [process for process in swarm.nodes.values() if process.code is None]
    newest = max(process.round for process in running)
    until("a round that all have", lambda: common_round(running) > newest, BACK, state=swarm.story)
    assert disagreements([*swarm.nodes.values(), *swarm.past]) == []
    means = swarm.means(swarm.nodes["a"])
    assert means.wrong == []
    assert means.exact > 0
    assert means.near == 0


def next_commit(swarm: Swarm, since: float, without: str = "") -> float:
    """Wait for the first commit of ``a`` after ``since`` (whose roster lacks the peer ``without``), and hold it against
    the promised bound, (v + 1)·(D + 3T), and the inner steps that were due then; the seconds that it took."""
    survivor = swarm.nodes["a"]

    def found() -> list[Event]:
        return [e for e in survivor.all("commit") if e["t"] > since and without not in e["members"]]

    commit = survivor.wait("the next commit", found, 60)[0]
    # A round in flight may have been committed with it: the inner steps begin anew then.
    begins = max(e["t"] for e in [{"t": since}, *survivor.all("commit")] if e["t"] < commit["t"])
    logs = [node.poll() for node in swarm.nodes.values() if node.poll() and node.peer in commit["members"]]
    due = inner_seconds(logs, begins, swarm.manifest.round)
    assert due is not None, "nobody told its pace"
    bound = max(event["bound"] for event in survivor.all("seal") if event["t"] <= commit["t"])
    took, voids = commit["t"] - since, 0
    for start, end, inner in ((since, begins, 0.0), (begins, commit["t"], due)):
        voids = sum(start < event["t"] <= end for event in survivor.all("void"))
        assert end - start <= (voids + 1) * bound + inner + scaled(BUSY), survivor.story()
    # Every roster ended within its own bound, too: void, or with a commit of its round or of a later one.
    now = survivor.poll()[-1]["t"]
    commits = survivor.all("commit") + survivor.all("resync")
    for seal in survivor.all("seal"):
        ends = [e["t"] for e in survivor.all("void") if e["roster"] == seal["roster"]]
        ends += [e["t"] for e in commits if e["t"] >= seal["t"] and e["round"] >= seal["round"]]
        assert min(ends, default=now) - seal["t"] <= seal["bound"], f"{seal}\n{survivor.story()}"
    print(f"next commit after {took:.1f} s, {voids} void rosters, bound {bound:.1f} s, inner steps for {due:.1f} s")
    return took


def nothing_left(process: Process, pids: list[int], held: leaks.Sockets, seconds: float = 3.0) -> None:
    """None of these processes lives, and what they listened on is closed."""

    def left() -> list[str]:
        return [f"process {pid}" for pid in pids if leaks.alive(pid)] + held.still_open()

    until(f"the end of all that {process.name} was", lambda: not left(), seconds, state=lambda: str(left()))


def half_written(folder: Path) -> list[str]:
    """Temporary names in a state folder."""
    return [str(p) for p in folder.rglob("*") if any(part in p.name for part in (".tmp", ".part", ".new"))]


# ---------------------------------------------------------------------- a whole run


@pytest.mark.long
def test_commit_events_account_for_the_trainers_time(swarm: Swarm) -> None:
    a = node(swarm, "a")
    before = len(a.all("commit"))
    a.wait("three more commits", lambda: len(a.all("commit")) >= before + 3, BACK)
    first, last = a.all("commit")[before - 1], a.all("commit")[-1]
    spent = {name: last[name] - first[name] for name in ("trained", "held", "waited")}
    assert spent["trained"] > 0
    assert spent["held"] > 0, "without overlap trainers stand still from the freeze on"
    assert abs(sum(spent.values()) - (last["t"] - first["t"])) < 0.5, spent


# ---------------------------------------------------------------------- coming and going


@pytest.mark.long
def test_a_late_joiner_catches_up_and_contributes(swarm: Swarm) -> None:
    a = swarm.nodes["a"]
    a.wait("a few rounds", lambda: a.round >= 3)
    late = swarm.start("d")
    late.wait_for("start")
    contributes(swarm, late)
    # From the others' state, or, a few rounds behind only, by their commits and averages one by one.
    assert late.all("resync") or min(event["height"] for event in late.all("commit")) == 1
    assert late.digests()[0] == a.digests()[0], "and knew where the run began"
    agree(swarm)


def test_a_killed_node_leaves_nothing_and_the_others_go_on(swarm: Swarm) -> None:
    victim = node(swarm, "d")
    victim.next("state", state="training")
    pids, held = [victim.pid, *victim.below()], victim.note_sockets()
    assert len(pids) == 3
    assert len(held.found) >= 3
    peer, since = victim.peer, time.time()
    victim.signal(signal.SIGKILL)
    victim.ended(5)
    nothing_left(victim, pids, held)
    next_commit(swarm, since, without=peer)
    agree(swarm)


def test_a_killed_node_resumes_on_its_folder(swarm: Swarm) -> None:
    before = node(swarm, "d")
    before.wait("a checkpoint or commits to resume from", lambda: before.round > 0)
    before.signal(signal.SIGKILL)
    before.ended(5)
    known = before.round
    after = swarm.start("d")
    resumed = after.wait_for("resumed")
    assert after.peer == before.peer
    assert resumed["round"] >= known - 1, "what it had logged as committed is there"
    contributes(swarm, after)
    assert min(after.digests()) >= known - 1, "it never was at the beginning again"
    agree(swarm)
    # What the killed process left in the temporary folder was swept up by the next one.
    running = 1 + sum(process.code is None for process in swarm.nodes.values())
    assert len(list(swarm.here.temporary.iterdir())) == running


@pytest.mark.long
def test_a_killed_node_goes_on_with_the_steps_that_it_had_saved(swarm: Swarm) -> None:
    node(swarm, "d").signal(signal.SIGKILL)
    swarm.nodes["d"].ended(5)
    process = swarm.start("d", "--keep-every", "0.2")

    def saved_since_its_commit() -> bool:
        saved = [path.stat().st_mtime for path in process.state.rglob("progress.safetensors")]
        return max(saved, default=0.0) > process.all("commit")[-1]["t"]

    for _ in range(5):
        contributes(swarm, process)
        process.wait("steps saved in this round", saved_since_its_commit, BACK)
        process.signal(signal.SIGKILL)
        process.ended(5)
        known, process = process.round, swarm.start("d", "--keep-every", "0.2")
        if process.wait_for("resumed")["round"] == known:
            break  # else it was killed when it had a commit on its disk, and had not yet said so
    assert process.wait_for("restored")["round"] == known
    contributes(swarm, process)
    agree(swarm)


@pytest.mark.long
@pytest.mark.parametrize("daemon", [True, False], ids=["with p2pd", "without p2pd"])
def test_a_suspended_node_rejoins_when_it_is_resumed(swarm: Swarm, daemon: bool) -> None:
    a, victim = swarm.nodes["a"], node(swarm, "c")
    peer = victim.peer
    since = time.time()
    stopped = stop_tree(victim, but=[] if daemon else [victim.p2pd()])
    try:
        next_commit(swarm, since, without=peer)
        # Longer than T, so that it counts as dead and knows so itself.
        until("more than T", lambda: time.time() - since > 1.6 * swarm.manifest.round.silence, BACK)
        count = len(a.all("commit"))
        a.wait("two more rounds without it", lambda: len(a.all("commit")) >= count + 2, 60)
        assert all(peer not in event["members"] for event in a.all("commit")[count:])
    finally:
        signal_all(stopped, signal.SIGCONT)
    contributes(swarm, victim)
    assert any("held up" in event["message"] for event in victim.all("warning"))
    agree(swarm)


def test_a_killed_p2pd_is_started_again(swarm: Swarm) -> None:
    victim = node(swarm, "c")
    before = victim.p2pd()
    ports = {text for text in victim.note_sockets().found.values() if "tcp" in text}
    os.kill(before, signal.SIGKILL)

    def again() -> int:
        return next((p for p, c in victim.below().items() if "p2pd" in c.partition(" ")[0] and p != before), 0)

    victim.wait("another p2pd", again, 15)
    contributes(swarm, victim)
    assert {text for text in victim.note_sockets().found.values() if "tcp" in text} == ports
    assert victim.code is None
    agree(swarm)


@pytest.mark.long
def test_a_killed_trainer_is_started_again(swarm: Swarm) -> None:
    victim = node(swarm, "c")
    before = victim.trainer()
    os.kill(before, signal.SIGKILL)
    assert victim.next("trainer")["pid"] != before
    contributes(swarm, victim)
    assert any("SIGKILL" in event["message"] for event in victim.all("warning"))
    agree(swarm)


@pytest.mark.long
def test_a_node_whose_trainer_cannot_be_started_again_waits_and_says_so(swarm: Swarm) -> None:
    data = text_folder(swarm.here.folder / "text-of-g")
    victim = swarm.start("g", "--data", str(data))
    contributes(swarm, victim)
    shutil.rmtree(data)
    os.kill(victim.trainer(), signal.SIGKILL)
    victim.wait_for("rest", 2 * START, state="blocked")
    cause = "this node cannot take part yet: the trainer was started 2 times in a row and failed again:"
    assert any(event["message"].startswith(cause) for event in victim.all("warning")), victim.story()
    text_folder(data)
    contributes(swarm, victim)
    victim.signal(signal.SIGTERM)
    assert victim.ended(LEAVE) == 0
    agree(swarm)


@pytest.mark.long
def test_the_run_continues_without_its_bootstrap_peer_and_reconnects_to_it(swarm: Swarm) -> None:
    a, other = swarm.nodes["a"], node(swarm, "d")
    other.wait("peers on disk", lambda: (other.state / "peers").exists())
    pids, held = [swarm.bootstrap.pid, *swarm.bootstrap.below()], swarm.bootstrap.note_sockets()
    address, since = swarm.address, time.time()
    try:
        swarm.bootstrap.signal(signal.SIGKILL)
        swarm.bootstrap.ended(5)
        nothing_left(swarm.bootstrap, pids, held)
        next_commit(swarm, since)
        count = len(a.all("commit"))
        a.wait("three rounds without it", lambda: len(a.all("commit")) >= count + 3)
        # Who has been there before needs it as little.
        other.signal(signal.SIGKILL)
        other.ended(5)
        contributes(swarm, swarm.start("d"))
    finally:
        swarm.start_bootstrap()
    assert swarm.address == address, "on its folder it has the same identity and port"
    contributes(swarm, swarm.start("e"))
    agree(swarm)


# ---------------------------------------------------------------------- leaving


def leaves(swarm: Swarm, process: Process, number: int, before: set[Path]) -> None:
    """Signal a process, and see that it ends in time, as documented, and leaves nothing."""
    pids, held = [process.pid, *process.below()], process.note_sockets()
    began = time.monotonic()
    process.signal(number)
    left(swarm, process, began, pids, held, before, number)


def left(
    swarm: Swarm, process: Process, began: float, pids: list[int], held: leaks.Sockets, before: set[Path], number: int
) -> None:
    code = process.ended(LEAVE)
    took = time.monotonic() - began
    expected = 0 if number == signal.SIGTERM else 130
    assert code == expected, process.story()
    assert all(event["code"] == expected for event in process.all("exit"))
    assert is_within(took, LEAVE)
    nothing_left(process, pids, held, 1.0)
    assert set(swarm.here.temporary.iterdir()) <= before
    assert half_written(process.state) == []
    assert process.err.read_text() == ""
    print(f"{process.name} left after {took:.1f} s")


def others(swarm: Swarm, process: Process) -> set[Path]:
    """The sockets' folders of all others."""
    texts = process.note_sockets().found.values()
    own = {text.split()[1].rsplit("/", 1)[0] for text in texts if text.startswith("unix")}
    return {path for path in swarm.here.temporary.iterdir() if str(path) not in own}


def new_node(swarm: Swarm, name: str) -> Process:
    """Start a node for a cold test, in place of the fork that an earlier test may have left running."""
    if name in swarm.nodes:
        swarm.nodes[name].signal(signal.SIGTERM)
        swarm.nodes[name].ended(LEAVE)
    return node(swarm, name)


@pytest.mark.cold
def test_sigint_while_training_shuts_the_node_down_cleanly(swarm: Swarm) -> None:
    victim = new_node(swarm, "d")
    assert "libtorch" not in Path(f"/proc/{victim.pid}/maps").read_text(), "it is a fork"
    before, since = others(swarm, victim), time.time()
    victim.next("state", state="training")
    leaves(swarm, victim, signal.SIGINT, before)
    assert victim.all("exit", code=130)
    next_commit(swarm, since, without=victim.peer)
    agree(swarm)


@pytest.mark.long
@pytest.mark.cold
def test_sigterm_while_averaging_shuts_the_node_down_cleanly(swarm: Swarm) -> None:
    victim = new_node(swarm, "d")
    before = others(swarm, victim)
    pids, held = [victim.pid, *victim.below()], victim.note_sockets()
    # Stopped between seal and commit, it finds the signal when it goes on, in the very middle of the round.
    for _ in range(20):
        victim.next("seal")
        stop(victim.pid)
        events = [event["event"] for event in victim.poll() if event["event"] in ("seal", "commit", "void")]
        if events[-1] == "seal":
            break
        victim.signal(signal.SIGCONT)
    else:
        pytest.fail("could not stop it within a round")
    since, began = time.time(), time.monotonic()
    victim.signal(signal.SIGTERM)
    victim.signal(signal.SIGCONT)
    left(swarm, victim, began, pids, held, before, signal.SIGTERM)
    next_commit(swarm, since, without=victim.peer)
    agree(swarm)


@pytest.mark.long
@pytest.mark.cold
def test_repeated_signals_do_not_break_the_shutdown(swarm: Swarm) -> None:
    """Whoever presses Ctrl-C again, because leaving takes a second or two, must not break the leaving."""
    victim = new_node(swarm, "d")
    before = others(swarm, victim)
    pids, held = [victim.pid, *victim.below()], victim.note_sockets()
    began = time.monotonic()
    victim.signal(signal.SIGINT)
    victim.wait_for("state", LEAVE, state="leaving")
    while victim.code is None and time.monotonic() - began < scaled(LEAVE):
        victim.signal(signal.SIGINT)
        victim.signal(signal.SIGTERM)
        victim.poll()
        time.sleep(0.05)  # the rhythm of the keys, not a synchronisation
    left(swarm, victim, began, pids, held, before, signal.SIGINT)


@pytest.mark.long
def test_a_node_shuts_down_although_its_trainer_hangs(swarm: Swarm) -> None:
    """It is asked for its parameters once more, and does not answer."""
    victim = node(swarm, "d")
    before = others(swarm, victim)
    victim.next("commit")
    victim.wait("inner steps", lambda: (victim.last("progress") or {}).get("state") == "training")
    stop(victim.trainer())
    leaves(swarm, victim, signal.SIGINT, before)
    assert any("was still busy" in event["message"] for event in victim.all("warning"))


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("when", "number"),
    [("starting", signal.SIGINT), ("looking for the run", signal.SIGTERM)],
    ids=["starting", "looking"],
)
@pytest.mark.cold
def test_a_signal_while_joining_shuts_the_node_down_cleanly(swarm: Swarm, when: str, number: int) -> None:
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # bound and not listening: whoever dials is refused
        before = set(swarm.here.temporary.iterdir())
        address = swarm.address
        if when == "looking for the run":
            peer = load_identity(swarm.here.folder / "bootstrap" / "identity.key").peer_id
            dead = Multiaddr("ip4", "127.0.0.1", nobody.getsockname()[1], ("tcp",), None, peer)
            address = str(RunAddress(swarm.manifest.run_id, [str(dead)]))
        name = f"f-{when.split()[0]}"
        state = swarm.here.folder / name
        process = Process(
            swarm.here,
            name,
            [
                "node",
                address,
                "--state",
                str(state),
                "--listen",
                "/ip4/127.0.0.1/tcp/0",
                "--log",
                "quiet",
                *lies_at(swarm.manifest),
            ],
            state,
        )
        if when == "starting":
            process.wait_for("state", state="starting")
            process.wait(
                "its trainer", lambda: any("atoll.node.islands.trainer.child" in c for c in process.below().values())
            )
        else:
            process.wait("its p2pd", lambda: any("p2pd" in c.partition(" ")[0] for c in process.below().values()))
        leaves(swarm, process, number, before)
