"""``atoll plan``: predicts whether a run will work and how long it will take, and writes its manifest."""

from __future__ import annotations

import contextlib
import json
import math
import sys
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from atoll.protocol.base.errors import ResourceError, UsageError

from .arguments import JsonOption
from .counts import parse_count
from .manifest_new import Admit, Codec, Optimizer, new
from .model_options import BaseDtypeOption, ContextOption, FromScratchOption, LoraOption, ModelOption

if TYPE_CHECKING:
    from atoll.node.planning.machines import Machine
    from atoll.node.planning.prediction import Prediction

DEFAULT_NODES = 4
MAX_TICKET_GROUP = 128
"""The most peers in a round of a run with tickets."""


class PlannedCodec(StrEnum):
    float32 = "float32"
    float16 = "float16"
    int8 = "int8"
    int4 = "int4"
    sparse = "sparse"


def _option(panel: str, text: str, *names: str, **settings: Any) -> Any:
    return typer.Option(*names, help=text, rich_help_panel=panel, **{"show_default": False, **settings})


def _machine(text: str, *names: str, **settings: Any) -> Any:
    return _option("Machines", text, *names, **settings)


def _fixed(text: str, *names: str, **settings: Any) -> Any:
    return _option("Settings to keep fixed", text, *names, **settings)


