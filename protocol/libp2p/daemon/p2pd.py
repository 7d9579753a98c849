"""Starts and controls one p2p daemon, the Go process that runs a peer's libp2p host.

hivemind's launcher puts the daemon in our process group, where Ctrl-C kills it before the peer can leave cleanly, and
orphans it if we are killed. Here the daemon gets its own session and dies with its parent (``PR_SET_PDEATHSIG`` on
Linux). Its Unix sockets live in a private folder that is removed afterwards.

Each request uses libp2p's daemon protocol on a new connection to the control socket. Every request has a deadline, so a
hung or dead daemon never hangs its peer.
"""

import asyncio
import contextlib
import json
import logging
import os
import re
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import filelock

from atoll.protocol.base.disk import temporary_home
from atoll.protocol.base.errors import AddressError, PeerUnreachable, ResourceError, StreamClosed, TransportError
from atoll.protocol.base.host_limits import HELPER_THREADS, pool_threads, thread_shortage
from atoll.protocol.base.process_limits import HAS_PRCTL
from atoll.protocol.wire.identity import base58_decode, base58_encode
from atoll.protocol.wire.transport import PeerId

from ..peers.names import has_name, resolved
from ..streams.pipes import Pipe
from . import proxied
from .hivemind_import import P2PD, Multiaddr, p2pd_pb2

log = logging.getLogger(__name__)

_PREFIX = "atoll-p2p-"
_FALLBACKS = ("/tmp", "/var/tmp", "/dev/shm")
"""Where sockets go if neither the temporary directory nor ``XDG_RUNTIME_DIR`` can hold them."""
_MAX_SOCKET_PATH = 100
"""The maximum bytes in the path of a Unix socket, with a margin below the kernel's limit."""
_MAX_MESSAGE = 4 * 1024 * 1024
_START_TIMEOUT = 20.0
_REQUEST_TIMEOUT = 10.0
NOT_YET = "is not tried again yet"
"""Appears in a failure reason when libp2p skipped the dial because a recent attempt had failed."""
UNKNOWN_PROTOCOL = "it does not serve this run's protocol"
"""Appears in a failure reason when the peer has answered, and has refused the name of the protocol."""
_WITH_VALUE = ("ip4", "ip6", "dns", "dns4", "dns6", "tcp", "udp")
_P2P_CODE = b"\xa5\x03"
"""The varint 421, which is the code of the multiaddress component ``/p2p/``."""
_SNI_CODE = b"\xc1\x03"
"""The varint 449, for ``/sni/``, which hivemind's encoder does not know."""

_DIE_WITH_PARENT = """
import ctypes, os, sys, time
parent, daemon = int(sys.argv[1]), os.getpid()
if sys.argv.pop(2) == "True":
    ctypes.CDLL(None).prctl(1, 9)
elif not os.fork():
    os.closerange(0, 3)
    try:
        while os.getppid() == daemon:
            os.kill(parent, 0)
            time.sleep(0.5)
    except OSError:
        os.kill(daemon, 9)
    os._exit(0)
if os.getppid() != parent:
    os._exit(1)
try:
    open("/proc/self/oom_score_adj", "w").write("1000")
except OSError:
    pass
try:
    if os.sched_getscheduler(0) == os.SCHED_OTHER:
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
except (OSError, AttributeError):
    pass
os.execv(sys.argv[2], sys.argv[2:])
"""
"""PR_SET_PDEATHSIG in the child, then the daemon in its place. A process of its own costs 20 ms and, unlike
``preexec_fn``, forks neither our threads nor our page tables. Without ``prctl``, a fork of it watches the parent.

For want of memory the kernel kills it first: it is back in a second, and its libp2p keeps what strangers tell it,
without a limit.

It is scheduled as a batch job, with an unchanged share of the CPU. Otherwise every TLS record of 16 KiB would wake it
at the expense of whatever runs, and on busy cores those switches take a third of its time."""

Accept = Callable[[str, PeerId, Pipe, bytes], Awaitable[None]]
"""Called for each incoming stream with (protocol, peer, pipe, binary multiaddress of the connection's origin)."""


