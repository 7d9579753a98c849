"""Writes an agent for launchd, which runs a user's services on macOS."""

import os
import plistlib
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from atoll.protocol.base.errors import UsageError

from .service_files import Service, write_editable, write_error

SUPERVISOR = """\
cd "$1" || cd /
shift
trap 'kill $! 2>/dev/null; wait; exit 0' TERM
"$@" &
wait $!
case $? in {final_codes}) exit 0 ;; *) exit 1 ;; esac
"""
"""A shell script that takes a folder and a command. launchd tells only success from failure, so the script turns
the exit codes that call for no restart into success. Unlike ``WorkingDirectory``, it tolerates a missing folder."""


def write_agent(name: str, command: Sequence[str], variables: Mapping[str, str], final_codes: Sequence[int]) -> Service:
    """Write an agent that runs ``command`` from login on, and restarts it unless it exits with a final code.

    The file is private, because launchd has no other place for variables such as tokens.
    """
    library = Path.home() / "Library"
    file = library / "LaunchAgents" / f"{name}.plist"
    log = library / "Logs" / f"{name}.log"
    script = SUPERVISOR.format(final_codes="|".join(map(str, final_codes)))
    agent = {
        "Label": name,
        "ProgramArguments": ["/bin/sh", "-c", script, name, os.getcwd(), *command],
        "EnvironmentVariables": dict(variables),
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ThrottleInterval": 30,
        "ExitTimeOut": 30,
        "ProcessType": "Interactive",  # launchd throttles the CPU and the disk for every other type.
        "StandardOutPath": str(log),
        "StandardErrorPath": str(log),
    }
    try:
        text = plistlib.dumps(agent).decode()
    except ValueError:
        raise UsageError(
            "--service launchd cannot store control characters or bytes that are not UTF-8; "
            "remove them from the options, the folder names and the environment"
        ) from None
    try:
        log.parent.mkdir(parents=True, exist_ok=True)
        os.close(os.open(log, os.O_WRONLY | os.O_CREAT, 0o600))  # A server's output can hold an invitation.
    except OSError as error:
        raise write_error(log, error) from None
    is_written = write_editable(file, text, is_private=True)

    domain = f"gui/{os.getuid()}"
    # A loaded agent keeps its old options, and cannot be loaded again until it has stopped.
    start = (
        f"launchctl bootout {domain}/{name} 2>/dev/null; "
        f"while launchctl print {domain}/{name} >/dev/null 2>&1; do sleep 1; done; "
        f"launchctl bootstrap {domain} {shlex.quote(str(file))}"
    )
    return Service(file, start, f"tail -f {shlex.quote(str(log))}", is_written)
