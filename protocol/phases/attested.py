"""Reads past states from signed commits, so that the peer that serves them need not be trusted."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator

from atoll.protocol.archive.reader import Key, Stored
from atoll.protocol.archive.transfer import RemoteHistory
from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.rules.allotments import cursor_after
from atoll.protocol.rules.commits import verify_commit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import base_at
from atoll.protocol.sync.messages import PAGE_COMMITS
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS, NO_DIGEST, Body, Head, hash_of, head_of
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

PATIENCE = 20.0
"""Seconds for each page of commits that is needed."""
MAX_SECONDS = 600.0


def may_read_commits(manifest: Manifest, peer: str) -> bool:
    """Return whether honest peers serve their commits to this identity. Only an access list prevents that."""
    return manifest.admits(peer) or peer == manifest.owner


def start_of(chain: Manifest) -> Base:
    """Return the state from which a chain starts."""
    return base_at(chain, GENESIS, NO_DIGEST, 0, 0)


def state_after(chain: Manifest, body: Body, digest: bytes) -> Base:
    """Return the state to which a commit leads. Its body gives everything but the digest."""
    return Base(chain.run_id, head_of(body, hash_of(body)), digest, body.tokens, cursor_after(body))


class AttestedStates:
    """The states that one peer's commits of a chain attest. A commit holds the digest of the state before it."""

    def __init__(
        self, transport: Transport, verifier: Signer, chain: Manifest, peer: PeerId, *, is_archive: bool
    ) -> None:
        scoped = chain_transports(transport, chain.whole)[chain.index]
        self.history = RemoteHistory(scoped, chain, peer, is_archive=is_archive)
        self._verifier = verifier
        self._chain = chain

    async def newest(self) -> Base | None:
        """Return the state before a node's last commit, or None if the node does not prove one."""
        tip = await self._tip()
        if tip is None:
            return None
        return await self._below(tip, tip.height - 1) if tip.height else start_of(self._chain)

    async def at(self, height: int) -> Base | None:
        """Return the state at a height below a node's last commit, or None if the node does not prove it."""
        tip = await self._tip()
        return None if tip is None else await self._below(tip, height)

    async def below(self, tip: Head, height: int) -> Base | None:
        """Return the state at a height below a commit, or None if the peer does not prove it."""
        return await self._below(self.history.note(tip.height, tip.id), height)

    async def at_step(self, tip: Head, outer_step: int) -> Base | None:
        """Return the last state up to an outer step below a commit, or None if the peer does not prove it."""
        child: Body | None = None
        with contextlib.suppress(TransportError, TimeoutError):
            async with asyncio.timeout(MAX_SECONDS), contextlib.aclosing(self.ancestors(tip)) as ancestors:
                async for body in ancestors:
                    if body.outer_step <= outer_step:
                        return None if child is None else state_after(self._chain, body, child.state)
                    child = body
                return start_of(self._chain)
        return None

    async def last_body(self) -> Body | None:
        """Return the body of the peer's last commit, or None if it says that it has none.

        Raises:
            TransportError: The peer does not supply a commit that verifies.
        """
        try:
            async with asyncio.timeout(2 * PATIENCE):
                tip, _ = await self.history.index()
                if not tip.height:
                    return None
                commit = (await self._descend(tip, tip.height)).commit()
        except TimeoutError:
            raise TransportError(f"{self.history.peer} did not send its last commit in time") from None
        verify_commit(commit, self._chain, self._chain.layout, self._verifier)
        return commit.body

    async def ancestors(self, tip: Head) -> AsyncGenerator[Body]:
        """Yield the bodies from a signed commit down to the chain's first. Raises :class:`TransportError`."""
        key, wanted, count = self.history.note(tip.height, tip.id), tip.id, 2
        while True:
            page = await self.history.commits(key, min(count, key.height)) if key.height else []
            if not page:
                raise TransportError(f"{self.history.peer} lacks the commit at height {key.height}")
            for stored in page:
                commit = stored.commit()
                if hash_of(commit.body) != wanted:
                    raise PeerMisbehaved("a commit that is not the parent of the next")
                if wanted == tip.id:
                    verify_commit(commit, self._chain, self._chain.layout, self._verifier)
                yield commit.body
                if commit.body.height <= 1:
                    return
                key, wanted = Key.before(commit.body), commit.body.parent
            count = min(2 * count, PAGE_COMMITS)

    async def _tip(self) -> Key | None:
        with contextlib.suppress(TransportError, TimeoutError):
            async with asyncio.timeout(PATIENCE):
                tip, _ = await self.history.index()
                return tip
        return None

    async def _below(self, tip: Key, height: int) -> Base | None:
        if not 0 <= height < tip.height:
            return None
        seconds = min(PATIENCE * (1 + (tip.height - height) / PAGE_COMMITS), MAX_SECONDS)
        with contextlib.suppress(TransportError, TimeoutError):
            async with asyncio.timeout(seconds):
                return await self._read(tip, height)
        return None

    async def _read(self, tip: Key, height: int) -> Base:
        chain = self._chain
        child = (await self._descend(tip, height + 1)).commit()
        verify_commit(child, chain, chain.layout, self._verifier)
        if child.body.height == 1:
            return start_of(chain)
        body = (await self._descend(Key.before(child.body), height)).commit().body
        if hash_of(body) != child.body.parent:
            raise PeerMisbehaved("a commit that is not the parent of the next")
        return state_after(chain, body, child.body.state)

    async def _descend(self, key: Key, height: int) -> Stored:
        """Return the commit at a height, following the parents from ``key``."""
        while key.height >= height:
            page = await self.history.commits(key, min(key.height - height + 1, PAGE_COMMITS))
            if not page:
                break
            body = page[-1].commit().body
            if body.height == height:
                return page[-1]
            if body.height > key.height:
                break
            key = Key.before(body)
        raise TransportError(f"{self.history.peer} lacks the commit at height {height}")
