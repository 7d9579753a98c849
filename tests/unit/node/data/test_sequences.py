"""Whole examples in sequences: each once in an epoch, never cut or mixed with validation, and with little padding."""

import gzip
import json
import random
from collections import Counter

import msgspec
import numpy as np
import pytest

from atoll.node.data import worker
from atoll.node.data.cache import ShardCache
from atoll.node.data.indexing import open_index
from atoll.node.data.pinned import recipe_of
from atoll.node.data.schedule import Part, Schedule
from atoll.node.data.sequences import Layout, Sequences, Tally, token_file
from atoll.node.data.shards import ShardSamples, ShardTokenizer
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.pinning import pin_sharded, sharded_table, survey_of
from atoll.protocol.base.errors import DataError
from tests.support.mock_hub import NAME

from .data_hub import hub  # noqa: F401
from .inputs import jsonl, put

BYTES, CONTEXT, VAL_TOKENS = ByteTokenizer(), 128, 600


@pytest.fixture(autouse=True)
def small_shards(monkeypatch, tmp_path):
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", 12_000)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def rows(count=900, first=0, longest=100):
    rng = random.Random(first)
    return [{"prompt": f"{n}?", "completion": "a" * rng.randint(1, longest)} for n in range(first, first + count)]


def texts(some):
    return Counter(f"{row['prompt']}{row['completion']}\0" for row in some)


def config_of(path, **fields):
    return DataConfig(
        **sharded_table(path), **{"packing": "best-fit", "val_tokens": VAL_TOKENS, "hold_out": True} | fields
    )


def samples_of(config, folder, estimate=None):
    index, paths = open_index(config, BYTES, context=CONTEXT)
    if estimate is not None:
        index.shards[:] = [
            msgspec.structs.replace(shard, tokens=int(sum(shard.sequences) * CONTEXT * estimate), sequences=())
            for shard in index.shards
        ]
    cache = ShardCache(folder)
    cache.set_index(index.encode(), recipe_of(config, None, CONTEXT))
    prepare = ShardTokenizer(config, index, paths, cache, BYTES, CONTEXT).prepare
    return ShardSamples(Schedule(index, CONTEXT, 3, VAL_TOKENS), cache, prepare)


def epoch(samples, number=0):
    return samples.batch(np.arange(samples.schedule.units) + number * samples.schedule.units)


def examples(*batches):
    """Count the examples as the positions delimit them."""
    found = Counter()
    for batch in batches:
        for tokens, positions in zip(batch.tokens, batch.positions, strict=True):
            pieces = np.split(tokens[positions >= 0], np.flatnonzero(positions == 0)[1:])
            found.update(BYTES.decode(piece.tolist()) for piece in pieces if len(piece) > 1)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("packing", ["best-fit", "single"])
@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz"])
def test_each_example_is_whole_and_used_once_in_an_epoch(tmp_path, name, packing):
    content = jsonl(rows())
    put(tmp_path / "data", {name: gzip.compress(content) if name.endswith(".gz") else content})
    samples = samples_of(config_of(tmp_path / "data", packing=packing), tmp_path / "state")
    held_out = examples(*samples.validation())
    assert len(samples.schedule.slots) >= 3
    assert 0 < sum(map(len, held_out)) <= VAL_TOKENS
    for number in range(2):
        batch = epoch(samples, number)
        assert examples(batch) + held_out == texts(rows())
        assert set(batch.tokens[:, 1:][batch.mask].tolist()) == {ord("a"), 0}
        assert batch.mask.sum() == sum(text.count("a") + 1 for text in examples(batch))
    if packing == "single":
        assert (batch.positions == 0).sum(1).max() == 1
    else:
        assert (batch.positions < 0).mean() < 0.05


def test_even_rows_after_long_tailed_ones_of_the_same_mean_size_all_fit_into_an_epoch(tmp_path, monkeypatch):
    monkeypatch.setattr("atoll.organiser.data.survey.READ_BYTES", 0)  # As with large files.
    lengths = ([10] * 9 + [910]) * 24 + [100] * 240  # Truncation shortens only the first half.
    table = [{"prompt": f"{n:03}?", "completion": "a" * length} for n, length in enumerate(lengths)]
    config = config_of(put(tmp_path / "data", {"a.jsonl": jsonl(table)}), hold_out=False, overlong="truncate")
    samples = samples_of(config, tmp_path / "state")
    assert len(samples.schedule.slots) >= 4
    assert examples(epoch(samples)) == Counter(text[: CONTEXT + 1] for text in texts(table))


