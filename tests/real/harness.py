"""Real processes of a small run on 127.0.0.1: started, followed by their event logs, killed, counted.

Nothing here waits by the clock: :func:`until` waits for something that is named. All limits are seconds of an idle
machine, which the functions that wait multiply by the factor of ``tests/support/slowness.py``.
"""

import contextlib
import ctypes
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from bench.support.network import enter

from atoll.node.reporting.events import Event, EventTail
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.locations import location_of
from atoll.protocol.wire.identity import Ed25519Signer
from tests.support.manifests import new_manifest

from ..recomputed_averages import Found, Means, read_commit
from ..stopping import stop
from ..support.kernel_cache import STATE_HOME
from ..support.slowness import Deadline, scaled
from . import leaks

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
START = 180.0
"""Seconds within which a process should have begun; importing torch twice takes a good part of it on a slow one."""
LEAVE = 10.0
"""Seconds within which a process must have ended after Ctrl-C or SIGTERM."""
SILENCE = 2.0
"""T of the small runs on an idle machine, in seconds. A run's settings take :func:`silence`."""
STEPS = 60
"""H of the small runs."""
MODEL = {"width": 32, "heads": 2, "kv_heads": 2, "ffn": 64, "layers": 1, "context": 32}
OWNER = Ed25519Signer.from_seed(bytes([7]) * 32)

_PRCTL = ctypes.CDLL(None).prctl if sys.platform.startswith("linux") else lambda *_: 0


QUIET = ("progress", "digest", "checkpoint", "state")
"""Events that tell little of what went wrong."""


class TooLate(AssertionError):
    """Something that was waited for did not come."""


def until[T](what: str, condition: Callable[[], T], seconds: float, *, state: Callable[[], str] = lambda: "") -> T:
    """Wait until ``condition`` is true and return its value; fails naming what did not come, and how things are."""
    deadline = Deadline(seconds)
    while not (value := condition()):
        if deadline.is_over():
            raise TooLate(f"not within {deadline.limit:.0f} s: {what}\n{state()}")
        time.sleep(0.02)
    return value


def silence() -> float:
    """Return T for a small run of the current test."""
    return scaled(SILENCE)


def text_folder(folder: Path) -> Path:
    """Some text to train on: enough that no unit is needed twice in a short run."""
    folder.mkdir(parents=True, exist_ok=True)
    for index in range(4):
        lines = (f"line {i} of part {index}: {i * 7919 % 1009} and {i * 104729 % 8191}\n" for i in range(12_000))
        (folder / f"part-{index}.txt").write_text("".join(lines))
    return folder


def rows_folder(folder: Path) -> Path:
    """The text of :func:`text_folder` as rows, which makes a sharded source that a feed prepares."""
    for path in sorted(text_folder(folder).iterdir()):
        lines = path.read_text().splitlines()
        rows = (json.dumps({"text": "\n".join(lines[at : at + 20])}) + "\n" for at in range(0, len(lines), 20))
        path.with_suffix(".jsonl").write_text("".join(rows))
        path.unlink()
    return folder


def small_manifest(data: Path, **sections: Any) -> Manifest:
    """A signed manifest of a run whose rounds take a second or two."""
    rules = {"inner_steps": STEPS, "silence": silence(), **sections.pop("round", {})}
    state = {"chunk": 4096, "checkpoint_every": 4, **sections.pop("state", {})}
    model = MODEL | sections.pop("model", {})
    manifest = new_manifest("small", data=data, model=model, inner={"batch": 2}, round=rules, state=state, **sections)
    return manifest.sign(OWNER)


def lies_at(manifest: Manifest) -> list[str]:
    """What tells a node where the run's text lies: it does not go by what the manifest names."""
    return ["--data", location_of(str(manifest.data["path"]))] if "path" in manifest.data else []


@dataclass
class Place:
    """Where the processes of one test live: state folders, outputs, and a temporary folder of their own."""

    folder: Path
    temporary: Path
    mark: str = field(default_factory=lambda: secrets.token_hex(8))
    processes: list[Process] = field(default_factory=list)

    def environment(self, mark: str | None = None) -> dict[str, str]:
        env = {key: value for key, value in os.environ.items() if not key.startswith("ATOLL_")}
        if os.environ.get("ATOLL_COMPILE") == "0":  # Tests on a GPU set it, or their nodes would compile unasked.
            env["ATOLL_COMPILE"] = "0"
        env |= {"XDG_STATE_HOME": str(STATE_HOME), "TMPDIR": str(self.temporary), leaks.MARK: mark or self.mark}
        for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMBA_NUM_THREADS"):
            env[name] = "1"
        return env | {"COLUMNS": "100"}


