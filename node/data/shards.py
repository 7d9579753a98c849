"""Turns shards into token files, and token files into training batches."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray

from atoll.node.models.config import AnyModelConfig, DataConfig
from atoll.protocol.base.errors import DataError

from . import hub
from .cache import ShardCache, disk_errors, write_atomically
from .documents import Chunk, Reader, find_column
from .index import Index
from .packing import NO_LOSS, Packed, pack
from .samples import Batch
from .schedule import Part, Schedule
from .survey import source_of
from .tokenizer import Tokenizer
from .units import permute

VAL_TOKENS, VAL_BYTES = 8192, 65536
"""The default size of the validation set with a pretrained tokenizer and with the byte tokenizer."""


def schedule_of(config: DataConfig, index: Index, model: AnyModelConfig) -> Schedule:
    """Return the schedule of a run."""
    default = VAL_BYTES if model.tokenizer_hash is None else VAL_TOKENS
    return Schedule(index, model.context, model.seed, config.val_tokens or default)


class ShardTokenizer:
    """Writes the token files of a data set into a cache.

    Args:
        config: The run's data.
        index: Its index.
        paths: The local path of each file, or None if the pieces come from the Hub or are put into the cache.
        cache: Where the token files go.
        tokenizer: The run's tokenizer.
    """

    def __init__(
        self, config: DataConfig, index: Index, paths: Sequence[Path] | None, cache: ShardCache, tokenizer: Tokenizer
    ) -> None:
        self._config, self._index, self._paths, self._cache, self._tokenizer = config, index, paths, cache, tokenizer
        self._members = index.members()

    def prepare(self, part: Part) -> int:
        """Write the token file of a part unless it exists, and return the number of broken rows that were skipped."""
        cache, reader = self._cache, Reader()
        if cache.tokens(part).exists():
            return 0
        parts, unpacked = self._index.shards[part.shard].parts, cache.unpacked(part.shard)
        if parts == 1:
            chunks = self._read(part.shard, reader)
        else:
            if not unpacked.exists():
                write_atomically(unpacked, (msgspec.json.encode(c) + b"\n" for c in self._read(part.shard, reader)))
            chunks = _read_part(unpacked, part.number, parts)

        def blocks() -> Iterator[bytes]:
            for tokens in pack(chunks, self._tokenizer):
                reader.broken += not len(tokens)
                yield tokens.tobytes()

        write_atomically(cache.tokens(part), blocks())
        for member in self._members[part.shard]:
            cache.download(member.piece.digest).unlink(missing_ok=True)
        return reader.broken

    def _read(self, shard: int, reader: Reader) -> Iterator[Chunk]:
        for member in self._members[shard]:
            if self._paths is not None:
                source = source_of(member, self._paths[member.number])
            else:
                source = source_of(member, self._cache.download(member.piece.digest), is_extracted=True)
                if self._config.source == "hub" and not source.path.exists():
                    hub.download(self._config, member.file.name, member.piece, source.path)
            column = member.file.column
            yield from reader.read(source, find_column(source, self._config.text_field) if column is None else column)


def _read_part(path: Path, number: int, parts: int) -> Iterator[Chunk]:
    """Yield the chunks whose lines start in the ``number``-th of ``parts`` equal byte ranges of an unpacked shard."""
    size = path.stat().st_size
    start, stop = size * number // parts, size * (number + 1) // parts
    with path.open("rb") as file:
        if start:
            file.seek(start - 1)
            file.readline()
        while file.tell() < stop:
            yield msgspec.json.decode(file.readline(), type=Chunk)


class ShardSamples:
    """Samples that are read from the token files in a cache.

    The index may only estimate the tokens of a part. If a part has more sequences than slots, each epoch continues
    with the sequences that the last one left out. If it has fewer, its tokens are divided among the slots and the
    sequences are padded. In neither case is a token predicted twice in an epoch.

    Args:
        schedule: The order of the data.
        cache: The cache with the token files.
        prepare: Called with a part before it is read, if nothing else fills the cache.
    """

    def __init__(self, schedule: Schedule, cache: ShardCache, prepare: Callable[[Part], object] | None = None) -> None:
        self.schedule, self._cache, self._prepare = schedule, cache, prepare

    def batch(self, units: NDArray[np.int64]) -> Batch:
        schedule, context = self.schedule, self.schedule.context
        packed = np.full((len(units), context + 1), NO_LOSS, np.uint32)
        rows: dict[int, list[tuple[int, int, int]]] = {}
        for row, epoch, position, slot in schedule.locate(units):
            rows.setdefault(position, []).append((row, epoch, slot))
        for position, found in rows.items():
            part, slots = schedule.part(position), int(schedule.slots[position])
            targets = schedule.held_out(part, self._length(part)).start - 1
            if targets < 1:
                continue
            windows = targets // context
            if windows > slots:
                turns = np.array([(epoch * slots + slot) % windows for _, epoch, slot in found], np.int64)
                starts = (permute(turns, windows, schedule.seed, position) * context).tolist()
                ranges = [(start, start + context) for start in starts]
            else:
                ranges = [_slot_range(slot, slots, epoch, targets, context) for _, epoch, slot in found]
            for (row, _, _), (start, stop) in zip(found, ranges, strict=True):
                packed[row, : stop - start + 1] = self._read(part, range(start, stop + 1))
        return _unpack(packed)

    def validation(self) -> list[Batch]:
        context, schedule = self.schedule.context, self.schedule
        held_out = [self._read(part, schedule.held_out(part, self._length(part))) for part in schedule.validation]
        tokens = np.concatenate([np.empty(0, np.uint32), *held_out])
        if not (tokens[1:] < NO_LOSS).any():
            raise DataError("the validation data has no token to score; give more data, or some with --val-data")
        count = (len(tokens) - 1) // context
        windows = tokens[np.arange(count)[:, None] * context + np.arange(context + 1)]
        return [_unpack(rows) for rows in (windows, tokens[count * context :][None]) if len(rows) and rows.shape[1] > 1]

    def _length(self, part: Part) -> int:
        if self._prepare is not None:
            self._prepare(part)
        with disk_errors(path := self._cache.tokens(part)):
            return path.stat().st_size // 4

    def _read(self, part: Part, positions: range) -> Packed:
        with disk_errors(path := self._cache.tokens(part)), path.open("rb", buffering=0) as file:
            file.seek(4 * positions.start)
            return np.frombuffer(file.read(4 * len(positions)), np.uint32)


def _slot_range(slot: int, slots: int, epoch: int, targets: int, context: int) -> tuple[int, int]:
    """Return the first and last token of a slot in a part that has at most as many full sequences as slots."""
    if (spare := targets - slots * context) >= 0:  # Shift the grid in each epoch, so that the rest is used too.
        start = slot * context + epoch * 7919 % (spare + 1)
        return start, start + context
    return slot * targets // slots, (slot + 1) * targets // slots


def _unpack(packed: Packed) -> Batch:
    mask = packed[:, 1:] < NO_LOSS
    return Batch((packed & np.uint32(NO_LOSS - 1)).astype(np.int64), None if mask.all() else mask)
