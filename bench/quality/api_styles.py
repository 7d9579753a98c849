"""Trains three public training styles with the defaults of ``create_run``, and again with ``codec="float32"``.

    python -m bench.quality.api_styles [resnet] [experts] [accelerate] [--codec default|float32]

The target: in eval mode, the two runs of a style end within 2 % of each other. Two peers train on data that is
generated or comes with Python, and any warning of atoll is an error. ``resnet`` needs ``pip install timm``.
"""

import argparse
import json
import math
import sysconfig
import tempfile
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch
from examples.local_run import run_peers
from torch import nn
from torch.nn.functional import cross_entropy

import atoll
from atoll.node.reporting.events import read_events

PEERS, HELD_OUT, TARGET = 2, 4000, 0.02
Figures = dict[str, float]
Batch = tuple[torch.Tensor, torch.Tensor]


def decay(optimizer: Any, peak: float, run: atoll.Run) -> None:
    for group in optimizer.param_groups:
        group["lr"] = peak * (1 + math.cos(math.pi * run.progress)) / 2


@torch.no_grad()
def accuracy(model: nn.Module, make_batch: Callable[[int], Batch]) -> float:
    torch.manual_seed(1)
    inputs, labels = make_batch(HELD_OUT)
    guesses = torch.cat([model.eval()(part).argmax(1) for part in inputs.split(500)])
    return (guesses == labels).float().mean().item()


# --- timm's ResNet-18 with a moving average


def gratings(count: int) -> Batch:
    """Return noisy 16 x 16 images of stripes, labelled with the nearest of six directions to a blurred angle."""
    labels = torch.randint(6, (count,))
    angle = ((labels + 0.3 * torch.randn(count)) * math.pi / 6)[:, None, None]
    along = torch.arange(16.0) * angle.cos() + torch.arange(16.0)[:, None] * angle.sin()
    stripes = (0.8 * along + 2 * math.pi * torch.rand(count, 1, 1)).sin()
    return stripes[:, None] + 0.5 * torch.randn(count, 3, 16, 16), labels


def resnet() -> nn.ModuleDict:
    import timm.utils  # type: ignore[import-not-found]

    network = timm.create_model("resnet18", num_classes=6)
    return nn.ModuleDict({"network": network, "ema": timm.utils.ModelEmaV3(network, 0.95).requires_grad_(False)})


def train_resnet(model: Any, address: str, state: Path) -> Figures:
    optimizer = torch.optim.SGD(model.network.parameters(), momentum=0.9, weight_decay=1e-4, fused=True)
    with atoll.join(address, model, state=state, log="quiet") as run:
        torch.manual_seed(run.seed)
        while not run.finished:
            decay(optimizer, 0.01, run)
            images, labels = gratings(32)
            optimizer.zero_grad()
            cross_entropy(model.network(images), labels, label_smoothing=0.1).backward()
            optimizer.step()
            model.ema.update(model.network)
            run.step(len(labels))
    return {"accuracy": accuracy(model.network, gratings), "EMA accuracy": accuracy(model.ema.module, gratings)}


# --- Mixtral with transformers.Trainer


def experts() -> nn.Module:
    from transformers import MixtralConfig, MixtralForCausalLM

    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_local_experts": 4}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    return MixtralForCausalLM(MixtralConfig(vocab_size=256, output_router_logits=True, **sizes, **heads))


def train_experts(model: Any, address: str, state: Path) -> Figures:
    from transformers import PrinterCallback, Trainer, TrainingArguments

    text = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    rows = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().unfold(0, 32, 32)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    examples = [{"input_ids": row, "labels": row} for row in rows[HELD_OUT:]]
    settings = TrainingArguments(
        state,
        per_device_train_batch_size=16,
        max_steps=1_000_000,
        learning_rate=3e-3,
        warmup_steps=40,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
    )
    callback = atoll.TrainerCallback(address, state=state, log="quiet", follow_schedule=True)
    trainer = Trainer(model, settings, train_dataset=examples, callbacks=[callback])
    trainer.remove_callback(PrinterCallback)
    trainer.train()
    with torch.no_grad():
        parts = rows[:HELD_OUT].split(500)
        losses = [model.eval()(part, labels=part, output_router_logits=False).loss for part in parts]
    return {"loss": torch.stack(losses).mean().item()}


