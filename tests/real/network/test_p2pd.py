"""The p2p daemon as a process: it starts, says why it does not, dies when it should and leaves nothing."""

import asyncio
import contextlib
import errno
import fcntl
import gc
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

from atoll.protocol.base.errors import AddressError, PeerUnreachable, ResourceError
from atoll.protocol.libp2p.daemon import p2pd
from atoll.protocol.libp2p.daemon.p2pd import Daemon, DaemonOptions, PrivateFolder, explain, multiaddr_bytes, sweep
from atoll.protocol.libp2p.daemon.ports import reserve
from atoll.protocol.libp2p.streams.pipes import Pipe
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.transport import PeerId

from ...stopping import stop
from ...support.slowness import Deadline, is_within
from ...unit.protocol.libp2p.silent_port import hole

pytestmark = [pytest.mark.slow, pytest.mark.real]

LOOPBACK = "/ip4/127.0.0.1/tcp/0"


def alive(pid: int) -> bool:
    """Whether a process runs; a zombie does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def killed_first(pid: int) -> bool | None:
    """Whether the kernel kills that process before others for want of memory; None where it cannot be told to."""
    score = Path(f"/proc/{pid}/oom_score_adj")
    return int(score.read_text()) == 1000 if score.exists() else None


def wait_until_dead(pid: int, seconds: float) -> bool:
    deadline = Deadline(seconds)
    while alive(pid):
        if deadline.is_over():
            return False
        time.sleep(0.02)
    return True


async def start(folder: PrivateFolder, identity: Path, **options) -> Daemon:
    load_or_create_identity(identity)
    with reserve([LOOPBACK]) as reserved:
        return await Daemon.start(DaemonOptions(identity, tuple(reserved.addresses), **options), folder)


def test_a_daemon_has_its_own_session_and_leaves_nothing(tmp_path: Path) -> None:
    async def run() -> None:
        folder = PrivateFolder()
        daemon = await start(folder, tmp_path / "key")
        assert daemon.peer_id == load_or_create_identity(tmp_path / "key").peer_id
        assert os.getsid(daemon.pid) == daemon.pid != os.getsid(0)
        assert killed_first(daemon.pid) in (True, None)
        if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
            assert os.sched_getscheduler(daemon.pid) == os.SCHED_BATCH
        assert folder.path.stat().st_mode & 0o777 == 0o700
        [address] = daemon.addresses
        await daemon.stop(2.0)
        await daemon.stop(2.0)
        folder.remove()
        assert not alive(daemon.pid)
        assert not folder.path.exists()
        with reserve([address]) as again:  # the port is free
            assert again.addresses == [address]

    asyncio.run(run())


def test_a_frozen_daemon_can_still_be_stopped(tmp_path: Path) -> None:
    async def run() -> None:
        folder = PrivateFolder()
        daemon = await start(folder, tmp_path / "key")
        stop(daemon.pid)
        began = time.monotonic()
        await daemon.stop(0.3)
        assert is_within(time.monotonic() - began, 2)
        assert not alive(daemon.pid)
        folder.remove()

    asyncio.run(run())


ORPHAN = """
import asyncio, sys
from pathlib import Path
from atoll.protocol.libp2p.streams.pipes import Pipe
from atoll.protocol.libp2p.daemon.p2pd import Daemon, DaemonOptions, PrivateFolder
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.libp2p.daemon.ports import reserve

