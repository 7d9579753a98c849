"""Registers the files that a bootstrap peer serves: those that the manifest pins and, on request, the data."""

import asyncio
import re
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from atoll.protocol.archive.upload import RESERVE, Table, UploadServer
from atoll.protocol.base.errors import AtollError, DataChanged, DataError, UsageError
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.data_pieces import (
    LOCAL_SOURCES,
    SharedRange,
    hasher_of,
    locate_pieces,
    piece_digests,
    read_list,
)
from atoll.protocol.sync.file_list import MAX_LIST, OnProgress
from atoll.protocol.sync.files import FileServer, fetch_file
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transport import PeerId, Transport

from .data_watch import DataWatch
from .options import BootstrapOptions
from .own_address import ADDRESS_FILE

REPORT_EVERY = 5.0
"""Seconds between two lines of progress."""
FILES_FOLDER = "files"
"""The folder in the state folder with the files that came from the owner or from peers, named by their digests."""
RETRY = (5.0, 600.0)
"""The least and the most seconds between two attempts to get a phase's files from other bootstrap peers."""


def missing_files(manifest: Manifest, folder: Path) -> str | None:
    """Return a warning if the manifest pins files that should be in ``folder``, and that folder is missing."""
    has_files = manifest.data.get("source") in ("files", "hub") or "initial_hash" in manifest.model
    if not has_files or folder.is_dir():
        return None
    return (
        f"{folder} is missing, so this server cannot serve the files that the manifest pins; copy the folder from "
        "where the manifest was signed. Until then, nodes need their own copy of local data (`atoll node --data`)"
    )


def unshared_data(manifest: Manifest, has_peers: bool) -> str | None:
    """Return the warning of a peer without ``--share-data``, if the run has data that only such a peer can serve."""
    if manifest.data.get("source") not in LOCAL_SOURCES:
        return None
    unless = ", unless another server shares it" if has_peers else ""
    return (
        f"volunteers cannot get this run's data{unless}: a node without its own copy (`atoll node --data`) waits "
        "for it; add --share-data, followed by the data's path if it has moved since signing"
    )


def shared_data(
    manifest: Manifest, folder: Path | None, paths: Sequence[Path], say: Callable[[str], None]
) -> list[SharedRange]:
    """Find and verify the run's data on this machine. Only bytes that have a pinned hash are ever served.

    Args:
        manifest: The run's manifest.
        folder: The folder of pinned files, which holds the list of data files.
        paths: Where the data is. By default, it is where it was signed.
        say: Prints a line of progress.

    Raises:
        UsageError: The run has no local data to share.
        DataError: The list or a file is missing, or a file differs from the pinned one.
    """
    data = manifest.data
    if (source := data.get("source", "stdlib")) not in LOCAL_SOURCES:
        raise UsageError(f'--share-data serves local files, and this run has source = "{source}"; leave it out')
    return locate_pieces(data, read_list(data, folder or Path()), paths, _progress(say), folder)


class FirstData(NamedTuple):
    """What a starting peer has found of the data of the run's first manifest."""

    shared: Sequence[SharedRange] = ()
    verified_since: int = 0
    """The Unix time in nanoseconds at which the files' check began."""
    changed_file: str | None = None
    """A file that differs from the signed one, because of which nothing is shared."""


def awaits_local_data(first: Manifest) -> bool:
    """Return whether a run begins without local data, and may get some later."""
    return first.data.get("source") not in (*LOCAL_SOURCES, "private")


async def find_first_data(
    options: BootstrapOptions, newest: Manifest, say: Callable[[str], None], *, is_further_server: bool
) -> FirstData:
    """Verify the data to share, unless the run has other data by now. It raises like :func:`shared_data`."""
    run, paths, first = options.run, options.share_data, options.run.manifest
    began = time.time_ns()
    if paths is None or newest.data != first.data or awaits_local_data(first):
        return FirstData()
    try:
        return FirstData(await run_in_thread(lambda: shared_data(first, run.files, paths, say)), began)
    except DataError as error:
        if paths:  # Given paths hold a copy, which is mended by copying again or by correcting the path.
            raise
        if is_further_server:  # The data comes from the other bootstrap peers.
            return FirstData()
        # The owner can give new data only to a live run, so a peer that has served it before starts anyway.
        if isinstance(error, DataChanged) and (run.folder / ADDRESS_FILE).exists():
            return FirstData(changed_file=error.file)
        raise


