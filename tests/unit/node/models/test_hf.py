"""Hugging Face and LoRA models behind ModelSpec: training, export and what is refused."""

import shutil

import numpy as np
import pytest
import torch

from atoll.node.data.samples import Batch
from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.inference.generate import sample
from atoll.node.models import files
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig
from atoll.node.training.learner import Learner
from atoll.organiser.exports.model_export import export_model
from atoll.protocol.base.errors import ConfigError, DiskFull, UsageError
from tests.support import tiny_models
from tests.support.engines import compute_gradient

from .hf_models import TOKENS, checkpoint, edit, pinned, trained


def logits_of(folder, loader="AutoModelForCausalLM"):
    import peft
    import transformers

    model = getattr(peft if "Peft" in loader else transformers, loader).from_pretrained(folder)
    return model.eval()(input_ids=TOKENS).logits


@pytest.mark.long_after(2)
@pytest.mark.slow_after(1)
@pytest.mark.parametrize("tied", [True, False])
@pytest.mark.parametrize("family", ["gpt2", "llama", "qwen2", "qwen3_moe"])
def test_a_pretrained_model_starts_at_its_weights_learns_and_is_exported(family, tied, tmp_path):
    folder = tiny_models.write_model(tmp_path / "model", family, tied=tied)
    config = pinned(folder)
    spec = spec_of(config)
    start = spec.build(torch.from_numpy(spec.initial()))
    start.eval()
    torch.testing.assert_close(start(TOKENS), logits_of(folder), rtol=0, atol=0)
    assert ("lm_head.weight" in start.named) != tied
    params, network = trained(config)
    assert all(not np.array_equal(a, spec.unflatten(spec.initial())[n]) for n, a in spec.unflatten(params).items())
    export_model(checkpoint(config, params), tmp_path / "out")
    torch.testing.assert_close(logits_of(tmp_path / "out"), network(TOKENS), rtol=0, atol=1e-5)


@pytest.mark.slow
@pytest.mark.long_after(2)
@pytest.mark.parametrize("family", ["gpt2", "llama", "qwen2"])
def test_lora_averages_only_adapters_and_exports_them_alone_or_merged(family, tmp_path):
    folder = tiny_models.write_model(tmp_path / "model", family, dtype=torch.bfloat16)
    config = pinned(folder, lora_rank=2)
    spec = spec_of(config)
    assert all(".lora_" in tensor.name for tensor in spec.tensors)
    assert spec.parameters < spec.total_parameters / 10
    params, network = trained(config)
    shutil.rmtree(folder)
    export_model(checkpoint(config, params), tmp_path / "adapter")
    export_model(checkpoint(config, params), tmp_path / "merged", merge=True, dtype="float32")
    assert not (tmp_path / "merged" / "adapter_config.json").exists()
    torch.testing.assert_close(logits_of(tmp_path / "merged"), network(TOKENS), rtol=0, atol=1e-4)
    import peft

    adapter = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter", dtype=torch.float32).eval()
    torch.testing.assert_close(adapter(input_ids=TOKENS).logits, network(TOKENS), rtol=0, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("base", "dtype"), [("bfloat16", torch.bfloat16), ("nf4", torch.uint8)])
def test_the_frozen_base_is_held_in_fewer_bits(base, dtype, llama):
    config = pinned(llama, lora_rank=2, base_dtype=base)
    params, network = trained(config)
    assert {p.dtype for name, p in network.named_parameters() if "q_proj.base_layer" in name} == {dtype}
    assert sample(params, config, "the reef", 3, 0).startswith("the reef")


def test_muon_trains_a_hugging_face_model_without_its_embeddings(llama):
    _, network = trained(pinned(llama), "muon")
    assert len(network.matrices) == 2 * 7
    assert "model.embed_tokens.weight" not in {*network.decayed, *network.matrices}


@pytest.mark.slow
@pytest.mark.parametrize("table", [{}, {"lora_rank": 2}])
def test_every_tensor_follows_the_flat_vector_to_its_device(llama, table):
    spec = spec_of(pinned(llama, **table))
    network = spec.build(torch.empty(spec.parameters, device="meta"))
    assert {t.device.type for t in (*network.parameters(), *network.buffers())} == {"meta"}


def test_from_scratch_weights_follow_the_seed_and_are_served_by_peers(llama):
    first, again, other = (pinned(llama, from_scratch=True, seed=seed) for seed in (5, 5, 6))
    assert first.weights_hash == again.weights_hash != other.weights_hash != pinned(llama).weights_hash
    assert first.model_copy(update={"name": "a/b", "revision": "0" * 40}).pins()["weights"].repository is None


