"""A base model learns the markers of a chat template, and its exports compute what was trained."""

import json

import numpy as np
import peft
import pytest
import torch
import transformers

from atoll.node.data.loader import open_samples
from atoll.node.models.catalog import spec_of
from atoll.node.training.learner import Learner
from atoll.organiser.drafts.draft_to_manifest import model_table
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.manifest_verify import verify
from atoll.organiser.drafts.model_turns import new_run, with_markers
from atoll.organiser.drafts.tables import Tables
from atoll.organiser.exports.model_export import export_model
from atoll.protocol.base.errors import ManifestError
from tests.support import tiny_models
from tests.support.losses import loss_on

from .hf_models import TOKENS, checkpoint, edit, pinned

pytestmark = pytest.mark.slow

TEMPLATE = (
    "{% for m in messages %}<|turn|>{{ m.role }} {{ m.content }}<|done|>{% endfor %}"
    "{% if add_generation_prompt %}<|turn|>assistant {% endif %}"
)
TURN, DONE = 290, 291


def write_base(folder, *, is_trained=False, **options):
    """Write a model whose tokenizer has the template, its markers and spare tokens, all with the same rows."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny_models.write_model(folder, **options))
    tokenizer.add_tokens(["<|turn|>", "<|done|>", *(f"<spare{i}>" for i in range(8))], special_tokens=True)
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    for table in () if is_trained else (model.get_input_embeddings(), model.get_output_embeddings()):
        table.weight.data[TURN:] = table.weight.data[TURN].clone()
    model.save_pretrained(folder)
    return folder


@pytest.fixture
def new(tmp_path):
    """Returns a function that makes a new run on conversations, as `manifest new` does."""
    turns = [[("user", f"the reef {i}"), ("assistant", "the tide")] for i in range(60)]
    rows = [{"messages": [{"role": role, "content": text} for role, text in row]} for row in turns]
    (tmp_path / "chats.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    def make(*words, **flags):
        given = read_flags({"data": [str(tmp_path / "chats.jsonl")], "context": 48, "batch": 2} | flags, words)
        return verify(manifest := new_run(given, model_table(given))), manifest

    return make


def moved(config):
    spec = spec_of(config)
    params = spec.initial() + np.random.default_rng(0).normal(0, 0.003, spec.parameters).astype(np.float32)
    return params, spec.build(torch.from_numpy(params)).eval()


@pytest.mark.long
def test_lora_learns_to_end_its_turn_with_the_default_rate(new, tmp_path):
    base = str(write_base(tmp_path / "base", tied=False))

    def chance(tables: Tables):
        samples, params = open_samples(tables.data, spec := spec_of(tables.model)), spec.initial()
        learner = Learner(tables.model, tables.inner, 100, 1, samples, params, device="cpu")
        for step in range(50):
            learner.step(np.arange(2) + 2 * step, 0, step)
        batch = samples.batch(np.arange(1))
        tokens = torch.from_numpy(batch.tokens)
        ends = (tokens[:, 1:] == DONE) & torch.from_numpy(batch.mask)
        return learner.model(tokens[:, :-1]).softmax(-1)[ends][0, DONE].item()

    tables, _ = new(model=base, lora=4)
    assert tables.model.lora_tokens == f"{TURN},{DONE}"
    assert chance(tables) > 0.3
    assert chance(new("model.lora_tokens=", model=base, lora=4)[0]) <= 0.1


@pytest.mark.long
def test_rows_stay_frozen_for_a_tuned_model_and_for_text(new, small_corpus, tmp_path, capsys):
    base = str(write_base(tmp_path / "base"))
    assert new(model=str(write_base(tmp_path / "tuned", is_trained=True)), lora=2)[0].model.lora_tokens is None
    assert new(model=base, lora=2, data=[str(small_corpus)])[0].model.lora_tokens is None
    assert "end its turns" not in capsys.readouterr().err
    with pytest.raises(ManifestError, match="lora_tokens does not go with --stages"):
        new(model=base, lora=2, stages=2)


@pytest.mark.parametrize(
    ("options", "flags"),
    [
        ({"vocab": 290}, {"lora": 2}),
        pytest.param({"vocab": 291, "tied": False}, {"lora": 2, "stages": 2}, marks=pytest.mark.long),
        pytest.param({"family": "gemma3_text"}, {"lora": 2}, marks=pytest.mark.long),
        pytest.param({"family": "gpt2", "vocab": 290}, {"lora": 2, "optimizer": "muon"}, marks=pytest.mark.long),
        pytest.param({"vocab": 290}, {}, marks=pytest.mark.long),
        ({"vocab": 290}, {"stages": 2}),
    ],
)
def test_missing_markers_become_tokens_and_every_export_computes_the_same(options, flags, new, tmp_path):
    base = tiny_models.write_model(tmp_path / "base", **options)
    tables, manifest = new(model=str(base), chat_template=TEMPLATE, **flags)
    (params, network), tokens = moved(tables.model), torch.cat([TOKENS, torch.tensor([[TURN, DONE, 5]] * 2)], 1)
    found = checkpoint(tables.model, params, data=dict(manifest.data))
    export_model(found, tmp_path / "whole", merge=True)
    models = [transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "whole")]
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "whole").encode("<|turn|><|done|>") == [TURN, DONE]
    assert DONE in models[0].generation_config.eos_token_id
    if "lora" in flags:
        export_model(found, tmp_path / "adapter")
        models.append(peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter"))
        continued = spec_of(new(init_from=tmp_path / "adapter", **flags)[0].model)
        np.testing.assert_allclose(continued.initial(), params, atol=1e-7)
    for model in models:
        torch.testing.assert_close(model.eval()(input_ids=tokens).logits, network(tokens), rtol=0, atol=1e-4)
    whole = loss_on(network, tokens)
    network.logits_at_once = 1000
    torch.testing.assert_close(loss_on(network, tokens), whole)


def test_a_built_in_model_gets_rows_for_the_markers(new, tmp_path):
    tables, _ = new(preset="demo", tokenizer=str(tiny_models.write_tokenizer(tmp_path / "own")), chat_template=TEMPLATE)
    tokenizer = transformers.AutoTokenizer.from_pretrained(spec_of(tables.model).tokenizer_folder())
    assert (tokenizer.encode("<|turn|><|done|>"), tables.model.vocab) == ([TURN, DONE], 320)


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("data", "stop"),
    [({}, 0), ({"packing": "best-fit"}, DONE), ({"chat_template": TEMPLATE + "{{ eos_token }}"}, DONE)],
    ids=["text", "own template", "borrowed template"],
)
def test_converters_find_the_end_of_a_turn_if_it_was_trained(data, stop, tmp_path):
    config, out = pinned(write_base(tmp_path / "base")), tmp_path / "out"
    export_model(checkpoint(config, spec_of(config).initial(), data=data), out)
    tokenizer = transformers.AutoTokenizer.from_pretrained(out)
    assert tokenizer.eos_token_id == transformers.AutoConfig.from_pretrained(out).eos_token_id == stop
    is_borrowed = "chat_template" in data
    assert ("chat_template" in json.loads((out / "tokenizer_config.json").read_text())) == is_borrowed
    text = tokenizer.apply_chat_template([{"role": "user", "content": "a"}], tokenize=False)
    assert text == "<|turn|>user a<|done|>" + "<|endoftext|>" * is_borrowed
    assert '(eq .Role "assistant") }}{{ "<|done|><|turn|>assistant " }}' in (out / "Modelfile").read_text()


def test_markers_do_not_take_the_ids_of_tokens_that_only_the_settings_list(tmp_path):
    base = tiny_models.write_model(tmp_path / "base")
    listed = {"0": {"content": "<|endoftext|>", "special": True}, "290": {"content": "<think>", "special": False}}
    edit(base, "tokenizer_config.json", added_tokens_decoder=listed)
    given = read_flags({"model": str(base), "chat_template": TEMPLATE})
    tokenizer = transformers.AutoTokenizer.from_pretrained(with_markers(given, model_table(given))["tokenizer"])
    assert tokenizer.encode("<think><|turn|><|done|>") == [290, 291, 292]


@pytest.mark.long_after(1)
@pytest.mark.parametrize("targets", ["q_proj,embed_tokens,lm_head", "lm_head", "embed_tokens"])
def test_a_merge_of_adapters_on_tied_tables_equals_the_adapter(targets, llama, tmp_path):
    params, network = moved(config := pinned(llama, lora_rank=2, lora_targets=targets))
    export_model(checkpoint(config, params), tmp_path / "out", merge=True)
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert not model.config.tie_word_embeddings
    torch.testing.assert_close(model(TOKENS).logits, network(TOKENS), rtol=0, atol=1e-5)