def plan(
    preset: Annotated[
        str | None, _option("Model", "A size of the built-in model: demo, tiny, 10m, 60m, 150m, 400m or 1b.")
    ] = None,
    model: ModelOption = None,
    parameters: Annotated[
        int | None,
        _option("Model", "Any size, such as 12B.", "--parameters", "--params", metavar="COUNT", parser=parse_count),
    ] = None,
    from_scratch: FromScratchOption = False,
    context: ContextOption = None,
    lora: LoraOption = None,
    base_dtype: BaseDtypeOption = None,
    tokens: Annotated[
        int | None,
        _option(
            "Model", "The token budget, such as 3B.", metavar="COUNT", parser=parse_count, show_default="20 a parameter"
        ),
    ] = None,
    nodes: Annotated[int | None, _machine("The number of nodes.", show_default=str(DEFAULT_NODES))] = None,
    gpu: Annotated[str | None, _machine("Each node's GPU, such as h100, or cpu.", show_default="rtx3090")] = None,
    gpus: Annotated[int | None, _machine("The GPUs in each node.", show_default="1")] = None,
    up: Annotated[str | None, _machine("Each node's upload rate, such as 20Mbit.", metavar="RATE")] = None,
    down: Annotated[str | None, _machine("Each node's download rate.", metavar="RATE", show_default="--up")] = None,
    ram: Annotated[str | None, _machine("Each node's RAM, such as 32GB.", metavar="SIZE")] = None,
    gpu_memory: Annotated[str | None, _machine("The memory of an unlisted GPU.", metavar="SIZE")] = None,
    tflops: Annotated[float | None, _machine("The peak 16-bit TFLOP/s of an unlisted GPU.")] = None,
    machines: Annotated[
        Path | None, _machine("A TOML file of unequal machines. The options above are its defaults.", metavar="FILE")
    ] = None,
    rtt: Annotated[str, _machine("The round-trip time between nodes.", metavar="TIME", show_default=True)] = "100ms",
    mfu: Annotated[
        float | None, _machine("The share of the peak speed that training reaches.", show_default="0.35")
    ] = None,
    step_time: Annotated[
        str | None, _machine("The measured time of one inner step of --batch sequences, such as 1.2s.", metavar="TIME")
    ] = None,
    mtbf: Annotated[
        str | None, _machine("The mean time between failures of one node, such as 12h.", metavar="TIME")
    ] = None,
    downtime: Annotated[
        str, _machine("With --mtbf: how long a failed node is away.", metavar="TIME", show_default=True)
    ] = "1min",
    optimizer: Annotated[Optimizer | None, _fixed("The inner optimizer.")] = None,
    batch: Annotated[int | None, _fixed("Sequences in one step of one node.", min=1, max=1 << 16)] = None,
    inner_steps: Annotated[
        int | None, _fixed("Inner steps in a round.", "--inner-steps", "-H", min=1, max=10**6)
    ] = None,
    fragments: Annotated[int | None, _fixed("Fragments that are averaged in turn.", min=1, max=64)] = None,
    overlap: Annotated[int | None, _fixed("Inner steps while a round is in flight.", min=0, max=10**6)] = None,
    codec: Annotated[PlannedCodec | None, _fixed("How pseudo-gradients are compressed.")] = None,
    max_group: Annotated[int | None, _fixed("The most peers in a round.", min=2, max=256)] = None,
    stages: Annotated[int | None, _fixed("Pipeline stages.", min=1)] = None,
    output: Annotated[
        Path | None, typer.Option("--output", "-o", metavar="FILE", help="Write a draft manifest with the settings.")
    ] = None,
    data: Annotated[
        list[str] | None, typer.Option(metavar="PATH", help="With -o: the data, as for `atoll manifest new`.")
    ] = None,
    admit: Annotated[Admit, typer.Option(help="With -o: whether anybody may join, or only by ticket.")] = Admit.open,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the manifest.")] = False,
    plot: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Also draw the utilisation against bandwidth as a PNG file.")
    ] = None,
    as_json: JsonOption = False,
) -> int:
    """Predict whether a run will work and how long it will take, and choose its settings.

    The plan has the inner steps, fragments, overlap, codec and stages that reach 95 % utilisation at the least cost in
    learning, or else names the bottleneck. The exit code is 7 if the model does not fit the machines.

    Examples:

      atoll plan --preset 150m --nodes 12 --gpu rtx3090 --up 20Mbit --down 100Mbit --tokens 3B -o run.toml

      atoll plan --parameters 12B --nodes 4 --gpu h100 --gpus 8 --up 2Gbit --mtbf 12h
    """
    from atoll.node.organiser.scaling import TOKENS_PER_PARAMETER
    from atoll.node.planning import report, units
    from atoll.node.planning.models import can_be_cut, shape_of
    from atoll.node.planning.prediction import MFU, Job
    from atoll.node.planning.search import choose

    if sum(choice is not None for choice in (preset, model, parameters)) != 1:
        raise UsageError("choose the model with one of --preset 150m, --model NAME and --parameters 12B")
    if output is not None and parameters is not None:
        raise UsageError("-o: a manifest needs an actual model; give --preset or --model instead of --parameters")
    if output is not None and output.exists() and not force:
        raise UsageError(f"{output} exists; name another file with -o, or overwrite it with --force")
    if from_scratch and (model is None or lora is not None):
        raise UsageError("--from-scratch needs --model, and excludes --lora")
    if mfu is not None and not 0.001 <= mfu <= 1:
        raise UsageError(f"--mfu: expected a share from 0.001 to 1, such as 0.35, found {mfu:g}")
    if step_time is not None and batch is None:
        raise UsageError("--step-time: give the --batch with which it was measured")
    fields = {"count": nodes, "gpu": gpu, "gpus": gpus, "up": up, "down": down, "ram": ram}
    kinds = _machines(machines, _given(fields | {"gpu_memory": gpu_memory, "tflops": tflops}))
    if step_time is not None and len({(kind.gpu, kind.gpus) for kind in kinds}) > 1:
        raise UsageError("--step-time: one time cannot hold for unequal GPUs; set tflops for each machine instead")
    if plot is not None and plot.suffix.lower() != ".png":
        raise UsageError(f"--plot: the plot is a PNG file; the nearest name is {plot.parent / plot.stem}.png")
    preset = preset and preset.lower()
    shape = shape_of(
        preset=preset, model=model, parameters=parameters, context=context, lora=lora,
        base_dtype=base_dtype.value if base_dtype else None,
    )  # fmt: skip
    is_tuned = lora is not None or (model is not None and not from_scratch)
    if is_tuned and tokens is None:
        raise UsageError("--tokens: missing; fine-tuning has no usual budget, so give one such as 50M")
    job = Job(
        shape, tuple(kinds), tokens or TOKENS_PER_PARAMETER * shape.trained,
        optimizer=optimizer.value if optimizer else "adamw" if model or lora else "muon",
        is_pretrained=model is not None or lora is not None, mfu=mfu or MFU,
        rtt=units.read_seconds(rtt, "--rtt", may_be_zero=True),
        step_time=None if step_time is None else units.read_seconds(step_time, "--step-time"),
        mtbf=math.inf if mtbf is None else units.read_seconds(mtbf, "--mtbf"),
        downtime=units.read_seconds(downtime, "--downtime", may_be_zero=True),
    )  # fmt: skip
    fixed = {"batch": batch, "inner_steps": inner_steps, "fragments": fragments, "overlap": overlap, "stages": stages}
    fixed = _given(fixed | {"codec": codec and codec.value, "max_group": max_group})
    if admit is Admit.ticket and max_group is None and job.nodes > MAX_TICKET_GROUP * 0.8:
        fixed["max_group"] = MAX_TICKET_GROUP
    may_cut = can_be_cut(model, lora)
    if not may_cut and (stages or 1) > 1:
        raise UsageError("--stages: only built-in and Llama-family models without LoRA can be cut; the nearest is 1")
    found = choose(job, fixed, may_cut=may_cut)
    if not as_json:
        typer.echo("\n".join(report.to_text(found)))
    if plot is not None:
        try:
            report.plot(found, plot)
        except OSError as error:
            raise ResourceError(f"--plot: cannot write {plot}: {error.strerror}; name another file") from None
    is_written = output is not None and found.fits
    if output is not None and found.fits:
        choice = {"preset": preset, "model": model, "from_scratch": from_scratch, "context": context, "lora": lora}
        with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
            _write(found, output=output, force=force, data=data, admit=admit, base_dtype=base_dtype, **choice)
        if not data:
            typer.echo("atoll: warning: the manifest trains on Python's own sources; choose data with --data", err=True)
    if as_json:
        print(json.dumps(report.to_json(found) | {"manifest": str(output) if is_written else None}))
    return 0 if found.fits else ResourceError.exit_code


