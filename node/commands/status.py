"""``atoll status``: shows a run's peers and progress, or one node's health."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.shutdown import run_to_end

from .arguments import (
    JsonOption,
    read_address,
    warn_unused,
)


def status(
    ctx: typer.Context,
    address: Annotated[
        str | None,
        typer.Argument(
            metavar="ADDRESS",
            envvar="ATOLL_ADDRESS",
            help="The run address, or @FILE. It is not needed with --state.",
            show_default=False,
        ),
    ] = None,
    json: JsonOption = False,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh until Ctrl-C.")] = False,
    every: Annotated[float, typer.Option("--every", min=0.5, help="Seconds between refreshes with --watch.")] = 5.0,
    timeout: Annotated[float, typer.Option("--timeout", min=1, help="Seconds to wait for the run to answer.")] = 20.0,
    state: Annotated[
        Path | None,
        typer.Option(
            "--state",
            envvar="ATOLL_STATE",
            metavar="DIR",
            help="Show the local node with this state folder, from its event log.",
            show_default=False,
        ),
    ] = None,
    max_age: Annotated[
        float | None,
        typer.Option(
            "--max-age",
            min=0,
            metavar="SECONDS",
            help="With --state: exit with 0 only if a commit has averaged the node's work this recently.",
            show_default=False,
        ),
    ] = None,
) -> int:
    """Show a run's peers and progress, or check one node's health.

    With an address, the command queries the run's DHT and neither stores nor trains anything. The exit code is 4 if
    no peer answers.

    With --state and --max-age, it is a health check for containers and reads only that node's event log. The exit
    code is 0 if a commit has averaged the node's work within that many seconds, and otherwise 1. It is also 1 if its
    training has diverged, or if it has made only single-peer commits for longer than that while other peers are
    present. After the run has ended, it is 0 as long as the node is alive.

    Examples:

      atoll status ADDRESS

      atoll status ADDRESS --json | jq '.peers | length'

      atoll status --state /var/lib/atoll --max-age 300
    """
    from atoll.node.monitor import status as status_module
    from atoll.protocol.base.disk import temporary_folder

    if not watch and max_age is None:
        warn_unused(ctx, "without --watch", "every")
    if max_age is not None:
        if state is None:
            raise UsageError("--max-age needs --state DIR, the state folder of the node to check")
        warn_unused(ctx, "with --max-age", "watch", "every", "timeout")
        from atoll.node.monitor.health import check_health

        return check_health(state, max_age, as_json=json)
    given = {name: ctx.get_parameter_source(name) for name in ("address", "state")}
    if given["address"] is not given["state"] and getattr(given["state"], "name", "") == "COMMANDLINE":
        address = None  # An explicit --state overrides the ATOLL_ADDRESS that a container sets.
    if address is None and state is not None:
        warn_unused(ctx, "with --state", "timeout")
        return status_module.show_local(state, as_json=json, watch=watch, every=every)
    if address is None:
        raise UsageError("give a run address, or --state DIR to show a node on this machine")
    warn_unused(ctx, "with a run address", "state")
    address = read_address(address)
    with temporary_folder("atoll-status-") as folder:
        return run_to_end(
            status_module.show_status(address, folder, as_json=json, watch=watch, every=every, timeout=timeout)
        )
