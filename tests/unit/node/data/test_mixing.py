"""A new run mixes a sorted corpus, validates on all of it, and starts every sequence of plain text with BOS."""

import gzip
import re
from collections import Counter
from itertools import pairwise

import numpy as np
import pytest

from atoll.__main__ import run
from atoll.node.data.cache import ShardCache
from atoll.node.data.corpus import load
from atoll.node.data.index import Index, IndexedFile, Shard
from atoll.node.data.indexing import open_index
from atoll.node.data.mixing.advice import mixing_warnings, validation_lines, validation_warnings
from atoll.node.data.mixing.validation import Split
from atoll.node.data.pinned import recipe_of
from atoll.node.data.samples import ArraySamples
from atoll.node.data.shards import ShardSamples, ShardTokenizer, schedule_for
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.pinning import sharded_table
from atoll.organiser.data.selecting.selection import Candidate, Selection
from atoll.organiser.data.survey import Survey
from atoll.organiser.drafts.draft import Draft
from atoll.organiser.drafts.draft_to_manifest import data_table_of
from atoll.organiser.steering.changes import revise
from atoll.organiser.steering.proposal import Proposal
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.sync.file_list import FilePiece
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transition import Base

from .inputs import jsonl, put

CONTEXT, MB, BOS = 32, 1_000_000, 2
LANGUAGES = "abcdefgh"
NEW = {"packing": "best-fit"}


class BytesWithBos(ByteTokenizer):
    @property
    def start(self):
        return [BOS]


@pytest.fixture(autouse=True)
def small_shards(monkeypatch, tmp_path):
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", 2000)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


def rows(language, count=300):
    return [{"text": f"{language * 10}{number * 7919**9 % 10**20:020}"} for number in range(count)]


def answers(language):
    return [{"prompt": row["text"][:5], "completion": row["text"][5:]} for row in rows(language)]


def samples_of(folder, tokenizer=None, state="state", **fields):
    tokenizer = tokenizer or ByteTokenizer()
    config = DataConfig(**sharded_table(folder / "data") | NEW | fields)
    index, paths = open_index(config, tokenizer, context=CONTEXT)
    cache = ShardCache(folder / state)
    cache.set_index(index.encode(), recipe_of(config, None, CONTEXT))
    prepare = ShardTokenizer(config, index, paths, cache, tokenizer, CONTEXT).prepare
    return ShardSamples(schedule_for(config, index, CONTEXT, is_bytes=True), cache, prepare)


def languages_in(*batches):
    return {chr(token) for batch in batches for token in np.unique(batch.tokens)} & set(LANGUAGES)


