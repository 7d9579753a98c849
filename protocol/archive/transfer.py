"""Serves an archive's history over ``archive/1``, and reads the history of an archive or a node (docs/spec/archive.md).

The server sends bytes as they are stored, so that a client can tell which commit is damaged.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Annotated, Any

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.averaged_chunk import largest_limit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.checkpoints import blob_span
from atoll.protocol.sync.client import Declined, ask, ask_many
from atoll.protocol.sync.initial_state import fetch_initial
from atoll.protocol.sync.log_reader import commit_limit
from atoll.protocol.sync.messages import (
    MAX_HELD,
    PAGE_BYTES,
    PAGE_COMMITS,
    Bodies,
    Chain,
    Data,
    GetBlob,
    GetChain,
    GetChunk,
    GetHashes,
    GetHeads,
    GetLineage,
    Heads,
    Missing,
    Request,
    Response,
)
from atoll.protocol.sync.messages import PROTOCOL as SYNC
from atoll.protocol.sync.server import StateServer
from atoll.protocol.wire.messages import Body, Commit, Natural, decode, encode, hash_of
from atoll.protocol.wire.transport import PeerId, Transport

from .history import ArchiveStore
from .reader import SHORT, Key, Stored, unsigned

PROTOCOL = "archive/1"
PATIENCE = 20.0
"""Seconds to wait for a byte from the serving peer."""
RETRIES = 30
"""Number of times that a busy peer is asked again, two seconds apart."""
Short = Annotated[bytes, msgspec.Meta(min_length=SHORT, max_length=SHORT)]
Height = Annotated[int, msgspec.Meta(ge=1, lt=10**12)]
_Page = Annotated[list[tuple[tuple[Height, Short], bytes, bool]], msgspec.Meta(max_length=PAGE_COMMITS)]


class GetCommits(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="commits?"):
    """Requests up to ``count`` commits from this one downwards, as :meth:`Reader.walk` yields them."""

    height: Height
    commit: Short
    count: Annotated[int, msgspec.Meta(ge=1, le=PAGE_COMMITS)]


class GetAverage(GetChunk, frozen=True, tag="average?"):
    """Requests an averaged chunk by its place in a commit, because a history has no index of hashes."""

    height: Height
    commit: Short
    index: Natural


class HistoryServer(StateServer):
    """Serves a history with the rate and stream limits of a :class:`StateServer`, which documents the keywords."""

    _REQUESTS = GetHeads | GetCommits | GetAverage | GetHashes | GetBlob

    def __init__(self, transport: Transport, store: ArchiveStore, **settings: Any) -> None:
        super().__init__(transport, store, **settings)
        self._store = store

    async def start(self) -> None:
        await self._transport.serve(PROTOCOL, self.handler)

    def _read(self, request: Request | GetCommits) -> tuple[Response, None]:
        return self._answer_to(request) or Missing(), None

    def _answer_to(self, request: Request | GetCommits) -> Response | None:
        store, history = self._store, self._store.history
        match request:
            case GetHeads():
                best = store.best()
                held = dict.fromkeys([*(kept.head for kept in history.checkpoints.all()), *store.checkpoint_heads()])
                return Heads(best, list(held)[-MAX_HELD:], store.lineage.signed, store.lineage.holds(best.id))
            case GetCommits(height, commit, count):
                page: list[Stored] = []
                size = 0
                for stored in history.reader.walk(Key(height, commit)):
                    page.append(stored)
                    size += len(stored.data)
                    if len(page) == count or size > PAGE_BYTES:
                        break
                return Data(encode(page))
            case GetAverage(chunk_hash, height, commit, index):
                found = history.reader.averages(Key(height, commit), slice(index, index + 1))
                data = found[0] if found else store.chunk(chunk_hash)
                return None if data is None else Data(data)
            case GetHashes(commit) | GetBlob(commit, _):
                for checkpoints in (history.checkpoints, store.checkpoints):
                    if (kept := checkpoints.get(commit)) is None:
                        continue
                    if isinstance(request, GetHashes):
                        return Data(kept.hashes)
                    if request.index < 2 * store.layout.count:
                        with contextlib.suppress(FileNotFoundError):  # The series was just thinned.
                            return Data(checkpoints.blob(kept, request.index))
        return None


class RemoteHistory:
    """The history that one peer serves, unverified. A node serves only its log and its anchor proof.

    Every method raises :class:`TransportError` if the peer fails. :class:`~.verifier.Source` documents them.

    Args:
        transport: The network.
        manifest: The run's manifest.
        peer: The serving peer.
        is_archive: Whether the peer speaks ``archive/1``.
    """

    def __init__(self, transport: Transport, manifest: Manifest, peer: PeerId, *, is_archive: bool) -> None:
        self.peer = peer
        self.is_archive = is_archive
        self._transport = transport
        self._manifest = manifest
        self._protocol = PROTOCOL if is_archive else SYNC
        self._ids: dict[Key, bytes] = {}
        """The whole ids that ``sync/1`` needs, as far as they have been seen."""

    def note(self, height: int, commit_id: bytes) -> Key:
        """Return the key of a commit, and remember its whole id."""
        key = Key.of(height, commit_id)
        self._ids[key] = commit_id
        return key

    async def _available[T](self, work: Callable[[], Awaitable[T]]) -> T | None:
        """Run a request, waiting while the peer is busy. Returns None if the peer does not have the item."""
        for _ in range(RETRIES):
            try:
                return await work()
            except Declined as error:
                if not error.retry:
                    if error.is_missing:
                        return None
                    raise
            await asyncio.sleep(2.0)
        raise TransportError(f"{self.peer} stayed too busy")

    async def _ask[T](self, request: Any, kind: type[T]) -> T | None:
        limit = PAGE_BYTES + commit_limit(self._manifest.layout) + 32 * PAGE_COMMITS
        return await self._available(
            lambda: ask(
                self._transport, self.peer, request, kind, limit=limit, patience=PATIENCE, protocol=self._protocol
            )
        )

    async def _ask_many(self, requests: Sequence[Request], on_data: Callable[[int, bytes], None], limit: int) -> bool:
        async def work() -> bool:
            await ask_many(
                self._transport, self.peer, requests, on_data, limit=limit, patience=PATIENCE, protocol=self._protocol
            )
            return True

        return not requests or bool(await self._available(work))

    async def index(self) -> tuple[Key, list[Key]]:
        heads = await self._ask(GetHeads(), Heads)
        if heads is None:
            raise PeerMisbehaved("no answer to the request for its newest commit", self.peer)
        return self.note(heads.best.height, heads.best.id), [self.note(h.height, h.id) for h in heads.checkpoints]

    async def commits(self, key: Key, count: int) -> list[Stored]:
        if self.is_archive:
            data = await self._ask(GetCommits(key.height, key.short, count), Data)
            page: Any = decode(data.data, _Page, self.peer) if data is not None else []
            return [Stored(Key(*place), encoded, is_signed) for place, encoded, is_signed in page]
        if (commit_id := self._ids.get(key)) is None:
            return []
        # A page of the log ascends, and may end before the commit that was asked for.
        for first in dict.fromkeys((max(key.height - min(count, 32) + 1, 0), key.height)):
            chain = await self._ask(GetChain(commit_id, first), Chain)
            found = [Stored(self._key_of(decode(data, Commit).body), data) for data in (chain.commits if chain else [])]
            if found and found[-1].key == key:
                return found[::-1]
        bodies = await self._ask(GetLineage(commit_id, max(key.height - count, 0)), Bodies)
        return [unsigned(self._key_of(decode(data, Body)), data) for data in (bodies.bodies if bodies else [])]

    def _key_of(self, body: Body) -> Key:
        self.note(body.height - 1, body.parent)
        return self.note(body.height, hash_of(body))

    async def averages(self, key: Key, body: Body) -> list[bytes] | None:
        requests = [
            GetAverage(entry.hash, key.height, key.short, index) if self.is_archive else GetChunk(entry.hash)
            for index, entry in enumerate(body.chunks)
        ]
        manifest, found = self._manifest, dict[int, bytes]()
        wire = manifest.layout.wire(body.fragment, body.roster.rank)
        limit = largest_limit(get_codec(manifest.codec.format), wire, len(body.roster.members), manifest.merging)
        is_whole = await self._ask_many(requests, found.__setitem__, limit)
        return [found[index] for index in range(len(requests))] if is_whole else None

    async def checkpoint(self, key: Key, on_blob: Callable[[int, bytes], None]) -> bool:
        layout = self._manifest.layout
        requests = [GetBlob(self._ids[key], index) for index in range(2 * layout.count)]
        return await self._ask_many(requests, on_blob, max(blob_span(layout, r.index)[1] for r in requests))

    async def initial(self) -> GlobalState | None:
        return await self._available(lambda: fetch_initial(self._transport, self._manifest, self.peer, self._protocol))

    async def damage(self, on_progress: Callable[[int, int], None]) -> list[Any]:
        return []
