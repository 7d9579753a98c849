"""No copy of a held-out row is trained on, and what cannot be kept apart is warned of."""

import gzip
import random
import string
from collections import Counter

import numpy as np
import pytest
from blake3 import blake3

from atoll.__main__ import run
from atoll.node.data.cache import ShardCache
from atoll.node.data.formats.copies import row_digest
from atoll.node.data.formats.documents import Chunk
from atoll.node.data.formats.examples import Example
from atoll.node.data.formats.streams import Source
from atoll.node.data.indexing import open_index
from atoll.node.data.pinned import recipe_of
from atoll.node.data.shards import ShardSamples, ShardTokenizer, schedule_for
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.pinning import data_table, repeat_warnings, sharded_table, survey_of
from tests.support.mock_hub import NAME

from .data_hub import hub  # noqa: F401
from .inputs import jsonl, put

BYTES, CONTEXT = ByteTokenizer(), 128
KINDS = {"text": lambda word: {"text": word}, "examples": lambda word: {"prompt": word[:9], "completion": word[9:]}}


@pytest.fixture(autouse=True)
def small_shards(monkeypatch, tmp_path):
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", 12_000)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


def words(count, copies=1, seed=0):
    rng = random.Random(seed)
    found = ["".join(rng.choices(string.ascii_lowercase, k=rng.randint(30, 60))) for _ in range(count)] * copies
    rng.shuffle(found)
    return found


def config_of(path, **fields):
    return DataConfig(**sharded_table(path) | {"packing": "best-fit", "hold_out": True} | fields)


def sides(config, folder, candidates):
    """Return the candidates that occur in an epoch of training, and how often each occurs in the validation set."""
    index, paths = open_index(config, BYTES, context=CONTEXT)
    cache = ShardCache(folder)
    cache.set_index(index.encode(), recipe_of(config, None, CONTEXT))
    prepare = ShardTokenizer(config, index, paths, cache, BYTES, CONTEXT).prepare
    samples = ShardSamples(schedule_for(config, index, CONTEXT, is_bytes=True), cache, prepare)
    train = samples.batch(np.arange(samples.schedule.units)).tokens.astype(np.uint8).tobytes().decode()
    held = "".join(batch.tokens[:, 1:].astype(np.uint8).tobytes().decode() for batch in samples.validation())
    trained = {word for word in set(candidates) if word[1:11] in train or word[-10:] in train}
    return trained, +Counter({word: held.count(word[1:11]) for word in set(candidates)})


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz"])
def test_copies_of_a_held_out_row_are_not_trained_in_any_part(tmp_path, kind, name):
    rows = words(20, 80)
    content = jsonl(map(KINDS[kind], rows))
    put(tmp_path / "data", {name: gzip.compress(content) if name.endswith(".gz") else content})
    trained, held = sides(config_of(tmp_path / "data"), tmp_path / "new", rows)
    assert 1 <= len(held) <= 3
    assert trained == set(rows) - held.keys()


@pytest.mark.parametrize("kind", KINDS)
def test_without_copies_every_row_is_used_within_the_quota(tmp_path, kind):
    rows = words(900)
    put(tmp_path / "data", {"a.jsonl": jsonl(map(KINDS[kind], rows))})
    trained, held = sides(config_of(tmp_path / "data", val_tokens=800), tmp_path / "state", rows)
    assert set(held.values()) == {1}
    assert not trained & held.keys()
    assert len(set(rows) - trained - held.keys()) <= (0 if kind == "examples" else 8)  # Text is cut at the quota.
    assert 550 <= sum(map(len, held)) <= 800 + (0 if kind == "examples" else 200)


def test_the_digests_that_signed_indexes_hold_do_not_change():
    example = Example([{"role": "user", "content": "é"}], context=1)
    encoded = '{"context":1,"messages":[{"content":"é","role":"user"}]}'
    assert row_digest(Chunk(example=example)) == blake3(encoded.encode()).hexdigest()[:16]
    assert row_digest(Chunk("é")) == blake3("é".encode()).hexdigest()[:16]
    assert row_digest(Chunk("é", is_last=False)) is None


