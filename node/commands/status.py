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
)


def status(
    ctx: typer.Context,
    address: Annotated[
        str | None,
        typer.Argument(
            metavar="ADDRESS",
            envvar="ATOLL_ADDRESS",
            help="Run address, or @FILE; not needed with --state.",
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
            help="Look at a node of this machine by its event log.",
            show_default=False,
        ),
    ] = None,
    max_age: Annotated[
        float | None,
        typer.Option(
            "--max-age",
            min=0,
            metavar="SECONDS",
            help="Health check of --state: exit 0 only if its head is newer.",
            show_default=False,
        ),
    ] = None,
) -> int:
    """Show who takes part in a run and how far it is, or check one node's health.

    With an address: asks the DHT, as a client that stores and trains nothing. Exit code 4 when nobody answers.
    With --state and --max-age: reads that node's event log only, for container health checks; exit code 0 when it has
    seen a commit within that many seconds, else 1; also 1 when it has committed alone for longer beside others.
    After the run's end: 0 while the node is alive.

    Examples:

      atoll status ADDRESS

      atoll status ADDRESS --json | jq '.peers | length'

      atoll status --state /var/lib/atoll --max-age 300
    """
    from atoll.node.monitor import status as status_module
    from atoll.protocol.base.disk import temporary_folder

    if max_age is not None:
        if state is None:
            raise UsageError("--max-age needs --state DIR, the state folder of the node to check")
        from atoll.node.monitor.health import check_health

        return check_health(state, max_age, as_json=json)
    given = {name: ctx.get_parameter_source(name) for name in ("address", "state")}
    if given["address"] is not given["state"] and getattr(given["state"], "name", "") == "COMMANDLINE":
        address = None  # which a container has in its environment
    if address is None and state is not None:
        return status_module.show_local(state, as_json=json, watch=watch, every=every)
    if address is None:
        raise UsageError("give a run address, or --state DIR to look at a node of this machine")
    address = read_address(address)
    with temporary_folder("atoll-status-") as folder:
        return run_to_end(
            status_module.show_status(address, folder, as_json=json, watch=watch, every=every, timeout=timeout)
        )
