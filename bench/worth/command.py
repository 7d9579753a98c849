"""Measures how many times the tokens of a tuned plain loop a swarm needs for the same held-out loss.
::

    python -m bench.worth real --json worth.json
    python -m bench.worth replicas --nodes 32 --small --tokens 8500000

``real`` starts ``atoll host`` with no option beyond the model, the data, ``--nodes`` and ``--tokens``, and that many
nodes. ``replicas`` trains the same plan in one process, with exact averages that are never late.

The plain loop sweeps its rate and its batch on a quarter of the tokens. With the best settings, it then trains on half
of them and on all, each time with a schedule of its own. The cost is interpolated between those three losses.

The default text is the dictionary of Debian's dict-gcide, on which no setting was chosen. The run takes hours on a
CPU, and resumes from its ``--json`` file. It needs a C++ compiler.

The targets are 1.35 times the tokens of Muon for eight real nodes, and 2.2 times for 32 replicas.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import torch
from bench.support.common import Row, end_on_sigterm, read_rows, stamp, write_rows
from bench.support.corpora import KINDS
from bench.support.options import at_least, rows_file
from bench.support.replicas import Rounds, train_replicas

from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.organiser.compare.token_cost import cost_on_curve
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.organiser.planning.worth import Worth
from atoll.protocol.rules.manifest import Manifest

from . import hosted, plain_loop
from .plain_loop import Loop
from .text import Text

PRESET = "tiny"
SIZES = {"ffn": 384}
SMALL_SIZES = {"width": 64, "layers": 2, "heads": 2, "kv_heads": 2, "ffn": 192, "context": 64}
BUDGETS = (4, 2, 1)
"""The divisors of the swarm's tokens on which the plain loop trains. It is tuned on the first."""


class Results:
    """The runs on one text and model, which are kept in ``file``."""

    def __init__(self, file: Path | None, common: Row) -> None:
        self._file = file
        self._common = common
        self._rows = read_rows(file)

    def of(self, settings: Row, measure: Callable[[], Row]) -> Row:
        """Return the stored result for some settings, or else measure and store it."""
        settings = self._common | settings
        for row in self._rows:
            if row.get("settings") == settings:
                return row
        began = time.monotonic()
        row = {"settings": settings, **measure()} | stamp()
        print(f"{row['loss']:.4f} after {time.monotonic() - began:.0f} s: {settings}", file=sys.stderr, flush=True)
        self._rows = [*(read_rows(self._file) or self._rows), row]  # Another process may have added some.
        write_rows(self._file, self._rows)
        return row


def _replicas(manifest: Manifest, tokens: int, text: Text) -> Row:
    model = ModelConfig.from_table(manifest.model)
    inner = InnerConfig.from_table(manifest.inner)
    nodes = manifest.round.nodes
    steps = tokens // (manifest.batch * model.context)
    sequences = text.sequences(model.context, steps * manifest.batch).reshape(steps, nodes, inner.batch, -1)
    rounds = Rounds(manifest.round.inner_steps, manifest.outer.lr, manifest.outer.momentum)
    loss = text.loss(model, train_replicas(model, inner, sequences, rounds))
    return {"loss": loss, "tokens": steps * manifest.batch * model.context}


def _curve(optimizer: str, manifest: Manifest, tokens: int, text: Text, results: Results) -> dict[Loop, float]:
    """Return the tuned plain loop's loss for each of :data:`BUDGETS`."""
    model = ModelConfig.from_table(manifest.model)

    def loss(loop: Loop) -> float:
        return float(results.of(asdict(loop), lambda: {"loss": plain_loop.train(loop, model, text)})["loss"])

    like_swarm = Loop(optimizer, tokens, manifest.batch, plain_loop.FIRST_RATES[optimizer])
    best = plain_loop.tuned(like_swarm.for_budget(tokens // BUDGETS[0]), loss)
    loops = [best.for_budget(tokens // divisor) for divisor in BUDGETS]
    return {loop: loss(loop) for loop in loops}


def _report(swarm: Row, curve: dict[Loop, float]) -> None:
    for loop, loss in curve.items():
        print(f"{loop.optimizer}, {loop.tokens:,} tokens, batch {loop.batch}, rate {loop.rate:g}: {loss:.4f}")
    cost = cost_on_curve(swarm["tokens"], swarm["loss"], [(loop.tokens, loss) for loop, loss in curve.items()])
    change = swarm["loss"] / min(curve.values()) - 1
    print(f"against it, the swarm has {change:+.1%} of loss, and needs {cost or 'an unknown multiple of'} its tokens")


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("swarm", choices=("real", "replicas"))
    parser.add_argument("--nodes", type=at_least(2), default=8, help="the nodes of the swarm")
    parser.add_argument("--tokens", type=at_least(20_000), default=17_000_000, help="its budget")
    parser.add_argument("--text", default="dictionary", help=f"a text file, a folder, or one of {', '.join(KINDS)}")
    parser.add_argument("--small", action="store_true", help="train 139,000 parameters instead of 919,000")
    optimizers = list(plain_loop.FIRST_RATES)
    parser.add_argument("--against", nargs="*", choices=optimizers, default=optimizers, help="the plain loops")
    parser.add_argument("--json", type=rows_file, metavar="FILE", help="keep the runs here, and reuse those it has")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new folder for the state of the real run")
    options = parser.parse_args()
    if options.text not in KINDS and not Path(options.text).exists():
        parser.error(f"--text: {options.text} does not exist")
    return options


def main() -> None:
    options = _options()
    torch.set_num_threads(1)
    end_on_sigterm()
    text = Text.read(options.text)
    if text.tokens < options.tokens:
        raise SystemExit(f"error: the text has {text.tokens:,} bytes to train on; give a longer one, or fewer --tokens")
    sizes = [f"model.{key}={value}" for key, value in (SMALL_SIZES if options.small else SIZES).items()]
    results = Results(options.json, {"text": options.text, "sizes": sizes})

    with tempfile.TemporaryDirectory(prefix="atoll-worth-") as temporary:
        folder = options.keep or Path(temporary)
        folder.mkdir(exist_ok=True)
        data = folder / "text.jsonl"
        text.write(data)
        given = {"preset": PRESET, "nodes": options.nodes, "tokens": options.tokens}
        plan = plan_for_host(PlanRequest.read(given | {"data": [str(data)], "settings": sizes}))
        manifest = make_draft(plan.draft()).manifest
        words = [f"--{name}={value}" for name, value in given.items()] + [f"--set={size}" for size in sizes]

        def train_swarm() -> Row:
            if options.swarm == "replicas":
                return _replicas(manifest, options.tokens, text)
            return hosted.train(folder, [*words, f"--data={data}"], options.nodes, text)

        # A stored run is not reused after a default has changed.
        recipe = {"inner": dict(manifest.inner), "outer": manifest.outer.model_dump(), "rounds": manifest.budget.rounds}
        swarm = results.of({"swarm": options.swarm, **given, **recipe}, train_swarm)

    print(f"{options.nodes} nodes:", {key: value for key, value in swarm.items() if key != "settings"})
    if worth := Worth.of(plan.found):
        print(f"the plan predicts {worth.loss_cost:+.1%} of loss, and {worth.token_cost:.2f}× the tokens of Muon")
    for optimizer in options.against:
        _report(swarm, _curve(optimizer, manifest, options.tokens, text, results))
