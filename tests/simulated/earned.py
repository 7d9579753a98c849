"""A simulated run whose seats are earned: servers with gates, and peers that join by ticket."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from blake3 import blake3

from atoll.protocol.audit.gate import Attendance, Gate
from atoll.protocol.membership.admission import TicketAdmission
from atoll.protocol.wire.identity import FastSigner
from atoll.protocol.wire.ticket import LATEST, Invitation

from .audited import AuditedSwarm, audited
from .tickets import BOOTSTRAP, OWNER, MemoryFile


def earned(manifest):
    """Return a run's manifest with earned seats, and the host ``auditor`` as its auditor."""
    return audited(manifest).replace(access={"admit": "earned"}).sign(OWNER)


def invitations(manifest, servers=(BOOTSTRAP,)):
    """Return an invitation for the organiser's nodes, and the public one."""
    ids = [server.peer_id for server in servers]
    secret = blake3(b"friends").digest()
    private = Invitation.issue(manifest.run_id, OWNER, ids, uses=64, expires=LATEST, secret=secret)
    return private, Invitation.public(manifest.run_id, OWNER, ids)


@dataclass
class EarnedSwarm(AuditedSwarm):
    """Peers that are added with :meth:`add_stranger` use the public ticket, and all others are invited."""

    def __post_init__(self):
        self.private, self.public = invitations(self.manifest)
        self.strangers, self.files = set(), {}
        super().__post_init__()

    def add_stranger(self, name, origin):
        self.strangers.add(name)
        self.network.origins[name] = origin
        return self.add(name)

    def _admission(self, name, transport, signer):
        file = self.files.setdefault(name, MemoryFile())
        return TicketAdmission(transport, signer, self.manifest, [BOOTSTRAP.peer_id], file, partial(self._note, name))

    async def serve(self, transport):
        admission = self._admission("server", transport, BOOTSTRAP)
        await admission.join("bootstrap", None, 0.0)
        await self.open_keeper("server", transport, self.server_disk)
        await Gate(admission, self.keepers["server"], self._attendance).run()

    async def _attendance(self):
        """Return what an archive would see."""
        lives = [lives[-1] for name, lives in self.lives.items() if lives and name not in self.removals]
        nodes = [life.peer.transport.peer_id for life in lives if life.running and life.island is not None]
        commit = self.commits.get(self.best.id)
        return Attendance(nodes, None if commit is None else commit.body)

    async def admit(self, name, transport):
        invitation = self.public if name in self.strangers else self.private
        await self._admission(name, transport, FastSigner(transport.peer_id)).join("member", invitation, 60.0)
        await super().admit(name, transport)
