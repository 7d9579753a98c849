"""How a peer serves the run to others: heads, log, checkpoints and averaged chunks. docs/wire/sync.md is the format.

A client (:mod:`atoll.protocol.sync.fetcher`) opens a stream for :data:`PROTOCOL` and sends requests; the donor answers
each with one frame, in order. The client may have several requests outstanding. A donor caps what it gives, in streams
and in bytes per second, and gives a quarter of that while its own round is in flight, so that joiners never starve a
round; while an answer has to wait it sends :class:`Wait`, so that being slow on purpose does not look like death.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from atoll.protocol.base.errors import (
    PeerMisbehaved,
    ResourceError,
    StateError,
    StreamClosed,
)
from atoll.protocol.storage.anchor_proofs import Lineage
from atoll.protocol.storage.commit_log import LogEntry
from atoll.protocol.wire.messages import Head, decode, encode
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from .client import SLOWEST, Declined, T, ask, expect, fetch_manifest, manifest_of, receive_response, send_request
from .messages import (
    ENVELOPE,
    MANIFEST_PROTOCOL,
    MAX_HELD,
    PAGE_BYTES,
    PAGE_COMMITS,
    PROTOCOL,
    REQUEST_LIMIT,
    Bodies,
    Chain,
    Data,
    GetBlob,
    GetChain,
    GetChunk,
    GetHashes,
    GetHeads,
    GetLineage,
    GetManifest,
    Heads,
    Missing,
    Refused,
    Request,
    Response,
    Wait,
)

# Includes the messages and the client functions, which are part of this module's public interface.
__all__ = [
    "ENVELOPE",
    "MANIFEST_PROTOCOL",
    "MAX_HELD",
    "PAGE_BYTES",
    "PAGE_COMMITS",
    "PROTOCOL",
    "REQUEST_LIMIT",
    "SLOWEST",
    "Bodies",
    "Chain",
    "Data",
    "Declined",
    "Donor",
    "GetBlob",
    "GetChain",
    "GetChunk",
    "GetHashes",
    "GetHeads",
    "GetLineage",
    "GetManifest",
    "Heads",
    "InUse",
    "Limits",
    "Missing",
    "Refused",
    "Request",
    "Response",
    "Source",
    "T",
    "Wait",
    "ask",
    "expect",
    "fetch_manifest",
    "manifest_handler",
    "manifest_of",
    "receive_response",
    "send_request",
    "serve_manifest",
]


class Source(Protocol):
    """What a donor gives from; :class:`~atoll.protocol.storage.store.Store` is one. Called off the event loop."""

    def offered(self) -> Head: ...
    def checkpoint_heads(self) -> list[Head]: ...
    def chain(self, head_id: bytes, first: int) -> Sequence[LogEntry]: ...
    def bodies(self, commit_id: bytes, above: int) -> Iterable[bytes]: ...
    @property
    def lineage(self) -> Lineage: ...
    def commit_bytes(self, commit_id: bytes) -> bytes | None: ...
    def checkpoint_hashes(self, commit_id: bytes) -> bytes | None: ...
    def checkpoint_blob(self, commit_id: bytes, index: int) -> bytes | None: ...
    def find_chunk(self, chunk_hash: bytes) -> tuple[Head, bytes] | None: ...


@dataclass(frozen=True)
class Limits:
    """What a donor gives at most."""

    rate: float = 32e6
    """Bytes per second over all clients; 0: as fast as they take it."""
    burst: float = 8e6
    """Bytes that may go at once after a pause."""
    asking_share: float = 0.25
    """The part of ``rate`` at which heads, logs and hashes are given at least, whatever waits besides."""
    busy_share: float = 0.25
    """The part of ``rate`` that is given while a round is in flight."""
    streams: int = 16
    """Places for whoever fetches a state and is in no round with this peer; those who are have their own."""
    asking: int = 256
    """Streams, besides, of those who ask for heads, logs and hashes: whoever is told that all places are taken must be
    able to see that the run lives."""
    streams_per_peer: int = 2
    streams_of_a_member: int = 4
    kept: float = 1.0
    """Seconds for which a place is kept for who closes its stream: it opens another for the next commit's averages."""
    spare: float = 15.0
    """Seconds without a request after which a stream loses its place to one that finds none."""
    idle: float = 60.0
    """Seconds after which a stream without a request ends."""
    sign_of_life: float = 1.0
    """Seconds after which a delayed answer is announced, again and again."""
    slowest: float = 16e3
    """Bytes per second below which a client is too slow to be served: it would hold a place for ever."""
    request_cost: float = 2048.0
    """Bytes that a request counts besides its answer, so that floods of small ones are limited too."""
    hold: float = 600.0
    """Seconds that a checkpoint, or a commit and the log above it, stays in use after the end of the last stream on
    which a part of it was asked for."""