@dataclass(frozen=True)
class DaemonOptions:
    """The settings of a daemon. By the time it starts, ``listen`` must name actual ports, not 0."""

    identity: Path
    listen: tuple[str, ...]
    announce: tuple[str, ...] = ()
    client: bool = False
    """Use libp2p's own peer routing as a client, without serving it."""
    relays: tuple[str, ...] = ()
    """Multiaddresses, ending in ``/p2p/ID``, of the relays through which a peer behind NAT can be reached."""
    relay_service: bool = False
    """Whether to relay traffic between other peers."""
    extra: tuple[str, ...] = field(default=())

    @property
    def is_relay_enabled(self) -> bool:
        """Whether libp2p's circuit relay is on. This is the only switch, and it is off unless relays are requested.

        The daemon ignores ``-relayService=0``: whenever it can use relays, it also relays for anyone who asks.
        """
        return self.relay_service or bool(self.relays)

    def configuration(self) -> bytes:
        """Return the JSON that the daemon reads from standard input. ``-relay=0`` alone cannot turn the relay off."""
        return json.dumps({"Relay": {"Enabled": self.is_relay_enabled}}).encode()

    def arguments(self, control: str) -> list[str]:
        """Return the daemon's command-line arguments, with its control socket at the path ``control``."""
        flags: dict[str, object] = {
            "id": self.identity,
            "listen": f"/unix{control}",
            "hostAddrs": ",".join(self.listen),
            "natPortMap": 0,
            "autonat": int(self.relay_service),
            "i": 1,  # read configuration() from standard input
            "relay": int(self.is_relay_enabled),
            "relayService": int(self.relay_service),
            "relayDiscovery": 0,
            "autoRelay": int(bool(self.relays)),
            "connManager": 1,
            # At connHi connections the daemon closes some until connLo remain, even if they are in use.
            "connLo": 1024,
            "connHi": 2048,
            "idleTimeout": "30s",
            # Offer only TLS. Given both, the daemon prefers Noise, which needs a third more CPU time.
            "tls": 1,
            "noise": 0,
            "b": 0,
            "persistentConnMaxMsgSize": _MAX_MESSAGE,
            ("dhtClient" if self.client else "dhtServer"): 1,
        }
        if self.announce:
            flags["announceAddrs"] = ",".join(self.announce)
        if self.relays:
            flags["trustedRelays"] = ",".join(self.relays)
            flags["forceReachabilityPrivate"] = 1
        if self.relay_service:
            flags["forceReachabilityPublic"] = 1
        return [f"-{name}={value}" for name, value in flags.items()] + list(self.extra)


