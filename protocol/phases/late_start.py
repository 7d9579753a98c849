"""Starts a phase's chain from one of its checkpoints, so that a peer that comes late does not need the base too.

The checkpoint is chosen and verified as in any catch-up. The peer then starts as if it had been restarted after that
download, and fetches and validates the later commits itself. Until then it counts as a peer without a
head.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from atoll.protocol.base.errors import Fault, TransportError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.store import Store
from atoll.protocol.sync.anchor_gossip import AnchorTracker, BringDelegated
from atoll.protocol.sync.client import Declined, ask
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.sync.messages import GetHeads, Heads
from atoll.protocol.sync.plan import Plan
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transport import PeerId, Transport

from .gossip import PhaseGossip
from .polling import poll

MAX_FAILURES = 3
"""The failed downloads after which a peer's checkpoints are passed over, so that it cannot hold this peer up."""


class LateStart:
    """Finds and downloads a checkpoint of a running chain.

    Args:
        gossip: Gives the bootstrap peers and the events.
        signer: Verifies commits and anchors.
        transport: The chain's transport.
        chain: The chain's manifest.
        store: The chain's store.
        on_progress: Called with the bytes done and the total bytes of a download.
    """

    def __init__(
        self,
        gossip: PhaseGossip,
        signer: Signer,
        transport: Transport,
        chain: Manifest,
        store: Store,
        on_progress: Callable[[int, int], None],
    ) -> None:
        self._gossip = gossip
        self._transport = transport
        self._chain = chain
        self._store = store
        self._failures = Counter[PeerId]()
        self._anchor_tracker = AnchorTracker(
            transport,
            signer,
            chain,
            store,
            events=gossip.events,
            others=list,
            changed=lambda: None,
            found=lambda head: None,
            publish=lambda: None,
            refused=gossip.events.refuse,
        )
        self._anchor_tracker.restore()
        self.fetcher = Fetcher(
            transport,
            chain,
            chain.layout,
            signer,
            report=gossip.events.refuse,
            progress=on_progress,
            anchor_tracker=self._anchor_tracker,
            joins=lambda: True,
        )

    def is_stored(self) -> bool:
        """Return whether the store has an intact checkpoint. Reads the disk."""
        return any(self._store.verify_checkpoint(head.id) for head in reversed(self._store.checkpoint_heads()))

    async def heads_of(self, peer: PeerId) -> Heads | None:
        """Return what a peer claims to hold of the chain, or None if it does not answer or is passed over."""
        if self._failures[peer] >= MAX_FAILURES:
            return None
        try:
            silence = self._chain.round.silence
            return await ask(self._transport, peer, GetHeads(), Heads, limit=1 << 16, patience=silence)
        except TransportError:
            return None

    def forgive(self) -> None:
        """Consider all peers again."""
        self._failures.clear()

    async def plan(self, peers: Sequence[PeerId], base_cost: int) -> Plan | None:
        """Return a plan from a checkpoint, if that takes fewer bytes than ``base_cost`` and the averages before it."""
        # Heads carry only the owner's anchor.
        await poll(peers, partial(self._anchor_tracker.anchors.bring, kind=BringDelegated), self._chain.round.silence)
        start = self._chain.start.head

        def extra_cost(commit_id: bytes) -> int:
            return self._store.bytes_missing(commit_id) - base_cost

        try:
            plan = await self.fetcher.plan(peers, start, {start.id: start}, extra_cost)
        except TransportError:
            return None
        return plan if plan is not None and plan.checkpoint is not None else None

    async def download(self, plan: Plan) -> None:
        """Store a plan's checkpoint. Raises TransportError, or the disk's error; the next call resumes."""
        assert plan.checkpoint is not None
        donors = plan.checkpoint.donors
        try:
            await self.fetcher.download(plan.checkpoint, self._store)
        except TransportError as error:
            # When many nodes return at once, a slot at the run's own server is worth the wait.
            is_busy = isinstance(error, Declined) and error.retry
            is_queued = is_busy and any(peer in self._gossip.bootstrap for peer in donors)
            if error.fault is not Fault.LOCAL and not is_queued:
                self._failures.update(donors)
            raise
        if self._anchor_tracker.newest is not None:
            await self._transport.offload(self._store.lineage.save)
            await self._anchor_tracker.take(plan.lineage)
