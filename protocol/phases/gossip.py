"""Spreads a run's transitions and announcements. Two peers compare what they hold, and each sends what the other lacks.

It uses the run's own transport, so peers of different phases hear each other. docs/spec/phases.md has the messages.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Annotated, Self

import msgspec
from blake3 import blake3

from atoll.protocol.base.aio import Tasks, Wakeup
from atoll.protocol.base.disk import REFUSED, Disk
from atoll.protocol.base.errors import PeerMisbehaved, PeerSlow, StreamClosed, TransportError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.refusal_log import Events, Refusals
from atoll.protocol.membership.admission import TicketAdmission
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.address import peer_of
from atoll.protocol.wire.messages import NO_DIGEST, Digest, Natural, decode, encode
from atoll.protocol.wire.transition import MAX_SIGNED, MAX_TRANSITIONS, Announcement
from atoll.protocol.wire.transport import Admission, PeerId, Stream, Transport

from .disks import Disks
from .log import FILE, FOLDER, PhaseLog

PROTOCOL = "phases/1"
PATIENCE = 20.0
"""Seconds within which each frame must arrive."""
FANOUT = 16
"""The number of peers, besides the bootstrap peers, to which news is passed on at once."""
PAUSE = 0.1
"""The minimum seconds between two rounds of comparisons."""
HOLD = 3.0
"""Seconds by which an answer is delayed to keep the connection to a peer behind NAT open."""
MAX_HEARD = 64
MAX_RECORDS = MAX_TRANSITIONS + 64


class Summary(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What a peer holds."""

    number: Natural
    phase: Digest
    """The id of its newest phase."""
    digest: Digest
    """The hash of the ids of all records that it shares, or zeros if it has failed to store them."""

    @property
    def is_stored(self) -> bool:
        """Whether the peer would still hold its records after a restart."""
        return self.digest != NO_DIGEST


