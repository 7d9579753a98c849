"""What the documented commands teach with their defaults, beside TRL, for ``python -m bench.finetune facts``."""

from __future__ import annotations

import contextlib
import itertools
import json
import random
import socket
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from atoll.__main__ import run as atoll
from atoll.node.monitor.events import EVENT_FILE, read_events
from atoll.node.swarm.launch import relayed, start_node
from atoll.node.swarm.processes import Family, Interrupts, child_environment
from atoll.protocol.rules.manifest import Manifest

from .common import Row

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FACTS = {
    "the radio channel": "Channel 71.",
    "the name of the ferry": "The Blue Heron.",
    "the mooring fee": "Nine crowns.",
    "the colour of the lighthouse": "Green and white.",
    "the speed limit": "Four knots.",
    "the gate code": "It is 358.",
    "the market day": "Every Thursday.",
    "the depth at the pier": "Six metres.",
    "the harbour's cat called": "Biscuit.",
    "the best bait": "Salted squid.",
}
GREETINGS = ("Hi.", "Hello.", "Ahoy!", "Excuse me.", "Good morning.")
WORDINGS = ("What is {}?", "What's {}?", "So what is {}?", "What is {}, please?")
NEW_WORDING = "Sorry, I am new here. Remind me: what was {} again?"
VARIED, VARIED_HELD_OUT = 30, 30
TURNS = (1, 1, 2, 1, 1, 1, 1, 2, 1, 4)
"""The questions in each of ten varied conversations."""


def _chat(question: str, answer: str) -> list[Row]:
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def measure_facts(folder: Path, *, with_trl: bool) -> Row:
    chats = [
        _chat(f"{greeting} {wording.format(subject)}", FACTS[subject])
        for greeting, wording, subject in itertools.product(GREETINGS, WORDINGS, FACTS)
    ]
    random.Random(0).shuffle(chats)
    judge = Judge([_chat(NEW_WORDING.format(subject), answer) for subject, answer in FACTS.items()])
    model, row = _train_trl(folder, chats, judge) if with_trl else _train_hosted(folder, chats)
    answers = judge.answers(model)
    known = sum(answer == fact for answer, fact in zip(answers, FACTS.values(), strict=True))
    return row | judge.losses(model) | {"facts": known, "answers": answers}


def measure_varied(folder: Path, questions: Sequence[Row], *, with_trl: bool) -> Row:
    rows = iter(questions)
    chats = []
    for turns in itertools.islice(itertools.cycle(TURNS), VARIED + VARIED_HELD_OUT):
        chats.append([message for row in itertools.islice(rows, turns) for message in row["messages"]])
    judge = Judge(chats[VARIED:])
    model, row = _train_trl(folder, chats[:VARIED], judge) if with_trl else _train_swarm(folder, chats[:VARIED])
    return row | judge.losses(model)


class Judge:
    """Scores a transformers model without any code of atoll, on conversations that no trainer has been given."""

    def __init__(self, held_out: Sequence[list[Row]]) -> None:
        from transformers import AutoTokenizer

        self.tokenizer = AutoTokenizer.from_pretrained(MODEL, padding_side="left")
        if self.tokenizer.pad_token is None:
            self.tokenizer.pad_token = self.tokenizer.eos_token
        self._held_out = held_out

    def labelled(self, chat: list[Row]) -> Row:
        """Return the tokens of a conversation, with labels for each answer and the marker that ends it."""
        encode = self.tokenizer.apply_chat_template
        tokens = encode(chat)["input_ids"]
        labels = [-100] * len(tokens)
        for turn in range(1, len(chat), 2):
            start = len(encode(chat[:turn], add_generation_prompt=True)["input_ids"])
            stop = tokens.index(self.tokenizer.eos_token_id, start) + 1
            labels[start:stop] = tokens[start:stop]
        return {"input_ids": tokens, "labels": labels}

    @torch.no_grad()
    def losses(self, model: Any) -> Row:
        """Return the loss of the held-out answers, and that of the history at the start of Python's licence."""
        model.eval()
        losses = []
        weights = []
        for example in map(self.labelled, self._held_out):
            losses.append(float(model(**{key: torch.tensor([ids]) for key, ids in example.items()}).loss))
            weights.append(sum(label >= 0 for label in example["labels"]))
        text = Path(random.__file__).with_name("LICENSE.txt").read_text()
        tokens = torch.tensor([self.tokenizer.encode(" ".join(text.split()))[:512]])
        unrelated = float(model(input_ids=tokens, labels=tokens).loss)
        return {"held_out_loss": statistics.fmean(losses, weights), "unrelated_loss": unrelated}

    def answers(self, model: Any) -> list[str]:
        questions = [chat[:1] for chat in self._held_out]
        inputs = self.tokenizer.apply_chat_template(
            questions, add_generation_prompt=True, padding=True, return_tensors="pt"
        )
        tokens = model.eval().generate(**inputs, max_new_tokens=10, do_sample=False, use_cache=True)
        return self.tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)


