"""Starts the server and the nodes of each system, and collects the weights that they have averaged."""

import contextlib
import os
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import msgspec
import numpy as np
from numpy.typing import NDArray
from tests.real.harness import Place, Process
from tests.real.namespaces import Internet

from atoll.node.models import export

from ..volunteers.shaped_run import BURST, ShapedRun, write_machines
from .course import NODES, Course
from .orders import SERVER, Orders
from .settings import Settings

ROOT = Path(__file__).resolve().parents[2]
Snapshot = tuple[float, NDArray[np.float32]]
"""The time at which a node had these weights, and the weights."""


class Team(ABC):
    """The processes of one system. The server is host 0, and node i is host i + 1."""

    server: Process
    nodes: list[Process]

    @abstractmethod
    def restart(self, node: int) -> None:
        """Start a node that has been killed."""

    @abstractmethod
    def poll(self) -> bool:
        """Do what must be done while the race runs, and return whether the budget has been trained and averaged."""

    @abstractmethod
    def snapshots(self) -> Iterator[Snapshot]:
        """Yield the averaged weights, in any order and with repetitions."""


class AtollTeam(Team):
    """``atoll host`` plans for equal nodes in both conditions, so it knows less than the alternatives' settings do."""

    def __init__(self, here: Place, internet: Internet, course: Course, words: list[str]) -> None:
        machines = here.folder / "machines.toml"
        write_machines(machines, NODES, course.mbit)
        plan = ["--machines", str(machines), "--tokens", str(course.tokens), "--step-time", f"{course.step_seconds}s"]
        plan += [f"--set={word}" for word in (f"model.seed={course.seed}", *words)]
        # All systems are scored after the race, so that scoring takes no processor time and no traffic from it.
        plan += ["--no-observer"]
        self._run = ShapedRun(here, internet, course.volunteers(), ROOT, plan)
        self._course = course
        self._kept = here.folder / "kept"
        self._times: dict[str, float] = {}
        self.manifest = self._run.manifest
        self.server = self._run.server
        self.nodes = self._run.nodes

    def restart(self, node: int) -> None:
        self._run.restart(node)

    def poll(self) -> bool:
        is_finished = any(node.code == 0 for node in self.nodes)
        for node in self.nodes:
            # A node keeps only its three newest checkpoints. It writes the JSON file last.
            for marker in node.state.glob("checkpoints/step-*.json"):
                self._keep(marker)
        return is_finished

    def _keep(self, marker: Path) -> None:
        weights = marker.with_suffix(".safetensors")
        if weights.name in self._times:
            return
        with contextlib.suppress(FileNotFoundError):
            written = os.stat(marker).st_mtime
            if export.keep(weights, self._kept):
                self._times[weights.name] = written

    def snapshots(self) -> Iterator[Snapshot]:
        for name, written in self._times.items():
            yield written, export.load(self._kept / name, model=self._course.model).params


class AlternativeTeam(Team):
    """torchft's lighthouse and replicas, or hivemind's first peer and trainers."""

    def __init__(self, here: Place, internet: Internet, course: Course, system: str, settings: Settings) -> None:
        self._here = here
        self._internet = internet
        self._course = course
        self._system = system
        self._settings = settings
        self._address = ""
        internet.limit_bursts(BURST)
        self.server = self._start(SERVER, "server")
        self._address = self.server.wait("its address", lambda: self.server.out.read_text().strip())
        self.nodes = [self._start(node, f"node-{node}") for node in range(NODES)]

    def _start(self, node: int, name: str) -> Process:
        library, _, variant = self._system.partition("-")
        host = node + 1
        orders = Orders(
            course=self._course,
            settings=self._settings,
            node=node,
            ip=self._internet.addresses[host],
            server=self._address,
            folder=str(self._here.folder),
            is_balanced=variant == "balanced",
        )
        argument = msgspec.json.encode(orders).decode()
        module = [f"{__package__}.{library}_peer"]
        # hivemind's default shares tensors through files, which a killed process leaves in /dev/shm.
        with mock.patch.dict(os.environ, HIVEMIND_MEMORY_SHARING_STRATEGY="file_descriptor"):
            return Process(self._here, name, [argument], network=self._internet.names[host], module=module)

    def restart(self, node: int) -> None:
        # A new name keeps the log of the killed process.
        self.nodes[node] = self._start(node, f"{self.nodes[node].name}+")

    def poll(self) -> bool:
        return (self._here.folder / "finished").exists()

    def snapshots(self) -> Iterator[Snapshot]:
        for path in self._here.folder.glob("*.weights"):
            yield path.stat().st_mtime, np.fromfile(path, np.float32)
