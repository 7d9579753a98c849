"""Follows all stages of a run without training, and delivers the whole model at each outer step that they share."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

import atoll
from atoll.node.models.catalog import spec_of
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.engine.peer import Peer
from atoll.protocol.pipeline.network import StageNetwork
from atoll.protocol.pipeline.whole import Assembly, StageState, WholeModel
from atoll.protocol.rules.commits import Position
from atoll.protocol.wire.transport import PeerId

from .exporter import Waiting
from .session import Session
from .stage_session import StageSession, open_stage


class StageFollower:
    """One peer for each stage, in one process.

    Args:
        session: The session of the whole run.
        stages: The session of each stage.
        is_wanted: Returns whether the model at an outer step is needed. Other steps are not copied.
        on_model: Awaited with the whole model.
    """

    def __init__(
        self, session: Session, stages: Sequence[StageSession], is_wanted: Callable[[int], bool],
        on_model: Callable[[WholeModel], Awaitable[None]],
    ) -> None:  # fmt: skip
        self.stages = stages
        self.peers: dict[int, Peer] = {}
        self._manifest, self._assembly = session.manifest, Assembly(session.manifest)
        self._is_wanted, self._on_model = is_wanted, on_model

    def make_peer(self, stage: int, name: str, *, reachable: bool, **arguments: Any) -> Peer:
        """Return the peer that follows a stage. ``arguments`` replace those of :class:`Peer`."""
        session = self.stages[stage]
        usual: dict[str, Any] = {
            "transport": session.transport, "signer": session.signer, "manifest": session.manifest,
            "store": session.store, "theta0": spec_of(session.model).initial, "events": session.event,
            "version": atoll.__version__, "on_head": partial(self._on_head, stage),
        }  # fmt: skip
        peer = self.peers[stage] = Peer(name=name, reachable=reachable, **usual | arguments)
        return peer

    async def _on_head(self, stage: int, position: Position, params: NDArray[np.float32] | None = None) -> None:
        if not self._is_wanted(position.head.outer_step):
            return
        replica, session = self.peers[stage].replica, self.stages[stage]
        digest = await replica.digest(session.transport)
        try:
            state = StageState(position, digest, await asyncio.to_thread(session.store.vectors.copy, replica.params))
        except REFUSED as error:
            session.event("warning", message=f"outer step {position.head.outer_step} is left out: {error}")
            return
        if (states := self._assembly.add(stage, state)) is not None:
            await self._on_model(await asyncio.to_thread(WholeModel.of, self._manifest, states))

    async def observe(
        self, run_peer: Callable[..., Awaitable[None]], *beside: Coroutine[Any, Any, None],
        afterwards: Callable[[Waiting], Coroutine[Any, Any, None]], grace: float,
    ) -> None:  # fmt: skip
        """Follow the run as an observer, until all stages have finished or a signal arrives.

        Args:
            run_peer: Runs the first stage's peer. See :func:`.daemon.run_peer`.
            beside: Passed to ``run_peer``.
            afterwards: Passed to ``run_peer``.
            grace: Seconds that the other stages' peers get to leave.
        """
        later = [self.make_peer(stage, "observer", reachable=True) for stage in range(1, len(self.stages))]
        running = asyncio.gather(*(peer.run() for peer in later))

        async def accompany() -> None:
            while not running.done():  # Only the first stage's peer has its reachability tested.
                for peer in later:
                    peer.set_reachable(self.peers[0].is_reachable)
                await asyncio.wait([running], timeout=1.0)
            running.result()

        async def finish(wait: Waiting) -> None:
            if self.peers[0].finished:
                await wait(asyncio.ensure_future(running), 0.0)  # type: ignore[arg-type]
            await afterwards(wait)

        try:
            await run_peer(
                self.stages[0], None, accompany(), *beside, name="observer", ask=True, afterwards=finish,
                on_peer=partial(self.peers.__setitem__, 0), on_head=partial(self._on_head, 0),
            )  # fmt: skip
        finally:
            for peer in later:
                peer.stop()
            await asyncio.wait([running], timeout=grace)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)


@contextlib.asynccontextmanager
async def open_stages(
    session: Session, bootstrap: Sequence[PeerId], timeout: float
) -> AsyncIterator[list[StageSession]]:
    """Open the session of every stage, if the run has any. See :func:`.stage_session.open_stage`."""
    network = StageNetwork(session.transport)
    async with contextlib.AsyncExitStack() as stack:
        yield [
            await stack.enter_async_context(open_stage(session, network, stage, bootstrap, timeout))
            for stage in range(len(session.manifest.stage_manifests))
        ]
