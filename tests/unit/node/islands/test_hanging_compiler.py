"""A compiler that hangs keeps neither its own node nor the others waiting for ever."""

import asyncio
import os
import shlex
import signal

import pytest

from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.trainer import base_supervisor
from atoll.node.islands.trainer.channel import Preparing, Ready
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base import child_process

MODEL = ModelConfig.from_table({"width": 32, "heads": 2, "kv_heads": 2, "ffn": 64, "layers": 1, "context": 32})


def live_once(monkeypatch, tmp_path, compiler, messages=None, killed_at=None, children=1):
    """Run a child that starts to compile with a shell command, or several in turn.

    Return what the island lacks at each event, and whether its next child may compile and capture.
    """
    announcement = shlex.quote(b"".join(map(child_process.line, messages or [Preparing("compiling")])).decode())
    monkeypatch.setattr(child_process, "command", lambda _: ["sh", "-c", f"printf %s {announcement} >&0; {compiler}"])
    monkeypatch.setattr(base_supervisor, "COMPILE_TIMEOUT", 0.2)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    lacks = {}

    async def main():
        def log(event, _):
            lacks[event] = island.lacks
            if event == killed_at:
                os.killpg(island.pid, signal.SIGTERM)  # SIGKILL would count as a lack of memory.

        island = TrainerProcess(MODEL, DataConfig(), InnerConfig(), 10, 10, device="cpu", log=log)
        try:
            for _ in range(children):
                assert await island._supervisor._live_once()
            restarts = island._supervisor._restarts
            return lacks, restarts.may_compile, restarts.may_fix_shapes
        finally:
            await island.close()

    return asyncio.run(main())


@pytest.mark.parametrize("task", ["capturing", "compiling"])
def test_the_next_trainer_leaves_out_what_the_last_one_did_not_finish(monkeypatch, tmp_path, task):
    lacks, may_compile, may_capture = live_once(monkeypatch, tmp_path, "exec sleep 15", [Preparing(task)])
    assert lacks == {task: "the compiler", "warning": ""}
    assert (may_compile, may_capture) == (task != "compiling", task != "capturing")


def test_the_compilers_own_process_ends_with_the_trainer(monkeypatch, tmp_path):
    """Triton's C compiler inherits the trainer's standard error, whose end the supervisor awaits."""
    survived = tmp_path / "survived"
    live_once(monkeypatch, tmp_path, f"(sleep 15; touch {shlex.quote(str(survived))}) & wait")
    assert not survived.exists()


def test_one_death_after_the_start_is_not_blamed_on_the_compiler(monkeypatch, tmp_path):
    messages = [Preparing("compiling"), Ready("cpu", "CPU", 1, "float32", 1, speedup=2.0, fitted={"compiled": True})]
    lacks, *allowed = live_once(monkeypatch, tmp_path, "sleep 15", messages, "trainer")
    assert (lacks["compiled"], allowed) == ("", [True, True])


@pytest.mark.parametrize(
    ("fast_paths", "expected"),
    [
        (["compiled", "graphs"], [False, True]),
        (["linear_kernels", "graphs"], [True, False]),
        (["linear_kernels"], [False, True]),
        ([], [True, True]),
    ],
)
def test_two_deaths_in_a_row_are_blamed_on_the_last_fast_path(monkeypatch, tmp_path, fast_paths, expected):
    messages = [Ready("cpu", "CPU", 1, "float32", 1, fitted=dict.fromkeys(fast_paths, True))]
    _, *allowed = live_once(monkeypatch, tmp_path, "sleep 15", messages, "trainer", children=2)
    assert allowed == expected
