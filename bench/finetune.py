"""Compares fine-tuning with atoll against plain transformers and peft loops: ``python -m bench.finetune PART``.

``facts``  The first commands of the hosting guide teach 15 facts in 120 short chats: ``atoll host`` with no training
           option, and two nodes. The export is asked 45 paraphrases that share almost no words with the trained ones,
           and the everyday questions that the base answers and no run rehearses. Keywords score the answers. The
           defaults were chosen on ``--facts shop`` and ``ferry``. ``--trl`` trains TRL's ``SFTTrainer`` instead, for as
           many epochs, with batches of eight and atoll's peak learning rate. The targets are at most two facts fewer
           than TRL, and 88 % of the everyday answers. ``--peft`` also times a plain peft loop. From ``atoll host`` to
           the first answer, atoll should take at most 1.3 times as long, and within 1.5 times what it has predicted.
``memory`` The first round of ``facts`` gives the peak RAM of each node and of the server, with their children. What
           ``atoll host`` and the nodes state should be within 15 % of a node's.
``handbook`` The same commands train on a document that states those facts, and the export is asked the same questions.
``varied`` ``atoll swarm --epochs 3`` trains on 100 varied conversations, with and without rehearsal. That should raise
           the loss of 50 further ones by at most 1 %.
``averages`` Four simulated replicas fine-tune a tiny model with many, few and late averages.
``loss``   Two node processes train LoRA adapters, and one of them is killed and restarted halfway. A plain peft loop
           then trains on as many tokens of the same data, with the same batch, rate and schedule.
``chat``   Two node processes train LoRA adapters on conversations, with the default settings for a token budget. TRL's
           ``SFTTrainer`` then trains on as many tokens of the same conversations, with the same batch and peak rate.
``full``   Two node processes train all weights of a model for a few rounds.
``speed``  The trainer process of a node and a plain loop take turns on the same batches, with one thread each. The
           ratios are atoll's speed by the clock and by CPU time. Only atoll's time includes data loading.
``turns``  Two simulated peers train LoRA adapters on a base model with a borrowed chat template. The merged export then
           answers held-out questions, and the answers that it ends by itself are counted.
``outer``  Two simulated peers train LoRA adapters with an outer Nesterov step, and with plain averaging. One learner
           with both batches is the synchronous reference. ``--seed`` chooses the repetition.

``loss``, ``chat`` and ``full`` compare the logits of the exported model with those of the model that nodes train. The
text is the Python language reference that comes with the standard library, and the conversations ask what its
functions do and answer with their docstrings. The data of ``facts`` and ``varied``, in ``bench/finetune_data``, is
model-written. The models are downloaded from Hugging Face.
"""

import argparse
import ast
import asyncio
import contextlib
import json
import os
import random
import signal
import statistics
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import torch
from tests.support.packed import examples_of

from atoll.__main__ import run as atoll
from atoll.node.data.loader import open_samples
from atoll.node.inference.evaluate import Evaluator
from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.trainer.watchdog import cpu_usage
from atoll.node.models.catalog import spec_of
from atoll.node.models.export import Checkpoint, Metadata, Provenance
from atoll.node.reporting.events import read_events
from atoll.node.training.learner import Learner
from atoll.node.training.schedule import rate
from atoll.organiser.drafts.tables import Tables
from atoll.organiser.exports.model_export import export_model
from atoll.organiser.exports.saved_weights import read_weights
from atoll.organiser.swarm.launch import start_bootstrap, start_node
from atoll.organiser.swarm.processes import Family, Interrupts, child_environment
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.diloco.outer_step import outer_step
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.locations import located_tables, location_of
from atoll.protocol.wire.messages import Span

from .support import first_screen, lost_averages
from .support.common import Row, end_on_sigterm, machine

LORA = ["--model", "HuggingFaceTB/SmolLM2-135M", "--lora", "8", "--batch", "2"]
CHAT = ["--model", "HuggingFaceTB/SmolLM2-135M-Instruct", "--lora", "8", "--peers", "2", "--tokens", "16000"]
FULL = ["--model", "distilbert/distilgpt2", "--batch", "2"]
OUTER = ["--model", "EleutherAI/pythia-14m", "--lora", "8", "--context", "32"]
OUTER_ROUNDS = 6, 40
SCORED_SEQUENCES = 24
QUESTIONS = 40


