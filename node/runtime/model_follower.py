"""Follows all chains of a run without training, and delivers the whole model at each outer step that they share."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial

from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.vectors import Floats
from atoll.protocol.chains.whole import Assembly, StageState, WholeModel
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.position import Position

from .peer_runner import PeerOptions, PeerRunner, build_peer, open_peer
from .session import Session


class ModelFollower:
    """One peer for each chain, in one process.

    Args:
        session: The session of the whole run.
        stages: The session of each chain.
        is_wanted: Returns whether the model at an outer step is needed. Other steps are not copied.
        on_model: Awaited with the whole model.
    """

    def __init__(
        self,
        session: Session,
        stages: Sequence[Session],
        is_wanted: Callable[[int], bool],
        on_model: Callable[[WholeModel], Awaitable[None]],
    ) -> None:
        self.stages = list(stages)
        self.peers: dict[int, Peer] = {}
        self._manifest, self._assembly = session.manifest, Assembly(session.manifest)
        self._is_wanted, self._on_model = is_wanted, on_model

    def _make_peer(self, stage: int, name: str) -> Peer:
        """Return the peer that follows a chain."""
        config = PeerConfig(name=name, on_head=partial(self._on_head, stage))
        self.peers[stage] = build_peer(self.stages[stage], self.stages[stage].event, config=config)
        return self.peers[stage]

    async def _on_head(self, stage: int, position: Position, params: Floats | None = None) -> None:
        if not self._is_wanted(position.head.outer_step):
            return
        replica, session = self.peers[stage].replica, self.stages[stage]
        digest, vectors = await replica.digest(session.transport), session.store.vectors
        try:
            state = StageState(position, digest, await asyncio.to_thread(vectors.copy, replica.params))
            if (states := self._assembly.add(stage, state)) is None:
                return
            whole = await asyncio.to_thread(WholeModel.of, self._manifest, states, vectors)
        except REFUSED as error:
            session.event("warning", message=f"outer step {position.head.outer_step} is left out: {error}")
        else:
            await self._on_model(whole)

    def _further_peers(self, name: str) -> list[Peer]:
        return [self._make_peer(chain.stage, name) for chain in self.stages[1:]]

    @contextlib.asynccontextmanager
    async def open_peers(self, name: str) -> AsyncIterator[PeerRunner]:
        """Do :func:`.peer_runner.open_peer` for an observer of all chains, whose public name is ``name``."""
        options = PeerOptions(name=name, asks_reachability=True, on_head=partial(self._on_head, 0))
        async with open_peer(self.stages[0], None, options, self._further_peers(name)) as runner:
            self.peers[0] = runner.peer
            yield runner


async def base_model(session: Session, phase: Phase) -> WholeModel:
    """Return the model from which the session's phase starts, waiting until some peer has it."""
    states = []
    for index, base in enumerate(phase.bases):
        params = (await session.phase_context.follower.base(index)).params
        states.append(StageState(Position(base.head, base.cursor, base.tokens), base.digest, params))
    return WholeModel.of(phase.manifest, states)