class InUse(NamedTuple):
    """What clients are downloading: to be kept a little longer (:meth:`Store.tidy`)."""

    checkpoints: frozenset[bytes]
    """Commits whose checkpoints they fetch."""
    since: int | None
    """Height of the lowest commit whose averages they fetch: next they need those above it. None: nobody does."""


class _Use(NamedTuple):
    """One thing that a client downloads."""

    head: Head
    checkpoint: bool
    """Whether the checkpoint there; else the commit's averages."""


class Donor:
    """Serves one run to whoever the access rule admits.

    source: what is on disk. recent: averaged chunks that are not there yet, by hash (looked at first; must not block).
    busy: whether a round is in flight. member: whether a peer is in it; its places are its own, and a chunk of the
    round goes to it at once, so that no joiner delays the round.
    refused: told who was refused and why. warn: told of errors of this machine's own.
    """

    def __init__(
        self,
        transport: Transport,
        source: Source,
        *,
        limits: Limits | None = None,
        admits: Callable[[PeerId], bool] = lambda peer: True,
        busy: Callable[[], bool] = lambda: False,
        recent: Callable[[bytes], bytes | None] = lambda chunk_hash: None,
        member: Callable[[PeerId], bool] = lambda peer: False,
        refused: Callable[[PeerId, str], None] = lambda peer, reason: None,
        warn: Callable[[str], None] = lambda message: None,
    ) -> None:
        self._transport = transport
        self._source = source
        self._limits = limits or Limits()
        self._admits = admits
        self._busy = busy
        self._recent = recent
        self._member = member
        self._refused = refused
        self._warn = warn
        self._clients: dict[_Client, None] = {}
        self._left: dict[PeerId, float] = {}
        """When who had a place closed its stream."""
        self._given: dict[tuple[PeerId, bytes], None] = {}
        """Chunks of the round in flight that a member has been given at once; again they wait their turn."""
        self._reading = asyncio.Semaphore(1)
        """A donor keeps one thread busy at most; the round needs the others."""
        self._all_free_at = transport.now()
        """When all that was given so far has gone out at the allowed rate."""
        self._line: dict[object, float] = {}
        """The answers that wait for their turn, in order, each with the seconds that it takes."""
        self._asking_free_at = transport.now()
        """When all of it that is no part of a state has, at its share."""
        self._used: dict[_Use, float] = {}
        """When each was last in use. By thing, not by client: whoever comes and goes adds nothing."""
        self.bytes_given = 0

    async def start(self) -> None:
        """Begin to serve."""
        await self._transport.serve(PROTOCOL, self.handler)

    def in_use(self, oldest: int = 0) -> InUse:
        """What clients are downloading, as far as it is of the outer step ``oldest`` or later."""
        now = self._transport.now()
        for client in self._clients:
            self._used |= client.used(now)
        self._used = {use: at for use, at in self._used.items() if at > now - self._limits.hold}
        uses = [use for use in self._used if use.head.outer_step >= oldest]
        return InUse(
            frozenset(use.head.id for use in uses if use.checkpoint),
            min((use.head.height for use in uses if not use.checkpoint), default=None),
        )

    async def handler(self, stream: Stream) -> None:
        """Serve one stream until the client closes it, breaks the rules or goes silent."""
        peer = stream.peer
        reason = self._objection(peer)
        if reason is not None:
            await _say_and_wait(stream, encode(reason))
            return
        client = _Client(peer, stream, self._transport.now())
        self._clients[client] = None
        since = self._transport.now()
        try:
            while True:
                client.waits_since = since
                async with asyncio.timeout(self._limits.idle):
                    frame = await stream.receive(REQUEST_LIMIT)
                client.waits_since = None
                request: Request = decode(frame, Request, peer)  # type: ignore[arg-type]
                if isinstance(request, GetBlob | GetChunk) and not self._takes_place(client):
                    self._clients.pop(client, None)  # it may just have lost its place
                    await _say_and_wait(stream, encode(Refused("all places are taken", retry=True)))
                    return
                response = await self._respond(client, request)
                await self._answer(client, encode(response), request)
                if not isinstance(response, Missing):  # who asks for what is not there must not keep others out by it
                    since = self._transport.now()
        except (StreamClosed, TimeoutError):
            # The client has what it wanted, or is gone.
            return
        except PeerMisbehaved as error:
            self._refused(peer, str(error))
        except (StateError, ResourceError, OSError, MemoryError) as error:
            # This machine's own: not the client's fault, and not a lie to it either.
            self._warn(f"nothing can be given to others: {str(error) or type(error).__name__}")
            await _say_and_wait(stream, encode(Refused("its own disk or memory fails", retry=False)))
        finally:
            self._used |= client.used(self._transport.now())
            self._clients.pop(client, None)
            if client.fetches and client.ending is None and not self._member(client.peer):
                self._left[client.peer] = self._transport.now()

    def _objection(self, peer: PeerId) -> Refused | None:
        limits = self._limits
        if not self._admits(peer):
            self._refused(peer, "the manifest does not admit this peer")
            return Refused("the manifest does not admit you", retry=False)
        member = self._member(peer)
        each = limits.streams_of_a_member if member else limits.streams_per_peer
        if sum(client.peer == peer for client in self._clients) >= each:
            return Refused(f"you have {each} streams already", retry=True)
        if member or self._room([client for client in self._clients if not client.fetches], limits.asking):
            return None
        return Refused("too many others ask", retry=True)

    def _takes_place(self, client: _Client) -> bool:
        """Whether there is a place for a client that asks for a part of a state."""
        if client.fetches or self._member(client.peer):
            client.fetches = True  # also when its round ends before its transfer
            return True
        now = self._transport.now()
        self._left = {peer: at for peer, at in self._left.items() if at > now - self._limits.kept}
        kept = self._left.pop(client.peer, None) is not None
        fetching = [other for other in self._clients if other.fetches]
        client.fetches = kept or self._room(fetching, self._limits.streams - len(self._left))
        return client.fetches

    def _room(self, clients: Sequence[_Client], most: int) -> bool:
        """Whether there is room for one more beside these; who asks for nothing must not keep out who would."""
        others = [client for client in clients if not self._member(client.peer)]
        if len(others) < most:
            return True
        if not others:
            return False
        idle = max(others, key=lambda client: client.idle(self._transport.now()))
        if idle.idle(self._transport.now()) < self._limits.spare:
            return False
        del self._clients[idle]
        idle.ending = asyncio.get_running_loop().create_task(idle.stream.close())
        return True

    async def _respond(self, client: _Client, request: Request) -> Response:
        if isinstance(request, GetChunk) and (data := self._recent(request.hash)) is not None:
            return Data(data)
        async with self._reading:
            response, uses = await self._transport.offload(self._read, request)
        if uses is not None and uses != client.uses:
            self._used |= client.used(self._transport.now())
            client.uses = uses
        return response

    def _read(self, request: Request) -> tuple[Response, _Use | None]:
        """The answer to a request, and what the client needs from now on: that which it is given a part of, and the log
        above it. Clients name what they like; only what is held counts, so that there are never more than that."""
        source = self._source
        match request:
            case GetHeads():
                best, held = source.offered(), source.checkpoint_heads()[-MAX_HELD:]
                return Heads(best, held, source.lineage.sealed, source.lineage.holds(best.id)), None
            case GetChain(head, first):
                chain = source.chain(head, first)
                commits = self._page(chain)
                if not commits:
                    return Missing(), None
                # Who asks from the first on has nothing yet, and says next with what it begins.
                begins = first > 1 and chain[0].head.height == first
                return Chain(commits), _Use(chain[0].head, False) if begins else None
            case GetLineage(commit, above):
                bodies = self._lineage(commit, above)
                return (Bodies(bodies) if bodies else Missing()), None
            case GetHashes(checkpoint):
                return _data(source.checkpoint_hashes(checkpoint)), self._use_of(checkpoint)
            case GetBlob(checkpoint, index):
                return _data(source.checkpoint_blob(checkpoint, index)), self._use_of(checkpoint)
            case GetChunk(chunk_hash):
                found = source.find_chunk(chunk_hash)
                return (Missing(), None) if found is None else (Data(found[1]), _Use(found[0], False))

    def _use_of(self, checkpoint: bytes) -> _Use | None:
        held = (head for head in self._source.checkpoint_heads() if head.id == checkpoint)
        return next((_Use(head, True) for head in held), None)

    def _page(self, chain: Sequence[LogEntry]) -> list[bytes]:
        commits: list[bytes] = []
        size = 0
        for entry in chain:
            data = self._source.commit_bytes(entry.id)
            if data is None or len(commits) == PAGE_COMMITS or size > PAGE_BYTES:
                break
            commits.append(data)
            size += len(data)
        return commits

    def _lineage(self, commit: bytes, above: int) -> list[bytes]:
        bodies: list[bytes] = []
        size = 0
        for data in self._source.bodies(commit, above):
            bodies.append(data)
            size += len(data)
            if len(bodies) == PAGE_COMMITS or size > PAGE_BYTES:
                break
        return bodies

    def _at_once(self, peer: PeerId, request: Request) -> bool:
        """Whether this is what a round may be waiting for."""
        if not self._busy():
            self._given.clear()
            return False
        if not isinstance(request, GetChunk) or not self._member(peer) or self._recent(request.hash) is None:
            return False
        again = (peer, request.hash) in self._given
        self._given[(peer, request.hash)] = None
        return not again

    async def _answer(self, client: _Client, frame: bytes, request: Request) -> None:
        """Send an answer when its turn has come, and keep the client patient until then."""
        limits, now, stream = self._limits, self._transport.now, client.stream
        if limits.rate and not self._at_once(client.peer, request):
            rate = limits.rate * (limits.busy_share if self._busy() else 1.0)
            size, idle = len(frame) + limits.request_cost, now() - limits.burst / limits.rate
            turn, at_most, takes = object(), float("inf"), size / rate
            self._line[turn] = takes
            if not isinstance(request, GetBlob | GetChunk):
                # A way to the head is small, and need not wait behind the states that others fetch.
                at_most = min(self._turn_at(turn), max(self._asking_free_at, idle))
                self._asking_free_at = at_most + size / (rate * limits.asking_share)
            try:
                # Who leaves the line takes no time of those behind.
                while (left := min(self._turn_at(turn), at_most) - now()) > 0:
                    if left > limits.sign_of_life:
                        await asyncio.sleep(limits.sign_of_life)
                        self._line[turn] = 0.0  # who does not take even that keeps nobody behind it waiting
                        await self._send(stream, encode(Wait()))
                        self._line[turn] = takes
                    else:
                        await asyncio.sleep(left)
                self._all_free_at = max(self._all_free_at, now() - limits.burst / limits.rate) + takes
            finally:
                del self._line[turn]
        await self._send(stream, frame)
        self.bytes_given += len(frame)

    def _turn_at(self, turn: object) -> float:
        """When an answer may go out, as the line is now."""
        at = max(self._all_free_at, self._transport.now() - self._limits.burst / self._limits.rate)
        for other, seconds in self._line.items():
            if other is turn:
                break
            at += seconds
        return at

    async def _send(self, stream: Stream, frame: bytes) -> None:
        async with asyncio.timeout(10.0 + len(frame) / self._limits.slowest):
            await stream.send(frame)


