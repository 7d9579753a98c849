"""The processes of the ageing run, and the people who start and stop them."""

import json
import os
import shutil
import signal
import time
import urllib.request
from pathlib import Path
from unittest import mock

from atoll.protocol.rules.allotments import epoch_units
from atoll.protocol.rules.manifest import Manifest

from ...real.harness import LOOPBACK, START, Process, TooLate
from ...releases.driver import free_address
from ...releases.released import TREE

BATCH = 2
TINY = [
    *("--preset", "demo", "--gpu", "cpu", "--nodes", 2, "--max-group", 4, "--batch", BATCH, "--inner-steps", 2),
    *(f"--set=model.{size}" for size in ("width=8", "heads=1", "kv_heads=1", "ffn=8", "layers=1", "context=16")),
    *("--tokens", "100M", "--step-time", "10s"),  # The planner lengthens rounds whose steps are quicker than the links.
]
SHARDS = 20
"""Files of just over 2 MiB, which is a shard. A run with 16 shards or fewer has no allotments."""
LASTING = ("node-a", "node-b")
PAGE = ("/api/run?offset=0&limit=50", "/api/curve", "/api/metrics")
SLOWED = TREE / "bench/volunteers/slowed"


def write_shards(folder: Path) -> None:
    folder.mkdir(parents=True)
    for shard in range(SHARDS):
        texts = (f"line {i} of part {shard}: {i * 7919 % 1009} and {i * 104729 % 8191}. " * 30 for i in range(2050))
        (folder / f"part-{shard:02}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))


class HostedRun:
    """``atoll host`` and the lasting nodes."""

    def __init__(self, here, step_time: float, settings: list[str]) -> None:
        self.here = here
        self.state = here.folder / "host"
        self.host = None
        self.is_stopping = False
        self.nodes = []
        self.page = {"polls": 0, "failed": 0, "longest_seconds": 0.0}
        self.mishaps = []
        """What went wrong without ending the run."""
        self._step_time = step_time
        self._settings = settings
        self._http = free_address()
        self._starts = 0

    @property
    def address(self) -> str:
        return f"@{self.state / 'address'}"

    @property
    def is_serving(self) -> bool:
        return self.host.code is None and self.host.out.read_text().endswith("\n") and not self.is_stopping

    def start(self, is_interrupted) -> None:
        """Plan and start the run, and wait for its first commit."""
        write_shards(self.here.folder / "data")
        listen = free_address()
        plan = [
            *TINY,
            "--admit=open",
            "--data",
            self.here.folder / "data",
            *(f"--set={setting}" for setting in self._settings),
        ]
        self.start_host(*plan, "--public-name", listen, "--listen", listen, "--http", self._http, "--device", "cpu")
        self.host.wait("its address", lambda: self.is_serving or is_interrupted())
        if is_interrupted():
            return
        if not epoch_units(Manifest.load(self.state / "run.toml")):
            raise TooLate("the run has no allotments")
        self.nodes = [self.start_node(name) for name in LASTING]
        self.nodes[0].wait("the first commit", lambda: self.nodes[0].all("commit") or is_interrupted())

    def start_host(self, *options) -> None:
        self._starts += 1
        self.is_stopping = False
        arguments = ["host", "--state", self.state, "--observer", "--json", *options]
        self.host = Process(self.here, f"host-{self._starts}", map(str, arguments), self.state)

    def stop_host(self) -> None:
        self.is_stopping = True
        self.host.signal(signal.SIGTERM)

    def start_node(self, name: str) -> Process:
        """Start a node whose trainer sleeps for most of each step, so that it leaves the cores to the others."""
        slowed = {
            "PYTHONPATH": os.pathsep.join(filter(None, [str(SLOWED), os.environ.get("PYTHONPATH")])),
            "SLOWED_DIARY": os.devnull,
            "SLOWED_UNIT_SECONDS": str(self._step_time / BATCH),
        }
        arguments = ["node", self.address, "--state", self.here.folder / name, "--name", name, "--listen", LOOPBACK]
        arguments += ["--device", "cpu", "--threads", 1, "--log", "quiet", "--timeout", START]
        with mock.patch.dict(os.environ, slowed):
            return Process(self.here, name, map(str, arguments))

    def check_alive(self) -> None:
        for process in self.nodes if self.is_stopping else [self.host, *self.nodes]:
            if process.code is not None:
                raise TooLate(f"{process.name} has ended by itself\n{process.story()}")

    def poll_page(self) -> None:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        began = time.monotonic()
        try:
            for route in PAGE:
                with opener.open(f"http://{self._http}{route}", timeout=5) as response:
                    json.load(response)
        except OSError:
            self.page["failed"] += 1  # The monitor process starts after the server.
        else:
            self.page["polls"] += 1
            self.page["longest_seconds"] = max(self.page["longest_seconds"], round(time.monotonic() - began, 2))

    def violations(self) -> list[str]:
        return [] if self.page["polls"] else ["the page never answered"]


class Owner:
    """Changes the run and restarts its server at even intervals, and does one thing at a time."""

    def __init__(self, hosted: HostedRun, seconds: float, changes: int, restarts: int) -> None:
        self._hosted = hosted
        duties = [(seconds * (number + 0.3) / changes, "change") for number in range(changes)]
        duties += [(seconds * (number + 1) / (restarts + 1), "restart") for number in range(restarts)]
        self._duties = sorted(duties)
        self._attempts = 0
        self._command = None
        self._is_restarting = False
        self.restarts = 0

    def act(self, elapsed: float) -> None:
        if self._command is not None:
            self._follow_change()
        elif self._is_restarting:
            self._follow_restart()
        elif self._duties and self._duties[0][0] <= elapsed:
            _, duty = self._duties.pop(0)
            if duty == "change":
                self._change()
            else:
                self._is_restarting = True
                self._hosted.stop_host()

    def _change(self) -> None:
        hosted = self._hosted
        self._attempts += 1
        arguments = ["run", "set", hosted.address, f"inner.lr={0.001 + 0.00001 * self._attempts:.5f}"]
        arguments += ["--key", str(hosted.state / "owner.key"), "--yes", "--json", "--wait", "0"]
        self._command = Process(hosted.here, f"change-{self._attempts}", arguments)

    def _follow_change(self) -> None:
        command = self._command
        if command.code is None:
            return
        if command.code:
            self._hosted.mishaps.append(f"{command.name} ended with {command.code}: {command.err.read_text()[-300:]}")
            self._duties.insert(0, (0, "change"))
        self._command = None

    def _follow_restart(self) -> None:
        hosted = self._hosted
        if hosted.is_stopping and hosted.host.code is not None:
            hosted.start_host()
        elif hosted.is_serving:
            self._is_restarting = False
            self.restarts += 1


class Visitors:
    """Nodes with new identities, each of which leaves once a commit has averaged its work."""

    SPARE = 1.1
    """How much faster than necessary they come."""
    MOST = 2
    """A second visitor starts only while the visits are behind their schedule."""

    def __init__(self, hosted: HostedRun, journal, seconds: float, identities: int) -> None:
        self._hosted = hosted
        self._journal = journal
        self._every = seconds / (self.SPARE * identities)
        self._started = 0
        self._present = []
        self._leaving = []

    def act(self, elapsed: float) -> None:
        for visitor in list(self._present):
            is_late = time.time() - visitor.began > START
            if visitor.name not in self._journal.contributors:
                if visitor.code is None and not is_late:
                    continue
                self._hosted.mishaps.append(f"{visitor.name} did not contribute: {visitor.story()[-500:]}")
            visitor.signal(signal.SIGINT)
            self._present.remove(visitor)
            self._leaving.append(visitor)
        for visitor in [visitor for visitor in self._leaving if visitor.code is not None]:
            self._leaving.remove(visitor)
            visitor.close()
            shutil.rmtree(visitor.state / "data", ignore_errors=True)  # A hundred caches would take gigabytes.
        due = self._every * (self._started + len(self._present))
        if elapsed >= due and len(self._present) < self.MOST:
            self._started += 1
            self._present.append(self._hosted.start_node(f"visitor-{self._started}"))
