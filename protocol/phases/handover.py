"""Hands one chain over from phase to phase: rebuilds each base, carries uncommitted work, and removes old stores."""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial

from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import AtollError, StateError, TransportError
from atoll.protocol.chains.transports import ScopedTransport, phase_prefix
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.library import is_other_python
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase, phase_of
from atoll.protocol.rules.stages import stage_protocol
from atoll.protocol.storage.store import Store
from atoll.protocol.sync.server import StateServer
from atoll.protocol.wire.cursor import leased_at
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import NO_DIGEST, Head
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .bases import Bases, Floats, replay
from .disks import Disks, store_folder
from .gossip import PhaseGossip
from .missed_commits import MissedCommits
from .polling import poll
from .unconfirmed import interrupted_by, unconfirmed_pause

MAX_DONORS = 8
"""The most peers of each kind that are asked at once for a base."""


def chain_transport(transport: Transport, chain: Manifest) -> ScopedTransport:
    """Return the run's transport with the protocol prefix of a chain."""
    stage = "" if chain.whole is chain else stage_protocol(chain.index, "")
    return ScopedTransport(transport, phase_prefix(chain) + stage)


class Handover:
    """The base states and the former stores of one of ``Manifest.chains``.

    The *source* is the chain that contains the current phase's base. Its store stays open and is served as before, so
    that a peer or an archive that missed its last commits can still fetch them.

    Args:
        gossip: The open gossip of the run.
        signer: This peer's identity.
        disks: The state folder.
        index: The position in ``Manifest.chains``.
        initial: Builds the initial weights of a chain of the first phase.
        recover: Rebuilds a base from outside the stores, or returns None.
    """

    def __init__(
        self,
        gossip: PhaseGossip,
        signer: Signer,
        disks: Disks,
        index: int,
        *,
        initial: Callable[[Manifest], Floats],
        recover: Callable[[Manifest, Base], GlobalState | None],
    ) -> None:
        self._gossip, self._signer, self._disks, self.index = gossip, signer, disks, index
        self._log, self._transport = gossip.log, gossip.transport
        self._initial, self._recover = initial, recover
        self.bases = Bases(gossip, signer, gossip.log.first.chains[index], disks)
        self._source: tuple[Store, ScopedTransport] | None = None
        self._lacks_room = False
        """Whether the base could be rebuilt but not saved. This peer may be the only one that has it."""
        self._rebuilt_at = self._transport.now()

    def _warn(self, message: str) -> None:
        self._gossip.events("warning", message=message)

    async def close(self) -> None:
        await self._close_source()
        await self.bases.close()

    async def _try(self, work: Callable[[], object]) -> None:
        """Do work on the disk whose failure only costs time."""
        running = asyncio.ensure_future(self._transport.offload_writing(work))
        try:
            await asyncio.shield(running)
        except (AtollError, OSError) as error:
            # An archive lacks the initial weights, so that error is expected before the first outer step.
            is_expected = self._log.newest.outer_step == 0 and type(error) is StateError
            if not is_expected:
                self._warn(f"the state of the previous phase could not be used: {error}")
        finally:
            # Even if this task is cancelled, the thread must end before the next phase closes its store.
            await asyncio.gather(running, return_exceptions=True)

    # --- entering a phase

    async def hold(self, base: Base, state: GlobalState) -> None:
        """Store a base that is in memory, which saves replaying it."""
        await self._try(partial(self.bases.save, base.digest, state))

    async def enter(self, phase: Phase) -> None:
        """Serve the source of a phase, and store its base if this disk can rebuild it. No chain may be running."""
        source = self._source_of(phase)
        if (pause := unconfirmed_pause(phase)) is not None:
            # The owner checks such a pause against the interrupted chain, which a stolen server need not name.
            source = interrupted_by(pause).manifest.chains[self.index]
        if self._source is None or self._source[0].run_id != source.run_id:
            await self._close_source()
            await self._try(partial(self._open_source, source))
            if self._source is not None:
                store, transport = self._source
                await StateServer(transport, store, admits=self.bases.donor.admits, warn=self._warn).start()
        await self._rebuild_base(phase)

    async def _rebuild_base(self, phase: Phase) -> None:
        await self._try(partial(self._rebuild, self._source_of(phase), phase.bases[self.index]))
        self._rebuilt_at = self._transport.now()

    async def retry_saving(self, phase: Phase) -> None:
        """Now and then, rebuild a base again for which the disk had no room."""
        if self._lacks_room and self._transport.now() - self._rebuilt_at > 10 * phase.manifest.round.silence:
            await self._rebuild_base(phase)

    def _source_of(self, phase: Phase) -> Manifest:
        source = phase.holding(phase.bases[self.index])
        assert source is not None
        return source.manifest.chains[self.index]

    def _open_source(self, chain: Manifest) -> None:
        if self._disks.has(store_folder(chain)):
            self._source = self._open_store(chain), chain_transport(self._transport, chain)

    def _open_store(self, chain: Manifest) -> Store:
        with contextlib.ExitStack() as stack:
            disk = self._disks.open(store_folder(chain))
            stack.callback(disk.close)
            store = Store(disk, chain.run_id, chain.layout, warn=self._warn, start=chain.start)
            stack.pop_all()
        return store

    @contextlib.contextmanager
    def _store_of(self, chain: Manifest) -> Iterator[Store]:
        """Yield the store of an earlier chain, which is created if this peer has none."""
        with contextlib.ExitStack() as stack:
            if self._source is not None and self._source[0].run_id == chain.run_id:
                store = self._source[0]
            else:
                store = stack.enter_context(contextlib.closing(self._open_store(chain)))
            store.has_start = not chain.phase or self.bases.has(bytes.fromhex(chain.state.theta0))
            yield store

    async def _close_source(self) -> None:
        if self._source is not None:
            (store, transport), self._source = self._source, None
            await transport.close()
            store.close()

    def _start_of(self, chain: Manifest) -> GlobalState:
        if chain.phase:
            return self.bases.read(bytes.fromhex(chain.state.theta0))
        return GlobalState.fresh(chain.layout, self._initial(chain))

    def _rebuild(self, source: Manifest, base: Base) -> None:
        if self.bases.verify(base.digest):
            return
        state = self._recover(source, base)
        if state is None and self._disks.has(store_folder(source)):
            with self._store_of(source) as store:
                state = replay(store, source, base.head, partial(self._start_of, source))
        self._lacks_room = state is not None  # This stays set if saving fails.
        is_wrong = state is not None and not self.bases.save(base.digest, state)
        self._lacks_room = False
        if is_wrong:
            self._warn("this disk has another state at the commit that the organiser chose; fetching theirs")

    async def build_initial(self, phase: Phase) -> None:
        """Store the base if it is the run's initial state, which needs no store and may be on no peer's disk."""
        digest = phase.bases[self.index].digest
        first = self._log.first.chains[self.index]
        if digest.hex() == first.state.theta0:
            await self._try(lambda: self.bases.save(digest, self._start_of(first)))

    # --- fetching a base

    async def find_route(self, phase: Phase, peers: Sequence[PeerId], limit: int) -> list[MissedCommits]:
        """Return the commits that lead from a state on this disk to the base of ``phase``, oldest chain first.

        The list is empty if they take ``limit`` bytes or more, or if the peers do not have them all.
        """
        route: list[MissedCommits] = []
        while True:
            chain = self._source_of(phase)
            held = await self._transport.offload(self._restorable, chain)
            transport = chain_transport(self._transport, chain)
            missed = MissedCommits(self._gossip, self._signer, transport, chain, phase.bases[self.index])
            if not await missed.find(peers, held, limit):
                return []
            route.insert(0, missed)
            limit -= missed.size
            if await self._transport.offload(self._can_restore, chain, missed.lowest):
                return route
            if not chain.phase:
                return []
            phase = phase_of(chain)

    def _restorable(self, chain: Manifest) -> dict[bytes, Head]:
        if self._disks.has(store_folder(chain)):
            with contextlib.suppress(AtollError, OSError), self._store_of(chain) as store:
                return store.restorable()
        return {}

    def _can_restore(self, chain: Manifest, head: Head) -> bool:
        """Return whether the state at a restorable head, or at the chain's start, is really at hand."""
        if head.height:
            return True
        if chain.phase:
            return self.bases.verify(bytes.fromhex(chain.state.theta0))
        try:
            return self._start_of(chain).digest().hex() == chain.state.theta0
        except AtollError, OSError:
            return False  # Not every peer can build the initial weights.

    async def follow_route(self, route: Sequence[MissedCommits], on_commit: Callable[[int], None]) -> None:
        """Fetch and replay a route, as far as it gives the states that the transitions name.

        Raises:
            TransportError: The averages of a commit did not arrive. The next route starts there.
        """
        passed = b""
        for missed in route:
            with self._store_of(missed.chain) as store:
                await missed.fetch_into(store, on_commit)
            await self._try(partial(self._rebuild, missed.chain, missed.base))
            if not self.bases.has(missed.base.digest):
                return
            if passed and passed != missed.base.digest:  # Otherwise each missed phase would leave a state on the disk.
                await self._try(partial(self.bases.remove, passed))
            passed = missed.base.digest

    async def download(self, phase: Phase) -> None:
        """Try once to download the base of ``phase``."""
        digest = phase.bases[self.index].digest
        silence = phase.manifest.round.silence
        ask = partial(self.bases.hashes_from, digest=digest, patience=silence)
        with contextlib.suppress(TransportError, *REFUSED):
            await self.bases.download(digest, await poll(self._gossip.peers(MAX_DONORS), ask, silence))

    async def end_download(self) -> None:
        """Remove an unfinished download of a base that is no longer needed."""
        await self._try(self.bases.end_download)

    # --- starting the new chain

    async def begin(self, phase: Phase, store: Store) -> None:
        """Prepare the store of the chain in ``phase``, once this peer has a state of it."""
        await self._try(partial(self._carry_over, phase, store))

    def _carry_over(self, phase: Phase, store: Store) -> None:
        """Move the residual and the uncommitted progress that were saved at the base into the new store."""
        source, chain = self._source_of(phase), phase.manifest.chains[self.index]
        if self._source is None or phase.last_rewind > source.phase or store.seen.height:
            return
        old, head = self._source[0], phase.bases[self.index].head
        if source.codec == chain.codec and (residual := old.load_residual(head.id)) is not None:
            store.save_residual(NO_DIGEST, residual)
        # The progress includes leases, which are positions in the old data that the new chain must not lease again.
        leased = old.cursor_at(head)
        # An auditor would look for those leases in the new library, where they are other samples.
        has_same_data = source.data == chain.data or (
            is_other_python(source.data, chain.data) and not chain.audit.auditor
        )
        is_usable = has_same_data and leased is not None and leased <= leased_at(chain.start.cursor)
        # An earlier protocol may have drawn other samples at the same positions, and counted work in another way.
        if is_usable and not source.is_outdated and (progress := old.load_progress(head.id)) is not None:
            store.save_progress(NO_DIGEST, *progress)
        old.forget_progress()

    # --- removing old phases

    async def tidy(self, phase: Phase, promised: Collection[bytes]) -> None:
        """Remove the stores and bases that ``phase`` does not need, except those of the ``promised`` chains.

        Those of the previous running phase stay, because a rival transition may need them.
        """
        await self._try(partial(self._tidy, phase, list(self._log.known.values()), promised))

    def _tidy(self, phase: Phase, known: Sequence[Phase], promised: Collection[bytes]) -> None:
        newer = [other for other in known if other.number >= phase.number]
        running = [other for other in phase.line if other.state == "running"]
        kept = {*newer, *running[-2:], *(other.holding(other.bases[self.index]) for other in newer)}
        kept |= {other for other in known if any(chain in promised for chain in other.chain_ids)}
        for other in known:
            if other not in kept and other.state == "running" and other.error is None:
                self._disks.remove(store_folder(other.manifest.chains[self.index]))
        self.bases.keep({other.bases[self.index].digest for other in known if other in kept and other.bases})
