"""Which rows and controls an audit draws."""

from collections import Counter

import numpy as np
import pytest

from atoll.node.data.cache import ShardCache
from atoll.node.data.indexing import open_index
from atoll.node.data.shards import ShardSamples, ShardTokenizer, schedule_for
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.data_config import DataConfig
from atoll.node.runtime.auditing.rows import by_part, draw_rows, read_rows
from atoll.organiser.data.pinning import sharded_table
from atoll.protocol.wire.messages import Span

CONTEXT = 8
ALPHABETS = {"digits": "0123456789", "letters": "abcdefghij"}


@pytest.fixture(params=[None, "1,1"], ids=["one source", "a mixture"])
def samples(request, tmp_path, monkeypatch):
    return samples_of(tmp_path, monkeypatch, request.param)


def samples_of(tmp_path, monkeypatch, weights, lines=(1200, 1200)):
    """By default, two files of 30 shards, each with 250 rows. A row's characters tell its file."""
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", 2000)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    random = np.random.default_rng(0)
    files = [tmp_path / f"{name}.txt" for name in ALPHABETS]
    for file, alphabet, count in zip(files, ALPHABETS.values(), lines, strict=True):
        file.write_text("".join("".join(random.choice(list(alphabet), 49)) + "\n" for _ in range(count)))
    fields = {"val_tokens": 64, "weights": weights}
    config = DataConfig(**sharded_table(files) | fields)
    index, paths = open_index(config, ByteTokenizer(), context=CONTEXT)
    cache = ShardCache(tmp_path / "state")
    cache.set_index(index.encode())
    prepare = ShardTokenizer(config, index, paths, cache, ByteTokenizer(), CONTEXT).prepare
    return ShardSamples(schedule_for(config, index, CONTEXT, is_bytes=True), cache, prepare)


def texts_of(samples, rows):
    batches = [read_rows(samples, some) for some in by_part(samples, rows).values()]
    return [row.tobytes() for batch in batches for row in batch.tokens]


def claimed_texts(samples, spans):
    units = np.concatenate([np.arange(span.start, span.start + span.count) for span in spans])
    return [row.tobytes() for row in samples.batch(units).tokens]


def files_of(texts):
    return {any(letter.encode() in text for letter in ALPHABETS["letters"]) for text in texts}


def test_a_small_claim_is_drawn_whole_and_still_gets_all_its_controls():
    rows, controls = draw_rows(None, [Span(50, 2), Span(7, 3)], 40, np.random.default_rng(0))
    assert sorted(row.unit for row in rows) == [7, 8, 9, 50, 51]
    assert len({row.unit for row in controls if row.unit > 51}) == 40


@pytest.mark.slow
def test_controls_come_from_the_same_part_and_after_the_claim(samples):
    spans = [Span(100, 400)]
    used = set(claimed_texts(samples, [Span(0, 500)]))
    for seed in range(20):
        rows, controls = draw_rows(samples, spans, 12, np.random.default_rng(seed))
        assert (len(rows), len(controls)) == (12, 12)
        assert by_part(samples, controls).keys() == by_part(samples, rows).keys()
        assert set(texts_of(samples, rows)) <= set(claimed_texts(samples, spans))
        assert not used.intersection(texts_of(samples, controls))


@pytest.mark.slow_after(1)
def test_a_round_that_uses_up_its_parts_gets_controls_from_further_on_in_the_file(samples, monkeypatch):
    """This is the case at the guide's sizes."""
    monkeypatch.setattr("atoll.node.runtime.auditing.rows.FEW_ROUNDS", 1)  # These files are far smaller.
    spans = [Span(0, 4000)]
    # The padded last row of a part can have a single character, and so equal another by chance.
    used = {text for text in claimed_texts(samples, spans) if not text.endswith(bytes(8))}
    draws = [draw_rows(samples, spans, 12, np.random.default_rng(seed)) for seed in range(20)]
    assert not [text for drawn in draws for text in texts_of(samples, drawn.controls) if text in used]
    elsewhere = [drawn for drawn in draws if by_part(samples, drawn.controls).keys() - by_part(samples, drawn.rows)]
    assert len(elsewhere) >= 15
    is_alike = [files_of(texts_of(samples, rows)) == files_of(texts_of(samples, controls)) for rows, controls in draws]
    assert sum(is_alike) >= 17  # One part of the 60 ends its file, and its neighbour begins the next.


@pytest.mark.slow
def test_a_small_source_that_repeats_in_every_round_gives_no_controls(tmp_path, monkeypatch):
    """They would be rows that the member has trained on, so its own could not stand out."""
    samples = samples_of(tmp_path, monkeypatch, "1,1", lines=(1200, 20))
    draws = [draw_rows(samples, [Span(100, 400)], 12, np.random.default_rng(seed)) for seed in range(20)]
    assert {(drawn.rows[0].source, len(drawn.controls)) for drawn in draws} == {(0, 12), (1, 0)}


@pytest.mark.slow
def test_rows_come_from_few_parts_and_each_is_as_likely(samples):
    spans = [Span(100, 300), Span(4900, 300)]
    random = np.random.default_rng(0)
    draws = [draw_rows(samples, spans, 12, random).rows for _ in range(300)]
    assert {len(set(rows)) for rows in draws} == {12}
    assert np.mean([len(by_part(samples, rows)) for rows in draws]) < 1.5
    counts = Counter(text for rows in draws for text in texts_of(samples, rows))
    by_sixth = np.array([counts[text] for text in claimed_texts(samples, spans)]).reshape(6, -1).sum(1)
    assert by_sixth.max() < 1.6 * by_sixth.min()
