"""The current code opens the files of protocol 2 that version 0.2.0 wrote (tests/fixtures/v2)."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from atoll.__main__ import run
from atoll.node.models.catalog import spec_of
from atoll.node.models.files import looking_in
from atoll.organiser.drafts.manifest_verify import verify
from atoll.protocol.rules.manifest import Manifest

from ...releases.stored import cache_model_files

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v2"
EXPECTED = json.loads((FIXTURES / "expected.json").read_text())


@pytest.fixture(autouse=True)
def _work_on_a_copy_with_an_empty_cache(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v2"))
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


@pytest.mark.parametrize("name", ["run", "module"])
def test_a_manifest_keeps_its_run_id_and_matches_its_files(name):
    manifest = Manifest.load(f"{name}.toml")
    assert (manifest.protocol, manifest.run_id.hex()) == (2, EXPECTED["run_ids"][name])
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id
    assert run(["manifest", "check", f"{name}.toml"]) == 0
    cache_model_files(f"{name}.toml")


def test_an_own_module_keeps_its_trained_and_frozen_tensors_and_its_buffers(tmp_path):
    with looking_in(Path("module.files")):
        spec = spec_of(verify(Manifest.load("module.toml")).model)
        spec.export(spec.initial(), tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    for name in ("0.weight", "0.bias", "1.weight", "1.bias", "2.weight", "2.bias"):
        np.testing.assert_array_equal(tensors[name].ravel(), np.arange(tensors[name].size) / 8)
    assert (tensors["2.running_var"].tolist(), tensors["2.num_batches_tracked"]) == ([1] * 8, 0)


def test_a_state_folder_replays_and_exports_the_same_adapter(atoll):
    cache_model_files("run.toml")
    verified = atoll("verify", "state", "--complete")
    assert verified["digest"] == json.loads(Path("export/atoll.json").read_text())["digest"]
    assert atoll("export", "state", "-o", "again")["digest"] == verified["digest"]
    np.testing.assert_equal(*(load_file(f"{folder}/adapter_model.safetensors") for folder in ("again", "export")))


def test_a_new_run_starts_from_an_exported_adapter():
    cache_model_files("run.toml")
    options = ["--init-from", "export", "--data", "corpus"]
    assert run(["manifest", "new", "-o", "next.toml", *options]) == 0
    assert run(["manifest", "sign", "next.toml", "--key", "owner.key"]) == 0
    with looking_in(Path("next.files")):
        initial = spec_of(verify(Manifest.load("next.toml")).model).initial()
    trained = np.concatenate([each.ravel() for each in load_file("export/adapter_model.safetensors").values()])
    np.testing.assert_array_equal(np.sort(initial), np.sort(trained))
