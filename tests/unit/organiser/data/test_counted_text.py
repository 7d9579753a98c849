"""An epoch trains all local plain text, however wrong its estimate is."""

from collections import Counter

import numpy as np
import pytest

from atoll.node.data import index as indexes
from atoll.node.data.loader import open_samples
from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data import counting, survey
from atoll.organiser.drafts.manifest_draft import build_manifest
from atoll.organiser.steering.changes import Change, revise
from atoll.protocol.wire.identity import Ed25519Signer
from tests.releases.driver import write_rows
from tests.support.tiny_models import sentences, write_tokenizer

MODEL = {"width": 8, "heads": 1, "kv_heads": 1, "ffn": 8, "layers": 1, "context": 32}


@pytest.fixture
def rows(tmp_path, monkeypatch):
    """Write rows whose beginnings, which are sampled, have fewer tokens for each byte than their ends."""
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(indexes, "SHARD_BYTES", 4000)
    monkeypatch.setattr(survey, "EXACT_BYTES", 1000)
    monkeypatch.setattr(survey, "SAMPLE_CHARACTERS", 50)
    texts = [f"{sentences(10)[:60]} {7**number % 10**40}" for number in range(200)]
    write_rows(tmp_path / "rows.jsonl", ({"text": text} for text in texts))
    return texts


@pytest.fixture
def build(tmp_path, rows):
    model = MODEL | {"tokenizer": str(write_tokenizer(tmp_path / "tokenizer"))}

    def made(data=(), **length):
        table = {"source": "files", "path": str(tmp_path / "rows.jsonl"), "hold_out": False} | dict(data)
        tables = {"model": model, "data": table, "inner": {"batch": 1}}
        return build_manifest(tables, digest=False, **length)

    return made


def tokens_left_out(manifest, rows, folder):
    spec = spec_of(read_model_table(manifest.model))
    folder.mkdir()
    samples = open_samples(DataConfig.from_table(manifest.data), spec, folder)
    batch = samples.batch(np.arange(samples.schedule.units))
    trained = Counter((batch.targets if batch.mask is None else batch.targets[batch.mask]).ravel().tolist())
    backend = load_tokenizer(spec.tokenizer_folder()).backend
    wanted = Counter(token for row in rows for token in backend.encode(row)[1:])  # A shard's first token is no target.
    return (wanted - trained).total()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("is_large", "length", "is_whole"),
    [
        (False, {"tokens": 500}, True),
        (True, {"epochs": 1}, True),
        (True, {"tokens": 9000}, True),
        (True, {"tokens": 500}, False),
    ],
)
def test_text_is_counted_if_an_epoch_may_be_reached(build, rows, tmp_path, monkeypatch, is_large, length, is_whole):
    if is_large:
        monkeypatch.setattr(counting, "COUNTED_TEXT_BYTES", 0)
    manifest = build(**length)
    assert (tokens_left_out(manifest, rows, tmp_path / "node") == 0) == is_whole
    if is_whole:  # This is how a node computes the index.
        assert build({"exact": manifest.data["exact"]}, **length).data == manifest.data


def test_a_copy_of_estimated_text_keeps_its_hash(build, tmp_path, monkeypatch):
    with monkeypatch.context() as large:
        large.setattr(counting, "COUNTED_TEXT_BYTES", 0)
        signed = build(tokens=500).sign(Ed25519Signer.from_seed(bytes(32)))
    moved = (tmp_path / "rows.jsonl").rename(tmp_path / "moved.jsonl")
    assert revise(signed, Change.read(data=[str(moved)]).values(signed)).data["files"] == signed.data["files"]
