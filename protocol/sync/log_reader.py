"""Fetches a serving peer's commit log and its proof of descent from an anchor, and verifies both.

Every commit must be signed by a majority of its roster and follow from its parent. Time and size limits keep a peer
from stalling the reader.
"""

import asyncio
from collections.abc import Sequence

from atoll.protocol.base.errors import PeerMisbehaved, PeerSlow
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.allotments import cursor_before
from atoll.protocol.rules.commits import check_body, check_child, parent_of, position_of, rank_before, verify_commit
from atoll.protocol.rules.counting.work import credited
from atoll.protocol.rules.group_share import groups_before
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position
from atoll.protocol.storage.anchor_proofs import MAX_LINEAGE, MAX_LINEAGE_BYTES
from atoll.protocol.wire.anchor import Anchor
from atoll.protocol.wire.cursor import MAX_CURSOR_BYTES
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import MAX_MEMBERS, NO_DIGEST, Body, Commit, Head, decode, encode, hash_of, head_of
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from .client import SLOWEST, Declined, expect, receive_response, send_request
from .messages import PAGE_BYTES, PAGE_COMMITS, PROTOCOL, Bodies, Chain, GetChain, GetLineage
from .plan import Step

MAX_LOG = 1 << 14
"""Maximum number of commits that one serving peer can make us verify."""
WAY = 20
"""Time limit for a peer's whole log, in multiples of the request timeout. The time for one response is added."""
LINEAGE_RATE = 256e3
"""Minimum rate in bytes per second for an anchor proof, which can be 64 MiB. Below it, another peer is asked."""
HASH_BYTES = 32


