"""Child processes: the channel, their last words, one-shot calls, and death with the parent."""

import asyncio
import os
import signal
import subprocess
import sys

import psutil
import pytest

from atoll.protocol.base import child_process
from atoll.protocol.base.child_process import BlockingChild, ChildFailed, ChildProcess, call, exit_text
from atoll.protocol.base.errors import DataError

pytestmark = pytest.mark.cold

ECHO = """
import sys, time
from atoll.protocol.base.child_process import Parent
print("a library prints")
print("x" * 200_000, "\\nlast words", file=sys.stderr, flush=True)
parent = Parent()
parent.listen(lambda line: parent.send(int(line) + 1))
time.sleep(600)
"""
ONCE = """
import os, sys, time
from atoll.protocol.base.child_process import answer
from atoll.protocol.base.errors import DataError
def compute(how):
    print("no line break", end="")
    if how == "refuse":
        raise DataError("no file \\udcff")
    if how == "crash":
        raise KeyError("bug")
    if how == "kill":
        os.kill(os.getpid(), 9)
    if how == "hang":
        time.sleep(600)
    return [1, 2]
code = answer(lambda: compute(sys.argv[1]))
print("a library says goodbye")
sys.exit(code)
"""


@pytest.fixture(autouse=True)
def modules(tmp_path, monkeypatch):
    (tmp_path / "echo.py").write_text(ECHO)
    (tmp_path / "once.py").write_text(ONCE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path) + os.pathsep + os.pathsep.join(sys.path))


def test_a_child_answers_and_its_last_words_are_kept():
    async def talk():
        child = await ChildProcess.start("echo")
        child.send(41)
        assert await child.receive(int) == 42
        child.kill()
        assert await child.receive(int) is None
        child.send(1)
        return await child.close()

    code, words = asyncio.run(talk())
    assert code == -signal.SIGKILL
    assert len(words) <= 4000
    assert exit_text(code, words).endswith("its last output was: last words")


def test_a_busy_child_exits_when_its_channel_closes(tmp_path):
    async def talk():
        child = await ChildProcess.start("echo", log=tmp_path / "log")
        child.writer.close()
        return await asyncio.wait_for(child.wait(), 60)

    code, words = asyncio.run(talk())
    assert (code, words[-10:]) == (0, "last words")
    assert "last words" in (tmp_path / "log").read_text()


def test_a_blocking_child_is_ended_by_close():
    child = BlockingChild("echo")
    child.channel.sendall(b"1\n")
    assert child.channel.recv(10) == b"2\n"
    code, words = child.wait(0)
    assert (code, words[-10:]) == (None, "last words")
    child.close(60)
    assert child.process.returncode is not None


@pytest.mark.slow
def test_a_child_does_not_outlive_a_killed_parent():
    script = (
        "from atoll.protocol.base.child_process import BlockingChild\n"
        "child = BlockingChild('echo'); child.channel.sendall(b'1\\n'); child.channel.recv(9)\n"
        "print(child.process.pid, flush=True); input()"
    )
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        child = psutil.Process(int(parent.stdout.readline()))
        parent.kill()
    for _ in range(600):
        try:
            if child.status() == psutil.STATUS_ZOMBIE:
                return
            child.wait(0.1)
        except psutil.NoSuchProcess:
            return
        except psutil.TimeoutExpired:
            continue
    pytest.fail("the child is still running")


def test_a_call_returns_the_value_whatever_else_is_printed():
    assert call("once", "work", kind=tuple[int, ...]) == (1, 2)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("how", "kind", "message"),
    [
        ("refuse", DataError, r"no file \?"),
        ("crash", ChildFailed, "ended with code 1; its last output was: KeyError: 'bug'"),
        ("kill", ChildFailed, "SIGKILL, as happens when the machine runs out of memory"),
        ("hang", ChildFailed, "did not answer within"),
    ],
)
def test_a_failed_call_names_the_cause(how, kind, message):
    with pytest.raises(kind, match=message):
        call("once", how, kind=object, timeout=0.5 if how == "hang" else None)


def test_the_log_of_a_running_child_keeps_only_its_newest_output(tmp_path, monkeypatch):
    (tmp_path / "chatty.py").write_text(ECHO)
    monkeypatch.setattr(child_process, "MAX_LOG", 10_000)
    monkeypatch.setattr(child_process, "TRIM_EVERY", 0.01)
    log = tmp_path / "child.log"

    async def main():
        path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
        child = await ChildProcess.start("chatty", env={"PYTHONPATH": path}, log=log)
        try:
            child.send(1)
            assert await child.receive(int) == 2
            async with asyncio.timeout(10):
                while log.stat().st_size > 10_000:  # noqa: ASYNC110 - a timer cuts the file
                    await asyncio.sleep(0.01)
        finally:
            await child.close()

    asyncio.run(main())
    assert 0 < log.stat().st_size <= 10_000
