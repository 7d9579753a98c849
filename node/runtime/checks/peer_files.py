"""Finds out whether a node could get a run's data and model files. Only lists and a model's settings are downloaded."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from atoll.node.data import hub, text
from atoll.node.data.cache import FOLDER, ShardCache
from atoll.node.data.corpus import load
from atoll.node.data.index import Index
from atoll.node.data.indexing import compute_index
from atoll.node.data.pinned import locate_copy, read_pinned
from atoll.node.hub.access import list_files
from atoll.node.models.config import AnyModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.node.models.files import MAX_LISTING, MissingFile, Pin, PinnedFile, listing, looking_in, obtain, stored
from atoll.protocol.base.errors import DataError, NetworkError, StateError
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.sync.data_pieces import hasher_of, locate_pieces, piece_digests
from atoll.protocol.sync.file_list import MAX_LIST, local_paths, parse_index
from atoll.protocol.sync.files import fetch_file, who_serves
from atoll.protocol.wire.transport import PeerId, Transport

from .resources import Finding

SAMPLED = 8
"""The most pieces of the data that the peers are asked about."""
NOT_SHARED = "give your copy with --data PATH, or ask the organiser to use `atoll bootstrap --share-data`"
NO_FILES = "ask the organiser to keep the manifest's .files folder next to the manifest that the server serves"


async def fetch_listing(transport: Transport, peers: Sequence[PeerId], pin: Pin, folder: Path) -> list[PinnedFile]:
    """Download the listing of a part of a model into ``folder`` and the cache. Raises :class:`NetworkError`."""
    try:
        await fetch_file(transport, peers, pin.digest, folder / pin.digest, limit=MAX_LISTING)
    except NetworkError:
        raise NetworkError(f"nobody serves the list of the model's {pin.part} files; {NO_FILES}") from None
    with contextlib.suppress(StateError):  # It stores the listing, and may lack the files.
        await transport.offload(_obtain_in, pin, folder)
    return listing(pin)


async def fetch_configuration(transport: Transport, peers: Sequence[PeerId], pin: Pin, folder: Path) -> None:
    """Get a model's configuration into the cache, from the Hub or through ``folder``. Raises :class:`AtollError`."""
    try:
        await run_in_thread(partial(obtain, pin))
    except MissingFile:
        for file in await fetch_listing(transport, peers, pin, folder):
            await fetch_file(transport, peers, file.sha256, folder / file.sha256, limit=file.size)
        await run_in_thread(partial(_obtain_in, pin, folder))


def _obtain_in(pin: Pin, folder: Path) -> None:
    with looking_in(folder):
        obtain(pin)


async def fetch_data_list(
    transport: Transport, peers: Sequence[PeerId], data: Mapping[str, Any], folder: Path
) -> bytes:
    """Download the list of a ``[data]`` table's files into ``folder``, and return it. Raises :class:`DataError`."""
    target = folder / str(DataConfig.from_table(data).files)
    try:
        await fetch_file(transport, peers, target.name, target, limit=MAX_LIST, hasher=hasher_of(data))
    except NetworkError:
        raise DataError(f"nobody serves the list of the run's data files; {NO_FILES}") from None
    return await run_in_thread(target.read_bytes)


@dataclass(frozen=True)
class FileCheck:
    """Asks a run's peers and the Hub for files. Its methods raise the error with which a node would exit.

    Args:
        transport: An admitted connection to the run.
        peers: The peers that a node would ask.
        state: The node's state folder, which is only read.
        scratch: A folder for downloads.
    """

    transport: Transport
    peers: Sequence[PeerId]
    state: Path
    scratch: Path

    async def model(self, model: AnyModelConfig) -> Finding:
        sources = {await self._part(pin) for pin in model.pins().values()} - {""}
        message = (
            f"its files can be fetched from {' and '.join(sorted(sources))}" if sources else "it needs no download"
        )
        return Finding("model", "ok", message)

    async def _part(self, pin: Pin) -> str:
        """Return where a node gets a part of the model, or "" if it is here."""
        if stored(pin.digest).exists() and all(stored(file.sha256).exists() for file in listing(pin)):
            return ""
        if pin.repository is not None:
            await run_in_thread(partial(list_files, pin.repository, pin.revision))
            if pin.part == "config":  # Anybody may list a gated model, but not download it.
                await run_in_thread(partial(obtain, pin))
            return "the Hugging Face Hub"
        for file in await fetch_listing(self.transport, self.peers, pin, self.scratch):
            if not stored(file.sha256).exists() and not await who_serves(self.transport, self.peers, file.sha256):
                raise NetworkError(f"nobody serves the model's {file.name}; {NO_FILES}")
        if pin.part == "config":  # The need for memory follows from it.
            await fetch_configuration(self.transport, self.peers, pin, self.scratch)
        return "the run's server or nodes"

    async def data(self, data: DataConfig, context: int) -> Finding:
        """Check data that has this machine's paths. A local copy is read completely, as by a node."""
        if data.source == "stdlib":
            await run_in_thread(partial(load, data, context))
            return Finding("data", "ok", "this Python's standard library is the one that the run pins")
        if data.source == "private":
            own = await run_in_thread(partial(compute_index, data))
            return Finding("data", "ok", f"{len(own.index.files):,} of your files can be trained on")
        listed = await self._list(data)
        if data.source == "hub":
            index = Index.decode(listed) if listed else (await run_in_thread(partial(compute_index, data))).index
            await run_in_thread(partial(hub.check_sources, data, index))
            return Finding("data", "ok", "it can be fetched from the Hugging Face Hub")
        if data.is_sharded and listed is not None:
            await run_in_thread(partial(hub.check_sources, data, Index.decode(listed)))
        if data.path is not None:
            return await run_in_thread(partial(_check_copy, data, listed))
        if listed is None:
            raise DataError(f"nobody serves the list of the run's data files; {NOT_SHARED}")
        cache, digests = ShardCache(self.state / FOLDER), piece_digests(data.to_table(), listed)
        for digest in {*digests[:: len(digests) // SAMPLED + 1], digests[-1]}:
            if not cache.download(digest).exists() and not await who_serves(self.transport, self.peers, digest):
                if data.is_sharded and any(cache.shards.glob("*.tokens")):
                    message = "nobody shares it, so the node waits when it has used the shards in its cache"
                    return Finding("data", "warning", message, NOT_SHARED)
                raise DataError(f"the run trains on the organiser's files, and nobody shares them; {NOT_SHARED}")
        return Finding("data", "ok", "the run shares it")

    async def _list(self, data: DataConfig) -> bytes | None:
        if (
            known := await run_in_thread(partial(read_pinned, data, ShardCache(self.state / FOLDER).index))
        ) is not None:
            return known
        with contextlib.suppress(DataError):
            return await fetch_data_list(self.transport, self.peers, data.to_table(), self.scratch)
        return None


def _check_copy(data: DataConfig, listed: bytes | None) -> Finding:
    if listed is not None and data.source == "text":
        locate_pieces(data.to_table(), listed, [Path(str(data.path))])
    elif listed is not None:
        locate_copy(parse_index(listed), local_paths(data.path, data.val_path))
    elif data.source == "files":
        if len(compute_index(data).index.files) != data.count:
            raise DataError(f"the run pins {data.count} files, and your copy has another number; get the organiser's")
        return Finding("data", "warning", "nobody serves the list of files, so only a node can verify yours", NO_FILES)
    elif text.matching_list(data.path, data.files) is None:
        raise DataError(f"{data.path} is not the text that the run pins; get the organiser's copy")
    return Finding("data", "ok", "your copy has the files that the run pins")
