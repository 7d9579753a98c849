"""A node's folder of downloaded and tokenised shards. Everything in it but the cursor can be made again."""

import contextlib
import os
import re
import shutil
import tempfile
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from atoll.node.hub.access import cache_home
from atoll.protocol.base.disk import disk_error, replace_file
from atoll.protocol.base.errors import DiskFull
from atoll.protocol.base.filesystem import sync_file
from atoll.protocol.base.private_files import make_private_folder

from .schedule import Part

FOLDER = "data"
"""The name of the cache in a state folder."""
DEFAULT_LIMIT = 4_000_000_000
UNPACKED = 3
"""About how many times larger a shard is when it is unpacked."""
RESERVE = 100_000_000
"""Bytes of the disk that are left free for the rest of the state folder."""
ABANDONED_AFTER = 3600.0
"""Seconds without a write after which a partial file has no writer."""
_WHOLE_NAME = r"[0-9a-f]{40}|[0-9a-f]{64}|\d+\.(?:chunks|jsonl)|\d+-\d+\.tokens"
_SHARD_NAME = re.compile(rf"({_WHOLE_NAME})(?:\.part)?|\.({_WHOLE_NAME})\.\d+\.tmp")
"""The name of a file of the cache, which may be half downloaded or half written. A state folder of 0.9.0 or before
has unpacked shards as ``N.jsonl``."""


def is_shard_name(name: str) -> bool:
    """Return whether a file in ``data/shards`` is the cache's own, and not one of the user."""
    return _SHARD_NAME.fullmatch(name) is not None


class ShardCache:
    """Names the files in the cache and keeps its size bounded.

    Args:
        folder: The folder of the cache.
        limit: The size in bytes above which files that are not needed are deleted.
    """

    def __init__(self, folder: Path, limit: int = DEFAULT_LIMIT) -> None:
        self.folder, self.limit = folder, limit
        self.index = folder / "index"
        """The index of the data set, or the file list of a run with ``source = "text"``."""
        self.cursor = folder / "cursor"
        """The number of sample units that have been taken from private data."""
        self.recipe = folder / "recipe"
        """The settings, apart from the index, with which the token files were made."""
        self.paths = folder / "paths"
        """Where the files of the index were found in this node's own copy, separated by NUL bytes."""
        self.shared = folder / "shared"
        """Exists if a bootstrap peer has offered the data of the index, so that an own copy may be passed on."""
        self.shards = folder / "shards"

    def download(self, digest: str) -> Path:
        """Return the place of a downloaded piece."""
        return self.shards / digest

    def unpacked(self, shard: int) -> Path:
        """Return the place of the documents of a shard that has several parts (:mod:`.unpacked`)."""
        return self.shards / f"{shard}.chunks"

    def tokens(self, part: Part) -> Path:
        """Return the place of the packed tokens of a part."""
        return self.shards / f"{part.shard}-{part.number}.tokens"

    def write_paths(self, paths: Iterable[Path]) -> None:
        """Record the verified path of each file of the index, for other processes of this node."""
        write_atomically(self.paths, [b"\0".join(map(os.fsencode, paths))])

    def read_paths(self) -> list[Path]:
        """Return what :meth:`write_paths` has recorded."""
        with disk_errors(self.paths):
            return [Path(os.fsdecode(path)) for path in self.paths.read_bytes().split(b"\0")]

    def set_index(self, content: bytes, recipe: bytes | None = None) -> None:
        """Store the index, and discard the shards of a different index, or what a different recipe has made of them."""
        if not self.index.exists() or self.index.read_bytes() != content:
            self.clear()
            write_atomically(self.index, [content])
        if recipe is not None and (not self.recipe.exists() or self.recipe.read_bytes() != recipe):
            self._discard_results()
            write_atomically(self.recipe, [recipe])
        with disk_errors(self.shards):
            make_private_folder(self.shards)

    def clear(self) -> None:
        """Discard everything but the cursor."""
        self._discard_shards()
        with disk_errors(self.index):
            for path in (self.shared, self.index, self.recipe, self.paths):
                path.unlink(missing_ok=True)

    def _shard_files(self) -> dict[Path, Path]:
        """Return the cache's own files, each with its path once it is whole.

        With ``--state .``, a user may keep data in ``data/shards`` too.
        """
        names = filter(None, map(_SHARD_NAME.fullmatch, os.listdir(self.shards)))
        return {self.shards / name[0]: self.shards / (name[1] or name[2]) for name in names}

    def _discard_results(self) -> None:
        """Delete the unpacked shards and the token files. Downloads are named by their hashes, so they stay valid."""
        with disk_errors(self.shards):
            for path, whole in self._shard_files().items() if self.shards.is_dir() else ():
                if whole.suffix:
                    path.unlink(missing_ok=True)

    def _discard_shards(self) -> None:
        with contextlib.suppress(OSError):
            for path in self._shard_files():
                with contextlib.suppress(OSError):
                    path.unlink()
            self.shards.rmdir()

    def make_room(self, size: int, keep: Collection[Path] = ()) -> None:
        """Delete the oldest files other than ``keep`` until ``size`` more bytes fit into the limit and on the disk.

        Raises:
            DiskFull: The disk has too little space even then.
        """
        with disk_errors(self.shards):
            make_private_folder(self.shards)
            files = []
            for path, whole in self._shard_files().items():
                with contextlib.suppress(FileNotFoundError):  # Another process has finished or removed it.
                    files.append(((found := path.stat()).st_mtime, found.st_size, path, whole))
            used, free = sum(file[1] for file in files), shutil.disk_usage(self.shards).free - RESERVE
            for _, taken, path, whole in sorted(files):
                if used + size <= self.limit and size <= free:
                    break
                if whole not in keep:
                    path.unlink(missing_ok=True)
                    used, free = used - taken, free + taken
        if size > free:
            raise DiskFull(
                f"the training data needs {(size + RESERVE) / 1e6:,.0f} MB of free space in {self.folder}, and there "
                f"are {(free + RESERVE) / 1e6:,.0f} MB; free some, or choose another disk with --state"
            )


