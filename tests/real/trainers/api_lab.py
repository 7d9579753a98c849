"""Creates small runs, and runs users' training loops against them."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import atoll

from .. import leaks
from ..harness import LOOPBACK, Process, place, silence

ROOT = Path(__file__).resolve().parents[3]
EXACT = {"round": {"weights": "equal", "stale": "keep"}, "outer": {"optimizer": "sgd", "lr": 1.0}}
"""Settings with which an outer step is the plain mean of the contributions."""


class Lab:
    """Creates runs in a test's folder, and runs loops against them."""

    def __init__(self, here):
        self.here, self.folder = here, here.folder

    def start(self, model, name="run", settings=None, flags=(), **options):
        """Create a run, start its bootstrap peer, and return the ``@FILE`` form of its address."""
        settings = dict(settings or {})
        settings["round"] = {"silence": silence(), **settings.get("round", {})}
        manifest, address = self.folder / f"{name}.toml", self.folder / f"{name}.address"
        with pytest.MonkeyPatch.context() as patch:
            # Peers have to download the weights from the bootstrap peer.
            patch.setenv("ATOLL_CACHE", str(self.folder / "organiser-cache"))
            options = {"inner_steps": 12, "rounds": 5} | options
            atoll.create_run(model, manifest, key=self.folder / "owner.key", settings=settings, **options)
        peer = self.bootstrap = self.command(
            f"{name}-bootstrap",
            "bootstrap",
            "--manifest",
            manifest,
            "--listen",
            LOOPBACK,
            "--address-file",
            address,
            "--state",
            self.folder / f"{name}-bootstrap",
            *flags,
        )
        peer.wait("the address", address.exists)
        return f"@{address}"

    def command(self, name, *arguments, module=("atoll",)):
        return Process(self.here, name, map(str, arguments), module=module)

    def join(self, address, model, name, **options):
        return atoll.join(address, model, state=self.folder / name, name=name, log="quiet", **options)

    def together(self, *loops):
        """Run functions in threads and return their results. If one fails, end the peers so that the others do too."""

        def guarded(loop):
            try:
                return loop()
            except BaseException as error:
                failures.append(error)
                leaks.kill(self.here.mark)

        failures = []
        with ThreadPoolExecutor(len(loops)) as pool:
            results = list(pool.map(guarded, loops))
        if failures:
            raise failures[0]
        return results

    def peer_processes(self):
        return [pid for pid, command in leaks.marked(self.here.mark).items() if "loop_peer" in command]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    with place(tmp_path) as here:
        for name, value in here.environment().items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(here, "environment", lambda: os.environ | {"GLOO_SOCKET_IFNAME": "lo"})
        monkeypatch.chdir(ROOT)
        made = Lab(here)
        yield made
        assert made.peer_processes() == []
