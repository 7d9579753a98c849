"""Starts trainer processes, and records their events."""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.trainer import watchdog
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.node.models.tensor_specs import tensor_specs
from atoll.node.reporting.events import Event
from atoll.protocol.base import child_process
from atoll.protocol.diloco.initial_weights import theta0

from ...support.slowness import is_within, scaled
from ..harness import START, Process


def together(a: Process, b: Process, since: float) -> list[Event]:
    """Return the commits after ``since`` to which both nodes contributed."""
    if not (a.poll() and b.poll()):  # a node has no peer id until it has logged something
        return []
    peers = {a.peer, b.peer}
    return [
        event
        for event in a.all("commit")
        if event["t"] > since and all(event["contributors"].get(peer, 0) > 0 for peer in peers)
    ]


def child_with(code, tmp_path, monkeypatch):
    """Run ``code`` at the start of every child."""
    script = tmp_path / "python"
    imports = "import os, sys, torch\nfrom atoll.node.islands.trainer import child"
    script.write_text(f"#!{sys.executable}\n{imports}\n{code}\nchild.main()\n")
    script.chmod(0o700)
    monkeypatch.setattr(child_process, "sys", SimpleNamespace(executable=str(script)))


MODEL = ModelConfig.from_table({"width": 32, "heads": 2, "kv_heads": 2, "ffn": 64, "layers": 1, "context": 32})
H = 20


class Events(list[tuple[str, dict[str, Any]]]):
    def __call__(self, event: str, fields: dict[str, Any]) -> None:
        self.append((event, fields))

    def named(self, event: str) -> list[dict[str, Any]]:
        return [fields for name, fields in self if name == event]


async def start(**options: Any) -> tuple[TrainerProcess, Events]:
    events = Events()
    inner, model = InnerConfig.from_table({"batch": options.pop("batch", 4)}), options.pop("model", MODEL)
    island = await TrainerProcess.start(model, options.pop("data", DataConfig()), inner, H, 10, log=events, **options)
    island.local[:] = theta0(0, tensor_specs(model))
    return island, events


def run(body: Callable[[TrainerProcess, Events], Awaitable[None]], **options: Any) -> None:
    """Run ``body`` with a trainer, and check that no child process remains."""

    async def whole() -> int:
        island, events = await start(**options)
        try:
            await body(island, events)
        finally:
            pid = island.pid
            begun = time.monotonic()
            await island.close()
            assert is_within(time.monotonic() - begun, 3)
        return pid or 0

    pid = asyncio.run(whole())
    assert not pid or not os.path.exists(f"/proc/{pid}")


async def until(condition: Callable[[], bool], seconds: float = START) -> None:
    async with asyncio.timeout(scaled(seconds)):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


def shorten(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the watchdog's limits, for tests that wait for them."""
    monkeypatch.setattr(watchdog, "SLACK", scaled(2.0))
    monkeypatch.setattr(watchdog, "FIRST_STEP_SLACK", scaled(5.0))
