"""Times the commands of the guides, the page's API and the Python API, each against a reference in the same run.

    python -m bench.interfaces [small] [large]

The small input is a Llama of 170,000 parameters that is trained in full on 0.1 MB of text. The large one has 114
million with LoRA, and 20 MB. Both are random, so nothing is downloaded. A real server hosts the run, and a node trains
a round of it.

Each figure is the CPU time of one call, with that of its children, and without the server's. Only a request to the page
counts the server's instead. A command that loads no model may take a quarter as long as importing transformers' Llama,
and `atoll export` 1.3 times as long as loading and saving the exported model. With --model, a command builds that model
without its weights, and `atoll doctor` tests torch, so those have no target. The exit code is 1 if a target is missed.
Requires Linux.
"""

import argparse
import compileall
import os
import resource
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import atoll

from .ageing.processes import cpu_of_tree
from .ageing.server import PAGE
from .support.common import Row, end_on_sigterm, machine, table
from .support.hosting import Server, first_use, hosting

# These helpers are shared with the tests, which are not type-checked.
browsing: Any = import_module("tests.support.browser")
tiny_models: Any = import_module("tests.support.tiny_models")


class Input(NamedTuple):
    width: int
    layers: int
    sentences: int
    lora: str = ""
    merge: str = ""


class Case(NamedTuple):
    """A command, the name of its reference, and the largest ratio of their times if there is a target."""

    command: str
    reference: str = "import Llama"
    target: float | None = 0.25


INPUTS = {"small": Input(64, 2, 2000), "large": Input(768, 12, 400_000, "--lora 8", "--merge")}
SIGNED = "{link} --key {folder}/host/owner.key"
CASES = [
    Case("--help"),
    Case("plan --data {folder}/corpus --days 14 --nodes 12 --gpu rtx3060"),
    Case("plan --model {folder}/model --lora 8 --data {folder}/corpus --nodes 8 --gpu rtx3060", target=None),
    Case("data show {folder}/corpus"),
    Case("data show --model {folder}/model {folder}/corpus", target=None),
    Case("doctor {link} --device cpu --state {folder}/doctor --listen 127.0.0.1:0", "import torch", None),
    Case("status {link}"),
    Case("verify {link}"),
    Case("export {link} -o {folder}/export {merge}", "load and save", 1.3),
    Case("generate {link} --prompt the --length 20", "load and generate", None),
    Case("pause --state {folder}/node-0"),
    Case("resume --state {folder}/node-0"),
    Case("env run python -c pass"),
    Case(f"ticket issue {SIGNED} --label ada"),
    Case(f"ticket list {SIGNED}"),
    Case(f"ticket revoke {SIGNED} ada"),
    Case(f"anchor {SIGNED}"),
    Case("run audit {link}"),
    Case(f"run announce {SIGNED} hello --yes"),
    Case(f"run set {SIGNED} inner.adamw_lr=1e-4 --yes --wait 0"),
    Case(f"run extend {SIGNED} --rounds 10 --yes --wait 0"),
    Case(f"run pause {SIGNED} --yes --wait 0"),
    Case(f"run resume {SIGNED} --yes --wait 0"),
    Case("run history {link}"),
    Case(f"run stop {SIGNED} --yes --wait 0"),
]
LOAD = "import torch; from transformers import LlamaForCausalLM as M; m = M.from_pretrained('{folder}/%s'); "
REFERENCES = {
    "import torch": "import torch",
    "import Llama": "from transformers import LlamaForCausalLM",
    "load and save": LOAD % "export" + "m.save_pretrained('{folder}/saved')",
    "load and generate": LOAD % "model" + "m.generate(torch.tensor([[1]]), min_new_tokens=20, max_new_tokens=20)",
}
CALLS = 200
"""A request to the page and a step are so short that their figure is a mean."""


