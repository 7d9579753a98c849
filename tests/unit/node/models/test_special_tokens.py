"""The ids of BOS, EOS and padding in a model whose run has another tokenizer."""

import json

import pytest
import torch
import transformers

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.stage_network import build_stage
from atoll.organiser.drafts.stage_drafts import cut_model
from atoll.organiser.exports.model_export import export_model
from tests.support import tiny_models

from .hf_models import checkpoint, edit, pinned

pytestmark = pytest.mark.slow

QUOTE = 2
"""The id of the quotation mark in the tiny tokenizer, whose EOS is 0."""
OLD = {"bos_token_id": 1, "eos_token_id": QUOTE, "pad_token_id": QUOTE}


@pytest.fixture
def base(tmp_path):
    folder = tiny_models.write_model(tmp_path / "base", tied=False)
    edit(folder, "config.json", **OLD)
    edit(folder, "generation_config.json", **OLD, suppress_tokens=[7], do_sample=True, temperature=0.5)
    return folder


def other_tokenizer(folder, **tokens):
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny_models.write_tokenizer(folder))
    assert tokenizer.encode('"') == [QUOTE]
    tokenizer.add_special_tokens(tokens)
    tokenizer.save_pretrained(folder)
    return tokenizer


def exported(config, folder, **options):
    export_model(checkpoint(config, spec_of(config).initial()), folder, **options)
    return folder


def ids(settings):
    return [getattr(settings, key) for key in OLD]


@pytest.mark.parametrize("from_scratch", [False, True])
@pytest.mark.parametrize("tokens", [{}, {"bos_token": "<s>", "pad_token": "<pad>"}])
def test_the_model_and_its_export_have_the_ids_of_the_tokenizer(base, tokens, from_scratch, tmp_path):
    tokenizer = other_tokenizer(tmp_path / "other", **tokens)
    config = pinned(base, tokenizer=str(tmp_path / "other"), from_scratch=from_scratch)
    spec = spec_of(config)
    network = spec.build(torch.from_numpy(spec.initial()))
    network(torch.tensor([[5, QUOTE, 6]])).sum().backward()
    embedding = network.named["model.embed_tokens.weight"]
    assert embedding[QUOTE].any()
    assert embedding.grad[QUOTE].any()

    model = transformers.AutoModelForCausalLM.from_pretrained(exported(config, tmp_path / "export"))
    assert ids(model.config) == ids(tokenizer)
    generation = model.generation_config
    assert ids(generation) == [tokenizer.bos_token_id, [tokenizer.eos_token_id], tokenizer.pad_token_id]
    assert (generation.suppress_tokens, generation.temperature) == (None, 0.5)


def test_the_token_that_ends_a_text_is_trained_although_it_pads_too(base, tmp_path):
    other_tokenizer(tmp_path / "other", pad_token="<|endoftext|>")
    config = pinned(base, tokenizer=str(tmp_path / "other"), from_scratch=True)
    model = transformers.AutoModelForCausalLM.from_pretrained(exported(config, tmp_path / "export"))
    assert model.get_input_embeddings().weight[0].any()
    assert (model.config.pad_token_id, model.generation_config.pad_token_id) == (None, 0)


def test_a_tokenizer_without_an_eos_gives_the_token_that_ends_the_runs_texts(base, tmp_path):
    tokenizer = other_tokenizer(tmp_path / "other", sep_token="[SEP]")
    edit(tmp_path / "other", "tokenizer_config.json", eos_token=None)
    spec = spec_of(pinned(base, tokenizer=str(tmp_path / "other")))
    assert spec.load().config.eos_token_id == tokenizer.sep_token_id


def test_a_new_model_follows_the_tokenizer_in_its_own_folder_even_if_the_old_ids_lie_beyond_it(base):
    edit(base, "config.json", pad_token_id=50_000)
    assert ids(spec_of(pinned(base, from_scratch=True)).load().config) == [None, 0, None]


def test_a_published_model_keeps_what_it_states(base, tmp_path):
    settings = json.loads((exported(pinned(base), tmp_path / "export") / "config.json").read_text())
    assert {key: settings[key] for key in OLD} == OLD


def test_a_chat_model_keeps_its_further_stops_with_a_copy_of_its_tokenizer(base, tmp_path):
    turn = other_tokenizer(tmp_path / "copy", additional_special_tokens=["<turn>"]).convert_tokens_to_ids("<turn>")
    own = {"bos_token_id": 0, "eos_token_id": [0, turn], "pad_token_id": None}
    for name in ("config.json", "generation_config.json"):
        edit(base, name, **own)
    folder = exported(pinned(base, tokenizer=str(tmp_path / "copy")), tmp_path / "export")
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    assert ids(model.config) == ids(model.generation_config) == list(own.values())


def test_stages_and_the_base_of_an_adapter_follow_the_tokenizer_too(base, tmp_path):
    other_tokenizer(tmp_path / "other")
    table = {"source": "hf", "name": str(base), "context": 20, "tokenizer": str(tmp_path / "other")}
    staged = read_model_table(cut_model(table, 2))
    first = spec_of(staged).stage(0)
    assert build_stage(first, torch.zeros(first.parameters)).model.get_input_embeddings().padding_idx is None
    adapter = exported(pinned(**table, lora_rank=2), tmp_path / "adapter")
    for folder in (exported(staged, tmp_path / "staged"), adapter / "base"):
        assert ids(transformers.AutoConfig.from_pretrained(folder)) == [None, 0, None]
        assert transformers.GenerationConfig.from_pretrained(folder).eos_token_id == [0]
