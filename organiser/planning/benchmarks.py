"""Reads the result of ``atoll doctor --benchmark --json``, and gives a card the speed that it has measured."""

import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import msgspec

from atoll.node.models.presets import PRESETS
from atoll.node.sizing.passes import largest_micro_batch
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts.tokenizer_choice import LARGE_PRESETS
from atoll.protocol.base.errors import UsageError, why_unreadable

from . import speed
from .gpus import Gpu, find_gpu

MAX_FILE = 1 << 20
COMMAND = "atoll doctor --benchmark --json > FILE"
OPTIMIZERS = ("muon", "adamw")


@dataclass(frozen=True)
class _Variant:
    optimizer: str
    settings: str = ""
    tokens_per_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0


@dataclass(frozen=True)
class Benchmark:
    """The part of the doctor's result that a plan needs."""

    device: str
    preset: str
    batch: Annotated[int, msgspec.Meta(ge=1, le=1 << 16)]
    variants: tuple[_Variant, ...]

    @property
    def card(self) -> str:
        """The name of the device, without its memory and its driver."""
        return self.device.partition(" with ")[0]

    @property
    def gpu(self) -> Gpu | None:
        """The measured card, or None if it is not listed."""
        try:
            return find_gpu(self.card, "benchmark")
        except UsageError:
            return None

    @property
    def finished(self) -> list[_Variant]:
        """The variants that have a speed."""
        return [variant for variant in self.variants if variant.tokens_per_s >= 1 and variant.optimizer in OPTIMIZERS]

    def applied_to(self, gpu: Gpu) -> Gpu:
        """Return ``gpu``, made as much faster or slower as the measurement is than its calculation.

        The measured model is usually not the planned one, so its tokens per second do not carry over as they are.
        """
        variant = self.finished[0]
        shape = ModelShape.from_preset(self.preset)
        calculated = speed.tokens_per_second(
            shape,
            gpu,
            batch=self.batch,
            micro_batch=largest_micro_batch(shape.context),
            optimizer=variant.optimizer,
            repeats=1 if "checkpointing" in variant.settings else 0,
        )
        return replace(speed.with_speed(gpu, variant.tokens_per_s / calculated), is_measured=True)


@dataclass(frozen=True)
class _Report:
    benchmark: Benchmark


def read_benchmark(path: Path, field: str) -> Benchmark:
    """Return the benchmark in a file. Raises :class:`UsageError` with the name of the ``field``."""
    try:
        with path.open("rb") as file:
            # Unlike msgspec, json also reads the UTF-16 that PowerShell's ">" writes.
            benchmark = msgspec.convert(json.loads(file.read(MAX_FILE)), _Report).benchmark
    except OSError as error:
        raise UsageError(f"{field}: {why_unreadable(path, error)}") from None
    except ValueError, RecursionError:
        raise UsageError(f"{field}: {path} holds no benchmark in JSON; write one with `{COMMAND}`") from None
    if benchmark.preset not in PRESETS or not benchmark.finished:
        raise UsageError(f"{field}: the benchmark in {path} has measured no speed; repeat it with `{COMMAND}`")
    if benchmark.card != "CPU" and benchmark.preset not in LARGE_PRESETS:
        raise UsageError(
            f"{field}: the preset {benchmark.preset} in {path} is too small to keep a GPU busy; repeat the benchmark "
            f"with `{COMMAND}`"
        )
    return benchmark
