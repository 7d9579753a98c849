"""``atoll plan``: predicts whether a run will work and how long it will take, and writes its manifest."""

from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from atoll.cli.options.arguments import QueryTimeoutOption, print_json, warn_unused
from atoll.cli.options.counts import parse_count
from atoll.cli.options.hub_links import read_sources
from atoll.cli.options.model_options import (
    MODEL,
    BaseDtypeOption,
    ContextOption,
    EpochsOption,
    FromScratchOption,
    InitFromOption,
    LoraOption,
    ModelOption,
    PlannedPresetOption,
    RehearseOption,
    TokenizerOption,
)
from atoll.cli.options.option import JsonOption, option
from atoll.cli.options.setting_options import (
    BATCH,
    MAX_GROUP,
    QUORUM,
    AdmitOption,
    ForceOption,
    LrOption,
    SetOption,
    setting,
)
from atoll.cli.output.manifest_output import VerboseOption, announce_model, print_draft, print_notes
from atoll.node.reporting.command_warnings import print_warning
from atoll.organiser.drafts.summaries import Notes
from atoll.organiser.planning import DEFAULT_NODES, DOWNTIME, HOME_TRAFFIC, KWH_PRICE, RENT_PRICE, RTT
from atoll.protocol.base.errors import AddressError, ResourceError, UsageError
from atoll.protocol.status.attendance.hours import read_hours

from .data import ChatTemplateOption, ColumnsOption, LossOnOption, TextFieldOption, ValDataOption, reporting

LIVE_OPTIONS = ("address", "timeout", "keep", "key", "attendance")
"""The parameters that only the plan of a live run has."""
KeepOption = Annotated[
    list[str] | None,
    option("--keep", "Manifest keys of a live run that must stay, separated by commas.", "KEYS", default="none"),
]


def _warn_of_unclear_hours(ctx: typer.Context, text: str | None) -> str | None:
    if text and not ctx.resilient_parsing:
        for doubt in read_hours(text).doubts:
            print_warning(f"--expected-hours: {doubt}")
    return text


ExpectedHoursOption = Annotated[
    str | None,
    option(
        "--expected-hours",
        "When the nodes train, such as 18:00-23:00 or 'mon-fri 19-23; sat,sun Europe/Berlin'.",
        "HOURS",
        default="always",
        callback=_warn_of_unclear_hours,
    ),
]
VolunteerTrafficOption = Annotated[
    str | None,
    option(
        "--volunteer-traffic",
        "The most that a node sends and receives in a month, or 'none'.",
        "SIZE",
        default=f"{HOME_TRAFFIC} on home links",
    ),
]
ServerTrafficOption = Annotated[
    str | None, option("--server-traffic", "The most that the server sends in a month.", "SIZE", default="none")
]
AttendanceOption = Annotated[
    Path | None,
    option("--attendance", "Forecast a live run from the last days in this state folder of its server.", "FOLDER"),
]


def _machine(names: str, help: str, metavar: str | None = None, default: str | None = None) -> Any:
    return option(names, help, metavar, group="Machines", default=default)


def _fixed(names: str, help: str = "") -> Any:
    return setting(names, help, "Settings to keep fixed", "planned")