def listed(files, megabytes, **fields):
    """Return the settings, index and schedule of Parquet files that exist only as a list."""
    entries = [IndexedFile(f"{number}.parquet", [FilePiece(megabytes * MB, "0" * 64)]) for number in range(files)]
    index = Index(1, entries, [Shard(1, megabytes * MB // 3, max(megabytes // 8, 1))] * files)
    config = DataConfig(source="files", epoch_units=1, **NEW | fields)
    return config, index, schedule_for(config, index, 2048, 5, is_bytes=False)


def file_for_each(make_rows):
    return {f"{name}.jsonl.gz": gzip.compress(jsonl(make_rows(name))) for name in LANGUAGES}


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("files", "fields"),
    [
        (file_for_each(rows), {}),
        (file_for_each(answers), {}),
        (file_for_each(rows), {"source": "private"}),
        (file_for_each(rows), {"weights": "1"}),
        ({"all.jsonl.gz": gzip.compress(b"".join(jsonl(rows(name)) for name in LANGUAGES))}, {}),
        ({"all.jsonl": b"".join(jsonl(rows(name)) for name in LANGUAGES)}, {}),
    ],
    ids=["files", "examples", "private", "mixture", "one file", "one cut file"],
)
def test_every_lease_and_the_validation_set_have_most_languages(tmp_path, files, fields):
    put(tmp_path / "data", files)
    samples = samples_of(tmp_path, **fields)
    for first in range(0, samples.schedule.units, 200):
        assert len(languages_in(samples.batch(np.arange(first, first + 64)))) >= 6
    assert languages_in(*samples.validation()) == set(LANGUAGES)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("has_validation_files", [False, True])
def test_long_texts_in_one_shard_are_all_validated(tmp_path, monkeypatch, has_validation_files):
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", MB)
    texts = {f"{name}.txt": "".join(f"{name}{number:05}\n" for number in range(6000)) for name in LANGUAGES}
    put(tmp_path / "data", {"train.txt": "x" * 999} if has_validation_files else texts)
    put(tmp_path / "data/validation", texts if has_validation_files else {})
    samples = samples_of(tmp_path, hold_out=True)
    assert languages_in(*samples.validation()) == set(LANGUAGES)
    batches = [samples.batch(np.arange(samples.schedule.units)), *samples.validation()]
    text = b"|".join(bytes(row[1:].tolist()) for batch in batches for row in batch.tokens)
    repeated = [line for line, count in Counter(re.findall(rb"[a-h]\d{5}\n", text)).items() if count > 1]
    assert len(repeated) <= 16  # The two sides of an excerpt can join into a line.


def test_text_in_memory_is_validated_on_all_files(tmp_path):
    put(tmp_path / "data", {f"{name}.txt": name * 36_000 for name in LANGUAGES})
    corpus = load(DataConfig(source="text", path="data"), CONTEXT)
    assert set(corpus.validation.tobytes()) == set(LANGUAGES.encode())
    assert 0 <= len(corpus.train) + len(corpus.validation) - 8 * 36_001 < 2 * CONTEXT  # The start is repeated.


@pytest.mark.parametrize(("length", "tokens"), [(5, 0), (40, 2), (9001, 450), (4099, 4098), (7, 7)])
def test_a_split_has_every_token_once(length, tokens):
    split = Split.evenly(length, tokens)
    windows = [found for start in range(0, split.train_tokens, 7) for found in split.locate(start, start + 7)]
    assert sorted(at for stretch in windows + split.held_out for at in stretch) == list(range(length))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("mix_mb", [10, 50, 1000])
def test_an_epoch_has_every_slot_once(mix_mb):
    *_, schedule = listed(7, 24, mix_mb=mix_mb)
    located = list(schedule.locate(np.arange(2 * schedule.units)))
    assert len({found[1:] for found in located}) == 2 * schedule.units
    for unit, _, position, slot in located[::97]:
        assert slot < schedule.slots[position]
        assert schedule.part(position) in next(schedule.needs([(unit, 1)]))[1]


def test_a_node_that_keeps_the_open_files_downloads_each_once():
    *_, schedule = listed(800, 100)
    unit = 12_345_678
    held, downloads = set(), []
    for count, parts in schedule.needs([(unit, schedule.units // 20)]):
        shards = {part.shard for part in parts}
        assert len(shards) >= 6
        held &= schedule.open_shards(unit) | shards
        downloads += shards - held
        held |= shards
        assert len(held) <= 12
        unit += count
    assert len(downloads) == len(set(downloads)) <= 40 + 11


def replace_listing(monkeypatch, survey_hub):
    """Replace the function in every module that has imported it, so that nothing asks the real Hub."""
    for module in ("hub_survey", "pinning", "sources", "token_ids", "upgrade", "estimation.estimate"):
        monkeypatch.setattr(f"atoll.organiser.data.{module}.survey_hub", survey_hub)
    monkeypatch.setattr("atoll.organiser.drafts.manifest_defaults.survey_hub", survey_hub)


def test_the_validation_set_spans_the_corpus_within_its_download():
    _, index, schedule = listed(800, 100)
    shards = [part.shard for part in schedule.validation]
    assert max(after - before for before, after in pairwise([0, *shards, 800])) < 160
    assert len({shard % 8 for shard in shards}) >= 5  # Each folder may have the same eight languages.
    assert "from 10 of the files" in validation_lines(index, schedule)[0]
    assert not validation_warnings(index, schedule)
    assert "only 2 of 800" in validation_warnings(*listed(800, 400)[1:])[0]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("options", "mix_mb"),
    [
        ("--data hf://a/b --epochs 0.1", None),
        ("--data hf://a/b --epochs 4", 240),
        ("--data hf://a/b --epochs 4 --set data.mix_mb=900", 900),
        ("--data hf://a/b:1 --data hf://a/c:1 --epochs 0.1", 500),
    ],
)
def test_a_new_run_mixes_as_much_as_its_nodes_can_afford(monkeypatch, capsys, options, mix_mb):
    def survey_hub(config, *_):
        _, index, _ = listed(100, 100)
        files = [Candidate(file.name, file.size, digest=config.path + file.name, split="train") for file in index.files]
        return Survey(Selection(files), index, revision="0" * 40)

    replace_listing(monkeypatch, survey_hub)
    assert run(["manifest", "new", "--nodes", "12", *options.split()]) == 0
    capsys.readouterr()
    assert run(["manifest", "sign", "run.toml", "--key", "key"]) == 0
    assert Manifest.load("run.toml").data.get("mix_mb") == mix_mb
    assert ("too large to mix" in capsys.readouterr().err) == (mix_mb == 240)


def test_a_live_run_is_warned_of_new_files_that_are_too_large(monkeypatch):
    def survey_hub(config, *_):
        _, index, _ = listed(20, 400 if "large" in config.path else 10)
        files = [Candidate(file.name, file.size, split="train") for file in index.files]
        return Survey(Selection(files), index, revision="0" * 40)

    replace_listing(monkeypatch, survey_hub)
    assert run(["manifest", "new", "--data", "hf://a/small"]) == 0
    assert run(["manifest", "sign", "run.toml", "--key", "key"]) == 0
    phase = Phase.first_of(Manifest.load("run.toml"))
    base = Base(phase.chain_ids[0], Head(b"h" * 32, 1, 1, 1, 1), b"d" * 32, 1, 0)
    proposal = Proposal(phase, "set", "running", [base], 1, revise(phase.manifest, {"data.path": ["hf://a/large"]}))
    proposal.check(1.0)
    assert any("too large to mix" in warning for warning in proposal.warnings)
    assert any("only 2 of 20" in warning for warning in proposal.warnings)


def test_a_window_does_not_keep_a_run_from_moving_to_the_standard_library():
    kept = Draft.from_values({"data.path": ["stdlib"], "data.mix_mb": 240})
    assert DataConfig.from_table(data_table_of(kept, is_bytes=True)).source == "stdlib"


def test_files_that_are_too_large_to_mix_are_warned_of():
    (warning,) = mixing_warnings(*listed(800, 400), tokens=3e9, nodes=4)
    assert "about 2 of 800 at a time, and the whole run about 32" in warning
    assert "125 MB" in warning
    assert "data.mix_mb=3200" in warning
    for corpus in (listed(800, 400, mix_mb=3200), listed(800, 125), listed(1, 9000), listed(2, 400)):
        assert not mixing_warnings(*corpus, tokens=3e9, nodes=4)


@pytest.mark.parametrize("has_examples", [False, True])
def test_bos_starts_plain_text_and_changes_no_target(tmp_path, monkeypatch, has_examples):
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", MB)
    put(tmp_path / "data", {"a.jsonl": jsonl({"text": row["text"] * 9} for row in rows("a", 60))})
    if has_examples:
        put(tmp_path / "data", {"b.jsonl": jsonl({"input_ids": [200, at] * 16} for at in range(210, 220))})
    new = samples_of(tmp_path, BytesWithBos(), hold_out=True)
    monkeypatch.setattr("atoll.organiser.data.pinning.bos_of", lambda tokenizer: None)
    old = samples_of(tmp_path, BytesWithBos(), state="without", hold_out=True)
    units = np.arange(new.schedule.units)
    assert (old.batch(units).tokens[:, 0] == BOS).mean() < 0.1
    for ours, theirs in zip([new.batch(units), *new.validation()], [old.batch(units), *old.validation()], strict=True):
        assert (ours.tokens[:, 0] == np.where(theirs.tokens[:, 0] == 200, 200, BOS)).all()
        assert (ours.tokens == theirs.tokens)[:, 1:][... if ours.mask is None else ours.mask].all()


def test_bos_starts_text_in_memory():
    samples = ArraySamples(np.arange(10, 500), np.arange(500, 600), CONTEXT, 0, BOS)
    assert all((batch.tokens[:, 0] == BOS).all() for batch in [samples.batch(np.arange(9)), *samples.validation()])
    assert [token for batch in samples.validation() for token in batch.tokens[:, 1:].flat] == list(range(501, 600))


def test_the_samples_of_signed_runs_do_not_change():
    """The numbers are those of 0.11.0."""
    *_, schedule = listed(30, 100)
    assert [found[2:] for found in schedule.locate(np.array([0, 9999, 600_000]))] == [(195, 848), (328, 337), (54, 637)]
    assert schedule.validation[:3] == [(1, 6), (4, 1), (7, 8)]
