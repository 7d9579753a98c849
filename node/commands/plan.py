"""``atoll plan``: predicts whether a run will work and how long it will take, and writes its manifest."""

from __future__ import annotations

import contextlib
import json
import math
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from atoll.options import JsonOption, option
from atoll.protocol.base.errors import ResourceError, UsageError

from .data import ChatTemplateOption, ColumnsOption, LossOnOption, reporting
from .manifest_new import check_output, write_draft
from .options.counts import parse_count
from .options.model_options import (
    MODEL,
    BaseDtypeOption,
    ContextOption,
    EpochsOption,
    FromScratchOption,
    LoraOption,
    ModelOption,
    PresetOption,
    check_length,
)
from .options.setting_options import AdmitOption, ForceOption, SetOption, choice_enums, setting

if TYPE_CHECKING:
    from atoll.node.planning.machines import Machine

DEFAULT_NODES = 4
MAX_TICKET_GROUP = 128
"""The most peers in a round of a run with tickets."""
__getattr__ = choice_enums(__name__, without=["lowrank"], PlannedCodec="codec.name")


def _machine(names: str, help: str, metavar: str | None = None, default: str | None = None) -> Any:
    return option(names, help, metavar, group="Machines", default=default)


def _fixed(names: str, help: str = "") -> Any:
    return setting(names, help, "Settings to keep fixed", "planned")