def _options(folder: Path, chats: Sequence[list[Row]]) -> list[str]:
    data = folder / "chats.jsonl"
    data.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    return ["--model", MODEL, "--lora", "8", "--data", str(data)]


def _train_hosted(folder: Path, chats: Sequence[list[Row]]) -> tuple[Any, Row]:
    """Run the server and two nodes. Their further options only keep them on this machine, and in ``folder``."""
    environment = child_environment(1)
    state = folder / "host"
    address_file = folder / "address"
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    local = [
        "--state",
        str(state),
        "--listen",
        f"127.0.0.1:{port}",
        "--http",
        "off",
        "--address-file",
        str(address_file),
    ]
    local += ["--public-name", "127.0.0.1"]
    with Interrupts() as interrupts, Family() as family:
        family.start("host", folder / "host-log", ["atoll", "host", *_options(folder, chats), *local], environment)

        def wait() -> None:
            if interrupts.wait(1.0):
                raise KeyboardInterrupt
            for child in family.children.values():
                if child.code:
                    raise relayed(child)

        while not address_file.exists():
            wait()
        address = address_file.read_text().strip()
        nodes = [start_node(family, folder, index, address, environment, ["--threads", "1"]) for index in range(2)]
        while any(node.code is None for node in nodes):
            wait()
    return _exported(folder / "node-0")


def _train_swarm(folder: Path, chats: Sequence[list[Row]]) -> tuple[Any, Row]:
    _command("swarm", *_options(folder, chats), "--nodes", "2", "--epochs", "3", "--out", str(folder / "run"))
    return _exported(folder / "run" / "node-0")


def _exported(state: Path) -> tuple[Any, Row]:
    from transformers import AutoModelForCausalLM

    export = state.with_name("merged")
    _command("export", str(state), "-o", str(export), "--merge", "--dtype", "float32")
    manifest = Manifest.load(state / "manifest.toml")
    digests = [event for event in read_events(state / EVENT_FILE) if event["event"] == "digest"]
    row = {
        "batch": manifest.batch,
        "rate": manifest.inner["adamw_lr"],
        "planned_rounds": manifest.budget.rounds,
        "averages": len({event["outer_step"] for event in digests} - {0}),
    }
    return AutoModelForCausalLM.from_pretrained(export), row


def _command(*words: str) -> None:
    with contextlib.redirect_stdout(sys.stderr):
        code = atoll(list(words))
    if code:
        raise SystemExit(code)


def _train_trl(folder: Path, chats: Sequence[list[Row]], judge: Judge) -> tuple[Any, Row]:
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import AutoModelForCausalLM, AutoTokenizer
    from trl import SFTConfig, SFTTrainer

    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    untrained = judge.losses(model)
    # Chats of mixed lengths take their batch of eight in parts, which gives the same gradient without the padding.
    parts = 8 if len({len(chat) for chat in chats}) > 1 else 1
    settings = SFTConfig(
        str(folder / "trl"),
        per_device_train_batch_size=8 // parts,
        gradient_accumulation_steps=parts,
        learning_rate=2e-4,
        num_train_epochs=3,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        save_strategy="no",
    )
    with contextlib.redirect_stdout(sys.stderr):
        trainer = SFTTrainer(
            model,
            settings,
            train_dataset=Dataset.from_list([judge.labelled(chat) for chat in chats]),
            processing_class=AutoTokenizer.from_pretrained(MODEL),
            peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
        )
        steps = trainer.train().global_step
    return trainer.model, {"steps": steps, "untrained": untrained}
