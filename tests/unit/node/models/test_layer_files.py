"""Stages fetch only their own layers, and signing keeps none."""

import asyncio
import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import peft
import pytest
import torch
import transformers
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file, save_file

from atoll.node.models import files
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.export import Checkpoint, Metadata, Provenance, obtain_model, save
from atoll.node.models.layer_files import Span, WeightFiles
from atoll.node.runtime.fetching.model_download import fetch_model
from atoll.organiser.drafts.manifest_defaults import complete
from atoll.organiser.drafts.manifest_draft import draft_text
from atoll.organiser.drafts.manifest_verify import verify
from atoll.organiser.drafts.model_choice import ModelChoice
from atoll.organiser.drafts.stage_drafts import untying_notice
from atoll.organiser.exports.model_export import export_model
from atoll.protocol.base.errors import ConfigError, ManifestError, NetworkError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import read_toml
from atoll.protocol.rules.position import START
from tests.support.manifests import new_manifest

from ..training.staged_models import write
from .model_hub import COMMIT, NAME, hub, move_to

__all__ = ["hub", "move_to"]
TOKENS = torch.arange(1, 17).view(2, 8)


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    """The model on the Hub, which has tied embeddings and is stored in bfloat16."""
    return write(tmp_path_factory.mktemp("llama"), "llama", dtype=torch.bfloat16, hidden_size=64, intermediate_size=64)


@pytest.fixture
def sign(small_corpus):
    def signed(name=NAME, **table):
        table = {"source": "hf", "name": str(name), "context": 16, "cuts": "1,3"} | table
        table = {key: value for key, value in table.items() if value is not None}
        return new_manifest(data=small_corpus, model=table)

    return signed


def weights_in(folder):
    return {name: tensor for path in folder.glob("*.safetensors") for name, tensor in load_file(path).items()}


def size_of(llama):
    return sum(path.stat().st_size for path in llama.glob("*.safetensors"))


def stage_model(manifest, index):
    return read_model_table(manifest.stage_manifests[index].model)


def export(manifest, params, folder, **options):
    metadata = Metadata.at(manifest, START, "0" * 64)
    obtain_model(model := read_model_table(manifest.model), folder.parent)
    return export_model(Checkpoint(params, model, metadata, Provenance.of(manifest, "", {})), folder, **options)


def trained(manifest):
    """Return other weights than the initial ones, and their logits."""
    spec = spec_of(read_model_table(manifest.model))
    params = spec.initial() + np.random.default_rng(0).normal(0, 0.05, spec.parameters).astype(np.float32)
    return params, spec.build(torch.from_numpy(params)).eval()(TOKENS)


@pytest.mark.slow
@pytest.mark.parametrize("table", [{"lora_rank": 2}, {}])
def test_signing_keeps_no_weights_and_a_node_fetches_only_its_layers(hub, move_to, sign, llama, tmp_path, table):
    manifest = sign(**table)
    assert bool(untying_notice({}, manifest)) == (not table)
    assert not list(tmp_path.rglob("*.safetensors")) + list(tmp_path.rglob("*.float32"))
    assert files.publish(list(read_model_table(manifest.model).pins().values()), tmp_path / "run.files") == 0
    hub.sent = 0
    assert Manifest.from_dict(complete(read_toml(draft_text(manifest, keep=["model.cuts"])))) == manifest
    assert hub.sent < 0.05 * size_of(llama)  # Signing the draft again reads only the headers.
    whole = weights_in(llama)
    for index, layers in enumerate([("embed", "layers.0"), ("layers.1", "layers.2"), ("embed", "layers.3", "l.norm")]):
        move_to(f"volunteer-{index}")
        hub.sent, progress = 0, {}
        pin = stage_model(manifest, index).pins()["weights"]
        files.obtain(pin, lambda _, done, total, progress=progress: progress.update(done=done, total=total))
        own = {name: tensor for name, tensor in whole.items() if any(layer in name for layer in layers)}
        torch.testing.assert_close(weights_in(files.folder_of(pin)), own, rtol=0, atol=0)
        assert hub.sent < sum(tensor.nbytes for tensor in own.values()) + 0.05 * size_of(llama)
        assert progress["done"] == progress["total"]
    verify(manifest)


