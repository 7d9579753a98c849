"""Stands in for the network below the product's steering and its client. The members always consent."""

from types import SimpleNamespace

from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.live_run import Steering
from atoll.organiser.steering.proposer import Proposer
from atoll.protocol.rules.phases import base_at
from atoll.protocol.wire.messages import GENESIS, Head
from atoll.protocol.wire.transition import open_signed

from .swarm import OWNER, SERVER


class ModelledClient:
    key = None

    def __init__(self, swarm):
        self._swarm = swarm
        self.transport = self

    @property
    def newest(self):
        return self._swarm.phase

    def wall(self):
        return self._swarm.now

    now = wall

    async def phases(self, timeout):
        return self

    async def read(self, timeout):
        swarm = self._swarm
        return SimpleNamespace(
            survey=swarm.survey(),
            phase=swarm.phase,
            state=swarm.phase.state,
            below_quorum=lambda now: not swarm.has_quorum,
            records=[],
            suspects=[],
            outlook=None,
        )


class ModelledSteering(Steering):
    timeout = 1.0
    passes = None
    records_by_chain = ()
    finder = SimpleNamespace(warning="")

    def __init__(self, swarm, folder):
        self._swarm = swarm
        self.folder = folder
        self.client = self.transport = self.log = ModelledClient(swarm)
        self.proposer = Proposer(self, OWNER, ())

    def bootstrap(self):
        return []

    async def look(self):
        return self._swarm.phase

    async def bases(self, to):
        swarm = self._swarm
        if not swarm.commits:
            return [base_at(swarm.manifest, GENESIS, b"", 0, 0)], 0
        if to is None and swarm.phase.state != "running":
            return list(swarm.phase.bases), int(swarm.outer_step)
        last = swarm.commits[-1]
        head = Head(b"c" * 32, 1, 1, 1, last.outer_step)
        return [base_at(last.manifest, head, bytes(32), last.tokens, 0)], int(swarm.outer_step)

    async def accept(self, server, proposal, base):
        phase = self._swarm.phase
        key, tuned, _ = open_signed(proposal, SERVER, phase.first.run_id, OWNER.peer_id)
        self._swarm.enter(phase.followed_by(tuned.transition, key, server))

    async def act_as_owner(self, action, value=None):
        swarm = self._swarm
        if action == "pause":
            proposal = await self.pause()
        elif action == "resume":
            proposal = await self.resume(Change.read())
        elif action == "set":
            proposal = await self.set(Change.read([value]))
        elif action == "extend":
            proposal = await self.extend(Change.read(), tokens=int(value * swarm.planned_tokens))
        else:
            swarm.commits = [commit for commit in swarm.commits if commit.day <= value]
            proposal = await self.rewind(swarm.commits[-1].outer_step, Change.read())
        key = (swarm.phase.number + 1).to_bytes(32, "big")
        swarm.enter(swarm.phase.followed_by(proposal.transition(swarm.now), key))