@dataclass(eq=False)
class _Client:
    """One stream that is served."""

    peer: PeerId
    stream: Stream
    waits_since: float | None
    """Since when it has asked for nothing; None while an answer is made."""
    fetches: bool = False
    """Whether it has a place, to fetch a state."""
    ending: asyncio.Task[None] | None = None
    uses: _Use | None = None
    """What it asked for a part of last. In use as long as the stream is open: over a slow link the last answers may be
    on their way for longer than anything is held."""

    def idle(self, now: float) -> float:
        return now - self.waits_since if self.waits_since is not None else 0.0

    def used(self, now: float) -> dict[_Use, float]:
        """What it uses, with the time."""
        return {self.uses: now} if self.uses is not None else {}


async def _say_and_wait(stream: Stream, frame: bytes) -> None:
    """Send a last frame and leave it to the other side to close, so that it is not lost with the stream."""
    try:
        async with asyncio.timeout(20.0):
            await stream.send(frame)
            while True:  # what it had asked for before it read that
                await stream.receive(REQUEST_LIMIT)
    except (StreamClosed, TimeoutError):
        pass


def _data(data: bytes | None) -> Response:
    return Missing() if data is None else Data(data)


def manifest_handler(toml: bytes) -> Callable[[Stream], Awaitable[None]]:
    """A handler for :data:`MANIFEST_PROTOCOL` that serves a signed manifest, to anyone who knows the address."""
    frame = encode(Data(toml))

    async def handle(stream: Stream) -> None:
        try:
            async with asyncio.timeout(20.0):
                decode(await stream.receive(REQUEST_LIMIT), GetManifest, stream.peer)
        except TimeoutError:
            return
        await _say_and_wait(stream, frame)

    return handle


async def serve_manifest(transport: Transport, toml: bytes) -> None:
    """Serve the run's signed manifest."""
    await transport.serve(MANIFEST_PROTOCOL, manifest_handler(toml))
