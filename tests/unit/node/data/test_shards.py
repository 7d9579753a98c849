"""From sample units to batches: no token twice, held-out tokens never, and only the shards that a lease needs."""

import gzip
import shutil
import subprocess
import sys
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from atoll.node.data.cache import ShardCache, write_atomically
from atoll.node.data.formats.documents import Chunk
from atoll.node.data.formats.examples import Example
from atoll.node.data.indexing import open_index
from atoll.node.data.schedule import GROUP, Schedule
from atoll.node.data.shards import ShardSamples, ShardTokenizer
from atoll.node.data.tokens.packing import NO_LOSS, Encoder
from atoll.node.data.tokens.tokenizer import ByteTokenizer, PretrainedTokenizer
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.pinning import pin_sharded, sharded_table
from atoll.protocol.base.errors import DataError, DiskFull, NetworkError
from tests.support.mock_hub import COMMIT, NAME

from .data_hub import hub  # noqa: F401
from .inputs import DOCS, README, TEXT, jsonl, put

WIDE = SimpleNamespace(size=1 << 16, end_of_text=0, start=[], added={})
BYTES = ByteTokenizer()


@pytest.fixture(autouse=True)
def small_shards(monkeypatch, tmp_path):
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", 1000)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def samples_of(config, folder, tokenizer=BYTES, estimate=1.0):
    config = config.model_copy(update={"val_tokens": 64})
    index, paths = open_index(config, tokenizer, context=16)
    index.shards[:] = [msgspec.structs.replace(s, tokens=int(s.tokens * estimate)) for s in index.shards]
    cache = ShardCache(folder)
    cache.set_index(index.encode())
    prepare = ShardTokenizer(config, index, paths, cache, tokenizer, 16).prepare
    return ShardSamples(Schedule(index, 16, 3, 64), cache, prepare)


def predicted(*batches):
    return [int(t) for b in batches for t in (b.tokens[:, 1:].ravel() if b.mask is None else b.tokens[:, 1:][b.mask])]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("estimate", [0.5, 1.0, 2.0])
def test_no_token_is_predicted_twice_in_an_epoch_whatever_the_estimate(tmp_path, estimate):
    put(tmp_path / "data", {"train.bin": np.arange(1, 9251, dtype="<u2").tobytes()})
    samples = samples_of(DataConfig(**sharded_table(tmp_path / "data")), tmp_path / "state", WIDE, estimate)
    held_out, units, seen = set(predicted(*samples.validation())), samples.schedule.units, set()
    assert 40 <= len(held_out) <= 64  # The first token of each excerpt is not predicted.
    for epoch in range(3):
        tokens = predicted(samples.batch(np.arange(epoch * units, (epoch + 1) * units)))
        assert len(set(tokens)) == len(tokens) > 8400 * min(estimate, 1)
        assert not held_out & set(tokens)
        seen |= set(tokens)
    assert len(seen) > 8500


def test_a_lease_reads_only_the_parts_that_it_announces(tmp_path):
    put(tmp_path / "data", {"a.txt": TEXT * 9})
    samples = samples_of(DataConfig(**sharded_table(tmp_path / "data")), tmp_path / "state")
    for start in (0, samples.schedule.units - 7):
        for path in (shards := tmp_path / "state/shards").iterdir():
            path.unlink()
        needs = list(samples.schedule.needs([(start, 60)]))
        samples.batch(np.arange(start, start + 60))
        assert sum(count for count, _ in needs) == 60
        assert set(shards.iterdir()) <= {ShardCache(tmp_path / "state").tokens(p) for _, parts in needs for p in parts}
        assert len(list(shards.iterdir())) <= 2 * GROUP


def test_the_parts_of_a_compressed_file_hold_each_document_once(tmp_path):
    put(tmp_path / "data", {"train.jsonl.gz": gzip.compress(jsonl() * 2), "val.txt": "held out"})
    samples = samples_of(DataConfig(**sharded_table(tmp_path / "data")), tmp_path / "state")
    samples.batch(np.arange(samples.schedule.units))
    parts = sorted((tmp_path / "state/shards").glob("*.tokens"))
    assert len(parts) > 1
    text = b"".join(np.fromfile(part, np.uint32).astype(np.uint8).tobytes() for part in parts)
    assert text.decode() == "\0".join(DOCS * 2) + "\0"
    assert bytes(predicted(*samples.validation())) == b"eld out\0"


def test_a_copy_is_checked_with_and_without_the_index(tmp_path):
    pinned = pin_sharded(DataConfig(**sharded_table(put(tmp_path / "a", {"café.jsonl": jsonl()}))), BYTES)
    copy = put(tmp_path / "b", {"cafe\u0301.jsonl": jsonl(), "README.md": README})
    here = pinned.model_copy(update={"path": str(copy)})
    known = shutil.move(tmp_path / "cache/files" / pinned.files, tmp_path / "index")
    index, (prepared,) = open_index(here, BYTES)
    assert open_index(here, BYTES, known)[0] == index
    saved = put(tmp_path / "saved", {"1.jsonl": prepared.read_bytes().replace(b"sailor 7", b"tailor 7")})
    shutil.rmtree(tmp_path / "cache")
    with pytest.raises(DataError, match=r"1\.jsonl has other content"):
        open_index(pinned.model_copy(update={"path": str(saved)}), BYTES, known)
    put(copy, {"cafe\u0301.jsonl": jsonl().replace(b"sailor 7", b"tailor 7")})
    with pytest.raises(DataError, match="differs from the run's"):
        open_index(here, BYTES)


