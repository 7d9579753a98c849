"""Runs ``atoll host`` and slowed nodes on shaped links, and records what the trainers and the chain did."""

import contextlib
import json
import math
import os
import random
import re
import subprocess
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from tests.real.harness import Place, Process, disagreements
from tests.real.namespaces import Internet
from tests.recomputed_averages import read_commit

from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.shares import merged_shares_of
from atoll.protocol.wire.messages import Body, hash_of

from ..support.common import Failed, Row
from .slowed.sitecustomize import DIARY, UNIT_SECONDS

BATCH = 8
CONTEXT = 32
STEP_SECONDS = 0.5
"""The time of a step of ``BATCH`` sequences at a speed of 1."""
SPEEDS = 0.5, 1.0, 1.5
DOWNLINK = 5
"""A downlink as a multiple of the planned uplink."""
SLOWER = 10
SERVER_MBIT = 100.0
BURST = 4096
PATIENCE = 300.0


@dataclass(frozen=True)
class Volunteer:
    """A machine with its real link, in Mbit/s."""

    name: str
    speed: float
    up: float
    down: float

    @property
    def step_seconds(self) -> float:
        return STEP_SECONDS / self.speed


def draw_volunteers(count: int, mbit: float, seed: int, *, has_slow_links: bool) -> list[Volunteer]:
    """Return machines of every speed in turn. The seed decides which third of them has the slow uplinks."""
    slow = random.Random(seed).sample(range(count), count // 3) if has_slow_links else []
    volunteers = []
    for number in range(count):
        up = mbit / SLOWER if number in slow else mbit
        volunteers.append(Volunteer(f"node-{number}", SPEEDS[number % len(SPEEDS)], up, DOWNLINK * mbit))
    return volunteers


def shaped_links(volunteers: list[Volunteer]) -> Internet:
    """Return a network with the server as host 0. Every host has an open port."""
    down = [SERVER_MBIT, *(volunteer.down for volunteer in volunteers)]
    up = [SERVER_MBIT, *(volunteer.up for volunteer in volunteers)]
    return Internet(["public"] * len(up), down, up)


def write_machines(path: Path, count: int, mbit: float) -> None:
    """Describe the machines as the organiser expects them: equal, with an open port and an uplink of ``mbit``."""
    links = f"up = '{mbit:g}Mbit'\ndown = '{DOWNLINK * mbit:g}Mbit'\n"
    path.write_text(f"[[machine]]\ncount = {count}\ngpu = 'cpu'\nnat = false\n{links}")


class ShapedRun:
    """The server and the nodes, which all run the atoll of the checkout ``source``.

    Args:
        plan: Further options of ``atoll host``.
    """

    def __init__(
        self, here: Place, internet: Internet, volunteers: list[Volunteer], source: Path, plan: list[str]
    ) -> None:
        self._here = here
        self._internet = internet
        self._volunteers = volunteers
        self._source = source
        self._bodies: dict[str, Body] = {}
        self._read: set[str] = set()
        internet.limit_bursts(BURST)
        self._compile_kernels()
        words = ["--preset", "demo", "--data", "stdlib", "--batch", str(BATCH), "--context", str(CONTEXT)]
        words += ["--rtt", "0s", "--public-name", internet.addresses[0], "--no-helper", "--http", "off"]
        words += ["--step-time", f"{STEP_SECONDS}s", "--observer", "--max-tokens", "16384"]
        words += ["--admit", "open"]
        self.server = self._start(0, "server", ["host", *words, *plan], {})
        joining = re.compile(r"^    atoll node (\S+)", re.MULTILINE)
        address = self.server.wait("its address", lambda: joining.findall(self.server.out.read_text()))[0]
        self.address, self.key = address, self.server.state / "owner.key"
        self.manifest = Manifest.load(self.server.state / "run.toml")
        self.nodes = [self._start_node(host, volunteer, address) for host, volunteer in enumerate(volunteers, 1)]

    def _compile_kernels(self) -> None:
        """Fill the cache of this source once. Otherwise every process compiles for 25 CPU seconds."""
        script = "from atoll.protocol.codecs import kernels; kernels.warm_up()"
        variables = self._here.environment() | {"PYTHONPATH": str(self._source / "src")}
        subprocess.run([sys.executable, "-c", script], env=variables, check=True)

    def _start(self, host: int, name: str, words: list[str], variables: dict[str, str]) -> Process:
        path = os.pathsep.join([str(Path(__file__).with_name("slowed")), str(self._source / "src")])
        arguments = [*words, "--state", str(self._here.folder / name)]
        with mock.patch.dict(os.environ, variables, PYTHONPATH=path):
            return Process(self._here, name, arguments, network=self._internet.names[host])

    def _start_node(self, host: int, volunteer: Volunteer, address: str) -> Process:
        words = ["node", address, "--name", volunteer.name, "--device", "cpu", "--threads", "1"]
        words += ["--listen", f"{self._internet.addresses[host]}:31337"]
        variables = {DIARY: str(self._diary(volunteer.name)), UNIT_SECONDS: str(volunteer.step_seconds / BATCH)}
        return self._start(host, volunteer.name, words, variables)

    def restart(self, number: int) -> None:
        """Start a node that has ended again, on its state folder."""
        self.nodes[number].close()
        self.nodes[number] = self._start_node(number + 1, self._volunteers[number], self.address)

    def command(self, *words: str) -> str:
        """Run an atoll command on the server's host, and return its output."""
        prefix = ["ip", "netns", "exec", self._internet.names[0], sys.executable, "-m", "atoll"]
        variables = self._here.environment() | {"PYTHONPATH": str(self._source / "src")}
        done = subprocess.run([*prefix, *words], env=variables, capture_output=True, text=True, check=False)
        if done.returncode:
            raise Failed(done.stderr)
        return done.stdout

    def _diary(self, name: str) -> Path:
        return self._here.folder / f"{name}.diary"

    def play(self, seconds: float) -> Row:
        """Train for ``seconds`` after the first lease, or to the end of the run, and return the record."""
        first = self.nodes[0].wait_for("commit", PATIENCE)
        while time.time() < first["t"] + seconds and all(node.code is None for node in self.nodes):
            time.sleep(1)
            self._read_commits()
        for node in self.nodes:
            if node.code:
                raise Failed(node.story())
        if found := disagreements(self.nodes):
            raise Failed(found[0])
        commits = self._chain()
        nodes = [self._node(node, volunteer) for node, volunteer in zip(self.nodes, self._volunteers, strict=True)]
        return {"manifest": self.manifest.to_toml(), "commits": commits, "nodes": nodes, "losses": self.losses()}

    def _read_commits(self) -> None:
        """Read the new commits, before the nodes delete them."""
        for node in self.nodes:
            for path in node.state.glob("store/log/*.commit"):
                if path.name not in self._read:
                    with contextlib.suppress(FileNotFoundError):
                        body = read_commit(path)[0].body
                        self._bodies[hash_of(body).hex()] = body
                        self._read.add(path.name)

    def _chain(self) -> list[Row]:
        """Return the commits of the heaviest chain, each with the time at which the first node applied it."""
        times: dict[str, float] = {}
        for node in self.nodes:
            for event in node.all("commit"):
                times[event["id"]] = min(event["t"], times.get(event["id"], math.inf))
        self._read_commits()
        name = max(times.keys() & self._bodies.keys(), key=lambda name: self._bodies[name].weight)
        chain = []
        while (body := self._bodies.get(name)) is not None:
            chain.append(self._commit(body) | {"t": times[name]})
            name = body.parent.hex()
        return chain[::-1]

    def _commit(self, body: Body) -> Row:
        layout = self.manifest.layout
        counted = merged_shares_of(body, self.manifest)
        members = {}
        for member, share in zip(body.roster.members, contributed(body.roster, body.chunks, layout), strict=True):
            members[member.peer] = {
                "weight": member.weight,
                "arrived": share,
                "counted": counted[member.peer].share if member.peer in counted else 0.0,
                "upload": member.upload,
            }
        return {
            "roster": hash_of(body.roster).hex(),
            "height": body.height,
            "outer_step": body.outer_step,
            "fragment": body.fragment,
            "size": layout.fragment(body.fragment).parameters / layout.parameters,
            "is_averaged": bool(body.chunks),
            "members": members,
            "slow": [body.roster.members[number].peer for number in body.roster.slow],
        }

    def _node(self, node: Process, volunteer: Volunteer) -> Row:
        diary = json_lines(self._diary(node.name))
        if not any(word == "stepped" for _, word, _ in diary):
            raise Failed(f"{node.name} has made no step\n{node.story()}")
        if not Path(imported := diary[0][2]).is_relative_to(self._source):
            raise Failed(f"{node.name} ran {imported}, which is not in {self._source}")
        return asdict(volunteer) | {
            "peer": node.peer,
            "diary": diary[1:],
            "seals": {event["roster"]: event["t"] for event in node.all("seal")},
            "heights": [(event["t"], event["height"]) for event in node.all("commit")],
            "aborts": [(event["t"], event["roster"]) for event in node.all("void") if event["roster"]],
        }

    def losses(self) -> list[tuple[int, float]]:
        """Return the observer's validation losses by outer step."""
        events = json_lines(self.server.state / "observer" / EVENT_FILE)
        return [(event["outer_step"], event["val_loss"]) for event in events if event["event"] == "evaluation"]


def json_lines(path: Path) -> list[Any]:
    """Return the complete lines of a file that may not exist, or is still being written."""
    if not path.exists():
        return []
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]