def _plan_live(
    ctx: typer.Context,
    address: str,
    *,
    days: float | None,
    until: str | None,
    keep: list[str] | None,
    key: Path | None,
    expected_hours: str | None,
    attendance: Path | None,
    volunteer_traffic: str | None,
    server_traffic: str | None,
    timeout: float,
    as_json: bool,
    is_verbose: bool,
) -> int:
    from atoll.node.runtime.joining import read_address
    from atoll.organiser.tuning.commands import plan_live
    from atoll.organiser.tuning.goal import Goal
    from atoll.protocol.base.disk import temporary_folder
    from atoll.protocol.base.shutdown import run_to_end
    from atoll.protocol.wire.address import RunAddress

    allowed = (
        *LIVE_OPTIONS,
        "as_json",
        "verbose",
        "days",
        "until",
        "expected_hours",
        "volunteer_traffic",
        "server_traffic",
    )
    for parameter in ctx.command.params:
        is_given = getattr(ctx.get_parameter_source(parameter.name or ""), "name", "") == "COMMANDLINE"
        if is_given and parameter.name not in allowed:
            raise UsageError(
                f"{parameter.opts[0]} describes a new run, but a word without an option is the address of a live "
                "one, which is measured; leave out one of them"
            )
    # A run that is late for its date has to be told how to end.
    goal = Goal.read(days, until, keep, may_have_passed=True).with_attendance(expected_hours, attendance)
    goal = goal.with_traffic(volunteer_traffic, server_traffic)
    try:
        text = read_address(address)
        RunAddress.parse(text)
    except AddressError as error:
        raise UsageError(
            f"{error}. To plan a new run instead, give options such as --preset 150m --up 20Mbit"
        ) from None

    async def work(folder: Path) -> int:
        verdict = await plan_live(text, folder, timeout, quiet=as_json, goal=goal, key=key, is_brief=not is_verbose)
        print_notes(Notes([] if as_json else verdict.lines, verdict.warnings))
        if as_json:
            print_json({"run_id": verdict.phase.first.run_id.hex()} | verdict.fields)
        return 0

    with temporary_folder("atoll-plan-") as folder:
        return run_to_end(work(folder))


