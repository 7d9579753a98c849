"""A base model in 4 bits stays the same on every CPU, whether it is evaluated or trained."""

import pytest
import torch

from atoll.node.models.catalog import spec_of
from tests.support import tiny_models

from .hf_models import TOKENS, pinned


@pytest.mark.slow
def test_an_evaluation_changes_neither_the_logits_nor_the_gradients(tmp_path, monkeypatch):
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: True)
    spec = spec_of(pinned(tiny_models.write_model(tmp_path / "model", "llama"), lora_rank=2, base_dtype="nf4"))
    network = spec.build(torch.from_numpy(spec.initial()))

    def step():
        network.train()
        logits = network(TOKENS)
        return [logits, *torch.autograd.grad(logits.square().sum(), list(network.named.values()))]

    before = step()
    network.eval()
    with torch.no_grad():
        network(TOKENS)
    torch.testing.assert_close(step(), before, rtol=0, atol=0)
