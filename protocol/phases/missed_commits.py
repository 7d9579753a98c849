"""Fetches the commits that a peer has missed in a chain that has ended, from nodes and archives.

A transition names its base commit by hash, and each commit names its parent and its averages likewise. No source
therefore has to be trusted.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence

from atoll.protocol.archive.reader import Key, Stored
from atoll.protocol.archive.transfer import RemoteHistory
from atoll.protocol.archive.verifier import check_hashes
from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.rules.commits import parent_of, verify_commit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.store import Store
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Body, Commit, Head, hash_of
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .gossip import PhaseGossip
from .polling import poll

PAGE = 16
"""The most commits in one request. The search often ends early, because their averages exceed a state."""


class MissedCommits:
    """The commits of one chain that lie between what this peer holds and a base.

    Args:
        gossip: Gives the bootstrap peers and the events.
        signer: Verifies the commits.
        transport: The chain's transport.
        chain: The chain that contains the base.
        base: The state to reach.
    """

    def __init__(self, gossip: PhaseGossip, signer: Signer, transport: Transport, chain: Manifest, base: Base) -> None:
        self.chain = chain
        self.base = base
        self.lowest = base.head
        """The head before the commits that were found."""
        self.size = 0
        """The estimated bytes of those commits and their averages."""
        self._gossip = gossip
        self._signer = signer
        self._transport = transport
        self._fetcher = Fetcher(transport, chain, chain.layout, signer, report=gossip.events.refuse)
        self._commits: list[Commit] = []
        self._sources: list[RemoteHistory] = []

    async def find(self, peers: Sequence[PeerId], held: Mapping[bytes, Head], limit: int) -> bool:
        """Read the commits down to a ``held`` head or the chain's start. Return whether that took under ``limit``."""
        if self._reaches(held):
            return True
        silence = self.chain.round.silence
        asked = [RemoteHistory(self._transport, self.chain, peer, is_archive=False) for peer in peers]
        asked += [RemoteHistory(self._transport, self.chain, peer, is_archive=True) for peer in self._gossip.bootstrap]
        self._sources = list(await poll(asked, self._base_commit, silence, limit=silence / 2))
        for source in self._sources:
            with contextlib.suppress(TransportError, TimeoutError):
                while self.size < limit and not self._reaches(held):
                    async with asyncio.timeout(2 * silence):
                        page = await self._next_page(source, held)
                    await self._transport.offload(self._take, page, held)
        return self.size < limit and self._reaches(held)

    def _reaches(self, held: Mapping[bytes, Head]) -> bool:
        return self.lowest.id in held or not self.lowest.height

    async def _base_commit(self, source: RemoteHistory) -> Stored | None:
        head = self.base.head
        page = await source.commits(source.note(head.height, head.id), 1)
        return page[0] if page and page[0].is_signed and hash_of(page[0].commit().body) == head.id else None

    async def _next_page(self, source: RemoteHistory, held: Mapping[bytes, Head]) -> list[Stored]:
        height = self.lowest.height
        own = max((head.height for head in held.values() if head.height < height), default=0)
        page = await source.commits(source.note(height, self.lowest.id), min(height - own, PAGE))
        if not page:
            raise TransportError(f"{source.peer} does not have the commit of round {self.lowest.round}")
        return page

    def _take(self, page: Sequence[Stored], held: Mapping[bytes, Head]) -> None:
        chain = self.chain
        for stored in page:
            commit = stored.commit()
            if verify_commit(commit, chain, chain.layout, self._signer) != self.lowest.id:
                raise PeerMisbehaved("a commit that does not lead to the base")
            self.lowest = parent_of(commit.body, chain, chain.layout)
            self.size += len(stored.data) + self._fetcher.averages_size([commit.body])
            self._commits.append(commit)
            if self._reaches(held):
                return

    async def fetch_into(self, store: Store, on_commit: Callable[[int], None]) -> None:
        """Log the commits with their averages, oldest first. ``on_commit`` is given the bytes of each.

        Raises:
            TransportError: No source delivers the averages of a commit. The earlier ones stay in the store.
        """
        for commit in reversed(self._commits):
            chunks = await self._averages(commit.body, store)
            await self._transport.offload_writing(store.append, commit, chunks)
            on_commit(sum(map(len, chunks)))

    async def _averages(self, body: Body, store: Store) -> list[bytes]:
        with contextlib.suppress(TransportError):
            nodes = [source.peer for source in self._sources if not source.is_archive]
            return await self._fetcher.chunks(body, nodes, store.chunk)
        for archive in (source for source in self._sources if source.is_archive):
            with contextlib.suppress(TransportError):
                chunks = await archive.averages(Key.of(body.height, hash_of(body)), body)
                if chunks is not None:
                    await self._transport.offload(check_hashes, body, chunks)
                    return chunks
        raise TransportError(f"no peer sends the averages of round {body.round}")
