"""A real server on a state folder, and what it costs to start it and to use it."""

import asyncio
import contextlib
import json
import resource
import shutil
import signal
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

from atoll.node.lookup.run_client import RunClient
from atoll.protocol.archive.history import HISTORY_FOLDER
from atoll.protocol.archive.restore_points import ask_points
from atoll.protocol.base.errors import AtollError
from atoll.protocol.wire.address import RunAddress

from ..support.common import descendants
from .processes import PATIENCE, cpu_of_tree, driver, harness, run_atoll, say

Figures = dict[str, float]
QUIET_SECONDS = 2.0
QUIET_SHARE = 0.1
"""A server has settled when it uses less than this share of a core for :data:`QUIET_SECONDS`."""
PAGE = ("/api/run?offset=0&limit=50", "/api/curve", "/api/metrics")


class Server:
    """``atoll host`` without an observer. Its figures cover the bootstrap peer, the monitor and the p2p daemon."""

    def __init__(self, here: Any, state: Path, head: str) -> None:
        self._here = here
        self.state = state
        self._head = head
        self._host: Any = None
        self._pid = 0
        self._address = ""
        self._listen = driver.free_address()
        self.warnings: set[str] = set()

    def cpu(self) -> float:
        return cpu_of_tree(self._pid)

    def restart(self) -> Figures:
        self.stop()
        return self.start() | self.settle()

    def start(self) -> Figures:
        """Start the server, and wait until it answers."""
        arguments = ["host", "--state", str(self.state), "--listen", self._listen, "--public-name", self._listen]
        self._host = host = harness.Process(self._here, self.state.name, [*arguments, "--json"], self.state)
        host.wait("its address", lambda: host.out.read_text().endswith("\n"), PATIENCE)
        self._address = json.loads(host.out.read_text())["address"]
        self._pid = next(pid for pid, command in host.below().items() if "atoll bootstrap" in command)
        return asyncio.run(self._first_answers())

    async def _first_answers(self) -> Figures:
        with tempfile.TemporaryDirectory() as scratch:
            client = await RunClient.open(RunAddress.parse(self._address), Path(scratch), PATIENCE, quiet=True)
            try:
                await client.phases(PATIENCE)
                figures = {"CPU s until the first answer": self.cpu()}
                while not await self._has_restorable_steps(client):
                    self._host.wait("its restorable steps", lambda: self._host.code is None)
                    if time.time() - self._host.began > PATIENCE:
                        raise SystemExit("the server does not list its restorable steps")
                    await asyncio.sleep(0.1)
                return figures | {"CPU s until restore/1 answers": self.cpu()}
            finally:
                await client.close()

    async def _has_restorable_steps(self, client: RunClient) -> bool:
        with contextlib.suppress(AtollError):
            points = await ask_points(client.transport, client.bootstrap[0])
            return any(base.head.id.hex() == self._head for base in points.bases)
        return False

    def settle(self) -> Figures:
        reported = time.monotonic()
        while time.time() - self._host.began < PATIENCE:
            before = self.cpu()
            time.sleep(QUIET_SECONDS)
            if self.cpu() - before < QUIET_SHARE * QUIET_SECONDS and self._is_page_up():
                files = sum(1 for _ in (self.state / HISTORY_FOLDER / "lineage").iterdir())
                return {"CPU s until it has settled": self.cpu(), "files in history/lineage": files}
            if time.monotonic() - reported > 30:
                reported = time.monotonic()
                say(f"the server is still busy after {self.cpu():.0f} CPU s")
        raise SystemExit("the server does not settle")

    def stop(self) -> None:
        self._host.signal(signal.SIGTERM)
        self._host.ended(harness.START)
        self.warnings.update(event["message"] for event in self._host.all("warning"))

    def _get(self, route: str) -> Any:
        self._host.wait("its page", lambda: self._host.code is None)
        page = json.loads(self._host.out.read_text())["url"].rstrip("/")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(page + route, timeout=PATIENCE) as response:
            return json.load(response)

    def _is_page_up(self) -> bool:
        with contextlib.suppress(OSError):
            return bool(self._get(PAGE[0]))
        return False

    def ram(self) -> Figures:
        pages = [int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in descendants(self._pid)]
        return {"MB of RAM": sum(pages) * resource.getpagesize() / 1e6}

    def poll(self) -> None:
        """Fetch the page's data with its curves."""
        for route in PAGE:
            self._get(route)

    def status(self) -> Figures:
        return self._command("status", "--json")

    def export(self) -> Figures:
        return self._command("export", "--output", self._here.folder / "export", "--force")

    def _command(self, name: str, *options: object) -> Figures:
        before = self.cpu()
        ended = run_atoll(self._here, name, self._address, *options)
        return _shared_cost(f"atoll {name}", ended.cpu_seconds, self.cpu() - before)

    def join(self) -> Figures:
        """Start a node with an empty folder, and stop it when it has the newest state."""
        before = self.cpu()
        state = self._here.folder / "newcomer"
        arguments = ["node", self._address, "--state", str(state), "--listen", harness.LOOPBACK]
        node = harness.Process(self._here, "newcomer", [*arguments, "--device", "cpu", "--threads", "1"])
        node.wait_for("digest", PATIENCE, commit=self._head)
        figures = _shared_cost("a join", cpu_of_tree(node.pid), self.cpu() - before)
        node.signal(signal.SIGINT)
        node.ended(harness.START)
        shutil.rmtree(state)
        return figures


def _shared_cost(name: str, client: float, server: float) -> Figures:
    return {f"CPU s of {name}": client + server, f"the server's CPU s of {name}": server}
