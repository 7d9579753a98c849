"""Restores the run's state from this peer's disk, or builds the initial state."""

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.replica import Replica, rank_in_force
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import NonFinite, PeerMisbehaved, StateError
from atoll.protocol.base.vectors import copy_into
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.engine.heads.head_tracker import HeadTracker
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.rules.averaged_chunk import check_all
from atoll.protocol.rules.commits import check_child
from atoll.protocol.rules.position import Position
from atoll.protocol.storage.commit_log import LogEntry
from atoll.protocol.storage.store import LOST
from atoll.protocol.wire.messages import GENESIS, Commit, Head

Floats = NDArray[np.float32]


class StateRestorer:
    """Builds and rebuilds the replica.

    Args:
        theta0: Builds the initial weights (float32, one element per model parameter), or a phase's base state.
    """

    def __init__(self, context: Context, head_tracker: HeadTracker, theta0: Callable[[], Floats | GlobalState]) -> None:
        self._context = context
        self._head_tracker = head_tracker
        self._theta0 = theta0
        self._transport = context.transport
        self._manifest = context.manifest
        self._layout = context.layout
        self._codec = context.codec
        self._store = context.store
        self._events = context.events
        self._recoveries = 0
        self._rebuilt_head_id = GENESIS.id
        """The id of the head whose state was last rebuilt from disk."""
        self._rebuilt_digest = b""
        """The digest of that state, or nothing if none has been rebuilt."""

    async def load(self, *, residual: bool) -> None:
        """Create the replica from the newest state on disk, or else from the initial weights.

        Args:
            residual: Whether the replica keeps an error-feedback residual.

        Raises:
            StateError: The initial weights do not match the manifest.
        """
        self._context.anchor_tracker.restore()
        loaded = await self._transport.offload(self._store.load)
        state = loaded.state if loaded is not None else None
        position = loaded.position if loaded is not None else self._manifest.start
        if state is None:
            state = await self._transport.offload(self.fresh)
        feedback = self._store.vectors.zeros(self._layout.parameters, "residual") if residual else None
        rank = await self.rank_of(state, position)
        replica = Replica(self._manifest, self._layout, self._codec, state, position, residual=feedback, rank=rank)
        self._context.replica = replica
        await self.settle()
        await self.replay(replica, loaded.replay if loaded is not None else [])
        head = replica.position.head
        if head.height and await self._transport.offload(self._store.checkpoints.taken, head.id):
            self._context.downloaded_head = head
        if feedback is not None and (head != GENESIS or self._manifest.phase):
            saved = await self._transport.offload(self._store.load_residual, head.id)
            if saved is not None:
                copy_into(feedback, saved)
        lost_head = self._store.seen
        if self._store.prefers(lost_head, head):
            # The disk has lost a state that this peer once had. Fetch it from others, because continuing from an older
            # one would fork the run.
            self._head_tracker.note_lost_state(lost_head)
            what = (
                f"the state of round {lost_head.round}"
                if lost_head != LOST
                else "the state and the record of its newest commit"
            )
            self._events("warning", message=f"the disk has lost {what}; fetching it from other peers")
        if head != self._context.genesis:
            self._events("resumed", round=head.round, outer_step=head.outer_step, height=head.height)

    async def settle(self) -> None:
        """Move a state that was built as a temporary copy to where this peer keeps its own.

        Call this after the last reference to the previous state is gone, so that RAM never holds both. The values do
        not change, so other threads may go on reading.
        """
        state = self._context.replica.state
        vectors = self._store.vectors
        try:
            if not vectors.is_placed(state.params, "weights"):
                state.params = await self._transport.offload(vectors.place, state.params, "weights")
            if not vectors.is_placed(state.momentum, "momentum"):
                state.momentum = await self._transport.offload(vectors.place, state.momentum, "momentum")
        except REFUSED as error:
            self._events("warning", message=f"the state stays in RAM instead of being offloaded: {error}")

    async def replay(self, replica: Replica, entries: Sequence[LogEntry]) -> None:
        """Apply logged commits to a replica, stopping at the first damaged one. Peers supply the rest later."""
        for entry in entries:
            commit = await self._transport.offload(self._store.commit, entry.id)
            try:
                chunks = await self._transport.offload(self._store.chunks, entry.id)
            except StateError as error:
                self._events("warning", message=str(error))
                return
            if commit is None or commit.body.state != await replica.digest(self._transport):
                self._events(
                    "warning", message=f"the log does not fit the state at round {replica.position.head.round}"
                )
                return
            try:
                await self._transport.offload(replica.apply, commit.body, entry.id, chunks)
            except (PeerMisbehaved, NonFinite) as error:
                self._events("warning", message=f"the log of round {commit.body.round} cannot be applied: {error}")
                return
            del chunks  # Otherwise they stay in memory while the next commit's are read.

    async def rebuild(self, head: Head) -> Replica | None:
        """Build a separate replica at ``head`` from the disk, or as close to it as the log allows.

        Returns None if the disk has no path to that head or its checkpoint is damaged.
        """
        loaded = await self._transport.offload(self._store.load, head.id, is_temporary=True)
        if loaded is None:
            return None
        state = loaded.state if loaded.state is not None else await self._transport.offload(self.fresh)
        rank = await self.rank_of(state, loaded.position)
        replica = Replica(self._manifest, self._layout, self._codec, state, loaded.position, rank=rank)
        await self.replay(replica, loaded.replay)
        return replica

    async def extend(self, replica: Replica, commit_id: bytes, commit: Commit, chunks: list[bytes]) -> None:
        """Validate a fetched commit, log it, and apply it to a replica made by :meth:`rebuild`.

        Logged commits are replayed at every start and served to others, so a commit is logged only once it is known to
        match its parent's state.

        Raises:
            PeerMisbehaved: The commit is not valid.
        """
        body = commit.body
        offload = self._transport.offload
        check_child(body, replica.position, self._manifest, self._layout)
        checked = await offload(check_all, body, chunks, self._layout, self._codec, self._manifest.merging)
        if body.state != await replica.digest(self._transport):
            raise PeerMisbehaved("it attests a state that is not its parent's")
        if body.roster.rank != replica.rank:
            raise PeerMisbehaved(f"its rank is {body.roster.rank}, expected {replica.rank}")
        try:
            await offload(self._store.append, commit, chunks)
        except REFUSED as error:
            self._events("warning", message=f"the commit was not logged: {error}")
        await offload(replica.apply, body, commit_id, chunks, checked=checked)

    async def rank_of(self, state: GlobalState, position: Position) -> int:
        """Compute the low-rank factors' rank at a position, off the event loop."""
        if not self._manifest.codec.window:
            return 0
        return await self._transport.offload(rank_in_force, self._manifest, self._layout, state, position)

    def fresh(self) -> GlobalState:
        """Build the initial state. CPU-heavy. Raises StateError if its digest does not match the manifest."""
        state = self._theta0()
        if not isinstance(state, GlobalState):
            state = GlobalState(self._layout, state, self._store.vectors.zeros(self._layout.parameters))
        if state.digest().hex() != self._manifest.state.theta0:
            raise StateError(
                f"the initial parameters computed here have digest {state.digest().hex()[:16]}, the manifest says "
                f"{self._manifest.state.theta0[:16]}: this machine or version builds another model"
            )
        return state

    async def recover(self, attested: bytes) -> bool:
        """Rebuild our state from disk, with every byte verified, after a commit attested a different digest.

        The rebuild is not repeated for other digests on the same head, because anybody can sign commits that attest
        them.

        Returns:
            True if the disk has the attested state, which then replaces the corrupt one in memory. Otherwise nothing
            changes.
        """
        if self._rebuilt_head_id == self._context.head.id and self._rebuilt_digest not in (b"", attested):
            return False
        replica = self._context.replica
        rebuilt = await self.rebuild(self._context.head)
        if rebuilt is None or rebuilt.position != replica.position:
            return False
        self._rebuilt_digest = await rebuilt.digest(self._transport)
        self._rebuilt_head_id = rebuilt.position.head.id
        if self._rebuilt_digest != attested:
            return False
        self._recoveries += 1
        if self._recoveries > 3:
            raise StateError("the state in memory was wrong again; check this machine's RAM, then restart the node")
        self._events("warning", message="the state in memory was wrong; it was reloaded from disk")
        replica.adopt(rebuilt.state, rebuilt.position, rebuilt.rank)
        await self.settle()
        return True
