"""Find the processes that .ci/run left running. They are recognised by ATOLL_CI_MARK in their environment.

If any are still alive after ten seconds, the script prints them and exits with code 1. With ``--end`` it kills them
first. It reads /proc, so it does nothing on systems other than Linux.
"""

import os
import signal
import sys
import time
from pathlib import Path

PROC = Path("/proc")


def ancestors(pid: int) -> set[int]:
    """Return ``pid`` and the ids of all its ancestors."""
    found = set()
    while pid > 0 and pid not in found:
        found.add(pid)
        try:
            # The process name in parentheses may contain any character. The parent id is the second field after it.
            pid = int((PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()[1])
        except OSError, ValueError:
            break
    return found


def marked(mark: str) -> dict[int, str]:
    """Return the command line of each marked process by its id, except for this process and its ancestors."""
    wanted = f"ATOLL_CI_MARK={mark}".encode()
    own = ancestors(os.getpid())
    found = {}
    for folder in PROC.glob("[0-9]*"):
        if int(folder.name) in own:
            continue
        try:
            if wanted in (folder / "environ").read_bytes().split(b"\0"):
                command = (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                found[int(folder.name)] = command.strip()
        except OSError:
            continue
    return found


def main() -> int:
    mark = os.environ.get("ATOLL_CI_MARK")
    if not mark or not PROC.is_dir():
        return 0
    end = "--end" in sys.argv[1:]
    deadline = time.monotonic() + 10
    while (found := marked(mark)) and time.monotonic() < deadline:
        for pid in found if end else ():
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
        time.sleep(0.2)
    for pid, command in found.items():
        print(f"still running: {pid} {command}", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
