"""The base of the nodes that train: they pause when the machine's owner needs it, and retry after obstacles."""

import asyncio
import contextlib
import gc
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable

from atoll.protocol.base.shutdown import on_signals
from atoll.protocol.engine.peer import Peer

from .obstacles import Obstacle
from .options import Finish, NodeOptions
from .own_pc.sleep_lock import SleepLock
from .owner_limits import OwnerLimits
from .participant import Participant, Situation
from .rest import Keeper, Rest, RestRequested
from .session import Session


class PausableNode(Participant):
    """The steps of :func:`.life.run_node_loop` that do not depend on what trains.

    Args:
        session: The session of the whole run.
        options: The node's options.
        name: Its display name.
    """

    def __init__(self, session: Session, options: NodeOptions, name: str) -> None:
        self._session = session
        self._options = options
        self._name = name
        self.stays_after_end = options.finish is Finish.stay
        self._chain = session
        """The session of the stage that the node trains or has last trained."""
        self.rest = Rest(session)
        self._limits = OwnerLimits(session, options, self.rest)
        self._sleep_lock = SleepLock(lambda message: session.event("warning", message=message))

    @contextlib.asynccontextmanager
    async def lifespan(self) -> AsyncIterator[None]:
        """Poll for reasons to pause during the block, which a signal cancels while no peer runs."""
        task = asyncio.current_task()
        assert task is not None
        self._limits.poll()
        polling = asyncio.create_task(self._limits.run())
        try:
            with on_signals(task.cancel):  # type: ignore[arg-type]
                yield
        finally:
            polling.cancel()
            await self._close()

    async def wait_while_resting(self) -> Situation:
        if not self.rest.reasons:  # The reason has gone while the node was leaving.
            return Situation.READY
        return await self._wait()

    async def unless_resting(self, waiting: Awaitable[Situation]) -> Situation:
        try:
            async with self.rest.cancel_on_rest():
                return await waiting
        except RestRequested:
            return Situation.NEW_PHASE

    def report_obstacle(self, obstacle: Obstacle) -> None:
        self.rest.set_obstacle(obstacle)

    async def wait_before_retry(self, obstacle: Obstacle, seconds: float) -> Situation:
        return await self._wait(seconds)

    async def _wait(self, retry_in: float = 0.0) -> Situation:
        gc.collect()  # The peer that has left holds a copy of the model in reference cycles.
        chain = self._session.manifest.chains[self._chain.stage]
        should_continue = await self.rest.wait(chain, self._name, self._options.finish, retry_in)
        return Situation.READY if should_continue else Situation.FINISHED

    @abstractmethod
    async def _close(self) -> None:
        """End the trainer, and whatever else has been kept between attempts."""


class Drain(contextlib.AbstractAsyncContextManager["Drain"]):
    """When the node has to pause, lets rounds average the steps that its peer has taken, and then stops the peer."""

    def __init__(self, rest: Rest, keeper: Keeper, finish: Finish) -> None:
        self._rest = rest
        self._keeper = keeper
        self._finish = finish
        self._task: asyncio.Task[None] | None = None

    async def __aexit__(self, *error: object) -> None:
        if self._task is not None:
            self._task.cancel()

    def start(self, peer: Peer) -> None:
        self._task = asyncio.create_task(self._rest.drain(peer, self._keeper, self._finish))
        self._task.add_done_callback(lambda _: peer.leave_after_checks())

    def is_done(self) -> bool:
        """Return whether the peer was told to leave. If the trainer could not be parked, that error is raised."""
        if self._task is None or not self._task.done():
            return False
        self._task.result()
        return True
