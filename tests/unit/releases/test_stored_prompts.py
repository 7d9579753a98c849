"""A prompt begins with BOS exactly if the texts did on which a checkpoint was trained."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from atoll.node.models import export
from atoll.node.organiser.exports.saved_weights import read_weights
from atoll.node.training import generate
from atoll.protocol.rules import history
from atoll.protocol.rules.manifest import Manifest

FIXTURES = Path(__file__).parents[2] / "fixtures"
BOS = 7


@pytest.mark.parametrize(
    ("folder", "has_bos", "has_todays_validation"),
    [
        ("v1/state", False, False),
        ("v4/host", True, False),
        ("v12/host", True, True),
    ],
)
def test_stored_weights_say_how_their_data_was_read(folder, has_bos, has_todays_validation, tmp_path):
    found = read_weights(shutil.copytree(FIXTURES / folder, tmp_path / "copy"))
    assert (found.has_bos, found.has_todays_validation) == (has_bos, has_todays_validation)


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_the_same_table_gives_bos_only_after_the_upgrade(is_upgraded, tmp_path, monkeypatch):
    stored = export.load(FIXTURES / "v1/state/checkpoints")
    first = Manifest.load(FIXTURES / "v1/run.toml")
    manifest = Manifest.from_dict(history.upgraded(first.model_dump())) if is_upgraded else first
    assert manifest.data == first.data
    export.save(tmp_path, stored.params, stored.metadata, provenance=export.Provenance.of(manifest, "", {}))
    prompts = []

    def continuation(params, model, start, *options):
        prompts.append(start)
        yield 0

    tokenizer = SimpleNamespace(start=[BOS], end_of_text=0, size=256, encode=lambda text: [1, 2], decode=str)
    monkeypatch.setattr(generate, "load_tokenizer", lambda folder: tokenizer)
    monkeypatch.setattr(generate, "_continuation", continuation)
    generate.generate(tmp_path, "ab")
    assert prompts == [[BOS, 1, 2] if is_upgraded else [1, 2]]
