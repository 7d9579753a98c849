"""The archive: a peer that follows a run without model code, keeps its history, and outlasts its nodes."""

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import msgspec
import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.aio import Tasks
from atoll.protocol.base.disk import REFUSED, Disk, FolderDisk
from atoll.protocol.base.errors import StateError, TransportError
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.membership.directory import CANDIDATE_STATES, EXPIRES_IN
from atoll.protocol.rules.deadline import ASSUMED
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.sync.initial_state import InitialBlobs, InitialOffer, fetch_hashes
from atoll.protocol.sync.plan import Start
from atoll.protocol.wire.control_messages import Heard
from atoll.protocol.wire.delegation import Grant
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.peer_records import Record, bucket_of, dht_key, sign_record
from atoll.protocol.wire.transport import PeerId, Transport

from .anchoring import EVERY, Anchoring
from .backfill import Backfill
from .history import BUDGET, HISTORY_FOLDER, STORE_FOLDER, ArchiveStore, History, Quota
from .transfer import HistoryServer

ASKED = 4
"""The number of peers that are asked at a time while the archive has no state."""


class _ArchivePeer(Peer):
    """A peer that others see as a bootstrap peer with a head."""

    is_loaded = False
    is_leaving = False

    def leave_chain(self) -> None:
        self.is_leaving = True
        super().leave_chain()

    def _record(self, expires: float) -> Record:
        # Loading can take minutes, and a newcomer that saw no head meanwhile would start the run again.
        head = self.head if self.is_loaded else self.store.best()
        return msgspec.structs.replace(super()._record(expires), state="serving", head=head)

    async def announce(self) -> None:
        """Publish the record once, and wait until the DHT has it."""
        key = dht_key(self.manifest.run_id, bucket_of(self.transport.peer_id))
        with contextlib.suppress(ValueError):  # The directory reports a record that cannot be signed.
            record = sign_record(self._record(self.transport.wall() + EXPIRES_IN), self.signer)
            await self.transport.dht.publish(key, record, EXPIRES_IN)


