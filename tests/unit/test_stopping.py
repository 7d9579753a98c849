"""A process that was stopped does nothing more: none of its threads does."""

import mmap
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from .. import stopping
from ..stopping import stop

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")

COUNTS = """
import mmap, sys, threading, time
with open(sys.argv[1], "r+b") as file:
    memory = mmap.mmap(file.fileno(), 8)
def count():
    number = 0
    while True:
        number += 1
        memory[:] = number.to_bytes(8, "little")
threading.Thread(target=count, daemon=True).start()
print(flush=True)
time.sleep(600)
"""
"""Not the first thread works, but the second."""


@dataclass
class Counting:
    pid: int
    counter: mmap.mmap

    def goes_on(self) -> bool:
        before = self.counter[:]
        time.sleep(0.05)  # in which it would
        return self.counter[:] != before


@pytest.fixture
def counting(tmp_path: Path) -> Iterator[Counting]:
    path = tmp_path / "counter"
    path.write_bytes(bytes(8))
    with (
        path.open("r+b") as file,
        mmap.mmap(file.fileno(), 8) as memory,
        subprocess.Popen([sys.executable, "-c", COUNTS, str(path)], stdout=subprocess.PIPE) as process,
    ):
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"\n"
            yield Counting(process.pid, memory)
        finally:
            process.kill()


def test_no_thread_runs_on(counting: Counting) -> None:
    stop(counting.pid)
    assert not counting.goes_on()


def test_a_signal_that_takes_effect_late_is_waited_for(counting: Counting, monkeypatch: pytest.MonkeyPatch) -> None:
    late: list[threading.Timer] = []

    def kill(pid: int, number: int) -> None:
        late.append(threading.Timer(0.3, os.kill, (pid, number)))
        late[-1].start()

    monkeypatch.setattr(stopping, "os", SimpleNamespace(kill=kill))
    stop(counting.pid)
    assert not counting.goes_on()
    late[0].join()


def test_one_that_never_takes_effect_is_an_error(counting: Counting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stopping, "os", SimpleNamespace(kill=lambda pid, number: None))
    monkeypatch.setattr(stopping, "LIMIT", 0.1)
    with pytest.raises(TimeoutError, match=f"there still run threads of .{counting.pid}"):
        stop(counting.pid)


def test_who_has_ended_is_not_waited_for() -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        stop(process.pid)  # a zombie
    stop(process.pid)
