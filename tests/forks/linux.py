"""The Linux system calls for which Python has no function."""

import ctypes
import os
import platform
import signal
import struct
from pathlib import Path

PR_SET_PDEATHSIG, PR_GET_PDEATHSIG, PR_SET_MM, PR_SET_MM_MAP, PR_GET_TID_ADDRESS = 1, 2, 35, 14, 40
CLONE_PARENT, CLONE_CHILD_CLEARTID, CLONE_CHILD_SETTID = 0x8000, 0x200000, 0x1000000
CLONE = {"x86_64": 56, "aarch64": 220}.get(platform.machine())

_libc = ctypes.PyDLL(None, use_errno=True)  # PyDLL keeps the interpreter's lock, as a fork must.
_shown = []
"""The memory from which /proc reads the command line and the environment."""


def _call(name, *arguments):
    result = getattr(_libc, name)(*map(ctypes.c_long, arguments))
    if result == -1:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")
    return result


def _read(option):
    value = ctypes.c_long()
    _call("prctl", option, ctypes.addressof(value), 0, 0, 0)
    return value.value


def death_signal():
    """Return the signal that this process receives when its parent dies, or 0."""
    return _read(PR_GET_PDEATHSIG)


def set_death_signal(number):
    _call("prctl", PR_SET_PDEATHSIG, number, 0, 0, 0)


def enter_namespace(descriptor):
    _call("setns", descriptor, 0)


def fork_sibling():
    """Act like ``os.fork``, but give the new process this one's parent. The caller must have no other thread."""
    # The C library keeps the thread's id at this address, where the kernel writes the new one.
    thread_id = _read(PR_GET_TID_ADDRESS)
    flags = CLONE_PARENT | CLONE_CHILD_SETTID | CLONE_CHILD_CLEARTID | signal.SIGCHLD
    _libc.PyOS_BeforeFork()
    pid = -1
    try:
        pid = _call("syscall", CLONE, flags, 0, 0, thread_id, thread_id)  # The CPUs differ in which of the two counts.
    finally:
        (_libc.PyOS_AfterFork_Parent if pid else _libc.PyOS_AfterFork_Child)()
    return pid


def show(words, environment):
    """Set what /proc/self/cmdline and /proc/self/environ hold."""
    command = b"".join(os.fsencode(word) + b"\0" for word in words)
    variables = b"".join(os.fsencode(f"{name}={value}") + b"\0" for name, value in environment.items())
    text = ctypes.create_string_buffer(command + variables)
    _shown.append(text)
    start = ctypes.addressof(text)
    middle = start + len(command)
    stat = dict(enumerate(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split(), 3))
    code, data, heap, stack = (26, 27), (45, 46), 47, 28  # the numbers of the fields in proc(5)
    layout = ctypes.create_string_buffer(104)  # struct prctl_mm_map
    _libc.sbrk.restype = ctypes.c_void_p
    unchanged = [int(stat[field]) for field in (*code, *data, heap)]
    arguments = (start, middle, middle, middle + len(variables))
    struct.pack_into("12QIi", layout, 0, *unchanged, _call("sbrk", 0), int(stat[stack]), *arguments, 0, 0, -1)
    _call("prctl", PR_SET_MM, PR_SET_MM_MAP, ctypes.addressof(layout), len(layout), 0)