def test_the_cache_drops_what_is_not_needed_and_reports_a_full_disk(tmp_path):
    cache = ShardCache(tmp_path, limit=250)
    put(cache.shards, {letter * 64: bytes(100) for letter in "abc"})
    cache.make_room(100, {cache.download("a" * 64)})
    assert [path.name for path in cache.shards.iterdir()] == ["a" * 64]
    with pytest.raises(DiskFull, match="MB of free space"):
        cache.make_room(1 << 60)


def test_the_cache_keeps_a_needed_file_that_is_being_written(tmp_path):
    cache = ShardCache(tmp_path, limit=0)

    def blocks():
        yield b"first "
        cache.make_room(1, {cache.unpacked(0)})
        yield b"second"

    write_atomically(cache.unpacked(0), blocks())
    assert cache.unpacked(0).read_bytes() == b"first second"


@pytest.mark.slow
def test_two_processes_write_the_same_file_of_the_cache(tmp_path):
    target = tmp_path / "index"
    imports = "import pathlib, sys; from atoll.node.data.cache import write_atomically"
    code = f"{imports}; write_atomically(pathlib.Path(sys.argv[1]), [b'other'])"

    def blocks():
        yield b"first "
        subprocess.run([sys.executable, "-c", code, target], check=True)
        yield b"second"

    write_atomically(target, blocks())
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"index": b"first second"}


TURN = "{% for m in messages %}<{{ m.role }}>BODY\n{% endfor %}"
BODY = "{{ m.content }}{{ eos_token }}"
MARKED = "{% if m.role == 'assistant' %}{% generation %}B{% endgeneration %}{% else %}B{% endif %}".replace("B", BODY)


@pytest.mark.slow
def test_only_the_turns_of_the_assistant_count(tmp_path):
    from tests.support.tiny_models import write_tokenizer

    tokenizer = PretrainedTokenizer(write_tokenizer(tmp_path))
    turns = [("system", "reef"), ("user", "tide"), ("assistant", "tide"), ("user", "boat"), ("assistant", "the reef")]
    chunk = Chunk(example=Example([{"role": role, "content": content} for role, content in turns]))
    plain, prompt = TURN.replace("BODY", BODY), "{% if add_generation_prompt %}<assistant>{% endif %}"
    # Without generation marks, a turn includes the line break with which the template ends it.
    for template, end in ((plain, "\n"), (plain + prompt, "\n"), (TURN.replace("BODY", MARKED), "")):
        tokenizer.backend.chat_template = template
        ((tokens, _),) = Encoder(tokenizer, DataConfig()).encode([chunk])
        assert (
            tokenizer.decode(tokens[tokens < NO_LOSS].tolist()) == f"tide<|endoftext|>{end}the reef<|endoftext|>{end}"
        )


def pin_hub(name=NAME):
    return pin_sharded(DataConfig(**sharded_table(f"hf://{name}")), BYTES)


def test_a_hub_data_set_is_pinned_without_a_download_and_fetched_shard_by_shard(hub, tmp_path):  # noqa: F811
    hub.throttled_pages = 1
    pinned = pin_hub()
    assert (pinned.revision, pinned.count, hub.downloads, hub.throttled_pages) == (COMMIT, 13, [], 0)
    assert pin_hub(f"datasets/{NAME}@main/data/train-1*").count == 3
    shutil.rmtree(tmp_path / "cache")
    samples = samples_of(pinned, tmp_path / "state")
    hub.faults = ["429", "cut", "503"]
    assert b"sailor" in bytes(predicted(samples.batch(np.arange(20))))
    assert not hub.faults
    assert len(set(hub.downloads)) <= GROUP
    hub.faults = ["corrupt"]
    with pytest.raises(NetworkError, match="does not have the pinned hash"):
        samples.validation()
    rows = [bytes(row.tolist()) for batch in samples.validation() for row in batch.tokens]
    assert rows
    assert all(row in "\0".join([*DOCS, ""]).encode() for row in rows[:2])


def test_failures_of_the_hub_are_named(hub, tmp_path):  # noqa: F811
    with pytest.raises(DataError, match="there is no data set reef/typo"):
        pin_hub("reef/typo")
    pinned = pin_hub()
    hub.is_gated = True
    with pytest.raises(DataError, match="is gated"):
        samples_of(pinned, tmp_path).validation()
    for hub.masks_hashes in (False, True):
        with pytest.raises(DataError, match="is gated; accept its terms"):
            pin_hub()
    hub.is_gated = False
    with pytest.raises(DataError, match="does not reveal the hash"):
        pin_hub()
    hub.masks_hashes = False
    hub.card = {"dataset_info": {"features": [{"name": "image", "dtype": "image"}]}}
    with pytest.raises(DataError, match=r"no text column .* image"):
        pin_hub()
    hub.__exit__()
    with pytest.raises(NetworkError, match="check the network"):
        pin_hub()


def test_a_trainer_waits_for_its_feed_to_replace_deleted_token_files(tmp_path, monkeypatch):
    config = pin_sharded(DataConfig.from_table(sharded_table(put(tmp_path / "corpus", {"a.txt": TEXT}))), BYTES)
    feed, units = samples_of(config, tmp_path / "data"), np.arange(4)
    expected = feed.batch(units).tokens
    for path in (tmp_path / "data/shards").iterdir():
        path.unlink()
    monkeypatch.setattr("atoll.node.data.shards.time.sleep", lambda seconds: feed.batch(units))
    assert (ShardSamples(feed.schedule, ShardCache(tmp_path / "data")).batch(units).tokens == expected).all()
