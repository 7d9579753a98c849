"""Gets the organiser's data from the run's peers, and passes it on to them."""

import asyncio
import contextlib
import math
import os
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from atoll.node.data import text
from atoll.node.data.cache import ShardCache, disk_errors, write_atomically
from atoll.node.data.pinned import read_pinned
from atoll.protocol.base.errors import AtollError, DataUnavailable, NetworkError
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.sync.data_pieces import LOCAL_SOURCES, SharedRange, hasher_of, locate_pieces, piece_digests
from atoll.protocol.sync.file_list import MAX_LIST, parse_index, parse_text_list
from atoll.protocol.sync.files import fetch_file, who_serves
from atoll.protocol.wire.transport import PeerId

from ..session import Session
from .download_progress import DownloadProgress

RETRY_DELAY = 2.0
"""Seconds before a failed download is tried again."""
START_ATTEMPTS = 3
"""How often a starting node asks for the data before it concludes that nobody shares it."""
MAX_TEXT_FILE = 1 << 34
"""Bytes in the largest file of a ``text`` source that is downloaded. Its file list gives no sizes."""
SAMPLE = 16
"""The pieces for which a starting node asks the other nodes, if no bootstrap peer offers the data."""
AVOID = 60.0
"""Seconds for which other nodes are asked first, after the bootstrap peers have failed."""
ASK_EVERY = 120.0
"""Seconds between two questions whether the organiser shares the data of which this node has a copy."""


