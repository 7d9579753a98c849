"""A release of transformers that lacks a private function fails clearly, and only for the models that need it."""

import re
from pathlib import Path

import pytest
import torch

from atoll.node.models.catalog import spec_of
from atoll.node.models.huggingface import hf_loading, hf_network
from atoll.node.models.huggingface.tested_release import TESTED_TRANSFORMERS
from atoll.protocol.base.errors import ResourceError
from tests.support import tiny_models

from .hf_models import pinned


@pytest.mark.slow
def test_without_grouped_products(llama, tmp_path, monkeypatch):
    dense, experts = (spec_of(pinned(base)) for base in (llama, tiny_models.write_model(tmp_path, "qwen3_moe")))
    monkeypatch.delattr("transformers.integrations.moe._grouped_mm")
    monkeypatch.setattr(hf_network, "_round_grouped_products", hf_network._round_grouped_products.__wrapped__)
    dense.build(torch.from_numpy(dense.initial()))
    with pytest.raises(ResourceError, match=r"mixture of experts with transformers .*transformers=="):
        experts.build(torch.from_numpy(experts.initial()))


@pytest.mark.slow
def test_without_dequantizing_one_matrix(monkeypatch):
    monkeypatch.delattr("transformers.integrations.finegrained_fp8.Fp8Dequantize._dequantize_one")
    with pytest.raises(ResourceError, match=r"FP8 with transformers .*transformers=="):
        hf_loading._allow_partial_blocks.__wrapped__()


def test_the_recommended_release_is_the_tested_one():
    constraints = (Path(__file__).parents[4] / "constraints.txt").read_text()
    assert re.search(r"^transformers==(\S+)", constraints, re.M)[1] == TESTED_TRANSFORMERS
