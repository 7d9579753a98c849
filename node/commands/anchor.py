"""``atoll anchor``: the owner of a run vouches for one of its commits."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

import typer

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.shutdown import run_to_end

from .arguments import AddressArgument, JsonOption, read_address


def _commit(text: str | None) -> str | None:
    """Validate a commit id before any peer is contacted."""
    if text is not None and re.fullmatch(r"[0-9a-fA-F]{32,64}", text) is None:
        raise UsageError(
            f"{text!r} is not a commit id; give at least 32 of its 64 hex digits, as a shorter prefix can be forged"
        )
    return text.lower() if text is not None else None


def anchor(
    address: AddressArgument,
    key: Annotated[
        Path,
        typer.Option(
            "--key", "-k", metavar="KEYFILE", help="The owner's key, with which the manifest was signed.",
            show_default=False,
        ),
    ],
    commit: Annotated[
        str | None,
        typer.Option(
            "--commit", "-c", metavar="ID", callback=_commit, show_default=False,
            help="The commit id, or at least its first 32 digits. \\[default: the head that most peers have]",
        ),
    ] = None,
    json: JsonOption = False,
    timeout: Annotated[float, typer.Option("--timeout", min=1, help="Seconds to wait for the run to answer.")] = 20.0,
) -> int:  # fmt: skip
    """Anchor a commit, so that all peers prefer chains that contain it over heavier ones.

    An anchor protects an open run from a heavier chain of fabricated work. A new anchor replaces all older ones.
    Peers store it and pass it on, so you only need to repeat the command now and then. The command fetches the
    commit and verifies its signatures before signing, but only you can judge whether it is the right commit. The
    exit code is 2 if no peer has the commit or KEYFILE is not the owner's key, and 4 if no peer answers.

    Examples:

      atoll anchor @address --key owner.key

      atoll anchor @address --key owner.key --commit 3f9ac2d81b5e77a04d1c9e5b2a6f8013
    """
    from atoll.node.organiser.anchor import anchor_run
    from atoll.protocol.base.disk import temporary_folder

    address = read_address(address)
    with temporary_folder("atoll-anchor-") as folder:
        return run_to_end(anchor_run(address, folder, key, commit, as_json=json, timeout=timeout))


__all__ = ["anchor"]