@pytest.mark.slow
def test_processes_that_share_a_cache_download_a_layer_once(hub, move_to, sign, llama):
    pins = list(read_model_table(sign(lora_rank=2).model).pins().values())
    move_to("box")
    hub.sent = 0
    with ThreadPoolExecutor(6) as pool:
        list(pool.map(files.obtain, [pin for pin in pins if pin.span is not None] * 2))
    assert size_of(llama) < hub.sent < 1.2 * size_of(llama)


@pytest.mark.slow
def test_other_bytes_are_refused_and_a_broken_download_is_resumed(hub, move_to, sign, monkeypatch):
    pin, intact = stage_model(sign(lora_rank=2), 1).pins()["weights"], dict(hub.files)
    move_to("volunteer")
    hub.files |= {name: data[:-9000] + bytes(9000) for name, data in intact.items() if name.endswith("safetensors")}
    with pytest.raises(ConfigError, match="differ from the ones that the run pins"):
        files.obtain(pin)
    monkeypatch.setattr(time, "sleep", lambda _: None)
    monkeypatch.setattr("huggingface_hub.constants.DOWNLOAD_CHUNK_SIZE", 1000)
    hub.files, hub.cuts = intact, [True]
    files.obtain(pin)
    assert not hub.cuts


@pytest.mark.slow
def test_a_mirror_without_ranges_is_named_and_the_whole_files_serve_instead(hub, move_to, sign):
    pin = stage_model(sign(lora_rank=2), 1).pins()["weights"]
    move_to("volunteer")
    hub.has_ranges = False
    with pytest.raises(NetworkError, match=r"does not serve parts of files.*hf download"):
        files.obtain(pin)
    for name in hub.files:
        hf_hub_download(NAME, name, revision=COMMIT)
    files.obtain(pin)


@pytest.mark.slow
def test_the_adapter_is_exported_without_its_base_and_can_be_merged_and_continued(hub, move_to, sign, llama, tmp_path):
    params, logits = trained(manifest := sign(lora_rank=2))
    move_to("exporter")
    hub.sent = 0
    spec_of(read_model_table(manifest.model)).initial()  # A child process would do this, without the mock's address.
    for index in range(3):  # `export ADDRESS` opens each stage.
        asyncio.run(fetch_model(stage_model(manifest, index), None, [], tmp_path, mock.Mock(), 1, builds=False))
    assert export(manifest, params, tmp_path / "adapter")["format"] == "peft"
    assert hub.sent == 0
    base = transformers.AutoModelForCausalLM.from_pretrained(llama, dtype=torch.float32)
    torch.testing.assert_close(peft.PeftModel.from_pretrained(base, tmp_path / "adapter")(TOKENS).logits, logits)
    export(manifest, params, tmp_path / "merged", merge=True, dtype="float32")
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(merged(TOKENS).logits, logits, rtol=0, atol=1e-4)
    continued = sign(**ModelChoice(init_from=tmp_path / "adapter").table() | {"cuts": "2"})
    assert spec_of(read_model_table(continued.model)).initial().tobytes() == params.tobytes()


@pytest.mark.slow
def test_the_layers_of_a_folder_are_served_by_peers_and_exported_as_the_base(move_to, sign, llama, tmp_path):
    move_to("organiser")
    params, logits = trained(manifest := sign(folder := shutil.copytree(llama, tmp_path / "own"), lora_rank=2))
    pins = list(read_model_table(manifest.model).pins().values())
    files.publish(pins, tmp_path / "run.files")
    assert sum(path.stat().st_size for path in (tmp_path / "run.files").iterdir()) < 1.1 * size_of(llama)
    shutil.rmtree(folder)
    move_to("exporter")
    export(manifest, params, tmp_path / "adapter")
    model = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter", dtype=torch.float32)
    torch.testing.assert_close(model(TOKENS).logits, logits)


