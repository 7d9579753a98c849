"""A simulated run whose seats are earned: servers with gates, and peers that join by ticket."""

from dataclasses import dataclass

from blake3 import blake3

from atoll.protocol.audit.gate import Attendance, Gate
from atoll.protocol.joining.joined_run import Application
from atoll.protocol.wire.ticket import LATEST, Invitation

from .audited import AuditedSwarm, audited
from .tickets import BOOTSTRAP, OWNER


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
        self.strangers = set()
        super().__post_init__()

    def add_stranger(self, name, origin):
        self.strangers.add(name)
        self.network.origins[name] = origin
        return self.add(name)

    def application_of(self, name):
        return Application(self.public if name in self.strangers else self.private)

    async def serve(self, transport):
        async with self.joining("server", transport):
            await Gate(transport.admission, self.keepers["server"], self._attendance).run()

    async def _attendance(self):
        """Return what an archive would see."""
        lives = [lives[-1] for name, lives in self.lives.items() if lives and name not in self.removals]
        nodes = [life.peer.transport.peer_id for life in lives if life.running and life.island is not None]
        commit = self.commits.get(self.best.id)
        return Attendance(nodes, None if commit is None else commit.body)
