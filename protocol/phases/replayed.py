"""Computes the state after a chain's last commit, which no commit attests, from an earlier state and the averages."""

import asyncio
import contextlib
from collections.abc import Callable

import numpy as np

from atoll.protocol.archive.reader import Key
from atoll.protocol.archive.transfer import RemoteHistory
from atoll.protocol.archive.verifier import check_hashes
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.errors import AtollError, PeerMisbehaved, TransportError
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.log_reader import position_before
from atoll.protocol.wire.messages import Body, Head, hash_of
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import Transport

from .attested import AttestedStates, state_after

MAX_BYTES = 2 << 30
"""The largest state, of all stages together, that is downloaded to save one round."""
MAX_SECONDS = 300.0


def state_bytes(chain: Manifest) -> int:
    """Return the size of a chain's weights and momentum."""
    return 8 * chain.layout.parameters


class Replayer:
    """Replays commits of one chain. It keeps its last state, so that a later head costs only the new averages.

    Args:
        transport: Runs the arithmetic aside.
        chain: The chain.
        on_download: Receives the size of a state that is about to be downloaded.
    """

    def __init__(self, transport: Transport, chain: Manifest, on_download: Callable[[int], None]) -> None:
        self._transport = transport
        self._chain = chain
        self._on_download = on_download
        self._last: tuple[Base, GlobalState] | None = None
        self._is_affordable = sum(map(state_bytes, chain.whole.chains)) <= MAX_BYTES

    async def after(self, source: AttestedStates, head: Head) -> Base | None:
        """Return the state after a signed commit, or None if that costs too much or the source does not lead to it."""
        if self._last is not None and self._last[0].head == head:
            return self._last[0]
        if not self._is_affordable:
            return None
        try:
            async with asyncio.timeout(MAX_SECONDS):
                return await self._replay(source, head)
        except TimeoutError, MemoryError:
            self._is_affordable = False
        except AtollError:
            pass
        return None

    async def _replay(self, source: AttestedStates, head: Head) -> Base:
        chain, history, offload = self._chain, source.history, self._transport.offload
        last, self._last = self._last, None
        held = {} if last is None else {Key.of(last[0].head.height, last[0].head.id): last[1]}
        _, checkpoints = await history.index()
        if last is not None:  # Newer checkpoints would cost a second download.
            checkpoints = [key for key in checkpoints if key.height <= last[0].head.height]
        bodies: list[Body] = []
        async with contextlib.aclosing(source.ancestors(head)) as ancestors:
            async for body in ancestors:
                bodies.append(body)
                if Key.before(body) in held or Key.before(body) in checkpoints:
                    break
        start = Key.before(bodies[-1])
        state = held[start] if start in held else await self._download(history, start)
        position = position_before(bodies[-1], chain, chain.layout)
        replica: Replica = await offload(Replica, chain, chain.layout, get_codec(chain.codec.format), state, position)
        for body in reversed(bodies):
            if body is bodies[0] and await offload(replica.state.digest) != body.state:
                raise PeerMisbehaved("a state that its commits do not attest", history.peer)
            commit_id = hash_of(body)
            chunks = await history.averages(Key.of(body.height, commit_id), body)
            if chunks is None:
                raise TransportError(f"{history.peer} lacks the averages at height {body.height}")
            await offload(check_hashes, body, chunks)
            await offload(replica.apply, body, commit_id, chunks)
        base = state_after(chain, bodies[0], await offload(replica.state.digest))
        self._last = base, replica.state
        return base

    async def _download(self, history: RemoteHistory, key: Key) -> GlobalState:
        """Return an unverified checkpoint, or the state from which the chain starts."""
        layout = self._chain.layout
        self._on_download(state_bytes(self._chain))
        if key.height:
            state = GlobalState.fresh(layout, np.empty(layout.parameters, np.float32))
            if await history.checkpoint(key, state.set_blob):
                return state
        elif (initial := await history.initial()) is not None:
            return initial
        raise TransportError(f"{history.peer} lacks the state at height {key.height}")