def _progress(say: Callable[[str], None], doing: str = "checking") -> OnProgress:
    due = time.monotonic() + REPORT_EVERY

    def on_progress(done: int, total: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + REPORT_EVERY
            say(f"{doing} the data to share: {done / total:.0%}")

    return on_progress


class PhaseFiles:
    """Serves the data of a run's phases that the owner uploads, or that comes from other bootstrap peers.

    Args:
        transport: The run's transport.
        server: Serves the files.
        folder: The state folder.
        pinned: The folder of the files that the first manifest pins.
        paths: Where the operator keeps data. If it is empty, data that was not uploaded is looked for where it was
            signed. With None, only the lists of files are served.
        say: Prints a line of progress.
        warn: Tells the organiser that a data file has changed. By default, ``say`` does.
    """

    def __init__(
        self,
        transport: Transport,
        server: FileServer,
        folder: Path,
        pinned: Path | None,
        paths: Sequence[Path] | None,
        say: Callable[[str], None],
        warn: Callable[[str], None] | None = None,
    ) -> None:
        self._transport = transport
        self._server = server
        self._folder = folder / FILES_FOLDER
        self._pinned = pinned
        self._paths = paths
        self._say = say
        self._warn = warn or say
        self._changed_at_start: set[object] = set()
        self.watch = DataWatch(transport, server, self._warn)
        """Serves the data that is in the operator's own files. The caller runs it."""
        self.served: set[object] = set()
        """The ``data.files`` of the tables whose data is served."""

    def report_changed(self, data: Table, file: str) -> None:
        """Note that the data of a table is not served, because a file had changed before this peer started."""
        self._changed_at_start.add(data.get("files"))
        self._warn(
            f"this server serves no data until `atoll run set ADDRESS --data PATH`, because {file} is missing or "
            "differs from the signed file; if you restore it, restart this server"
        )

    def has_changed(self, data: Table) -> bool:
        """Return whether some data of a table is not served because its files have changed."""
        return data.get("files") in self._changed_at_start - self.served or self.watch.has_changed(data)

    def serve_stored(self) -> None:
        """Serve the files that have arrived before."""
        for left in self._folder.glob("*.*.part"):
            if re.fullmatch(r"[0-9a-f]{40,64}\.[0-9a-f]+\.part", left.name):  # An upload was interrupted.
                left.unlink(missing_ok=True)
        self._server.add_folder(self._folder)

    async def start(self, signer: Signer, manifest: Manifest) -> None:
        """Serve the stored files, and accept uploads from the owner of ``manifest``."""
        self.serve_stored()
        await UploadServer(
            self._transport,
            signer,
            manifest,
            self._folder,
            is_sharing=self._paths is not None,
            on_file=self._server.add,
            find=self._keeps,
        ).start()

    async def find(self, data: Table) -> bool:
        """Serve the data of a table that the owner has signed, and return whether all of it is on this machine."""
        if (paths := self._paths) is not None and data.get("files") not in self.served:
            try:
                began = time.time_ns()
                pieces = await run_in_thread(lambda: self._locate(data, paths))
                await self.watch.add(pieces, data, verified_since=began)
            except DataError, OSError:
                return False
            self.served.add(data.get("files"))
        return data.get("files") in self.served and not self.watch.has_changed(data)

    async def _keeps(self, data: Table) -> bool:
        """Do :meth:`find`, and return False unless the data is in the server's own folders or the operator's paths.

        The owner then uploads it. Its originals may be on this machine too, but nobody expects that they must stay.
        """
        try:
            if not await run_in_thread(lambda: self._lacking(data)):
                self.watch.forget(data)
            elif not self._paths and not await run_in_thread(lambda: self._is_pinned(data)):
                return False
        except DataError, OSError:
            return False
        return await self.find(data)

    def _is_pinned(self, data: Table) -> bool:
        """Return whether all the data is among the files of the first manifest."""
        folder = self._folder_of_list(data)
        return folder == self._pinned and all(piece.path.is_relative_to(folder) for piece in self._locate(data, ()))

    def _folder_of_list(self, data: Table) -> Path:
        if self._pinned is not None and (self._pinned / Path(str(data.get("files"))).name).is_file():
            return self._pinned
        return self._folder

    def _list(self, data: Table) -> bytes:
        return read_list(data, self._folder_of_list(data))

    def _lacking(self, data: Table) -> list[str]:
        return [digest for digest in piece_digests(data, self._list(data)) if not (self._folder / digest).is_file()]

    def _locate(self, data: Table, paths: Sequence[Path]) -> list[SharedRange]:
        if not self._lacking(data):
            return []
        return locate_pieces(data, self._list(data), paths, _progress(self._say), self._pinned)

    async def obtain(self, data: Table, peers: Callable[[], Sequence[PeerId]], warn: Callable[[str], None]) -> None:
        """Serve the files of a phase. What this machine lacks is requested from ``peers`` until it has arrived."""
        delays = RetryDelay(*RETRY)
        while data.get("source") in (*LOCAL_SOURCES, "hub"):
            try:
                await self._obtain(data, peers())
                return
            except (AtollError, OSError) as error:
                pause = delays.next()
                if pause == RETRY[0]:
                    warn(
                        f"this server cannot serve the run's current data yet ({error}); repeat `atoll run set "
                        "--data`, or start a server that shares the data"
                    )
            await asyncio.sleep(pause)

    async def _obtain(self, data: Table, peers: Sequence[PeerId]) -> None:
        async def fetch(digest: str, limit: int) -> None:
            target = self._folder / Path(digest).name
            await fetch_file(self._transport, peers, digest, target, limit=limit, hasher=hasher_of(data))
            self._server.add(digest, target)

        try:
            self._list(data)
        except DataError:
            await fetch(str(data.get("files")), MAX_LIST)
        if self._paths is not None and data.get("source") in LOCAL_SOURCES and not await self.find(data):
            lacking, on_progress = self._lacking(data), _progress(self._say, "downloading")
            for done, digest in enumerate(lacking, 1):
                await fetch(digest, shutil.disk_usage(self._folder.parent).free - RESERVE)
                on_progress(done, len(lacking))
            self.served.add(data.get("files"))
            self._say("this server has downloaded the run's data, and shares it")