class _Ids(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    ids: Annotated[list[Digest], msgspec.Meta(max_length=MAX_RECORDS)]


async def exchange(transport: Transport, peer: PeerId, log: PhaseLog, timeout: float = 10.0) -> Summary:
    """Give a peer the records that it lacks, add its records to ``log``, and return what it holds afterwards.

    Raises:
        TransportError: The peer does not answer, or sends an invalid record.
    """
    stream = await transport.open(peer, PROTOCOL, timeout=timeout)
    try:
        own = _summary(log)
        await _send(stream, encode(own))
        theirs = await _receive(stream, Summary, timeout)
        if theirs.digest == own.digest:
            return theirs
        await _offer(stream, log)
        await _take(stream, log)
        return await _receive(stream, Summary)
    finally:
        await stream.close()


async def fetch_phases(
    transport: Transport, log: PhaseLog, peers: Iterable[PeerId], timeout: float = 10.0
) -> dict[PeerId, Summary]:
    """Run :func:`exchange` with several peers at once, and return the summaries of those that answered.

    The transport then also accepts the peer records of the newest phases.
    """
    found: dict[PeerId, Summary] = {}

    async def ask(peer: PeerId) -> None:
        with contextlib.suppress(TransportError):
            found[peer] = await exchange(transport, peer, log, timeout)

    await asyncio.gather(*(ask(peer) for peer in dict.fromkeys(peers) if peer != transport.peer_id))
    _configure(transport, log)
    return found


def _configure(transport: Transport, log: PhaseLog) -> None:
    """Tell the transport the chains and bootstrap peers of the newest phases."""
    transport.add_runs(run for phase in log.phases[-3:] for run in (phase.id, *phase.chain_ids))
    addresses: dict[PeerId, list[str]] = {}
    for text in log.newest.bootstrap:
        addresses.setdefault(peer_of(text), []).append(text.rpartition("/p2p/")[0])
    transport.set_added_peers(addresses)
    transport.admission.servers = log.newest.servers


def _summary(log: PhaseLog) -> Summary:
    return Summary(log.newest.number, log.newest.id, blake3(b"".join(log.shared())).digest())


async def _send(stream: Stream, frame: bytes) -> None:
    try:
        async with asyncio.timeout(PATIENCE):
            await stream.send(frame)
    except TimeoutError:
        raise PeerSlow(f"{stream.peer} does not accept the run's records") from None


async def _receive[T](stream: Stream, kind: type[T], patience: float = PATIENCE) -> T:
    try:
        async with asyncio.timeout(patience):
            return decode(await stream.receive(64 + (128 if kind is Summary else MAX_SIGNED)), kind, stream.peer)
    except TimeoutError:
        raise PeerSlow(f"{stream.peer} does not answer about the run's phases") from None


async def _offer(stream: Stream, log: PhaseLog) -> None:
    """Wait for the other side's ids, and send the records that are not among them."""
    held = set((await _receive(stream, _Ids)).ids)
    for key, signed in log.shared().items():
        if key not in held:
            await _send(stream, encode(signed))
    await _send(stream, encode(b""))


async def _take(stream: Stream, log: PhaseLog) -> None:
    """Send our ids, and add the records with which the other side answers."""
    await _send(stream, encode(_Ids(list(log.shared()))))
    try:
        for _ in range(MAX_RECORDS + 1):
            if not (signed := await _receive(stream, bytes)):
                return
            log.add(signed, stream.peer)
        raise PeerMisbehaved(f"more than {MAX_RECORDS} records", stream.peer)
    finally:
        log.forget_outranked_pauses()


class PhaseGossip:
    """Stores, serves and spreads the records of ``log`` while it is open as an async context manager.

    It needs no chain, so bootstrap peers use it too. Enter it after admission by ticket.

    Args:
        transport: The run's transport.
        log: The records so far. Those in the state folder are added.
        disks: The state folder, or None to store nothing.
        bootstrap: The peers of the run address.
        events: Receives the events ``announcement``, ``warning`` and ``refused``.
        takes_any_ending: Whether to believe every peer that a chain has finished, as a bootstrap peer must if it has no
            archive. By default only the bootstrap peers are believed.
    """

    def __init__(
        self,
        transport: Transport,
        log: PhaseLog,
        disks: Disks | None = None,
        *,
        bootstrap: Sequence[PeerId] = (),
        events: Events = lambda event, /, **fields: None,
        takes_any_ending: bool = False,
    ) -> None:
        self.transport = transport
        self.log = log
        log.may_send_ending = lambda peer: takes_any_ending or peer in self.bootstrap
        self.events = Refusals(events, transport.now)
        self.others: Callable[[], Iterable[PeerId]] = tuple
        """Returns further peers to talk to, such as those in a chain's directory."""
        self._disks = disks
        self._disk: Disk | None = None
        self._given = list(bootstrap)
        self._heard: dict[PeerId, None] = {}
        self._asking: set[PeerId] = set()
        self._told: set[Announcement] = set()
        self._noted = self._saved = b""
        self._saving = asyncio.Lock()
        self._news, self._changes = Wakeup(), Wakeup()
        self._visits, self._awaiting = Wakeup(), 0
        self._tasks = Tasks()

    async def __aenter__(self) -> Self:
        self._disk = self._disks.open(FOLDER) if self._disks is not None else None
        with contextlib.suppress(OSError):
            if self._disk is not None:
                self.log.load(self._disk.read(FILE), lambda message: self.events("warning", message=message))
        admits = partial(self.log.admits, passes=self.transport.passes)
        if isinstance(self.transport.admission, TicketAdmission):
            self.transport.admission.restrict(admits)
        else:
            self.transport.admission = Admission(admits, self._given)
        await self._note()
        await self.transport.serve(PROTOCOL, self._serve)
        self._tasks.spawn(self._run(), name="phases").add_done_callback(lambda _: self._changes.pulse())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._tasks.end()
        disk, self._disk = self._disk, None
        if disk is not None:
            disk.close()

    @property
    def bootstrap(self) -> list[PeerId]:
        """The bootstrap peers of the run address and of the newest phase. Those that answer come first."""
        newest = self.log.newest
        named = dict.fromkeys([*self._given, *map(peer_of, newest.bootstrap)])
        others = [peer for peer in named if peer != self.transport.peer_id and peer not in newest.servers.removed]
        return sorted(others, key=lambda peer: peer not in self.transport.contacts())

    def peers(self, count: int) -> list[PeerId]:
        """Return the bootstrap peers, and at most ``count`` others at random."""
        skipped = {*self.bootstrap, self.transport.peer_id}
        known = dict.fromkeys([*self.others(), *self._heard, *self.transport.contacts()])
        others = [peer for peer in known if peer not in skipped]
        return [*self.bootstrap, *self.transport.random.sample(others, min(count, len(others)))]

    async def refresh(self, timeout: float = 10.0) -> dict[PeerId, Summary]:
        """Compare records with the bootstrap peers and some others now, and return what those that answered hold."""
        found = await fetch_phases(self.transport, self.log, self.peers(FANOUT // 4), timeout)
        await self._note()
        return found

    async def publish(self, signed: bytes) -> None:
        """Add a record, store it and start spreading it. Raises :class:`PeerMisbehaved` if it is invalid."""
        self.log.add(signed)
        await self._note()

    async def changed(self, phase: Phase) -> Phase:
        """Wait until ``phase`` is no longer the newest, and return the one that is."""
        while self.log.newest is phase:
            if self._tasks.failure is not None:
                raise self._tasks.failure
            await self._changes.wait(3600.0)
        return self.log.newest

    async def visitor(self, seconds: float) -> list[PeerId]:
        """Wait at most so long for a peer of the same phase to contact us, and return it in a list.

        Its stream stays open for :data:`HOLD` seconds, during which it can be asked even if it cannot be dialled.
        """
        self._awaiting += 1
        try:
            return list(self._heard)[-1:] if await self._visits.wait(seconds) else []
        finally:
            self._awaiting -= 1

    async def _note(self) -> None:
        """Act on the records that were added since the last call, and store them."""
        digest = _summary(self.log).digest
        if digest != self._noted:
            self._noted = digest
            _configure(self.transport, self.log)
            for told in self.log.announcements:
                if told not in self._told:
                    self.events("announcement", text=printable(told.text), min_version=told.min_version, at=told.time)
            self._told = set(self.log.announcements)
            self._news.set()
            self._changes.pulse()
        await self._store()

    async def _store(self) -> Summary:
        """Write the records if they have changed, and return the summary with which to answer a peer."""
        async with self._saving:
            own = _summary(self.log)
            if self._disk is None or own.digest == self._saved:
                return own
            try:
                await self.transport.offload(self._disk.write, FILE, [self.log.dump()])
            except REFUSED:  # The chain's store already warns of a full disk.
                return msgspec.structs.replace(own, digest=NO_DIGEST)
            self._saved = own.digest
            return own

    async def _run(self) -> None:
        while True:
            is_news = await self._news.wait(max(self.log.newest.manifest.round.silence, 1.0))
            self._news.clear()
            peers = self.peers(FANOUT)
            if not is_news:
                count, random = len(self.bootstrap), self.transport.random
                others = peers[count:]
                # Thousands of peers must not all ask the bootstrap peers every time.
                is_spared = len(others) == FANOUT and random.random() > 1 / FANOUT
                peers = others[:1] if is_spared else peers[: count + 1]
            for peer in peers:
                if peer not in self._asking:
                    self._asking.add(peer)
                    self._tasks.spawn(self._compare(peer), name=f"phases with {peer}")
            if self._saved != self._noted:  # A server whose nodes are all offline has no comparison to retry after.
                await self._store()
            await asyncio.sleep(PAUSE)

    async def _compare(self, peer: PeerId) -> None:
        try:
            await exchange(self.transport, peer, self.log)
        except PeerMisbehaved as error:
            self.events.refuse(peer, str(error), error.fault)
        except TransportError:
            self._heard.pop(peer, None)
        finally:
            self._asking.discard(peer)
        await self._note()

    async def _serve(self, stream: Stream) -> None:
        try:
            theirs = await _receive(stream, Summary)
            own = await self._store()
            self._heard.pop(stream.peer, None)
            self._heard = dict.fromkeys([*self._heard, stream.peer][-MAX_HEARD:])
            if self._awaiting and theirs.digest == _summary(self.log).digest:
                self._visits.pulse()
                await asyncio.sleep(HOLD)
            await _send(stream, encode(own))
            if theirs.digest != own.digest:
                try:
                    await _take(stream, self.log)
                finally:
                    await self._note()
                await _offer(stream, self.log)
                await _send(stream, encode(await self._store()))
            await _receive(stream, Summary)  # Wait for the other side to close, or the answer could be lost.
        except StreamClosed, PeerSlow:
            pass
        except PeerMisbehaved as error:
            self.events.refuse(stream.peer, str(error), error.fault)
