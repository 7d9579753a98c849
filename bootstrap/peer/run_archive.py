"""The archive of a run: it follows the newest phase, and keeps and serves the history of all others."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import PurePosixPath
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

import atoll
from atoll.protocol.archive.anchoring import EVERY
from atoll.protocol.archive.archive import Archive
from atoll.protocol.archive.backfill import ASKED, GapCloser
from atoll.protocol.archive.history import BUDGET, HISTORY_FOLDER, ArchiveStore
from atoll.protocol.archive.quota import RunQuota
from atoll.protocol.archive.restore_points import RestorePoints, Segment, segments, serve_points
from atoll.protocol.archive.restorer import Restorer, Stretch, Tip, rebuild, stretches_of
from atoll.protocol.archive.transfer import HistoryServer
from atoll.protocol.base.disk import Disk, MemoryDisk
from atoll.protocol.base.errors import AtollError, StateError
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.phases.disks import Disks, store_folder
from atoll.protocol.phases.follower import PhaseFollower
from atoll.protocol.phases.gossip import PhaseGossip
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.sync.initial_state import InitialOffer
from atoll.protocol.wire.delegation import Grant, may_pause
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transition import Base, sign_transition
from atoll.protocol.wire.transport import PeerId, Transport

from .divergence import find_divergence


@contextlib.asynccontextmanager
async def running(*works: Awaitable[object]) -> AsyncIterator[list[asyncio.Future[Any]]]:
    """Run coroutines as tasks during the block. At its end they are cancelled, and the first failure is raised."""
    tasks: list[asyncio.Future[Any]] = [asyncio.ensure_future(work) for work in works]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        ended = await asyncio.gather(*tasks, return_exceptions=True)
    for result in ended:
        if isinstance(result, Exception):
            raise result


def history_folder(chain: Manifest) -> str:
    """Return where a state folder keeps the history of a chain."""
    return str(PurePosixPath(chain.subfolder, HISTORY_FOLDER))


@dataclass(frozen=True)
class Settings:
    """The settings of :class:`~atoll.protocol.archive.archive.Archive`, for all chains together."""

    budget: int = BUDGET
    anchor_every: float = EVERY
    delegation: Callable[[], Grant | None] = lambda: None
    initial: Callable[[Manifest], NDArray[np.float32] | None] = lambda chain: None


class RunArchive:
    """One :class:`Archive` for each chain of the running phase, and the histories of the earlier ones.

    Args:
        gossip: The run's open gossip, which also gives the transport and the events.
        signer: The archive's identity.
        disks: The state folder.
        settings: The archive's settings.
    """

    def __init__(self, gossip: PhaseGossip, signer: Signer, disks: Disks, settings: Settings) -> None:
        self._gossip, self._signer, self._disks, self._settings = gossip, signer, disks, settings
        self._log, self._transport, self._events = gossip.log, gossip.transport, gossip.events
        count = len(self._log.first.chains)
        self._quotas = [RunQuota(settings.budget // count, self._transport.now) for _ in range(count)]
        self._restorers: dict[bytes, Restorer] = {}
        self._indexing = asyncio.Lock()
        """However many ask for restorable states, they use one worker thread, and give it up after each piece."""
        self._past: dict[bytes, GapCloser] = {}
        self._open = contextlib.ExitStack()
        self._follower = PhaseFollower(
            gossip,
            signer,
            disks,
            initial=self._no_initial,
            recover=self._recover,
            is_archive=True,
            name="archive",
            version=atoll.__version__,
        )
        self.archives: list[Archive] = []
        """The archives of the running phase."""
        self.is_serving = asyncio.Event()
        """Set once the head is published, so that a newcomer cannot take the run for a new one."""

    async def run(self) -> None:
        """Follow the run until cancelled.

        Raises:
            VersionError: This version cannot read the newest phase. Call this again after the next transition.
            AtollError: The archive cannot continue.
        """
        await self._shelve(self._log.newest)
        await serve_points(self._transport, self.restore_points)
        async with running(self._follow(), self._close_gaps()) as tasks:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)

    def close(self) -> None:
        """Release the folders of the earlier phases."""
        self._open.close()

    async def _follow(self) -> None:
        await self._follower.run(self._run_phase, self._on_idle)

    # --- the running phase

    async def _on_idle(self, phase: Phase) -> None:
        await self._shelve(phase)
        self.is_serving.set()

    async def _run_phase(self, phase: Phase, transport: Transport) -> None:
        await self._shelve(phase)
        if not phase.manifest.admits(self._signer.peer_id):
            self._warn(f"the run no longer admits this server; add {self._signer.peer_id} to access.peers")
        try:
            for chain, own in zip(phase.manifest.chains, chain_transports(transport, phase.manifest), strict=True):
                self.archives.append(self._archive(chain, own))
                await self.archives[-1].start()
            self.is_serving.set()
            async with running(*map(self._attend, self.archives), self._guard(phase)) as tasks:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        finally:
            archives, self.archives = self.archives, []
            for archive in archives:
                await archive.close()
            if self._follower.is_superseded:
                await self._shelve(self._log.newest)  # The next base may have to be rebuilt from these histories.

    def _archive(self, chain: Manifest, transport: Transport) -> Archive:
        settings, quota = self._settings, self._quotas[chain.index]
        with contextlib.ExitStack() as stack:
            disks = [
                stack.enter_context(contextlib.closing(self._disks.open(name(chain))))
                for name in (store_folder, history_folder)
            ]
            archive = Archive(
                transport,
                self._signer,
                chain,
                *disks,
                events=partial(self._events, **chain.event_fields),
                budget=quota.budget,
                initial=partial(settings.initial, chain),
                delegation=settings.delegation,
                anchor_every=settings.anchor_every,
                version=atoll.__version__,
                quota=quota,
            )
            stack.pop_all()
        self._note(chain, archive.store)
        return archive

    def _note(self, chain: Manifest, store: ArchiveStore) -> None:
        self._quotas[chain.index].histories[chain.run_id] = store.history
        self._restorers[chain.run_id] = Restorer(store.history, chain)

    async def _attend(self, archive: Archive) -> None:
        chain = archive.peer.manifest
        if chain.phase:
            read = cast("Callable[[], GlobalState]", await self._follower.prepare(chain, archive.store))
            if archive.store.has_start:
                await self._transport.offload(archive.history.take_base, read)
        async with self._follower.attending(archive.peer):
            await archive.run()

    # --- earlier phases

    async def _shelve(self, phase: Phase) -> None:
        """Open and serve the histories of all phases except ``phase``."""
        for index, quota in enumerate(self._quotas):
            quota.line = segments(phase, index)
        line = phase.line
        for other in list(self._log.known.values()):
            if other is phase or other.state != "running" or other.error is not None or other.rank > phase.rank:
                continue
            transports = chain_transports(self._transport, other.manifest)
            for chain, transport in zip(other.manifest.chains, transports, strict=True):
                if chain.run_id not in self._past and (other in line or self._disks.has(history_folder(chain))):
                    disk = self._open.enter_context(contextlib.closing(self._disks.open(history_folder(chain))))
                    await self._serve_past(chain, transport, disk)

    async def _serve_past(self, chain: Manifest, transport: Transport, disk: Disk) -> None:
        quota, warn = self._quotas[chain.index], partial(self._warn, **chain.event_fields)
        store = ArchiveStore(MemoryDisk(), disk, chain, quota.budget, warn, quota)
        self._note(chain, store)
        self._past[chain.run_id] = GapCloser(
            transport, self._signer, chain, store, warn, self._sources, wants_averages=True
        )
        server = HistoryServer(
            transport, store, admits=lambda p: self._log.admits(p, transport.passes) or p == chain.owner, warn=warn
        )
        server.initial = InitialOffer(transport, store.history.initial, lambda: store.history.has_initial)
        await server.start()

    def _sources(self) -> list[tuple[PeerId, bool]]:
        archives = self._gossip.bootstrap
        return [*((peer, True) for peer in archives), *((peer, False) for peer in self._gossip.peers(ASKED))]

    async def _close_gaps(self) -> None:
        """Fetch the commits of earlier phases that the archive missed, such as the last ones before a transition."""
        while True:
            await asyncio.sleep(self._log.newest.manifest.round.silence)
            for chain, end in [segment for quota in self._quotas for segment in quota.line]:
                if end is not None and chain.run_id in self._past:
                    await self._past[chain.run_id].close_below(end.head, has_ended=True)

    def _recover(self, chain: Manifest, base: Base) -> GlobalState | None:
        return rebuild(base, self._restorers) if chain.run_id in self._past else None

    def _no_initial(self, chain: Manifest) -> NDArray[np.float32]:
        if chain.run_id not in self._restorers or not self._restorers[chain.run_id].history.has_initial:
            raise StateError("the server does not have the initial weights, and waits for a node to supply them")
        return self._restorers[chain.run_id].history.initial().params

    async def restore_points(self, outer_step: int | None = None) -> RestorePoints:
        """Return what the archive can restore, with the bases at ``outer_step``, by default at the newest step."""
        if outer_step is not None:  # A transition may now name this step.
            for quota in self._quotas:
                quota.promise()
        chains = [await self._stretches(quota.line) for quota in self._quotas]
        return await self._transport.offload(RestorePoints.of, chains, outer_step)

    async def _stretches(self, line: list[Segment]) -> list[Stretch]:
        archives = {archive.peer.manifest.run_id: archive for archive in self.archives}
        tips = []
        for chain, end in line:
            if end is not None and chain.run_id in self._restorers:
                tips.append(Tip(self._restorers[chain.run_id], end.head, end.digest, is_held=False))
            elif (archive := archives.get(chain.run_id)) is not None:
                digest = archive.digests.get(archive.head.id)
                tips.append(Tip(self._restorers[chain.run_id], archive.head, digest, is_held=end is None))
        async with self._indexing:
            while (found := await self._transport.offload(stretches_of, tips)) is None:
                pass
        return found

    # --- the delegated pause

    async def _guard(self, phase: Phase) -> None:
        """Pause the run if a delegation allows that and two polls in a row show a divergence."""
        was_diverged = False
        while True:
            await asyncio.sleep(phase.manifest.round.silence)
            given, reason = await self._pausing_grant(), ""
            if given is not None and not all(archive.peer.finished for archive in self.archives):
                reason = await find_divergence(self._transport, self.archives)
            if given is not None and reason and was_diverged:
                try:
                    if await self._pause(phase, given, reason):
                        return
                except AtollError as error:
                    self._warn(f"{reason}, and the server cannot pause the run: {error}")
                    return
            was_diverged = bool(reason)

    async def _pausing_grant(self) -> Grant | None:
        with contextlib.suppress(AtollError):  # The anchoring warns about a delegation that is unusable or has expired.
            given = await self._transport.offload(self._settings.delegation)
            if given is not None and may_pause(given, self._signer, self._log.first.owner):
                return given if given.delegation.issued <= self._transport.wall() < given.delegation.expires else None
        return None

    async def _pause(self, phase: Phase, given: Grant, reason: str) -> bool:
        bases = (await self.restore_points()).bases
        if not bases or self._follower.is_superseded:
            return False
        pause = phase.next_transition("pause", bases, now=self._transport.wall(), reason=reason)
        signed = sign_transition(pause, self._signer, given)
        remedy = "continue with `atoll run rewind`, and then `atoll run resume`"
        self._warn(f"the server pauses the run, because {reason}; {remedy}")
        await asyncio.shield(self._gossip.publish(signed))  # The pause ends this task, and must still be saved.
        return True

    def _warn(self, message: str, /, **fields: Any) -> None:
        self._events("warning", **fields, message=message)
