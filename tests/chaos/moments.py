"""What a death costs a real swarm, by role and phase: ``python -m tests.chaos.moments --repeat 3``.

Four nodes that reduce and one that accepts no connections, so has nothing to reduce, on 127.0.0.1. One after another
the coordinator of a round, a reducer, and a member that is neither is killed, or stopped, at a moment of its own choice
(:mod:`.mortal`). Each time the others must commit within the protocol's bound, (v + 1)·(D + 3T); who was killed leaves
nothing, returns on its folder and takes part again, as does who was stopped. At the end there is one state everywhere,
and the kept commits are judged as those of the other chaos runs, their averages computed again.

Printed is how long the first of the others, and the last, took to the next commit, against that bound and, in the
median, against twice a round without faults, plus T. Exit code 1 when a promise was broken. ``tests.kills`` does the
same in a simulated swarm, where only the protocol takes time.
"""

import argparse
import contextlib
import json
import os
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
from bench.support.options import output

from atoll.node.reporting.events import Event
from atoll.node.runtime.contribution_log import FOLDER, SUFFIX
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer

from ..real import leaks
from ..real.harness import (
    LOOPBACK,
    MODEL,
    Place,
    Process,
    Swarm,
    common_round,
    lies_at,
    place,
    signal_all,
    small_manifest,
    text_folder,
    until,
)
from ..recomputed_averages import Means
from . import judge
from .field import LEAVE, ROSTERS, Life, Slot, Strike
from .mortal import KILL, ORDER, PHASES, ROLES, STOP, Order, Struck

REDUCING = "a", "b", "c", "d"
CLIENT = "e"
"""The node that accepts no connections: the member that is neither coordinator nor reducer."""
BEGIN = 300.0
"""Seconds within which everyone must have contributed at first, or again."""
MEET = 120.0
"""Seconds within which somebody must be where an order says: rounds follow one another every second or two, and after
every eighth a checkpoint is exported."""
NEXT = 90.0
"""Seconds after which no commit is waited for any more; the bound is much less."""
GONE = 3.0
"""Seconds within which all that a killed node was must have ended."""
STEPS = 30
"""H: rounds follow one another within a second where nothing else runs."""
CALM = 8
"""Rounds without faults that are measured first."""


@dataclass(frozen=True)
class Case:
    """Who is struck, in which phase of a round, and how."""

    role: str
    phase: str
    how: str

    def __str__(self) -> str:
        return f"{self.how} {self.role} {self.phase}"


def cases(
    roles: Sequence[str] = ROLES, phases: Sequence[str] = PHASES, hows: Sequence[str] = (KILL, STOP)
) -> list[Case]:
    """All of them; no role twice in a row, so that the only plain member can come back meanwhile."""
    return [Case(role, phase, how) for how in hows for phase in phases for role in roles]


@dataclass(frozen=True)
class Death:
    """What one of them cost."""

    case: Case
    victim: str
    round: int
    rest: int
    """Peers that were left."""
    first: float
    """Seconds until the first of them had the next commit; inner steps still to be done then are left out …"""
    last: float
    """… and the last."""
    void: int
    bound: float
    """(v + 1)·(D + 3T), seconds."""


@dataclass(frozen=True)
class Quiet:
    """Rounds without faults, in the median: seconds from the freeze to the steps after it, and of inner steps."""

    round: float
    inner: float


