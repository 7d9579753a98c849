"""Keeps a peer's audit book up to date over ``audits/2``, and shuts out the members that were removed.

The auditor gives its records to the bootstrap peers, and everybody else asks those. Both use the same exchange.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Self

import msgspec

from atoll.protocol.base.aio import Tasks, Wakeup
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import Removed, TransportError
from atoll.protocol.phases.disks import Disks
from atoll.protocol.phases.gossip import PhaseGossip
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Natural, encode
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

from .book import FILE, FOLDER, AuditBook, auditor_of
from .records import Activity, ShareRecord, Signed, TrackRecord, UnconfirmedRecord, sign_record

if TYPE_CHECKING:
    from atoll.protocol.engine.peer import Peer

PROTOCOL = "audits/2"
PAGE = 256
"""The most records in a message."""
MAX_PAGES = 64
"""The most messages in one exchange, which is enough for a full book."""
LIMIT = PAGE * 640
PATIENCE = 20.0
"""Seconds for a request and its reply."""
ASK_EVERY = 60.0
"""The most seconds between two exchanges. A peer that follows the run also asks after each commit."""
PAUSE = 1.0
"""The fewest seconds between them."""


class Update(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A request or a reply."""

    auditor: Annotated[str, msgspec.Meta(max_length=128)]
    """The auditor of the sender's newest phase."""
    serial: Natural
    """The highest serial of that auditor's records that the sender holds."""
    records: Annotated[list[Signed], msgspec.Meta(max_length=PAGE)]
    """The next records that the receiver lacks, in their order."""


async def fetch_audits(
    transport: Transport,
    book: AuditBook,
    phase: Phase,
    verifier: Signer,
    servers: Sequence[PeerId],
    timeout: float | None = None,
) -> bool:
    """Exchange records with the bootstrap peers, and return whether any has answered within ``timeout`` seconds."""

    async def exchange_in_time(server: PeerId) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                return await exchange(server)
        return False

    async def exchange(server: PeerId) -> bool:
        auditor = auditor_of(phase)
        lacking: list[Signed] = []
        with contextlib.suppress(TransportError):
            for _ in range(MAX_PAGES):
                request = encode(Update(auditor, book.serial_of(auditor), lacking[:PAGE]))
                reply = await ask(transport, server, PROTOCOL, request, Update, limit=LIMIT, timeout=PATIENCE)
                has_news = book.add(reply.records, phase, verifier)
                lacking = []
                if reply.auditor == auditor:
                    lacking = book.after(auditor, reply.serial)
                if not lacking and not (has_news and len(reply.records) == PAGE):
                    break
            return True
        return False

    if not auditor_of(phase):
        return True
    return any(await asyncio.gather(*map(exchange_in_time, servers)))


def dismiss_removed(transport: Transport, book: AuditBook, phase: Phase) -> None:
    """Let the transport refuse the removed members. An auditor cannot remove a bootstrap peer."""
    admission = transport.admission
    admission.dismiss(peer for peer in book.removed(phase) if not admission.is_bootstrap(peer))


def removal_of(record: TrackRecord, phase: Phase) -> Removed:
    """Return the error with which a removed node ends."""
    failures = "; ".join(map(str, record.failed))
    return Removed(
        f"this node was removed from the run {phase.first.name}, because its work has failed {len(record.failed)} "
        f"audits: {failures}. A faulty or overclocked GPU can cause that. `atoll doctor` compares a GPU's results with "
        f"the CPU's, but can miss a rare fault. If the machine is sound or has been mended, ask the organiser to undo "
        f"the removal with `atoll run unban ADDRESS {record.peer} --key owner.key`, and start the node again"
    )


