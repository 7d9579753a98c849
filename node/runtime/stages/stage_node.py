"""A node in a run with stages: it chooses a stage, trains it in a lane, and moves when another stage needs it."""

import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import cast

import atoll
from atoll.node.islands.ranks.world import World
from atoll.node.islands.stages.stage_process import StageProcess
from atoll.node.islands.trainer.base_supervisor import TrainerLost
from atoll.node.islands.trainer.lease_gate import Feed
from atoll.node.islands.trainer.restarts import Restarts
from atoll.node.models.data_config import DataConfig
from atoll.node.sizing.host import HostSettings
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.shutdown import ending
from atoll.protocol.pipeline.box import Box
from atoll.protocol.pipeline.member import LaneMember
from atoll.protocol.pipeline.volunteer import Volunteer
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase

from ..checks.resources import allowed_chains
from ..obstacles import Obstacle
from ..options import NodeOptions
from ..participant import Situation
from ..peer_runner import PeerOptions, StagePlacement
from ..session import Session
from ..trainer_keeper import Trainer
from ..training_node import TrainingNode

STAGE_FILE = "stage"
"""The file in the state folder that names the stage to which a restarted node returns."""


class StageNode(TrainingNode):
    """Takes part in a run with stages. It uses one device, whatever its ``world`` is.

    Its first arguments are those of :class:`TrainingNode`.

    Args:
        box: The box that this node belongs to, if any.
        on_stage: Called with each stage that the node is about to load.
    """

    def __init__(
        self,
        session: Session,
        options: NodeOptions,
        name: str,
        world: World | None = None,
        *,
        box: Box | None = None,
        on_stage: Callable[[int], None] = lambda stage: None,
    ) -> None:
        self._box = box
        self._on_stage = on_stage
        self._restarts = Restarts()
        super().__init__(session, options, name, world)
        if box is not None:
            session.transport.local_peers = box.peers

    def _check_options(self) -> None:
        session, options = self._session, self._options
        allowed_chains(session.manifest, options)
        if options.world.machines > 1:
            raise UsageError("this run has stages, so it has no use for --nnodes; run `atoll node` on each machine")
        cause = "a stage trains on one device, and this run has no boxes before its upgrade"
        advice = "start one node for each GPU instead, each with its own --device cuda:N and --state"
        if self._box is None and max(options.world.gpus or 1, options.world.processes) > 1:
            raise UsageError(f"this run has stages, {cause}; {advice}")
        if self._devices.world is not None:
            session.event("warning", message=f"{cause}, so only {options.device} is used; {advice}")
        if options.encode == "device":
            session.event("warning", message="--encode has no effect in a run with stages")

    async def attempt(self) -> Situation | Obstacle:
        """Hold one stage after another, until all have finished or the node has to leave."""
        try:
            async with self._attempting():
                if self.rest.reasons:
                    return Situation.RESTING
                stage: int | None = await self._choose_stage()
                is_restart = False
                while stage is not None and ending().signal is None:
                    try:
                        options = await self._begin_stage(stage, is_restart=is_restart)
                        situation = await self._train(stage, options)
                        if situation is not Situation.FINISHED:
                            return situation
                    except TrainerLost:  # The same stage starts again, from the last commit.
                        is_restart = True
                    else:
                        is_restart = False
                        stage = self._volunteer.next_stage
                return Situation.FINISHED
        except Obstacle as obstacle:
            return obstacle.without_traceback()

    async def on_idle(self, phase: Phase) -> None:
        await super().on_idle(phase)
        if phase.needs_upgrade and phase.state != "stopped":  # The other nodes of a box hold the other stages' states.
            self._on_stage(self._previous_stage() or 0)

    async def _choose_stage(self) -> int:
        session, options = self._session, self._options
        self._volunteer = Volunteer(
            session.phase_transport,
            session.signer,
            session.manifest,
            session.event,
            name=self._name,
            version=atoll.__version__,
            is_reachable=not options.client_mode,
            pinned=options.stage,
            size=len(self._box.peers) if self._box is not None and not self._box.index else 1,
        )
        session.event("state", state="starting")
        session.event("preparing", task="stage")
        return await self._volunteer.choose(self._previous_stage())

    def _previous_stage(self) -> int | None:
        with contextlib.suppress(OSError, ValueError):
            stage = int((self._session.folder / STAGE_FILE).read_bytes()[:8])
            return stage if 0 <= stage < len(self._session.manifest.chains) else None
        return None

    async def _begin_stage(self, stage: int, *, is_restart: bool) -> NodeOptions:
        """Announce the stage that the node is about to load, and return the options with which to load it."""
        options = self._options
        if is_restart:
            await self._restarts.wait()
            # The stage has fitted before. If another program has filled the GPU since, the trainer waits for it.
            options = replace(options, skip_check=True)
        else:
            with contextlib.suppress(OSError):  # At worst, the node chooses anew after a restart.
                replace_file(self._session.folder / STAGE_FILE, f"{stage}\n".encode())
            self._on_stage(stage)
            if self._keeper.trainer is None or stage != self._chain.stage:
                self._restarts = Restarts()
        chains = self._session.manifest.chains
        self._session.event("stage", stage=stage, stages=len(chains), parameters=chains[stage].state.parameters)
        return options

    def _fixed_settings(self, manifest: Manifest) -> object:
        inner = self._session.inner
        stages = manifest.whole.stages
        return (
            manifest.index,
            inner.optimizer,
            inner.batch,
            DataConfig.from_table(manifest.data).packing,
            manifest.round.overlap > 0,
            stages.micro_batch,
            stages.in_flight,
            stages.activations,
            manifest.batch,
        )

    @contextlib.asynccontextmanager
    async def _starting(self, stage: int) -> AsyncIterator[None]:
        async with super()._starting(stage), self._volunteer.loading(stage):
            yield

    async def _spawn_trainer(self, chain: Session, feed: Feed | None, host: HostSettings) -> Trainer:
        trainer = StageProcess(
            self._session.manifest.stage_manifests[chain.stage],
            chain.data,
            chain.folder,
            device=self._options.device,
            threads=self._options.threads or None,
            feed=feed,
            offload=host.shares_on_disk,
            options=self._device_options(chain),
            log=self._on_trainer_event,
            restarts=self._restarts,
        )
        return await trainer.start()

    def _island(self, chain: Session, trainer: Trainer) -> LaneMember:
        manifest = self._session.manifest.stage_manifests[chain.stage]
        return LaneMember(chain.transport, manifest, cast(StageProcess, trainer))

    def _peer_options(self, chain: Session) -> PeerOptions:
        placement = StagePlacement(self._volunteer, self._box)
        return replace(super()._peer_options(chain), placement=placement, on_finished=None)
