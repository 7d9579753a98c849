"""``atoll anchor``: the owner of a run vouches for one of its commits, or lets an archive do so."""

import re
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.options.arguments import AddressArgument, KeyOption, QueryTimeoutOption, print_json
from atoll.cli.options.option import JsonOption, option
from atoll.node.runtime.joining import address_and_key
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.shutdown import run_to_end


def _commit(text: str | None) -> str | None:
    """Validate a commit id before any peer is contacted."""
    if text is not None and re.fullmatch(r"[0-9a-fA-F]{32,64}", text) is None:
        raise UsageError(
            f"{text!r} is not the id of a round; give at least 32 of its 64 hex digits, as a shorter prefix can be "
            "forged"
        )
    return text.lower() if text is not None else None


def anchor(
    address: AddressArgument,
    key: KeyOption,
    commit: Annotated[
        str | None,
        option(
            "--commit -c",
            "The round's id, or at least its first 32 digits.",
            "ID",
            default="the newest that most nodes have",
            callback=_commit,
        ),
    ] = None,
    json: JsonOption = False,
    timeout: QueryTimeoutOption = 20.0,
) -> int:
    """Sign the run's history up to a round, so that nodes prefer it to any other.

    This signature, the anchor, protects an open run from fabricated work, and replaces all older ones. The command
    verifies the round's signatures, but only you can judge whether it is the right one. The exit code is 2 if the round
    is not found or the key is wrong, and 4 if nobody answers.

    Examples:

      atoll anchor @address --key owner.key

      atoll anchor @address --key owner.key --commit 3f9ac2d81b5e77a04d1c9e5b2a6f8013
    """
    from atoll.organiser.anchor import anchor_run
    from atoll.protocol.base.disk import temporary_folder

    address, key = address_and_key(address, key)
    with temporary_folder("atoll-anchor-") as folder:
        return run_to_end(anchor_run(address, folder, key, commit, as_json=json, timeout=timeout))


def delegate(
    address: AddressArgument,
    key: KeyOption,
    days: Annotated[float, option("--days", "How long the delegation lasts.", "DAYS", min=0.001, max=3650)] = 365.0,
    to: Annotated[str | None, option("--to", "The server's peer id.", "PEER", default="the one in the address")] = None,
    output: Annotated[
        Path | None,
        option("--output --out -o", "Write the delegation to this file.", "FILE", default="standard output"),
    ] = None,
    json: JsonOption = False,
    pause_on_divergence: Annotated[
        bool,
        option(
            "--pause-on-divergence",
            "Also let the server pause the run when most nodes diverge. Only you can resume it.",
        ),
    ] = False,
) -> int:
    """Let a server sign the run's history for a limited time, so that the owner's key can stay offline.

    The command needs no network. Copy its output, which is no secret, to the file `delegation` in the server's state
    folder. It needs no restart, and replaces all older delegations once it is used.

    Examples:

      atoll anchor delegate @address --key owner.key --days 90 --pause-on-divergence -o delegation
    """
    from atoll.organiser.anchor import delegate_anchoring, save_delegation

    address, key = address_and_key(address, key)
    made = delegate_anchoring(address, key, days, to, pausing=pause_on_divergence)
    if output is not None:
        save_delegation(output, made["delegation"])
    if json:
        print_json(made)
        return 0
    if output is None:
        typer.echo(made["delegation"])
    also = ", and pause it when it diverges," if pause_on_divergence else ""
    typer.echo(
        f"{made['delegate']} may sign the history of run {made['run_id'][:12]}{also} until {made['until']}; copy "
        f"{output or 'this line'} to the file `delegation` in its state folder",
        err=True,
    )
    return 0
