"""Finds out whether this machine can run a service, and for how long."""

import sys
from pathlib import Path

from atoll.node.runtime.own_pc import wsl_startup
from atoll.node.runtime.own_pc.windows import is_wsl

SYSTEMD_FOLDER = Path("/run/systemd/system")
"""It exists only if systemd has started the system. Containers often have ``systemctl`` without that."""


def service_manager() -> str | None:
    """Return ``systemd`` or ``launchd``, or None if neither runs here."""
    if sys.platform == "darwin":
        return "launchd"
    return "systemd" if SYSTEMD_FOLDER.is_dir() else None


def windows_steps() -> list[list[str]]:
    """Return what a service in WSL2 needs of Windows, as paragraphs that each have a sentence and its commands."""
    return wsl_startup.instructions() if is_wsl() else []


def service_warnings(kind: str) -> list[str]:
    """Return the reasons why a service from ``--service KIND`` would not start here, or not keep running.

    Its files are still written, because an image may be built without the manager that will boot it.
    """
    warnings = []
    manager = service_manager()
    if kind not in ("compose", manager):
        if manager is not None:
            fix = f"use --service {manager}"
        elif is_wsl():
            fix = "set systemd=true under [boot] in /etc/wsl.conf, run `wsl --shutdown`, and use --service systemd"
        else:
            fix = "run atoll without --service, under this machine's own supervisor or a container's restart policy"
        warnings.append(f"{kind} is not running here, so the printed commands cannot start this service; {fix}")
    if is_wsl():
        warnings.append(
            "Windows stops WSL and its services when the last terminal closes, and does not start it at logon; "
            "run the commands for Windows too"
        )
    elif kind == manager == "launchd":
        warnings.append("launchd runs this service only while you are logged in, so log in after each restart")
    return warnings