class PrivateFolder:
    """A folder for the daemon's Unix sockets that only this user can access. It is locked while this process lives."""

    def __init__(self) -> None:
        """Create the folder in the temporary directory or, if that cannot hold sockets, in a standard alternative.

        Raises:
            ResourceError: No place works. The message gives the reason for each.
        """
        problems = []
        for parent in _socket_parents():
            try:
                self._create(parent)
                return
            except OSError as error:
                problems.append(f"{parent}: {error.strerror or error}")
        raise ResourceError(
            f"cannot make a folder for sockets ({'; '.join(problems)}); "
            "free some space, or set TMPDIR to a writable local folder with a short path"
        )

    def _create(self, parent: Path) -> None:
        """Create and lock the folder in ``parent``. On an OSError, nothing is left behind."""
        sweep(parent)
        self._lock = -1
        self.path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
        try:
            longest = self.socket("p2pclient-0123456789a")  # as long as the name of hivemind's own socket
            if len(os.fsencode(longest)) > _MAX_SOCKET_PATH:
                raise OSError("the path is too long for Unix sockets")
            self._lock = os.open(self.path / "new", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
            with contextlib.suppress(OSError):  # Without flock, sweep() fails too and leaves the folder alone.
                filelock.lock_descriptor(self._lock)
            os.rename(self.path / "new", self.path / "lock")
            with socket.socket(socket.AF_UNIX) as probe:  # some network and shared drives cannot hold sockets
                probe.bind(longest)
            os.unlink(longest)
        except OSError:
            self.remove()
            raise

    def socket(self, name: str) -> str:
        return str(self.path / f"{name}.sock")

    def intact(self) -> bool:
        """Return whether the folder and its lock file still exist. Temporary-file cleaners remove idle files."""
        return (self.path / "lock").exists()

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1


def _socket_parents() -> list[Path]:
    """Return the directories in which to try creating a :class:`PrivateFolder`, best first."""
    parents = [Path(path) for path in (os.environ.get("XDG_RUNTIME_DIR", ""), *_FALLBACKS) if os.path.isabs(path)]
    with contextlib.suppress(ResourceError):
        parents.insert(0, temporary_home())
    # Socket paths are passed on as multiaddresses, which cannot hold every file name.
    return sorted(dict.fromkeys(parents), key=lambda parent: not str(parent).isascii())


def _is_socket_folder(folder: Path) -> bool:
    """Return whether a folder holds only what a :class:`PrivateFolder` does. A user's folder may have its prefix."""
    others = {name for name in os.listdir(folder) if not name.endswith(".sock")}
    return others in (set(), {"new"}, {"lock"}, {"lock", "identity.key"})


def sweep(parent: Path) -> list[Path]:
    """Remove this user's socket folders in ``parent`` whose process has died, and return their paths."""
    removed = []
    for folder in parent.glob(_PREFIX + "*"):
        try:
            state = folder.lstat()
            if state.st_uid != os.getuid() or folder.is_symlink() or not _is_socket_folder(folder):
                continue
            try:
                lock = os.open(folder / "lock", os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
            except FileNotFoundError:
                if time.time() - state.st_mtime < 60:  # its owner has not locked it yet
                    continue
                lock = -1
            try:
                if lock >= 0 and not filelock.lock_descriptor(lock, blocking=False):
                    continue
                shutil.rmtree(folder, ignore_errors=True)
                removed.append(folder)
            finally:
                if lock >= 0:
                    os.close(lock)
        except OSError:
            continue  # not ours
    return removed


class _Watch(asyncio.SubprocessProtocol):
    """Collects the daemon's output and reports its exit."""

    def __init__(self) -> None:
        self.lines: deque[str] = deque(maxlen=20)
        self.ready = asyncio.Event()
        """Set when the daemon is listening, or has exited."""
        self.exited = asyncio.Event()
        self.shortage: str | None = None
        """The explanation if the daemon got no thread. Go then prints all its stacks, which displace that line."""
        self._rest = b""

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        *lines, rest = (self._rest + data).split(b"\n")
        self._rest = rest[-4096:]
        for line in lines:
            text = line.decode(errors="replace").strip()
            if text:
                log.debug("p2pd: %s", text)
                self.lines.append(text[:300])
                if text.startswith("runtime") and self.shortage is None:
                    cause = thread_shortage(text)
                    if cause is not None:
                        self.shortage = f"{text[:100]}. That is, {cause}"
                if text.startswith("Peer ID:"):
                    self.ready.set()

    def process_exited(self) -> None:
        self.exited.set()
        self.ready.set()


class Silence:
    """Detects a hung daemon by counting consecutive unanswered health checks.

    A check counts only if this process ran normally while waiting. If it was stopped, starved of CPU, or suspended with
    the machine, the timeout may have expired before the daemon had a chance to answer.
    """

    MOST = 4
    """Consecutive unanswered checks that indicate a hang. A daemon that is merely slow answers one of them."""
    LATE = 2.5
    """Seconds by which our own timeout may fire late before the check is disregarded."""

    def __init__(self) -> None:
        self.questions = 0
        """The number of consecutive unanswered checks."""

    def over(self) -> None:
        """Reset the count, because the daemon answered or was replaced."""
        self.questions = 0

    def lasts(self, took: float, allowed: float) -> bool:
        """Record a check that timed out after ``took`` of ``allowed`` seconds, and return whether the daemon hangs."""
        self.questions = self.questions + 1 if took <= allowed + self.LATE else 0
        return self.questions >= self.MOST


class Daemon:
    """One running daemon. Create it with :meth:`start`, watch it with :meth:`wait`, and end it with :meth:`stop`."""

    peer_id: PeerId
    addresses: list[str]
    """The daemon's multiaddresses, without ``/p2p/``, as of the last :meth:`identify`."""

    def __init__(
        self, process: asyncio.SubprocessTransport, watch: _Watch, folder: PrivateFolder, control: str
    ) -> None:
        self._process = process
        self._watch = watch
        self.control = control
        self._listen_path = folder.socket("streams")
        self._acceptor: asyncio.Task[None] | None = None
        self._arrivals: set[asyncio.Task[None]] = set()
        self.addresses = []

    @classmethod
    async def start(cls, options: DaemonOptions, folder: PrivateFolder) -> Daemon:
        """Start the daemon and wait until it listens.

        Raises:
            ResourceError: The daemon did not start. The message includes its output.
        """
        control = folder.socket("p2pd")
        _unlink(control)
        launcher = [sys.executable, "-I", "-S", "-c", _DIE_WITH_PARENT, str(os.getpid()), str(HAS_PRCTL)]
        command = [*launcher, str(P2PD), *options.arguments(control)]
        # The peer needs more CPU time for each byte than the daemon, whose spare threads would only wake one another.
        half_of_a_pool = max(pool_threads() // 2, 1)
        threads = {"GOMAXPROCS": str(min(half_of_a_pool, 2 * HELPER_THREADS))}
        try:
            process, watch = await asyncio.get_running_loop().subprocess_exec(
                _Watch,
                *command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                start_new_session=True,
                env=threads | os.environ | {"GOLOG_LOG_LEVEL": "error", "GOLOG_LOG_FMT": "nocolor"},
            )
        except OSError as error:
            raise ResourceError(
                f"cannot start the p2p daemon {P2PD}: {error.strerror or error}; reinstall hivemind for this platform"
            ) from None
        stdin = cast(asyncio.WriteTransport, process.get_pipe_transport(0))
        stdin.write(options.configuration())
        stdin.close()
        daemon = cls(process, watch, folder, control)
        try:
            async with asyncio.timeout(_START_TIMEOUT):
                await watch.ready.wait()
            await daemon.identify()
        except TimeoutError:
            await daemon.stop(0)
            raise ResourceError(
                f"the p2p daemon did not start within {_START_TIMEOUT:.0f} s; it said: {daemon.last_words()}"
            ) from None
        except TransportError:
            await daemon.stop(0)
            raise ResourceError(f"the p2p daemon ended while starting; it said: {daemon.last_words()}") from None
        except BaseException:
            await daemon.stop(0)
            raise
        return daemon

    @property
    def pid(self) -> int:
        return self._process.get_pid()

    def last_words(self) -> str:
        """Return the daemon's last lines of output, for use in an error message."""
        if self._watch.shortage is not None:
            return self._watch.shortage
        return " | ".join(self._watch.lines)[-1000:] or "nothing"

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit status."""
        await self._watch.exited.wait()
        return self._process.get_returncode() or 0

    async def stop(self, grace: float) -> None:
        """Send SIGTERM, then SIGKILL after ``grace`` seconds, and remove the sockets. Safe to call repeatedly."""
        if self._acceptor is not None:
            self._acceptor.cancel()
        for task in self._arrivals:
            task.cancel()
        if not self._watch.exited.is_set():
            if grace > 0:
                self._signal(signal.SIGTERM)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(grace):
                        await self._watch.exited.wait()
            if not self._watch.exited.is_set():
                self.kill()
                await self._watch.exited.wait()
        self._process.close()
        await asyncio.gather(*self._arrivals, return_exceptions=True)
        if self._acceptor is not None:
            await asyncio.gather(self._acceptor, return_exceptions=True)
        _unlink(self.control)
        _unlink(self._listen_path)

    def kill(self) -> None:
        """Send SIGKILL. Pending calls to :meth:`wait` return once the process has exited."""
        if not self._watch.exited.is_set():
            self._signal(signal.SIGKILL)

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, number)  # Popen.send_signal would reap the process behind asyncio's back

    # Requests

    async def identify(self, timeout: float = _REQUEST_TIMEOUT) -> None:
        """Refresh ``peer_id`` and ``addresses``."""
        answer = await self._ask(p2pd_pb2.Request(type=p2pd_pb2.Request.IDENTIFY), timeout)
        self.peer_id = PeerId(base58_encode(answer.identify.id))
        self.addresses = [text for address in answer.identify.addrs if (text := _text_of(address))]

    async def connect(self, peer: PeerId, addresses: list[str], timeout: float) -> None:
        """Dial ``peer`` at ``addresses`` unless it is already connected.

        Raises:
            PeerUnreachable: The dial failed.
        """
        if any(map(has_name, addresses)):
            if peer in await self.peers():
                return
            addresses = await resolved(addresses, timeout / 2)
        request = p2pd_pb2.Request(
            type=p2pd_pb2.Request.CONNECT,
            connect=p2pd_pb2.ConnectRequest(
                peer=base58_decode(peer),
                addrs=[multiaddr_bytes(address) for address in addresses],
                timeout=max(1, int(timeout)),
            ),
        )
        await self._ask(request, timeout + 1, peer)

    async def disconnect(self, peer: PeerId) -> None:
        """Drop all connections to ``peer``."""
        request = p2pd_pb2.Request(
            type=p2pd_pb2.Request.DISCONNECT, disconnect=p2pd_pb2.DisconnectRequest(peer=base58_decode(peer))
        )
        await self._ask(request, _REQUEST_TIMEOUT, peer)

    async def peers(self) -> list[PeerId]:
        """Return the currently connected peers."""
        answer = await self._ask(p2pd_pb2.Request(type=p2pd_pb2.Request.LIST_PEERS), _REQUEST_TIMEOUT)
        return [PeerId(base58_encode(info.id)) for info in answer.peers]

    async def open(self, peer: PeerId, protocol: str, timeout: float) -> Pipe:
        """Open a stream to ``peer``, and return the pipe that carries its bytes.

        Raises:
            PeerUnreachable: The stream could not be opened.
        """
        request = p2pd_pb2.Request(
            type=p2pd_pb2.Request.STREAM_OPEN,
            streamOpen=p2pd_pb2.StreamOpenRequest(
                peer=base58_decode(peer), proto=[protocol], timeout=max(1, int(timeout))
            ),
        )
        _, pipe = await self._exchange(request, timeout + 1, peer)
        return pipe

    async def listen(self, accept: Accept) -> None:
        """Start passing incoming streams to ``accept``, for the protocols given to :meth:`register`."""
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        _unlink(self._listen_path)
        listener.bind(self._listen_path)
        listener.listen(1024)
        listener.setblocking(False)
        self._acceptor = asyncio.create_task(self._accept(listener, accept))

    async def register(self, protocol: str) -> None:
        """Ask the daemon to forward incoming streams for ``protocol`` to us."""
        request = p2pd_pb2.Request(
            type=p2pd_pb2.Request.STREAM_HANDLER,
            streamHandler=p2pd_pb2.StreamHandlerRequest(
                addr=Multiaddr(f"/unix{self._listen_path}").to_bytes(), proto=[protocol], balanced=False
            ),
        )
        await self._ask(request, _REQUEST_TIMEOUT)

    async def unregister(self, protocol: str) -> None:
        """Undo :meth:`register`. The daemon then refuses the protocol, and no longer lists it to its peers."""
        request = p2pd_pb2.Request(
            type=p2pd_pb2.Request.REMOVE_STREAM_HANDLER,
            removeStreamHandler=p2pd_pb2.RemoveStreamHandlerRequest(
                addr=Multiaddr(f"/unix{self._listen_path}").to_bytes(), proto=[protocol]
            ),
        )
        await self._ask(request, _REQUEST_TIMEOUT)

    async def _accept(self, listener: socket.socket, accept: Accept) -> None:
        with listener:
            while True:
                try:
                    # Avoid loop.sock_accept(), which leaks the socket if it is cancelled just as it succeeds.
                    sock, _ = listener.accept()
                except BlockingIOError:
                    await _readable(listener)
                except OSError as error:  # for example, out of file descriptors
                    log.warning("cannot accept a stream: %s", error)
                    await asyncio.sleep(0.5)
                else:
                    self._take_in(Pipe(sock), accept)

    def _take_in(self, pipe: Pipe, accept: Accept) -> None:
        task = asyncio.get_running_loop().create_task(self._introduce(pipe, accept))
        self._arrivals.add(task)

        def ended(task: asyncio.Task[None]) -> None:
            self._arrivals.discard(task)
            if task.cancelled():  # a task cancelled before it starts never closes the pipe itself
                pipe.close()

        task.add_done_callback(ended)

    async def _introduce(self, pipe: Pipe, accept: Accept) -> None:
        try:
            async with asyncio.timeout(_REQUEST_TIMEOUT):
                info = p2pd_pb2.StreamInfo.FromString(await _read_message(pipe))
        except TimeoutError, StreamClosed:
            pipe.close()
            return
        except BaseException:
            pipe.close()
            raise
        origin = proxied.true_origin(_text_of(info.addr)) if proxied.is_in_use() else None
        where = info.addr if origin is None else multiaddr_bytes(origin)
        await accept(info.proto, PeerId(base58_encode(info.peer)), pipe, where)

    async def _ask(self, request: Any, timeout: float, peer: PeerId | None = None) -> Any:
        answer, pipe = await self._exchange(request, timeout, peer)
        pipe.close()
        return answer

    async def _exchange(self, request: Any, timeout: float, peer: PeerId | None = None) -> tuple[Any, Pipe]:
        """Send one request on a new connection, and return the response and the open connection."""
        try:
            async with asyncio.timeout(timeout):
                try:
                    pipe = await Pipe.connect(self.control)
                except OSError:
                    raise StreamClosed("the p2p daemon does not answer") from None
                try:
                    body = request.SerializeToString()
                    await pipe.write(memoryview(_varint(len(body)) + body))
                    answer = p2pd_pb2.Response.FromString(await _read_message(pipe))
                    if answer.type == p2pd_pb2.Response.ERROR:
                        raise PeerUnreachable(explain(answer.error.msg, peer))
                except BaseException:
                    pipe.close()
                    raise
                return answer, pipe
        except TimeoutError:
            raise PeerUnreachable(f"{peer or 'the p2p daemon'}: no answer within {timeout:.0f} s") from None


def explain(message: str, peer: PeerId | None) -> str:
    """Translate a libp2p error message into one line that a user can act on.

    After a failed dial, libp2p lists one error per address. Each is translated separately.
    """
    who = peer or "the p2p daemon"
    failures = re.findall(r"\[(/(?:ip|dns)[^\]\s]+)\]([^\n]*)", message)
    if not failures:
        return f"{who}: {_meaning(message)}"
    return f"{who} " + "; ".join(f"at {address}: {_meaning(error)}" for address, error in sorted(set(failures))[:8])


def refuses_protocol(message: str) -> bool:
    """Return whether a libp2p error message says that the peer does not know the protocol."""
    return "protocol not supported" in message or "protocols not supported" in message


def _meaning(message: str) -> str:
    """Translate one libp2p error."""
    mismatch = re.search(r"peer id mismatch: expected (\w+), but remote key matches (\w+)", message)
    if mismatch:
        return (
            f"another peer id answers: {mismatch[2]}, not {mismatch[1]} as the address says. The peer there has "
            "a different identity; ask for the newest address"
        )
    if "i/o timeout" in message or "deadline exceeded" in message:
        if "failed to negotiate" in message:
            return "accepts the connection but stays silent"
        if "dial tcp" in message:
            return "no answer in time, packets are dropped"
    if refuses_protocol(message):
        return f"{UNKNOWN_PROTOCOL}: it is still starting, or has another run or version"
    known = [
        ("connection refused", "refused: nobody listens there"),
        ("connection reset", "the connection was cut"),
        ("no such host", "the host name is unknown"),
        ("no route to host", "no route to the host"),
        ("network is unreachable", "the network is unreachable"),
        ("no good addresses", "none of its addresses can be used (an unknown host name?)"),
        ("dial to self", "that is this peer itself"),
        ("no addresses", "no address of it is known"),
        ("not found", "no address of it is known"),
        ("failed to find any peer", "no address of it is known"),
        (
            "failed to negotiate security protocol",
            "the handshake failed: both sides dialled at once, or the listener is not a libp2p peer",
        ),
        ("bad handshake", "its tunnel or proxy answers, but the server behind it is down, or WebSocket is off there"),
        ("dial backoff", f"it could not be dialled a moment ago, and {NOT_YET}"),
        ("deadline exceeded", "no answer in time"),
        ("i/o timeout", "no answer in time"),
    ]
    for needle, meaning in known:
        if needle in message:
            return meaning
    return " ".join(message.split())[:300]


def multiaddr_bytes(address: str) -> bytes:
    """Encode a multiaddress in binary. hivemind's encoder writes Ed25519 peer ids that the daemon cannot read."""
    try:
        first, *words = address.split("/")
        if first or not words:
            raise ValueError("it does not begin with a slash")
        data = b""
        while words:
            word = words.pop(0)
            if word == "p2p":
                peer = base58_decode(words.pop(0))
                data += _P2P_CODE + _varint(len(peer)) + peer
            elif word == "sni":
                name = words.pop(0).encode()
                data += _SNI_CODE + _varint(len(name)) + name
            else:
                value = f"/{words.pop(0)}" if word in _WITH_VALUE else ""
                data += bytes(Multiaddr(f"/{word}{value}").to_bytes())
        return data
    except Exception as error:
        raise AddressError(f"{address!r} is not a multiaddress such as /ip4/192.0.2.1/tcp/4001: {error}") from None


def host_of(address: bytes) -> str:
    """Return the IP address in a binary multiaddress, or an empty string if it has none or is relayed."""
    words = _text_of(address).split("/")
    return words[2] if len(words) > 2 and words[1] in ("ip4", "ip6") and "p2p-circuit" not in words else ""


def tcp_endpoint(address: bytes) -> tuple[str, int] | None:
    """Return the IP address and port in a binary multiaddress, or None unless it is a direct TCP address."""
    found = re.fullmatch(r"/ip[46]/([^/]+)/tcp/([1-9][0-9]*)", _text_of(address))
    return None if found is None else (found[1], int(found[2]))


def _text_of(address: bytes) -> str:
    """Decode a binary multiaddress. Return an empty string if that fails, for example for a non-ASCII host name."""
    try:
        return str(Multiaddr(address))
    except Exception as error:
        log.debug("cannot decode an address from the p2p daemon: %r", error)
        return ""


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    out.append(number)
    return bytes(out)


async def _read_message(pipe: Pipe) -> bytes:
    size = shift = 0
    while True:
        byte = (await pipe.read_exactly(1))[0]
        size |= (byte & 127) << shift
        shift += 7
        if byte < 128:
            break
        if shift > 28:
            raise StreamClosed("the p2p daemon sent a malformed message")
    if size > _MAX_MESSAGE:
        raise StreamClosed(f"the p2p daemon sent a message of {size} bytes")
    return bytes(await pipe.read_exactly(size))


def _unlink(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)


async def _readable(sock: socket.socket) -> None:
    """Wait until the socket has data to read or a connection to accept."""
    loop, number = asyncio.get_running_loop(), sock.fileno()
    ready = loop.create_future()

    def tell() -> None:
        if not ready.done():
            ready.set_result(None)

    loop.add_reader(number, tell)
    try:
        await ready
    finally:
        loop.remove_reader(number)
