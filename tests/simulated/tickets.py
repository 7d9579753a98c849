"""A simulated swarm that admits its peers by ticket."""

import asyncio
from dataclasses import dataclass

from blake3 import blake3

from atoll.protocol.base.errors import TicketRefused
from atoll.protocol.membership.admission import EVERY, TicketAdmission
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import decode
from atoll.protocol.wire.ticket import LATEST, Badge, Invitation, make_badge, make_claim, make_revocation
from tests.sim.host import EPOCH

from ..sim.signer import FastSigner
from .faults import Strike
from .swarm import Swarm

OWNER, BOOTSTRAP, SECOND = (Ed25519Signer.from_seed(bytes([seed]) * 32) for seed in (1, 2, 3))
SPREADS_IN = 3 * EVERY
"""Seconds after the end of a ticket from which no roster may contain its peers."""


def with_tickets(manifest):
    """Return the manifest of the same run with admission by ticket, signed by ``OWNER``."""
    return manifest.replace(access={"admit": "ticket", "peers": []}).sign(OWNER)


class MemoryFile(TicketFile):
    def __init__(self):
        super().__init__(None, b"")
        self.data = None

    def _read(self):
        return self.data

    def _write(self, data):
        self.data = data


@dataclass
class TicketSwarm(Swarm):
    """A swarm with a bootstrap peer, which no random fault strikes. A peer's tickets survive the loss of its disk."""

    returns_after: float | None = None
    """Seconds after which a refused peer returns with a new ticket, or None if it stays away."""

    def __post_init__(self):
        super().__post_init__()
        self.invitations, self.files, self.admissions = {}, {}, {}
        self.refusals = []
        """The name and the reason of each peer that was refused."""
        self.ends = {}
        """The virtual second at which a ticket ends, by id."""
        self._revoked = set()
        self._absences = {}
        self.add_bootstrap("bootstrap", BOOTSTRAP)
        self.hooks.append(self._check_roster)

    def issue(self, *, uses=1, until=None, owner=OWNER, run_id=None, bootstrap_peers=(BOOTSTRAP,)):
        """Return an invitation that lasts until the virtual second ``until``."""
        expires = LATEST if until is None else int(EPOCH + until)
        invitation = Invitation.issue(
            run_id or self.manifest.run_id,
            owner,
            [signer.peer_id for signer in bootstrap_peers],
            uses=uses,
            expires=expires,
            secret=blake3(bytes(len(self.ends))).digest(),
        )
        self.ends[invitation.ticket.id] = expires - EPOCH
        return invitation

    def revoke(self, invitation):
        self.ends[invitation.ticket.id] = self.network.loop.time()
        self._revoked.add(invitation.ticket.id)
        self.admissions["bootstrap"].add(make_revocation(self.manifest.run_id, OWNER, invitation.ticket.id))

    def add_bootstrap(self, name, signer, others=()):
        async def program(transport):
            await self.admission_of(name, transport, signer, others).join("bootstrap", None, 0.0)

        self.network.host(name, peer_id=signer.peer_id, program=program).run(program)

    def admission_of(self, name, transport, signer, bootstrap_peers=(BOOTSTRAP, SECOND)):
        def events(event, /, **fields):
            if self.log:
                self.events.append((self.network.loop.time(), name, event, fields))

        file, peers = self.files.setdefault(name, MemoryFile()), [peer.peer_id for peer in bootstrap_peers]
        self.admissions[name] = TicketAdmission(transport, signer, self.manifest, peers, file, events)
        return self.admissions[name]

    def give_badge(self, name, invitation):
        """Give a peer its badge before it is added, so that it starts at once. No other peer knows that badge yet."""
        run_id, self.invitations[name] = self.manifest.run_id, invitation
        badge = make_badge(run_id, BOOTSTRAP, make_claim(run_id, invitation, f"sim-{name}"), int(1000 * EPOCH))
        self.files.setdefault(name, MemoryFile()).save(badge, [])

    async def admit(self, name, transport):
        admission = self.admission_of(name, transport, FastSigner(transport.peer_id))
        patience = 60.0 if self.chaos is None else 3600.0  # A split may keep a peer from the server for minutes.
        await admission.join("guest" if name == "export" else "member", self.invitations.get(name), patience)
        if name in self._absences and admission.badge != self._absences[name][0]:
            self._absences.pop(name)[1].until = self.network.loop.time()

    def refused(self, name, error: TicketRefused):
        self.refusals.append((name, error.reason))
        loop = self.network.loop
        loop.kernel_at(loop.time(), self.crash, name)
        if self.returns_after is not None:
            self.invitations[name] = self.issue()
            loop.kernel_at(loop.time() + self.returns_after, self.restart, name)

    async def end_two_tickets(self, expiry, revocation):
        """Revoke the ticket of p1, and count both it and p0, whose ticket expires, as crashed until they are back."""
        for at, name in sorted([(expiry, "p0"), (revocation, "p1")]):
            await asyncio.sleep(at - self.network.loop.time())
            if name == "p1":
                self.revoke(self.invitations[name])
            if self.chaos is not None:
                self.chaos.log.append(strike := Strike(at, "crash", (name,)))
                self._absences[name] = self.life(name).peer.transport.admission.badge, strike

    def _end_known_to(self, name, ticket):
        """Return the virtual second from which a peer can know that a ticket has ended.

        Only the server has a new revocation, so a side of a split without the server learns of it afterwards.
        """
        end = self.ends[ticket]
        if ticket in self._revoked and self.chaos is not None:
            for strike in self.chaos.log:
                if strike.is_without_server and name in strike.victims and strike.at < end + SPREADS_IN:
                    end = max(end, strike.until)
        return end

    def _check_roster(self, name, event, fields):
        members = self.seals[fields["roster"]].members if event == "seal" else []
        for member in members if len(members) > 1 else []:
            late = self.network.loop.time() - self._end_known_to(name, decode(member.badge, Badge).claim.ticket.id)
            if late > SPREADS_IN:
                self.violations.append(f"{name} is in a roster with {member.peer}, whose ticket ended {late:.0f} s ago")
