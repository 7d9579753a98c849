"""What the documented commands teach with their defaults, beside TRL, for ``python -m bench.finetune facts``."""

import contextlib
import json
import random
import re
import subprocess
import sys
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from tests.support.browser import chromium, open_page

from atoll.__main__ import run as atoll
from atoll.node.data.rehearsal import conversations
from atoll.node.reporting.events import read_events
from atoll.organiser.drafts.scaling import tuning_epochs
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.rules.manifest import Manifest

from .common import Row, descendants
from .hosting import first_use, hosting
from .judge import Fact, Judge, chat, read_set, varied_chats

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
VARIED_HELD_OUT = 50
UNRELATED_PROMPT = "Why is the sea salty?"
PICTURED_AT = 0.85
"""The share of the run that is done when its page is pictured."""
PICTURE_WIDTH = 1180


def measure_facts(folder: Path, name: str, *, peer: str | None, seed: int, picture: Path | None) -> Row:
    """Teach a set's facts. With the ``peer`` "trl", TRL does so instead, and "peft" is timed after atoll."""
    facts, everyday = read_set(name)
    chats = _chats_of(facts)
    judge = Judge(MODEL)
    model, row = _train_trl(folder, chats, judge, seed) if peer == "trl" else _train_chats(folder, chats, seed, picture)
    if peer == "peft":
        row["peft_seconds"] = _time_plain_loop(folder, len(chats))
        row["time_ratio"] = row["seconds"] / row["peft_seconds"]
    return row | _score(judge, model, facts, everyday)


def _chats_of(facts: Sequence[Fact]) -> list[list[Row]]:
    chats = [chat(question, fact.answer) for fact in facts for question in fact.questions]
    random.Random(0).shuffle(chats)
    return chats


def measure_memory(folder: Path, name: str) -> Row:
    """Return the peak RAM in the first round of :func:`measure_facts`, and what the server and the nodes state."""
    facts, _ = read_set(name)
    with hosting(folder, _options(folder, _chats_of(facts))) as server:
        nodes = [server.start_node(index) for index in range(2)]
        peaks = dict.fromkeys(server.family.children, 0)

        def is_done() -> bool:
            for child in server.family.children.values():
                peaks[child.name] = max(peaks[child.name], _peak_memory(child.process.pid))
            steps = [event["outer_step"] for event in _events(nodes[0].folder, "digest")]
            return max(steps, default=0) > 0

        server.wait_until(is_done)
    by_host = next(line for line in server.log.read_text().splitlines() if " of RAM" in line)
    by_nodes = [_events(node.folder, "resources")[0]["memory"] for node in nodes]
    return {"measured": peaks, "stated_by_host": by_host, "stated_by_nodes": by_nodes}


def _peak_memory(pid: int) -> int:
    """Return the sum of the peak resident bytes of a process and those below it."""
    total = 0
    for process in descendants(pid):
        with contextlib.suppress(OSError):  # It has just ended.
            status = Path(f"/proc/{process}/status").read_text()
            total += sum(1024 * int(size) for size in re.findall(r"VmHWM:\s*(\d+) kB", status))
    return total


def _events(state: Path, kind: str) -> list[Row]:
    file = state / EVENT_FILE
    return [event for event in read_events(file) if event["event"] == kind] if file.exists() else []


def _time_plain_loop(folder: Path, chats: int) -> float:
    words = [MODEL, str(folder / "chats.jsonl"), f"{tuning_epochs(chats):.0f}", UNRELATED_PROMPT]
    began = time.monotonic()
    command = [sys.executable, "-m", "bench.support.plain_lora", *words]
    subprocess.run(command, env=first_use(folder), stdout=sys.stderr, check=True)
    return time.monotonic() - began


def measure_handbook(folder: Path, name: str) -> Row:
    """Train on a document that states each fact once, between paragraphs on other topics. Nothing is held out."""
    facts, everyday = read_set(name)
    paragraphs = [fact.answer for fact in facts] + [turns[-1]["content"] for turns in varied_chats()]
    random.Random(0).shuffle(paragraphs)
    handbook = folder / "handbook.txt"
    handbook.write_text("\n\n".join(paragraphs))
    options = ["--model", MODEL, "--lora", "8", "--data", str(handbook)]
    model, row = _train_hosted(folder, options)
    return row | _score(Judge(MODEL), model, facts, everyday)


def _score(judge: Judge, model: Any, facts: Sequence[Fact], everyday: Sequence[Any]) -> Row:
    rehearsed = {_words(turns[0]) for turns in conversations()}
    unseen = [entry for entry in everyday if _words(entry.question) not in rehearsed]
    return judge.score(model, facts, judge.passed(_base(), unseen))


def measure_varied(folder: Path) -> Row:
    chats = varied_chats()
    held_out = chats[:VARIED_HELD_OUT]
    judge = Judge(MODEL)
    row: Row = {"untrained_loss": judge.loss(_base(), held_out)}
    for name, more in {"default": [], "without_rehearsal": ["--rehearse", "0"]}.items():
        run = folder / name
        options = [*_options(folder, chats[VARIED_HELD_OUT:]), *more]
        _command("swarm", *options, "--nodes", "2", "--epochs", "3", "--out", str(run))
        model, settings = _exported(run / "node-0")
        row[name] = settings | {"held_out_loss": judge.loss(model, held_out)}
    return row | {"loss_ratio": row["default"]["held_out_loss"] / row["without_rehearsal"]["held_out_loss"]}


