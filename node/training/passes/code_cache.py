"""Keeps torch's compiled code in a folder of atoll's own, and removes what is damaged before torch reads it.

torch neither syncs nor checks these files. After a power cut, it would fail on an empty one at every start, and a
truncated library can crash the process. So atoll lists the files with their hashes, and torch rebuilds what is removed.
"""

import atexit
import contextlib
import fcntl
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import filelock
import msgspec

from atoll.protocol.base.digest import blake3_digest
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import StateError
from atoll.protocol.base.state_folder import state_home

CACHE_VARIABLE = "TORCHINDUCTOR_CACHE_DIR"
SUBFOLDER = "atoll-code"
"""atoll's part of a folder that the user has chosen, and that other programs may use too."""
HASHES_FILE = "hashes.json"
_KEY = re.compile(r"[\w-]{40}")
"""torch and Triton name each file, or its folder, by a hash."""

_opened: dict[str, CodeCache] = {}


class CodeCache:
    """A folder of compiled code, which several processes may use at once. Raises :class:`OSError`."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self._opened_at = time.time()
        self._in_use = (folder / "in-use.lock").open("a+b")
        # Only a process that is alone repairs, because it cannot tell an unfinished file of another from a damaged one.
        with contextlib.suppress(OSError):
            fcntl.flock(self._in_use, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._repair()
        with contextlib.suppress(OSError):  # Some drives have no locks. filelock has no shared flock.
            fcntl.flock(self._in_use, fcntl.LOCK_SH)

    def close(self) -> None:
        """Let the next process repair the folder."""
        self._in_use.close()

    def record(self) -> None:
        """Store the hashes of the new files. If that fails, the next start compiles them again."""
        with contextlib.suppress(OSError), filelock.FileLock(self._folder / "hashes.lock", fallback_to_soft=False):
            hashes = self._recorded()
            for name, file in self._files():
                with contextlib.suppress(FileNotFoundError):  # Another process has renamed its temporary file.
                    if name not in hashes or file.stat().st_mtime >= self._opened_at:
                        hashes[name] = _hash_of(file)
            self._save(hashes)

    def _repair(self) -> None:
        recorded = self._recorded()
        files = dict(self._files())
        intact = {name for name in recorded.keys() & files.keys() if _hash_of(files[name]) == recorded[name]}
        # The files of one folder belong together. Triton fails on a kernel of which only some are left.
        damaged_folders = {os.path.dirname(name) for name in recorded.keys() - intact}
        kept = {name: recorded[name] for name in intact if os.path.dirname(name) not in damaged_folders}
        for name in files.keys() - kept.keys():
            files[name].unlink()
        if kept != recorded:
            self._save(kept)

    def _files(self) -> Iterator[tuple[str, Path]]:
        """Yield the files that the compiler has written, with their names relative to the folder."""
        for file in self._folder.rglob("*"):
            name = str(file.relative_to(self._folder))
            if _KEY.search(name) and file.suffix not in (".lock", ".tmp") and file.is_file():
                yield name, file

    def _recorded(self) -> dict[str, str]:
        try:
            return msgspec.json.decode((self._folder / HASHES_FILE).read_bytes(), type=dict[str, str])
        except OSError, ValueError, msgspec.DecodeError:
            return {}

    def _save(self, hashes: dict[str, str]) -> None:
        replace_file(self._folder / HASHES_FILE, msgspec.json.encode(hashes))


def keep_compiled_code() -> None:
    """Give torch a checked cache. It is outside the temporary folder, which a reboot empties, if that is possible."""
    for folder in _possible_folders():
        with contextlib.suppress(OSError):
            if str(folder) not in _opened:
                _opened[str(folder)] = CodeCache(folder)
                atexit.register(_opened[str(folder)].close)
            os.environ[CACHE_VARIABLE] = str(folder)
            return


def record_compiled_code() -> None:
    """Keep what has been compiled since :func:`keep_compiled_code` for later processes."""
    cache = _opened.get(os.environ.get(CACHE_VARIABLE, ""))
    if cache is not None:
        cache.record()


def _possible_folders() -> Iterator[Path]:
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    default = Path(default_cache_dir())
    chosen = Path(os.environ.get(CACHE_VARIABLE) or default).absolute()  # Importing the compiler sets the default.
    with contextlib.suppress(StateError):
        own = state_home().absolute() / "compiled" / "code"
        if chosen in (default, own):
            yield own
    yield chosen if chosen.name == SUBFOLDER else chosen / SUBFOLDER


def _hash_of(file: Path) -> str:
    return blake3_digest(file.read_bytes()).hex()