def _given(values: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value is not None}


def _machines(path: Path | None, options: dict[str, Any]) -> list[Machine]:
    """Return the machines of the file at ``path``, or else the one kind that the options describe."""
    from atoll.node.planning.machines import FIELDS, make_machine, read_machines

    if path is None:
        names = {key: "--" + key.replace("_", "-") for key in FIELDS} | {"count": "--nodes"}
        return [make_machine({"count": DEFAULT_NODES, **options}, names)]
    if "count" in options:
        raise UsageError("--nodes: the file of --machines has a count for each kind of machine; leave out --nodes")
    return read_machines(path, options)


def _write(found: Prediction, **options: Any) -> None:
    """Write the draft manifest through ``atoll manifest new``, so that its other fields have the usual defaults."""
    job, settings = found.job, found.settings
    if settings.stages > 1:
        options["stages"] = settings.stages
    if settings.overlap > settings.inner_steps // settings.fragments:
        options["rounds"] = found.rounds  # Rounds cannot be due by tokens while several are in flight.
    else:
        options["tokens"] = job.tokens
    new(
        peers=found.replicas, optimizer=Optimizer(job.optimizer), batch=settings.batch,
        inner_steps=settings.inner_steps, fragments=settings.fragments, overlap=settings.overlap,
        codec=Codec(settings.codec), max_group=settings.max_group, quorum=min(found.replicas, 2), **options,
    )  # fmt: skip
