"""Hides from atoll what macOS lacks: /proc, /sys, prctl and several system calls.

Libraries still see them, because on a Mac they have other means. psutil, for example, asks the kernel there.
"""

import builtins
import errno
import io
import os
import sys
from pathlib import Path

MISSING_CALLS = ("posix_fallocate", "sched_getaffinity")
PATH_CALLS = [(builtins, "open"), (io, "open"), (os, "open"), (os, "stat"), (os, "listdir"), (os, "readlink")]
SITE = """
import runpy

runpy.run_path({file!r})["hide"](setattr, delattr)

from atoll.node.runtime.own_pc import sleep_lock

sleep_lock.CAFFEINATE = {caffeinate!r}
"""


def hide(set_attribute, delete_attribute):
    """Change this process with the given functions, such as those of ``monkeypatch``."""
    from atoll.protocol.base import process_limits

    for module, name in PATH_CALLS:
        set_attribute(module, name, _without_linux_folders(getattr(module, name)))
    for name in MISSING_CALLS:
        delete_attribute(os, name)
    set_attribute(os, "process_cpu_count", os.cpu_count)  # As os does where it has no sched_getaffinity.
    set_attribute(process_limits, "_memfd_create", None)
    set_attribute(process_limits, "_prctl", None)
    set_attribute(process_limits, "HAS_PRCTL", False)


def fake_caffeinate(folder):
    """Return a program that notes its arguments in ``caffeinate.calls``, and ends with the process after ``-w``."""
    program = folder / "caffeinate"
    program.write_text('#!/bin/sh\necho "$$ $*" >>"$0.calls"\nexec tail -s 0.1 --pid "$3" -f /dev/null\n')
    program.chmod(0o755)
    return str(program)


def caffeinate_calls(folder):
    """Return the arguments of each :func:`fake_caffeinate` that has started, by its process id."""
    file = folder / "caffeinate.calls"
    lines = file.read_text().splitlines() if file.exists() else []
    return {int(pid): words for pid, *words in map(str.split, lines)}


def site_folder(folder):
    """Return a folder for ``PYTHONPATH`` with which each Python process hides all this."""
    site = folder / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(SITE.format(file=__file__, caffeinate=fake_caffeinate(folder)))
    return str(site)


def _without_linux_folders(call):
    def hiding(path=".", *arguments, **options):
        is_hidden = isinstance(path, str | Path) and f"{path}/".startswith(("/proc/", "/sys/"))
        if is_hidden and _is_called_by_atoll():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return call(path, *arguments, **options)

    return hiding


def _is_called_by_atoll():
    frame = sys._getframe(2)
    while frame is not None:
        package = (frame.f_globals.get("__package__") or frame.f_globals.get("__name__", "")).partition(".")[0]
        if package not in sys.stdlib_module_names:
            return package == "atoll"
        frame = frame.f_back
    return False