@dataclass
class Moments:
    """The swarm, and what happens to it. ``folder`` of the place is where everything lies."""

    here: Place
    manifest: Manifest
    say: Callable[[str], None]
    slots: list[Slot] = field(default_factory=list)
    strikes: list[Strike] = field(default_factory=list)
    deaths: list[Death] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    back: dict[str, float] = field(default_factory=dict)
    """Since when each node is there, or there again."""
    parts: dict[str, list[int]] = field(default_factory=dict)
    """The processes of each node, itself first, as they were when it last had begun to take part."""
    _kept: float = 0.0

    def __post_init__(self) -> None:
        self.orders = self.here.folder / "orders"
        self.orders.mkdir(parents=True)
        self.swarm = Swarm(self.here, self.manifest, keep=ROSTERS)
        for number, name in enumerate([*REDUCING, CLIENT]):
            slot = Slot(name, number + 1, self.here.folder / name)
            self.slots.append(slot)
            self.start(slot)

    def start(self, slot: Slot) -> None:
        """Start a node, or start it again on its folder."""
        role = ["--client"] if slot.name == CLIENT else ["--listen", LOOPBACK]
        arguments = [
            "node",
            self.swarm.address,
            "--state",
            str(slot.folder),
            "--name",
            slot.name,
            "--device",
            "cpu",
            "--threads",
            "1",
            "--log",
            "quiet",
            "--keep-contributions",
            str(self.swarm.keep),
            *lies_at(self.manifest),
            *role,
        ]
        self.back[slot.name] = time.time()
        slot.lives.append(
            Life(
                Process(
                    self.here,
                    f"{slot.name}-{len(slot.lives)}",
                    arguments,
                    slot.folder,
                    module=("tests.chaos.mortal", str(self.orders), slot.name),
                )
            )
        )

    # Looking

    def story(self) -> str:
        return "\n".join(slot.life.process.story() for slot in self.slots)

    def wait(self, what: str, condition: Callable[[], Any], seconds: float, but: str = "") -> Any:
        """Wait for something, with every node but that one alive; commit files are kept meanwhile."""

        def alive() -> Any:
            self.keep()
            for slot in self.slots:
                slot.life.process.poll()
                if slot.name != but and slot.up and slot.life.process.code is not None:
                    raise AssertionError(f"{slot.name} ended by itself before: {what}\n{slot.life.process.story()}")
            return condition()

        return until(what, alive, seconds, state=self.story)

    def keep(self) -> None:
        if time.monotonic() - self._kept > 1:
            keep(self.slots, self.here.folder)
            self._kept = time.monotonic()

    def made(self) -> dict[str, Event]:
        """The commits that averaged something, by id, as the first of all nodes told them: who catches up tells them
        again, later."""
        found: dict[str, Event] = {}
        for slot in self.slots:
            for life in slot.lives:
                for event in _commits(life):
                    if event["id"] not in found or event["t"] < found[event["id"]]["t"]:
                        found[event["id"]] = event
        return found

    def inside(self) -> list[Slot]:
        """Who has contributed to a commit since it is there."""
        made, found = self.made().values(), []
        for slot in self.slots:
            events, since = slot.life.process.events, self.back[slot.name]
            if (
                slot.up
                and not slot.busy
                and events
                and any(event["t"] > since and event["contributors"].get(events[0]["peer"]) for event in made)
            ):
                found.append(slot)
        return found

    def everyone_inside(self) -> bool:
        return len(self.inside()) == len(self.slots)

    def quiet(self) -> Quiet:
        """Watch rounds without faults."""
        watched = self.slots[0].life
        before = len(_commits(watched))
        self.wait(f"{CALM} rounds without faults", lambda: len(_commits(watched)) > before + CALM, NEXT)
        found = _commits(watched)[before:]
        held = statistics.median(b["held"] - a["held"] for a, b in pairwise(found))
        return Quiet(held, statistics.median(b["t"] - a["t"] for a, b in pairwise(found)) - held)

    # Striking

    def strike(self, case: Case, quiet: Quiet) -> None:
        """One death: from the order to the victim's return, which the next one does not wait for."""

        def ready() -> bool:
            names = {slot.name for slot in self.inside()}
            return len(names) >= len(self.slots) - 1 and (case.role != "member" or CLIENT in names)

        self.wait(f"all nodes but one, to {case}", ready, BEGIN)
        rest = self.inside()
        for slot in rest:
            self._note(slot)
        struck = self._order(case, {slot.name: self.parts[slot.name][1:] for slot in rest}, len(self.strikes))
        victim = next(slot for slot in self.slots if slot.name == struck.name)
        process, rest = victim.life.process, [slot for slot in rest if slot is not victim]
        victim.busy = case.how
        strike = Strike(len(self.strikes), case.how, victim.name, struck.t, process.peer)
        self.strikes.append(strike)
        if case.how == KILL:
            self._ends(victim, struck.t)
        try:
            death = self._next_commit(case, struck, rest, quiet)
        finally:
            if case.how == STOP:
                signal_all(self.parts[victim.name], signal.SIGCONT)
        self.deaths.append(death)
        self.say(row(death))
        strike.until = time.time()
        victim.busy = ""
        if case.how == KILL:
            self.start(victim)
        else:
            victim.life.stopped.append((struck.t, strike.until))
            self.back[victim.name] = strike.until

    def _note(self, slot: Slot) -> None:
        """Take down what a node is made of, once for each of its processes."""
        process = slot.life.process
        if self.parts.get(slot.name, [0])[0] != process.pid:
            self.parts[slot.name] = [process.pid, *process.below()]
            held = process.note_sockets()
            if len(self.parts[slot.name]) < 3 or len(held.found) < 2:
                self.wrong.append(f"of {slot.name} only {self.parts[slot.name]} and {held} were found")

    def _order(self, case: Case, children: dict[str, list[int]], number: int) -> Struck:
        order = Order(number, case.role, case.phase, case.how, children)
        path = self.orders / ORDER
        path.with_suffix(".new").write_bytes(msgspec.json.encode(order))
        path.with_suffix(".new").rename(path)
        struck = self.orders / f"struck-{number}"

        def taken() -> bool:
            return struck.exists()

        # Whoever takes it dies of it, so nobody is asked to be alive here.
        until(f"somebody to {case}", taken, MEET, state=self.story)
        return msgspec.json.decode(struck.read_bytes(), type=Struck)

    def _ends(self, slot: Slot, when: float) -> None:
        """Wait for the end of a process that was killed; nothing of it may be left."""
        process = slot.life.process
        code = process.ended(LEAVE)
        process.poll()
        slot.life.ended, slot.life.why = when, KILL
        process.close()
        if code != -signal.SIGKILL:
            self.wrong.append(f"{process.name} ended with code {code}, not by SIGKILL\n{process.story()}")
        self._nothing_left(slot)

    def _nothing_left(self, slot: Slot) -> None:
        left: list[str] = []

        def gone() -> bool:
            left[:] = [f"process {pid}" for pid in self.parts[slot.name] if leaks.alive(pid)]
            left.extend(slot.life.process.held.still_open())
            return not left

        try:
            until("its end", gone, GONE)
        except AssertionError:
            self.wrong.append(f"{GONE:.0f} s after the end of {slot.name} there still were {', '.join(left)}")

    def _next_commit(self, case: Case, struck: Struck, rest: list[Slot], quiet: Quiet) -> Death:
        """Wait until all the others have a commit that nobody had before."""
        # What is being applied is a commit already, so it is the one after it that is waited for.
        least = struck.round + (case.phase == "applying")

        def first_of(slot: Slot) -> Event | None:
            found = (e for e in _commits(slot.life) if e["t"] > struck.t and e["round"] >= least)
            return next(found, None)

        self.wait(
            f"a commit of {', '.join(slot.name for slot in rest)} after {case}",
            lambda: all(first_of(slot) for slot in rest),
            NEXT,
            but=struck.name,
        )
        begins = struck.t
        if case.phase == "applying":
            before = [e["t"] for slot in rest for e in _commits(slot.life) if e["round"] == struck.round]
            begins = max(begins, min(before, default=begins) + quiet.inner)
        seconds, voids, bounds = [], [], []
        for slot in rest:
            events, commit = slot.life.process.events, first_of(slot)
            assert commit is not None
            void = sum(e["event"] == "void" and struck.t < e["t"] <= commit["t"] for e in events)
            seals = [e for e in events if e["event"] == "seal" and e["t"] <= commit["t"]]
            bound = (void + 1) * seals[-1]["bound"]
            took = max(commit["t"] - begins, 0.0)
            if took > bound:
                self.wrong.append(f"{slot.name} had a commit {took:.1f} s after {case}; the bound is {bound:.1f} s")
            seconds.append(took)
            voids.append(void)
            bounds.append(bound)
        return Death(case, struck.name, struck.round, len(rest), min(seconds), max(seconds), max(voids), min(bounds))

    # The end

    def finish(self) -> None:
        """Everyone back, at one head; then all leave."""
        self.wait("a contribution of everyone again", self.everyone_inside, BEGIN)
        running = [slot.life.process for slot in self.slots]
        newest = max(process.round for process in running)
        self.wait("a round that all have", lambda: common_round(running) > newest, BEGIN)
        self._kept = 0.0
        self.keep()
        for process in running:
            process.signal(signal.SIGINT)
        for process in running:
            if (code := process.ended(LEAVE)) != 130:
                self.wrong.append(f"{process.name} left with code {code}\n{process.story()}")
        self.swarm.bootstrap.signal(signal.SIGTERM)
        if (code := self.swarm.bootstrap.ended(LEAVE)) != 0:
            self.wrong.append(f"the bootstrap peer left with code {code}")
        self.wrong += [f"left behind: {item}" for item in leaks.gone(self.here.mark, leaks.Sockets({}), seconds=GONE)]
        self.wrong += [f"left behind: {path.name}" for path in self.here.temporary.iterdir()]

    def judge(self) -> dict[str, Any]:
        """Judge what the nodes wrote; the ledger of samples."""
        lives = [life for slot in self.slots for life in slot.lives]
        for life in lives:
            life.process.poll()
        keep(self.slots, self.here.folder)  # what was committed while all were leaving, too
        newest = max(
            (event for life in lives for event in life.process.events if event["event"] == "digest"),
            key=lambda event: (event["t"], event["round"]),
        )
        chain = judge.read_chain(self.here.folder / "commits", bytes.fromhex(newest["commit"]))
        signer = Ed25519Signer.from_seed(bytes(32))
        found, digests = judge.replay(self.manifest, chain, judge.first_params(self.manifest), signer)
        samples, ledger = judge.samples(self.manifest, chain, int(MODEL["context"]), self.slots)
        self.wrong += [*found, *samples, *judge.disagreements(lives, digests), *judge.back_to_nothing(self.slots)]
        commits = [*zip(chain.commits, chain.chunks, strict=True), *chain.forks]
        means = Means(self.manifest, self.here.folder / FOLDER).judge(commits)
        self.wrong += means.wrong + judge.deadlines(self.manifest, (commit for commit, _ in commits))
        self.wrong += judge.dead_contributors(self.slots, self.strikes)
        known = judge.bounds(self.manifest, (commit for commit, _ in commits))
        self.wrong += judge.waits(self.slots, self.strikes, known, self.manifest.round)[0]
        for life in lives:
            if said := life.process.err.read_text(errors="replace"):
                self.wrong.append(f"{life.process.name} wrote: {said[-1500:]}")
        return {"commits": len(chain.ids), "off_the_chain": len(chain.forks), **ledger, "means": means.figures()}