def reference_text() -> Iterator[Row]:
    from pydoc_data.topics import topics

    return ({"text": text} for text in topics.values())


def conversations() -> list[Row]:
    """Return a question about each public function of the standard library, which its docstring answers."""
    rows = []
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py")):
        for node in ast.parse(path.read_bytes()).body:
            if isinstance(node, ast.FunctionDef) and not node.name.startswith("_"):
                question = f"What does {path.stem}.{node.name} do?"
                answer = " ".join((ast.get_docstring(node) or "").partition("\n\n")[0].split())
                turns = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
                if 20 <= len(answer) <= 250:
                    rows.append({"messages": turns})
    random.Random(0).shuffle(rows)
    return rows


HOLD_OUT = "--set=data.hold_out=true"
"""A run on so little data would otherwise train on all of it, and have no loss to compare."""


class Run:
    """A signed run in ``folder``, and the plain loop that it is compared with."""

    def __init__(self, folder: Path, options: list[str], rows: Iterable[Row] | None = None) -> None:
        folder.mkdir()
        self.folder, self.data, file = folder, folder / "text.jsonl", folder / "manifest.toml"
        self.data.write_text("".join(json.dumps(row) + "\n" for row in rows or reference_text()))
        command("manifest", "new", "-o", file, "--data", self.data, "--context", 128, HOLD_OUT, *options)
        command("manifest", "sign", file, "--key", folder / "owner.key")
        self.manifest = Manifest.load(file)
        self.tables = Tables.of(located_tables(self.manifest.model_dump()))
        self.spec = spec_of(self.tables.model)
        self.samples = open_samples(self.tables.data, self.spec)
        self.validation = self.samples.validation()
        self.held_out = torch.from_numpy(self.validation[0].tokens[:SCORED_SEQUENCES])

    def units(self, step: int) -> Any:
        return np.arange(step * self.tables.inner.batch, (step + 1) * self.tables.inner.batch)

    def plain_loop(self) -> tuple[Any, Callable[[torch.Tensor, float], None]]:
        """Return a model built without atoll, and a function that takes one step on a batch at a point of the run."""
        from peft import LoraConfig, get_peft_model
        from transformers import AutoModelForCausalLM

        torch.manual_seed(0)
        table, inner = self.manifest.model, self.tables.inner
        model = AutoModelForCausalLM.from_pretrained(location_of(str(table["name"])), dtype=torch.float32)
        if rank := int(table.get("lora_rank", 0)):
            model = get_peft_model(model, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear"))
        trained = [parameter for parameter in model.train().parameters() if parameter.requires_grad]
        optimizer = torch.optim.AdamW(trained, betas=(inner.beta1, inner.beta2), weight_decay=0, fused=True)

        def step(tokens: torch.Tensor, progress: float) -> None:
            optimizer.param_groups[0]["lr"] = inner.adamw_lr * rate(inner, progress)
            loss_of(model, tokens).backward()
            torch.nn.utils.clip_grad_norm_(trained, inner.grad_clip)
            optimizer.step()
            optimizer.zero_grad()

        return model, step

    def score(self, model: Any) -> float:
        """Return the validation loss of a transformers model, which sees one conversation at a time."""
        with torch.inference_mode():
            if self.validation[0].positions is None:
                return statistics.fmean(float(loss_of(model.eval(), batch)) for batch in self.held_out.split(4))
            losses, weights = [], []
            for tokens, labels in chain.from_iterable(map(examples_of, self.validation)):
                losses.append(float(model.eval()(torch.tensor(tokens)[None], labels=torch.tensor(labels)[None]).loss))
                weights.append(int((labels >= 0).sum()))
            return statistics.fmean(losses, weights)

    def train(self, kill_at: int | None) -> Row:
        """Run two nodes to the end, killing and restarting one after outer step ``kill_at``, and export the model."""
        from transformers import AutoModelForCausalLM

        environment, options = child_environment(1), ["--threads", "1", "--device", "cpu", "--data", str(self.data)]
        with Interrupts() as interrupts, Family() as family:
            address = start_bootstrap(family, self.folder, environment, interrupts)
            nodes = [start_node(family, self.folder, index, address, environment, options) for index in range(2)]
            while any(node.code is None for node in nodes):
                if interrupts.wait(1.0):
                    raise KeyboardInterrupt
                if kill_at is not None and max(self.digests(1), default=0) >= kill_at:
                    os.kill(self.events(1, "start")[-1]["pid"], signal.SIGKILL)
                    interrupts.wait(1.0)
                    family.children.pop(nodes[1].name)
                    nodes[1], kill_at = start_node(family, self.folder, 1, address, environment, options), None
        first, second, found = self.digests(0), self.digests(1), read_weights(self.folder)
        command("export", self.folder, "-o", self.folder / "model", "--merge", "--dtype", "float32")
        exported = AutoModelForCausalLM.from_pretrained(self.folder / "model")
        network, tokens = self.spec.build(torch.from_numpy(found.params)), self.held_out[:2, :-1]
        network.eval()
        with torch.inference_mode():
            logits = network(tokens)
            difference = float((exported(tokens).logits - logits).abs().max())
        return {
            "exit_codes": [node.code for node in nodes],
            "starts": [len(self.events(index, "start")) for index in range(2)],
            "outer_steps": found.metadata.outer_step,
            "digests_equal": first == second,
            "tokens": found.metadata.tokens,
            "atoll_loss": self.score(exported),
            "largest_logit": float(logits.abs().max()),
            "largest_logit_difference": difference,
        }

    def simulate(self, rounds: int, lr: float, momentum: float, peers: int = 2) -> Any:
        """Return the weights after ``peers`` learners have taken turns here. One alone takes the batches of two."""
        inner, steps, weights = self.tables.inner, self.manifest.round.inner_steps, self.spec.initial()
        inner = inner.model_copy(update={"batch": inner.batch * (2 if peers == 1 else 1)})
        local, velocity = [weights.copy() for _ in range(peers)], np.zeros_like(weights)
        learners = [Learner(self.tables.model, inner, steps, rounds, self.samples, one, device="cpu") for one in local]
        for number in range(rounds):
            for peer, learner in enumerate(learners):
                local[peer][:] = weights
                for step in range(steps):
                    start = ((number * steps + step) * peers + peer) * inner.batch
                    learner.step(np.arange(start, start + inner.batch), number, step)
            outer_step(weights, velocity, weights - np.mean(local, axis=0, dtype=np.float32), lr, momentum)
        return weights

    def events(self, index: int, kind: str) -> list[dict[str, Any]]:
        return [event for event in read_events(self.folder / f"node-{index}" / EVENT_FILE) if event["event"] == kind]

    def digests(self, index: int) -> dict[int, str]:
        return {event["outer_step"]: event["digest"] for event in self.events(index, "digest")}


def command(*words: object) -> None:
    if code := atoll([str(word) for word in words]):
        raise SystemExit(code)


def loss_of(model: Any, tokens: torch.Tensor) -> Any:
    logits = model(input_ids=tokens[:, :-1], use_cache=False).logits
    return torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def measure_loss(folder: Path) -> Row:
    run = Run(folder / "run", [*LORA, "--inner-steps", "6", "--rounds", "6", "--set", "outer.lr=0.7"])
    row = run.train(kill_at=3)
    model, step = run.plain_loop()
    row["initial_loss"] = run.score(model)
    model.train()
    steps = row["tokens"] // (run.tables.inner.batch * run.tables.model.context)
    for number in range(steps):
        step(torch.from_numpy(run.samples.batch(run.units(number)).tokens), number / steps)
    row["peft_loss"] = run.score(model)
    return row | {"loss_ratio": row["atoll_loss"] / row["peft_loss"]}


def measure_chat(folder: Path) -> Row:
    from datasets import Dataset
    from transformers import AutoTokenizer
    from trl import SFTConfig, SFTTrainer

    run = Run(folder / "run", [*CHAT, "--set", "data.val_tokens=2500"], conversations())
    row: Row = run.train(kill_at=None) | {"outer": run.manifest.outer.model_dump()}
    evaluator = Evaluator(run.tables.model, run.tables.data, samples=run.samples)
    row["evaluator_loss"] = evaluator.loss(read_weights(run.folder).params)
    print(json.dumps(row), file=sys.stderr, flush=True)
    steps = row["tokens"] // (run.tables.inner.batch * run.tables.model.context)
    examples = [example for step in range(steps) for example in examples_of(run.samples.batch(run.units(step)))]
    model, _ = run.plain_loop()
    row |= {"initial_loss": run.score(model), "conversations": len(examples), "atoll_steps": steps}
    row["scored_tokens"] = evaluator.bytes
    settings = SFTConfig(
        str(folder / "trl"),
        per_device_train_batch_size=round(len(examples) / steps),
        learning_rate=run.tables.inner.adamw_lr,
        num_train_epochs=1,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        save_strategy="no",
    )
    data = Dataset.from_list([{"input_ids": ids.tolist(), "labels": labels.tolist()} for ids, labels in examples])
    tokenizer = AutoTokenizer.from_pretrained(location_of(str(run.manifest.model["name"])))
    with contextlib.redirect_stdout(sys.stderr):
        row["trl_steps"] = (
            SFTTrainer(model, settings, train_dataset=data, processing_class=tokenizer).train().global_step
        )
    row["trl_loss"] = run.score(model)
    return row | {"share_of_gain": (row["initial_loss"] - row["atoll_loss"]) / (row["initial_loss"] - row["trl_loss"])}


def measure_turns(folder: Path, *more: str) -> Row:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    rows, template = conversations(), ["--chat-template", CHAT[1]]
    run = Run(folder / "run", [*CHAT, *LORA[:2], *template, "--tokens", "10000", *more], rows[QUESTIONS:])
    manifest, outer = run.manifest, run.manifest.outer
    params = run.simulate(manifest.budget.rounds, outer.lr, outer.momentum)
    metadata = Metadata("00" * 32, "turns", dict(manifest.model), 0, manifest.budget.rounds, 0, "00" * 32)
    found = Checkpoint(params, run.tables.model, metadata, Provenance.of(manifest, "", {}))
    row = {"dtype": export_model(found, folder / "model", merge=True)["dtype"], "rounds": manifest.budget.rounds}
    model = AutoModelForCausalLM.from_pretrained(folder / "model", dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(folder / "model", padding_side="left", pad_token="<|endoftext|>")
    questions = [one["messages"][:1] for one in rows[:QUESTIONS]]
    inputs = tokenizer.apply_chat_template(questions, add_generation_prompt=True, padding=True, return_tensors="pt")
    torch.manual_seed(0)
    tokens = model.generate(**inputs, max_new_tokens=100, do_sample=True, temperature=0.7, top_k=0)
    answers = tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :])
    row |= {"lora_tokens": manifest.model.get("lora_tokens"), "questions": QUESTIONS}
    row |= {"answers": [text.partition("<|endoftext|>")[0] for text in answers[:3]]}
    return row | {"ended_turns": sum("<|im_end|>" in text for text in answers)}