@pytest.mark.slow
def test_edited_cuts_are_refused(sign, llama):
    manifest = sign(llama, lora_rank=2)
    hashes = ",".join(reversed(manifest.model["layer_hashes"].split(",")))
    with pytest.raises(ManifestError, match="layer_hashes: these are not the stages"):
        verify(manifest.replace(model={"layer_hashes": hashes}))


def header(tensors):
    text = json.dumps(tensors).encode()
    return len(text).to_bytes(8, "little") + text


def tensor(*offsets):
    return {"dtype": "U8", "shape": [4], "data_offsets": offsets}


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("model.safetensors", b"", "truncated"),
        ("model.safetensors", b"\xff" * 20, "not a safetensors file"),
        ("model.safetensors", b"version https://git-lfs.github.com/spec/v1", "git lfs pull"),
        ("model.safetensors", header([]), "Expected `object`"),
        ("model.safetensors", header({"a": tensor(-4, 0)}), ">= 0"),
        ("model.safetensors", header({"a": tensor(0, 4), "b": tensor(0, 4)}) + bytes(4), "overlap"),
        ("model.safetensors", header({"a": tensor(0, 4)}) + bytes(3), "truncated"),
        ("model.safetensors.index.json", b"{", "cannot be read"),
        ("model.safetensors.index.json", b'\xef\xbb\xbf{"weight_map": {"a": "../b.safetensors"}}', "which is missing"),
    ],
)
def test_damaged_files_are_named(tmp_path, name, content, message):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ConfigError, match=f"{name} of .*{message}"):
        WeightFiles(str(tmp_path)).save(Span(0, None), tmp_path / "layers")


def test_a_missing_layer_is_found_at_signing(sign, llama, tmp_path):
    folder = shutil.copytree(llama, tmp_path / "model")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"tie_word_embeddings": False}))
    with pytest.raises(ConfigError, match="lm_head is missing"):
        sign(folder, lora_rank=2)


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize(("before", "stages"), [("1,3", None), ("1,3", 1), ("1,3", 2), (None, 2)])
def test_continued_adapters_keep_their_base_although_its_folder_has_changed(sign, llama, tmp_path, before, stages):
    folder = shutil.copytree(llama, tmp_path / "own")
    params, logits = trained(manifest := sign(folder, lora_rank=2, cuts=before))
    saved = save(tmp_path / "checkpoint", params, Metadata.at(manifest, START, "0" * 64))
    for path in folder.glob("*.safetensors"):
        save_file({name: 2 * tensor for name, tensor in load_file(path).items()}, tmp_path / "doubled")
        (tmp_path / "doubled").replace(path)
    table = ModelChoice(init_from=saved, stages=stages).table()
    continued = sign(**{"cuts": "2" if stages == 2 else None} | table)
    spec = spec_of(read_model_table(continued.model))
    torch.testing.assert_close(spec.build(torch.from_numpy(spec.initial())).eval()(TOKENS), logits)


@pytest.mark.parametrize("damaged", [b"", b"half", bytes(64)])
def test_damaged_layers_and_hashes_in_the_cache_are_made_again(tmp_path, monkeypatch, damaged):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    save_file({"model.layers.0.weight": torch.ones(64)}, tmp_path / "model.safetensors")
    source = WeightFiles(str(tmp_path))

    def read():
        return source.hashes(), [path.read_bytes() for path in source.save(Span(0, None), source.cache).values()]

    whole = read()
    assert whole[1]
    for file in source.cache.iterdir():
        file.write_bytes(damaged)
    assert read() == whole
