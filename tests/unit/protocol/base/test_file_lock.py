"""What users rely on in the lock of a state folder."""

import fcntl
import os
import stat
import subprocess
import sys

import pytest

from atoll.protocol.base.file_lock import LockHeld, is_locked, take_lock


def test_a_plain_flock_and_the_lock_exclude_each_other(tmp_path):
    path = tmp_path / "lock"
    path.write_text("123\n")
    with path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(LockHeld, match="process 123"):
            take_lock(path)
    lock = take_lock(path)
    with path.open() as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    lock.release()


def test_the_file_is_private_names_its_holder_and_stays(tmp_path):
    path = tmp_path / "lock"
    lock = take_lock(path)
    with pytest.raises(LockHeld, match=f"process {os.getpid()}"):
        take_lock(path)
    lock.release()
    lock.release()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert not is_locked(path)


HOLDER = """
import os, pathlib, sys
from atoll.protocol.base.file_lock import take_lock
lock = take_lock(pathlib.Path(sys.argv[1]))
if os.fork() == 0:
    print(flush=True)
sys.stdin.read()
"""


def test_the_lock_dies_with_its_process_although_a_child_lives_on(tmp_path):
    path = tmp_path / "lock"
    with subprocess.Popen([sys.executable, "-c", HOLDER, path], stdin=-1, stdout=-1) as holder:
        assert holder.stdout.readline() == b"\n"
        with pytest.raises(LockHeld, match=f"process {holder.pid}"):
            take_lock(path)
        holder.kill()
        holder.wait()
        take_lock(path).release()
