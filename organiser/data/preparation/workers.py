"""Prepares the examples of large tables on all cores. Each process runs :func:`serve`.

The parent only cuts a file into portions and joins the results in order, so these do not depend on the number of cores.
"""

import contextlib
import os
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any

import msgspec

from atoll.node.data.formats.columns import is_examples
from atoll.node.data.formats.documents import format_of
from atoll.node.data.formats.report import Report
from atoll.node.data.formats.rows import MAX_ROW, arrow_batches, is_json_lines
from atoll.node.data.formats.streams import Source, open_text
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.child_process import HEADER, BlockingChild, exit_text, framed
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.host_limits import pool_threads

from ..selecting.candidates import Prepared
from .pieces import in_threads
from .rows import BLOCK, RowWriter, ValidationRows, batches_of, portion_of

BYTES_PER_PROCESS = 1 << 24
"""So many bytes of examples take about twice as long as the start of a process."""
MAX_PROCESSES = 16
"""Each takes about 200 MB of memory, and their parent cannot read for many more."""


class _Job(msgspec.Struct):
    """A portion of a file, and the arguments of its :class:`.RowWriter`."""

    content: bytes
    original: tuple[str, bytes, str | None]
    """The name, the path and the encoding of the file."""
    column: str
    data: dict[str, Any]
    validation: Sequence[Prepared]
    kept_keys: Sequence[str]


class _Result(msgspec.Struct):
    """The prepared rows of a portion, and the attributes of its :class:`.RowWriter`."""

    block: bytes
    documents: int
    secrets: int
    unusual_keys: set[str]
    broken: int
    report: Report


class Workers(contextlib.ExitStack):
    """The processes for ``size`` bytes of data. They start when there is work for them."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self._count = min(size // BYTES_PER_PROCESS, pool_threads(), MAX_PROCESSES)
        self._idle: list[BlockingChild] = []

    def blocks(self, writer: RowWriter, source: Source, column: str) -> Iterator[bytes]:
        """Do :meth:`.RowWriter.blocks`. Plain text, a CSV file and a JSON array are read in this process."""
        kind = format_of(source.name)
        is_divisible = kind in ("parquet", "arrow") or (kind == "json" and is_json_lines(source))
        if self._count < 2 or not is_examples(column) or not is_divisible or source.path.stat().st_size < BLOCK:
            yield from writer.blocks(source, column)
            return
        original = source.name, os.fsencode(source.path), source.encoding
        settings = writer.config.model_dump(exclude={"path", "val_path"}), writer.copies.files, writer.kept_keys
        jobs = (_Job(content, original, column, *settings) for content in _portions(source))
        for result in in_threads(self._run, jobs, self._count):
            writer.documents += result.documents
            writer.secrets += result.secrets
            writer.unusual_keys |= result.unusual_keys
            writer.reader.broken += result.broken
            writer.reader.report.add(result.report)
            yield result.block

    def _run(self, job: _Job) -> _Result:
        try:
            child = self._idle.pop()
        except IndexError:
            child = BlockingChild(str(__package__))
            self.callback(child.close, 5.0)
        with contextlib.suppress(OSError, msgspec.DecodeError), child.channel.makefile("rb") as replies:
            child.channel.sendall(framed(job))
            result = msgspec.msgpack.decode(_next_frame(replies), type=_Result)
            self._idle.append(child)
            return result
        raise DataError(f"a process that reads the data {exit_text(*child.wait(5.0))}")


def _portions(source: Source) -> Iterator[bytes]:
    """Yield about :data:`.BLOCK` bytes of whole rows at a time, as JSON Lines or as a stream of Arrow."""
    if format_of(source.name) == "json":
        with open_text(source) as file:
            while text := file.read(BLOCK):
                yield (text + file.readline(MAX_ROW)).encode(errors="surrogateescape")
        return
    import pyarrow.ipc

    for batches in batches_of(arrow_batches(source, None), lambda batch: batch.nbytes):
        with pyarrow.ipc.new_stream(sink := pyarrow.BufferOutputStream(), batches[0].schema) as stream:
            stream.write_table(pyarrow.Table.from_batches(batches))
        yield sink.getvalue().to_pybytes()


def _next_frame(stream: IO[bytes]) -> bytes:
    return stream.read(int.from_bytes(stream.read(HEADER), "big"))


def serve() -> None:
    """Answer the parent's jobs until it closes the channel."""
    copies = ValidationRows([])
    with socket.socket(fileno=0) as channel, channel.makefile("rb") as jobs:
        while frame := _next_frame(jobs):
            job = msgspec.msgpack.decode(frame, type=_Job)
            if job.validation != copies.files:
                copies = ValidationRows(job.validation)
            name, path, encoding = job.original
            original = Source(name, Path(os.fsdecode(path)), encoding=encoding)
            writer = RowWriter(DataConfig.model_construct(**job.data), copies, job.kept_keys)
            block = b"".join(writer.blocks(portion_of(original, job.content), job.column))
            reader = writer.reader
            result = _Result(block, writer.documents, writer.secrets, writer.unusual_keys, reader.broken, reader.report)
            channel.sendall(framed(result))
