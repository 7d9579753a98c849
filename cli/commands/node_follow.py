"""``atoll node --follow``: turns the command line into one for each run. :mod:`..runtime.next_run` does the work."""

import os
from dataclasses import replace

import typer

from atoll.cli.options.inherited import as_words
from atoll.cli.options.node_flags import NodeFlags, checked_options
from atoll.node.data.apart import check_apart
from atoll.node.reporting.command_warnings import print_warning
from atoll.node.runtime.next_run.attempt import Attempt
from atoll.node.runtime.next_run.follower import Follower
from atoll.node.runtime.next_run.position import Position
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.shutdown import run_to_end
from atoll.protocol.wire.address import RunAddress

OF_THE_FIRST_RUN = ("data", "val_data", "stage")
"""The parameters that a later run does not get. Its owner could otherwise train on files that were not meant for it."""


def follow_owner(ctx: typer.Context, flags: NodeFlags) -> int:
    """Take part in one run after another, and return the exit code."""
    position = _position(flags)
    ctx.obj["state"] = flags.state
    # The options that came from variables are among the words, where those of the first run can be left out.
    variables = {parameter.envvar for parameter in ctx.command.params}
    environment = {name: value for name, value in os.environ.items() if name not in variables}
    given = {name: value for name, value in ctx.params.items() if _is_given(ctx, name)}
    unused = [f"--{name.replace('_', '-')}" for name in OF_THE_FIRST_RUN if name in given]
    if unused:
        print_warning(f"only run {position.lineage.runs[0][:12]} gets {' and '.join(unused)}, and later runs do not")

    def attempt() -> Attempt:
        left_out = ("follow", "log", *(OF_THE_FIRST_RUN if position.lineage.has_moved else ()))
        words = as_words(ctx.command, {name: value for name, value in given.items() if name not in left_out})
        words.append(f"@{position.address_file}")
        return Attempt(words, environment, position.folder, flags.log, is_verbose=bool(ctx.params["verbose"]))

    return run_to_end(Follower(position, attempt, flags.log).run(), service=True)


def in_first_run(flags: NodeFlags) -> NodeFlags:
    """Return the flags with an address of the node's first run, so that its service keeps its name in later ones."""
    position = _position(flags)
    first = RunAddress(bytes.fromhex(position.lineage.runs[0]), position.address.peers)
    return replace(flags, address=str(first))


def _position(flags: NodeFlags) -> Position:
    assert flags.address is not None
    if checked_options(replace(flags, address=None)).world.machines > 1:
        raise UsageError("--follow is for a node on one machine; leave out --follow or --nnodes")
    if flags.state is not None:
        for path in flags.data or ():
            check_apart(path, flags.state, "--state", folder=True)
    return Position(flags.address, flags.state, flags.timeout)


def _is_given(ctx: typer.Context, name: str) -> bool:
    return getattr(ctx.get_parameter_source(name), "name", "") in ("COMMANDLINE", "ENVIRONMENT")