class LogReader:
    """Reads the logs of serving peers for one chain. ``patience`` is always the seconds to wait for a byte."""

    def __init__(self, transport: Transport, manifest: Manifest, layout: ChunkLayout, signer: Signer) -> None:
        self._transport = transport
        self._manifest = manifest
        self._layout = layout
        self._signer = signer
        self._commit_limit = commit_limit(layout)

    async def commits(self, peer: PeerId, head: Head, first: int, patience: float) -> list[Step]:
        """Fetch and verify the commits up to ``head``, from height ``first`` or as low as the peer's log reaches."""
        limit = PAGE_BYTES + self._commit_limit + 4096
        longest = WAY * patience + limit / SLOWEST
        stream = await self._transport.open(peer, PROTOCOL, timeout=patience)
        try:
            async with asyncio.timeout(longest):
                return await self._pages(stream, head, first, limit, patience)
        except TimeoutError:
            raise PeerSlow(f"{peer} did not send its commits within {longest:.0f} s") from None
        finally:
            await stream.close()

    async def _pages(self, stream: Stream, head: Head, first: int, limit: int, patience: float) -> list[Step]:
        """Fetch the commits for :meth:`commits` over an open stream, with at most ``limit`` bytes per response."""
        peer = stream.peer
        steps: list[Step] = []
        while not steps or steps[-1].position.head.id != head.id:
            after = first if not steps else steps[-1].position.head.height + 1
            if len(steps) > MAX_LOG or after > head.height:
                raise PeerMisbehaved(f"a log of {len(steps)} commits that does not end where it claims", peer)
            await send_request(stream, GetChain(head.id, after), patience)
            page = expect(await receive_response(self._transport, stream, limit, patience), Chain, peer)
            if not page.commits:
                raise PeerMisbehaved("an empty page of commits", peer)
            if steps and decode(page.commits[0], Commit, peer).body.height > after:
                raise PeerSlow(f"{peer} pruned the next commits from its log during the transfer")
            steps += await self._transport.offload(self._verify, page.commits, steps[-1:], peer)
            reached = steps[-1].position.head
            if reached.height > head.height:
                raise PeerMisbehaved("a log that goes past the commit it claims", peer)
            # A short page means that the peer's next commit is damaged. Accepting short pages would let it stall us for
            # days.
            if reached.id != head.id and len(page.commits) < PAGE_COMMITS and sum(map(len, page.commits)) <= PAGE_BYTES:
                raise PeerSlow(f"{peer} has its log up to round {reached.round} only, and claims round {head.round}")
        if steps[-1].position.head != head:
            raise PeerMisbehaved("a summary that does not match its commit", peer)
        return steps

    def _verify(self, commits: Sequence[bytes], before: Sequence[Step], peer: PeerId) -> list[Step]:
        parent = before[0].position if before else None
        steps = []
        try:
            for data in commits:
                commit = decode(data, Commit, peer)
                if encode(commit) != data:
                    raise PeerMisbehaved("a commit that is not in its canonical form", peer)
                commit_id = verify_commit(commit, self._manifest, self._layout, self._signer)
                parent = parent or position_before(commit.body, self._manifest, self._layout)
                check_child(commit.body, parent, self._manifest, self._layout)
                parent = position_of(commit.body, commit_id)
                steps.append(Step(commit, parent))
        except PeerMisbehaved as error:
            # Blame the serving peer, whoever made the invalid commit, because it forwarded it unchecked.
            raise PeerMisbehaved(f"a log with {error}", peer) from None
        return steps

    async def lineage(self, peer: PeerId, head: Head, anchor: Anchor, patience: float) -> list[bytes] | None:
        """Fetch the bodies from ``head`` down to the anchor, newest first.

        Each body must be valid and must match, in every field, the parent head that its child describes, down to the
        anchored commit as the owner signed it. The chain weight between the two therefore cannot be forged.

        Returns:
            The bodies, or None if the peer cannot prove that ``head`` descends from the anchor.

        Raises:
            PeerMisbehaved: The peer sent other bodies than those requested.
        """
        limit = PAGE_BYTES + self._commit_limit + 4096
        stream = await self._transport.open(peer, PROTOCOL, timeout=patience)
        try:
            async with asyncio.timeout(WAY * patience + limit / SLOWEST) as end:
                return await self._bodies(stream, head, anchor, limit, patience, end)
        except Declined:
            return None
        except TimeoutError:
            raise PeerSlow(f"{peer} takes too long to prove that its chain contains the anchor", peer) from None
        finally:
            await stream.close()

    async def _bodies(
        self, stream: Stream, wanted: Head, anchor: Anchor, limit: int, patience: float, end: asyncio.Timeout
    ) -> list[bytes] | None:
        """Fetch the bodies for :meth:`lineage` over an open stream, with at most ``limit`` bytes per response.

        Each page extends the timeout ``end`` by its transfer time at :data:`LINEAGE_RATE`.
        """
        peer, size = stream.peer, 0
        bodies: list[bytes] = []
        while wanted.height > anchor.head.height:
            if size > MAX_LINEAGE_BYTES or len(bodies) > MAX_LINEAGE:
                return None
            await send_request(stream, GetLineage(wanted.id, anchor.head.height), patience)
            page = expect(await receive_response(self._transport, stream, limit, patience), Bodies, peer)
            before = size
            for data in page.bodies:
                if wanted.height <= anchor.head.height:
                    raise PeerMisbehaved("bodies below what was asked for", peer)
                wanted = await self._transport.offload(self._base_in, data, wanted, peer)
                size += len(data)
            bodies += page.bodies
            # A short page means that the peer has no more. Accepting short pages would let it stall us for days.
            if wanted.height > anchor.head.height and len(page.bodies) < PAGE_COMMITS and size - before <= PAGE_BYTES:
                return None
            end.reschedule((end.when() or 0.0) + (size - before) / LINEAGE_RATE)
        return bodies if wanted == anchor.head else None

    def _base_in(self, data: bytes, wanted: Head, peer: PeerId) -> Head:
        """Return a body's parent head. Raises :class:`PeerMisbehaved` if the body is invalid or not ``wanted``."""
        body = decode(data, Body, peer)
        if encode(body) != data or head_of(body, hash_of(body)) != wanted:
            raise PeerMisbehaved("a body that is not the one asked for", peer)
        try:
            check_body(body, self._manifest, self._layout)
        except PeerMisbehaved as error:
            raise PeerMisbehaved(f"a lineage with {error}", peer) from None
        return parent_of(body, self._manifest, self._layout)


def commit_limit(layout: ChunkLayout) -> int:
    """Return the maximum size in bytes of an encoded commit."""
    # Besides its fixed fields, a commit lists every member, and the hash and contributors of every chunk.
    return layout.count * (HASH_BYTES + MAX_MEMBERS // 8 + 8) + MAX_MEMBERS * 512 + 2 * MAX_CURSOR_BYTES + 4096


def position_before(body: Body, manifest: Manifest, layout: ChunkLayout) -> Position:
    """Derive the chain's position before a commit from its body alone.

    Raises:
        PeerMisbehaved: No valid position could precede the body.
    """
    if body.parent == NO_DIGEST:
        if body.state != bytes.fromhex(manifest.state.theta0):
            raise PeerMisbehaved("a first commit whose initial state differs from the manifest's")
        return manifest.start
    cursor = cursor_before(body)
    tokens = body.tokens - sum(credited(body, manifest))
    if tokens < 0:
        raise PeerMisbehaved("a body whose tokens are less than its own share")
    rank = rank_before(body.roster, manifest)
    return Position(parent_of(body, manifest, layout), cursor, tokens, rank, groups_before(body))
