"""The transformer, its layout, and the learner that steps it."""

import subprocess
import sys

import numpy as np
import pytest
import torch

from atoll.node.devices.device import choose_device
from atoll.node.models import transformer as model_module
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.node.models.device_batch import DeviceBatch
from atoll.node.models.network import Outputs
from atoll.node.models.presets import PRESETS
from atoll.node.models.rms_norm import RMSNorm
from atoll.node.models.tensor_specs import count_parameters, matrices, tensor_specs
from atoll.node.models.transformer import Transformer
from atoll.node.training.learner import Learner
from atoll.protocol.base.errors import ManifestError, ResourceError
from atoll.protocol.diloco.initial_weights import theta0
from tests.support.engines import change_settings
from tests.support.losses import loss_on

TABLE = {"architecture": "qwen3", "width": 32, "layers": 2, "heads": 4, "kv_heads": 2, "ffn": 48, "context": 16}


def make(**overrides: object) -> tuple[ModelConfig, np.ndarray, Transformer]:
    model = ModelConfig.from_table({**TABLE, **overrides})
    flat = theta0(0, tensor_specs(model))
    return model, flat, Transformer(model, torch.from_numpy(flat))


def learner(text: np.ndarray, micro_batch: int | None = None, **inner: object) -> Learner:
    model, flat, _ = make()
    return Learner(model, InnerConfig.from_table(inner), 10, 10, text, flat, device="cpu", micro_batch=micro_batch)


@pytest.fixture
def text() -> np.ndarray:
    return np.frombuffer(b"the quick brown fox jumps over the lazy dog. " * 100, np.uint8)


def test_parameters_are_views_in_flat_order() -> None:
    model, flat, transformer = make()
    with torch.no_grad():
        for number, parameter in enumerate(transformer.named.values()):
            parameter.fill_(number)
    at = 0
    for number, spec in enumerate(tensor_specs(model)):
        assert (flat[at : at + spec.size] == number).all()
        at += spec.size
    assert at == count_parameters(model) == flat.size


def test_a_byte_depends_on_those_before_it_only() -> None:
    _, _, transformer = make()
    tokens = torch.randint(0, 256, (1, 16))
    changed = tokens.clone()
    changed[0, 9] ^= 1
    before, after = transformer(tokens), transformer(changed)
    assert torch.equal(before[0, :9], after[0, :9])
    assert not torch.equal(before[0, 9:], after[0, 9:])


def test_attention_sees_relative_positions() -> None:
    """A repeated pair of bytes at two places gives the same logits when nothing else is in sight."""
    _, _, transformer = make(layers=1)
    one = transformer(torch.tensor([[7]]))[0, 0]
    same = transformer(torch.tensor([[7, 7, 7, 7]]))[0]
    torch.testing.assert_close(same, one.expand_as(same), rtol=1e-4, atol=1e-5)


