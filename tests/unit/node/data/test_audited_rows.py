"""The rows of a spot check are drawn evenly from a claim, and need few files."""

from collections import Counter

import numpy as np

from atoll.node.data.pinning import sharded_table
from atoll.node.models.data_config import DataConfig
from atoll.node.runtime.auditing.rows import by_part, draw_units
from atoll.protocol.wire.messages import Span

from .inputs import put
from .test_shards import WIDE, samples_of, small_shards  # noqa: F401


def test_a_small_claim_is_drawn_whole():
    drawn = draw_units(None, [Span(50, 2), Span(7, 3)], 40, np.random.default_rng(0))
    assert sorted(drawn) == [7, 8, 9, 50, 51]


def test_rows_of_a_large_data_set_come_from_few_parts_and_each_is_as_likely(tmp_path):
    put(tmp_path / "data", {"train.bin": np.arange(1, 30_001, dtype="<u2").tobytes()})
    samples = samples_of(DataConfig(**sharded_table(tmp_path / "data")), tmp_path / "state", WIDE)
    spans = [Span(100, 300), Span(900, 300)]
    claimed = [unit for span in spans for unit in range(span.start, span.start + span.count)]
    assert len(by_part(samples, claimed)) > 15

    random = np.random.default_rng(0)
    draws = [draw_units(samples, spans, 12, random) for _ in range(500)]
    assert {len(set(units)) for units in draws} == {12}
    assert np.mean([len(by_part(samples, units)) for units in draws]) < 1.5
    counts = Counter(unit for units in draws for unit in units)
    assert set(counts) <= set(claimed)
    by_sixth = np.array([counts[unit] for unit in claimed]).reshape(6, -1).sum(1)
    assert by_sixth.max() < 1.6 * by_sixth.min()
