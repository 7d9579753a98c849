"""Freed memory stays with the process: counted in page faults, in a process of its own."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

from atoll.protocol.base.process_limits import PR_SET_PDEATHSIG, prctl

CODE = """
import ctypes, resource, sys
ctypes.CDLL(None).prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE: a huge page is one fault, where there is one
from atoll.protocol.base.process_limits import keep_freed_memory
if sys.argv[1] == "keep":
    assert keep_freed_memory()
def turn():
    blocks = [bytearray(5 << 20) for _ in range(8)]
for _ in range(3):
    turn()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(10):
    turn()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc can be told")
def test_freed_memory_is_used_again() -> None:
    def faults(how: str) -> int:
        done = subprocess.run([sys.executable, "-c", CODE, how], capture_output=True, text=True, check=True)
        return int(done.stdout)

    pages = 10 * 8 * (5 << 20) // resource_page()
    assert faults("keep") < pages / 10
    assert faults("leave") > pages / 4  # else this test shows nothing


def resource_page() -> int:
    import resource

    return resource.getpagesize()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has prctl")
def test_prctl_reports_whether_the_kernel_accepted_the_call():
    assert prctl(PR_SET_PDEATHSIG, 0)
    assert not prctl(PR_SET_PDEATHSIG, 10_000)
