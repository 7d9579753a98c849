"""Ctrl-Z, and what a parent learns from a child that has failed."""

import asyncio
import contextlib
import signal
import subprocess
import sys
import time

import psutil
import pytest

from atoll.protocol.base.child_process import ChildProcess, exit_text

COMMAND = """
import subprocess, time
from atoll import __main__ as program

def run(arguments, environment):
    print(subprocess.Popen(["sleep", "60"], start_new_session=True).pid, flush=True)
    while True:
        time.sleep(0.05)

program.run = run
program.main(["node"])
"""


def wait_until_stopped(process, is_stopped):
    deadline = time.monotonic() + 20
    while (process.status() == psutil.STATUS_STOPPED) != is_stopped:
        assert time.monotonic() < deadline, process
        time.sleep(0.01)


@pytest.mark.slow
def test_children_are_suspended_with_the_command_and_wake_when_it_continues_or_is_killed():
    with subprocess.Popen([sys.executable, "-c", COMMAND], stdout=subprocess.PIPE, process_group=0) as command:
        parent, child = psutil.Process(command.pid), psutil.Process(int(command.stdout.readline()))
        try:
            for number in (signal.SIGCONT, signal.SIGKILL):
                while len(parent.children()) > 1:  # The last suspension is still being undone.
                    time.sleep(0.01)
                time.sleep(0.2)
                parent.send_signal(signal.SIGTSTP)
                wait_until_stopped(parent, True)
                wait_until_stopped(child, True)
                parent.send_signal(number)
                wait_until_stopped(child, False)
        finally:
            command.kill()
            with contextlib.suppress(psutil.Error):
                child.kill()


@pytest.mark.parametrize(("module", "said"), [("no_such_module", "No module named no_such_module"), ("os", "code 0")])
def test_a_child_with_a_log_is_quoted_but_an_earlier_one_is_not(tmp_path, module, said):
    (log := tmp_path / "log").write_text("earlier words\n")

    async def main():
        child = await ChildProcess.start(module, log=log)
        await child.wait()
        return exit_text(*await child.close())

    assert asyncio.run(main()).endswith(said)
