"""A node whose trainer is the volunteer's own command, as in ``atoll node ADDRESS -- python train.py``.

The node runs the peer, and the script's ``atoll.join`` connects to it. To rest, the node ends the script, because only
that frees the script's GPU. If the script fails, that is an obstacle, so :func:`.life.run_node_loop` starts it again.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial

from atoll.protocol.base.errors import ConfigError, Lack
from atoll.protocol.base.shutdown import ending, run_in_thread
from atoll.protocol.chains.transports import ScopedTransport, StageNetwork
from atoll.protocol.chains.whole import StageState
from atoll.protocol.rules.phases import Phase

from .checks.preflight import prepare_kernels
from .duties.stay_awake import stay_awake_while
from .exporter import Exporter
from .loop_keeper import LoopKeeper
from .obstacles import Obstacle, retry_as_obstacle
from .options import NodeOptions
from .participant import Situation
from .pausable_node import Drain, PausableNode
from .peer_runner import PeerOptions, open_peer
from .rest import RestRequested
from .session import Session, log_start, open_chain
from .session_phases import export_base, final_state


class LoopNode(PausableNode):
    """Runs the peer of a run that ``atoll.create_run`` has made, and the script that trains for it."""

    def __init__(self, session: Session, options: NodeOptions, name: str) -> None:
        super().__init__(session, options, name)
        self._keeper: LoopKeeper | None = None
        self._exports = session.folder / "checkpoints"
        self._has_joined = False
        self._has_stepped = False

    async def attempt(self) -> Situation | Obstacle:
        if self.rest.reasons:
            return Situation.RESTING
        if self._keeper is not None and self._keeper.trainer.is_parked:  # The last phase has ended during a hand-in.
            await self.release_device()
        try:
            async with contextlib.AsyncExitStack() as stack:
                async with self.rest.cancel_on_rest():
                    chain = await stack.enter_async_context(self._open_store())
                    keeper = await self._start_script()
                return await self._run_peer(chain, keeper)
        except RestRequested:
            return Situation.RESTING
        except Obstacle as obstacle:
            return obstacle.without_traceback()

    async def release_device(self) -> None:
        if self._keeper is not None:
            self._has_stepped |= self._keeper.has_stepped
            await self._keeper.park()
            await self._keeper.close()
            self._keeper = None

    async def on_idle(self, phase: Phase) -> None:
        """End the script. After a stop, it first gets the weights at which the run has ended."""
        keeper = self._keeper
        if phase.state == "stopped" and keeper is not None and keeper.server.connection is not None:
            await keeper.server.enter_phase()
            await export_base(self._session, self._exports, await keeper.server.end_stopped_run())
            await self._let_script_finish(keeper)
        elif phase.state == "stopped" and self._has_joined:
            await self.release_device()
            if (state := await final_state(self._session)) is not None:
                await export_base(self._session, self._exports, state)
        await self.release_device()

    async def on_last_state(self, chain: Session, state: StageState) -> None:
        await Exporter(chain, self._exports).write(state.position, state.params, state.digest.hex())

    async def _close(self) -> None:
        await self.release_device()

    # --- one attempt

    @contextlib.asynccontextmanager
    async def _retry_as_obstacle(self, fetching: Lack = Lack.OTHER) -> AsyncIterator[None]:
        """Do :func:`.obstacles.retry_as_obstacle`. A script that has never taken a step ends a new node."""
        try:
            yield
        except Exception:
            has_stepped = self._has_stepped or (self._keeper is not None and self._keeper.has_stepped)
            with retry_as_obstacle(self._session, fetching, has_worked=has_stepped or self.rest.has_rested):
                raise

    @contextlib.asynccontextmanager
    async def _open_store(self) -> AsyncIterator[Session]:
        """Open the store of commits and checkpoints, download the initial weights, and yield the chain's session."""
        session = self._session
        network = StageNetwork(ScopedTransport(session.phase_transport, ""))  # Its handlers end with the attempt.
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(network.transport.close)
            async with self._retry_as_obstacle(Lack.MODEL):
                opening = open_chain(session, network, 0, session.bootstrap(), self._options.timeout)
                chain = await stack.enter_async_context(opening)
            yield chain

    async def _start_script(self) -> LoopKeeper:
        """Start the script unless it runs, and wait for its ``atoll.join``. The codec's kernels compile meanwhile."""
        session = self._session
        command = self._options.command
        assert command is not None
        session.event("state", state="starting")
        kernels = asyncio.create_task(
            run_in_thread(partial(prepare_kernels, session.folder, manifest=session.manifest))
        )
        try:
            async with self._retry_as_obstacle():
                if self._keeper is None:
                    self._keeper = LoopKeeper(session, command, self._on_joined)
                await self._keeper.server.enter_phase()
                await self._keeper.wait_until_joined()
            if not kernels.done():
                session.event("preparing", task="kernels")
            await kernels
        finally:
            kernels.cancel()
        return self._keeper

    async def _run_peer(self, chain: Session, keeper: LoopKeeper) -> Situation:
        """Run the engine's peer for the script, and return why it has stopped."""
        options = self._options
        self.rest.set_obstacle(None)
        drain = Drain(self.rest, keeper, options.finish)
        peer_options = PeerOptions.of_node(options, self._name, chain, self._exports)
        peer_options = replace(peer_options, on_head=keeper.server.on_head)
        async with drain:
            async with self._retry_as_obstacle(), open_peer(chain, keeper.trainer, peer_options) as runner:
                peer = runner.peer
                drain.start(peer)
                runner.depend_on(keeper.watch())
                runner.depend_on(keeper.server.watch_run(peer, options.timeout))
                runner.depend_on(keeper.server.compare_batches())
                runner.depend_on(stay_awake_while(lambda: not (self.rest.state or peer.finished), self._sleep_lock))
                await runner.run()
            if ending().signal is not None:
                return Situation.FINISHED
            if drain.is_done():
                return Situation.RESTING
        if peer.finished:
            keeper.server.is_current.set()
            await self._let_script_finish(keeper)
        return Situation.FINISHED

    def _on_joined(self, device: str) -> None:
        self._limits.note_device(device)
        if not self._has_joined:
            log_start(self._session, self._name, device)
        self._has_joined = True

    async def _let_script_finish(self, keeper: LoopKeeper) -> None:
        """Wait for the script, which may save or evaluate the final model, unless the owner needs the machine."""
        with contextlib.suppress(RestRequested):
            async with self.rest.cancel_on_rest():
                failure = await keeper.wait_for_exit()
            if failure and not keeper.trainer.is_parked:
                raise ConfigError(f"the run is over, but the training script {failure}")