class SharedData:
    """Downloads data into the cache, from a bootstrap peer or else from any node that has it.

    A node serves only what the organiser gives to every admitted peer: the pieces that it has downloaded from peers,
    and its own copy once a bootstrap peer has offered the same data. Private data and Hub files are never served.
    """

    def __init__(self, session: Session, cache: ShardCache) -> None:
        self._session, self._cache = session, cache
        self._data, self._table = session.data, session.data.to_table()
        self._served: set[str] = set()
        self._avoid_until = -math.inf
        self.progress = DownloadProgress(session.event)

    async def index(self) -> None:
        """Put the pinned index into the cache. A node with its own copy of the data can do without it."""
        data, cache = self._data, self._cache
        if (content := await run_in_thread(partial(read_pinned, data, cache.index))) is None:
            fetch: Callable[..., Awaitable[None]] = self.require if data.path is None else self.get
            try:
                await fetch("the list of data files", str(data.files), MAX_LIST)
            except NetworkError:
                return
            with disk_errors(path := cache.download(str(data.files))):
                content = await run_in_thread(path.read_bytes)
                path.unlink()
        await run_in_thread(partial(cache.set_index, content))
        self._serve([SharedRange(str(data.files), cache.index)])

    async def text(self) -> None:
        """Download a ``text`` source, or only its file list if this node's own copy does not match as it is."""
        data = self._data
        if await run_in_thread(partial(text.matching_list, data.path, data.files)) is not None:
            return
        await self.index()
        if data.path is None:
            for name, digest in parse_text_list(await run_in_thread(self._cache.index.read_bytes)).items():
                await self.require(name, digest, MAX_TEXT_FILE)

    async def has_any(self, digests: Sequence[str]) -> bool:
        """Return whether a peer offers one of a few of these pieces, which shows that the data is shared."""
        transport = self._session.transport
        peers = [*self._session.bootstrap(), *transport.contacts()]
        if await who_serves(transport, peers, digests[0]):
            return True
        others = transport.random.sample(digests, min(len(digests), SAMPLE))
        return any([await who_serves(transport, transport.contacts(), digest, timeout=1.0) for digest in others])

    async def require(self, name: str, digest: str, limit: int) -> None:
        """Download a file that the node cannot start without, or raise :class:`DataUnavailable`."""
        for attempts_left in reversed(range(START_ATTEMPTS)):
            try:
                return await self.get(name, digest, limit)
            except NetworkError as error:
                if not attempts_left:
                    raise DataUnavailable(
                        f"the run {self._session.manifest.name} trains on the organiser's files, you have not given a "
                        f"copy, and nobody shares them ({error}); give your copy with --data PATH, or ask the "
                        "organiser to use `atoll bootstrap --share-data`"
                    ) from None
            await asyncio.sleep(RETRY_DELAY)
        return None

    async def get(self, name: str, digest: str, limit: int, *, is_background: bool = False) -> None:
        """Download a file unless the cache has it, or raise :class:`NetworkError`."""
        if not (target := self._cache.download(digest)).exists():
            fetch = partial(
                fetch_file,
                self._session.transport,
                digest=digest,
                target=target,
                limit=limit,
                hasher=hasher_of(self._table),
                on_progress=partial(self.progress.report, name, is_background=is_background),
            )
            await self._from_anyone(fetch, digest)
        self._serve([SharedRange(digest, target)])

    async def _from_anyone(self, fetch: Callable[[Sequence[PeerId]], Awaitable[None]], digest: str) -> None:
        """Spare the volunteers' uplinks while a bootstrap peer delivers, and do not wait for one that is down."""
        transport, reasons = self._session.transport, []
        bootstrap = self._session.bootstrap()
        nodes = [peer for peer in transport.contacts() if peer not in bootstrap]
        groups = [bootstrap, nodes] if transport.now() >= self._avoid_until else [nodes, bootstrap]
        for peers in groups:
            if holders := await who_serves(transport, peers, digest):
                try:
                    # The quickest holder comes first. The others may have the file too, if it fails or lies.
                    return await fetch([*holders, *(peer for peer in peers if peer not in holders)])
                except NetworkError as error:
                    reasons.append(str(error))
            if peers is bootstrap:
                self._avoid_until = transport.now() + AVOID
        raise NetworkError("; ".join(reasons) or "no server and no node that answers has it")

    async def pass_on(self) -> None:
        """Serve the pieces that are on this machine. With an own copy, this waits until the data is known as shared."""
        data, cache = self._data, self._cache
        if data.source not in LOCAL_SOURCES:
            return
        with contextlib.suppress(AtollError, OSError):  # Other nodes then ask somebody else.
            listing = await run_in_thread(partial(read_pinned, data, cache.index))
            if listing is None and data.source == "text":
                listing = await run_in_thread(partial(text.matching_list, data.path, data.files))
            if listing is None:
                return
            digests = await run_in_thread(partial(piece_digests, self._table, listing))
            if data.path is None:
                held = set(await run_in_thread(partial(os.listdir, cache.shards)))
                self._serve(SharedRange(digest, cache.download(digest)) for digest in held.intersection(digests))
                return
            if not cache.shared.exists():
                # Only a bootstrap peer is believed, because any node could claim to have the data.
                while True:
                    if await who_serves(self._session.transport, self._session.bootstrap(), digests[0]):
                        break
                    await asyncio.sleep(ASK_EVERY)
                await run_in_thread(partial(cache.set_index, listing))
                await run_in_thread(partial(write_atomically, cache.shared, []))
            self._serve(
                [SharedRange(str(data.files), cache.index), *await run_in_thread(partial(self._own_pieces, listing))]
            )

    def _own_pieces(self, listing: bytes) -> list[SharedRange]:
        if self._data.source == "text":
            return locate_pieces(self._table, listing, [Path(str(self._data.path))])
        return [
            SharedRange(piece.digest, path, offset, piece.size)
            for file, path in zip(parse_index(listing), self._cache.read_paths(), strict=True)
            for offset, piece in file.ranges()
        ]

    def _serve(self, pieces: Iterable[SharedRange]) -> None:
        if (files := self._session.files) is not None:
            for piece in pieces:
                files.add(*piece)
                self._served.add(piece.digest)

    def close(self) -> None:
        """Stop serving the data."""
        if (files := self._session.files) is not None:
            for digest in self._served:
                files.discard(digest)
