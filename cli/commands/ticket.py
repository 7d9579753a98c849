"""``atoll ticket``: the owner of a run issues, lists and revokes its tickets."""

import re
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from atoll.cli.options.arguments import AddressArgument, KeyOption, TimeoutOption, print_json
from atoll.cli.options.option import JsonOption, option
from atoll.node.runtime.joining import address_and_key
from atoll.protocol.base import units
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import is_printable, printable, repair_text
from atoll.protocol.base.shutdown import run_to_end

if TYPE_CHECKING:
    from atoll.organiser.tickets import Row, TicketOffice

DEFAULT_KEY = Path("owner.key")

ticket_app = typer.Typer(help="Make, list and revoke invitations.", no_args_is_help=True)


def parse_duration(text: str) -> float:
    """Return the seconds of ``--expires``, such as ``12h`` or ``30 days``. Raises :class:`UsageError`."""
    # Here "M" could mean months, and "Ms" has always been minutes.
    seconds = units.parse_duration(re.sub(r"(?<=[\d ])Ms\b", "min", text), "--expires")
    if seconds < 1 or text.strip().endswith("M"):
        raise UsageError(f"--expires {text[:40]!r} is not a duration of a second or more, such as 90m, 12h, 30d or 8w")
    return seconds


def _as_owner(
    address: str,
    key: Path,
    timeout: float,
    work: Callable[[TicketOffice], Awaitable[Any]],
    *,
    quiet: bool,
    with_names: bool = True,
) -> Any:
    """Connect to the run, and return the result of ``work``."""
    from atoll.organiser.tickets import open_office
    from atoll.protocol.base.disk import temporary_folder

    address, key = address_and_key(address, key)
    results = []

    async def connect(folder: Path) -> int:
        async with open_office(address, key, folder, timeout, quiet=quiet, with_names=with_names) as office:
            results.append(await work(office))
        return 0

    with temporary_folder("atoll-ticket-") as folder:
        run_to_end(connect(folder))
    if not results:
        raise KeyboardInterrupt
    return results[0]


@ticket_app.command()
def issue(
    address: AddressArgument,
    key: KeyOption = DEFAULT_KEY,
    uses: Annotated[
        int, option("--uses", "The nodes and observers that may join with it. With 0, it only allows reading.", min=0)
    ] = 1,
    expires: Annotated[
        str | None,
        option(
            "--expires",
            "When its nodes must leave, such as 12h or 8w from now.",
            "DURATION",
            default="until well after the run's predicted end, or else 1y",
        ),
    ] = None,
    label: Annotated[str, option("--label", "A note, which the run's nodes can read.")] = "",
    json: JsonOption = False,
    timeout: TimeoutOption = 20.0,
    speed: Annotated[
        int,
        option("--speed", "Give up to N times the median node's weight. Only for nodes that you trust.", min=1),
    ] = 1,
    public: Annotated[
        bool, option("--public", "Make the page's invitation, with which strangers earn admission.")
    ] = False,
) -> int:
    """Print a new invitation, with which a volunteer joins.

    It is the only thing on standard output, and works wherever a run address does. It contains a secret that is stored
    nowhere, so send it privately. The exit code is 2 if the key is wrong, and 4 if no server answers.

    Examples:

      atoll ticket issue @address --key owner.key --label "lab cluster" --uses 8 --expires 8w --speed 4
    """
    from atoll.protocol.wire.ticket import MAX_LABEL, MAX_USES, format_time

    seconds = None if expires is None else parse_duration(expires)
    label = repair_text(label).strip()
    if uses > MAX_USES:
        raise UsageError(f"an invitation admits at most {MAX_USES} nodes, found --uses {uses}; issue several")
    if public and (speed > 1 or uses != 1):
        raise UsageError(f"a public invitation has {MAX_USES} uses and no speed; leave out --uses and --speed")
    if public:
        uses = MAX_USES
    if speed > 1 and not uses:
        raise UsageError("--speed has no effect with --uses 0, which only allows reading; leave out one of them")
    if len(label) > MAX_LABEL or not is_printable(label):
        raise UsageError(f"--label takes up to {MAX_LABEL} printable characters; choose another label")
    row = _as_owner(
        address,
        key,
        timeout,
        lambda office: office.issue(uses=uses, seconds=seconds, label=label, speed=speed, is_public=public),
        quiet=json,
        with_names=False,
    )
    if json:
        print_json(row)
        return 0
    typer.echo(row["invitation"])
    for warning in row["warnings"]:
        typer.echo(f"atoll: warning: {warning}", err=True)
    admits = f"admits {uses} {'identities' if uses > 1 else 'identity'}" if uses else "allows reading"
    admits += f" at speed {speed}" if speed > 1 else ""
    typer.echo(
        f"atoll: invitation {row['id']} {admits} until {format_time(row['expires'])}; keep it private, and use it as "
        f"in `atoll {'node' if uses else 'status'} INVITATION`",
        err=True,
    )
    return 0