def plan(
    ctx: typer.Context,
    preset: PlannedPresetOption = None,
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
        option(
            "--tokens",
            "The token budget, such as 3B. Fine-tuning defaults to 3 to 10 epochs.",
            "COUNT",
            default="usually 20 a parameter",
            parser=parse_count,
        ),
    ] = None,
    nodes: Annotated[
        int | None, _machine("--nodes --peers", "The number of nodes.", default=str(DEFAULT_NODES))
    ] = None,
    gpu: Annotated[str | None, _machine("--gpu", "Each node's GPU, such as h100, or cpu.", "NAME", "rtx3090")] = None,
    gpus: Annotated[int | None, _machine("--gpus", "The GPUs in each node.", default="1")] = None,
    up: Annotated[str | None, _machine("--up", "Each node's upload rate.", "RATE", "20Mbit")] = None,
    down: Annotated[
        str | None, _machine("--down", "Each node's download rate.", "RATE", "100Mbit, or --up if that is more")
    ] = None,
    ram: Annotated[str | None, _machine("--ram", "Each node's RAM, such as 32GB.", "SIZE")] = None,
    gpu_memory: Annotated[str | None, _machine("--gpu-memory", "The free memory of each GPU.", "SIZE")] = None,
    tflops: Annotated[float | None, _machine("--tflops", "The peak 16-bit TFLOP/s of an unlisted GPU.")] = None,
    machines: Annotated[
        Path | None, _machine("--machines", "Unequal machines, as TOML. The options above are its defaults.", "FILE")
    ] = None,
    rtt: Annotated[str, _machine("--rtt", "The nodes' round-trip time.", "DURATION")] = RTT,
    mfu: Annotated[float | None, _machine("--mfu", "The share of peak speed reached.", default="calculated")] = None,
    benchmark: Annotated[
        Path | None, _machine("--benchmark", "The GPU's speed, from `atoll doctor --benchmark --json`.", "FILE")
    ] = None,
    step_time: Annotated[
        str | None, _machine("--step-time", "The measured time of a step of --batch sequences.", "DURATION")
    ] = None,
    mtbf: Annotated[str | None, _machine("--mtbf", "The mean time between a node's failures.", "DURATION")] = None,
    downtime: Annotated[str, _machine("--downtime", "With --mtbf: how long a node is away.", "DURATION")] = DOWNTIME,
    optimizer: Annotated[str | None, _fixed("--optimizer", "The inner optimizer.")] = None,
    batch: Annotated[int | None, _fixed("--batch", BATCH)] = None,
    inner_steps: Annotated[int | None, _fixed("--inner-steps -H")] = None,
    fragments: Annotated[int | None, _fixed("--fragments")] = None,
    overlap: Annotated[int | None, _fixed("--overlap")] = None,
    codec: Annotated[str | None, _fixed("--codec", "The compression of updates. lowrank cannot be planned.")] = None,
    max_group: Annotated[int | None, _fixed("--max-group", MAX_GROUP)] = None,
    stages: Annotated[int | None, _fixed("--stages")] = None,
    output: Annotated[Path | None, option("--output -o", "Write a draft manifest with the settings.", "FILE")] = None,
    data: Annotated[
        list[str] | None, option("--data", "The data, as in `manifest new`.", "PATH", callback=read_sources)
    ] = None,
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
        str | None, _machine("--relay-rate", "The cap of the relay, if the nodes are behind NAT.", "RATE", "100Mbit")
    ] = None,
    layers: Annotated[int | None, option("--layers", "With --parameters: the number of layers.", group=MODEL)] = None,
    width: Annotated[int | None, option("--width", "With --parameters: the hidden size.", group=MODEL)] = None,
    init_from: InitFromOption = None,
    tokenizer: TokenizerOption = None,
    val_data: ValDataOption = None,
    helper_rate: Annotated[
        str | None,
        _machine("--helper-rate", "The rate at which the server averages for the nodes.", "RATE", "--relay-rate"),
    ] = None,
    relayed: Annotated[
        float | None, _machine("--relayed", "The share of pairs behind NAT that need the relay.", "SHARE", "1")
    ] = None,
    address: Annotated[
        str | None,
        typer.Argument(metavar="[ADDRESS]", help="Plan the rest of this live run."),
    ] = None,
    timeout: QueryTimeoutOption = 20.0,
    days: Annotated[
        float | None,
        option(
            "--days", "End the run after this time, instead of --tokens. Without a model, this picks a preset.", "DAYS"
        ),
    ] = None,
    until: Annotated[
        str | None, option("--until", "Like --days, with a local date: 2030-03-01[T18:00].", "DATE")
    ] = None,
    open_ports: Annotated[bool, _machine("--open-ports", "Assume that the nodes are not behind NAT.")] = False,
    keep: KeepOption = None,
    key: Annotated[
        Path | None,
        option("--key", "The owner's key or a server's identity, to measure a run with an access list.", "KEYFILE"),
    ] = None,
    lr: LrOption = None,
    expected_hours: ExpectedHoursOption = None,
    attendance: AttendanceOption = None,
    quorum: Annotated[int | None, _fixed("--quorum", QUORUM)] = None,
    verbose: VerboseOption = False,
    text_field: TextFieldOption = None,
    volunteer_traffic: VolunteerTrafficOption = None,
    server_traffic: ServerTrafficOption = None,
    rehearse: RehearseOption = None,
    audit: Annotated[
        bool | None,
        option(
            "--audit/--no-audit",
            "Let the server audit a new run.",
            default="if it has the memory",
        ),
    ] = None,
    kwh_price: Annotated[float, _machine("--kwh-price", "The price of a kWh.", "DOLLARS")] = KWH_PRICE,
    rent_price: Annotated[
        float, _machine("--rent-price", "The price of a rented H100 for an hour.", "DOLLARS")
    ] = RENT_PRICE,
) -> int:
    """Predict whether a run will work and how long it will take, and choose its settings.

    It begins with the time and the cost of the swarm, of its best card alone and of a rented one.

    `atoll host` makes the same plan from the same options. It aims for 95 % utilisation at the least cost in learning,
    or else reports the bottleneck. The exit code is 7 if the model does not fit the machines. A model of --parameters
    is planned with open ports and no server.

    With the address of a live run, it measures the nodes, and shows what `atoll run tune` would change.

    Examples:

      atoll plan --days 14 --nodes 12 --gpu rtx3060 --data corpus/

      atoll plan --preset 150m --nodes 12 --gpu rtx3090 --up 20Mbit --down 100Mbit --tokens 3B -o run.toml

      atoll plan --parameters 12B --nodes 4 --gpu h100 --gpus 8 --up 2Gbit --mtbf 12h

      atoll plan --model HuggingFaceTB/SmolLM2-135M --nodes 4 --gpu t4 --up 20Mbit --set round.quorum=3

      atoll plan @address --days 10 --keep codec.name
    """
    if address is not None:
        return _plan_live(
            ctx,
            address,
            days=days,
            until=until,
            keep=keep,
            key=key,
            expected_hours=expected_hours,
            attendance=attendance,
            volunteer_traffic=volunteer_traffic,
            server_traffic=server_traffic,
            timeout=timeout,
            as_json=as_json,
            is_verbose=verbose,
        )
    warn_unused(ctx, "without a run address", "timeout", "keep", "key", "attendance")
    from atoll.organiser.drafts.data_checks import source_uses
    from atoll.organiser.planning import overview, report
    from atoll.organiser.planning.planner import PlanRequest, check_options, make_plan, plan_for_host, write_plan
    from atoll.organiser.planning.recommendation import recommend

    announce_model(model)
    with reporting():
        request = PlanRequest.read(ctx.params)
        recommendation = recommend(request)
        if recommendation:
            request = request.with_preset(recommendation.preset)
            if not as_json:
                print_notes(recommendation.notes() if verbose else recommendation.notes().only_cautions())
        check_options(request)  # Choosing the tokenizer may need a download.
        request = request.with_tokenizer(expects_text=True)
        planned = plan_for_host(request) if parameters is None else make_plan(request)
        rates = planned.learning_rates  # This refuses a wrong --lr, also if the output has no rates.
        notes = Notes(warnings=planned.warnings)
        if not as_json:
            notes.lines = (
                [*overview.comparison_lines(planned), "", *planned.lines()] if verbose else overview.plan_lines(planned)
            )
        print_notes(notes)
        draft = write_plan(planned)
    if draft is not None and output is not None:
        if not verbose and not as_json:
            draft = draft._replace(notes=Notes([f"wrote {output}", *draft.notes.cautions], draft.notes.warnings))
        print_draft(draft, output, partial(typer.echo, err=as_json))
    if as_json:
        job = planned.found.job
        epoch_tokens = None if planned.epoch is None else planned.epoch.tokens
        further: dict[str, Any] = {
            "manifest": None if draft is None else str(output),
            "epochs": epoch_tokens and job.tokens / epoch_tokens,
            "sources": source_uses(job.tokens, planned.epoch),
            "real_tokens": job.real_tokens,
            "rehearsal": job.rehearsal.share,
            "optimizer": job.optimizer,
            "learning_rates": rates,
            "server_disk": planned.server.to_json(),
            "server_traffic": planned.traffic and planned.traffic.to_json(),
            "volunteer_traffic": planned.run_traffic and planned.run_traffic.volunteer_json(),
            "traffic_budget_cost": round(planned.budget_cost, 4),
            "outlay": planned.outlay and planned.outlay.to_json() | {"command": planned.alone_command},
            "audits": planned.audits and planned.audits.to_json(),
            "helper_rate": 8 * job.helper or None,
            "preset": request.draft.model_choice.preset,
            "presets": recommendation.to_json() if recommendation else [],
            "until": request.deadline and round(request.deadline.at),
            "expected_hours": request.hours.text or None,
            "needs_more_data": planned.needs_more_data,
            "suggested_data": planned.suggested_data and asdict(planned.suggested_data),
            **report.expected_json(planned.found, planned.expected),
        }
        print_json(report.to_json(planned.found, planned.remedy, waits=planned.waits) | further)
    return 0 if planned.found.fits else ResourceError.exit_code
