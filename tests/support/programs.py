"""Programs that a test starts as a PC's owner would, and stand-ins for the programs of a system."""

import contextlib
import os
import shutil
import signal
import subprocess

import psutil

from ..real.harness import until


@contextlib.contextmanager
def foreign(*command, env=None):
    """Run a command that is no descendant of this process, and yield its process id."""
    shell = ["sh", "-c", '"$@" >/dev/null 2>&1 & echo $!', "sh", *map(str, command)]
    pid = int(subprocess.run(shell, capture_output=True, check=True, env=env).stdout)
    try:
        until("the program's start", lambda: psutil.Process(pid).cmdline()[:1] not in ([], ["sh"]), 30)
        yield pid
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def named(folder, name, original="sleep"):
    """Return a link with this name to a program."""
    (folder / name).symlink_to(shutil.which(original))
    return folder / name


def script(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path