@ticket_app.command(name="list")
def list_tickets(
    address: AddressArgument, key: KeyOption = DEFAULT_KEY, json: JsonOption = False, timeout: TimeoutOption = 20.0
) -> int:
    """List a run's invitations, and the nodes that have used them.

    Examples:

      atoll ticket list @address --key owner.key
    """

    async def read(office: TicketOffice) -> list[Row]:
        return office.rows()

    rows = _as_owner(address, key, timeout, read, quiet=json)
    if json:
        print_json({"tickets": rows})
    else:
        typer.echo(_table(rows) if rows else "the run has no invitations yet; `atoll ticket issue` makes one")
    return 0


def _table(rows: list[Row]) -> str:
    from rich.table import Table

    from atoll.node.reporting.event_lines import short
    from atoll.node.reporting.table_text import table_lines
    from atoll.protocol.wire.ticket import format_time

    table = Table("ticket", "state", "used", "speed", "expires", "label", "peers", box=None, pad_edge=False)
    lines = []
    for row in rows:
        peers = ", ".join(
            f"{name} ({short(peer)})" if name else short(peer)
            for peer, name in zip(row["peers"], row["names"], strict=True)
        )
        used, expires = (f"{row['used']}/{row['uses']}", format_time(row["expires"])) if row["expires"] else ("-", "-")
        speed, label = str(row["speed"] or "-"), printable(row["label"]) or "-"
        lines.append((row["id"], row["state"], used, speed, expires, label, printable(peers, 100_000) or "-"))
    return "\n".join(table_lines(table, lines))


@ticket_app.command()
def revoke(
    address: AddressArgument,
    ticket: Annotated[
        str,
        typer.Argument(
            metavar="TICKET",
            help="The invitation's id or its first digits, its label, or the name or id of a node that has used it.",
        ),
    ],
    key: KeyOption = DEFAULT_KEY,
    json: JsonOption = False,
    timeout: TimeoutOption = 20.0,
) -> int:
    """Revoke an invitation, which removes all its nodes from the run. What they have contributed stays.

    This cannot be undone, but a node can return with a new invitation.

    Examples:

      atoll ticket revoke @address brisk-puffin --key owner.key
    """
    row = _as_owner(address, key, timeout, lambda office: office.revoke(repair_text(ticket).strip()), quiet=json)
    if json:
        print_json(row)
    else:
        names = printable(", ".join(filter(None, row["names"])))
        line = f"revoked invitation {row['id']}; nodes that had used it: {row['used']}"
        typer.echo(f"{line} ({names})" if names else line)
    return 0


@ticket_app.command(name="new-link")
def new_link(
    address: AddressArgument, key: KeyOption = DEFAULT_KEY, json: JsonOption = False, timeout: TimeoutOption = 20.0
) -> int:
    """Replace the run's private link, and print the new one for each of its servers.

    Nodes that came by the old link leave the run, and their work stays. Each can return with the new link. Those with a
    personal invitation stay. The new link admits nodes, even if the old one only opened the page.

    Examples:

      atoll ticket new-link @address --key owner.key
    """
    result = _as_owner(address, key, timeout, lambda office: office.replace_link(), quiet=json)
    if json:
        print_json(result)
        return 0
    for link in result["links"]:
        typer.echo(link)
    for warning in result["warnings"]:
        typer.echo(f"atoll: warning: {printable(warning)}", err=True)
    typer.echo(f"atoll: {_fate_of_members(result['revoked'])}", err=True)
    return 0


def _fate_of_members(revoked: list[Row]) -> str:
    if not revoked:
        return "the page now opens only with this link, with which anybody can also join; the present nodes stay"
    count = sum(row["used"] for row in revoked)
    if not count:
        return "the old link no longer works; no node had joined by it"
    names = printable(", ".join(name for row in revoked for name in row["names"] if name))
    nodes = units.several(count, "node") + (f" ({names})" if names else "")
    return (
        f"the old link no longer works, and the {nodes} that came by it must leave. Their work stays. Send your "
        "friends the new link, with which they restart and keep their credit. Nodes with a personal invitation stay"
    )
