"""Implements ``atoll ticket``: the owner issues, lists and revokes the tickets of a run.

The run's peers store the tickets, so the owner needs only the key and the run address.
"""

import contextlib
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from atoll.node.lookup.run_client import RunClient
from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import NetworkError, PeerMisbehaved, ResourceError, TransportError, UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.chains.census import read_records
from atoll.protocol.membership.admission import TicketAdmission, ticket_state
from atoll.protocol.membership.names import fetch_names
from atoll.protocol.membership.ticket_book import MAX_ENTRIES
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.link_keeper import offer_link
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Signer, load_identity
from atoll.protocol.wire.private_link import USES, PrivateLink, new_secret, with_secret
from atoll.protocol.wire.ticket import LATEST, Entry, Invitation, Ticket, make_issue, make_revocation, public_secret
from atoll.protocol.wire.transport import PeerId, Transport

from .drafts.protection import unchecked_speed
from .drafts.unused_settings import unused_speed
from .expiry import UNKNOWN_END, ticket_lifetime

Row = dict[str, Any]
"""A ticket as ``--json`` prints it."""


@dataclass(frozen=True)
class TicketOffice:
    """The owner's connection to a run with tickets. :func:`open_office` creates it."""

    address: RunAddress
    manifest: Manifest
    owner: Signer
    admission: TicketAdmission
    timeout: float
    names: dict[str, str] = field(default_factory=dict)
    """The names that the web page shows, by peer id."""
    lifetime: Callable[[], Awaitable[float]] | None = None
    """Returns the seconds for which a ticket lasts by default."""
    transport: Transport | None = None
    newest: Manifest | None = None
    """The settings in force, if they are not those of ``manifest``."""

    async def issue(
        self, *, uses: int, seconds: float | None, label: str, speed: int = 1, is_public: bool = False
    ) -> Row:
        """Issue a ticket that lasts ``seconds`` or else outlasts the run, and return its row with the invitation.

        Raises:
            UsageError: The run has too many tickets, or ``speed`` is too high.
            NetworkError: No bootstrap peer answered.
            ResourceError: None could store the ticket.
        """
        if is_public and self.manifest.access.admit != "earned":
            raise UsageError("only a run with --admit earned has public invitations; give --uses in place of --public")
        max_speed = (self.newest or self.manifest).ruleset.max_speed
        if speed > max_speed:
            raise UsageError(f"--speed: this run allows at most {max_speed}")
        self._check_room(2 * uses if is_public else uses, "lower --uses, or start a new run")
        if seconds is None:
            seconds = UNKNOWN_END if self.lifetime is None else await self.lifetime()
        run_id, now = self.manifest.run_id, self.admission.now()
        expires = min(round(now + seconds), LATEST)
        secret = public_secret(run_id, expires) if is_public else None
        invitation = Invitation.issue(
            run_id, self.owner, self.address.peer_ids, uses=uses, expires=expires, speed=speed, secret=secret
        )
        await self._publish(make_issue(run_id, self.owner, invitation.ticket, int(now), label))
        text = RunAddress(run_id, self.address.peers, invitation).with_secret()
        return self._row(invitation.ticket.id) | {"invitation": text, "warnings": self._speed_warnings(speed)}

    def _check_room(self, entries: int, remedy: str) -> None:
        taken = sum(2 + self._entries_of(page.ticket) for page in self.admission.book.pages.values())
        if taken + entries + 2 > MAX_ENTRIES:
            raise UsageError(
                f"a run's invitations and their uses are limited to {MAX_ENTRIES:,} entries, and {taken:,} are taken; "
                f"{remedy}"
            )

    async def replace_link(self) -> dict[str, Any]:
        """Revoke the tickets of the run's links, and give its servers a new link.

        Closing the old ticket would not do: whoever has got it through the link could go on reading as a guest.

        Returns:
            The new ``links``, one for each server that has answered, the ``revoked`` rows, and ``warnings``.

        Raises:
            UsageError: Strangers can join the run anyway, or it has too many tickets.
            NetworkError: No bootstrap peer took the link.
            ResourceError: None could store the change.
        """
        assert self.transport is not None
        if self.manifest.access.admit != "ticket":
            raise UsageError("strangers can join this run, so no link protects it; start a new run without --admit")
        self._check_room(USES, "start a new run")
        run_id, earlier = self.manifest.run_id, self.admission.book.links
        issued = max([int(self.admission.now()), *(issue.issued + 1 for issue in earlier)])
        link = PrivateLink.sign(new_secret(), run_id, self.owner, self.address.peer_ids, issued)
        valid = [issue.ticket.id for issue in earlier if self._row(issue.ticket.id)["state"] != "revoked"]
        await self._publish(link.issue)  # If the servers cannot store this, nobody has been shut out in vain.
        await self._publish(*(make_revocation(run_id, self.owner, ticket_id) for ticket_id in valid))

        links, warnings = [], []
        for server in self.address.peer_ids:
            try:
                held = await offer_link(self.transport, server, link)
            except (TransportError, PeerMisbehaved) as error:
                warnings.append(f"the server {server} gets the link from the others when it is back ({error})")
                continue
            if held.link == link and held.url:
                links.append(with_secret(printable(held.url), link.secret))
            elif held.link == link:  # It has no page.
                links.append(RunAddress(run_id, self.address.peers, link.invitation(run_id)).with_secret())
            else:
                warnings.append(f"the server {server} has not stored the link; check that its disk has room")
        if not links:
            raise NetworkError(
                "any old link has ended, but no server has stored the new one; check that one runs and that its disk "
                "has room, and try again"
            )
        return {"links": links, "revoked": list(map(self._row, valid)), "warnings": warnings}

    def _entries_of(self, ticket: Ticket | None) -> int:
        """Return the most entries that a ticket's uses can take. A public one's have a tenure beside each badge."""
        if ticket is None:
            return 0
        return 2 * ticket.uses if self.admission.book.is_public(ticket) else ticket.uses

    def _speed_warnings(self, speed: int) -> list[str]:
        settings = self.newest or self.manifest
        warning = unused_speed(settings, speed) or unchecked_speed(settings, speed)
        return [warning] if warning else []

    def rows(self) -> list[Row]:
        """Return all tickets that the bootstrap peers know, oldest first."""
        return sorted(map(self._row, self.admission.book.pages), key=lambda row: (row["issued"] or 0, row["id"]))

    async def revoke(self, name: str) -> Row:
        """Revoke the ticket that ``name`` stands for, and return its row with the number of peers that stored this.

        Args:
            name: A ticket's id or at least its first four digits, its label, or the name or id of a peer that has one
                of its badges. The last six characters of a peer id suffice.

        Raises:
            UsageError: No ticket or several tickets fit, or a peer's name stands for a ticket that others have used.
            NetworkError: No bootstrap peer answered.
            ResourceError: None could store the revocation.
        """
        ending = name.lstrip("….")

        def is_named(row: Row) -> bool:
            is_id = len(name) >= 4 and row["id"].startswith(name.lower())
            is_peer = len(ending) >= 6 and any(peer.endswith(ending) for peer in row["peers"])
            return is_id or is_peer or name == (row["label"] or None)

        fits = [row for row in self.rows() if is_named(row) or (name and printable(name) in row["names"])]
        # Peers choose their names, so a name must not be able to make the id of a ticket or a peer ambiguous.
        fits = [row for row in fits if name.lower() == row["id"] or name in row["peers"]] or fits
        fits = [row for row in fits if row["state"] not in ("revoked", "expired")] or fits
        if not fits:
            raise UsageError(f"no invitation has the id, label or node {name[:64]!r}; `atoll ticket list` shows them")
        if len(fits) > 1:
            ids = ", ".join(row["id"] for row in fits[:5])
            raise UsageError(f"{name!r} fits {len(fits)} invitations ({ids}); give the id of one")
        if not is_named(row := fits[0]) and row["used"] > 1:
            raise UsageError(
                f"{name!r} is one of {row['used']} nodes of invitation {row['id']}, and revoking it removes them all; "
                "to do that, give the invitation's id, or remove only this node with `atoll run ban ADDRESS --key "
                f"KEYFILE {shlex.quote(name)}`"
            )
        stored = await self._publish(make_revocation(self.manifest.run_id, self.owner, row["id"]))
        return self._row(row["id"]) | {"stored_by": stored}

    async def exchange(self) -> dict[PeerId, bool]:
        """Exchange entries with every bootstrap peer, and return whether each that took part has stored them."""
        return await self.admission.exchange(min(self.timeout, 10.0))

    async def _publish(self, *entries: Entry) -> int:
        """Give entries to the bootstrap peers, and return how many have stored them."""
        for entry in entries:
            self.admission.add(entry)
        answers = await self.exchange()
        if not answers:
            raise NetworkError("no server confirmed the change; check that one is running, and try again")
        failed = [server for server, is_stored in answers.items() if not is_stored]
        if len(failed) == len(answers):
            raise ResourceError(
                "the server cannot write to its state folder, so a restart would undo this change; make room on its "
                "disk, and repeat the command"
            )
        for server in failed:
            print_warning(f"the server {server} cannot store the change; make room on its disk")
        return len(answers) - len(failed)

    def _row(self, ticket_id: str) -> Row:
        page = self.admission.book.pages[ticket_id]
        ticket, issue = page.ticket, page.issue
        state = "revoked" if ticket is None else ticket_state(self.admission, ticket)
        return {
            "id": ticket_id,
            "label": issue.label if issue else "",
            "state": state,
            "uses": ticket.uses if ticket else None,
            "used": len(page.badges),
            "speed": ticket.speed if ticket else None,
            "peers": [badge.claim.peer for badge in page.badges],
            "names": [self.names.get(badge.claim.peer, "") for badge in page.badges],
            "issued": issue.issued if issue else None,
            "expires": ticket.expires if ticket else None,
        }


