"""How the machines of one island find each other: the messages, and the side of machine 0.

Each other machine (see :mod:`.member`) keeps one TCP connection to machine 0 for as long as the node runs. It carries
JSON lines that prepare, start and stop the machine's ranks, and the model files that the machine lacks. The ranks
themselves communicate through ``torch.distributed``.
"""

import asyncio
import contextlib
import hmac
import importlib.metadata
import ipaddress
import socket
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import msgspec

import atoll
from atoll.node.models.config import read_model_table
from atoll.node.models.files import listing, stored
from atoll.protocol.base.errors import NetworkError, ResourceError
from atoll.protocol.base.printable import printable

from ..trainer.base_supervisor import Log
from ..trainer.channel import Failed, Rank, Setup
from .local_ranks import OnFailure
from .world_options import MAX_PROCESSES, Endpoint, WorldOptions

LOOPBACK = "127.0.0.1"
MAX_LINE = 1 << 20
HELLO_TIMEOUT = 10.0
"""Seconds within which a new connection has to introduce itself."""
REPORT_EVERY = 30.0
"""Seconds between two reports that machines are missing."""
SILENCE = 30
"""Seconds after which a machine that does not acknowledge packets counts as lost."""
LAST_CALL = 30.0
"""Seconds for which an island that has enough machines waits for the rest before it first starts."""
PIECE = 1 << 20
"""The bytes of a file that are sent at a time."""


class Hello(msgspec.Struct, tag="hello", frozen=True):
    """Member → machine 0: the first message."""

    run: str
    id: str
    versions: str
    machines: int
    machine: int
    kind: Literal["cpu", "cuda"]
    ranks: Annotated[int, msgspec.Meta(ge=1, le=MAX_PROCESSES)]


class Welcome(msgspec.Struct, tag="welcome", frozen=True):
    """Machine 0 → member: the member is part of the island."""


class Prepare(msgspec.Struct, tag="prepare", frozen=True):
    """Machine 0 → member: get the files of this model, and answer with :class:`Prepared`."""

    model: dict[str, Any]


class Want(msgspec.Struct, tag="want", frozen=True):
    """Member → machine 0: send the model file with this hash."""

    digest: str


class File(msgspec.Struct, tag="file", frozen=True):
    """Machine 0 → member: the answer to :class:`Want`. The file's bytes follow the line."""

    size: Annotated[int, msgspec.Meta(ge=0)]


class Prepared(msgspec.Struct, tag="prepared", frozen=True):
    """Member → machine 0: the model is here, and no rank is running."""

    ranks: Annotated[int, msgspec.Meta(ge=0, le=MAX_PROCESSES)] = 0
    """The number of its devices that still work, or 0 for as many as before."""


class Start(msgspec.Struct, tag="start", frozen=True):
    """Machine 0 → member: start the ranks. ``setup.rank`` describes the first one."""

    setup: Setup


class Stop(msgspec.Struct, tag="stop", frozen=True):
    """Machine 0 → member: kill the ranks."""


class Bye(msgspec.Struct, tag="bye", frozen=True):
    """Machine 0 → member: the node is ending, or the member is refused."""

    kind: str = ""
    """The class name of the error, or empty if the node ends normally."""
    message: str = ""
    is_final: bool = True
    """Whether trying again is pointless."""


ToHead = Hello | Want | Prepared | Failed
ToMember = Welcome | Prepare | File | Start | Stop | Bye