def keep(slots: Sequence[Slot], folder: Path) -> None:
    """Hard links to the commits and contributions of all nodes, which these throw away in time."""
    for kept, files in ("commits", "store/log/*.commit"), (FOLDER, f"{FOLDER}/*{SUFFIX}"):
        (folder / kept).mkdir(exist_ok=True)
        for path in (path for slot in slots for path in slot.folder.glob(files)):
            with contextlib.suppress(OSError):
                os.link(path, folder / kept / path.name)


def _commits(life: Life) -> list[Event]:
    """Those that averaged something."""
    return [event for event in life.process.events if event["event"] == "commit" and event["averaged"]]


HEADING = (
    "| who | phase | how | peers left | next commit, first | last | of the bound | void | round |\n"
    "|---|---|---|---|---|---|---|---|---|"
)


def row(death: Death) -> str:
    case = death.case
    return (
        f"| {case.role} | {case.phase} | {case.how} | {death.rest} | {death.first:.2f} s | {death.last:.2f} s | "
        f"{death.last / death.bound:.0%} of {death.bound:.1f} s | {death.void} | {death.round} |"
    )


def run(
    folder: Path, todo: Sequence[Case], *, silence: float = 2.0, say: Callable[[str], None] = print
) -> tuple[Moments, Quiet, dict[str, Any]]:
    """A swarm that all this happens to, from start to end."""
    manifest = small_manifest(
        text_folder(folder / "text"),
        budget={"rounds": 10**6},
        state={"chunk": 1024, "checkpoint_every": 8},
        round={"inner_steps": STEPS, "quorum": 2, "silence": silence},
    )
    with place(folder) as here:
        moments = Moments(here, manifest, say)
        moments.wait("a contribution of everyone", moments.everyone_inside, BEGIN)
        quiet = moments.quiet()
        say(f"a round without faults: {quiet.round:.2f} s, after {quiet.inner:.2f} s of inner steps\n{HEADING}")
        for case in todo:
            moments.strike(case, quiet)
        moments.finish()
        ledger = moments.judge()
    return moments, quiet, ledger


