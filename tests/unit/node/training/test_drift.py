"""The evaluator's drift is the KL divergence from the base that transformers and peft give."""

import numpy as np
import pytest
import torch

from atoll.node.data.rehearsal import HELD_OUT, conversations
from atoll.node.inference import drift
from atoll.node.inference.evaluate import Evaluator
from atoll.node.models.catalog import spec_of
from atoll.organiser.drafts.manifest_draft import build_manifest
from atoll.organiser.drafts.tables import Tables
from tests.support.tiny_chat import TEMPLATE, write_chat_model, write_conversations
from tests.support.tiny_models import write_corpus, write_model

pytestmark = pytest.mark.slow
LORA = {"lora_rank": 2}
CONTEXT = 512


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("drift")
    write_chat_model(folder / "model")
    config = folder / "model" / "config.json"
    config.write_text(config.read_text().replace('embeddings": 64', f'embeddings": {CONTEXT}'))
    write_model(folder / "base")
    (write_chat_model(folder / "templated base") / "generation_config.json").write_text('{"eos_token_id": 5}')
    write_conversations(folder / "chats")
    write_corpus(folder / "text")
    (folder / "held.txt").write_text("The tide rises over the reef. " * 200)  # So small a text holds nothing out.
    return folder


def opened(files, model, stages=1, name="model", path="chats", context=CONTEXT, val=None, **data):
    """Return an evaluator, the model's spec, and weights that differ from the initial ones."""
    data = {"source": "files", "path": str(files / path)} | data
    if val is not None:
        data["val_path"] = str(files / val)
    model = {"source": "hf", "name": str(files / name), "context": context} | model
    manifest = build_manifest({"model": model, "data": data, "stages": {"count": stages}}, digest=False)
    tables = Tables.of(manifest.model_dump())
    spec = spec_of(tables.model)
    weights = spec.initial() + np.random.default_rng(0).normal(0, 0.1, spec.parameters).astype(np.float32)
    return Evaluator(tables.model, tables.data), spec, weights


@torch.no_grad()
def expected_drift(base_folder, export):
    from peft import AutoPeftModelForCausalLM
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(base_folder)
    base = AutoModelForCausalLM.from_pretrained(base_folder)
    loader = AutoPeftModelForCausalLM if (export / "adapter_config.json").exists() else AutoModelForCausalLM
    model = loader.from_pretrained(export)
    divergences = []
    for turns in conversations()[-HELD_OUT:]:
        messages = [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(turns)]
        for end in range(2, len(messages) + 1, 2):
            prompt = tokenizer.apply_chat_template(messages[: end - 1], add_generation_prompt=True)["input_ids"]
            tokens = torch.tensor([tokenizer.apply_chat_template(messages[:end])["input_ids"]])
            p, q = (
                torch.distributions.Categorical(logits=one(input_ids=tokens).logits[0, len(prompt) - 1 : -1])
                for one in (base, model)
            )
            divergences.append(torch.distributions.kl_divergence(p, q))
    return float(torch.cat(divergences).mean())


@pytest.mark.long_after(2)
@pytest.mark.parametrize(
    "options",
    [
        {"model": LORA},
        {"model": {}},
        {"model": LORA, "stages": 2},
        {"model": {}, "stages": 2, "path": "text", "val": "held.txt"},
    ],
    ids=["lora", "all weights", "lora in stages", "stages on plain text"],
)
def test_the_drift_is_that_of_transformers(files, tmp_path, options):
    evaluator, spec, weights = opened(files, **options)
    loss = evaluator.loss(weights)
    spec.export(weights, tmp_path)
    expected = expected_drift(files / "model", tmp_path)
    assert expected > 0.005
    assert evaluator.drift(weights) == pytest.approx(expected, rel=1e-3)
    assert evaluator.drift(spec.initial()) == pytest.approx(0, abs=1e-6)
    assert evaluator.loss(weights) == loss


@pytest.mark.long
def test_unlikely_tokens_count_as_one_and_the_base_is_computed_once(files, monkeypatch):
    evaluator, spec, weights = opened(files, {})
    exact = evaluator.drift(weights)
    monkeypatch.setattr(drift, "KEPT_TOKENS", 200)
    compact = opened(files, {})[0]
    assert 0.5 * exact < compact.drift(weights) < exact
    monkeypatch.setattr(type(spec), "initial", None)
    assert compact.drift(weights) > 0


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    "options",
    [
        {"model": LORA, "name": "templated base", "path": "text", "context": 64},
        {"model": LORA | {"lora_tokens": "0"}},
        {"model": {"from_scratch": True}},
        {"model": LORA, "chat_template": f"Chat. {TEMPLATE}"},
        {"model": LORA, "name": "base", "path": "text", "context": 64},
    ],
    ids=["a base with a template", "new markers", "from scratch", "another template", "no template"],
)
def test_only_a_chat_model_has_a_drift(files, options):
    evaluator, _, weights = opened(files, **options)
    assert evaluator.drift(weights) is None
