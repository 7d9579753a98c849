"""Closes the gaps that an archive's history has after the archive was down or started late."""

import contextlib
import sys
from collections.abc import Callable
from dataclasses import dataclass

from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.base.retry import retry_delay
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.commits import check_body, verify_commit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.messages import PAGE_COMMITS
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Head, hash_of
from atoll.protocol.wire.transport import PeerId, Transport

from .history import ArchiveStore
from .reader import Key, Stored, unsigned
from .transfer import RemoteHistory
from .verifier import check_hashes

ASKED = 3
"""The number of nodes that are asked for a missing commit in one attempt, besides other archives."""
LONGEST_PAUSE = 3600.0
"""The most seconds between two attempts to close a gap."""
WARN_AFTER = 3
"""The number of failed attempts after which a gap is reported."""


@dataclass
class _Gap:
    """The newest commit of a missing range."""

    height: int
    attempts: int = 0
    due: float = 0.0


class GapCloser:
    """Finds the commits of an archive's chain that its history lacks, and fetches them from archives and nodes.

    Each missing commit is named by hash in its child, so any source can be trusted. Nodes keep the bodies since the
    newest anchor without their votes, and those are stored if nothing better is offered.

    Args:
        transport: The chain's transport.
        signer: Verifies signatures.
        manifest: The chain's manifest.
        store: Holds the history.
        warn: Called with a message for a gap that stays.
        sources: Returns the peers to ask in turn, each with whether it is asked as an archive.
        wants_averages: Whether the averages of the missing commits are fetched too.
    """

    def __init__(
        self,
        transport: Transport,
        signer: Signer,
        manifest: Manifest,
        store: ArchiveStore,
        warn: Callable[[str], None],
        sources: Callable[[], list[tuple[PeerId, bool]]],
        *,
        wants_averages: bool = False,
    ) -> None:
        self._transport = transport
        self._signer = signer
        self._manifest = manifest
        self._store = store
        self._warn = warn
        self._sources = sources
        self._wants_averages = wants_averages
        self._gaps: dict[bytes, _Gap] = {}

    async def close_below(self, head: Head, *, has_ended: bool = False) -> None:
        """Look for new gaps up to ``head``, try to close those that are due, and pack the old commits.

        All commits of a phase that ``has_ended`` are old.
        """
        await self._examine(head.height, head.id)
        while due := [name for name, gap in self._gaps.items() if gap.due <= self._transport.now()]:
            gap = self._gaps.pop(due[0])
            if await self._fetch(gap.height, due[0]):
                await self._examine(gap.height, due[0])
                if due[0] not in self._gaps:  # Otherwise the disk refused the commit.
                    continue
            gap.attempts += 1
            gap.due = self._transport.now() + retry_delay(self._manifest.round.silence, LONGEST_PAUSE, gap.attempts)
            self._gaps[due[0]] = gap
            if gap.attempts == WARN_AFTER:
                self._warn(f"the archive's history has a gap below height {gap.height + 1}, and no peer can close it")
        height = sys.maxsize if has_ended else head.height
        while await self._transport.offload_writing(self._store.history.pack, height):
            pass

    async def _examine(self, height: int, commit_id: bytes) -> None:
        """Follow the chain down from a commit, and note where it breaks."""
        history, offload = self._store.history, self._transport.offload_writing
        while (lowest := await offload(history.ancestry.follow, Key.of(height, commit_id))) is None:
            pass
        if lowest == 1:
            return
        if lowest <= height:  # Only the commit above the gap has the whole id of the missing one.
            stored = await offload(history.reader.get, history.ancestry.key(lowest))
            try:
                commit_id = (stored or Stored(history.ancestry.key(lowest), b"")).commit().body.parent
            except PeerMisbehaved:
                return
        self._gaps.setdefault(commit_id, _Gap(lowest - 1))

    async def _fetch(self, height: int, commit_id: bytes) -> bool:
        """Store a commit and some of its ancestors from the first source that has them, preferring signed ones."""
        key, offload = Key.of(height, commit_id), self._transport.offload
        bodies: list[Stored] = []
        for peer, is_archive in self._sources():
            remote = RemoteHistory(self._transport, self._manifest, peer, is_archive=is_archive)
            with contextlib.suppress(TransportError):
                page = await remote.commits(remote.note(height, commit_id), PAGE_COMMITS)
                if page and not page[0].is_signed:
                    bodies = max(bodies, page, key=len)
                elif kept := await offload(self._keep, page, commit_id):
                    with contextlib.suppress(TransportError):
                        await self._fetch_averages(remote, kept if self._wants_averages else [])
                    return True
        if await offload(self._keep, bodies, commit_id):
            return True
        logged, body = await offload(self._store.commit_bytes, commit_id), None
        if logged is None and (body := await offload(self._store.lineage.body, commit_id)) is None:
            return False
        own = Stored(key, logged) if logged else unsigned(key, body or b"")
        return bool(await offload(self._keep, [own], commit_id))

    async def _fetch_averages(self, remote: RemoteHistory, page: list[Stored]) -> None:
        for stored in page:
            commit = stored.commit()
            if (chunks := await remote.averages(stored.key, commit.body)) is None:
                return
            await self._transport.offload(check_hashes, commit.body, chunks)
            await self._transport.offload(self._store.history.add, commit, chunks)

    def _keep(self, page: list[Stored], wanted: bytes) -> list[Stored]:
        """Store the commits of a page for as long as they are valid ancestors, and return those."""
        manifest, count = self._manifest, 0
        with contextlib.suppress(PeerMisbehaved):
            for stored in page:
                commit = stored.commit()
                if hash_of(commit.body) != wanted or (count and self._store.history.has(stored.key)):
                    break
                if commit.votes:
                    verify_commit(commit, manifest, manifest.layout, self._signer)
                else:
                    check_body(commit.body, manifest, manifest.layout)
                self._store.history.add(commit)
                wanted, count = commit.body.parent, count + 1
        return page[:count]


class Backfill(GapCloser):
    """Closes the gaps below the head of an archive's peer, with the help of the peers in its directory."""

    def __init__(self, peer: Peer, store: ArchiveStore, warn: Callable[[str], None]) -> None:
        super().__init__(peer.transport, peer.signer, peer.manifest, store, warn, self._known)
        self._peer = peer

    async def turn(self) -> None:
        """Look for new gaps below the head, and try to close those that are due."""
        await self.close_below(self._peer.head)

    def _known(self) -> list[tuple[PeerId, bool]]:
        records = [known.record for known in self._peer.directory.known.values() if known.record is not None]
        peers = [(PeerId(r.peer), r.state == "serving") for r in records if r.head.height and r.state != "leaving"]
        self._transport.random.shuffle(peers)
        return [*[item for item in peers if item[1]][:ASKED], *[item for item in peers if not item[1]][:ASKED]]