@pytest.mark.slow
@pytest.mark.parametrize("estimate", [0.6, 1.5, 9])
def test_a_wrong_estimate_repeats_no_example_and_loses_none(tmp_path, estimate):
    samples = samples_of(config_of(put(tmp_path / "data", {"a.jsonl": jsonl(rows())})), tmp_path / "state", estimate)
    first, rest = examples(epoch(samples)), texts(rows()) - examples(*samples.validation())
    assert set(first.values()) == {1}
    assert first | examples(epoch(samples, 1)) == rest if estimate < 1 else first == rest
    assert estimate > 2 or epoch(samples).mask.any(1).all()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("counted_bytes", [0, 1 << 20])
def test_a_new_run_refuses_a_hub_table_that_starts_without_questions(hub, monkeypatch, counted_bytes):  # noqa: F811
    monkeypatch.setattr("atoll.organiser.data.counting.COUNTED_HUB_BYTES", counted_bytes)
    hub.card = {"dataset_info": {"features": [{"name": name, "dtype": "string"} for name in ("question", "answer")]}}
    table = [{"question": "When?" if row >= 120 else "", "answer": f"High water is at {row}."} for row in range(300)]
    hub.files.clear()
    hub.files["train.jsonl"] = jsonl(table)
    columns = "instruction=question,output=answer"
    with pytest.raises(
        DataError, match=f"has no question in its first rows.*--columns {columns} .*--text-field answer"
    ):
        pin_sharded(config_of(f"hf://{NAME}"), BYTES, CONTEXT)
    found = survey_of(config_of(f"hf://{NAME}", columns=columns), BYTES, CONTEXT)
    assert found.report.dropped["the column question is empty"] >= 120
    assert pin_sharded(config_of(f"hf://{NAME}", text_field="answer"), BYTES, CONTEXT).files
    stored = survey_of(config_of(f"hf://{NAME}", files="0" * 64), BYTES, CONTEXT)
    assert not stored.report.dropped


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("packing", ["best-fit", "single"])
@pytest.mark.parametrize("counted_bytes", [0, 1 << 20])
def test_examples_on_the_hub_are_counted_or_sampled(hub, tmp_path, monkeypatch, counted_bytes, packing):  # noqa: F811
    monkeypatch.setattr("atoll.organiser.data.counting.COUNTED_HUB_BYTES", counted_bytes)
    hub.card = {"dataset_info": {"features": [{"name": name, "dtype": "string"} for name in ("prompt", "completion")]}}
    hub.files.clear()
    files = [rows(250, 1000 * number) for number in range(1, 4)]
    hub.files |= {f"data/train-{number}.jsonl": jsonl(some) for number, some in enumerate(files)}
    pinned = pin_sharded(config_of(f"hf://{NAME}", packing=packing), BYTES, CONTEXT)
    assert len(set(hub.downloads)) == (3 if counted_bytes else 1)
    (tmp_path / "cache/files" / pinned.files).unlink()  # A node without the index must find the same one.
    samples = samples_of(pinned, tmp_path / "state")
    found, expected = examples(epoch(samples), *samples.validation()), texts(row for some in files for row in some)
    assert found <= expected
    # Unread data holds out rows by their digests, and those beyond the quota are not scored.
    assert (expected - found).total() <= (0 if counted_bytes else 3)


@pytest.mark.parametrize(("overlong", "counts"), [(None, (1, 1, 2)), ("drop", (0, 2, 3))])
def test_a_long_example_keeps_only_whole_answers_and_the_lost_ones_are_counted(tmp_path, overlong, counts):
    def row(*texts):
        return {"segments": [{"label": at % 2, "text": text} for at, text in enumerate(texts)]}

    fits = row("?", "a" * CONTEXT)
    long = [row("!", "b", "!", "b" * (CONTEXT - 1)), row("?", "c" * (CONTEXT + 1))]
    put(tmp_path / "data", {"train.jsonl": jsonl([fits, *long]), "val.jsonl": jsonl([row("?", "d")])})
    config = config_of(tmp_path / "data", overlong=overlong)
    tally, samples = survey_of(config, BYTES, CONTEXT).tally, samples_of(config, tmp_path / "state")
    assert (tally.truncated, tally.dropped, tally.lost_answers) == counts
    assert examples(epoch(samples)) == Counter(["?" + "a" * CONTEXT] + ["!b"] * counts[0])
    with pytest.raises(DataError, match=rf"no example is left .*raise --context to {2 * CONTEXT}"):
        survey_of(config_of(tmp_path / "data", overlong="drop"), BYTES, 2)