def measure_outer(folder: Path, seed: int) -> Row:
    row: Row = {}
    for rounds in OUTER_ROUNDS:
        options = [*OUTER, "--lr", "2e-4", "--seed", str(seed)]
        options += ["--peers", "2", "--batch", "1", "--inner-steps", "10", "--tokens", str(rounds * 2 * 10 * 32)]
        run = Run(folder / str(rounds), [*options, "--set", "data.val_tokens=4096"])
        evaluator = Evaluator(run.tables.model, run.tables.data, samples=run.samples)
        row[f"{rounds} rounds"] = {"initial": evaluator.loss(run.spec.initial())} | {
            name: evaluator.loss(run.simulate(rounds, 1.0, momentum, peers))
            for name, (momentum, peers) in {
                "nesterov": (0.6, 2),
                "averaging": (0.0, 2),
                "synchronous": (0.0, 1),
            }.items()
        }
    return row


def measure_full(folder: Path) -> Row:
    run = Run(folder / "run", [*FULL, "--inner-steps", "4", "--rounds", "3"])
    return run.train(kill_at=None) | {"initial_loss": run.score(run.plain_loop()[0])}


def measure_speed(folder: Path) -> Row:
    torch.set_num_threads(1)
    row: Row = {}
    for name, options in (("lora", LORA), ("full", FULL)):
        row[name] = asyncio.run(take_turns(Run(folder / name, [*options, "--batch", "4"])))
    return row


