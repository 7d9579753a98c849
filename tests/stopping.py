"""Waits for SIGSTOP and SIGKILL to take effect.

The kernel gives a signal to one thread of a process, as a rule its first. Until that one has been given a processor
the others run on: on a busy machine long enough to answer what they are asked.
"""

import contextlib
import os
import signal
import subprocess
import time
from pathlib import Path

LIMIT = 60.0
"""Seconds until every thread must have been given a processor to stop or end on."""


def stop(*pids: int) -> None:
    """Stop processes, and return when no thread of theirs runs any more. Those that have ended are none's business.

    Raises :class:`TimeoutError`. Without /proc nothing is waited for.
    """
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)
    deadline = time.monotonic() + LIMIT
    while running := [pid for pid in pids if not _stands(pid)]:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{LIMIT:.0f} s after SIGSTOP there still run threads of {running}")
        time.sleep(0.002)


def wait_for_end(pid: int) -> None:
    """Return when a process that is not our child has ended. Otherwise kill it and raise :class:`TimeoutError`."""
    deadline = time.monotonic() + LIMIT
    query = ["ps", "-o", "stat=", "-p", str(pid)]
    while subprocess.run(query, capture_output=True, text=True, check=False).stdout.strip()[:1] not in ("", "Z", "X"):
        if time.monotonic() > deadline:
            os.kill(pid, signal.SIGKILL)
            raise TimeoutError(f"process {pid} still ran after {LIMIT:.0f} s")
        time.sleep(0.02)


def _stands(pid: int) -> bool:
    """Whether all threads of a process are stopped, or dead."""
    gone = FileNotFoundError, ProcessLookupError
    found = set()
    with contextlib.suppress(*gone):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(*gone):
                found.add((task / "stat").read_text().rpartition(")")[2].split()[0])
    return found <= set("TtZX")
