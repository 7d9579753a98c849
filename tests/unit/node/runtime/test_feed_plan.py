"""A node whose cache is filled by the files that it mixes still fetches the next one ahead of time."""

from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from atoll.node.data.cache import ShardCache
from atoll.node.data.index import Index, IndexedFile, Shard
from atoll.node.data.mixing.interleaving import Interleaving
from atoll.node.models.data_config import DataConfig
from atoll.node.runtime.fetching.data_feed import DataFeed
from atoll.protocol.sync.file_list import FilePiece

MB = 1_000_000
LARGE_FILES = 100


def feed_of(folder, weights):
    """Return the feed of a source of 100 MB files and one of 2 MB files, which exist only as a list."""
    sizes = [100] * LARGE_FILES + [2] * 900
    files = [IndexedFile(f"{number}.parquet", [FilePiece(size * MB, "0" * 64)]) for number, size in enumerate(sizes)]
    shards = [Shard(1, size * MB // 4, parts=size // 2, source=int(size == 2)) for size in sizes]
    cache = ShardCache(folder)
    cache.set_index(Index(1, files, shards, sources=["large", "small"]).encode())
    session = Mock(
        data=DataConfig(source="files", weights=weights),
        model=SimpleNamespace(context=1024, seed=0, tokenizer_hash=None),
    )
    session.store.seen.height = 0
    feed = DataFeed(session, cache, Mock(), Mock())
    feed._training = SimpleNamespace(per_second=10)
    return feed


@pytest.mark.parametrize("weights", ["70,30", "30,70"])
def test_a_source_of_small_files_does_not_hold_up_the_next_large_one(tmp_path, weights):
    feed = feed_of(tmp_path, weights)
    for unit, soon in pairwise(range(0, 150_000, 1500)):
        feed._spans = [(unit, 20_000)]
        feed._open = feed._schedule.open_shards(unit)
        planned = {part.shard for part in feed._plan(None)}
        _, needed = next(feed._schedule.needs([(soon, 1)]))
        assert {part.shard for part in needed} <= planned | feed._open
        assert sum(feed._sizes[shard] for shard in planned - feed._open) < 400 * MB


@pytest.mark.parametrize(("sizes", "needed"), [([2] * 400, 16), ([100] * 8, 800), ([100] + [2] * 350, 116)])
def test_of_small_shards_only_a_group_is_needed_at_once(sizes, needed):
    megabytes = np.array(sizes)
    assert Interleaving(megabytes * MB, megabytes // 2, 1000 * MB).bytes_at_once(8) == needed * MB
