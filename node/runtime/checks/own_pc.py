"""The doctor's checks for a node on somebody's own PC: what it gives way to, sleep, and its service in WSL2."""

import getpass
import os
import time
from pathlib import Path

from ..options import NodeOptions
from ..own_pc import sleep_lock, windows, wsl_startup
from ..own_pc.giving_way import GivingWay
from ..own_pc.signals import READ_EVERY, SignalUnavailable
from .resources import Finding

LINGER_FOLDER = Path("/var/lib/systemd/linger")
SYSTEM_UNITS = Path("/etc/systemd/system")


def check_own_pc(options: NodeOptions, *, has_gpu: bool) -> list[Finding]:
    """Return the findings that apply to this machine and these options. This blocks for seconds."""
    findings = _check_signals(GivingWay(options.give_way, options.pause_for, has_gpu))
    findings += [_check_sleep(way) for way in sleep_lock.ways()]
    if windows.is_wsl():
        findings += _check_wsl_service()
    return findings


def _warning(check: str, problem: str) -> Finding:
    cause, _, fix = problem.partition("; ")
    return Finding(check, "warning", cause, fix)


def _check_signals(watch: GivingWay) -> list[Finding]:
    if not watch.probes:
        return []
    for delay in (0.0, READ_EVERY):  # A load is the difference between two readings.
        time.sleep(delay)
        for probe in watch.probes:
            probe.read_now()
    findings = []
    for probe in watch.probes:
        if probe.problem:
            findings.append(_warning("giving way", watch.describe_problem(probe)))
        else:
            now = f", and would pause now, because {probe.latest}" if probe.latest else ""
            findings.append(Finding("giving way", "ok", f"the node watches {probe.signal.subject}{now}"))
    if watch.blind_spot:
        findings.append(_warning("giving way", watch.blind_spot))
    return findings


def _check_sleep(way: sleep_lock.Inhibitor) -> Finding:
    program = os.path.basename(way.command[0])
    why = sleep_lock.refusal(way)
    if why and way.fix:
        return _warning("sleep", sleep_lock.describe_refusal(way, why))
    if why:
        message = f"{program} has failed ({why}), but no login screen or timer of logind suspends this computer"
        return Finding("sleep", "skipped", message)
    message = f"{program} grants a lock against sleep, which a node holds while it trains on mains power"
    if program == "systemd-inhibit" and way.fix:
        message += ". A service may get it only while its user is logged in at this computer"
    return Finding("sleep", "ok", message)


def _check_wsl_service() -> list[Finding]:
    user_units = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "systemd", "user")
    has_user_unit = any(user_units.glob("*.wants/atoll-*.service"))
    if not has_user_unit and not any(SYSTEM_UNITS.glob("*.wants/atoll-*.service")):
        message = "no service of atoll is enabled, so a node needs an open terminal"
        return [Finding("service", "skipped", f"{message} (see --service systemd of atoll node)")]
    commands = wsl_startup.commands()
    findings = []
    if has_user_unit and not (LINGER_FOLDER / getpass.getuser()).exists():
        message = "the service starts only when you open a terminal"
        findings.append(Finding("service", "warning", message, "run `sudo loginctl enable-linger $USER`"))
    try:
        if not wsl_startup.has_entry():
            findings.append(Finding("service", "warning", "Windows does not start this Linux at logon", commands.add))
    except SignalUnavailable as error:
        findings.append(_warning("service", str(error)))
    if not wsl_startup.is_kept_running():
        message = "Windows can stop this Linux when its last terminal closes"
        findings.append(Finding("service", "warning", message, commands.start))
    return findings or [Finding("service", "ok", "Windows starts this Linux at logon, and keeps it running")]