@contextlib.contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Turn an :class:`OSError` about ``path`` into an atoll error."""
    try:
        yield
    except OSError as error:
        setting = "ATOLL_CACHE" if path.is_relative_to(cache_home()) else "--state"
        raise disk_error(path, error, setting) from None


def write_atomically(target: Path, blocks: Iterable[bytes]) -> None:
    """Write a file that appears only when it is complete, even after a power cut. Several processes may write it."""
    with disk_errors(target):
        make_private_folder(target.parent)
        replace_file(target, iter(blocks), durable=True)


def write_unnamed(target: Path, blocks: Iterable[bytes]) -> int:
    """Do :func:`write_atomically` for blocks that take long to make, and return the size of the file.

    It has no name until it is complete, so the system frees it however this process ends.
    """
    with disk_errors(target):
        make_private_folder(target.parent)
        with tempfile.TemporaryFile(dir=target.parent) as file:
            file.writelines(blocks)
            size = file.tell()
            file.flush()
            sync_file(file.fileno())
            try:
                os.link(f"/proc/self/fd/{file.fileno()}", target, follow_symlinks=True)
            except OSError:  # The target exists, or the system cannot name an open file.
                file.seek(0)
                write_atomically(target, iter(lambda: file.read(1 << 20), b""))
    return size


def remove_abandoned(folder: Path) -> None:
    """Delete what interrupted calls of :func:`write_atomically` have left in the subfolders of ``folder``."""
    for path in folder.glob("*/.*.tmp"):
        with contextlib.suppress(OSError):
            is_own = re.fullmatch(r"\.[0-9a-f]{32}-[0-9a-f]{32}\.\d+\.tmp", path.name) is not None
            if is_own and time.time() - path.stat().st_mtime > ABANDONED_AFTER:
                path.unlink()