@contextlib.contextmanager
def place(folder: Path) -> Iterator[Place]:
    """A place that is empty at the end, whatever happened."""
    # Short, since unix sockets lie in it, whose paths may have 107 bytes.
    with tempfile.TemporaryDirectory(prefix="atest-", dir="/tmp", ignore_cleanup_errors=True) as temporary:
        here = Place(folder, Path(temporary))
        try:
            yield here
        finally:
            leaks.kill(here.mark)
            for process in here.processes:
                process.popen.wait()
                process.close()


def _prepare(network: str | None) -> None:
    """Runs between fork and exec: a test run that is killed must not leave swarms behind."""
    _PRCTL(1, signal.SIGKILL, 0, 0, 0)
    if network is not None:
        enter(network)


def is_about_this_machine(event: Event) -> bool:
    """Return whether an event only says that the system has refused a sleep lock, as logind does over SSH."""
    return event["event"] == "warning" and str(event.get("message")).startswith("this computer may go to sleep")


class Process:
    """One ``atoll`` process in a session of its own, with what it wrote and logged.

    network: a network namespace of ``ip netns`` to live in.
    module: what is run, and the arguments that it takes out before ``atoll`` has the others. If it is empty, the
        first argument is a script.
    python: the interpreter, whose environment has atoll.
    """

    def __init__(
        self,
        here: Place,
        name: str,
        arguments: Iterable[str],
        state: Path | None = None,
        *,
        network: str | None = None,
        module: Sequence[str] = ("atoll",),
        python: str = sys.executable,
    ) -> None:
        self.name, self.state = name, state if state is not None else here.folder / name
        here.folder.mkdir(parents=True, exist_ok=True)
        self.out, self.err = here.folder / f"{name}.out", here.folder / f"{name}.err"
        self.events: list[Event] = []
        self._closed = False
        self.began = time.time()
        self._tail = EventTail(self.state / EVENT_FILE)
        self._tail.poll()  # what an earlier process of this folder wrote is not this one's
        with self.out.open("wb") as out, self.err.open("wb") as err:
            self.popen = subprocess.Popen(
                [python, "-m", *module, *arguments] if module else [python, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                env=here.environment(),
                start_new_session=True,
                preexec_fn=partial(_prepare, network),
            )
        here.processes.append(self)
        self.held = leaks.Sockets({})

    @property
    def pid(self) -> int:
        return self.popen.pid

    @property
    def code(self) -> int | None:
        return self.popen.poll()

    def poll(self) -> list[Event]:
        """All events of this process so far."""
        if not self._closed:
            self.events += self._tail.poll()
        return self.events

    def all(self, event: str, **fields: Any) -> list[Event]:
        """Its events of that name and with those fields so far, except warnings about the tester's own machine."""
        named = [found for found in self.poll() if found["event"] == event and not is_about_this_machine(found)]
        return [found for found in named if all(found.get(key) == value for key, value in fields.items())]

    def last(self, event: str) -> Event | None:
        found = self.all(event)
        return found[-1] if found else None

    @property
    def peer(self) -> str:
        """Its peer id, once it has logged anything."""
        return str(self.poll()[0]["peer"])

    @property
    def round(self) -> int:
        """The newest round that it knows to be committed."""
        return max((int(event["round"]) for event in self.all("digest")), default=0)

    def digests(self) -> dict[int, tuple[str, str]]:
        """Commit id and state digest of each round, from its own log."""
        return {event["round"]: (event["commit"], event["digest"]) for event in self.all("digest")}

    def wait[T](self, what: str, condition: Callable[[], T], seconds: float = START) -> T:
        """Wait for something in this process, which must be alive until then."""

        def held_or_dead() -> T | bool:
            value = condition()
            if not value and self.code is not None:
                raise TooLate(f"{self.name} ended with code {self.code} before: {what}\n{self.story()}")
            return value

        return until(f"{self.name}: {what}", held_or_dead, seconds, state=self.story)  # type: ignore[return-value]

    def wait_for(self, event: str, seconds: float = START, **fields: Any) -> Event:
        """Wait for such an event, one that was logged already included."""
        return self.wait(f"event {event} {fields or ''}", lambda: self.all(event, **fields), seconds)[0]

    def next(self, event: str, seconds: float = START, **fields: Any) -> Event:
        """Wait for such an event that has not been logged yet."""
        before = len(self.all(event, **fields))
        return self.wait(f"another {event} {fields or ''}", lambda: self.all(event, **fields)[before:], seconds)[0]

    def ended(self, seconds: float) -> int:
        """Wait for its end; the exit code."""
        until(f"the end of {self.name}", lambda: self.code is not None, seconds, state=self.story)
        return self.popen.returncode

    def signal(self, number: int) -> None:
        self.popen.send_signal(number)

    def below(self) -> dict[int, str]:
        """The processes that it has started."""
        return leaks.below(self.pid)

    def trainer(self) -> int:
        return next(pid for pid, command in self.below().items() if "atoll.node.islands.trainer.child" in command)

    def p2pd(self) -> int:
        return next(pid for pid, command in self.below().items() if "p2pd" in command.partition(" ")[0])

    def close(self) -> None:
        """Read its event log no further: whoever uses its folder now has events of its own."""
        self._closed = True
        self._tail.close()

    def note_sockets(self) -> leaks.Sockets:
        """Take down the sockets that it and its children hold now, to see later that they are closed."""
        self.held = leaks.sockets([self.pid, *self.below()])
        return self.held

    def story(self) -> str:
        """The end of what it said, for a failed test."""
        lines = [f"--- {self.name}, code {self.code}, round {self.round}, state {self.state}"]
        lines += [str(event)[:300] for event in self.poll() if event["event"] not in QUIET][-12:]
        progress = self.last("progress")
        lines += [str(progress)] if progress else []
        return "\n".join([*lines, self.err.read_text(errors="replace")[-2000:]])


@dataclass
class Swarm:
    """A bootstrap peer and nodes of one run."""

    here: Place
    manifest: Manifest
    keep: int = 0
    """Rosters of which nodes keep what they sent, for :meth:`means`."""
    bootstrap: Process = field(init=False)
    address: str = field(init=False)
    nodes: dict[str, Process] = field(default_factory=dict)
    past: list[Process] = field(default_factory=list)
    """Processes that have ended and whose folder others use now."""
    judged: set[str] = field(default_factory=set)
    """Names of commits whose averages were computed again."""

    def __post_init__(self) -> None:
        (self.here.folder / "run.toml").write_text(self.manifest.to_toml())
        self.start_bootstrap()

    def start_bootstrap(self) -> None:
        """Start the bootstrap peer, or start it again on its folder; its address is what it prints."""
        if hasattr(self, "bootstrap"):
            self.past.append(self.bootstrap)
        self.bootstrap = Process(
            self.here,
            "bootstrap",
            [
                "bootstrap",
                "--manifest",
                str(self.here.folder / "run.toml"),
                "--state",
                str(self.here.folder / "bootstrap"),
                "--listen",
                LOOPBACK,
            ],
        )
        self.address = self.bootstrap.wait("the printed address", lambda: self.bootstrap.out.read_text().strip())

    def start(self, name: str, *more: str, state: Path | None = None) -> Process:
        """Start a node, or start it again on its folder."""
        if name in self.nodes:
            self.past.append(self.nodes[name])
        folder = state if state is not None else self.here.folder / name
        node = self.nodes[name] = Process(
            self.here,
            name,
            [
                "node",
                self.address,
                "--state",
                str(folder),
                "--name",
                name,
                "--device",
                "cpu",
                "--threads",
                "1",
                "--listen",
                LOOPBACK,
                "--log",
                "quiet",
                "--keep-contributions",
                str(self.keep),
                *lies_at(self.manifest),
                *more,
            ],
            folder,
        )
        return node

    def means(self, node: Process) -> Found:
        """Compute the averages of all commits in a node's log again, but those that were judged before."""
        commits = []
        for path in sorted(node.state.glob("store/log/*.commit")):
            if path.name not in self.judged:
                with contextlib.suppress(FileNotFoundError):  # nodes throw away old ones
                    commits.append(read_commit(path))
                    self.judged.add(path.name)
        return Means(self.manifest, self.here.folder).judge(commits)

    def story(self) -> str:
        return "\n".join(node.story() for node in [self.bootstrap, *self.nodes.values()])


def disagreements(nodes: Iterable[Process]) -> list[str]:
    """Rounds after which two nodes logged different commits or digests; empty when all agree."""
    seen: dict[int, dict[tuple[str, str], list[str]]] = {}
    for node in nodes:
        for number, state in node.digests().items():
            seen.setdefault(number, {}).setdefault(state, []).append(node.name)
    return [f"round {number}: {states}" for number, states in sorted(seen.items()) if len(states) > 1]


def common_round(nodes: Iterable[Process]) -> int:
    """The newest round after which every one of these has logged its digest; 0 when there is none."""
    rounds = [set(node.digests()) for node in nodes]
    return max(set.intersection(*rounds), default=0) if rounds else 0


def signal_all(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def stop_tree(process: Process, *, but: Iterable[int] = ()) -> list[int]:
    """Stop a process and all below it, except ``but``; returns those stopped."""
    pids = [pid for pid in [process.pid, *process.below()] if pid not in set(but)]
    stop(*pids)
    return pids