class Archive:
    """Follows one run, and serves its newest state and its history. Call :meth:`start`, and then :meth:`run`.

    The archive publishes the peer record of its transport. It applies commits as an observer does, as soon as it has
    the initial state or a checkpoint. Until then it stores and serves the commits from the first one on, with which a
    newcomer can continue from its own initial weights.

    Args:
        transport: The network.
        signer: The archive's identity, which also signs delegated anchors.
        manifest: The run's manifest.
        store_disk: Holds the newest state, as on a node.
        history_disk: Holds the history.
        events: Receives the events of the archive.
        budget: The limit in bytes for the history's checkpoints and averages.
        initial: Returns the initial weights from local files, or None. It is called in a worker thread.
        delegation: Returns the delegation with which heads are anchored, or None (see :class:`Anchoring`).
        anchor_every: The seconds between two anchors.
        version: The software version in the peer record.
        quota: Decides what the history gives up, if its budget covers other phases too.
    """

    def __init__(
        self,
        transport: Transport,
        signer: Signer,
        manifest: Manifest,
        store_disk: Disk,
        history_disk: Disk,
        *,
        events: Events,
        budget: int = BUDGET,
        initial: Callable[[], NDArray[np.float32] | None] = lambda: None,
        delegation: Callable[[], Grant | None] = lambda: None,
        anchor_every: float = EVERY,
        version: str = "",
        quota: Quota | None = None,
    ) -> None:
        self._transport = transport
        self._manifest = manifest
        self._events = events
        self._initial = initial
        self._anchor_every = anchor_every
        self.store = store = ArchiveStore(store_disk, history_disk, manifest, budget, self._warn, quota)
        self.history: History = store.history
        self.digests: dict[bytes, bytes] = {}
        """The state digest after the newest commit that was applied and hashed, by the commit's id."""
        self.peer = peer = _ArchivePeer(
            transport=transport,
            signer=signer,
            manifest=manifest,
            store=store,
            events=self._on_event,
            theta0=self.history.initial,
            config=PeerConfig(name="archive", version=version, linger=float("inf"), on_head=self._on_head),
        )
        self._server = HistoryServer(transport, store, admits=peer.state_server.admits, warn=self._warn)
        offer = InitialOffer(transport, self.history.initial, lambda: self.history.has_initial)
        peer.state_server.initial = self._server.initial = offer
        self._fetcher = Fetcher(transport, manifest, manifest.layout, signer, anchor_tracker=peer.anchor_tracker)
        self._backfill = Backfill(peer, store, self._warn)
        self._anchoring = Anchoring(peer, self.history.reader, delegation, events)
        self._tasks = Tasks()
        self._stand_ins: list[asyncio.Task[None]] = []
        """The tasks that keep the archive in the directory until its peer has loaded a state."""

    @classmethod
    def open(cls, transport: Transport, signer: Signer, manifest: Manifest, folder: Path, **settings: Any) -> Self:
        """Open or create an archive in the subfolders ``store`` and ``history`` of ``folder``.

        Raises:
            StateError: The folder is in use, unusable, or belongs to another run.
        """
        with contextlib.ExitStack() as stack:
            disks = [
                stack.enter_context(contextlib.closing(FolderDisk(folder / name)))
                for name in (STORE_FOLDER, HISTORY_FOLDER)
            ]
            archive = cls(transport, signer, manifest, *disks, **settings)
            stack.pop_all()
        return archive

    @property
    def head(self) -> Head:
        """The newest commit from which a newcomer can continue."""
        return self.peer.head if self.peer.is_loaded else self.store.best()

    @property
    def records(self) -> dict[PeerId, Record]:
        """The newest record of each other peer."""
        return {peer: known.record for peer, known in self.peer.directory.known.items() if known.record is not None}

    async def start(self) -> None:
        """Serve what is stored, and publish its head. Call this before newcomers can fetch the manifest."""
        peer = self.peer
        peer.anchor_tracker.restore()
        await peer.state_server.start()
        await self._server.start()
        await peer.anchor_tracker.start()
        await peer.clock.start()
        await peer.announce()
        for work in (peer.directory.publish(), peer.directory.read(), peer.anchor_tracker.keep(), peer.clock.run()):
            self._stand_ins.append(self._tasks.spawn(work))

    async def run(self) -> None:
        """Follow the run until cancelled or the peer leaves. Raises :class:`AtollError` if it cannot continue."""
        following = self._tasks.spawn(self._follow(), name="archive")
        try:
            await asyncio.wait([following])
            if self._tasks.failure is not None:
                raise self._tasks.failure
        finally:
            self.peer.stop()
            await self._tasks.end()

    async def close(self) -> None:
        """End all tasks and release the disks."""
        await self._tasks.end()
        self.store.close()
        self.history.disk.close()

    def _warn(self, message: str) -> None:
        self._events("warning", message=message)

    def _on_event(self, event: str, /, **fields: Any) -> None:
        if event == "digest":
            self.digests = {bytes.fromhex(fields["commit"]): bytes.fromhex(fields["digest"])}
        if event != "state":  # An archive is always serving.
            self._events(event, **fields)

    async def _on_head(self, position: Position) -> None:
        if self.peer.is_loaded:
            return
        self.peer.is_loaded = True
        for task in self._stand_ins:
            task.cancel()
        self._tasks.spawn(self._repeat(self._backfill.turn))
        self._tasks.spawn(self._repeat(self._anchoring.hand_out))
        self._tasks.spawn(self._repeat(self._tell_head))
        self._tasks.spawn(self._anchoring.run(self._anchor_every))

    async def _repeat(self, work: Callable[[], Any]) -> None:
        while True:
            await asyncio.sleep(self._manifest.round.silence)
            await work()

    async def _follow(self) -> None:
        offload = self._transport.offload
        if not self.history.has_initial:
            await offload(self._take_local_initial)
        while not await offload(self._can_load):
            if self.peer.is_leaving:
                return
            await self._look_for_state()
            await asyncio.sleep(min(self._manifest.round.silence, 1.0))
        await self.peer.run()

    def _take_local_initial(self) -> None:
        params = self._initial()
        if params is None or params.shape != (self._manifest.layout.parameters,):
            return
        if GlobalState.fresh(self._manifest.layout, params).digest().hex() == self._manifest.state.theta0:
            self.history.save_initial(params)

    def _can_load(self) -> bool:
        """Return whether the disk has an intact state to start from."""
        with contextlib.suppress(StateError):
            self.history.initial()
            return True
        loaded = self.store.load()
        return loaded is not None and loaded.state is not None

    def _donors(self) -> list[PeerId]:
        """Return a few peers to ask while the archive has no state, those with the highest heads first."""
        records = self.records
        peers = [
            peer for peer, r in records.items() if r.state != "leaving" and (r.state != "serving" or r.head.height)
        ]
        self._transport.random.shuffle(peers)
        peers.sort(key=lambda peer: (self.peer.messenger.failing(peer), -records[peer].head.height))
        return peers[:ASKED]

    async def _look_for_state(self) -> None:
        """Fetch the initial state or a checkpoint if a peer offers one, and otherwise the commits alone."""
        records = self.records
        peers = self._donors()

        def slowness(peer: PeerId) -> tuple[bool, float]:
            # A peer that states no rate has no cap, and has not been found slow.
            return self.peer.messenger.failing(peer), -(records[peer].upload or math.inf)

        fastest = sorted(peers, key=slowness)
        for index in range(len(fastest)):
            with contextlib.suppress(TransportError):
                state = await self._fetch_initial(fastest[index:])
                await self._transport.offload(self.history.save_initial, state.params)
                return
        # Without the initial state among the starting points, a plan has to start at a checkpoint.
        with contextlib.suppress(TransportError, *REFUSED):
            plan = await self._fetcher.plan(peers, self._manifest.start.head, {}) if peers else None
            if plan is not None and plan.checkpoint is not None:
                await self._fetcher.download(plan.checkpoint, self.store)
                # The commits before the checkpoint belong in the history, and the nodes will soon prune them.
                whole = replace(plan, steps=[*plan.leapt, *plan.steps])
                async for commit, chunks in self._fetcher.replay(whole, self.store.chunk):
                    await self._transport.offload(self.store.append, commit, chunks)
                return
        await self._fetch_commits()

    async def _download_initial(self, donors: list[PeerId]) -> GlobalState:
        """Download the initial state from the first donor, and from the others too if that one is slow."""
        manifest = self._manifest
        hashes = await fetch_hashes(self._transport, manifest, donors[0])
        blobs = InitialBlobs(manifest)
        # Each donor has to build the state in its memory, so the others are not asked at once.
        delay = 2 * blobs.state.params.nbytes / ASSUMED + manifest.round.silence
        start = Start(manifest.start, bytes.fromhex(manifest.state.theta0), hashes, donors)
        await self._fetcher.checkpoint(start, blobs, dict.fromkeys(donors[1:], delay))
        return blobs.state

    async def _fetch_initial(self, donors: list[PeerId]) -> GlobalState:
        """Fetch the initial state, and meanwhile the commits, which the nodes may prune before a slow link is done."""
        download = asyncio.ensure_future(self._download_initial(donors))
        try:
            while not (await asyncio.wait([download], timeout=self._manifest.round.silence))[0]:
                await self._fetch_commits()
            return download.result()
        finally:
            download.cancel()
            await asyncio.gather(download, return_exceptions=True)

    async def _fetch_commits(self) -> None:
        """Store the commits that follow those on the disk. That needs no state."""
        peers = self._donors()
        with contextlib.suppress(TransportError, *REFUSED):
            if peers and await self._fetcher.fetch_into(self.store, peers, self.store.best()) is not None:
                self.peer.directory.publish_anew()

    async def _tell_head(self) -> None:
        """Report our head to the nodes that must not overlook the archive.

        A node without a head would start the run again if it missed our record. At the end of the run, nodes wait for
        the last commit to reach the peers that they have heard from.
        """
        head = self.peer.head
        is_ending = head.outer_step >= self._manifest.outer_steps - 2
        nodes = []
        for peer, record in self.records.items():
            is_node = record.state in (*CANDIDATE_STATES, "finished")
            lacks_chain = record.head.height == 0 < head.height
            if is_node and (is_ending or lacks_chain):
                nodes.append(peer)
        self.peer.messenger.post_all(nodes, Heard(head, head.round))
