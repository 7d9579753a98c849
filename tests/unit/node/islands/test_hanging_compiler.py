"""A compiler that hangs keeps neither its own node nor the others waiting for ever."""

from __future__ import annotations

import asyncio
import shlex

from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.trainer import base_supervisor
from atoll.node.islands.trainer.channel import Compiling
from atoll.node.models.config import DataConfig, InnerConfig, ModelConfig
from atoll.protocol.base import child_process

MODEL = ModelConfig.from_table({"width": 32, "heads": 2, "kv_heads": 2, "ffn": 64, "layers": 1, "context": 32})


def live_once(monkeypatch, tmp_path, compiler):
    """Run a child that starts to compile with a shell command. Return what the island lacks at each event."""
    announcement = shlex.quote(child_process.line(Compiling("key")).decode())
    monkeypatch.setattr(child_process, "command", lambda _: ["sh", "-c", f"printf %s {announcement} >&0; {compiler}"])
    monkeypatch.setattr(base_supervisor, "COMPILE_TIMEOUT", 0.2)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    lacks = {}

    async def main():
        def log(event, _):
            lacks[event] = island.lacks

        island = TrainerProcess(MODEL, DataConfig(), InnerConfig(), 10, 10, device="cpu", log=log)
        try:
            assert await island._supervisor._live_once()
        finally:
            await island.close()

    asyncio.run(main())
    return lacks


def test_a_node_leaves_the_rounds_only_while_its_trainer_compiles(monkeypatch, tmp_path):
    assert live_once(monkeypatch, tmp_path, "exec sleep 15") == {"compiling": "the compiler", "warning": ""}


def test_the_compilers_own_process_ends_with_the_trainer(monkeypatch, tmp_path):
    """Triton's C compiler inherits the trainer's standard error, whose end the supervisor awaits."""
    survived = tmp_path / "survived"
    live_once(monkeypatch, tmp_path, f"(sleep 15; touch {shlex.quote(str(survived))}) & wait")
    assert not survived.exists()
