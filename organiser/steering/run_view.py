"""What the organiser finds out about a live run: its peers, and the states from which it can continue."""

import asyncio
import contextlib
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from msgspec.structs import replace

from atoll.node.lookup.audit_state import fetch_book
from atoll.node.lookup.run_client import RunClient
from atoll.node.lookup.snapshot import OVERDUE, TRAINERS
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.keeper import dismiss_removed
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.base.units import human_bytes
from atoll.protocol.chains.census import read_records
from atoll.protocol.membership.names import fetch_names
from atoll.protocol.phases.base_choice import BaseFinder, peers_to_ask, rewind_command
from atoll.protocol.phases.gossip import Summary, fetch_phases
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.phases.pause_finder import PauseFinder
from atoll.protocol.phases.unconfirmed import interrupted_by, unconfirmed_pause
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.address import RunAddress, peer_of
from atoll.protocol.wire.cursor import leased_at
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transition import Base, grant_of
from atoll.protocol.wire.transport import PeerId

from .upgrade import await_archive

YOUNG = 600
"""Seconds after its transition for which it is no surprise that a phase has no commit."""
Say = Callable[[str], None]
Chains = Iterable[Iterable[Record]]
"""The records of the peers in each chain."""


def nodes_in(chains: Chains) -> frozenset[str]:
    """Return the peers that train."""
    return frozenset(record.peer for records in chains for record in records if record.state in TRAINERS)