def test_an_oversampled_row_stays_in_training(tmp_path):
    rows = words(60)
    put(tmp_path, {"a.jsonl": jsonl(map(KINDS["examples"], rows))})
    _, held = sides(config_of(tmp_path / "a.jsonl"), tmp_path / "first", rows)
    put(tmp_path, {"a.jsonl": jsonl(map(KINDS["examples"], rows + list(held) * 20))})
    trained, others = sides(config_of(tmp_path / "a.jsonl"), tmp_path / "second", rows)
    assert others
    assert held.keys() <= trained


def test_a_row_that_one_source_holds_out_is_not_trained_in_another(tmp_path):
    rows = words(100)
    put(tmp_path, {"a.jsonl": jsonl(map(KINDS["text"], rows)), "b.jsonl": jsonl(map(KINDS["text"], rows[:60]))})
    config = config_of([tmp_path / "a.jsonl", tmp_path / "b.jsonl"], weights="1,1")
    trained, held = sides(config, tmp_path / "state", rows)
    assert held.keys() & set(rows[:60])
    assert not trained & held.keys()


def test_a_large_hub_data_set_keeps_copies_apart_without_being_read(hub, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr("atoll.organiser.data.counting.COUNTED_HUB_BYTES", 0)
    rows = words(200)
    hub.files.clear()
    hub.files |= {f"train-{number}.jsonl": jsonl(map(KINDS["text"], rows)) for number in range(6)}
    config = config_of(f"hf://{NAME}")
    survey = survey_of(config, BYTES, CONTEXT)
    assert (survey.index.held_out, list(survey.index.held_out_below)) == ([], [0])
    trained, held = sides(config.model_copy(update={"revision": survey.revision}), tmp_path / "state", rows)
    assert 3 <= len(held) <= 20
    assert trained == set(rows) - held.keys()


def test_identical_text_files_are_not_held_in_memory(tmp_path):
    rows = words(30)
    put(tmp_path / "data", {f"{number}.txt": word for number, word in enumerate(rows)})
    assert data_table("data")["source"] == "text"
    put(tmp_path / "data", {"copy.txt": rows[0]})
    assert data_table("data")["source"] == "files"


def test_an_excerpt_is_not_trained_in_an_identical_text_file(tmp_path):
    rows = words(1000)
    # Files of one word each would be too short to spare an excerpt.
    texts = [" ".join(rows[start::5]) for start in range(5)]
    put(tmp_path / "data", {f"{number}.txt": text for number, text in enumerate(texts * 2)})
    trained, held = sides(config_of(tmp_path / "data"), tmp_path / "state", rows)
    assert held
    assert not trained & held.keys()


def test_copies_in_a_text_that_is_held_in_memory_are_warned_of(tmp_path):
    folder = put(tmp_path / "data", {f"{number}.txt": word for number, word in enumerate(words(30, 2))})
    sources = [Source(path.name, path) for path in folder.iterdir()]
    (warning,) = repeat_warnings(DataConfig(source="text", path=str(folder)), sources)
    assert "50% of the files" in warning


@pytest.mark.slow
@pytest.mark.parametrize("command", [["data", "show"], ["manifest", "new", "--data"]])
def test_repeated_lines_of_one_text_are_warned_of_unless_there_is_validation_data(tmp_path, capsys, command):
    put(tmp_path, {"a.txt": "\n".join(words(20, 40)), "b.txt": "\n".join(words(800, seed=1))})
    for arguments, count in ((["a.txt"], 1), (["b.txt"], 0), (["a.txt", "--val-data", "b.txt"], 0)):
        assert run([*command, *arguments]) == 0
        assert "".join(capsys.readouterr()).count("is in repeated lines") == count
        (tmp_path / "run.toml").unlink(missing_ok=True)


@pytest.mark.parametrize(("different", "warns"), [(3, True), (40, False)])
def test_a_held_out_row_that_is_much_of_the_data_is_warned_of(tmp_path, capsys, different, warns):
    put(tmp_path, {"a.jsonl": jsonl(map(KINDS["examples"], words(different, copies=24)))})
    assert run(["data", "show", "a.jsonl", "--set", "data.hold_out=true"]) == 0
    assert ("to spare a validation set" in "".join(capsys.readouterr())) == warns