def test_sharded_weights_give_the_same_start(llama, tmp_path):
    sharded = tiny_models.write_model(tmp_path, max_shard_size="100kB")
    config = pinned(sharded)
    assert len(files.listing(config.pins()["weights"])) > 2
    assert np.array_equal(spec_of(config).initial(), spec_of(pinned(llama)).initial())


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("table", [{}, {"tied": True, "heads": 4, "kv_heads": 2}, {"tokenizer": True}])
def test_the_built_in_model_is_exported_as_a_llama(table, llama, tmp_path):
    from transformers import AutoTokenizer

    config = pinned(**table | ({"tokenizer": str(llama)} if "tokenizer" in table else {}))
    params, network = trained(config)
    export_model(checkpoint(config, params), tmp_path)
    torch.testing.assert_close(logits_of(tmp_path), network(TOKENS), rtol=0, atol=2e-5)
    own, exported = load_tokenizer(spec_of(config).tokenizer_folder()), AutoTokenizer.from_pretrained(tmp_path)
    text = "the naïve  reef\n海"
    assert config.vocab == own.size
    assert exported.encode(text) == own.encode(text)
    assert exported.decode(own.encode(text)) == text
    assert exported.eos_token_id == own.end_of_text


@pytest.mark.slow
def test_generation_with_the_cache_agrees_with_transformers_and_passes_the_context(llama):
    from transformers import AutoModelForCausalLM

    spec = spec_of(pinned(llama))
    next_logits = spec.build(torch.from_numpy(spec.initial())).predictor()
    reference, text = AutoModelForCausalLM.from_pretrained(llama), [5, 6]
    with torch.inference_mode():
        for token in range(2 * tiny_models.POSITIONS):
            logits = next_logits(text)
            if len(text) in (2, 9, tiny_models.POSITIONS):
                torch.testing.assert_close(logits, reference(torch.tensor([text])).logits[0, -1])
            text.append(token)


def test_a_masked_batch_has_the_same_gradient_in_any_micro_batch(llama):
    class Masked:
        def batch(self, units):
            return Batch(TOKENS.numpy(), np.arange(32).reshape(2, 16) >= 13)

    config, results = pinned(llama), []
    for micro_batch in (1, 2):
        params = spec_of(config).initial()
        learner = Learner(config, InnerConfig(batch=2), 9, 1, Masked(), params, device="cpu", micro_batch=micro_batch)
        loss, _ = compute_gradient(learner, Masked().batch(None))
        results.append((loss, learner.model.named["model.norm.weight"].grad))
    losses = torch.nn.functional.cross_entropy(logits_of(llama)[:, :-1].mT, TOKENS[:, 1:], reduction="none")
    assert results[0][0] == pytest.approx(losses.flatten()[13:].mean().item(), abs=1e-5)
    torch.testing.assert_close(results[0][1], results[1][1])


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("damage", "table", "words"),
    [
        (lambda f: (f / "model.safetensors").rename(f / "pytorch_model.bin"), {}, "no weights in safetensors"),
        (lambda f: (f / "model.safetensors").write_text("version https://git-lfs.github.com"), {}, "Git LFS pointer"),
        (lambda f: (f / "model.safetensors").write_bytes(b"cut"), {}, "cannot be read: it is truncated"),
        (lambda f: (f / "config.json").unlink(), {}, "no config.json"),
        (lambda f: (f / "config.json").write_text("{"), {}, "cannot be read as JSON"),
        (lambda f: (f / "tokenizer.json").unlink(), {}, "no tokenizer files"),
        (lambda f: (f / "tokenizer.json").write_text("[]"), {}, "tokenizer cannot be loaded"),
        (lambda f: edit(f, "config.json", vocab_size=270), {}, "embedding has only 270 rows"),
        (lambda f: edit(f, "config.json", num_hidden_layers=3), {}, "model.layers.2.* is missing"),
        (lambda f: edit(f, "config.json", intermediate_size=8), {}, "another shape"),
        (lambda f: edit(f, "config.json", model_type="reef"), {}, "runs no code"),
        (lambda f: edit(f, "config.json", model_type="bert"), {}, "not a causal language model"),
        (lambda f: edit(f, "config.json", quantization_config={"bits": 4}), {}, "quantized"),
        (lambda f: None, {"context": 65}, "set --context to 64 or less"),
        (lambda f: None, {"lora_rank": 2, "lora_targets": "nothing"}, "LoRA cannot be applied to nothing"),
        (lambda f: None, {"base_dtype": "nf4"}, "only to LoRA"),
        (shutil.rmtree, {}, "there is no folder"),
    ],
)
def test_an_unusable_model_is_refused_in_one_line(damage, table, words, llama, tmp_path):
    folder = shutil.copytree(llama, tmp_path / "model")
    damage(folder)
    with pytest.raises(ConfigError, match=words) as caught:
        spec_of(pinned(folder, **table)).initial()
    assert "\n" not in str(caught.value)


