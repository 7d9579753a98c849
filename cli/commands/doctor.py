"""``atoll doctor``: checks whether this machine can run a node."""

from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from atoll.cli.options.arguments import (
    ClientOption,
    DataOption,
    DeviceOption,
    EncodeOption,
    OffloadOption,
    OptionalAddressArgument,
    TimeoutOption,
    print_json,
)
from atoll.cli.options.device_options import DeviceMemoryOption
from atoll.cli.options.inherited import defaults_of, inherit
from atoll.cli.options.node_flags import NodeFlags, checked_options
from atoll.cli.options.option import JsonOption, ListenOption, StateOption, option
from atoll.cli.options.stage_options import StageOption
from atoll.cli.options.world_options import GpusOption
from atoll.node.runtime.options import Encode, Offload
from atoll.protocol.base.printable import printable
from atoll.protocol.base.shutdown import run_to_end

from .node import node

if TYPE_CHECKING:
    from atoll.node.runtime.checks.resources import Finding


def doctor(
    address: OptionalAddressArgument = None,
    state: StateOption = None,
    device: DeviceOption = "auto",
    gpus: GpusOption = None,
    offload: OffloadOption = Offload.auto,
    encode: EncodeOption = Encode.auto,
    data: DataOption = None,
    listen: ListenOption = None,
    client: ClientOption = False,
    timeout: TimeoutOption = 20.0,
    self_test: Annotated[bool, option("--self-test/--no-self-test", "Test a GPU, which takes about a minute.")] = True,
    json: JsonOption = False,
    device_memory: DeviceMemoryOption = None,
    stage: StageOption = None,
    benchmark: Annotated[bool, option("--benchmark", "Also measure training speed and memory.")] = False,
    preset: Annotated[
        str | None, option("--preset", "The model for --benchmark.", "NAME", default="150m on a GPU, tiny on a CPU")
    ] = None,
    **more: Any,
) -> int:
    """Check whether this machine can run a node, and say how to fix what is wrong.

    It checks the device, memory, disk, clock, ports and the run's files, and takes all options of `atoll node`. Without
    an address, it checks only this machine. It does not join the run or disturb a running node.

    The exit code is 0 if a node can join, and otherwise the one with which the node would exit.

    Examples:

      atoll doctor

      atoll doctor @address --state /var/lib/atoll --listen 31337 --json

      atoll doctor --benchmark --preset 1b
    """
    inherited = NodeFlags.named(defaults_of(node) | more | {"address": address})
    flags = replace(
        inherited,
        state=state,
        device=device,
        gpus=gpus,
        offload=offload,
        encode=encode,
        data=data,
        listen=listen,
        client=client,
        timeout=timeout,
        device_memory=device_memory,
        stage=stage,
    )
    options = checked_options(flags, is_joining=False)
    from atoll.protocol.base.disk import temporary_folder
    from atoll.protocol.base.state_folder import state_home

    options = replace(options, state=options.state or state or state_home())
    from atoll.node.runtime.checks.benchmark import check_preset
    from atoll.node.runtime.checks.doctor import Report, describe_system, examine

    check_preset(preset)
    is_timed = benchmark or preset is not None
    report = Report(on_wait=_print_wait) if json else Report(_print_finding, _print_wait)

    async def run() -> int:
        await examine(options, scratch, report, self_test=self_test, gpus=gpus, benchmark=is_timed, preset=preset)
        if json:
            print_json(report.to_json())
        elif address is None:
            typer.echo(f"This machine {'cannot' if report.exit_code else 'can'} run a node.")
        else:
            typer.echo(f"A node on this machine {'cannot' if report.exit_code else 'can'} join the run.")
        if report.benchmark is not None and not json:
            typer.echo("\n" + report.benchmark.table(describe_system()))
        return report.exit_code

    if not json:
        typer.echo(describe_system())
    with temporary_folder("atoll-doctor-") as scratch:
        return run_to_end(run())


inherit(doctor, node)


def _print_wait(what: str) -> None:
    typer.echo(f"atoll: {what}", err=True)


def _print_finding(finding: Finding) -> None:
    typer.echo(f"{finding.status:<8} {finding.check:<14} {printable(finding.message)}")
    if finding.fix:
        typer.echo(f"{'':<8} {'fix:':>14} {printable(finding.fix)}")