def _words(question: str) -> tuple[str, ...]:
    return tuple(re.findall(r"\w+", question.lower()))


def _base() -> Any:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)


def _options(folder: Path, chats: Sequence[list[Row]]) -> list[str]:
    data = folder / "chats.jsonl"
    data.write_text("".join(json.dumps({"messages": turns}) + "\n" for turns in chats))
    return ["--model", MODEL, "--lora", "8", "--data", str(data)]


def _train_chats(folder: Path, chats: Sequence[list[Row]], seed: int, picture: Path | None) -> tuple[Any, Row]:
    options = _options(folder, chats) + ([f"--set=model.seed={seed}"] if seed else [])
    if picture is not None:
        prompts = [{"messages": chats[0]}, {"prompt": UNRELATED_PROMPT}]
        (folder / "prompts.jsonl").write_text("".join(json.dumps(prompt) + "\n" for prompt in prompts))
        options += ["--prompts", str(folder / "prompts.jsonl")]
    return _train_hosted(folder, options, picture)


def _train_hosted(folder: Path, options: list[str], picture: Path | None = None) -> tuple[Any, Row]:
    """Run the server and two nodes, and time them up to the first answer."""
    began = time.monotonic()
    with hosting(folder, options) as server:
        nodes = [server.start_node(index) for index in range(2)]
        if picture is not None:
            server.wait_until(lambda: server.page()["done"] >= PICTURED_AT)
            _take_picture(server.link, picture)
        server.wait_until(lambda: all(node.code is not None for node in nodes))
        question = ["generate", server.link, "--chat", "--temperature", "0", "--prompt", UNRELATED_PROMPT, "-n", "32"]
        subprocess.run([sys.executable, "-m", "atoll", *question], env=first_use(folder), stdout=sys.stderr, check=True)
        seconds = time.monotonic() - began
        server.wait_until(lambda: "has finished at" in server.log.read_text())
        verdict = server.page()["verdict"]["text"]
    model, row = _exported(folder / "node-0")
    plan = next(line for line in server.log.read_text().splitlines() if line.startswith("plan "))
    return model, row | {"verdict": verdict, "plan": " ".join(plan.split()[1:]), "seconds": seconds}


def _take_picture(url: str, file: Path) -> None:
    """Save the top of the run's page, down to the model's answers."""
    with chromium() as browser:
        page, _ = open_page(browser, url, viewport={"width": PICTURE_WIDTH, "height": 800})
        page.wait_for_selector("#answers .current")
        box = page.locator("#answers").bounding_box()
        clip = {"x": 0, "y": 0, "width": PICTURE_WIDTH, "height": box["y"] + box["height"] + 24}
        page.screenshot(path=file, full_page=True, clip=clip)


def _exported(state: Path) -> tuple[Any, Row]:
    from transformers import AutoModelForCausalLM

    export = state.with_name("merged")
    _command("export", str(state), "-o", str(export), "--merge", "--dtype", "float32")
    manifest = Manifest.load(state / "manifest.toml")
    digests = _events(state, "digest")
    row = {
        "batch": manifest.batch,
        "rate": manifest.inner["adamw_lr"],
        "rehearsal": manifest.data.get("rehearsal", 0),
        "planned_rounds": manifest.budget.rounds,
        "averages": len({event["outer_step"] for event in digests} - {0}),
    }
    return AutoModelForCausalLM.from_pretrained(export), row


def _command(*words: str) -> None:
    with contextlib.redirect_stdout(sys.stderr):
        code = atoll(list(words))
    if code:
        raise SystemExit(code)


def _default_rate(folder: Path, chats: Sequence[list[Row]]) -> float:
    """Return the peak learning rate that atoll chooses for two nodes."""
    file = folder / "manifest.toml"
    _command("manifest", "new", "-o", str(file), *_options(folder, chats), "--nodes", "2")
    return float(tomllib.loads(file.read_text())["inner"]["adamw_lr"])


def _train_trl(folder: Path, chats: Sequence[list[Row]], judge: Judge, seed: int) -> tuple[Any, Row]:
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import AutoTokenizer
    from trl import SFTConfig, SFTTrainer

    torch.manual_seed(seed)
    epochs = tuning_epochs(len(chats))
    rate = _default_rate(folder, chats)
    settings = SFTConfig(
        str(folder / "trl"),
        per_device_train_batch_size=8,
        learning_rate=rate,
        num_train_epochs=epochs,
        use_cpu=True,
        seed=seed,
        bf16=bool(torch.cpu.get_capabilities().get("avx512_bf16")),
        gradient_checkpointing=False,
        save_strategy="no",
    )
    with contextlib.redirect_stdout(sys.stderr):
        trainer = SFTTrainer(
            _base(),
            settings,
            train_dataset=Dataset.from_list([judge.labelled(turns) for turns in chats]),
            processing_class=AutoTokenizer.from_pretrained(MODEL),
            peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
        )
        steps = trainer.train().global_step
    return trainer.model, {"steps": steps, "epochs": epochs, "rate": rate}
