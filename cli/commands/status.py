"""``atoll status``: shows a run's peers and progress, or one node's health."""

import shlex
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.options.arguments import OptionalAddressArgument, QueryTimeoutOption, warn_unused
from atoll.cli.options.option import JsonOption, option
from atoll.cli.options.watch_options import DetailsOption
from atoll.node.runtime.joining import read_address
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.shutdown import run_to_end


def status(
    ctx: typer.Context,
    address: OptionalAddressArgument = None,
    json: JsonOption = False,
    watch: Annotated[bool, option("--watch -w", "Refresh until Ctrl-C.")] = False,
    every: Annotated[float, option("--every", "With --watch: the time between refreshes.", "SECONDS", min=0.5)] = 5.0,
    timeout: QueryTimeoutOption = 20.0,
    state: Annotated[
        Path | None, option("--state", "Instead of a run, show the local node with this state folder.", "DIR", env=True)
    ] = None,
    max_age: Annotated[
        float | None,
        option(
            "--max-age",
            "With --state: exit with 0 only if a round has averaged the node's work this recently.",
            "SECONDS",
            min=0,
        ),
    ] = None,
    verbose: DetailsOption = False,
) -> int:
    """Show a run's nodes and progress, or check one node's health.

    The exit code is 4 if nobody in the run answers. Without an address or --state, it shows this machine's nodes, or
    else the run of its `atoll host`, if they use default state folders.

    With --state and --max-age, it is a health check. The exit code is 0 if a round has averaged the node's work within
    that time, or if the run has ended and the node is alive. Otherwise it is 1, as it is if the node has diverged, or
    has averaged alone for that long while others are present.

    Examples:

      atoll status

      atoll status ADDRESS --json | jq '.peers | length'

      atoll status --state /var/lib/atoll --max-age 5m
    """
    from atoll.protocol.base.disk import temporary_folder

    if not watch and max_age is None:
        warn_unused(ctx, "without --watch", "every")
    if max_age is not None:
        if state is None:
            raise UsageError("--max-age needs --state DIR, the state folder of the node to check")
        warn_unused(ctx, "with --max-age", "watch", "every", "timeout")
        from atoll.node.reporting.health import check_health

        return check_health(state, max_age, as_json=json)
    from atoll.cli.output import status as status_module

    given = {name: ctx.get_parameter_source(name) for name in ("address", "state")}
    if given["address"] is not given["state"] and getattr(given["state"], "name", "") == "COMMANDLINE":
        address = None  # An explicit --state overrides the ATOLL_ADDRESS that a container sets.
    if address is None and state is not None:
        warn_unused(ctx, "with --state", "timeout")
        return status_module.show_local(state, as_json=json, watch=watch, every=every, is_verbose=verbose)
    if address is None:
        address = _hosted_run()
    if address is None:
        warn_unused(ctx, "without a run address", "timeout")
        return status_module.show_local_nodes(as_json=json, watch=watch, every=every, is_verbose=verbose)
    warn_unused(ctx, "with a run address", "state")
    address = read_address(address)
    with temporary_folder("atoll-status-") as folder:
        return run_to_end(
            status_module.show_status(
                address, folder, as_json=json, watch=watch, every=every, timeout=timeout, is_verbose=verbose
            )
        )


def _hosted_run() -> str | None:
    """Return the address of the run that this machine hosts, unless it has nodes to show."""
    from atoll.node.reporting.local_nodes import local_nodes
    from atoll.protocol.base.file_lock import is_locked
    from atoll.protocol.base.state_folder import LOCK_FILE, folder_error, later_host_folders, state_home

    path = state_home() / "host"
    try:
        served = [folder for folder in (path, *later_host_folders()) if (folder / "address").exists()]
        if not served:
            return None
        path = next((folder for folder in served if is_locked(folder / LOCK_FILE)), served[-1])
        has_nodes = bool(local_nodes())
    except OSError as error:
        raise folder_error(path, error) from None
    if has_nodes:
        argument = shlex.quote(f"@{path}/address")
        typer.echo(f"atoll: for the run that this machine hosts, use `atoll status {argument}`", err=True)
        return None
    from atoll.bootstrap.hosting.folder import HostFolder
    from atoll.bootstrap.hosting.local_server import hosted_address

    return hosted_address(HostFolder(path))