def summary(moments: Moments, quiet: Quiet) -> tuple[float, float]:
    """Median seconds to the next commit where three peers or more were left, and what is allowed. Without those who
    died applying: what they applied is a commit already."""
    found = [death.first for death in moments.deaths if death.rest >= 3 and death.case.phase != "applying"]
    return statistics.median(found), 2 * quiet.round + moments.manifest.round.silence


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the table; returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.moments", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--repeat", type=int, default=1, help="how often each is struck [1]")
    parser.add_argument("--roles", nargs="+", choices=ROLES, default=ROLES)
    parser.add_argument("--phases", nargs="+", choices=PHASES, default=PHASES)
    parser.add_argument("--how", nargs="+", choices=(KILL, STOP), default=(KILL, STOP))
    parser.add_argument("--silence", type=float, default=2.0, help="T in seconds [2]")
    parser.add_argument("--json", type=output, metavar="FILE", help="write every death here too")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep state folders, logs and commits here")
    args = parser.parse_args(arguments)
    folder = args.keep.resolve() if args.keep is not None else Path(tempfile.mkdtemp(prefix="moments-"))
    began = time.monotonic()
    try:
        todo = args.repeat * cases(args.roles, args.phases, args.how)
        moments, quiet, ledger = run(folder, todo, silence=args.silence, say=lambda text: print(text, flush=True))
    finally:
        if args.keep is None:
            shutil.rmtree(folder, ignore_errors=True)
    median, allowed = summary(moments, quiet)
    print(f"median {median:.2f} s, 2 × round + T = {allowed:.2f} s; {ledger}; {time.monotonic() - began:.0f} s in all")
    if median > allowed:
        moments.wrong.append("the median is above twice a round without faults, plus T")
    for line in [f"VIOLATED: {what}" for what in moments.wrong] or ["no violations"]:
        print(line)
    if args.json is not None:
        with contextlib.suppress(OSError):
            os.remove(args.json)
        result = {
            "quiet": asdict(quiet),
            "deaths": [asdict(death) for death in moments.deaths],
            "violations": moments.wrong,
            "ledger": ledger,
        }
        args.json.write_text(json.dumps(result, indent=1) + "\n")
    return 1 if moments.wrong else 0


if __name__ == "__main__":
    sys.exit(main())
