"""Compares a run that is extended fourfold with one that was planned that long.
::

    python -m bench.quality.extension --json extension.json
    python -m bench.quality.extension --real --small

The nodes are :mod:`bench.support.replicas`, and their settings are those that ``atoll manifest new`` and ``atoll run
extend`` derive. Both runs have the same batch and the same samples. The target is at most 1.5 % more loss.

``--real`` runs ``atoll host`` and its nodes instead, and ``atoll run extend`` after the short run's end.
"""

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from bench.support.common import Row, end_on_sigterm
from bench.support.hosting import Server, first_use, hosting
from bench.support.options import at_least, rows_file
from bench.support.replicas import Extension, Rounds, train_replicas
from bench.worth.command import PRESET, SIZES, SMALL_SIZES, Results
from bench.worth.hosted import NODE
from bench.worth.text import PIECE, Text

from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.training.schedule import continue_schedule
from atoll.organiser.drafts.draft_to_manifest import model_table
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.exports.saved_weights import read_weights
from atoll.organiser.steering.changes import revise
from atoll.organiser.steering.following import with_recipe
from atoll.protocol.rules.manifest import Manifest

FACTOR = 4
SCORED_PIECES = 20
"""All runs are scored on the same pieces, so few are enough for their differences."""
MOMENTS = {"half": 0.5, "near": 0.92, "after": 1.0}
"""The share of the short run that is done when it is extended."""


def extended(short: Manifest, outer_step: int) -> Manifest:
    """Return the settings that ``atoll run extend`` signs at an outer step."""
    settings = with_recipe(short, revise(short, {"budget.rounds": FACTOR * short.budget.rounds}), outer_step)
    return settings.replace(inner=continue_schedule(short, settings, outer_step))


def _rounds(manifest: Manifest) -> Rounds:
    return Rounds(manifest.round.inner_steps, manifest.outer.lr, manifest.outer.momentum)


def _steps(manifest: Manifest) -> int:
    return manifest.budget.rounds * manifest.round.inner_steps


def train(first: Manifest, last: Manifest, outer_step: int, text: Text, *, is_bfloat16: bool) -> Row:
    """Return the held-out loss of a run that has the settings ``first`` until an outer step, and then ``last``."""
    model = ModelConfig.from_table(first.model)
    inner = InnerConfig.from_table(first.inner)
    steps = _steps(last)
    tokens = text.sequences(model.context, steps * first.batch).reshape(steps, first.round.nodes, inner.batch, -1)
    step = outer_step * first.round.inner_steps
    extension = Extension(step, _steps(first), InnerConfig.from_table(last.inner), _rounds(last))
    weights = train_replicas(model, inner, tokens, _rounds(first), extension, is_bfloat16=is_bfloat16)
    return {"loss": text.loss(model, weights)}


def train_real(options: Sequence[str], nodes: int, further_rounds: int, text: Text) -> Row:
    """Return the held-out loss of ``atoll host`` with these options, which gets further rounds after its end."""
    with tempfile.TemporaryDirectory(prefix="atoll-extension-") as temporary:
        folder = Path(temporary)
        text.write(folder / "text.jsonl")
        with hosting(folder, [*options, f"--data={folder / 'text.jsonl'}"]) as server:
            _finish(server, nodes)
            if further_rounds:
                extend = ["run", "extend", f"@{folder / 'address'}", f"--key={folder / 'host' / 'owner.key'}"]
                command = [sys.executable, "-m", "atoll", *extend, f"--rounds={further_rounds}", "--yes"]
                subprocess.run(command, env=first_use(folder), check=True, stdout=sys.stderr)
                _finish(server, nodes)
        last = read_weights(folder / "node-0")
    assert isinstance(last.model, ModelConfig)  # The options name a preset.
    return {"loss": text.loss(last.model, last.params), "tokens": last.metadata.tokens}


def _finish(server: Server, nodes: int) -> None:
    children = [server.start_node(index, NODE) for index in range(nodes)]
    server.wait_until(lambda: all(child.code is not None for child in children))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    cases = ["planned", *MOMENTS]
    parser.add_argument("--cases", nargs="+", choices=cases, help="the runs to train")
    parser.add_argument("--nodes", type=at_least(2), default=2, help="the nodes of the swarm")
    parser.add_argument("--batch", type=at_least(1), default=4, help="the sequences in a step of one node")
    parser.add_argument("--rounds", type=at_least(2), default=25, help="the short run's rounds, of ten steps")
    parser.add_argument("--text", default="dictionary", help="a text file, a folder, or a kind of the corpora")
    parser.add_argument("--small", action="store_true", help="train 139,000 parameters instead of 919,000")
    parser.add_argument("--real", action="store_true", help="train with real nodes")
    parser.add_argument("--bfloat16", action="store_true", help="compute in bfloat16, for a CPU that has it")
    parser.add_argument("--json", type=rows_file, metavar="FILE", help="keep the runs here, and reuse those it has")
    options = parser.parse_args()
    possible = ["planned", "after"] if options.real else cases
    options.cases = options.cases or possible
    if not set(options.cases) <= set(possible):
        parser.error("--real extends only after the end; give --cases planned after")
    return options


def main() -> None:
    options = _options()
    torch.set_num_threads(1)
    end_on_sigterm()
    whole = Text.read(options.text)
    text = Text(whole.train, whole.held_out[:SCORED_PIECES])
    sizes = [f"model.{key}={value}" for key, value in (SMALL_SIZES if options.small else SIZES).items()]
    results = Results(options.json, {"text": options.text, "sizes": sizes, "nodes": options.nodes})
    given = read_flags({"preset": PRESET, "batch": options.batch, "inner_steps": 10}, sizes)
    round_tokens = 10 * options.nodes * options.batch * ModelConfig.from_table(model_table(given)).context
    short, planned = (
        make_draft(replace(given, tokens=rounds * round_tokens, peers=options.nodes)).manifest
        for rounds in (options.rounds, FACTOR * options.rounds)
    )

    def measure(first: Manifest, last: Manifest, outer_step: int) -> Row:
        if not options.real:
            return train(first, last, outer_step, text, is_bfloat16=options.bfloat16)
        words = [f"--preset={PRESET}", f"--nodes={options.nodes}", f"--batch={options.batch}", "--inner-steps=10"]
        words += [f"--tokens={first.budget.rounds * round_tokens}", *(f"--set={size}" for size in sizes)]
        words += ["--no-auto-tune", "--no-observer"]
        needed = Text(text.train[: 2 * FACTOR * options.rounds * round_tokens // PIECE + 1], text.held_out)
        return train_real(words, options.nodes, last.budget.rounds - first.budget.rounds, needed)

    losses: dict[str, float] = {}
    for case in options.cases:
        step = round(MOMENTS.get(case, 0) * options.rounds)
        first, last = (short, extended(short, step)) if case in MOMENTS else (planned, planned)
        # A stored run is not reused after a default has changed.
        recipes = [[dict(run.inner), run.outer.model_dump(), run.budget.rounds] for run in (first, last)]
        settings = {"case": case, "recipes": recipes, "bfloat16": options.bfloat16, "real": options.real}
        losses[case] = results.of(settings, partial(measure, first, last, step))["loss"]
    for case, loss in losses.items():
        change = f", {loss / losses['planned'] - 1:+.1%}" if case in MOMENTS and "planned" in losses else ""
        print(f"{case}: {loss:.4f}{change}")


if __name__ == "__main__":
    main()