def plan(
    preset: PresetOption = None,
    model: ModelOption = None,
    parameters: Annotated[
        int | None, option("--parameters --params", "Any size, such as 12B.", "COUNT", group=MODEL, parser=parse_count)
    ] = None,
    from_scratch: FromScratchOption = False,
    context: ContextOption = None,
    lora: LoraOption = None,
    base_dtype: BaseDtypeOption = None,
    tokens: Annotated[
        int | None,
        option("--tokens", "The token budget, such as 3B.", "COUNT", default="20 a parameter", parser=parse_count),
    ] = None,
    nodes: Annotated[int | None, _machine("--nodes", "The number of nodes.", default=str(DEFAULT_NODES))] = None,
    gpu: Annotated[str | None, _machine("--gpu", "Each node's GPU, such as h100, or cpu.", "NAME", "rtx3090")] = None,
    gpus: Annotated[int | None, _machine("--gpus", "The GPUs in each node.", default="1")] = None,
    up: Annotated[str | None, _machine("--up", "Each node's upload rate, such as 20Mbit.", "RATE")] = None,
    down: Annotated[str | None, _machine("--down", "Each node's download rate.", "RATE", "--up")] = None,
    ram: Annotated[str | None, _machine("--ram", "Each node's RAM, such as 32GB.", "SIZE")] = None,
    gpu_memory: Annotated[str | None, _machine("--gpu-memory", "The memory of an unlisted GPU.", "SIZE")] = None,
    tflops: Annotated[float | None, _machine("--tflops", "The peak 16-bit TFLOP/s of an unlisted GPU.")] = None,
    machines: Annotated[
        Path | None, _machine("--machines", "Unequal machines, as TOML. The options above are its defaults.", "FILE")
    ] = None,
    rtt: Annotated[str, _machine("--rtt", "The round-trip time between nodes.", "DURATION")] = "100ms",
    mfu: Annotated[float | None, _machine("--mfu", "The share of the peak speed in training.", default="0.35")] = None,
    step_time: Annotated[
        str | None, _machine("--step-time", "The measured time of an inner step of --batch sequences.", "DURATION")
    ] = None,
    mtbf: Annotated[str | None, _machine("--mtbf", "The mean time between a node's failures.", "DURATION")] = None,
    downtime: Annotated[str, _machine("--downtime", "With --mtbf: how long a node is away.", "DURATION")] = "1min",
    optimizer: Annotated[str | None, _fixed("--optimizer")] = None,
    batch: Annotated[int | None, _fixed("--batch")] = None,
    inner_steps: Annotated[int | None, _fixed("--inner-steps -H")] = None,
    fragments: Annotated[int | None, _fixed("--fragments")] = None,
    overlap: Annotated[int | None, _fixed("--overlap")] = None,
    codec: Annotated[str | None, _fixed("--codec", "The compression of updates. lowrank cannot be planned.")] = None,
    max_group: Annotated[int | None, _fixed("--max-group")] = None,
    stages: Annotated[int | None, _fixed("--stages")] = None,
    output: Annotated[Path | None, option("--output -o", "Write a draft manifest with the settings.", "FILE")] = None,
    data: Annotated[list[str] | None, option("--data", "The data, as in `manifest new`.", "PATH")] = None,
    admit: AdmitOption = None,
    force: ForceOption = False,
    plot: Annotated[Path | None, option("--plot", "Also draw utilisation against bandwidth, as PNG.", "FILE")] = None,
    as_json: JsonOption = False,
    settings: SetOption = None,
    epochs: EpochsOption = None,
    columns: ColumnsOption = None,
    chat_template: ChatTemplateOption = None,
    loss_on: LossOnOption = None,
    relay_rate: Annotated[
        str | None, _machine("--relay-rate", "The cap of the relay, if the nodes are behind NAT.", "RATE")
    ] = None,
    layers: Annotated[int | None, option("--layers", "With --parameters: the number of layers.", group=MODEL)] = None,
    width: Annotated[int | None, option("--width", "With --parameters: the hidden size.", group=MODEL)] = None,
) -> int:
    """Predict whether a run will work and how long it will take, and choose its settings.

    The plan has the inner steps, fragments, overlap, codec and stages that reach 95 % utilisation at the least cost in
    learning, or else names the bottleneck. The exit code is 7 if the model does not fit the machines.

    Examples:

      atoll plan --preset 150m --nodes 12 --gpu rtx3090 --up 20Mbit --down 100Mbit --tokens 3B -o run.toml

      atoll plan --parameters 12B --nodes 4 --gpu h100 --gpus 8 --up 2Gbit --mtbf 12h

      atoll plan --model HuggingFaceTB/SmolLM2-135M --nodes 4 --gpu t4 --up 20Mbit --set round.quorum=3
    """
    arguments = dict(locals())
    from atoll.node.organiser.drafts.data_checks import describe_epochs, tokens_for
    from atoll.node.organiser.drafts.run_settings import RunSettings
    from atoll.node.organiser.drafts.scaling import TOKENS_PER_PARAMETER
    from atoll.node.organiser.drafts.unused_settings import warn
    from atoll.node.planning import given_settings, report, units
    from atoll.node.planning.models import can_be_cut
    from atoll.node.planning.prediction import MFU, Job
    from atoll.node.planning.search import choose
    from atoll.protocol.libp2p.streams.rate_options import RELAY_RATE

    given = RunSettings.read(arguments, settings)
    fixed, choice = given_settings.fixed(given), given.model
    preset, model, from_scratch, lora = choice.preset, choice.model, choice.from_scratch, choice.lora
    if sum(source is not None for source in (preset, model, parameters)) != 1:
        raise UsageError("choose the model with one of --preset 150m, --model NAME and --parameters 12B")
    if output is not None and parameters is not None:
        raise UsageError("-o: a manifest needs an actual model; give --preset or --model instead of --parameters")
    if output is not None:
        check_output(output, force)
    if from_scratch and (model is None or lora is not None):
        raise UsageError("--from-scratch needs --model, and excludes --lora")
    if mfu is not None and not 0.001 <= mfu <= 1:
        raise UsageError(f"--mfu: expected a share from 0.001 to 1, such as 0.35, found {mfu:g}")
    if step_time is not None and "batch" not in fixed:
        raise UsageError("--step-time: give the --batch with which it was measured")
    fields = {"count": nodes, "gpu": gpu, "gpus": gpus, "up": up, "down": down, "ram": ram}
    kinds = _machines(
        machines, _given(fields | {"gpu_memory": gpu_memory, "tflops": tflops, "nat": True if relay_rate else None})
    )
    if step_time is not None and len({(kind.gpu, kind.gpus) for kind in kinds}) > 1:
        raise UsageError("--step-time: one time cannot hold for unequal GPUs; set tflops for each machine instead")
    if plot is not None and plot.suffix.lower() != ".png":
        raise UsageError(f"--plot: the plot is a PNG file; the nearest name is {plot.parent / plot.stem}.png")
    shape = given_settings.shape(given, parameters, layers, width)
    check_length(epochs=epochs, tokens=tokens)
    has_data = bool(given.values.keys() & {"data.path", "data.source"})
    if not has_data and any(value is not None for value in (epochs, columns, chat_template, loss_on)):
        raise UsageError("--epochs, --columns, --chat-template and --loss-on describe the data; give --data too")
    with reporting():
        shape, epoch = given_settings.with_data(given, shape, is_written=bool(output)) if has_data else (shape, None)
    tokens = tokens if epochs is None else tokens_for(epochs, epoch)
    is_tuned = lora is not None or (model is not None and not from_scratch)
    if is_tuned and tokens is None:
        raise UsageError("--tokens: missing; fine-tuning has no usual budget, so give one such as 50M, or --epochs")
    job = Job(
        shape, tuple(kinds), tokens or TOKENS_PER_PARAMETER * shape.trained,
        optimizer=given.values.get("inner.optimizer", "adamw" if model or lora else "muon"),
        silence=given.values.get("round.silence", Job.silence),
        pace=given.values.get("round.pace", Job.pace if given.allows("round.pace") else "slowest"),
        relay=units.read_rate(RELAY_RATE if relay_rate is None else relay_rate, "--relay-rate"),
        is_pretrained=model is not None or lora is not None, mfu=mfu or MFU,
        rtt=units.read_seconds(rtt, "--rtt", may_be_zero=True),
        step_time=None if step_time is None else units.read_seconds(step_time, "--step-time"),
        mtbf=math.inf if mtbf is None else units.read_seconds(mtbf, "--mtbf"),
        downtime=units.read_seconds(downtime, "--downtime", may_be_zero=True), **given_settings.guards(given),
    )  # fmt: skip
    if given.values.get("access.admit") == "ticket" and "max_group" not in fixed and job.nodes > MAX_TICKET_GROUP * 0.8:
        fixed["max_group"] = MAX_TICKET_GROUP
    may_cut = can_be_cut(model, lora)
    if not may_cut and fixed.get("stages", 1) > 1:
        raise UsageError(f"--stages: the architecture of {model} cannot be cut into stages; the nearest is 1")
    found = choose(job, fixed, may_cut=may_cut)
    given_settings.check(given, found, is_written=output is not None)
    if not as_json:
        typer.echo("\n".join(report.to_text(found)))
    is_written = output is not None and found.fits
    if epoch is not None and not is_written:  # Writing the draft states the epochs.
        lines, warnings = describe_epochs(job.tokens, epoch)
        if not as_json:
            typer.echo("\n".join(lines))
        warn(warnings)
    if plot is not None:
        try:
            report.plot(found, plot)
        except OSError as error:
            raise ResourceError(f"--plot: cannot write {plot}: {error.strerror}; name another file") from None
    if output is not None and found.fits:
        planned = given_settings.planned(given, found, is_counted=nodes is not None or machines is not None)
        with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
            write_draft(output, *planned, peers=found.replicas * found.settings.stages)
        if not has_data:
            typer.echo("atoll: warning: the manifest trains on Python's own sources; choose data with --data", err=True)
    if as_json:
        more = {"manifest": str(output) if is_written else None, "epochs": epoch and job.tokens / epoch}
        print(json.dumps(report.to_json(found) | more))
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
