"""The process that downloads and tokenises shards for a node: ``python -m atoll.node.data.worker``.

This work has a process of its own, so that it holds neither the daemon's event loop nor the trainer's interpreter
lock, and so that it can be stopped at any time. It reads one JSON line of :class:`Setup`, then one line for each part
to prepare, and answers each line with a :class:`Reply`. It ends with its parent. A second such process
only fetches the shards of the parts that it is given.
"""

import os
import queue
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.child_process import Parent, report
from atoll.protocol.base.errors import AtollError

from . import hub
from .cache import ShardCache, disk_errors
from .formats.report import Report
from .index import Index
from .indexing import open_index
from .pinned import recipe_of
from .progress import watching_progress
from .schedule import Part
from .shards import ShardReader, ShardTokenizer
from .tokens.tokenizer import load_tokenizer

REPORT_EVERY = 5.0
"""Seconds between two replies that only report progress."""


class Setup(msgspec.Struct):
    data: dict[str, Any]
    """The ``[data]`` table, with this machine's paths."""
    tokenizer: str | None
    """The folder of the tokenizer, or None for bytes."""
    cache: str
    context: int = 0
    is_fetching: bool = False
    """Whether the process only downloads and unpacks, with the index and paths that are in the cache."""


class Reply(msgspec.Struct, omit_defaults=True):
    progress: tuple[int, int] | None = None
    """The bytes read so far and their total. A reply with progress is followed by another reply."""
    error: tuple[str, str] | None = None
    """The name of the error's class, and its message."""
    broken: int = 0
    """The number of rows that were skipped."""
    sequences: int | None = None
    """The number of training sequences, if the part has examples."""
    warnings: list[str] = []
    """What is unused, left out or truncated."""


def main() -> None:
    # Only the tokenizer of transformers is needed, and without torch it loads in a fraction of the time and memory.
    sys.modules["torch"] = None  # type: ignore[assignment]
    os.nice(5)
    requests: queue.SimpleQueue[bytes] = queue.SimpleQueue()
    parent, due = Parent(), time.monotonic() + REPORT_EVERY

    def on_progress(done: int, total: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + REPORT_EVERY
            parent.send(Reply(progress=(done, total)))

    parent.listen(requests.put)
    shards = None
    warnings: list[str] = []
    while True:
        line = requests.get()
        try:
            if shards is None:
                with watching_progress(on_progress):
                    shards = _open(msgspec.json.decode(line, type=Setup), warnings)
                parent.send(Reply(warnings=warnings))
            else:
                parent.send(_prepare(shards, msgspec.json.decode(line, type=Part), warnings))
            warnings.clear()
        except AtollError as error:
            parent.send(Reply(error=report(error)))


def _open(setup: Setup, warnings: list[str]) -> ShardReader:
    config, cache = DataConfig.from_table(setup.data), ShardCache(Path(setup.cache))
    if setup.is_fetching:
        is_local = config.source != "hub" and config.path is not None
        with disk_errors(cache.index):
            index = Index.decode(cache.index.read_bytes())
        return ShardReader(config, index, cache.read_paths() if is_local else None, cache)
    tokenizer = load_tokenizer(folder := Path(setup.tokenizer) if setup.tokenizer else None)
    index, paths = open_index(config, tokenizer, cache.index, context=setup.context or None, warn=warnings.extend)
    cache.set_index(index.encode(), recipe_of(config, folder, setup.context))
    if paths is not None:
        cache.write_paths(paths)
    if not any(cache.shards.iterdir()):
        hub.check_sources(config, index)
    return ShardTokenizer(config, index, paths, cache, tokenizer, setup.context)


def _prepare(shards: ShardReader, part: Part, warnings: list[str]) -> Reply:
    shards.row_report = found = Report()
    if not isinstance(shards, ShardTokenizer):
        return Reply(broken=shards.fetch(part.shard), warnings=found.lines())
    shards.encoder.report = found
    tally = shards.write(part)
    if not tally.has_examples:
        return Reply(broken=tally.broken, warnings=warnings + found.lines())
    lines = warnings + found.lines() + tally.lines(shards.schedule.context)
    return Reply(broken=tally.broken, sequences=tally.sequences, warnings=lines)


if __name__ == "__main__":
    main()
