"""Continues a stored run on the simulated network, with a real server, real peers and the owner's real commands.

Only the trainers are simulated. The private keys of the fixtures are not stored, so :class:`StandIns` signs for them.
"""

import asyncio
import contextlib
import math
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from cryptography.exceptions import InvalidSignature

from atoll.bootstrap.peer.archive import ArchiveOptions, keep_manifest
from atoll.bootstrap.peer.roles import Roles
from atoll.bootstrap.peer.sharing import PhaseFiles
from atoll.node.lookup.run_client import RunClient
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.organiser.steering.live_run import Steering
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.joining.joined_run import Application, join_run
from atoll.protocol.membership.admission import open_admission
from atoll.protocol.phases.disks import FolderDisks, store_folder
from atoll.protocol.phases.follower import PhaseFollower
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.storage.store import Store
from atoll.protocol.sync.files import FileServer
from atoll.protocol.wire import identity
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.ticket import LATEST, Invitation
from tests.sim.host import EPOCH
from tests.sim.network import SimNetwork

from ..simulated.island import SimulatedIsland

STAND_IN_SEED = bytes([159]) * 32
PATIENCE = 600.0
"""Virtual seconds for anything that a test waits for."""


class StandIns:
    """Lets one known key sign for chosen peer ids, within this process. Their own stored signatures stay valid."""

    def __init__(self, monkeypatch):
        self._peers = set()
        self._real_key = identity._public_key
        self._known_key = self._real_key(Ed25519Signer.from_seed(STAND_IN_SEED).peer_id)
        monkeypatch.setattr(identity, "_public_key", self._key_of)

    def signer(self, peer):
        self._peers.add(peer)
        signer = Ed25519Signer.from_seed(STAND_IN_SEED)
        signer.peer_id = peer
        return signer

    def _key_of(self, peer):
        key = self._real_key(peer)
        return SimpleNamespace(verify=partial(self._verify, key)) if peer in self._peers else key

    def _verify(self, key, signature, message):
        try:
            key.verify(signature, message)
        except InvalidSignature:
            self._known_key.verify(signature, message)


def initial_weights(chain):
    return spec_of(read_model_table(chain.model)).initial()


class StoredRun:
    """A server and nodes on their state folders.

    Args:
        first: The run's first manifest.
        owner: Signs as its owner.
        pinned: Its folder of pinned files.
        now: The Unix time at which the simulation begins.
    """

    def __init__(self, first, owner, pinned, now):
        self.first, self.owner, self.pinned = first, owner, pinned
        self.network = SimNetwork(1)
        self._clock_offset = now - EPOCH
        self._programs = []
        self._tasks = []
        self.server = None
        self.roles = None
        self.islands = []
        self.events = []
        """The fields of the nodes' events, with the event's name under ``event``."""

    def _start(self, signer, program):
        async def tracked(transport):
            self._tasks.append(asyncio.current_task())
            await program(transport)

        host = self.network.host(signer.peer_id, peer_id=signer.peer_id, clock_offset=self._clock_offset)
        return host.run(tracked)

    def serve(self, folder, signer):
        """Start the run's server, which keeps an archive."""

        async def program(transport):
            phases = PhaseLog.read(folder, self.first, signer)
            log = EventLog(None, echo=lambda event: None)
            async with join_run(transport, signer, phases, "archive", [], FolderDisks(folder), log.write) as run:
                server = FileServer(transport, run.admits)
                server.add_folder(self.pinned)
                await server.start()
                files = PhaseFiles(transport, server, folder, self.pinned, None, print)
                await files.start(signer, self.first)
                options, book = ArchiveOptions(10**9, 5.0), SimpleNamespace(note=dict)
                self.roles = Roles(run.gossip, signer, folder, self.pinned, options, files, log, book, print)
                await self.roles.run()

        folder.mkdir(exist_ok=True)
        keep_manifest(folder, self.first)
        self.server = signer.peer_id
        self._programs.append(self._start(signer, program))

    def invitation(self, uses=1):
        """Return a new invitation, or None if the run has no tickets."""
        if not self.first.access.has_tickets:
            return None
        return Invitation.issue(self.first.run_id, self.owner, [self.server], uses=uses, expires=LATEST)

    def join(self, folder, signer, invitation=None, stage=0):
        """Start a node."""

        def on_event(event, /, **fields):
            self.events.append(fields | {"event": event})

        async def train(follower, phase, transport):
            chain = phase.manifest.chains[stage]
            island = SimulatedIsland(
                chain.layout.parameters,
                batch=InnerConfig.from_table(chain.inner).batch,
                tokens_per_unit=read_model_table(chain.model).context,
                overlap=chain.round.overlap > 0,
                several=chain.round.in_flight > 1,
            )
            self.islands.append(island)
            store = Store.open(folder / store_folder(chain), chain.run_id, chain.layout, start=chain.start)
            with contextlib.closing(store):
                peer = Peer(
                    transport=chain_transports(transport, phase.manifest)[stage],
                    signer=signer,
                    manifest=chain,
                    store=store,
                    theta0=await follower.prepare(chain, store),
                    events=on_event,
                    island=island,
                    config=PeerConfig(linger=math.inf),
                )
                async with follower.attending(peer):
                    await peer.run()

        async def program(transport):
            phases, disks = PhaseLog.read(folder, self.first, signer), FolderDisks(folder)
            application = Application(invitation)
            async with join_run(
                transport, signer, phases, "member", [self.server], disks, on_event, application
            ) as run:
                follower = PhaseFollower(run.gossip, signer, disks, initial=initial_weights)
                await follower.run(partial(train, follower))

        folder.mkdir(exist_ok=True)
        keep_manifest(folder, self.first)
        self._programs.append(self._start(signer, program))

    async def steer(self, propose):
        """Sign what ``propose`` returns for the owner's :class:`Steering`, and return that proposal."""
        signer = Ed25519Signer.from_seed(bytes([160]) * 32)
        address = RunAddress(self.first.run_id, [f"/ip4/127.0.0.1/tcp/1/p2p/{self.server}"])
        proposals = []

        async def program(transport):
            await open_admission(transport, signer, self.first, "guest", [self.server], invitation=self.invitation(0))
            client = RunClient(address, transport, signer)
            client._manifest = self.first
            log = await client.phases(5.0)
            steering = Steering(client, address, self.owner, log, Path("terminal"), 5.0, [self.pinned])
            proposals.append(await propose(steering))
            await steering.carry_out(proposals[0], 0.0, print)

        await self._start(signer, program)
        return proposals[0]

    @property
    def phase(self):
        """The newest phase that the server knows."""
        return self.roles.gossip.log.newest

    def archived_step(self):
        """Return the outer step that the server has stored of all chains that it follows."""
        archives = self.roles.archive.archives if self.roles and self.roles.archive else ()
        return min((archive.head.outer_step for archive in archives), default=0)

    async def until(self, what, condition):
        for _ in range(int(PATIENCE)):
            for program in self._programs:
                if program.done():
                    raise AssertionError(f"a peer has ended before {what}") from program.exception()
            if condition():
                return
            await asyncio.sleep(1.0)
        raise AssertionError(f"not within {PATIENCE:g} s: {what}\n{self.events[-12:]}")

    def play(self, main):
        """Run ``main``, and then stop all peers, so that their folders are closed."""

        async def whole():
            try:
                return await main()
            finally:
                for task in self._tasks:
                    task.cancel()
                await asyncio.sleep(5.0)

        return self.network.run(whole())
