"""Measures what a sorted corpus costs in loss, and what mixing it costs in downloads.

    python -m bench.quality.sorted_corpus loss [--seeds 3] [--orders shuffled sorted narrow]
    python -m bench.quality.sorted_corpus download

``loss`` trains a byte-level toy for one epoch on four replicas, with the defaults of a new run, the real schedule and
the real leases, but without a codec or delay. The text is eight languages from the system's message catalogues, in 16
Parquet files. Shards and windows are about 1,000 times smaller than real ones. The loss is that on separate text of all
languages. The target is that sorted files end within 2 % of the same rows shuffled.

``download`` follows the real schedule and leases over lists of files of real sizes, with nodes whose speeds differ by
up to three times, and with a model of the cache. The target is that no node downloads more than 1.3 times what it
trains on, plus one cache.
"""

import argparse
import gettext
import os
import random
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
from bench.support.options import at_least

from atoll.node.data.cache import DEFAULT_LIMIT, UNPACKED
from atoll.node.data.index import Index, IndexedFile, Shard, shard_size
from atoll.node.data.loader import open_samples
from atoll.node.data.samples import ArraySamples
from atoll.node.data.schedule import Schedule
from atoll.node.inference.evaluate import Evaluator
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.traffic import affordable_mix_mb
from atoll.organiser.drafts.draft import Draft
from atoll.organiser.drafts.new_draft import make_draft
from atoll.protocol.diloco.outer_step import outer_step
from atoll.protocol.rules.allotments import allot
from atoll.protocol.rules.group_share import tag_of
from atoll.protocol.sync.file_list import FilePiece

LANGUAGES = ("bg", "de", "es", "fr", "ja", "ko", "pl", "tr")
LANGUAGE_BYTES, TEST_BYTES, FILES = 131_072, 8192, 16
NODES, BATCH, INNER_STEPS = 4, 8, 10
SIZES = {"width": 32, "layers": 2, "heads": 2, "kv_heads": 2, "ffn": 96, "context": 32}
ORDERS = {
    "shuffled": ("shuffled", 1_000_000),
    "sorted": ("sorted", 1_000_000),
    "narrow": ("sorted", 150_000),
}
"""Each trial's folder and window in bytes. "narrow" mixes about four files."""
CORPORA = [
    (800, 400, 12, 0.03), (800, 100, 12, 0.25), (800, 100, 12, 1), (100, 100, 12, 1), (100, 100, 12, 4),
    (100, 100, 4, 4), (30, 100, 12, 4), (16, 60, 4, 4), (5000, 2, 12, 4), (400, 50, 32, 2),
]  # fmt: skip
"""The files, their megabytes, the nodes and the epochs of each run whose downloads are counted."""
ROUNDS = 500

Spans = list[tuple[int, int]]


def leases(manifest: Any, wants: Sequence[int], rounds: int) -> Iterator[list[Spans]]:
    """Yield the leases of each node in each round. All nodes stay, and train all that they lease."""
    members = [SimpleNamespace(peer=f"node-{number}", want=want) for number, want in enumerate(wants)]
    roster: Any = SimpleNamespace(members=members)
    tags = {tag_of(member.peer) for member in members}
    accounts: Any = SimpleNamespace(room=wants.__getitem__, staying=tags.copy, add=lambda *_: None, accounts=tuple)
    cursor: Any = 0
    for _ in range(rounds):
        granted, cursors = allot(roster, cursor, manifest, accounts)
        cursor = cursors.after
        spans: list[Spans] = [[] for _ in wants]
        for lease in granted:
            spans[lease.member].append((lease.span.start, lease.span.count))
        yield spans


