"""What a new program inherits from the process that starts it. That process reads it, and the fork adopts it."""

import fcntl
import os
import resource
import signal
from pathlib import Path

from . import linux

LIMITS = sorted({number for name, number in vars(resource).items() if name.startswith("RLIMIT_")})
MEMORY_LIMITS = resource.RLIMIT_AS, resource.RLIMIT_DATA, resource.RLIMIT_STACK
OWN = Path("/proc/thread-self")
OOM_SCORE = Path("/proc/self/oom_score_adj")
NETWORK = OWN / "ns/net"
CATCHABLE = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}


def _status():
    return dict(line.split(":", 1) for line in (OWN / "status").read_text(errors="replace").splitlines())


def unchangeable():
    """Return what a fork cannot adopt, and must therefore have in common with the process that asks for it."""
    status = _status()
    return {
        **{name: status.get(name) for name in ("Uid", "Gid", "Groups", "CapEff", "CapBnd", "NoNewPrivs", "Seccomp")},
        **{name: os.readlink(OWN / "ns" / name) for name in ("mnt", "uts", "ipc", "user", "pid_for_children")},
        "cgroup": (OWN / "cgroup").read_text(),
        "memory limit": str([resource.getrlimit(number) for number in MEMORY_LIMITS]),
        "session": os.getsid(0),
    }


def read():
    """Return the attributes of the calling thread that an ``exec`` keeps."""
    status = _status()
    return {
        "umask": int(status["Umask"], 8),
        "ignored": int(status["SigIgn"], 16),
        "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "limits": [resource.getrlimit(number) for number in LIMITS],
        "niceness": os.getpriority(os.PRIO_PROCESS, 0),
        "policy": os.sched_getscheduler(0),
        "cores": sorted(os.sched_getaffinity(0)),
        "oom_score": OOM_SCORE.read_text(),
        "group": os.getpgrp(),
        "is_new_session": False,
        "death_signal": 0,
    }


def adopt(wanted, folder, network):
    """Take on the attributes, except for the signals. ``folder`` and ``network`` are descriptors."""
    if wanted["is_new_session"]:
        os.setsid()
    else:
        os.setpgid(0, wanted["group"])
    linux.set_death_signal(wanted["death_signal"])
    os.fchdir(folder)
    if not os.path.samestat(os.fstat(network), NETWORK.stat()):
        linux.enter_namespace(network)
    os.umask(wanted["umask"])
    os.setpriority(os.PRIO_PROCESS, 0, wanted["niceness"])
    os.sched_setscheduler(0, wanted["policy"], os.sched_param(0))
    os.sched_setaffinity(0, wanted["cores"])
    if OOM_SCORE.read_text() != wanted["oom_score"]:
        OOM_SCORE.write_text(wanted["oom_score"])
    for number, limit in zip(LIMITS, wanted["limits"], strict=True):
        resource.setrlimit(number, tuple(limit))


def adopt_signals(wanted):
    """Handle signals as a Python that has just started. Those that came in the meantime are delivered now."""
    for number in CATCHABLE:
        if wanted["ignored"] >> (number - 1) & 1 or number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_IGN)
        else:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, wanted["blocked"])


def keep_only(descriptors):
    """Close all descriptors, except that each value of ``descriptors`` gets its key as its number."""
    above = max(*descriptors, *descriptors.values()) + 1
    copies = {number: fcntl.fcntl(source, fcntl.F_DUPFD, above) for number, source in descriptors.items()}
    for number, copy in copies.items():
        os.dup2(copy, number)
    for number in set(map(int, os.listdir("/proc/self/fd"))) - set(descriptors):
        os.closerange(number, number + 1)  # This ignores the listing's own descriptor, which is closed already.