class AuditKeeper:
    """Keeps one peer's :class:`AuditBook`. Use it with ``async with``, inside the gossip of the phases.

    It logs the event ``audited`` when this peer has passed an audit, is named, loses credit or regains that of a large
    claim. A bootstrap peer logs ``named`` for each member that is flagged, or a warning if it only loses credit.

    Args:
        gossip: The run's open gossip, which also gives the transport, the bootstrap peers and the events.
        signer: This peer's identity.
        disks: The state folder, or None to store nothing.
        is_bootstrap: Whether to accept and serve records.

    Raises:
        Removed: This peer has been removed.
    """

    def __init__(
        self, gossip: PhaseGossip, signer: Signer, disks: Disks | None = None, *, is_bootstrap: bool = False
    ) -> None:
        self.gossip = gossip
        self.book = AuditBook()
        self.has_asked = False
        """Whether a bootstrap peer has answered in this phase, so that the book holds what the run knows."""
        self._signer = signer
        self._disks = disks
        self._is_bootstrap = is_bootstrap
        self._log = gossip.log
        self._transport = gossip.transport
        self._known: dict[str, TrackRecord] = {}
        """The records on which this peer has acted."""
        self._saved: list[Signed] = []
        self._saving = asyncio.Lock()
        self._news = Wakeup()
        self._tasks = Tasks()

    async def __aenter__(self) -> Self:
        self.book.load(self.read(FILE))
        self._saved = self.book.all()
        self._known = self.book.records(self._log.newest)
        if self._is_bootstrap:
            await serve_requests(
                self._transport, PROTOCOL, Update, self._reply, admits=anybody, limit=LIMIT, timeout=PATIENCE
            )
        await self.refresh(self._log.newest.manifest.round.silence)  # A run can go on without a server.
        if self._signer.peer_id in self._transport.admission.dismissed:
            self._transport.admission.check()
        self._tasks.spawn(self._follow(), name="audits")
        self._tasks.spawn(self._follow_phases(), name="audits and phases")
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._tasks.end()

    def records(self) -> dict[str, TrackRecord]:
        """Return each peer's record, as it counts in the newest phase. Do not modify the result."""
        return self._known

    @property
    def activity(self) -> Activity:
        """The auditor's report on its own work."""
        return self.book.activity(self._log.newest)

    async def publish(self, records: Iterable[TrackRecord | Activity]) -> None:
        """Sign records as the run's auditor, store them and start passing them on."""
        phase = self._log.newest
        first = max(int(1000 * self._transport.wall()), self.book.serial_of(self._signer.peer_id) + 1)
        numbered = enumerate(records, first)
        signed = [sign_record(phase.first.run_id, record, serial, self._signer) for serial, record in numbered]
        self.book.add(signed, phase, self._signer)
        await self._act()
        self._news.set()

    @contextlib.asynccontextmanager
    async def attending(self, peer: Peer) -> AsyncIterator[None]:
        """Wrap ``peer.run()``: ask for news after each commit, and give no partition to those who withhold evidence."""
        watching = self._tasks.spawn(self._watch(peer), name="audits of a chain")
        try:
            yield
        finally:
            watching.cancel()

    async def _watch(self, peer: Peer) -> None:
        head = None
        while peer.manifest.audit.auditor:
            if peer.head != head:
                head = peer.head
                self._news.set()
                peer.exclude_reducers([other for other, record in self._known.items() if record.is_withholding])
            await asyncio.sleep(peer.manifest.round.silence / 2)

    async def _follow(self) -> None:
        while True:
            await self._news.wait(ASK_EVERY)
            self._news.clear()
            await self.refresh()
            await asyncio.sleep(PAUSE)

    async def _follow_phases(self) -> None:
        """Act at once on a pardon or a withdrawn permission."""
        while True:
            await self.gossip.changed(self._log.newest)
            self.has_asked = False
            await self._act()
            self._news.set()

    async def refresh(self, timeout: float | None = None) -> bool:
        """Exchange records with the servers, act on them, and return whether any server has answered in time."""
        phase = self._log.newest
        has_answer = await fetch_audits(self._transport, self.book, phase, self._signer, self.gossip.bootstrap, timeout)
        if has_answer and phase is self._log.newest:
            self.has_asked = True
        await self._act()
        return has_answer

    async def _reply(self, peer: PeerId, request: Update) -> bytes:
        phase = self._log.newest
        auditor = auditor_of(phase)
        serial = request.serial if request.auditor == auditor else 0
        held = self.book.serial_of(auditor)
        if not phase.manifest.audit.auditor:
            held = max(held, serial)  # The former auditor may be stolen, so this server asks for no further records.
        elif self.book.add(request.records, phase, self._signer):
            held = self.book.serial_of(auditor)
            await self._act()
            self._news.set()
        records = self.book.after(auditor, serial)[:PAGE]
        admission = self._transport.admission
        is_admitted = self._log.admits(peer, self._transport.passes) or peer == phase.first.owner
        may_read = is_admitted and admission.allows(peer, "credits/1")
        if not may_read and peer not in admission.dismissed:  # A removed node has to learn why.
            records = []
        return encode(Update(auditor, held, records))

    async def _act(self) -> None:
        """Enforce the book, log what is new in it, and store it."""
        phase = self._log.newest
        before = self._known
        self._known = self.book.records(phase)
        dismiss_removed(self._transport, self.book, phase)
        admission = self._transport.admission
        for peer, record in self._known.items():
            if record is not before.get(peer):
                self._log_change(before.get(peer, TrackRecord(peer)), record, is_removed=peer in admission.dismissed)
        await self._save()
        if self._signer.peer_id in admission.dismissed:
            admission.refuse(removal_of(self._known[self._signer.peer_id], phase))

    def _log_change(self, before: TrackRecord, record: TrackRecord, *, is_removed: bool) -> None:
        is_newly_named = record.is_named and not before.is_named
        failures = list(map(str, record.failed))
        if self._is_bootstrap and is_newly_named:
            self.gossip.events("named", peer=record.peer, failures=failures, removed=is_removed)
        has_new_share = isinstance(record, ShareRecord) and type(record) is not type(before)
        if self._is_bootstrap and has_new_share and isinstance(record, ShareRecord):
            advice = f"It stays in the run, unless you remove it with `atoll run ban ADDRESS {record.peer}`"
            if isinstance(record, UnconfirmedRecord):
                advice += ". The claim uses up the run's budget, and `atoll status` shows how to give that back"
            self.gossip.events("warning", message=f"the node {record.peer} {record.describe()}. {advice}")
        if record.peer != self._signer.peer_id:
            return
        is_confirmed = isinstance(before, UnconfirmedRecord) and not record.can_be_pardoned
        if is_newly_named or has_new_share or is_confirmed or record.passed > before.passed:
            fields: dict[str, object] = {"share": record.share} if isinstance(record, ShareRecord) else {}
            if is_confirmed or isinstance(record, UnconfirmedRecord):
                fields["claim"] = "confirmed" if is_confirmed else "unconfirmed"
            self.gossip.events("audited", passed=record.passed, failures=failures, removed=is_removed, **fields)

    async def _save(self) -> None:
        async with self._saving:
            records = self.book.all()
            if records != self._saved and await self.write(FILE, self.book.dump):
                self._saved = records

    def read(self, name: str) -> bytes:
        """Return a file of the audits' folder, or nothing if it cannot be read."""
        if self._disks is not None and self._disks.has(FOLDER):
            with contextlib.suppress(*REFUSED, OSError), contextlib.closing(self._disks.open(FOLDER)) as disk:
                return disk.read(name)
        return b""

    async def write(self, name: str, dump: Callable[[], bytes]) -> bool:
        """Replace such a file, and return whether that has worked. The chain's store already warns of a full disk."""
        if self._disks is not None:
            with contextlib.suppress(*REFUSED, OSError), contextlib.closing(self._disks.open(FOLDER)) as disk:
                await self._transport.offload_writing(partial(disk.write, name, [dump()]))
                return True
        return False
