"""``atoll compare``: trains manifests side by side."""

from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.options.arguments import warn_unused
from atoll.cli.options.option import JsonOption, option

VERDICT, SIMULATION, RUNS = "Verdict", "Simulated time", "Making the runs"


def compare(
    ctx: typer.Context,
    manifests: Annotated[
        list[Path] | None,
        typer.Argument(metavar="MANIFEST", help="Manifests to compare; the first is the reference."),
    ] = None,
    study: Annotated[
        Path | None, option("--study", "Variants of one manifest, with sweeps or unequal nodes.", "FILE")
    ] = None,
    seeds: Annotated[int | None, option("--seeds", "Seeds for each row.", default="3", min=1, max=1000)] = None,
    max_seeds: Annotated[
        int | None,
        option("--max-seeds", "Add seeds up to N while a row's interval is too wide.", group=VERDICT, min=1, max=1000),
    ] = None,
    tokens: Annotated[
        int | None,
        option("--tokens", "Tokens in each run, such as 1M. Rounds stay whole.", default="from the manifests", min=1),
    ] = None,
    peers: Annotated[
        int | None,
        option("--peers -n", "Nodes in each run.", default="from the study or round.nodes, or 4", min=1, max=64),
    ] = None,
    real: Annotated[bool, option("--real", "Run real nodes on this machine instead of simulated ones.")] = False,
    out: Annotated[Path, option("--out -o", "The output folder. Reuse it to resume.", "DIR")] = Path("runs/compare"),
    baseline: Annotated[bool, option("--baseline", "Add data-parallel training with a learning-rate sweep.")] = False,
    margin: Annotated[
        float | None,
        option("--margin", "How much worse a row may be, such as 1%. 0 means better.", "PERCENT", min=0, max=1000),
    ] = None,
    aa: Annotated[
        bool, option("--aa/--no-aa", "Measure the noise with the reference on other samples.", group=VERDICT)
    ] = True,
    link: Annotated[str, option("--link", "Each node's link.", "RATE,LATENCY", group=SIMULATION)] = "20mbit,50ms",
    step_time: Annotated[
        float | None,
        option(
            "--step-time",
            "The duration of an inner step, unless a row sets scenario.step_time.",
            "SECONDS",
            group=SIMULATION,
            default="measured on this machine",
            min=1e-6,
        ),
    ] = None,
    jobs: Annotated[
        int | None,
        option("--jobs -j", "Simulated runs in parallel.", group=RUNS, default="one per core", min=1, max=1024),
    ] = None,
    minutes: Annotated[
        float | None, option("--minutes", "Start no new run after this time.", "MINUTES", group=RUNS, min=0.0)
    ] = None,
    only: Annotated[str | None, option("--only", "Run only the rows whose names match.", "REGEX", group=RUNS)] = None,
    any_code: Annotated[bool, option("--any-code", "Also use runs of other versions of the code.", group=RUNS)] = False,
    run: Annotated[bool, option("--run/--no-run", "Make the missing runs, or only show results.", group=RUNS)] = True,
    json: JsonOption = False,
    token_cost: Annotated[
        bool,
        option("--token-cost", "State how many times the tokens of one tuned process each row needs.", group=VERDICT),
    ] = False,
) -> int:
    """Train several manifests with simulated nodes and compare their validation loss.

    The table shows each row's mean difference from the first at equal seeds, with its 95 % confidence interval.
    Repeating an interrupted command resumes it.

    Examples:

      atoll compare int8.toml int4.toml --seeds 5 --tokens 1M --margin 1% --baseline

      atoll compare --study study.toml --out runs/study --minutes 60
    """
    from atoll.organiser.compare.command import CompareOptions, run_compare
    from atoll.organiser.compare.link import Link

    if not run:
        warn_unused(ctx, "with --no-run", "jobs", "minutes")
    elif real and study is None and not (baseline or token_cost):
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
        token_cost=token_cost,
    )
    ctx.obj["state"] = out
    return run_compare(options)
