"""Text from parameters and checkpoints."""

from pathlib import Path

import numpy as np
import pytest

from atoll.node.inference.generate import generate, sample
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.models.export import Metadata, save
from atoll.node.models.tensor_specs import tensor_specs
from atoll.node.training.learner import Learner
from atoll.protocol.base.errors import CheckpointError
from atoll.protocol.diloco.initial_weights import theta0

MODEL = ModelConfig.from_table({"width": 32, "heads": 2, "kv_heads": 2, "ffn": 64, "layers": 1, "context": 16})


@pytest.fixture(scope="module")
def params() -> np.ndarray:
    """Return weights trained briefly on one sentence."""
    text = np.frombuffer(b"spam and eggs. " * 200, np.uint8)
    flat = theta0(0, tensor_specs(MODEL))
    learner = Learner(MODEL, InnerConfig(), 100, 1, text, flat, device="cpu")
    for i in range(80):
        learner.step(np.arange(i * 4, i * 4 + 4), 0, i)
    return flat


@pytest.mark.slow
def test_it_says_what_it_has_learnt(params: np.ndarray) -> None:
    assert sample(params, MODEL, "spam and", 22, temperature=0) == "spam and eggs. spam and eggs. "


def test_a_seed_gives_one_text(params: np.ndarray) -> None:
    texts = [sample(params, MODEL, "", 40, 2.0, seed=s) for s in (1, 1, 2)]
    assert texts[0] == texts[1] != texts[2]


def test_from_a_checkpoint(params: np.ndarray, tmp_path: Path) -> None:
    save(tmp_path, params, Metadata("00" * 32, "t", MODEL.to_table(), 1, 1, 1, "11" * 32))
    assert generate(tmp_path, "spam a", 5, 0, device="cpu") == "spam and egg"[:11]
    with pytest.raises(CheckpointError):
        generate(tmp_path / "nothing.safetensors", "x")


def test_bytes_that_are_no_text_do_not_break_it() -> None:
    assert "�" in sample(theta0(0, tensor_specs(MODEL)), MODEL, "é", 200, 3.0)


def test_a_prompt_that_is_no_utf_8(params: np.ndarray) -> None:
    assert sample(params, MODEL, "caf\udce9", 0) == "caf\ufffd"