# --- Accelerate with bfloat16


def table(count: int) -> Batch:
    """Return rows of unscaled columns, such as an income, an age and two rates, and a class that needs all of them."""
    hidden = torch.randn(count, 4)
    score = hidden[:, 0] * hidden[:, 1] + hidden[:, 2] - hidden[:, 3].abs() + 0.8 + 0.3 * torch.randn(count)
    return hidden * torch.tensor([20_000, 10, 0.1, 0.02]) + torch.tensor([60_000, 40, 0.5, 0.05]), (score > 0).long()


def perceptron() -> nn.Module:
    hidden = [nn.Linear(4, 128), nn.ReLU(), nn.Linear(128, 128), nn.BatchNorm1d(128), nn.ReLU()]
    return nn.Sequential(nn.BatchNorm1d(4), *hidden, nn.Linear(128, 2))


def train_perceptron(model: Any, address: str, state: Path) -> Figures:
    from accelerate import Accelerator  # type: ignore[import-untyped]

    accelerator = Accelerator(mixed_precision="bf16", gradient_accumulation_steps=2, cpu=True)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    with atoll.join(address, model, state=state, log="quiet") as run:
        torch.manual_seed(run.seed)
        while not run.finished:
            decay(optimizer, 1e-3, run)
            rows, labels = table(64)
            with accelerator.accumulate(model):
                accelerator.backward(cross_entropy(model(rows), labels))
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                run.step(128)
    return {"accuracy": accuracy(model, table)}


@dataclass(frozen=True)
class Style:
    build: Callable[[], nn.Module]
    train: Callable[[Any, str, Path], Figures]
    options: dict[str, Any] = field(default_factory=dict)


STYLES = {
    "resnet": Style(resnet, train_resnet, {"batch_size": 32, "inner_steps": 25, "rounds": 10, "averaged": "ema"}),
    "experts": Style(experts, train_experts, {"batch_size": 16, "rounds": 12}),
    "accelerate": Style(perceptron, train_perceptron, {"batch_size": 128, "rounds": 20}),
}


def take_part(style: Style, address: str, state: Path) -> None:
    warnings.filterwarnings("error", "atoll:")
    state.with_suffix(".json").write_text(json.dumps(style.train(style.build(), address, state)))


def measure(style: Style, codec: str) -> Figures:
    """Return the figures of one run, which have to be the same on all peers."""
    options: dict[str, Any] = style.options | ({} if codec == "default" else {"codec": codec})
    with tempfile.TemporaryDirectory() as temporary:
        manifest = Path(temporary, "run.toml")
        torch.manual_seed(0)
        atoll.create_run(style.build(), manifest, key=Path(temporary, "key"), peers=PEERS, **options)
        run_peers(partial(take_part, style), manifest, PEERS)
        first, *others = [json.loads(path.read_text()) for path in Path(temporary).glob("peer-*.json")]
        log = next(Path(temporary).glob("peer-*/events.jsonl"))
        commits = [event for event in read_events(log) if event["event"] == "commit" and event["averaged"]]
        print(f"averages at the outer steps {[commit['outer_step'] for commit in commits]}", flush=True)
    if any(other != first for other in others):
        raise SystemExit(f"the peers ended with different models: {[first, *others]}")
    return dict(first)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("styles", nargs="*", metavar="STYLE", help=f"{', '.join(STYLES)}; the default is all")
    parser.add_argument("--codec", choices=["default", "float32"], help="train only this one of the two runs")
    options = parser.parse_args()
    if unknown := set(options.styles) - set(STYLES):
        parser.error(f"there is no style {unknown.pop()!r}")
    for name in options.styles or STYLES:
        results = []
        for codec in [options.codec] if options.codec else ["default", "float32"]:
            results.append(measure(STYLES[name], codec))
            print(f"{name} with {codec}: {results[-1]}", flush=True)
        if options.codec:
            continue
        default, exact = results
        for figure, value in default.items():
            change = value / exact[figure] - 1
            verdict = "met" if abs(change) <= TARGET else "missed"
            print(f"{name}: {figure} {value:.4f}, float32 {exact[figure]:.4f}, {change:+.2%}, {verdict}", flush=True)


if __name__ == "__main__":
    main()