class Connection:
    """One end of the connection between two machines.

    Args:
        reader: The incoming stream, whose limit is ``MAX_LINE``.
        writer: The outgoing stream.
        kind: The type of the incoming messages.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, kind: Any) -> None:
        self.reader, self.writer, self._decoder = reader, writer, msgspec.json.Decoder(kind)
        self.own_address: str = writer.get_extra_info("sockname")[0]
        connection = writer.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        probes = {"TCP_KEEPIDLE": SILENCE // 3, "TCP_KEEPINTVL": SILENCE // 6, "TCP_KEEPCNT": 4}
        for name, value in (probes | {"TCP_USER_TIMEOUT": 1000 * SILENCE}).items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def send(self, message: ToHead | ToMember) -> None:
        if not self.writer.is_closing():
            self.writer.write(msgspec.json.encode(message) + b"\n")

    async def receive(self) -> Any:
        """Return the next message. Raises :class:`OSError` if the connection ends or carries something else."""
        try:
            text = await self.reader.readline()
            if not text:
                raise ConnectionError("the connection was closed")
            return self._decoder.decode(text)
        except ValueError, msgspec.DecodeError, RecursionError:
            raise ConnectionError("what answered is not an atoll node of this version") from None


def versions() -> str:
    """Return the versions that must be equal on all machines."""
    return f"atoll {atoll.__version__} with torch {importlib.metadata.version('torch').partition('+')[0]}"


def interface_of(address: str) -> str:
    """Return the name of the network interface that has an IP address, or an empty string.

    Left alone, gloo uses the address of the host name, which on many machines is a loopback address.
    """
    import psutil

    wanted = ipaddress.ip_address(address.partition("%")[0])
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6):
                own = ipaddress.ip_address(entry.address.partition("%")[0])
                if own == wanted or (own.is_loopback and wanted.is_loopback):
                    return str(name)
    return ""


def listen(host: str, port: int = 0) -> socket.socket:
    """Return a listening socket on an IP address. Port 0 takes a free one."""
    return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET, backlog=1024)


def _listen_at(endpoint: Endpoint) -> socket.socket:
    """Listen on the endpoint's address. A name that does not lead to an outer address of this machine, such as that
    of a Kubernetes service, means all interfaces."""
    host = "127.0.0.1" if endpoint.host == "localhost" else endpoint.host
    try:
        ipaddress.ip_address(host)
    except ValueError:
        with contextlib.suppress(OSError):
            found = str(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][4][0])
            if not ipaddress.ip_address(found).is_loopback:
                return listen(found, endpoint.port)
        host = "0.0.0.0"
    return listen(host, endpoint.port)


@dataclass(eq=False)
class _Member:
    connection: Connection
    ranks: int
    is_asked: bool = False
    """Whether it has been told to prepare since its ranks were last stopped."""
    is_prepared: bool = False


class Rendezvous:
    """Accepts the other machines on machine 0, and starts and stops their ranks. Create it with :meth:`open`.

    Args:
        options: The island's options.
        run: The run id in hexadecimal.
        kind: The type of this machine's devices.
    """

    def __init__(self, options: WorldOptions, run: str, kind: str) -> None:
        self._options, self._run, self._kind = options, run, kind
        self.host = ""
        """The IP address that the rendezvous listens on."""
        self._server: asyncio.Server | None = None
        self._handlers: dict[asyncio.Task[Any], asyncio.StreamWriter] = {}
        self._members: dict[int, _Member] = {}
        self.team: dict[int, _Member] = {}
        """The members of the current world."""
        self._last_call = LAST_CALL
        self._changed = asyncio.Event()
        self._files: set[str] = set()
        """The hashes of the files that members may ask for."""
        self._sent = 0
        """The bytes of files that have been sent. The timeout starts again whenever this grows."""
        self._problem = ""
        """The last reason why a machine was refused or could not prepare."""
        self._on_failure: OnFailure | None = None
        """Set while ranks are running."""

    @classmethod
    async def open(cls, options: WorldOptions, run: str, kind: str) -> Rendezvous:
        """Start listening. Raises :class:`ResourceError` if the endpoint is taken or belongs to another machine."""
        assert options.endpoint is not None
        self = cls(options, run, kind)
        try:
            listener = await asyncio.to_thread(_listen_at, options.endpoint)
        except OSError as error:
            raise ResourceError(
                f"cannot listen at --rdzv-endpoint {options.endpoint}: {(error.strerror or '').partition(' (')[0]}; "
                "with --node-rank 0 it must be an address of this machine with a free port"
            ) from None
        self.host = listener.getsockname()[0]
        self._server = await asyncio.start_server(self._serve, sock=listener, limit=MAX_LINE)
        return self

    @property
    def ranks(self) -> int:
        """The number of ranks on the other machines."""
        return sum(member.ranks for member in self.team.values())

    @property
    def own_address(self) -> str:
        """The address at which the last machine, which is rarely this one again, has reached this one."""
        if not self.team:
            return self.host.replace("0.0.0.0", LOOPBACK)
        return self.team[max(self.team)].connection.own_address

    async def gather(self, model: dict[str, Any], log: Log) -> None:
        """Wait until enough machines are connected and have the files of ``model``, and make them the team.

        Raises:
            NetworkError: That did not happen within the timeout.
        """
        pins = read_model_table(model).pins().values()
        self._files = {digest for pin in pins for digest in (pin.digest, *(file.sha256 for file in listing(pin)))}
        options, now = self._options, asyncio.get_running_loop().time
        deadline, sent, report = now() + options.timeout, self._sent, now() + 1.0
        last_call = now() + self._last_call
        most_missing = options.machines - (options.least or options.machines)
        while missing := self._prepare(model):
            is_awaited = now() < last_call or any(map(self._is_connected_teammate, missing))
            if len(missing) <= most_missing and (not is_awaited or now() >= deadline):
                break
            if self._sent > sent:
                deadline, sent = now() + options.timeout, self._sent
            state = (
                f"{options.machines - len(missing)} of {options.machines} machines are ready, and --node-rank "
                f"{', '.join(map(str, missing[:8]))}{' and others' if len(missing) > 8 else ''} "
                f"{'is' if len(missing) == 1 else 'are'} missing{f' ({self._problem})' if self._problem else ''}"
            )
            if now() >= deadline:
                raise NetworkError(
                    f"the rendezvous at {options.endpoint} did not complete within {options.timeout:g} s: {state}; "
                    "start the node on every machine with the same --rdzv-endpoint, or raise --rdzv-timeout"
                )
            if now() >= report:
                report = now() + REPORT_EVERY
                log("island", {"message": f"waiting at {options.endpoint}: {state}"})
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(min(deadline, report, now() + 1.0)):
                    await self._changed.wait()
        self._problem = ""
        self._last_call = 0.0  # Only the first start waits for further machines.
        self.team = {number: member for number, member in self._members.items() if member.is_prepared}

    def _is_connected_teammate(self, number: int) -> bool:
        """Return whether a machine was in the last team, and has kept its connection since."""
        return number in self.team and self.team[number] is self._members.get(number)

    def has_newcomer(self, model: dict[str, Any]) -> bool:
        """Return whether a machine outside the team is ready to join it."""
        ready = self._options.machines - len(self._prepare(model))
        return ready > 1 + len(self.team)  # This machine is not in the team.

    def _prepare(self, model: dict[str, Any]) -> list[int]:
        """Tell new members to prepare, and return the numbers of the machines that are not ready."""
        for member in self._members.values():
            if not member.is_asked:
                member.is_asked = True
                member.connection.send(Prepare(model))
        ready = {number for number, member in self._members.items() if member.is_prepared}
        return [number for number in range(1, self._options.machines) if number not in ready]

    def start(self, setup: Setup, first: Rank, on_failure: OnFailure) -> None:
        """Start the members' ranks. Call this right after :meth:`gather`.

        Args:
            setup: The first message to each rank.
            first: The place of the first rank on machine 1.
            on_failure: Called when the first rank or machine is lost.
        """
        self._on_failure, number = on_failure, first.number
        for _, member in sorted(self.team.items()):
            rank = msgspec.structs.replace(first, number=number, local_size=member.ranks)
            member.connection.send(Start(msgspec.structs.replace(setup, rank=rank)))
            number += member.ranks

    def stop(self) -> None:
        """Tell the members to kill their ranks."""
        if self._on_failure is None:
            return
        self._on_failure = None
        for member in self.team.values():
            member.is_asked = member.is_prepared = False
            member.connection.send(Stop())

    async def close(self, bye: Bye) -> None:
        """Tell the members to exit, and stop listening."""
        assert self._server is not None
        self._server.close()
        self._on_failure = None
        for member in self._members.values():
            member.connection.send(bye)
        for writer in self._handlers.values():
            writer.close()
        if self._handlers:
            await asyncio.wait(self._handlers, timeout=1.0)
        for writer in self._handlers.values():
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._handlers[task] = writer
        try:
            with contextlib.suppress(OSError):  # This includes timeouts.
                connection = Connection(reader, writer, ToHead)
                async with asyncio.timeout(HELLO_TIMEOUT):
                    hello = await connection.receive()
                if not isinstance(hello, Hello):
                    return
                if why := self._objection(hello):
                    self._problem = f"a machine was refused: {why}"
                    connection.send(Bye("UsageError", why, is_final=not why.endswith("is taken")))
                    return
                await self._attend(hello.machine, _Member(connection, hello.ranks))
        finally:
            del self._handlers[task]
            writer.close()

    def _objection(self, hello: Hello) -> str:
        """Return why a machine cannot be part of the island, or an empty string."""
        options = self._options
        if not hmac.compare_digest(hello.id.encode(), options.id.encode()):
            return "its --rdzv-id differs from that of machine 0"
        if hello.run != self._run:
            return "it was given the address of another run than machine 0"
        if hello.versions != versions():
            return f"it runs {printable(hello.versions, 80)}, but machine 0 runs {versions()}"
        if hello.machines != options.machines or not 0 < hello.machine < options.machines:
            return f"it is machine {hello.machine} of {hello.machines}, but machine 0 has --nnodes {options.machines}"
        if hello.kind != self._kind:
            return f"it trains on {hello.kind}, but machine 0 trains on {self._kind}"
        return f"--node-rank {hello.machine} is taken" if hello.machine in self._members else ""

    async def _attend(self, number: int, member: _Member) -> None:
        """Handle a member's messages until its connection ends."""
        self._members[number] = member
        member.connection.send(Welcome())
        self._changed.set()
        try:
            while True:
                message = await member.connection.receive()
                if isinstance(message, Want) and message.digest in self._files:
                    await self._send_file(member.connection, message.digest)
                elif isinstance(message, Prepared):
                    member.is_prepared = member.is_asked
                    member.ranks = message.ranks or member.ranks
                    self._changed.set()
                elif isinstance(message, Failed):
                    text = f"on machine {number}, {printable(message.message)}"
                    self._fail(member, Failed(printable(message.kind, 80), text, message.memory))
                else:
                    return
        finally:
            del self._members[number]
            self._changed.set()
            if self._on_failure is not None:
                self._fail(member, Failed("ResourceError", f"the connection to machine {number} was lost"))

    def _fail(self, member: _Member, failure: Failed) -> None:
        if self._on_failure is not None and member in self.team.values():
            self._on_failure(failure)
        else:
            self._problem = failure.message

    async def _send_file(self, connection: Connection, digest: str) -> None:
        with stored(digest).open("rb") as file:
            connection.send(File(stored(digest).stat().st_size))
            while data := await asyncio.to_thread(file.read, PIECE):
                connection.writer.write(data)
                await connection.writer.drain()
                self._sent += len(data)
