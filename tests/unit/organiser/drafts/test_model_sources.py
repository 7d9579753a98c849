"""Folders from which a run starts: a bare configuration, and an export of the built-in model."""

import json
import shutil
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.organiser.drafts.manifest_draft import read_draft
from atoll.organiser.exports.model_export import export_model
from atoll.protocol.base.errors import ManifestError
from tests.support import tiny_models

from ...node.models.hf_models import checkpoint, edit, pinned

pytestmark = pytest.mark.slow

COMMANDS = ["manifest new", "plan --up 1Gbit --nodes 2"]


@pytest.fixture(autouse=True)
def corpus(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny_models.write_corpus(Path("corpus"))


def drafted(command, words):
    assert run(f"{command} --data corpus --epochs 4 -o run.toml --force {words}".split()) == 0
    return read_model_table(read_draft("run.toml").model)


def export(config, name):
    export_model(checkpoint(config, spec_of(config).initial()), Path(name), merge=True)
    return json.loads(Path(name, "config.json").read_text())["max_position_embeddings"]


@pytest.mark.parametrize("command", COMMANDS)
def test_a_run_from_scratch_needs_only_a_configuration_and_a_tokenizer(command, capsys):
    tiny_models.write_model(Path("whole"))
    Path("bare").mkdir()
    shutil.copy("whole/config.json", "bare")
    assert drafted(command, "--model bare --from-scratch --tokenizer whole").from_scratch

    start = f"{command} --data corpus --epochs 4 -o other.toml --model bare"
    assert run(f"{start} --from-scratch".split()) != 0
    assert "specify a --tokenizer" in capsys.readouterr().err
    assert run(f"{start} --tokenizer whole".split()) != 0
    assert "or use --from-scratch" in capsys.readouterr().err
    edit(Path("bare"), "config.json", vocab_size=100)
    assert run(f"{start} --from-scratch --tokenizer whole".split()) != 0
    assert "set vocab_size in its config.json to 290" in capsys.readouterr().err


@pytest.mark.parametrize(("command", "more"), [(COMMANDS[0], "--lora 2"), (COMMANDS[1], "")])
def test_an_export_of_the_built_in_model_continues_with_a_longer_context_again_and_again(command, more):
    assert export(pinned(width=32, layers=1, heads=2, context=16), "first") == 16
    assert export(drafted(command, f"--init-from first --context 32 {more}"), "second") == 32
    assert drafted(command, "--init-from second").context == 32
    assert export(drafted(command, "--init-from second --context 64"), "third") == 64


def test_a_model_with_learned_positions_keeps_its_limit():
    with pytest.raises(ManifestError, match="needs rotary positions"):
        pinned(tiny_models.write_model(Path("gpt2"), "gpt2"), context=128, any_context=True)
