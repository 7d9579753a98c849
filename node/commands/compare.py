"""``atoll compare``: trains manifests side by side."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from .arguments import (
    JsonOption,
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
            help="Rows as changes to one manifest, with circumstances (lost messages, speeds, deaths) and sweeps.",
            show_default=False,
        ),
    ] = None,
    seeds: Annotated[
        int | None, typer.Option("--seeds", min=1, max=1000, help="Seeds a row. \\[default: 3]", show_default=False)
    ] = None,
    max_seeds: Annotated[
        int | None,
        typer.Option(
            "--max-seeds",
            min=1,
            max=1000,
            help="Add seeds up to so many where the 95 % interval is wider than the margin.",
            show_default=False,
        ),
    ] = None,
    tokens: Annotated[
        int | None,
        typer.Option(
            "--tokens",
            min=1,
            help="Tokens a run, in whole rounds. \\[default: as the manifests say]",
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
            help="Peers of a run. \\[default: as the study says, or 4]",
            show_default=False,
        ),
    ] = None,
    real: Annotated[
        bool, typer.Option("--real", help="Run real nodes on this machine, over loopback, instead of simulated peers.")
    ] = False,
    out: Annotated[
        Path, typer.Option("--out", "-o", metavar="DIR", help="Where runs, table and plot go; the same folder resumes.")
    ] = Path("runs/compare"),
    baseline: Annotated[
        bool, typer.Option("--baseline", help="Add synchronous data-parallel training, its learning rate swept.")
    ] = False,
    margin: Annotated[
        float | None,
        typer.Option(
            "--margin",
            min=0,
            max=1000,
            metavar="PERCENT",
            help="How much worse than the reference a row may be, 0: it is to be better; asks for a verdict.",
            show_default=False,
        ),
    ] = None,
    aa: Annotated[
        bool,
        typer.Option("--aa/--no-aa", help="Add the reference on other text: less than its difference means nothing."),
    ] = True,
    link: Annotated[
        str, typer.Option("--link", metavar="RATE,LATENCY", help="Link of each peer, for the simulated wall time.")
    ] = "20mbit,50ms",
    step_time: Annotated[
        float | None,
        typer.Option(
            "--step-time",
            min=1e-6,
            metavar="SECONDS",
            help="Of one inner step, for the simulated wall time, and for rounds by time, in rows without a "
            "scenario.step_time. \\[default: as measured here]",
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
            help="Simulated runs at a time; one with real nodes is alone. \\[default: one a core]",
        ),
    ] = None,
    minutes: Annotated[
        float | None,
        typer.Option("--minutes", min=0.0, help="Start no run after so many minutes.", show_default=False),
    ] = None,
    only: Annotated[
        str | None,
        typer.Option("--only", metavar="REGEX", help="Only rows whose names match.", show_default=False),
    ] = None,
    any_code: Annotated[
        bool, typer.Option("--any-code", help="Count runs that were made by other versions of the code, too.")
    ] = False,
    run: Annotated[
        bool, typer.Option("--run/--no-run", help="Run what is missing, or only show what is there.")
    ] = True,
    json: JsonOption = False,
) -> int:
    """Train manifests side by side with simulated peers, and say what can be concluded.

    Each run is one process without a network, or with --real a swarm of nodes on this machine. Rows are compared seed
    by seed: mean difference, its 95 % interval, and a verdict against a margin. What has finished is kept: the same
    command goes on where it was interrupted.

    Examples:

      atoll compare int8.toml int4.toml --seeds 5 --tokens 1000000 --margin 1 --baseline

      atoll compare --study study.toml --out runs/study --minutes 60
    """
    from atoll.node.compare.command import CompareOptions, run_compare
    from atoll.node.compare.link import Link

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
