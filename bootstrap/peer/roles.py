"""What a bootstrap peer does in each phase of a run: it keeps its record, the anchors and the clock, or archives."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import atoll
from atoll.protocol.audit.gate import Attendance
from atoll.protocol.base.errors import AtollError, NetworkError, VersionError
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.chains.transports import ScopedTransport, phase_prefix
from atoll.protocol.libp2p.peers.peer_cache import PeerBook
from atoll.protocol.membership.admission import TicketAdmission
from atoll.protocol.membership.clock_skew import ClockWatch
from atoll.protocol.membership.directory import CANDIDATE_STATES
from atoll.protocol.membership.names import NameBook
from atoll.protocol.phases.disks import FolderDisks
from atoll.protocol.phases.gossip import PhaseGossip
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record, bucket_of, dht_key, sign_record
from atoll.protocol.wire.transport import Transport

from .anchors import EXPIRES_IN, PUBLISH_EVERY, AnchorKeeper
from .archive import ArchiveOptions, delegation_in, describe_archive, pinned_initial
from .chains import ChainKeepers
from .run_archive import RunArchive, Settings, running

if TYPE_CHECKING:
    from .sharing import PhaseFiles

Duty = Callable[[], Coroutine[Any, Any, None]]


@dataclass
class Roles:
    """Serves the newest phase of a run."""

    gossip: PhaseGossip
    signer: Signer
    folder: Path
    """The state folder."""
    pinned: Path | None
    """The folder of the files that the first manifest pins."""
    options: ArchiveOptions | None
    files: PhaseFiles
    log: EventLog
    book: PeerBook
    warn: Callable[[str], None]
    notes: list[str] = field(default_factory=list, init=False)
    """The lines to tell the organiser at the start."""
    is_serving: asyncio.Event = field(default_factory=asyncio.Event, init=False)
    """Set once an archive has published its head."""
    archive: RunArchive | None = field(default=None, init=False)

    async def run(self) -> None:
        """Serve until cancelled. Raises :class:`AtollError` if the archive cannot continue."""
        admission = self.gossip.transport.admission
        if admission.is_shut_out:  # Nobody would give it the data or the state.
            self._announce("this server copies the run once the organiser has signed it with `atoll run set --peer`")
            while admission.is_shut_out:  # noqa: ASYNC110 - a ticket or a transition can end this
                await asyncio.sleep(0.2)
            self.log.write("state", state="serving")
        duties = [self._serve_phases(), self._until_removed()]
        if self.options is not None:
            duties.append(self._archive_phases(self.options))
        async with running(*duties) as tasks:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)

    async def _until_removed(self) -> None:
        """Wait until the owner removes this server. Raise if the other peers then refuse it, or else only warn."""
        while self.signer.peer_id not in self.gossip.log.newest.servers.removed:
            await self.gossip.changed(self.gossip.log.newest)
        message = "the organiser has removed this server from the run; `atoll run set --peer` adds it again"
        await self.gossip.refresh()  # The owner may have told nobody else.
        if self.gossip.transport.admission.is_shut_out:
            raise NetworkError(message)
        self.warn(message)
        await asyncio.Event().wait()

    async def attendance(self) -> Attendance:
        """Return who trains, going by the archive. Between two phases, that is nobody."""
        if self.archive is None or not self.archive.archives:
            return Attendance((), None)
        archive = self.archive.archives[0]  # A run with stages cannot be audited.
        nodes = [peer for peer, record in archive.records.items() if record.state in CANDIDATE_STATES]
        observers = {peer for peer, record in archive.records.items() if record.state == "observing"}
        with contextlib.suppress(AtollError, OSError):  # The archive itself reports a damaged store.
            commit = await self.gossip.transport.offload(archive.store.commit, archive.head.id)
            return Attendance(nodes, None if commit is None else commit.body, observers)
        return Attendance(nodes, None, observers)

    async def restorable(self) -> list[tuple[int, int]]:
        """Return the ranges of outer steps to which the archive can rewind the run."""
        with contextlib.suppress(AtollError, OSError):  # The archive itself reports a damaged history.
            return [] if self.archive is None else (await self.archive.restore_points()).ranges
        return []

    async def _serve_phases(self) -> None:
        while True:
            phase = self.gossip.log.newest
            if phase.error is not None:
                self.warn(f"{phase.error}. Until then, this server only passes on the run's changes")
            if phase.transition is not None and self.options is None:  # An archive reports the phase itself.
                self.log.write("phase", **phase.event_fields)
            async with contextlib.AsyncExitStack() as stack:
                duties = await self._start(phase, stack)
                async with running(self._until_changed(phase), *(duty() for duty in duties)) as tasks:
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if self.gossip.log.newest is phase:
                return

    async def _until_changed(self, phase: Phase) -> None:
        data = phase.manifest.data
        is_obtainable = phase.number or self.gossip.bootstrap  # Only other bootstrap peers can have the first data.
        wanted = [self.files.obtain(data, lambda: self.gossip.bootstrap, self.warn)] if is_obtainable else []
        async with running(*wanted):
            await self.gossip.changed(phase)

    async def _start(self, phase: Phase, stack: contextlib.AsyncExitStack) -> list[Duty]:
        """Start the services of a phase, which ``stack`` ends, and return the functions to run as tasks."""
        manifest, options, signer = phase.manifest, self.options, self.signer
        transport = ScopedTransport(self.gossip.transport, phase_prefix(manifest))
        stack.push_async_callback(transport.close)
        is_running = phase.state == "running" and phase.error is None
        keeper = None
        if is_running and (options is None or manifest.stage_manifests):  # Otherwise the archive has the anchors.
            keeper = AnchorKeeper(transport, signer, manifest, _made(self.folder / manifest.subfolder), self.log)
            await keeper.start()
        clock = ClockWatch(
            transport,
            lonely=keeper.lonely if keeper else lambda: False,
            corrected=lambda: None,
            warn=self.warn,
            admits=lambda peer: manifest.admits(peer, transport.passes),
        )
        duties: list[Duty] = []
        if keeper is not None or not is_running:
            await clock.start()
            duties.append(clock.run)
        if keeper is not None or options is None:  # Otherwise the archive's record is the phase's.
            duties.append(partial(publish, phase.id, signer, transport, keeper, self.log))
        if phase.number:
            duties.append(partial(publish, phase.first.run_id, signer, transport, None, self.log))
        chains = ChainKeepers(transport, signer, manifest, self.folder, keeper)
        if options is None:
            self._announce(await chains.keep_anchors(self.log) if is_running else "")
        return [*duties, partial(self._look_at_records, chains)]

    def _announce(self, note: str) -> None:
        self.notes = [note] if note else []
        self.is_serving.set()

    async def _look_at_records(self, chains: ChainKeepers) -> None:
        """Exchange anchors and remember reachable peers, in a task of its own so that slow peers delay nothing."""
        names = NameBook(self.folder)
        while True:
            records = await chains.turn()
            for archive in self.archive.archives if self.archive is not None else ():
                records |= archive.records
            self.book.note({peer: record.addresses for peer, record in records.items() if record.reachable})
            names.note(records.values())
            admission = self.gossip.transport.admission
            if isinstance(admission, TicketAdmission):  # A ban can name a ticket.
                tickets = [page.ticket for page in admission.book.pages.values() if page.ticket is not None]
                banned = [ticket for ticket in tickets if ticket.key in admission.servers.removed]
                names.add({ticket.key: f"newcomers of ticket {ticket.id}" for ticket in banned})
            await asyncio.sleep(PUBLISH_EVERY)

    async def _archive_phases(self, options: ArchiveOptions) -> None:
        first, pinned = self.gossip.log.first, self.pinned
        settings = Settings(
            options.budget,
            options.anchor_every,
            delegation_in(self.folder, options, first, self.signer),
            lambda chain: None if pinned is None else pinned_initial(chain, pinned),
        )
        archive = self.archive = RunArchive(self.gossip, self.signer, FolderDisks(self.folder), settings)
        with contextlib.closing(archive):
            async with running(self._describe(archive, options)):
                while True:
                    try:
                        await archive.run()
                    except VersionError:
                        archive.is_serving.set()
                        if self.gossip.log.newest.error is not None:
                            await self.gossip.changed(self.gossip.log.newest)
                    else:
                        return

    async def _describe(self, archive: RunArchive, options: ArchiveOptions) -> None:
        await archive.is_serving.wait()
        phase = self.gossip.log.newest
        note = f"the run is {phase.state} at outer step {phase.outer_step}, and the server waits until it continues"
        if archive.archives:
            note = describe_archive(min(archive.archives, key=lambda one: one.head.outer_step), options, self.folder)
        self._announce(note)


def _made(folder: Path) -> Path:
    try:
        folder.mkdir(exist_ok=True)
    except OSError as error:
        raise folder_error(folder, error) from error
    return folder


async def publish(
    run_id: bytes, signer: Signer, transport: Transport, keeper: AnchorKeeper | None, log: EventLog
) -> None:
    """Publish this peer's record in the DHT regularly, so that others can see that it serves the run."""
    key = dht_key(run_id, bucket_of(signer.peer_id))
    while True:
        now = transport.wall()
        record = Record(
            run=run_id,
            peer=signer.peer_id,
            issued=now,
            expires=now + EXPIRES_IN,
            addresses=tuple(transport.addresses()),
            state="serving",
            head=GENESIS,
            version=atoll.__version__,
            upload=transport.caps.relay,
            reachable=True,
            name="bootstrap",
            anchor=keeper.signed if keeper is not None else b"",
        )
        try:
            await transport.dht.publish(key, sign_record(record, signer), EXPIRES_IN)
        except Exception as error:  # The manifest and the DHT must stay available, whatever failed.
            log.write("warning", message=f"this server's record could not be published: {error}")
        await asyncio.sleep(PUBLISH_EVERY)
