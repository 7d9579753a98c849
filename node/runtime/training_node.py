"""A node that trains: it opens a chain and its data, starts the trainer process and runs the chain's peer."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from atoll.node.islands.encoding.device_encoder import coding_of
from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.ranks.world import World
from atoll.node.islands.trainer.channel import Coding
from atoll.node.models.config import DataConfig
from atoll.node.training.options import DeviceOptions, had_gpu, remember_device
from atoll.protocol.base.errors import AtollError, ConfigError, Lack
from atoll.protocol.base.host_limits import cores
from atoll.protocol.base.shutdown import aside, ending, on_signals
from atoll.protocol.engine.peer import Peer
from atoll.protocol.phases.follower import Superseded
from atoll.protocol.pipeline.network import ScopedTransport, StageNetwork
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.address import RunAddress

from .auditing.duty import AuditDuty
from .auditing.equipment import NodeEquipment
from .checks.preflight import has_to_compile, prepare
from .checks.resources import Holdings, check_resources
from .duties.stay_awake import stay_awake_while
from .obstacles import MAX_RETRY_DELAY as MAX_RETRY_DELAY
from .obstacles import RETRY_DELAY as RETRY_DELAY
from .obstacles import Obstacle, keep_trying, obstacle_of, outlasting
from .options import Encode, Finish, NodeOptions
from .own_pc.sleep_lock import SleepLock
from .owner_limits import OwnerLimits
from .peer_runner import run_peer, saving_every
from .rest import Rest, Resting
from .session import Session, open_chain, started
from .session_phases import export_base, final_state, follow
from .trainer_keeper import DataKeeper, TrainerKeeper


class TrainingNode:
    """Holds one chain at a time. This class trains a whole model, and :class:`.stages.stage_node.StageNode` a stage.

    Args:
        session: The session of the whole run.
        options: The node's options.
        name: Its display name.
        world: The node's ranks, if there are several.
        run_peer: Runs the peer of a chain.
        saving_every: Returns the default seconds between two saves of the progress, for a number of parameters.
        check: Checks the machine for each phase of a whole model, like :func:`.checks.resources.check_resources`.
        arranged: The cards that replace ``world`` and the options' device. The first check may fill it in.
    """

    def __init__(
        self,
        session: Session,
        options: NodeOptions,
        name: str,
        world: World | None,
        *,
        run_peer: Callable[..., Awaitable[None]] = run_peer,
        saving_every: Callable[[int], float] = saving_every,
        check: Callable[..., Awaitable[Any]] | None = None,
        arranged: Sequence[str] = (),
    ) -> None:
        self._session = session
        self._options = options
        self._name = name
        self._world = world
        self._run_peer = run_peer
        self._saving_every = saving_every
        self._check = check
        self._arranged = arranged
        self._network = StageNetwork(session.transport)
        self._keeper, self._data, self._held = TrainerKeeper(session.folder), DataKeeper(), Holdings()
        self._chain = session
        """The chain that the node holds or last held."""
        self._trained_in: bytes | None = None
        """The id of the last phase in which a peer of this process ran."""
        self.rest = Rest(session)
        self._limits = OwnerLimits(session, options, self.rest)
        self._sleep_lock = SleepLock(lambda message: session.event("warning", message=message))
        self._duty = AuditDuty(session, NodeEquipment(session, self._data))
        session.auditing = self._duty.attending
        self._check_options()

    def _check_options(self) -> None:
        if self._options.stage is not None:
            self._session.event("warning", message="--stage has no effect, because this run has no stages")

    async def run(self) -> None:
        """Train until the run has finished or is stopped, or a signal arrives. Raises AtollError."""
        task = asyncio.current_task()
        assert task is not None
        self._limits.look()
        looking = asyncio.create_task(self._limits.run())
        try:
            with on_signals(task.cancel):  # type: ignore[arg-type]
                await follow(self._session, self._enter_phase, self._on_idle)
        finally:
            looking.cancel()
            await self._keeper.close()
            await self._data.close()

    async def _enter_phase(self) -> None:
        """Train in the current phase, and wait whenever the node lacks something that may come."""
        trainer = self._keeper.trainer
        if self.rest.obstacle is not None or (isinstance(trainer, TrainerProcess) and trainer.is_paused):
            await self._keeper.release()  # The last phase has parked it.
        await keep_trying(self._session, self._train_between_rests, self._wait_out)

    async def _train_between_rests(self) -> None:
        while True:
            if self.rest.reasons:
                await self._data.close()
                if not await self._wait():
                    return None
            self._network = StageNetwork(ScopedTransport(self._session.phase_transport, ""))
            try:
                return await self._run_phase()
            except Resting:
                await self._keeper.release()  # The reason may be gone already, and a parked trainer has no child.
            finally:
                await self._network.transport.close()

    async def _wait_out(self, obstacle: Obstacle, seconds: float) -> bool:
        self.rest.block(obstacle)
        return await self._wait(seconds)

    async def _wait(self, retry_in: float = 0.0) -> bool:
        """Free the device, and do :meth:`.rest.Rest.wait`."""
        await self._keeper.release()
        gc.collect()  # The peer that has left holds a copy of the model in reference cycles.
        chain = self._session.manifest.chains[self._chain.stage]
        async with self._duty.absent(self.rest):
            return await self.rest.wait(chain, self._name, self._options.finish, retry_in)

    def _outlasting(self, fetching: Lack = Lack.OTHER) -> contextlib.AbstractContextManager[None]:
        """Do :func:`.obstacles.outlasting` while the node loads a chain."""
        has_trained = self._trained_in is not None and self._session.steering is not None
        return outlasting(self._session, fetching, has_worked=has_trained or self.rest.has_rested)

    def _on_data_fault(self, error: AtollError | None) -> None:
        self.rest.block(None if error is None else obstacle_of(error, self._session, Lack.DATA))

    async def _run_phase(self) -> None:
        await self._hold(0, contextlib.nullcontext(), self._options)

    async def _on_idle(self, phase: Phase) -> None:
        """Free the device. After a stop, export the weights at which the run has ended."""
        await (self._keeper.release() if phase.state == "paused" else self._keeper.close())
        has_result = phase.state == "stopped" and self._trained_in is not None
        if has_result and (state := await final_state(self._session, self._chain.stage)) is not None:
            await export_base(self._chain, _exports(self._chain), state)

    async def _hold(
        self, index: int, loading: contextlib.AbstractAsyncContextManager[Any], options: NodeOptions
    ) -> None:
        """Load a chain inside the context ``loading``, and run its peer until it stops."""
        whole = self._session
        peers: list[Peer] = []

        def is_working() -> bool:
            return not self.rest.state and not any(peer.finished for peer in peers)

        async with contextlib.AsyncExitStack() as stack:
            stack.callback(asyncio.create_task(stay_awake_while(is_working, self._sleep_lock)).cancel)
            with self._outlasting():
                async with self.rest.interrupting(), loading:
                    chain, trainer = await self._load(stack, index, options)
            feed = self._data.feed
            self._on_data_fault(None if feed is None else feed.fault)  # Any other obstacle has passed.
            if whole.steering is not None:  # The trainer may give up, and other settings may suit it.
                stack.enter_context(outlasting(whole, has_worked=True))
            stack.push_async_exit(self._leave_chain)
            if chain.manifest.round.overlap and trainer.device == "cpu":
                # A round that overlaps training must leave the trainer's cores alone.
                whole.transport.use_threads(min(cores() - trainer.threads, 2))
            remember_device(chain.folder, trainer.device)
            self._limits.note_device(trainer.device)
            if self._trained_in is None:
                started(whole, self._name, trainer.device)
            self._trained_in = whole.manifest.run_id
            keep_every = self._saving_every(chain.manifest.state.parameters)
            if options.keep_every is not None:
                keep_every = options.keep_every
            arguments = self._peer_arguments(chain, trainer)
            attending: asyncio.Task[None] | None = None

            def attend(peer: Peer) -> None:
                """Have the peer leave its chain as soon as the node may rest."""
                nonlocal attending
                peers.append(peer)
                attending = asyncio.create_task(self.rest.attend(peer, self._keeper, options.finish))
                attending.add_done_callback(lambda _: peer.leave_to_rest())
                stack.callback(attending.cancel)

            await self._run_peer(
                chain,
                arguments.pop("island"),
                trainer.watch(),
                *([self._data.watch()] if self._data.feed else []),
                name=self._name,
                export=_exports(chain),
                finish=options.finish,
                reachable=not options.client_mode,
                ask=not options.client_mode and not options.announce,
                keep_every=keep_every,
                keep_contributions=options.keep_contributions,
                on_peer=attend,
                **arguments,
            )
            if attending is not None and attending.done() and ending().signal is None:
                attending.result()
                raise Resting

    async def _load(self, stack: contextlib.AsyncExitStack, index: int, options: NodeOptions) -> tuple[Session, Any]:
        """Check the machine, open the data, and return a chain that ``stack`` closes, and its trainer."""
        whole, keeper, enter = self._session, self._keeper, stack.enter_async_context
        bootstrap = whole.bootstrap(RunAddress.parse(options.address).peer_ids)
        await keeper.make_way(self._layout(whole.manifest.chains[index]))
        if keeper.trainer is None:
            self._held = Holdings()
        check = partial(self._check or partial(check_resources, options), held=self._held)
        with self._outlasting(Lack.MODEL):
            chain = await enter(open_chain(whole, self._network, index, bootstrap, options.timeout, check))
        self._chain = chain
        if self._arranged:
            devices = self._arranged
            self._arranged = ()
            self._world = World(devices) if len(devices) > 1 else None
            options = replace(options, device=devices[0])
            self._options = options
            await keeper.make_way(self._layout(chain.manifest))
        if index == 0:  # Only the first chain reads the data. It is shared for the whole run, without a chain's prefix.
            fetching = replace(chain, transport=whole.transport)
            with self._outlasting(Lack.DATA):
                chain.data = await self._data.open(fetching, bootstrap, options.data_cache)
        else:
            await self._data.close()
        if (feed := self._data.feed) is not None:
            feed.position = chain.cursor
            if whole.steering is not None:
                feed.on_fault = self._on_data_fault
            if feed.fault is not None:  # The feed keeps trying, and a trainer would only occupy the device.
                raise obstacle_of(feed.fault, whole, Lack.DATA)
        compiling = {"reason": "compiling kernels, which happens once per machine and codec"}
        must_compile = await aside(partial(has_to_compile, whole.folder, manifest=whole.manifest))
        whole.event("state", state="starting", **compiling if must_compile else {})
        prepared = asyncio.create_task(aside(partial(prepare, whole.folder, manifest=whole.manifest)))
        stack.callback(prepared.cancel)
        start = partial(
            self._start_trainer,
            chain=chain,
            device=options.device,
            threads=options.threads or None,
            feed=feed,
            folder=chain.folder,
            offload=chain.host is not None and chain.host.shares_on_disk,
            options=DeviceOptions(
                options.compile,
                options.device_memory,
                had_gpu(chain.folder),
                chain.manifest.round.silence,
                options.precision,
                chain.manifest.batch > 0,
            ),
            log=lambda event, fields: self._chain.event(event, **fields),
        )
        whole.event("preparing", task="trainer")
        trainer = await keeper.obtain(chain, feed, start)
        if not prepared.done():
            whole.event("preparing", task="kernels")
        await prepared
        return chain, trainer

    async def _leave_chain(self, kind: type[BaseException] | None, *_: object) -> None:
        """End the trainer and the feed, unless another phase may follow. The trainer then only loses its leases."""
        if kind is Resting:
            return
        if self._session.steering is None or kind not in (Superseded, asyncio.CancelledError):
            await self._keeper.close()
            await self._data.close()
        elif isinstance(self._keeper.trainer, TrainerProcess):
            self._keeper.trainer.revoke()

    # --- what differs for a stage

    def _layout(self, manifest: Manifest) -> object:
        """Return the settings by which a trainer arranges its memory. When they change, a new one is started."""
        rules, inner, options = manifest.round, self._session.inner, self._options
        may_be_mps = options.device == "mps" or (options.device == "auto" and sys.platform == "darwin")
        # Such a trainer never tries a larger micro-batch, so it has to be fitted to the batch.
        is_capped = self._world is not None or options.device_memory is not None or may_be_mps or options.compile
        coding = self._coding(manifest)[0]
        return (
            inner.optimizer,
            DataConfig.from_table(manifest.data).packing,
            rules.overlap > 0,
            rules.in_flight > 1,
            inner.batch if is_capped else None,
            coding,
            rules.silence,
            manifest.batch > 0,
        )

    def _coding(self, manifest: Manifest) -> tuple[Coding | None, str]:
        encode = self._options.encode if self._world is None else Encode.host
        try:
            return coding_of(manifest, encode, self._options.device)
        except ConfigError as error:
            if not manifest.phase:
                raise
            return None, str(error).partition("; ")[0]  # The user chose --encode for other settings.

    async def _start_trainer(self, stack: contextlib.AsyncExitStack, chain: Session, **settings: Any) -> Any:
        """Start and return the process that ``stack`` ends."""
        manifest, rules = chain.manifest, chain.manifest.round
        coding, why = self._coding(manifest)
        if why:
            chain.event("warning", message=f"contributions are encoded on the host: {why}")
        trainer = await TrainerProcess.start(
            chain.model, chain.data, chain.inner, rules.inner_steps, manifest.budget.rounds, world=self._world,
            overlap=rules.overlap > 0, fragments=rules.fragments, coding=coding, several=rules.in_flight > 1,
            **settings,
        )  # fmt: skip
        stack.push_async_callback(trainer.close)
        return trainer

    def _peer_arguments(self, chain: Session, trainer: Any) -> dict[str, Any]:
        """Return the arguments of ``run_peer`` that depend on the trainer."""
        rest = trainer.rest if chain.steering is None else self._keeper.rest
        return {"island": trainer, "over": rest if self._options.finish is Finish.stay else None}


def _exports(chain: Session) -> Path:
    """Return the folder of a chain's exports, which is the same in all phases."""
    return chain.folder / chain.manifest.first.chains[chain.stage].subfolder / "checkpoints"