def messages(language: str) -> Iterator[str]:
    """Yield the different messages of a language in a random order."""
    found: set[str] = set()
    for path in Path("/usr/share/locale", language).glob("LC_MESSAGES/*.mo"):
        with path.open("rb") as file:
            try:
                found.update(vars(gettext.GNUTranslations(file))["_catalog"].values())
            except ValueError, IndexError:  # Some catalogues have a malformed header.
                continue
    usable = sorted(text for text in found if 30 <= len(text.encode()) <= 200)
    random.Random(0).shuffle(usable)
    yield from usable
    raise SystemExit(f"/usr/share/locale/{language} has too few messages; install programs with their translations")


def take(texts: Iterator[str], size: int) -> list[str]:
    taken = []
    while size > 0:
        taken.append(next(texts))
        size -= len(taken[-1].encode()) + 1
    return taken


def write_corpus(folder: Path) -> np.ndarray:
    """Write the sorted and the shuffled files, and return the bytes of the test."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    files, test = [], []
    for texts in map(messages, LANGUAGES):
        test += take(texts, TEST_BYTES)
        files += [take(texts, LANGUAGE_BYTES // 2), take(texts, LANGUAGE_BYTES // 2)]
    rows = [row for file in files for row in file]
    random.Random(0).shuffle(rows)
    for name, contents in (("sorted", files), ("shuffled", [rows[number::FILES] for number in range(FILES)])):
        (folder / name).mkdir()
        for number, content in enumerate(contents):
            pq.write_table(pa.table({"text": content}), folder / name / f"{number:02}.parquet")
    return np.frombuffer("\0".join(test).encode(), np.uint8)


def train(folder: Path, seed: int, test: np.ndarray) -> tuple[float, float]:
    """Return the loss on ``test`` after an epoch, and the run's own validation loss."""
    from bench.support.replicas import Replicas

    values = {f"model.{key}": value for key, value in (SIZES | {"seed": seed}).items()}
    values |= {"inner.batch": BATCH, "round.inner_steps": INNER_STEPS}
    given = Draft.from_values({**values, "data.path": [str(folder)], "data.hold_out": True})
    tokens = len(LANGUAGES) * LANGUAGE_BYTES * 49 // 50  # The rest is held out, or does not fill a sequence.
    manifest = make_draft(replace(given, tokens=tokens, peers=NODES)).manifest
    model, data = ModelConfig.from_table(manifest.model), DataConfig.from_table(manifest.data)
    samples = open_samples(data, spec_of(model))
    weights = spec_of(model).initial()
    momentum = np.zeros_like(weights)
    replicas = Replicas(model, InnerConfig.from_table(manifest.inner), weights, NODES)
    rounds = tokens // (NODES * BATCH * INNER_STEPS * model.context)
    queues: list[list[int]] = [[] for _ in range(NODES)]
    for leased in leases(manifest, [BATCH * INNER_STEPS] * NODES, rounds + 1):
        for queue, spans in zip(queues, leased, strict=True):
            queue += [unit for start, count in spans for unit in range(start, start + count)]
    steps = rounds * INNER_STEPS
    sequences = samples.batch(np.concatenate([queue[: steps * BATCH] for queue in queues])).tokens
    for step, batches in enumerate(sequences.reshape(NODES, steps, BATCH, -1).swapaxes(0, 1)):
        replicas.step(batches, step / steps)
        if (step + 1) % INNER_STEPS == 0:
            trained = replicas.weights()
            outer_step(weights, momentum, weights - trained.mean(axis=0), manifest.outer.lr, manifest.outer.momentum)
            replicas.move(weights - trained)
    tested = Evaluator(model, data, samples=ArraySamples(test, test, model.context, 0))
    return tested.loss(weights), Evaluator(model, data, samples=samples).loss(weights)


