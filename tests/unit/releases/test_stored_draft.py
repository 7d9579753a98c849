"""``manifest show --json`` gives the run id and the hashes of a large draft that version 0.1.0 wrote."""

import json
import shutil
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.pinning import pin
from atoll.organiser.drafts import manifest_preview

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v1"


@pytest.fixture(autouse=True)
def _every_draft_is_large(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v1"))
    monkeypatch.setattr(manifest_preview, "QUICK_PARAMETERS", 0)


def show(capsys, file, *options):
    assert run(["manifest", "show", file, *options]) == 0
    return capsys.readouterr()


def test_json_has_the_real_values_and_text_stays_quick(capsys):
    assert "run id auto" in show(capsys, "draft.toml").out
    drafted, signed = (json.loads(show(capsys, file, "--json").out) for file in ("draft.toml", "run.toml"))
    assert drafted["data"].pop("files") == pin(DataConfig(source="text", path="text.txt")).files  # It lists no names.
    assert drafted["data"].pop("too_small")  # A new run trains all of a small text.
    del signed["data"]["files"]
    assert (drafted["state"], drafted["data"]) == (signed["state"], signed["data"])
    assert len(bytes.fromhex(drafted["run_id"])) == 32


@pytest.mark.parametrize(
    ("tables", "missing"),
    [
        ('data = {source = "text", path = "absent.txt"}', "absent.txt"),
        ('data = {source = "files", path = "text.txt|absent"}', "absent"),
        ('data = {source = "hub", path = "hf://a/b"}', "hf://a/b"),
        ('model = {source = "hf", name = "a/b"}', "a/b"),
    ],
)
def test_json_names_the_input_for_which_it_leaves_auto(capsys, tables, missing):
    Path("other.toml").write_text(f'name = "run"\nstate.theta0 = "auto"\n{tables}\n')
    shown = show(capsys, "other.toml", "--json")
    assert json.loads(shown.out)["run_id"] == "auto"
    assert f"does not have {missing};" in shown.err