def test_too_little_disk_is_found_before_the_weights_are_read(llama, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: shutil._ntuple_diskusage(10**9, 10**9, 1000))
    with pytest.raises(DiskFull, match="ATOLL_CACHE"):
        pinned(llama)


def test_settings_that_name_code_or_paths_never_reach_transformers(llama, tmp_path):
    folder = shutil.copytree(llama, tmp_path / "model")
    (folder / "own.py").write_text("raise SystemExit('this code ran')")
    kernels = {"_attn_implementation_internal": "some/kernel", "attn_implementation": "some/kernel"}
    edit(folder, "config.json", auto_map={"AutoModelForCausalLM": "own.Model"}, **kernels)
    edit(folder, "tokenizer_config.json", tokenizer_file=str(tmp_path / "private.json"))
    config = pinned(folder)
    trained(config)
    for pin in config.pins().values():
        seen = files.folder_of(pin)
        assert not (seen / "own.py").exists()
        text = "".join(path.read_text() for path in seen.glob("*config.json"))
        assert not any(word in text for word in ("own.Model", "some/kernel", "private.json"))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("name", ["../model.safetensors", "pytorch_model.bin", "adapter_config.json"])
def test_a_listing_cannot_name_other_files(name, llama):
    digest = files.add_part({name: llama / "config.json"})
    with pytest.raises(ConfigError, match="may not contain"):
        files.folder_of(files.Pin("weights", digest))


def test_a_changed_file_in_the_store_is_not_used(tmp_path):
    (tmp_path / "weights").write_bytes(b"as pinned")
    pin = files.Pin("initial", files.add_part({files.INITIAL_FILE: tmp_path / "weights"}))
    files.stored(files.listing(pin)[0].sha256).write_bytes(b"different")
    with pytest.raises(files.MissingFile, match=r"initial\.safetensors"):
        files.obtain(pin)


def test_the_model_card_states_the_facts_and_keeps_peer_text_as_text(tmp_path):
    config = pinned()
    contributors = {"12D3KooWA": "`<script>\n# x", "12D3KooWB": ""}
    found = checkpoint(config, spec_of(config).initial(), data={"path": "/home/me/corpus"}, contributors=contributors)
    export_model(found, tmp_path)
    card = (tmp_path / "README.md").read_text()
    for fact in (
        "ab" * 32,
        "ef" * 32,
        "1,234",
        "organiser's `corpus`",
        "- `'<script> # x` `12D3KooWA`",
        "- `12D3KooWB`",
    ):
        assert fact in card
    assert "/home/me" not in card + (tmp_path / "atoll.json").read_text()


def test_an_export_replaces_only_an_earlier_export_and_only_when_forced(llama, tmp_path):
    config = pinned(llama, lora_rank=2)
    found = checkpoint(config, spec_of(config).initial())
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(UsageError, match="not an exported model"):
        export_model(found, tmp_path, force=True)
    out = tmp_path / "out"
    export_model(found, out)
    (out / "notes.txt").write_text("mine")
    with pytest.raises(UsageError, match="--force"):
        export_model(found, out, merge=True)
    export_model(found, out, merge=True, force=True)
    assert {"notes.txt", "model.safetensors"} <= {path.name for path in out.iterdir()}
    assert not (out / "adapter_config.json").exists()


def test_editing_the_organisers_folder_leaves_the_pinned_files_intact(tmp_path):
    (tmp_path / "weights").write_bytes(b"before the edit")
    pin = files.Pin("initial", files.add_part({files.INITIAL_FILE: tmp_path / "weights"}))
    (tmp_path / "weights").write_bytes(b"after the edit")
    assert (files.folder_of(pin) / files.INITIAL_FILE).read_bytes() == b"before the edit"
