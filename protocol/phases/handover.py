"""Hands one chain over from phase to phase: obtains each base, carries uncommitted work, and removes old stores."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence
from functools import partial

from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import AtollError, StateError, TransportError
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.pipeline.census import read_records
from atoll.protocol.pipeline.network import ScopedTransport, phase_prefix
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.stages import stage_protocol
from atoll.protocol.storage.store import Store
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.sync.server import Donor
from atoll.protocol.wire.cursor import leased_at
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import NO_DIGEST
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId

from .bases import Bases, Floats, replay
from .disks import Disks, store_folder
from .gossip import PhaseGossip

MAX_DONORS = 8
"""The most peers of each kind that are asked at once for a base."""
NEAR = 2
"""A peer that lacks at most this many commits before a base fetches them instead of the whole state."""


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
        self._gossip, self._signer, self._disks, self._index = gossip, signer, disks, index
        self._log, self._transport = gossip.log, gossip.transport
        self._initial, self._recover = initial, recover
        self.bases = Bases(gossip, signer, gossip.log.first.chains[index], disks)
        self._source: tuple[Store, ScopedTransport] | None = None
        self._lacks_room = False
        """Whether the base could be rebuilt but not saved. This peer may be the only one that has it."""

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
        if self._source is None or self._source[0].run_id != source.run_id:
            await self._close_source()
            await self._try(partial(self._open_source, source))
            if self._source is not None:
                store, transport = self._source
                await Donor(transport, store, admits=self.bases.donor.admits, warn=self._warn).start()
        await self._try(partial(self._rebuild, phase))

    def _source_of(self, phase: Phase) -> Manifest:
        source = phase.holding(phase.bases[self._index])
        assert source is not None
        return source.manifest.chains[self._index]

    def _open_source(self, chain: Manifest) -> None:
        if not self._disks.has(store_folder(chain)):
            return
        with contextlib.ExitStack() as stack:
            disk = self._disks.open(store_folder(chain))
            stack.callback(disk.close)
            store = Store(disk, chain.run_id, chain.layout, warn=self._warn, start=chain.start)
            stack.pop_all()
        stage = "" if chain.whole is chain else stage_protocol(chain.index, "")
        self._source = store, ScopedTransport(self._transport, phase_prefix(chain) + stage)

    async def _close_source(self) -> None:
        if self._source is not None:
            (store, transport), self._source = self._source, None
            await transport.close()
            store.close()

    def _rebuild(self, phase: Phase) -> None:
        base, source = phase.bases[self._index], self._source_of(phase)

        def initial() -> GlobalState:
            if source.phase:
                return self.bases.read(bytes.fromhex(source.state.theta0))
            return GlobalState.fresh(source.layout, self._initial(source))

        if self.bases.verify(base.digest):
            return
        state = self._recover(source, base)
        if state is None and self._source is not None:
            state = replay(self._source[0], source, base.head, initial)
        self._lacks_room = state is not None  # This stays set if saving fails.
        is_wrong = state is not None and not self.bases.save(base.digest, state)
        self._lacks_room = False
        if is_wrong:
            self._warn("this disk has another state at the commit that the organiser chose; fetching theirs")

    def _build_initial(self, phase: Phase) -> None:
        """Store the base if it is the run's initial state, which needs no store and may be on no peer's disk."""
        base, first = phase.bases[self._index], self._log.first.chains[self._index]
        if base.digest.hex() == first.state.theta0:
            self.bases.save(base.digest, GlobalState.fresh(first.layout, self._initial(first)))

    # --- fetching a base

    async def obtain(self, phase: Phase) -> None:
        """Wait until this peer has the base of ``phase``, which it has entered."""
        base, silence, now = phase.bases[self._index], phase.manifest.round.silence, self._transport.now
        began = now()
        tried_at = now()
        pause = silence / 10
        has_warned = not base.head.outer_step  # The initial weights cannot be lost, since every node builds them.
        peers = self._gossip.peers(MAX_DONORS)
        if not self.bases.has(base.digest):
            await self._try(partial(self._build_initial, phase))
        if not self.bases.has(base.digest):
            with contextlib.suppress(TransportError, TimeoutError, *REFUSED):
                await self._fetch_last_commits(phase, peers)
        while not self.bases.has(base.digest):
            try:
                await self.bases.download(base.digest, peers, silence)
            except (TransportError, *REFUSED) as error:
                if not has_warned and now() - began > 2 * silence:
                    has_warned = True
                    self._warn(
                        f"waiting for the state of outer step {base.head.outer_step}, from which the run continues: "
                        f"{error}. If it is lost, the organiser can choose another with `atoll run rewind`"
                    )
                await asyncio.sleep(pause / 2)
                pause = min(2 * pause, silence)
                if self._lacks_room and now() - tried_at > 10 * silence:
                    tried_at = now()
                    await self._try(partial(self._rebuild, phase))
                present = await self._present(phase)
                visitor = await self._gossip.visitor(pause / 2)
                peers = list(dict.fromkeys([*visitor, *self._gossip.peers(MAX_DONORS), *present]))

    async def _present(self, phase: Phase) -> list[PeerId]:
        """Return some peers that have published a record in this chain of ``phase``."""
        transport, run_id = self._transport, phase.chain_ids[self._index if phase.state == "running" else 0]
        records, _ = await read_records(transport, self._signer, run_id)
        peers = [PeerId(record.peer) for record in records if record.peer != transport.peer_id]
        return transport.random.sample(peers, min(MAX_DONORS, len(peers)))

    async def _fetch_last_commits(self, phase: Phase, peers: Sequence[PeerId]) -> None:
        """Complete the source's log up to the base, if only a few commits are missing, and replay it."""
        if self._source is None:
            return
        (store, transport), head, source = self._source, phase.bases[self._index].head, self._source_of(phase)
        own = store.best()
        if not 0 < head.height - own.height <= NEAR:
            return
        fetcher = Fetcher(transport, source, source.layout, self._signer, report=self._gossip.events.refuse)
        async with asyncio.timeout(source.round.silence / 2):
            plan = await fetcher.plan(peers, own, store.restorable())
        steps = [step for step in plan.steps if step.position.head.height <= head.height] if plan else []
        if plan is None or plan.checkpoint is not None or not steps or steps[-1].position.head != head:
            return
        for step in steps:
            chunks = await fetcher.chunks(step.commit.body, plan.donors, store.chunk)
            await self._try(partial(store.append, step.commit, chunks))
        await self._try(partial(self._rebuild, phase))

    # --- starting the new chain

    async def begin(self, phase: Phase, store: Store) -> None:
        """Prepare the store of the chain in ``phase``, once the base is here."""
        await self._try(partial(self._carry_over, phase, store))

    def _carry_over(self, phase: Phase, store: Store) -> None:
        """Move the residual and the uncommitted progress that were saved at the base into the new store."""
        source, chain = self._source_of(phase), phase.manifest.chains[self._index]
        if self._source is None or phase.last_rewind > source.phase or store.seen.height:
            return
        old, head = self._source[0], phase.bases[self._index].head
        if source.codec == chain.codec and (residual := old.load_residual(head.id)) is not None:
            store.save_residual(NO_DIGEST, residual)
        # The progress includes leases, which are positions in the old data that the new chain must not lease again.
        leased = old.cursor_at(head)
        is_usable = source.data == chain.data and leased is not None and leased <= leased_at(chain.start.cursor)
        if is_usable and (progress := old.load_progress(head.id)) is not None:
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
        kept = {*newer, *running[-2:], *(other.holding(other.bases[self._index]) for other in newer)}
        kept |= {other for other in known if any(chain in promised for chain in other.chain_ids)}
        for other in known:
            if other not in kept and other.state == "running" and other.error is None:
                self._disks.remove(store_folder(other.manifest.chains[self._index]))
        self.bases.keep({other.bases[self._index].digest for other in known if other in kept and other.bases})
