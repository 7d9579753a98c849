"""Makes a peer the auditor in every phase that names it, and provides the trainer for each audit."""

from __future__ import annotations

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from functools import partial

import msgspec

from atoll.node.islands.device_survey import may_have_gpu
from atoll.node.models.config import DataConfig, InnerConfig, read_model_table
from atoll.node.sizing.choice import Hardware, Workload, choose_fit
from atoll.node.sizing.host import CPU_PRETRAINED, CPU_TRAINER
from atoll.node.sizing.shape import ModelShape
from atoll.node.training.options import DeviceOptions
from atoll.protocol.audit.auditor import REPORT_EVERY, Auditor
from atoll.protocol.audit.trainer import Trainer
from atoll.protocol.base.errors import AtollError, DataError, ResourceError
from atoll.protocol.base.host_limits import available_memory
from atoll.protocol.base.shutdown import aside
from atoll.protocol.base.units import human_bytes
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.credits import Ledger, Tally, read_tallies
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.messages import Body, hash_of, head_of

from ..obstacles import without_places
from ..options import ObserverOptions
from ..rest import Rest
from ..session import Session, data_in_phase
from ..trainer_keeper import DataKeeper, TrainerKeeper
from .replay_trainer import STALL, Device, open_replay_trainer

ABSENT = "it follows no rounds, because it is "
"""The beginning of the obstacle of an auditor that runs no peer."""
NEEDED = (
    "the run needs this node for its quorum of {}, so it cannot audit until another node trains; the organiser can "
    "name an observer with `atoll run audit ADDRESS --auditor NAME`"
)
IDLE_AUDITS = 5
"""A node warns after so many audits in a row between which no round has averaged any work of its own."""


class AuditDuty(ABC):
    """The auditor of one process. It idles in phases that name another peer, or none."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._peer: Peer | None = None
        self._auditor: Auditor | None = None

    @property
    def is_named(self) -> bool:
        """Whether the session's phase names this peer as the auditor."""
        return self._session.manifest.audit.auditor == self._session.signer.peer_id

    @contextlib.asynccontextmanager
    async def attending(self, peer: Peer) -> AsyncIterator[None]:
        """Wrap ``peer.run()``, and audit meanwhile if the phase names this peer."""
        keeper = self._session.audits
        if keeper is None or not self.is_named:
            yield
            return
        self._auditor = self._auditor or Auditor(keeper, self._open_trainer, self._credited)
        self._peer = peer
        try:
            if keeper.activity.obstacle.startswith(ABSENT):
                await self._report("")
            async with self._auditor.attending(peer):
                yield
        finally:
            self._peer = None  # A peer that has ended must not keep its copy of the model.
            await self._leave()

    @contextlib.asynccontextmanager
    async def absent(self, rest: Rest) -> AsyncIterator[None]:
        """Wrap a time in which this process rests. If it is the auditor, the organiser learns why nobody is audited."""

        async def keep_reporting() -> None:
            while self.is_named and self._session.audits is not None:
                if self._session.audits.has_asked and rest.state:
                    await self._report(ABSENT + rest.state)
                    await asyncio.sleep(REPORT_EVERY)
                await asyncio.sleep(1.0)

        reporting = asyncio.create_task(keep_reporting())
        try:
            yield
        finally:
            reporting.cancel()

    async def _report(self, obstacle: str) -> None:
        keeper = self._session.audits
        assert keeper is not None
        await keeper.publish([msgspec.structs.replace(keeper.activity, obstacle=obstacle)])

    @contextlib.asynccontextmanager
    async def _open_trainer(self) -> AsyncIterator[Trainer]:
        assert self._peer is not None
        try:
            async with self._replaying(self._peer) as trainer:
                yield trainer
        except (AtollError, OSError) as error:
            reason = without_places(str(error))  # The auditor publishes it.
        else:
            return
        raise AtollError(reason)  # The first error's frames hold the trainer's weights, and the auditor keeps this one.

    async def _credited(self, manifest: Manifest, body: Body) -> Mapping[str, int]:
        session = self._session
        assert session.audits is not None
        ledger = Ledger(session.folder, session.audits.gossip.log.known.values())
        goal = Tally.at(manifest.run_id, head_of(body, hash_of(body)), body.tokens)
        tally = await aside(lambda: ledger.count(goal, read_tallies(session.folder).get(0)))
        return {peer: tokens for peer, (tokens, _) in tally.counts.items()}

    @abstractmethod
    def _replaying(self, peer: Peer) -> contextlib.AbstractAsyncContextManager[Trainer]:
        """Provide the trainer for one audit."""

    async def _leave(self) -> None:  # noqa: B027
        """Give up what the audits of a phase have opened."""