class RunView:
    """A connection to a live run that only asks. :meth:`look` finds the peers, whom :meth:`bases` asks for states.

    Args:
        client: The open connection.
        address: The run's address.
        log: The run's phases, which grow as peers tell of new ones.
        folder: A temporary folder.
        timeout: Seconds to wait for an answer.
    """

    def __init__(self, client: RunClient, address: RunAddress, log: PhaseLog, folder: Path, timeout: float) -> None:
        self.client = client
        self.transport = client.transport
        self.address = address
        self.log = log
        self.folder = folder
        self.timeout = timeout
        self.records_by_chain: list[list[Record]] = []
        """The records of the peers that are present in each chain of the newest phase."""
        self.finder = BaseFinder(self.transport, log.newest, self.bootstrap(), [], client.signer)
        self._distrusted: Collection[str] = ()
        """The peers that are about to be banned. They have no say in where the run continues."""
        self._disbelieved: Collection[str] = ()
        self.is_server = False
        """Whether the server itself proposes a change. It believes its archive, and the members check the state."""
        self.hears_removed = False
        """Whether the members that the auditor has removed have a say in where the run continues."""
        self._books: dict[bytes, AuditBook | None] = {}
        """The auditor's records, by the id of the phase in which they were fetched."""

    @property
    def phase(self) -> Phase:
        """The newest phase."""
        return self.log.newest

    async def audit_book(self) -> AuditBook | None:
        """Return the auditor's records, or None if no server answers."""
        phase = self.log.newest
        if phase.id not in self._books:
            self._books[phase.id] = await fetch_book(self.client, phase, self.bootstrap())
        return self._books[phase.id]

    def distrust(self, peers: Collection[str]) -> None:
        """Give these peers no say in where the run continues, because they are about to be banned."""
        self._distrusted = frozenset(peers)

    def disbelieve(self, servers: Collection[str]) -> None:
        """Give these servers no say in where the run continues, because they may be stolen."""
        self._disbelieved = self._distrusted = frozenset(servers)

    @property
    def records(self) -> list[Record]:
        """The records of the peers that :meth:`look` has found."""
        return [record for records in self.records_by_chain for record in records]

    def holders(self, base: Base) -> list[PeerId]:
        """Return the peers that have offered a result of :meth:`bases`."""
        return self.finder.holders(base)

    def bootstrap(self, added: Iterable[str] | None = None) -> list[PeerId]:
        """Return the bootstrap peers of the address, and those of the newest phase or else ``added``."""
        found = [peer for peer in self.address.peer_ids if peer not in self.log.newest.servers.removed]
        for text in added or self.log.newest.bootstrap:
            found.append(peer_of(text))
            self.transport.learn(found[-1], [text.rpartition("/p2p/")[0]])
        return list(dict.fromkeys(found))

    async def exchange_phases(self, peers: Iterable[PeerId]) -> dict[PeerId, Summary]:
        """Exchange the run's records with these peers, and return what those that answered hold afterwards."""
        return await fetch_phases(self.transport, self.log, peers, min(self.timeout, 10.0))

    def _is_trusted(self, peer: str) -> bool:
        if peer in self._distrusted or peer in self.transport.admission.dismissed:
            return False
        return self.log.first.box_of(peer, self.transport.passes) not in self._distrusted

    def others(self) -> list[PeerId]:
        """Return the peers that are worth asking besides the servers, out of those that :meth:`look` has found."""
        usable = ([record for record in records if record.addresses] for records in self.records_by_chain)
        ranked = (sorted(records, key=lambda record: (not record.reachable, -record.tokens)) for records in usable)
        return [PeerId(record.peer) for records in ranked for record in records[: peers_to_ask(self.log.newest)]]

    async def present(self, phase: Phase) -> list[list[Record]]:
        """Read the records of the admitted peers in each chain of a phase."""

        def is_present(record: Record) -> bool:
            return record.state != "leaving" and phase.manifest.admits(record.peer, self.transport.passes)

        reading = (read_records(self.transport, self.client.signer, chain) for chain in phase.chain_ids)
        return [list(filter(is_present, records)) for records, _ in await asyncio.gather(*reading)]

    @property
    def _ignores_removed(self) -> bool:
        return self.log.newest.manifest.removes_failed and not self.hears_removed

    async def look(self) -> Phase:
        """Find the peers of the newest phase, and return that phase."""
        phase = self.log.newest
        if phase.error is not None:
            raise phase.error
        book = await self.audit_book() if self._ignores_removed else None
        dismiss_removed(self.transport, book or AuditBook(), phase)
        now = self.transport.wall()
        self.records_by_chain = [
            [record for record in records if now - record.issued <= OVERDUE and self._is_trusted(record.peer)]
            for records in await self.present(phase)
        ]
        # Nodes that are still entering a phase have no record in it yet.
        contacts = [peer for peer in self.transport.contacts() if self._is_trusted(peer)]
        others = self.others() or contacts[: peers_to_ask(phase)]
        servers = [peer for peer in self.bootstrap() if peer not in self._disbelieved]
        pause = unconfirmed_pause(phase)
        if pause is None:
            self.finder = BaseFinder(
                self.transport,
                phase,
                servers,
                others,
                self.client.signer,
                believes_archives=self.is_server,
                on_download=_tell_download,
            )
        else:
            self.finder = PauseFinder(self.transport, self.client.signer, pause, self.bootstrap(), others)
        return phase

    def can_train(self) -> bool:
        """Return whether a quorum of the nodes that :meth:`look` has found trains on the run's data."""
        if self.phase.state != "running" or self.phase.needs_upgrade:
            return False
        # Only stage 0 reads the data.
        readers = [record for record in self.records_by_chain[0] if record.state != "finished"]
        return len(nodes_in([readers])) >= self.phase.manifest.round.quorum

    def pausing_expires(self, pause: Phase) -> int:
        """Return the Unix time at which the delegation ends under which a server has signed a pause."""
        given = grant_of(self.log.shared()[pause.id])
        assert given is not None
        return given.delegation.expires

    def state_warnings(self) -> list[str]:
        """Return whose word the last result of :meth:`bases` rests on, or why it may lack some of the run's work."""
        warnings = [self.finder.warning] if self.finder.warning else []
        if self._ignores_removed and self._books.get(self.log.newest.id) is None:
            warnings.append("no server has told whom the auditor has removed, so such nodes may vouch for this state")
        return warnings

    async def restorable(self, outer_step: int) -> int:
        """Return the newest outer step up to this one to which the run can be rewound."""
        return await self.finder.restorable(outer_step)

    async def offered(self) -> list[Base]:
        """Return the newest states on offer, even if the run may be further. Raises :class:`NetworkError`."""
        return await self.finder.newest()

    async def bases(self, to: int | None, *, needs_digests: bool = True) -> tuple[list[Base], int | None]:
        """Return the states at outer step ``to``, or else the newest ones, and the step that the run has reached.

        Without ``needs_digests``, the newest states cost no download, and cannot be signed.
        """
        pause = unconfirmed_pause(self.log.newest)
        if to is None:
            try:
                bases = await self.finder.newest(needs_digests=needs_digests)
            except NetworkError as error:
                if pause or self.log.newest.outer_step or not await self._is_unstarted():
                    if self.log.newest.manifest.access.admit == "list":
                        relay = (
                            "The relay of a run with an access list does not connect this command to nodes behind NAT"
                        )
                        raise NetworkError(f"{error}. {relay}") from None
                    raise
                bases = await self.finder.at(0)
            confirmed = bases[0].head.outer_step
            reached = max(confirmed, self.finder.committed_step)
            if doubt := await self._doubt(bases, reached):
                raise NetworkError(
                    f"those that answer confirm only outer step {confirmed}, {doubt}; start a server or "
                    f"{self.finder.quorum_in_words()} with newer state folders, or give up any later steps with "
                    f"{rewind_command(self.phase, confirmed, names_settings=True)}"
                )
            return bases, reached
        newest = list((interrupted_by(pause) if pause else self.log.newest).bases)
        last = None
        with contextlib.suppress(NetworkError):  # A rewind is also the way out when the newest state is lost.
            newest = await self.finder.newest(needs_digests=False)
            last = min(base.head.outer_step for base in newest)
        bases = await self.finder.at(to)
        # The data position does not go back, so the samples that preceded a divergence are skipped.
        phase = self.log.newest
        earlier = phase.holding(bases[0]) or phase
        # An outdated table can equal a current one, and yet stand for other samples.
        is_same_generation = earlier.manifest.generation == phase.manifest.generation
        has_same_data = earlier.manifest.data == phase.manifest.data and is_same_generation
        pairs = zip(bases, newest or bases, strict=True)
        return [
            replace(base, cursor=max(now.cursor, base.cursor if has_same_data else 0, key=leased_at))
            for base, now in pairs
        ], last

    async def _is_unstarted(self) -> bool:
        """Return whether no peer shows a commit, and too few have left the run to have made one among themselves."""
        if any(record.head.height for record in self.records):
            return False
        known = await fetch_names(self.transport, self.bootstrap(), min(self.timeout, 10.0))
        absent = known.keys() - {record.peer for record in self.records} - {*self.bootstrap(), *self._distrusted}
        # A server that does not even know itself has lost its folder. Only a ban is too urgent to allow for that.
        return bool(known or self._distrusted) and len(absent) < self.log.newest.manifest.round.quorum

    async def _doubt(self, bases: list[Base], reached: int) -> str:
        """Return why these may not be the run's newest states, whose work would then be lost, or else nothing."""
        phase = self.log.newest
        if phase.state != "running":
            return ""
        if (claimed := min(map(_claimed_step, self.records_by_chain))) > reached + 1 + phase.manifest.round.in_flight:
            return f"although some claim {claimed}"
        is_start = not any(base.head.height for base in bases)
        # A stranger can forge an ending, so it does not count against nodes that are training.
        is_idle = is_start or not any(record.state in ("training", "averaging") for record in self.records)
        if is_idle and reached < phase.manifest.outer_steps and any(map(self.log.has_ended, phase.manifest.chains)):
            return "although the run has finished"
        is_young = phase.transition is not None and abs(self.transport.wall() - phase.transition.time) < YOUNG
        # An archive that was started a moment ago offers the start of the first phase too.
        is_vouched = self.finder.has_archive and phase.number > 0
        if is_start and not (is_young or is_vouched or await self._is_unstarted()):
            return "where the run was last changed or began, and nodes that are offline may be further"
        return ""

    async def await_archive(self, bases: Sequence[Base], say: Say) -> None:
        """Wait until the archive has the states from which an outdated run continues."""
        size = 8 * sum(chain.state.parameters for chain in self.phase.manifest.chains)  # Weights and momentum.
        await await_archive(self.finder, bases, size, self.transport, self.timeout, say)


def _tell_download(size: int) -> None:
    print(
        f"too few nodes answer; downloading {human_bytes(size)} to check the server's state",
        file=sys.stderr,
    )


def _claimed_step(records: list[Record]) -> int:
    """Return the outer step that half of the records with a commit claim to have reached."""
    steps = sorted(record.head.outer_step for record in records if record.head.height)
    return steps[len(steps) // 2] if steps else 0