@contextlib.asynccontextmanager
async def open_office(
    text: str, key: Path, folder: Path, timeout: float, *, quiet: bool = False, with_names: bool = True
) -> AsyncIterator[TicketOffice]:
    """Connect to a run as its owner.

    Args:
        text: The run address.
        key: The owner's key file.
        folder: A temporary folder for this process's peer identity.
        timeout: Seconds to wait for the run.
        quiet: Whether to omit the messages about unreachable peers while waiting.
        with_names: Whether to ask for the names of the run's peers.

    Raises:
        UsageError: The run has no tickets, or the key is not its owner's.
        StateError: The key file is unusable.
        NetworkError: No bootstrap peer answers.
    """
    address, owner = RunAddress.parse(text), load_identity(key)
    client = await RunClient.open(address, folder, timeout, quiet=quiet, owner=owner)
    try:
        manifest = await client.manifest(timeout)
        if owner.peer_id != manifest.owner:
            raise UsageError(
                f"{key} is the key of {owner.peer_id}, and the run {manifest.name} belongs to {manifest.owner}; only "
                "its organiser can manage its invitations"
            )
        if not isinstance(admission := client.transport.admission, TicketAdmission):
            raise UsageError(
                f'the run {manifest.name} has access.admit = "{manifest.access.admit}" and takes no invitations; make '
                "a run with `atoll manifest new --admit ticket`"
            )
        phase = (await client.phases(timeout)).newest
        address = phase.address(address)
        lifetime = partial(ticket_lifetime, client, timeout)
        office = TicketOffice(
            address,
            manifest,
            owner,
            admission,
            timeout,
            lifetime=lifetime,
            transport=client.transport,
            newest=phase.manifest,
        )
        if len(address.peer_ids) > 1:
            await office.exchange()  # Joining has fetched the entries of only one.
        if with_names:
            office.names.update(await _names(client, address, timeout))
        yield office
    finally:
        await client.close()


async def _names(client: RunClient, address: RunAddress, timeout: float) -> dict[str, str]:
    """Return the names that the bootstrap peers remember, and those in the records of the peers that are present."""
    names = await fetch_names(client.transport, address.peer_ids, min(timeout, 10.0))
    with contextlib.suppress(NetworkError):
        phase = (await client.phases(timeout)).newest
        for chain in {phase.id, *phase.chain_ids}:
            client.transport.add_runs([chain])
            records, _ = await read_records(client.transport, client.signer, chain)
            names |= {record.peer: printable(record.name) for record in records if record.name}
    return names