class ObserverDuty(AuditDuty):
    """Audits beside an observer or a helper. Between two audits it holds no trainer, and no reader of the data."""

    def __init__(self, session: Session, options: ObserverOptions) -> None:
        super().__init__(session)
        self._options = options
        self._data = DataKeeper()

    @contextlib.asynccontextmanager
    async def _replaying(self, peer: Peer) -> AsyncIterator[Trainer]:
        options = self._options
        data = await self._open_data(peer.manifest)
        feed = self._data.feed
        try:
            is_on_cpu = options.device == "cpu" or (options.device == "auto" and not may_have_gpu())
            memory = await aside(partial(room_on_cpu, peer.manifest)) if is_on_cpu else None
            device = Device(options.device, max(options.threads, 1), DeviceOptions(memory=memory))
            async with open_replay_trainer(peer.manifest, data, feed, device, self._session.folder) as trainer:
                yield trainer
        finally:
            if feed is not None:
                await feed.end_reader()

    async def _open_data(self, manifest: Manifest) -> DataConfig:
        """Open the training data, which an observer does not need otherwise."""
        options = self._options
        reading = replace(self._session, data=data_in_phase(manifest, options.data, options.val_data))
        bootstrap = reading.bootstrap(RunAddress.parse(options.address).peer_ids)
        try:
            async with asyncio.timeout(STALL):
                return await self._data.open(reading, bootstrap, options.data_cache, is_quiet=True)
        except TimeoutError:
            raise DataError(f"the run's data was not ready within {STALL:.0f} s") from None

    async def _leave(self) -> None:
        await self._data.close()


class NodeDuty(AuditDuty):
    """Audits on the device of a node, whose own trainer is parked meanwhile. Its peer stays in the rounds."""

    def __init__(self, session: Session, rest: Rest, keeper: TrainerKeeper, data: DataKeeper) -> None:
        super().__init__(session)
        self._rest = rest
        self._keeper = keeper
        self._data = data
        self._contributed = 0
        self._idle_audits = 0
        """The audits that have begun since the peer's ``contributed`` took that value."""

    @contextlib.asynccontextmanager
    async def _replaying(self, peer: Peer) -> AsyncIterator[Trainer]:
        def check() -> None:
            if self._rest.state:
                raise ResourceError(f"the node is {self._rest.state}")
            needed = peer.manifest.round.contributors
            if needed > 1 and not peer.finished and peer.directory.present(needed, ()) < needed:
                raise ResourceError(NEEDED.format(needed))

        own = self._keeper.trainer.config
        device = Device(self._keeper.trainer.device, own.threads, own.options, own.world, own.offload)
        data = self._data.opened
        assert data is not None
        check()
        async with (
            self._rest.lending(peer, self._keeper),
            open_replay_trainer(peer.manifest, data, self._data.feed, device, self._session.folder, check) as trainer,
        ):
            self._count_audit(peer)
            yield trainer

    def _count_audit(self, peer: Peer) -> None:
        """Warn if audits leave this node's own trainer no time."""
        if peer.contributed != self._contributed:
            self._contributed = peer.contributed
            self._idle_audits = 0
        self._idle_audits += 1
        if self._idle_audits == IDLE_AUDITS:
            message = (
                f"this node has begun {IDLE_AUDITS} audits and contributed nothing in between. Each audit stops its "
                "trainer, so if this lasts, the organiser can make rounds longer, or name an observer with "
                "`atoll run audit ADDRESS --auditor NAME`"
            )
            self._session.event("warning", message=message)


def room_on_cpu(manifest: Manifest) -> int:
    """Return the bytes of RAM into which a replay must fit, or raise :class:`ResourceError` if it cannot."""
    inner = InnerConfig.from_table(manifest.inner)
    run = Workload(inner.batch, inner.optimizer, is_batch_variable=manifest.batch > 0)
    free = int(min(available_memory(), 2**60))
    is_pretrained = "weights" in read_model_table(manifest.model).pins()
    libraries = CPU_TRAINER + (CPU_PRETRAINED if is_pretrained else 0)
    room = max(free - libraries, 1)
    fit = choose_fit(run, ModelShape.from_manifest(manifest), Hardware(), limit=room)
    if not fit.fits:
        raise ResourceError(
            f"a replay needs {human_bytes(fit.memory.total + libraries)} of RAM, and {human_bytes(free)} are free; "
            "free some, or name a node as the auditor with `atoll run audit ADDRESS --auditor NAME`"
        )
    return room
