"""Runs ``atoll host`` and its nodes as processes on this machine, as a user would start them."""

import json
import math
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.browser import fetch

from atoll.organiser.swarm.launch import relayed, start_node
from atoll.organiser.swarm.processes import Child, Family, Interrupts, child_environment

from .common import Row


def first_use(folder: Path) -> dict[str, str]:
    """Return the environment of a user who has set no threads, and has never run atoll."""
    environment = child_environment(1) | {"XDG_STATE_HOME": str(folder / "state-home")}
    return {name: value for name, value in environment.items() if not name.endswith("_NUM_THREADS")}


@dataclass(frozen=True)
class Server:
    """A running ``atoll host``, whose page is at ``url``."""

    folder: Path
    url: str
    family: Family
    interrupts: Interrupts

    @property
    def log(self) -> Path:
        return self.folder / "host-log" / "output.log"

    @property
    def link(self) -> str:
        return (self.folder / "host" / "link").read_text().strip()

    def start_node(self, index: int, options: Sequence[str] = ()) -> Child:
        return start_node(self.family, self.folder, index, self.link, first_use(self.folder), options)

    def page(self) -> Row:
        return json.loads(fetch(f"{self.url}api/run", self.link))

    def wait_until(self, condition: Callable[[], object], seconds: float = math.inf) -> bool:
        """Return whether the condition has come true in time. Raises the error of a process that fails."""
        deadline = time.monotonic() + seconds
        while not condition():
            if self.interrupts.wait(0.5):
                raise KeyboardInterrupt
            for child in self.family.children.values():
                if child.code:
                    raise relayed(child)
            if time.monotonic() > deadline:
                return False
        return True


def local_options(folder: Path, http: str = "127.0.0.1:0") -> list[str]:
    """Return the options of ``atoll host`` that keep it on this machine, in ``folder``."""
    files = ["--state", str(folder / "host"), "--address-file", str(folder / "address")]
    return [*files, "--public-name", "127.0.0.1", "--listen", f"127.0.0.1:{_free_port()}", "--http", http]


@contextmanager
def hosting(folder: Path, options: Sequence[str]) -> Iterator[Server]:
    """Start a server, and in the end stop it and its nodes. Its further options only keep it here, in ``folder``."""
    address_file = folder / "address"
    http = f"127.0.0.1:{_free_port()}"
    options = [*options, *local_options(folder, http)]
    with Interrupts() as interrupts, Family() as family:
        family.start("host", folder / "host-log", ["atoll", "host", *options], first_use(folder))
        server = Server(folder, f"http://{http}/", family, interrupts)
        server.wait_until(address_file.exists)
        yield server


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]
