"""``atoll compare``: trains manifests side by side."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from .arguments import (
    JsonOption,
    warn_unused,
)


def compare(
    ctx: typer.Context,
    manifests: Annotated[
        list[Path] | None,
        typer.Argument(metavar="MANIFEST", help="Manifests to compare; the first is the reference."),
    ] = None,
    study: Annotated[
        Path | None,
        typer.Option(
            "--study",
            metavar="FILE",
            help="A study file: variants of one manifest, with sweeps and scenarios such as slow or failing peers.",
            show_default=False,
        ),
    ] = None,
    seeds: Annotated[
        int | None,
        typer.Option("--seeds", min=1, max=1000, help="Seeds for each row. \\[default: 3]", show_default=False),
    ] = None,
    max_seeds: Annotated[
        int | None,
        typer.Option(
            "--max-seeds",
            min=1,
            max=1000,
            help="Add seeds, up to this number, while a row's confidence interval is too wide for its margin.",
            show_default=False,
        ),
    ] = None,
    tokens: Annotated[
        int | None,
        typer.Option(
            "--tokens",
            min=1,
            help="Tokens in each run, such as 1M, rounded to whole rounds. \\[default: from the manifests]",
            show_default=False,
        ),
    ] = None,
    peers: Annotated[
        int | None,
        typer.Option(
            "--peers",
            "-n",
            min=1,
            max=64,
            help="Peers in each run. \\[default: from the study, or 4]",
            show_default=False,
        ),
    ] = None,
    real: Annotated[
        bool, typer.Option("--real", help="Run real nodes on this machine, over loopback, instead of simulated peers.")
    ] = False,
    out: Annotated[
        Path, typer.Option("--out", "-o", metavar="DIR", help="The output folder. Use the same one again to resume.")
    ] = Path("runs/compare"),
    baseline: Annotated[
        bool, typer.Option("--baseline", help="Add synchronous data-parallel training with a learning-rate sweep.")
    ] = False,
    margin: Annotated[
        float | None,
        typer.Option(
            "--margin",
            min=0,
            max=1000,
            metavar="PERCENT",
            help="Test whether each row is at most this much worse than the reference, such as 1%; 0 means better.",
            show_default=False,
        ),
    ] = None,
    aa: Annotated[
        bool,
        typer.Option("--aa/--no-aa", help="Run an A/A test, the reference on other samples, to measure the noise."),
    ] = True,
    link: Annotated[
        str,
        typer.Option("--link", metavar="RATE,LATENCY", help="Each peer's network link, for the simulated wall time."),
    ] = "20mbit,50ms",
    step_time: Annotated[
        float | None,
        typer.Option(
            "--step-time",
            min=1e-6,
            metavar="SECONDS",
            help="The duration of an inner step, for the simulated wall time and rounds by time, unless a row sets "
            "scenario.step_time. \\[default: measured on this machine]",
            show_default=False,
        ),
    ] = None,
    jobs: Annotated[
        int | None,
        typer.Option(
            "--jobs",
            "-j",
            min=1,
            max=1024,
            show_default=False,
            help="Simulated runs in parallel. Runs with real nodes go one at a time. \\[default: one per core]",
        ),
    ] = None,
    minutes: Annotated[
        float | None,
        typer.Option("--minutes", min=0.0, help="Start no new run after this many minutes.", show_default=False),
    ] = None,
    only: Annotated[
        str | None,
        typer.Option("--only", metavar="REGEX", help="Run only the rows whose names match.", show_default=False),
    ] = None,
    any_code: Annotated[
        bool, typer.Option("--any-code", help="Also use stored runs from other versions of the code.")
    ] = False,
    run: Annotated[
        bool, typer.Option("--run/--no-run", help="Make the missing runs, or only show the stored results.")
    ] = True,
    json: JsonOption = False,
) -> int:
    """Train several manifests with simulated peers and compare their validation loss.

    Each run is one process without a network, or with --real a swarm of nodes on this machine. Rows are compared seed
    by seed. The table shows the mean difference, its 95 % confidence interval and a verdict against the margin.
    Finished runs are stored, so repeating an interrupted command resumes it.

    Examples:

      atoll compare int8.toml int4.toml --seeds 5 --tokens 1M --margin 1% --baseline

      atoll compare --study study.toml --out runs/study --minutes 60
    """
    from atoll.node.compare.command import CompareOptions, run_compare
    from atoll.node.compare.link import Link

    if not run:
        warn_unused(ctx, "with --no-run", "jobs", "minutes")
    elif real and study is None and not baseline:
        warn_unused(ctx, "with --real, whose runs are made one at a time", "jobs")
    options = CompareOptions(
        manifests=tuple(manifests or ()),
        study=study,
        seeds=seeds,
        max_seeds=max_seeds,
        tokens=tokens,
        peers=peers,
        out=out,
        real=real,
        baseline=baseline,
        margin=margin,
        aa=aa,
        link=Link.parse(link),
        step_time=step_time,
        jobs=jobs,
        minutes=minutes,
        only=only,
        any_code=any_code,
        run=run,
        as_json=json,
    )
    ctx.obj["state"] = out
    return run_compare(options)
