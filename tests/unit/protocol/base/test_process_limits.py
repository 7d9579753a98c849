"""Freed memory stays with the process: counted in page faults, in a process of its own."""

import os
import platform
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from atoll.protocol.base.process_limits import PR_SET_PDEATHSIG, prctl, schedule_as_batch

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


@pytest.mark.slow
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


@pytest.mark.skipif(sys.platform != "linux" or os.sched_getscheduler(0) != 0, reason="needs Linux's default policy")
@pytest.mark.parametrize(("before", "after"), [("SCHED_OTHER", "SCHED_BATCH"), ("SCHED_IDLE", "SCHED_IDLE")])
def test_only_the_calling_thread_becomes_a_batch_job_and_a_chosen_policy_stays(before, after):
    def policy():
        os.sched_setscheduler(0, getattr(os, before), os.sched_param(0))
        schedule_as_batch()
        return os.sched_getscheduler(0)

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(policy).result() == getattr(os, after)
    assert os.sched_getscheduler(0) == os.SCHED_OTHER
