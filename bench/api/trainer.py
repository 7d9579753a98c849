"""Checks that a second peer with ``atoll.TrainerCallback`` helps, although both run one script with the default seed.

    python -m bench.api.trainer [--rounds N] [--inner-steps N]

The targets: the peers share under 1 % of their batches, and reach a lower held-out loss than a plain Trainer that takes
as many steps as the faster of them. A lone peer in a run of its own is shown too. It takes at least as many steps.
"""

import argparse
import json
import multiprocessing
import sysconfig
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import torch
from examples.local_run import run_peers
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, default_data_collator

import atoll

CONTEXT, HELD_OUT = 32, 1024


class StopAt(TrainerCallback):  # type: ignore[misc]
    def __init__(self, steps: int) -> None:
        self.steps = steps

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        control.should_training_stop |= state.global_step >= self.steps


def network() -> GPT2LMHeadModel:
    torch.manual_seed(0)
    sizes = {"vocab_size": 256, "n_positions": CONTEXT, "n_embd": 64, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))


def train(address: str | None, state: Path, steps: int = 0) -> None:
    """Train on the standard library's sources, and write the batches and the held-out loss beside ``state``."""
    text = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    rows = torch.frombuffer(bytearray(text), dtype=torch.uint8).long().unfold(0, CONTEXT, CONTEXT)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    examples, batches = [{"input_ids": row, "labels": row} for row in rows], []

    def collate(items: list[dict[str, torch.Tensor]]) -> Any:
        batches.append(hash(tuple(sorted(tuple(item["input_ids"].tolist()) for item in items))))
        return default_data_collator(items)

    settings = TrainingArguments(
        state, max_steps=10**6, learning_rate=1e-3, lr_scheduler_type="constant", save_strategy="no", disable_tqdm=True
    )
    callback = atoll.TrainerCallback(address, state=state, log="quiet") if address else StopAt(steps)
    trainer = Trainer(network(), settings, collate, examples[HELD_OUT:], examples[:HELD_OUT], callbacks=[callback])
    trainer.train()
    result = {"batches": batches[: trainer.state.global_step], "loss": trainer.evaluate()["eval_loss"]}
    state.with_suffix(".json").write_text(json.dumps(result))


def run(folder: Path, peers: int, rounds: int, inner_steps: int) -> list[dict[str, Any]]:
    folder.mkdir()
    manifest = folder / "run.toml"
    atoll.create_run(network(), manifest, key=folder / "key", rounds=rounds, inner_steps=inner_steps, quorum=peers)
    run_peers(train, manifest, peers)
    return [json.loads(path.read_text()) for path in sorted(folder.glob("peer-*.json"))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--inner-steps", type=int, default=50)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        first, second = run(folder / "two", 2, options.rounds, options.inner_steps)
        steps = max(len(first["batches"]), len(second["batches"]))
        plain = multiprocessing.Process(target=partial(train, None, folder / "plain", steps))
        plain.start()
        (alone,) = run(folder / "one", 1, options.rounds, -(-steps // options.rounds))
        plain.join()
        results = {"first of two peers": first, "second of two peers": second, "one peer": alone}
        results["plain Trainer"] = json.loads((folder / "plain.json").read_text())
    for name, result in results.items():
        print(f"{name}: {len(result['batches'])} steps, held-out loss {result['loss']:.4f}")
    print(f"shared batches: {len(set(first['batches']) & set(second['batches']))} of {steps}")


if __name__ == "__main__":
    main()
