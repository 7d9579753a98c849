"""What a node does differently on macOS, with Linux's facilities hidden."""

import asyncio
import errno
import fcntl
import os
import socket
import threading
from types import SimpleNamespace

import psutil
import pytest

from atoll.node.runtime.duties import stay_awake
from atoll.node.runtime.own_pc import sleep_lock
from atoll.protocol.base.file_lock import LockHeld, is_locked, take_claim, take_lock
from atoll.protocol.base.host_limits import available_memory
from atoll.protocol.libp2p.peers import packet_size
from tests.real.harness import until
from tests.support import like_a_mac


@pytest.fixture(autouse=True)
def hidden(monkeypatch):
    like_a_mac.hide(monkeypatch.setattr, monkeypatch.delattr)


def test_memory_in_use_is_not_available(monkeypatch):
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=16 << 30, available=3 << 30))
    assert available_memory() == 3 << 30


def test_a_lock_file_that_names_a_running_process_counts_only_while_it_is_held(tmp_path):
    file = tmp_path / "lock"
    lock = take_lock(file)
    assert is_locked(file)
    lock.release()
    assert int(file.read_text()) == os.getpid()
    assert not is_locked(file)


def test_looking_at_a_lock_does_not_keep_a_node_from_starting(tmp_path):
    file = tmp_path / "lock"
    with file.open("w") as looking:
        fcntl.flock(looking, fcntl.LOCK_SH)
        timer = threading.Timer(0.05, fcntl.flock, (looking, fcntl.LOCK_UN))
        timer.start()
        take_lock(file).release()
        timer.join()


def test_a_claim_whose_process_may_be_another_one_is_named(tmp_path):
    first = take_claim(tmp_path / "lock")
    (claim,) = tmp_path.iterdir()
    with pytest.raises(LockHeld) as held:
        take_claim(tmp_path / "lock")
    assert f"delete {claim}" in held.value.advice
    first.release()


def test_a_server_keeps_a_mac_awake_while_it_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(sleep_lock, "CAFFEINATE", like_a_mac.fake_caffeinate(tmp_path))
    with stay_awake.staying_awake(pytest.fail):
        until("caffeinate", lambda: like_a_mac.caffeinate_calls(tmp_path), 30)
    ((pid, words),) = like_a_mac.caffeinate_calls(tmp_path).items()
    assert words == ["-i", "-w", str(os.getpid())]
    assert not psutil.pid_exists(pid)


def test_a_mac_that_cannot_be_kept_awake_gets_a_warning(tmp_path, monkeypatch):
    monkeypatch.setattr(sleep_lock, "CAFFEINATE", str(tmp_path / "missing"))
    warnings = []
    with stay_awake.staying_awake(warnings.append):
        assert "System Settings" in warnings[0]


class NarrowPath(socket.socket):
    """A socket of macOS, whose segment size can only be lowered, on a path that drops large segments."""

    segment = 512

    def connect(self, address):
        self.segment = 1448
        super().connect(address)

    def getsockopt(self, level, option):
        is_segment = (level, option) == (socket.IPPROTO_TCP, socket.TCP_MAXSEG)
        return self.segment if is_segment else super().getsockopt(level, option)

    def setsockopt(self, level, option, value):
        assert (level, option) == (socket.IPPROTO_TCP, socket.TCP_MAXSEG)
        if value > self.segment:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self.segment = value

    def send(self, data):
        return len(data) if min(len(data), self.segment) > 1240 else super().send(data)


def test_dropped_packets_are_found_where_the_segment_size_can_only_be_lowered(monkeypatch):
    monkeypatch.setattr(packet_size, "socket", SimpleNamespace(**vars(socket) | {"socket": NarrowPath}))
    monkeypatch.setattr(packet_size, "PATIENCE", 0.4)

    async def listen(reader, writer):
        writer.write(await reader.readline())
        while await reader.readline():
            writer.write(b"\x03na\n")
        writer.close()

    async def main():
        async with await asyncio.start_server(listen, "127.0.0.1", 0) as server:
            found = await packet_size.drops_large_packets(*server.sockets[0].getsockname())
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})
            return found

    assert asyncio.run(main()) is True