async def main():
    folder = PrivateFolder()
    load_or_create_identity(sys.argv[1])
    with reserve(["/ip4/127.0.0.1/tcp/0"]) as reserved:
        daemon = await Daemon.start(DaemonOptions(Path(sys.argv[1]), tuple(reserved.addresses)), folder)
    print(daemon.pid, folder.path, flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.parametrize("has_prctl", [sys.platform.startswith("linux"), False], ids=["here", "as-on-macos"])
@pytest.mark.usefixtures("temporary")
def test_a_daemon_dies_with_its_owner_and_its_folder_is_swept(tmp_path: Path, has_prctl: bool) -> None:
    code = f"from atoll.protocol.libp2p.daemon import p2pd\np2pd.HAS_PRCTL = {has_prctl}\n{ORPHAN}"
    owner = subprocess.Popen([sys.executable, "-c", code, str(tmp_path / "key")], stdout=subprocess.PIPE, text=True)
    try:
        assert owner.stdout is not None
        pid, folder = owner.stdout.readline().split()
        assert alive(int(pid))
        assert Path(folder) not in sweep(Path(folder).parent)  # in use
        owner.kill()
        owner.wait()
        assert wait_until_dead(int(pid), 5)
        assert Path(folder) in sweep(Path(folder).parent)
        assert not Path(folder).exists()
    finally:
        owner.kill()
        owner.wait()
        if owner.stdout is not None:
            owner.stdout.close()


def test_reserving_a_port_in_use_is_refused(tmp_path: Path) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        with pytest.raises(ResourceError, match=f"port {port} of 127.0.0.1 is taken"):
            reserve([f"/ip4/127.0.0.1/tcp/{port}"])

    async def run() -> None:
        folder = PrivateFolder()
        daemon = await start(folder, tmp_path / "key")
        try:
            with pytest.raises(ResourceError, match="is taken"):  # p2pd itself would share it without a word
                reserve(daemon.addresses)
        finally:
            await daemon.stop(2.0)
            folder.remove()

    asyncio.run(run())


def test_a_port_cannot_be_reserved_twice() -> None:
    with reserve([LOOPBACK]) as first, pytest.raises(ResourceError, match="is taken"):
        reserve(first.addresses)


@pytest.mark.parametrize(
    "address", ["", "127.0.0.1:4001", "/ip4/127.0.0.1", "/ip4/999.0.0.1/tcp/1", "/ip4/127.0.0.1/tcp/70000"]
)
def test_a_malformed_listen_address_is_refused(address: str) -> None:
    with pytest.raises(AddressError, match="expected a multiaddress"):
        reserve([address])


def test_listening_on_an_address_of_another_machine_is_refused() -> None:
    with pytest.raises(ResourceError, match="not an address of this machine"):
        reserve(["/ip4/192.0.2.1/tcp/0"])


def test_a_daemon_that_cannot_start_says_why(tmp_path: Path) -> None:
    async def run() -> None:
        folder = PrivateFolder()
        (tmp_path / "key").write_bytes(b"no key")
        with pytest.raises(ResourceError, match=r"it said: (?!nothing)"):
            await Daemon.start(DaemonOptions(tmp_path / "key", (LOOPBACK,)), folder)
        folder.remove()

    asyncio.run(run())


def test_refused_and_wrong_peer_are_told_apart(tmp_path: Path) -> None:
    async def run() -> None:
        folders = [PrivateFolder(), PrivateFolder()]
        one, two = [await start(folder, tmp_path / str(index)) for index, folder in enumerate(folders)]
        stranger = load_or_create_identity(tmp_path / "stranger").peer_id
        nobody = load_or_create_identity(tmp_path / "nobody").peer_id
        with reserve([LOOPBACK]) as free:
            closed = free.addresses
        try:
            with pytest.raises(PeerUnreachable, match=f"another peer id answers: {one.peer_id}, not {stranger}"):
                await two.connect(stranger, one.addresses, 5)
            with pytest.raises(PeerUnreachable, match="refused: nobody listens there"):
                await two.connect(nobody, closed, 5)
            await two.connect(one.peer_id, one.addresses, 5)
            assert await two.peers() == [one.peer_id]
            with pytest.raises(PeerUnreachable, match="does not serve this run's protocol"):
                await two.open(one.peer_id, "/unknown", 5)
        finally:
            for daemon, folder in zip((one, two), folders, strict=True):
                await daemon.stop(2.0)
                folder.remove()

    asyncio.run(run())


def test_multiaddresses_are_encoded_in_binary_and_bad_ones_are_refused() -> None:
    peer = "12D3KooWLsvdxcWCWPbutw8bNbvKM6zkEsMJjQ5Kx438Gw5FZMfQ"
    assert multiaddr_bytes("/ip4/127.0.0.1/tcp/1234").hex() == "047f0000010604d2"
    relayed = multiaddr_bytes(f"/ip4/127.0.0.1/tcp/1234/p2p/{peer}/p2p-circuit").hex()
    assert relayed.startswith("047f0000010604d2a50326002408011220")
    assert relayed.endswith("a202")
    for bad in ("", "nonsense", "/ip4/1.2.3/tcp/1", "/ip4/1.2.3.4/tcp/1/p2p/0OIl"):
        with pytest.raises(AddressError):
            multiaddr_bytes(bad)


def test_unknown_daemon_errors_are_passed_on_in_one_line() -> None:
    assert explain("first\nsecond", PeerId("X")) == "X: first second"


def test_streams_that_come_as_the_daemon_is_stopped_are_closed(tmp_path: Path) -> None:
    """None is lost between the socket that takes them in and the tasks that are cancelled."""

    async def never(protocol: str, peer: PeerId, pipe: Pipe, where: bytes) -> None:
        raise AssertionError("nobody has said who it is")

    async def test() -> None:
        folder = PrivateFolder()
        daemon = await start(folder, tmp_path / "identity")
        await daemon.listen(never)
        came = []
        for _ in range(3):
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            sock.connect(daemon._listen_path)
            sock.settimeout(5)
            came.append(sock)
            await asyncio.sleep(0)
        for _ in range(100):
            if daemon._arrivals:
                break
            await asyncio.sleep(0)
        assert daemon._arrivals
        await daemon.stop(1.0)
        for sock in came:
            with sock, contextlib.suppress(ConnectionResetError):  # which is how the listener ends those left to it
                assert sock.recv(1) == b""
        folder.remove()

    asyncio.run(test())
    gc.collect()


@pytest.mark.parametrize(
    ("options", "relays"), [({}, False), ({"client": True}, False), ({"relay_service": True}, True)]
)
def test_a_daemon_relays_for_strangers_only_when_asked_to(tmp_path: Path, options, relays) -> None:
    """Two unrelated daemons try to connect through a third: one reserves a slot there, and the other dials it."""

    async def run() -> None:
        async with contextlib.AsyncExitStack() as stack:

            async def started(name, **options):
                folder = PrivateFolder()
                stack.callback(folder.remove)
                daemon = await start(folder, tmp_path / name, **options)
                stack.push_async_callback(daemon.stop, 0)
                return daemon

            middle = await started("middle", **options)
            hidden, caller = [await started(name, relay_service=True) for name in ("hidden", "caller")]
            await hidden.connect(middle.peer_id, middle.addresses, 5)
            reserving = hidden.open(middle.peer_id, "/libp2p/circuit/relay/0.2.0/hop", 5)
            if not relays:
                with pytest.raises(PeerUnreachable, match="does not serve"):
                    await reserving
                return
            pipe = await reserving
            stack.callback(pipe.close)
            await pipe.write(memoryview(b"\x02\x08\x00"))  # a HopMessage of type RESERVE
            await pipe.read_exactly(1)
            await caller.connect(hidden.peer_id, [f"{middle.addresses[0]}/p2p/{middle.peer_id}/p2p-circuit"], 5)
            assert hidden.peer_id in await caller.peers()

    asyncio.run(run())


@pytest.mark.parametrize("lacks", ["locks", "sockets"])
def test_sockets_avoid_a_drive_that_cannot_hold_them(monkeypatch: pytest.MonkeyPatch, lacks) -> None:
    owner, name = (fcntl, "flock") if lacks == "locks" else (socket.socket, "bind")
    original = getattr(owner, name)
    with tempfile.TemporaryDirectory(dir="/tmp") as drive:

        def refuse_on_drive(target, argument):
            if (os.readlink(f"/proc/self/fd/{target}") if lacks == "locks" else argument).startswith(drive):
                raise OSError(errno.ENOSYS, "Function not implemented")
            return original(target, argument)

        monkeypatch.setattr(tempfile, "tempdir", drive)
        monkeypatch.setattr(owner, name, refuse_on_drive)
        folder = PrivateFolder()
        assert folder.intact()
        folder.remove()
        assert folder.path.is_relative_to(drive) == (lacks == "locks"), "sockets work without locks"
        assert not os.listdir(drive)


def test_without_a_place_for_sockets_each_reason_is_given(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    long = tmp_path / ("x" * 100)
    long.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setattr(p2pd, "_FALLBACKS", (str(tmp_path / "missing"),))
    with pytest.raises(ResourceError, match=r"x: the path is too long.*missing: No such file.*set TMPDIR"):
        PrivateFolder()


def test_a_failed_dial_names_the_cause_at_each_address(tmp_path: Path) -> None:
    async def run(addresses) -> str:
        folder = PrivateFolder()
        daemon = await start(folder, tmp_path / "key")
        try:
            with pytest.raises(PeerUnreachable) as caught:
                await daemon.connect(load_or_create_identity(tmp_path / "gone").peer_id, addresses, 40)
            return str(caught.value)
        finally:
            await daemon.stop(0)
            folder.remove()

    with reserve([LOOPBACK]) as closed, hole() as dropped, socket.create_server(("127.0.0.1", 0)) as mute:
        refused, silent = closed.addresses[0], f"/ip4/127.0.0.1/tcp/{mute.getsockname()[1]}"
        text = asyncio.run(run([refused, dropped, silent]))
    assert f"{refused}: refused" in text
    assert f"{dropped}: no answer in time, packets are dropped" in text
    assert f"{silent}: accepts the connection but stays silent" in text