def share_priority(pid: int) -> None:
    """Give a trainer the plain loop's priority. Otherwise only the trainer would yield the CPU to other programs."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/autogroup").write_text("0")
        os.setpriority(os.PRIO_PROCESS, pid, os.nice(0))


async def take_turns(run: Run, turns: int = 5, warm_up: int = 2) -> Row:
    """Lease one batch at a time to the trainer process of a node, and take a step of the plain loop after each."""
    tables, (_, step) = run.tables, run.plain_loop()
    batch, seconds = tables.inner.batch, []
    trainer = await TrainerProcess.start(tables.model, tables.data, tables.inner, 50, 1, device="cpu", threads=1)

    def clocks() -> list[float]:
        share = cpu_usage(trainer.pid or 0)
        assert share is not None
        return [trainer.progress().fields["trained"], share.used, time.perf_counter(), time.process_time()]

    try:
        share_priority(trainer.pid or 0)
        run.spec.initial(trainer.local)
        await trainer.resume(reload=True, spent=1.0, outer_step=0)
        for number in range(warm_up + turns):
            tokens, began = torch.from_numpy(run.samples.batch(run.units(number)).tokens), clocks()
            trainer.lease([Span(number * batch, batch)])
            while trainer.progress().steps <= number:  # noqa: ASYNC110 - The trainer reports through shared memory.
                await asyncio.sleep(0.05)
            middle = clocks()
            step(tokens, number / 50)
            seconds.append([*np.subtract(middle, began)[:2], *np.subtract(clocks(), middle)[2:]])
            print("wall and CPU seconds of atoll and the plain loop:", np.round(seconds[-1], 2), file=sys.stderr)
    finally:
        await trainer.close()
    wall, cpu, plain_wall, plain_cpu = np.array(seconds[warm_up:]).T
    return {
        "tokens_per_s": batch * tables.model.context / np.median(wall),
        "speed_ratio": np.median(plain_wall / wall),
        "cpu_time_ratio": np.median(plain_cpu / cpu),
    }


def main() -> None:
    parts: dict[str, Callable[[Path], Row]] = {
        "facts": lambda folder: first_screen.measure_facts(
            folder, options.facts, peer=options.peer, seed=options.seed, picture=options.picture
        ),
        "memory": lambda folder: first_screen.measure_memory(folder, options.facts),
        "handbook": lambda folder: first_screen.measure_handbook(folder, options.facts),
        "varied": first_screen.measure_varied,
        "averages": lambda folder: lost_averages.measure(conversations(), options.seed),
        "loss": measure_loss,
        "chat": measure_chat,
        "full": measure_full,
        "speed": measure_speed,
        "turns": lambda folder: measure_turns(folder, *[f"--set={word}" for word in options.set]),
        "outer": lambda folder: measure_outer(folder, options.seed),
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--seed", type=int, default=0, help="the seed of `facts`, `outer` and `averages`")
    parser.add_argument("--trl", action="store_const", const="trl", dest="peer", help="train `facts` with TRL instead")
    parser.add_argument("--peft", action="store_const", const="peft", dest="peer", help="time `facts` against peft")
    parser.add_argument("--facts", choices=("campsite", "ferry", "shop"), default="campsite", help="its data")
    parser.add_argument("--model", default=first_screen.MODEL, help="the model of `facts`, `handbook` and `varied`")
    parser.add_argument("--picture", type=Path, help="a PNG file for the page of `facts`, which needs Chromium")
    parser.add_argument("--set", action="append", default=[], help="a manifest field of `turns`, as KEY=VALUE")
    parser.add_argument("--keep", type=Path, help="a new folder for the runs and their exports")
    options = parser.parse_args()
    first_screen.MODEL = options.model
    end_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="atoll-finetune-") as folder:
        (place := options.keep or Path(folder)).mkdir(exist_ok=True)
        print(json.dumps({"machine": machine()} | parts[options.part](place), indent=2))


if __name__ == "__main__":
    main()
