"""State folders, keys and files on drives that lack some file system calls, and in a read-only home."""

import errno
import fcntl
import os
import stat
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from atoll.protocol.base.disk import FolderDisk, replace_file
from atoll.protocol.base.errors import AtollError, ResourceError, StateLocked
from atoll.protocol.base.state_folder import StateFolder, default_state
from atoll.protocol.wire.identity import load_or_create_identity

CALLS = ["os.chmod", "os.fchmod", "fcntl.flock", "os.fsync", "os.posix_fallocate", "os.link"]


def failing(number):
    def call(*_, **__):
        raise OSError(number, os.strerror(number))

    return call


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM])
@pytest.mark.parametrize("calls", [*([call] for call in CALLS), CALLS], ids="+".join)
def test_everything_is_saved_and_found_again(tmp_path, monkeypatch, calls, number):
    for call in calls:
        monkeypatch.setattr(call, failing(number), raising=False)
    disk = FolderDisk(tmp_path)
    peer = load_or_create_identity(tmp_path / "key").peer_id
    disk.write("log/a", [b"one"])
    disk.allocate("incoming/b", 4)
    disk.patch("incoming/b", 1, b"xy")
    disk.sync("incoming/b")
    disk.rename("incoming/b", "log/b")
    for content in (b"old", b"new"):
        replace_file(tmp_path / "port", content, durable=True)
    with pytest.raises(StateLocked, match=f"process {os.getpid()}"):
        FolderDisk(tmp_path)
    disk.close()

    disk = FolderDisk(tmp_path)
    assert [disk.read(name) for name in ("log/a", "log/b", "port")] == [b"one", b"\0xy\0", b"new"]
    assert load_or_create_identity(tmp_path / "key").peer_id == peer
    disk.close()
    assert sorted(path.name for path in tmp_path.iterdir() if path.is_file()) == ["key", "lock", "port"]


@pytest.mark.parametrize("is_kind", [stat.S_ISDIR, stat.S_ISREG])
def test_a_failing_disk_is_still_reported(tmp_path, monkeypatch, is_kind):
    disk = FolderDisk(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda fd: is_kind(os.fstat(fd).st_mode) and failing(errno.EIO)())
    with pytest.raises(ResourceError, match="input/output"):
        disk.write("log/a", [b"one"])
    disk.close()


HOLDER = """
import errno, fcntl, pathlib, sys
from atoll.protocol.base.state_folder import StateFolder
def flock(*_):
    raise OSError(errno.ENOLCK, "No locks available")
fcntl.flock = flock
folder = StateFolder(pathlib.Path(sys.argv[1]))
print(flush=True)
sys.stdin.read()
"""


def test_without_flock_a_folder_is_locked_until_its_holder_is_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", failing(errno.ENOLCK))
    with subprocess.Popen([sys.executable, "-c", HOLDER, tmp_path], stdin=-1, stdout=-1) as holder:
        assert holder.stdout.readline() == b"\n"
        with pytest.raises(StateLocked, match=f"process {holder.pid}"):
            StateFolder(tmp_path)
        holder.kill()
    StateFolder(tmp_path).close()
    assert os.listdir(tmp_path) == ["lock"]


@pytest.mark.parametrize(
    ("name", "content"),
    [("lock.claim", "999999\ngpu-7\n"), (f"lock.claim.gpu-7.{'0' * 16}.999999.5.{'0' * 8}", "")],
    ids=["today's", "that of 0.11.0"],
)
def test_a_claim_from_another_machine_is_respected_and_named(tmp_path, monkeypatch, name, content):
    monkeypatch.setattr(fcntl, "flock", failing(errno.ENOSYS))
    claim = tmp_path / name
    claim.write_text(content)
    with pytest.raises(StateLocked, match=f"process 999999.*no file locks.*delete {claim}"):
        StateFolder(tmp_path)
    claim.unlink()
    StateFolder(tmp_path).close()


def test_without_hard_links_concurrent_creators_get_one_identity(tmp_path, monkeypatch):
    together, replace, replaced = threading.Barrier(2), os.replace, []

    def slow_replace(source, target):
        replaced.append(target)
        threading.Event().wait(0.05)  # Keeps the window between the check and the rename open.
        replace(source, target)

    monkeypatch.setattr(os, "link", lambda *_: (together.wait(10), failing(errno.EPERM)()))
    monkeypatch.setattr(os, "replace", slow_replace)
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(load_or_create_identity, [tmp_path / "key"] * 2)
    assert first.peer_id == second.peer_id
    assert len(replaced) == 1


@pytest.mark.parametrize(("number", "cause"), [(errno.EROFS, "read-only"), (errno.EACCES, "no permission")])
def test_a_read_only_home_names_both_remedies(tmp_path, monkeypatch, number, cause):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(Path, "mkdir", failing(number))
    with pytest.raises(AtollError, match=f"{cause}.*--state.*XDG_STATE_HOME"):
        StateFolder(default_state("ab" * 32))