def cpu_of_python(home: Path, *arguments: str) -> float:
    """Run Python to its end, and return its CPU seconds. No other child may end meanwhile."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run([sys.executable, *arguments], env=first_use(home), capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"error: python {shlex.join(arguments)} has failed:\n{done.stdout}{done.stderr}")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def row(name: str, seconds: float, reference: str, plain: float | None, target: float | None = None) -> Row:
    ratio = seconds / plain if plain else None
    verdict = "MISSED" if ratio and target and ratio > target else ""
    figures = {"seconds": seconds, "plain": plain, "ratio": ratio, "target": target}
    return {"name": name, "reference": reference, "verdict": verdict} | figures


def write_input(folder: Path, size: Input) -> Any:
    """Write the corpus and the model, and return the model."""
    from transformers import LlamaConfig, LlamaForCausalLM
    from transformers.utils import logging

    logging.disable_progress_bar()

    (folder / "corpus").mkdir(parents=True)
    for number in range(10):
        (folder / "corpus" / f"{number}.txt").write_text(tiny_models.sentences(size.sentences // 10, number))
    sizes = {"hidden_size": size.width, "intermediate_size": 4 * size.width, "num_hidden_layers": size.layers}
    sizes |= {"num_attention_heads": 4, "vocab_size": tiny_models.VOCAB, "max_position_embeddings": 64}
    model = LlamaForCausalLM(LlamaConfig.from_dict(sizes))
    model.save_pretrained(folder / "model")
    tiny_models.write_tokenizer(folder / "model")
    return model


def train_a_round(server: Server) -> float:
    """Return the CPU seconds of a node until its first commit, and stop it."""
    node = server.start_node(0, ["--device", "cpu", "--threads", "1"])
    server.wait_until(lambda: any(event["event"] == "commit" for event in node.events()))
    seconds = cpu_of_tree(node.process.pid)
    server.wait_until(lambda: server.page()["outer_step"])
    node.ask(signal.SIGTERM)
    server.wait_until(lambda: node.code is not None)
    return seconds


def command_rows(folder: Path, size: Input) -> Iterator[Row]:
    options = f"--model {folder}/model {size.lora} --data {folder}/corpus --no-observer --gpu cpu --nodes 1"
    options += " --tokens 1M --batch 2 --inner-steps 4 --step-time 60s"  # The planner would lengthen quicker rounds.
    with hosting(folder, shlex.split(options)) as server:
        host = server.family.children["host"].process.pid
        starts = {"host, until its link": cpu_of_tree(host), "node, until a commit": train_a_round(server)}
        for route in PAGE:
            before = cpu_of_tree(host)
            for _ in range(CALLS):
                browsing.fetch(server.url + route.lstrip("/"), server.link)
            yield row(route.partition("?")[0], (cpu_of_tree(host) - before) / CALLS, "", None)
        fields = {"folder": folder, "link": server.link, "merge": size.merge}
        lines = {case: shlex.split(case.command.format(**fields)) for case in CASES}
        seconds = {case: cpu_of_python(folder.parent, "-m", "atoll", *words) for case, words in lines.items()}
    plain = {name: cpu_of_python(folder.parent, "-c", code.format(**fields)) for name, code in REFERENCES.items()}
    for name, start in starts.items():
        yield row(name, start, "import Llama", plain["import Llama"])
    for case in CASES:
        name = case.command.partition(" {")[0]
        yield row(name, seconds[case], case.reference, plain[case.reference], case.target)


def api_rows(folder: Path, model: Any) -> Iterator[Row]:
    """Time ``join`` until the first step has its lease, and then ``step`` between two rounds, with the peer's share."""
    import torch
    from examples.local_run import bootstrap_peer

    began = time.process_time()
    model(tokens := torch.ones(2, 64, dtype=torch.long), labels=tokens).loss.backward()
    plain = time.process_time() - began
    atoll.create_run(model, folder / "own.toml", key=folder / "own.key", inner_steps=10 * CALLS, quorum=1)
    with bootstrap_peer(folder / "own.toml") as address:
        began = cpu_of_tree(os.getpid())
        with atoll.join(address, model, state=folder / "own-peer", listen="127.0.0.1:0") as run:
            run.step()
            joined = cpu_of_tree(os.getpid())
            for _ in range(CALLS):
                run.step(samples=2, tokens=128)
            stepped = cpu_of_tree(os.getpid())
            run.close(quiet=True)
    yield row("atoll.join", joined - began, "", None)
    yield row("run.step", (stepped - joined) / CALLS, "pass of 128 tokens", plain)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("inputs", nargs="*", choices=INPUTS, help="by default both")
    options = parser.parse_args()
    end_on_sigterm()
    print(machine())
    columns = [("name", "", "s"), ("seconds", "CPU s", ".3g"), ("reference", "reference", "s")]
    columns += [("plain", "CPU s", ".3g"), ("ratio", "ratio", ".2g"), ("target", "target", "g"), ("verdict", "", "s")]
    is_missed = False
    with tempfile.TemporaryDirectory() as scratch:
        os.environ["ATOLL_CACHE"] = f"{scratch}/cache"
        # A user has bytecode from the installation, and compiles the kernels only once.
        for package in ("", "bootstrap", "cli", "node", "organiser", "protocol"):
            compileall.compile_dir(Path(atoll.__file__).parent / package, quiet=2)
        cpu_of_python(Path(scratch), "-m", "atoll", "doctor", "--device", "cpu", "--listen", "127.0.0.1:0")
        for name in dict.fromkeys(options.inputs or INPUTS):
            folder = Path(scratch, name)
            model = write_input(folder, INPUTS[name])
            rows = [*command_rows(folder, INPUTS[name]), *api_rows(folder, model)]
            print(f"\n{name}\n{table(rows, columns)}", flush=True)
            is_missed |= any(one["verdict"] for one in rows)
    return int(is_missed)


if __name__ == "__main__":
    sys.exit(main())
