"""A compiler that hangs keeps neither its own node nor the others waiting for ever."""

import asyncio
import os
import shlex
import signal

import pytest

from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.trainer import base_supervisor
from atoll.node.islands.trainer.channel import Compiling, Ready, TrialEnded
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base import child_process

MODEL = ModelConfig.from_table({"width": 32, "heads": 2, "kv_heads": 2, "ffn": 64, "layers": 1, "context": 32})


def live_once(monkeypatch, tmp_path, compiler, messages=None, killed_at=None):
    """Run a child that starts to compile with a shell command.

    Return what the island lacks at each event, and whether its next child may compile.
    """
    announcement = shlex.quote(b"".join(map(child_process.line, messages or [Compiling()])).decode())
    monkeypatch.setattr(child_process, "command", lambda _: ["sh", "-c", f"printf %s {announcement} >&0; {compiler}"])
    monkeypatch.setattr(base_supervisor, "COMPILE_TIMEOUT", 0.2)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    lacks = {}

    async def main():
        def log(event, _):
            lacks[event] = island.lacks
            if event == killed_at:
                os.killpg(island.pid, signal.SIGKILL)

        island = TrainerProcess(MODEL, DataConfig(), InnerConfig(), 10, 10, device="cpu", log=log)
        try:
            assert await island._supervisor._live_once()
            return lacks, island._supervisor._restarts.may_compile
        finally:
            await island.close()

    return asyncio.run(main())


def test_a_node_leaves_the_rounds_only_while_its_trainer_compiles(monkeypatch, tmp_path):
    assert live_once(monkeypatch, tmp_path, "exec sleep 15") == ({"compiling": "the compiler", "warning": ""}, False)


def test_the_compilers_own_process_ends_with_the_trainer(monkeypatch, tmp_path):
    """Triton's C compiler inherits the trainer's standard error, whose end the supervisor awaits."""
    survived = tmp_path / "survived"
    live_once(monkeypatch, tmp_path, f"(sleep 15; touch {shlex.quote(str(survived))}) & wait")
    assert not survived.exists()


@pytest.mark.parametrize("has_trial_ended", [False, True])
def test_a_trial_in_the_background_keeps_the_node_in_the_rounds(monkeypatch, tmp_path, has_trial_ended):
    messages = [Ready("cpu", "CPU", 1, "float32", 1), Compiling()]
    if has_trial_ended:
        messages.append(TrialEnded(True, 2.0))
    lacks, may_compile = live_once(
        monkeypatch, tmp_path, "sleep 15", messages, "compiled" if has_trial_ended else "compiling"
    )
    assert lacks["compiling"] == ""
    assert may_compile == ("compiled" in lacks) == has_trial_ended
    assert not (tmp_path / "atoll" / "compiled").exists()