def compare_losses(names: Sequence[str], seeds: int) -> int:
    means = {}
    with tempfile.TemporaryDirectory() as scratch, mock.patch("atoll.node.data.index.SHARD_BYTES", 2048):
        os.environ["ATOLL_CACHE"] = str(Path(scratch, "cache"))
        test = write_corpus(Path(scratch))
        for name in names:
            folder, window = ORDERS[name]
            with mock.patch.object(DataConfig, "mix_bytes", window):
                results = [train(Path(scratch, folder), seed, test) for seed in range(seeds)]
            losses, validations = zip(*results, strict=True)
            means[name] = fmean(losses)
            by_seed = ", ".join(f"{loss:.3f}" for loss in losses)
            print(f"{name}: {by_seed}; its own validation loss: {fmean(validations):.3f}", flush=True)
    if not {"sorted", "shuffled"} <= means.keys():
        return 0
    excess = means["sorted"] / means["shuffled"] - 1
    print(f"sorted against shuffled: {excess:+.1%}")
    return int(excess > 0.02)


def downloaded(schedule: Schedule, shard: Shard, size: int, spans: Spans) -> int:
    """Return the bytes that a node downloads for its leases. Like the real cache, it deletes its oldest files first."""
    cache: dict[object, int] = {}  # The bytes of each shard, and of the tokens of each part.
    total = used = 0
    for unit, leased in spans:
        for count, parts in schedule.needs([(unit, leased)]):
            for part in (part for part in parts if part not in cache):
                if part.shard not in cache:
                    total += size
                    cache[part.shard] = size * UNPACKED if shard.parts > 1 else size
                    used += cache[part.shard]
                cache[part] = 4 * shard.tokens // shard.parts
                used += cache[part]
            if used > DEFAULT_LIMIT:
                keep = {*parts, *(part.shard for part in parts), *schedule.open_shards(unit)}
                for file in list(cache):
                    if used <= DEFAULT_LIMIT:
                        break
                    if file not in keep:
                        used -= cache.pop(file)
            unit += count
    return total


def download_ratios(files: int, megabytes: int, nodes: int, epochs: float) -> tuple[float, float]:
    """Return the downloads of all nodes over their need, and the highest of any node over its allowance."""
    size = megabytes * 1_000_000
    shard = Shard(1, size // 3, max(2 * size // shard_size(files * size), 1))
    index = Index(1, [IndexedFile("", [FilePiece(size, "")])] * files, [shard] * files)
    schedule = Schedule(index, 2048, 0, 8192, mix_bytes=DataConfig().mix_bytes)
    mix_mb = affordable_mix_mb(schedule, int(epochs * schedule.units), schedule.units, nodes)
    schedule = Schedule(index, 2048, 0, 8192, mix_bytes=mix_mb * 1_000_000)
    speeds = np.random.default_rng(0).permutation(np.linspace(1, 3, nodes))
    wants = (speeds / speeds.sum() * epochs * schedule.units / ROUNDS).astype(int).tolist()
    manifest = SimpleNamespace(data={"epoch_units": schedule.units}, round=SimpleNamespace(max_lease=max(wants)))
    by_node = zip(*leases(manifest, wants, ROUNDS), strict=True)
    got = np.array([downloaded(schedule, shard, size, [span for one in own for span in one]) for own in by_node])
    need = np.array(wants) * ROUNDS / schedule.units * files * size
    return got.sum() / need.sum(), (got / (1.3 * need + DEFAULT_LIMIT)).max()


def compare_downloads() -> int:
    highest = 0.0
    print("Downloads over the need, and the worst node's over its allowance.")
    for corpus in CORPORA:
        ratio, worst = download_ratios(*corpus)
        name = "{} files of {} MB, {} nodes, {} epochs".format(*corpus)
        print(f"{name}: {ratio:.2f}, {worst:.2f}", flush=True)
        highest = max(highest, worst)
    return int(highest > 1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["loss", "download"])
    parser.add_argument("--seeds", type=at_least(1), default=3)
    parser.add_argument("--orders", nargs="+", choices=ORDERS, default=["shuffled", "sorted"])
    options = parser.parse_args()
    return compare_losses(options.orders, options.seeds) if options.what == "loss" else compare_downloads()


if __name__ == "__main__":
    raise SystemExit(main())
