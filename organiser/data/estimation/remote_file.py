"""Lets the usual readers open a data file on the Hub, and downloads only the blocks that they read."""

import functools
import io
from collections.abc import Callable
from typing import Any

from atoll.node.data.hub import file_url, repository_of
from atoll.node.hub.access import hub_errors, read_url_range
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import DataUnavailable, NetworkError

BLOCK = 1 << 20
"""The bytes that a request asks for."""


class RemoteFile:
    """Stands in for the path of a :class:`.Source`. Reading raises as :func:`atoll.node.data.hub.download` does."""

    def __init__(self, config: DataConfig, name: str, size: int) -> None:
        self._config, self._name, self._size = config, name, size
        self._block = functools.lru_cache(8)(self._download)  # The readers open a file several times.

    def open(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(_Blocks(self._block, self._size))

    def _download(self, start: int) -> bytearray:
        repository = repository_of(self._config).repository
        refusal = NetworkError(
            f"the Hub's mirror does not serve parts of files, from which atoll would choose a tokenizer for "
            f"{repository}; name one with --tokenizer, or choose another mirror with HF_ENDPOINT"
        )
        block = bytearray()
        wanted = range(start, min(start + BLOCK, self._size))
        with hub_errors(repository, "data set", DataUnavailable):
            read_url_range(file_url(self._config, self._name), self._name, wanted, block.extend, refusal)
        return block


class _Blocks(io.RawIOBase):
    def __init__(self, block_at: Callable[[int], bytearray], size: int) -> None:
        self._block_at, self._size = block_at, size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._size:
            return 0
        skipped = self._position % BLOCK
        data = self._block_at(self._position - skipped)[skipped : skipped + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