@pytest.mark.parametrize("is_named", [False, True])
def test_the_examples_of_a_conversation_are_held_out_together(is_named):
    def conversation(row):
        return [(np.full(4, row, np.uint32), number) for number in (1, 2, 3)]

    layout = Layout(CONTEXT, held_out=lambda tokens: 18, quota=10)
    trained = [piece for row in range(10) for piece in conversation(row)]
    held = conversation(10) + conversation(11) if is_named else []
    content = np.frombuffer(b"".join(token_file(trained, layout, Tally(), held)), np.uint32)
    found = Sequences(lambda positions: content[positions.start : positions.stop], len(content))
    scored = Counter(int(tokens[0]) for number in found.validation for tokens in found.examples(number))
    assert list(scored.values()) == [3]


def test_plain_text_stays_a_stream_also_beside_examples(tmp_path):
    put(tmp_path / "data", {"a.txt": "b" * 3000})
    new = epoch(samples_of(config_of(tmp_path / "data"), tmp_path / "state"))
    assert new.positions is None
    assert (new.tokens[:, 0] == ord("b")).all()
    assert len(new.tokens) == -(-new.mask.sum() // CONTEXT)
    samples = samples_of(config_of(put(tmp_path / "data", {"b.jsonl": jsonl(rows(50))})), tmp_path / "state")
    found = examples(epoch(samples), *samples.validation())
    assert Counter({text: count for text, count in found.items() if "?" in text}) == texts(rows(50))
    # Of 3,001 tokens, the first of the training text and the first of the excerpts are not predicted.
    assert sum((len(text) - 1) * count for text, count in found.items() if "b" in text) == 2999


def test_the_cache_follows_a_change_of_settings_and_keeps_the_cursor(tmp_path):
    put(tmp_path, {"data/a.jsonl": jsonl(rows(50)), "state/cursor": "7"})
    answers = epoch(samples_of(config_of(tmp_path / "data"), tmp_path / "state"))
    everything = epoch(samples_of(config_of(tmp_path / "data", loss_on="all"), tmp_path / "state"))
    assert answers.mask.sum() < everything.mask.sum() == (everything.positions > 0).sum()
    assert (tmp_path / "state/cursor").read_text() == "7"


@pytest.mark.parametrize("has_recipe", [True, False])
def test_the_token_files_of_an_earlier_reader_are_made_again(tmp_path, has_recipe):
    """A stored table without the retired keys equals a new one, and its index may be the same too."""
    config = config_of(put(tmp_path / "data", {"a.jsonl": jsonl(rows(50))}))
    expected = epoch(samples_of(config, tmp_path / "state"))
    cache = ShardCache(tmp_path / "state")
    cache.recipe.unlink()
    if has_recipe:  # As 0.11.0 wrote it.
        table = config.model_dump(exclude_none=True, exclude={"path"})
        cache.recipe.write_text(json.dumps([table, None, CONTEXT], sort_keys=True))
    cache.tokens(Part(0, 0)).write_bytes(bytes(4000))
    cache.unpacked(0).write_text("stale")
    cache.download("a" * 64).write_text("a piece")
    assert (epoch(samples_of(config, tmp_path / "state")).tokens == expected.tokens).all()
    assert not cache.unpacked(0).exists()
    assert cache.download("a" * 64).exists()


def test_a_node_reports_lost_examples(tmp_path):
    put(tmp_path / "data", {"a.jsonl": jsonl([row | {"id": 1} for row in rows(50, longest=200)])})
    setup = worker.Setup(config_of(tmp_path / "data").to_table(), None, str(tmp_path / "state"), CONTEXT)
    warnings = []
    shards = worker._open(setup, warnings)
    assert "not used: id" in warnings
    assert "exceed the context" in " ".join(worker._prepare(shards, Part(0, 0), []).warnings)