def test_heads_that_share_keys_see_the_same_where_each_gets_a_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys are copied in float32 on CUDA, where grouped attention needs memory quadratic in the context."""
    _, _, transformer = make()
    tokens, qkv = torch.randint(0, 256, (2, 17)), transformer.named["layers.0.qkv"]
    attend, asked, found = torch.nn.functional.scaled_dot_product_attention, [], []

    def noted(*args: torch.Tensor, enable_gqa: bool, **options: bool) -> torch.Tensor:
        asked.append(enable_gqa)
        return attend(*args, enable_gqa=enable_gqa, **options)

    monkeypatch.setattr(model_module.F, "scaled_dot_product_attention", noted)
    rule = model_module.groups_cost_memory
    for place in ("cpu", "cuda"):
        monkeypatch.setattr(model_module, "groups_cost_memory", lambda _, place=place: rule(torch.device(place)))
        loss = loss_on(transformer, tokens)
        found.append((loss, *torch.autograd.grad(loss, [qkv])))
    assert asked == [True, True, False, False]
    torch.testing.assert_close(found[1], found[0])
    monkeypatch.setattr(torch, "is_autocast_enabled", lambda device: device == "cuda")
    for dtype, costs in ((torch.bfloat16, False), (torch.float16, True)):
        monkeypatch.setattr(torch, "get_autocast_dtype", lambda _, dtype=dtype: dtype)
        assert rule(torch.device("cuda")) == costs


@pytest.mark.parametrize("is_transposed", [False, True])
def test_the_norm_has_the_values_and_gradients_of_torch(is_transposed: bool) -> None:
    torch.manual_seed(0)
    x, gradient = torch.randn(2, 3, 5, 4, 8) + 1
    x = (x.transpose(1, 2).contiguous().transpose(1, 2) if is_transposed else x).requires_grad_()
    gain = torch.nn.Parameter(torch.randn(8))
    outputs = RMSNorm(gain)(x), torch.nn.functional.rms_norm(x, (8,), gain, 1e-5)
    found, expected = ((y, *torch.autograd.grad(y, (x, gain), gradient)) for y in outputs)
    torch.testing.assert_close(found, expected)


def test_tied_head_is_the_embedding() -> None:
    _, flat, transformer = make(tied=True)
    assert transformer.head is transformer.embedding
    assert flat.size == count_parameters(ModelConfig.from_table(TABLE)) - 256 * 32
    loss_on(transformer, torch.randint(0, 256, (2, 17))).backward()
    assert all(p.grad is not None for p in transformer.named.values())


def test_loss_starts_near_uniform() -> None:
    _, _, transformer = make()
    assert loss_on(transformer, torch.randint(0, 256, (8, 17))).item() == pytest.approx(np.log(256), abs=0.4)


@pytest.mark.parametrize(
    ("preset", "low", "high"),
    [
        ("demo", 0.1e6, 0.5e6),
        ("tiny", 0.5e6, 1.5e6),
        ("10m", 9e6, 12e6),
        ("60m", 55e6, 66e6),
        ("150m", 135e6, 165e6),
        ("400m", 360e6, 440e6),
        ("1b", 0.9e9, 1.1e9),
    ],
)
def test_preset_sizes(preset: str, low: float, high: float) -> None:
    assert low < count_parameters(ModelConfig.from_table({"preset": preset})) < high


def test_a_full_table_reads_back() -> None:
    for preset in PRESETS:
        model = ModelConfig.from_table({"preset": preset, "seed": 5})
        assert ModelConfig.from_table(model.to_table()) == model
    assert InnerConfig.from_table(InnerConfig().to_table()) == InnerConfig()
    assert DataConfig.from_table(DataConfig().to_table()) == DataConfig()


@pytest.mark.parametrize(
    ("kind", "table", "words"),
    [
        (ModelConfig, {"widht": 64}, "width"),
        (ModelConfig, {"preset": "huge"}, "demo"),
        (ModelConfig, {"width": 30, "heads": 4}, "multiple of heads"),
        (ModelConfig, {"heads": 4, "kv_heads": 3}, "multiple of kv_heads"),
        (ModelConfig, {"layers": "two"}, "model.layers"),
        (InnerConfig, {"lr": -1}, "inner.lr"),
        (InnerConfig, {"optimizer": "moun"}, "muon"),
        (DataConfig, {"source": "text", "files": "abc"}, "data.files"),
        (DataConfig, {"path": "x"}, "path is only for"),
    ],
)
def test_a_wrong_table_is_explained(kind: type[ModelConfig], table: dict[str, object], words: str) -> None:
    with pytest.raises(ManifestError, match=words):
        kind.from_table(table)


@pytest.mark.slow
def test_layout_and_config_need_no_torch() -> None:
    code = "import sys, atoll.node.models.tensor_specs, atoll.node.islands.process_island, atoll.node.data"
    code += "; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_muon_takes_the_matrices_of_the_layers() -> None:
    model, _, transformer = make()
    for name, rows in matrices(model):
        assert sum(rows) == transformer.named[name].shape[0]
    assert {n for n, _ in matrices(model)} == {
        n for n, p in transformer.named.items() if p.dim() == 2 and n not in ("embedding", "head")
    }


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["muon", "adamw"])
def test_it_learns_in_place(text: np.ndarray, optimizer: str) -> None:
    one = learner(text, optimizer=optimizer)
    memory = one.host.numpy()
    before = memory.copy()
    losses = [one.step(np.arange(i * 4, i * 4 + 4), 0, 5) for i in range(30)]
    assert np.mean(losses[-5:]) < np.mean(losses[:2]) - 1.5
    assert not np.array_equal(before, memory)


def test_micro_batches_change_nothing_but_memory(text: np.ndarray) -> None:
    whole, parts = learner(text, batch=6), learner(text, micro_batch=4, batch=6)
    for i in range(3):
        units = np.arange(i * 6, i * 6 + 6)
        assert whole.step(units, 0, 5) == pytest.approx(parts.step(units, 0, 5), rel=1e-5)
    np.testing.assert_allclose(whole.host.numpy(), parts.host.numpy(), atol=2e-3)


def test_out_of_memory_halves_the_micro_batch_and_repeats_the_step(
    text: np.ndarray, monkeypatch: pytest.MonkeyPatch
) -> None:
    tight, roomy = learner(text, batch=8), learner(text, micro_batch=2, batch=8)
    outputs = Transformer.outputs

    def scarce(self: Transformer, batch: DeviceBatch) -> Outputs:
        value = outputs(self, batch)
        if len(batch.inputs) > 2:
            raise torch.OutOfMemoryError("out of memory: tried to allocate 1 TiB")
        return value

    monkeypatch.setattr(Transformer, "outputs", scarce)
    for i in range(2):
        units = np.arange(i * 8, i * 8 + 8)
        assert tight.step(units, 0, 5) == roomy.step(units, 0, 5)
    assert tight.settings.micro_batch == 2
    assert np.array_equal(tight.host.numpy(), roomy.host.numpy())


def test_a_sequence_that_never_fits_is_said_so(text: np.ndarray, monkeypatch: pytest.MonkeyPatch) -> None:
    def none(self: Transformer, batch: DeviceBatch) -> Outputs:
        raise torch.OutOfMemoryError("out of memory")

    one = learner(text)
    monkeypatch.setattr(Transformer, "outputs", none)
    with pytest.raises(ResourceError, match="does not fit"):
        one.step(np.arange(4), 0, 0)


def test_a_long_step_can_be_interrupted_between_sequences(text: np.ndarray) -> None:
    interrupted, whole = learner(text), learner(text)
    change_settings(interrupted, micro_batch=1)
    change_settings(whole, micro_batch=8)
    calls = []
    loss = interrupted.step(np.arange(8), 0, 5, lambda: calls.append(1))
    assert len(calls) == 7
    assert loss == pytest.approx(whole.step(np.arange(8), 0, 5, lambda: pytest.fail("a short one is not interrupted")))
    np.testing.assert_allclose(interrupted.host.numpy(), whole.host.numpy(), atol=1e-5)


def test_a_step_that_is_given_up_changes_nothing(text: np.ndarray) -> None:
    one, other = learner(text), learner(text)
    before = one.host.numpy().copy()
    for each in (one, other):
        change_settings(each, micro_batch=1)
    with pytest.raises(KeyError):
        one.step(np.arange(8), 0, 5, lambda: {}["no"])
    assert np.array_equal(one.host.numpy(), before)
    assert one.step(np.arange(8), 0, 5) == other.step(np.arange(8), 0, 5)
    assert np.array_equal(one.host.numpy(), other.host.numpy())


def test_a_gradient_that_is_not_finite_changes_nothing(text: np.ndarray) -> None:
    one = learner(text)
    one.host[-1] = float("nan")
    before = one.host.numpy().copy()
    for steps in (1, 2):
        one.step(np.arange(4), 0, 5)
        assert one.consecutive_skips == steps
    np.testing.assert_array_equal(before, one.host.numpy())
    one.host[-1] = 0.0
    one.step(np.arange(4), 0, 5)
    assert one.consecutive_skips == 0


@pytest.mark.parametrize("name", ["cuda:63", "gpu", "meta"])
def test_an_absent_device_is_refused(name: str) -> None:
    with pytest.raises(ResourceError, match="device"):
        choose_device(name)
