"""A whole swarm on the simulated network, with checks of the protocol's invariants."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from atoll.protocol.averaging.contribution import Witnesses
from atoll.protocol.averaging.in_flight import Flight
from atoll.protocol.averaging.round import Round
from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.base.errors import TicketRefused
from atoll.protocol.base.rates import Caps
from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.diloco.fragments import make_layout
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.diloco.lowrank import Factors, LowRankLayout
from atoll.protocol.diloco.overlap import left
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.rules.counting.contributions import contributed, members_in
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.store import RUN_FILE, Store
from atoll.protocol.sync.server import Limits
from atoll.protocol.wire.control_messages import Invite, SignedRoster
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS, NO_DIGEST, Body, Commit, Head, Member, Roster, better, hash_of
from atoll.protocol.wire.transport import PeerId, Transport
from tests.sim.host import SimHost, SimTransport
from tests.sim.loop import DEAD
from tests.sim.scale import UNSCALED, Scale
from tests.support.patching import override

from ..sim.signer import FastSigner
from ..support.unsigned_manifest import unsigned_manifest
from .accounts import Accounts, inner_seconds
from .bound import Fault, round_seconds
from .island import SimulatedIsland
from .ledger import Ledger
from .merged import expected
from .merged import share as expected_share
from .resting import RestingNode
from .struck import StruckNetwork

if TYPE_CHECKING:
    from .faults import Faults

PARAMETERS, CHUNK = 1000, 128
LAYERS = [[300], [40, 200], [60, 260], [140]]
"""Of a model of 1000 parameters that is cut into fragments."""
COLUMNS = [15, 40, 10, 60, 10, 10]
"""Of each of these tensors, where matrices travel as factors."""
VOTE = b"atoll vote 1\0"


def start_params(parameters: int | None = None) -> np.ndarray:
    return np.linspace(-1, 1, PARAMETERS if parameters is None else parameters, dtype=np.float32)


def manifest(*, parameters: int | None = None, **changes: Any) -> Manifest:
    """A small run: H = 20 steps of 4 units, T = 2 s, a checkpoint every 5 commits."""
    parameters = PARAMETERS if parameters is None else parameters
    sections: dict[str, dict[str, Any]] = {
        "round": {
            "inner_steps": 20,
            "quorum": 2,
            "max_group": 16,
            "silence": 2.0,
            "grace": 0.25,
            "weight_cap": 10_000,
            "first_lease": 160,
            "max_lease": 640,
        },
        "outer": {"optimizer": "nesterov", "lr": 0.7, "momentum": 0.6},
        "codec": {"name": "int8", "error_feedback": 1.0},
        "state": {"chunk": CHUNK, "checkpoint_every": 5},
        "budget": {"rounds": 10},
    }
    for section, values in changes.items():
        sections.setdefault(section, {}).update(values)
    rules, state, codec = sections["round"], sections["state"], sections["codec"]
    fragments, packing = rules.get("fragments", 1), rules.get("packing", "balanced")
    if codec["name"] == "lowrank":
        codec.setdefault("rank", 2)
        state.setdefault("columns", COLUMNS)
    if fragments > 1 or codec["name"] == "lowrank" or rules.get("average") == "radial":
        state.setdefault("layers", LAYERS)
    layout = make_layout(
        parameters,
        state["chunk"],
        state.get("layers", []),
        fragments,
        packing,
        state.get("columns", []),
        codec.get("rank", 0),
        exact=state.get("exact", 0),
        buffers=state.get("buffers", 0),
    )
    digest = GlobalState.fresh(layout, start_params(parameters)).digest().hex()
    return unsigned_manifest("simulated", parameters=parameters, theta0=digest, **sections)


@dataclass
class Contribution:
    """What a peer brought into a roster, taken down when it was sealed."""

    x: np.ndarray
    """As it travels, in the chunks of the fragment's wire."""
    units: tuple[range, ...]
    steps: int = 0
    """Inner steps in it, by the island's own count."""

    @property
    def count(self) -> int:
        return sum(map(len, self.units))


@dataclass
class Life:
    """One incarnation of a peer."""

    peer: Peer
    island: SimulatedIsland | None
    host: SimHost
    error: BaseException | None = None
    done: bool = False
    blank_at: float | None = None
    """When it began, if that was with nothing on its disk but the name of the run."""
    headed_at: float = float("inf")
    """When it first came to a head by a commit, or by going over."""
    ended: float | None = None
    """When it was killed."""
    handed: list[int] = field(default_factory=list)
    """Of several fragments: sample units that each has handed over, or lost, of those that were ever used, in order."""
    frozen: tuple[np.ndarray, tuple[range, ...], int, int] | None = None
    """Of several fragments: θ, the units that count, the units used until then, and the steps that count, when it last
    entered a call."""
    entered: dict[str, int] = field(default_factory=dict)
    """By roster: units used until it was frozen for it."""
    partial: dict[int, int] = field(default_factory=dict)
    """By fragment: commits with a part of a contribution since it was last handed over whole. What is left of each
    counter is rounded then, for all fragments, and of a unit are ten tokens."""
    rounded: dict[str, int] = field(default_factory=dict)
    """By roster: how many of them there had been when it was frozen; what came later is rounded still."""
    due: dict[bytes, int] = field(default_factory=dict)
    """By call: the sample units that it may hold after it, by the rule of what a peer asks for, or held before: one
    lease."""
    asked: dict[bytes, int] = field(default_factory=dict)
    """By call: how often its leases had been taken back when it entered, and so said what it wants."""
    called: bytes = b""
    """The call that it entered last."""
    untold: str = ""
    """The commit that it applied last, until it has told the digest of its state there."""
    reached: dict[bytes, int] = field(default_factory=dict)
    """By commit: the same when it was applied."""

    @property
    def running(self) -> bool:
        """Whether its process is there, and not frozen."""
        return self.ended is None and not self.done and self.error is None and self.host.running


class WatchedSigner(FastSigner):
    """Tells what a peer signs for."""

    def __init__(self, transport: Transport, told: Callable[[bytes], None]) -> None:
        super().__init__(transport.peer_id)
        self._told = told

    def sign(self, message: bytes) -> bytes:
        if message.startswith(VOTE):
            self._told(message[len(VOTE) :])
        return super().sign(message)


def first(units: tuple[range, ...], count: int) -> tuple[range, ...]:
    """The first so many of some units."""
    found = []
    for span in units:
        if count > 0:
            found.append(span[:count])
            count -= len(span)
    return tuple(found)


def round_of(peer: Peer) -> Round | None:
    """The first round that a peer has in flight."""
    return next((flight.round for flight in peer._flights), None)


@dataclass
class Swarm:
    """Peers on one network. ``violations`` collects every broken invariant as a sentence.

    log: whether ``events`` keeps everything that peers report, and the bound on the time to the next commit is checked
    when what runs on the network ends.
    """

    manifest: Manifest
    seed: int = 0
    latency: float = 0.02
    steps: Mapping[str, float] = field(default_factory=dict)
    """Seconds per inner step by peer name; 0.1 for the others."""
    jitter: float = 0.0
    bandwidth: float = float("inf")
    """Bytes per second of each peer, up and down."""
    log: bool = True
    keep_every: float = 0.0
    """Seconds between two savings of what a peer has trained since the last commit; 0: never."""
    witnesses: Callable[[str], Witnesses] | None = None
    """Makes those of a peer, by name."""
    donors: Limits | None = None
    """What each peer gives at most to those who fetch the state; None: as a node does."""
    window: int | None = None
    """Bytes under way on a stream; None: as the network has it."""
    targets: Mapping[str, float] = field(default_factory=dict)
    """By peer name, the value towards which it trains all weights; 1 for the others."""
    caps: Mapping[str, Caps] = field(default_factory=dict)
    """By peer name, the caps that it declares. Only its host's bandwidth enforces them."""
    scale: Scale = UNSCALED
    batch: int = 4
    """The sample units in the step that ``steps`` times."""
    tokens_per_unit: int = 10
    rests: bool = False
    """Whether peers stand by and pause as nodes do (:mod:`.resting`). Otherwise they follow the run meanwhile."""
    checked_means: int = 1
    """The averages of one commit in so many are compared with the reference. That takes longer than making them."""

    def __post_init__(self) -> None:
        self.network = self.make_network()
        self.layout = self.manifest.layout
        self.disks: dict[str, MemoryDisk] = {}
        self.lives: dict[str, list[Life]] = {}
        self.hosts: dict[str, SimHost] = {}
        self.events: list[tuple[float, str, str, dict[str, Any]]] = []
        self.violations: list[str] = []
        self.commits: dict[bytes, Commit] = {}
        self.committed_at: dict[bytes, float] = {}
        """When each commit was first applied by anyone."""
        self.commit_rosters: dict[bytes, bytes] = {}
        self.best = GENESIS
        """The best head that any peer has applied."""
        self.digests: dict[str, set[str]] = {}
        self.rosters: dict[str, set[bytes]] = {}
        self.seals: dict[str, Roster] = {}
        """Every roster that a member has seen sealed."""
        self.contributions: dict[tuple[str, str], Contribution] = {}
        self.signed: dict[tuple[str, bytes], bytes] = {}
        """By peer and roster: the commit that it signed."""
        self.ignored: set[str] = set()
        """Peers whose own view proves nothing, since they are made to lie."""
        self.leaving_since = float("inf")
        """When all were told to leave."""
        self.hooks: list[Callable[[str, str, dict[str, Any]], None]] = []
        self.chaos: Faults | None = None
        """What strikes it, if anything."""
        self.nodes: dict[str, RestingNode] = {}
        """With ``rests``, the newest process of each peer."""
        self.pauses: dict[str, str] = {}
        """The peers that their owners have paused, each with the reason."""
        self.rests_taken: list[Fault] = []
        """When nodes rested. A rest that still lasts ends at infinity."""
        self.sealed_at: dict[bytes, float] = {}
        """When each roster first reached a member."""
        self._names: dict[str, str] = {}

    # --- peers

    def add(self, name: str, *, trains: bool = True, **host: Any) -> SimHost:
        """A peer that starts now."""
        self.hosts[name] = self.network.host(name, **host)
        self.disks[name] = MemoryDisk()
        self.lives[name] = []
        self.start(name, trains=trains)
        return self.hosts[name]

    def start(self, name: str, *, trains: bool = True) -> None:
        """Start a peer's process; after a crash, on the disk that the last one left."""

        async def program(transport: SimTransport) -> None:
            try:
                async with self.joining(name, transport):
                    if self.rests and trains:
                        self.nodes[name] = RestingNode(self, name, transport)
                        await self.nodes[name].run(live)
                    else:
                        await live(self._life(name, transport, trains))
            except TicketRefused as error:
                self.refused(name, error)

        async def live(life: Life) -> None:
            transport = life.peer.transport
            try:
                await life.peer.run()
                life.done = True
                if life.peer.finished:
                    await transport.close()  # as a node does: else it would go on giving its state
            except Exception as error:
                if transport.process.state == DEAD:
                    return  # the loop is only clearing away what a killed process left
                if isinstance(error, TicketRefused):
                    raise
                life.error = error
                self.violations.append(f"{name} failed: {type(error).__name__}: {error}")

        self.hosts[name].run(program)

    def pause(self, name: str, reason: str) -> None:
        """Pause a peer as its owner would, or resume it if ``reason`` is empty. The swarm needs ``rests``."""
        self.pauses[name] = reason
        if not reason:
            del self.pauses[name]
        if name in self.nodes:
            self.nodes[name].rest.set("owner", reason)

    def is_resting(self, name: str) -> bool:
        """Return whether a running node has a reason not to train, or starts its trainer after one."""
        return name in self.nodes and self.hosts[name].running and self.nodes[name].is_resting

    def is_standing_by(self, name: str) -> bool:
        return name in self.nodes and bool(self.nodes[name].standby)

    def current(self, name: str) -> tuple[Swarm, Life | None]:
        """Return the swarm in which a peer trains, and its newest life there."""
        return self, next(reversed(self.lives[name]), None)

    def swarms(self) -> list[Swarm]:
        return [self]

    @property
    def standing_by(self) -> dict[str, str]:
        """The reason of each running peer that stands by."""
        reasons = {name: node.standby for name, node in self.nodes.items() if self.hosts[name].running}
        return {name: reason for name, reason in reasons.items() if reason}

    @contextlib.asynccontextmanager
    async def joining(self, name: str, transport: SimTransport):
        """Wrap a peer's process."""
        await self.admit(name, transport)
        yield

    async def admit(self, name: str, transport: SimTransport) -> None:
        """Get a starting peer admitted, in a run with tickets."""

    def refused(self, name: str, error: TicketRefused) -> None:
        self.violations.append(f"{name} was refused: {error}")

    def make_network(self) -> StruckNetwork:
        sizes: dict[str, Any] = {} if self.window is None else {"window": self.window}
        if self.scale is not UNSCALED:
            sizes |= {"scale": self.scale, "piece": 1 << 19}
        return StruckNetwork(
            self._check_bound,
            seed=self.seed,
            latency=self.latency,
            jitter=self.jitter,
            upload=self.bandwidth,
            download=self.bandwidth,
            **sizes,
        )

    def island_for(self, name: str) -> SimulatedIsland:
        """What a peer trains with."""
        return SimulatedIsland(
            self.layout.parameters,
            step_time=self.steps.get(name, 0.1),
            overlap=self.manifest.round.overlap > 0,
            several=self.manifest.round.in_flight > 1,
            batch=self.batch,
            target=np.full(self.layout.parameters, self.targets.get(name, 1.0), np.float32),
        )

    def residual_of(self, life: Life) -> np.ndarray | None:
        """A peer's residual, wherever it is kept."""
        return life.peer.replica.residual

    def theta_of(self, life: Life, fragment: int) -> np.ndarray:
        """The parameters that a peer was last frozen with for a round of that fragment, shortened where the rules say
        so."""
        island, training = life.island, life.peer._island_control
        assert island is not None
        theta = (island.local if training.rewritten else island.brought[0]).copy()
        if training.ahead and island.encoder is None:
            assert island.frozen is not None
            for part in self.layout.fragment(fragment).stretches():
                theta[part] = island.frozen[part]
        return theta

    def signer(self, transport: Transport) -> Signer:
        """Cheap signatures: on this network nobody forges."""
        name = self.name_of(transport.peer_id)
        return WatchedSigner(transport, lambda commit: self._signs(name, commit))

    def _life(self, name: str, transport: Transport, trains: bool, theta0: Callable[[], Any] | None = None) -> Life:
        island = self.island_for(name) if trains else None
        if "bootstrap" in self.network.hosts and self.manifest.access.admit != "ticket":
            transport.admission.add_bootstrap_peers([self.network.hosts["bootstrap"].peer_id])
        if name in self.caps:
            transport.caps = self.caps[name]
        store = Store(
            self.disks[name],
            self.manifest.run_id,
            self.layout,
            warn=lambda m: self._event(name, "warning", {"message": m}),
        )

        def events(event: str, /, **fields: Any) -> None:
            self._event(name, event, fields)

        peer = Peer(
            transport=transport,
            signer=self.signer(transport),
            manifest=self.manifest,
            store=store,
            events=events,
            theta0=theta0 or (lambda: start_params(self.layout.parameters)),
            island=island,
            config=PeerConfig(
                name=name,
                linger=20.0 if trains else float("inf"),
                keep_every=self.keep_every,
                reachable=getattr(self.hosts[name], "reachable", True),
                witnesses=self.witnesses(name) if self.witnesses is not None else None,
            ),
        )
        if self.donors is not None:
            peer.state_server._limits = self.donors
        life = Life(peer, island, self.hosts[name], handed=[0] * self.layout.fragments)
        life.blank_at = None if self.disks[name].files.keys() - {RUN_FILE} else self.network.loop.time()
        self.lives[name].append(life)
        launch = peer._runner.start_round

        def launched(sealed: SignedRoster) -> Flight:
            seal, due = sealed.roster, round_seconds(sealed.roster, self.manifest)
            if self.seals.setdefault(hash_of(seal).hex(), seal) is seal and abs(seal.deadline - due) > due / 90:
                self.violations.append(
                    f"round {seal.round}: a deadline of {seal.deadline:.1f} s where {due:.1f} follow"
                )
            self.sealed_at.setdefault(hash_of(seal), self.network.loop.time())
            return launch(sealed)

        override(peer._runner, "start_round", launched)
        if island is not None:
            self._watch_wishes(life, island)
        if island is not None and self.layout.fragments > 1:
            forget = peer._island_control.accounts.clear

            def clear(due: int) -> None:
                life.handed = [island.count] * self.layout.fragments
                forget(due)

            enter = peer._island_control.enter

            async def note(call: Invite) -> Member:
                entered = await enter(call)
                # Until the seal other fragments may move, or all be lost; what was frozen is brought all the same.
                theta, count = self.theta_of(life, call.fragment), island.brought_count
                before = life.handed[call.fragment]
                life.frozen = theta, island.units(before, count), count, island.steps_in(before, count)
                return entered

            override(peer._island_control.accounts, "clear", clear)
            override(peer._island_control, "enter", note)
        return life

    def _watch_wishes(self, life: Life, island: SimulatedIsland) -> None:
        """Check what a peer asks for when it enters a call: that its lease is what the rule gives, what it holds
        included. And note when it asked: the roster may be committed though it never sees the seal."""
        enter, rules = life.peer._island_control.enter, self.manifest.round

        async def note(call: Invite) -> Member:
            member = await enter(call)
            snapshot = life.peer._flights.pending.counters.snapshot
            rounded = 0
            if self.layout.fragments == 1:
                used = sum(map(len, island.pending if call.leases else island.brought[1]))
            else:
                used = (island.count if call.leases else island.brought_count) - life.handed[call.fragment]
                rounded = life.partial.get(call.fragment, 0)  # each may have been rounded up
                used += rounded
            rounds = 4 if self.manifest.trains_through and self.layout.fragments == 1 else 2
            target = rounds * used if used > rounded or snapshot.leased else rounds * rules.first_lease // 2
            if self.manifest.trains_through and (step_time := island.progress().step_time):
                # A stalled round.
                target += math.ceil(life.peer._context.rosters.batch * 8 * rules.silence / step_time)
            two_steps = math.ceil(2 * life.peer._context.rosters.batch)
            most = rules.max_lease * (4 if self.manifest.is_elastic else 1)
            target = min(max(target, rules.first_lease // 2, two_steps), most)
            life.due[call.call] = max(target, snapshot.leased)
            life.asked[call.call], life.called = len(island.revokes), call.call
            due = max(target - snapshot.leased, 0)
            if member.want > due:
                name = self.name_of(member.peer)
                self.violations.append(
                    f"{name} used {used} units and holds {snapshot.leased}: it asks for {member.want}, {due} at most"
                )
            return member

        override(life.peer._island_control, "enter", note)

    def crash(self, name: str, *, power_cut: bool = False) -> None:
        host = self.hosts[name]
        if not host.dead:
            host.crash(power_cut=power_cut)
            if self.lives[name] and not self.life(name).done:
                self.lives[name][-1].ended = self.network.loop.time()

    def restart(self, name: str) -> None:
        self.crash(name)
        self.hosts[name].restart()
        self.start(name)

    def life(self, name: str) -> Life:
        return self.lives[name][-1]

    async def shut_down(self, seconds: float) -> list[str]:
        """Ask every living peer to leave; what of each is still running after so long, as sentences."""
        running = {name: lives[-1] for name, lives in self.lives.items() if lives and lives[-1].running}
        self.leaving_since = self.network.loop.time()
        for life in running.values():
            life.peer.stop()
        ends = self.network.loop.time() + seconds
        while not all(life.done for life in running.values()) and self.network.loop.time() < ends:
            await asyncio.sleep(0.5)
        left = [f"{name} had not left {seconds:g} s after it was told to" for name, x in running.items() if not x.done]
        for life in running.values():
            await life.peer.transport.close()
        await asyncio.sleep(2 * self.manifest.round.silence)
        for name, life in running.items():
            tasks = self.network.loop.tasks_of(self.hosts[name].transport.process)
            if life.done and tasks:
                left.append(f"{name} left {len(tasks)} tasks running: {', '.join(t.get_name() for t in tasks[:4])}")
        return left

    # --- checks

    def _check_bound(self) -> None:
        """Who is at one head holds the same; and whoever could commit all the while did, within the bound, until one
        has finished or all are to leave."""
        self.check_states()
        if self.log:
            finished = (at for at, _, fields in self.named("state") if fields["state"] == "finished")
            end = min(self.network.loop.time(), self.leaving_since, *finished)
            stalls, _ = Accounts(self, self.chaos, inner_seconds(self)).stalls(end)
            self.violations += map(str, stalls)

    def _signs(self, name: str, commit_id: bytes) -> None:
        if name in self.ignored:
            return
        flights = list(self.life(name).peer._flights)
        signed = [flight.round for flight in flights if len(flights) == 1 or flight.round.voter.signed == commit_id]
        if not signed:
            self.violations.append(f"{name} signed outside of a round")
            return
        current = signed[0]
        # One round at a time for each place of the chain.
        if len({flight.slot for flight in flights}) < len(flights):
            self.violations.append(f"{name} has two rounds in flight for one place")
        first = self.signed.setdefault((name, current.roster_id), commit_id)
        if first != commit_id:
            self.violations.append(f"round {current.roster.round}: {name} signed two bodies for one roster")

    def _event(self, name: str, event: str, fields: dict[str, Any]) -> None:
        if event == "void" and not fields["roster"]:
            fields = {**fields, "call": self.life(name).called.hex()}
        if self.log:
            self.events.append((self.network.loop.time(), name, event, fields))
        if event in ("commit", "resync"):
            self.life(name).headed_at = min(self.life(name).headed_at, self.network.loop.time())
        if event == "lie" and self.name_of(fields["peer"]) not in self.ignored:
            self.violations.append(f"round {fields['round']}: {name} names the honest {fields['peer']} as a liar")
        if event == "seal":
            self._signed(name, fields)
        elif event == "digest" and name not in self.ignored:
            if self.life(name).untold == fields["commit"]:
                self.life(name).untold = ""
            seen = self.digests.setdefault(fields["commit"], set())
            seen.add(fields["digest"])
            if len(seen) > 1:
                self.violations.append(f"round {fields['round']}: different digests at one head: {sorted(seen)}")
        elif event == "commit" and name not in self.ignored:
            life = self.life(name)
            if life.untold:
                self.violations.append(f"{name} never told the digest of its state after the commit {life.untold}")
            life.untold = fields["id"]
            if life.island is not None:
                life.reached[bytes.fromhex(fields["id"])] = len(life.island.revokes)
            self._committed(name, fields)
        elif event == "resync" and fields["kept"]:
            life = self.life(name)
            assert life.island is not None
            ids = [hash_of(commit.body) for commit in self.chain(life.peer.head.id)]
            left = bytes.fromhex(fields["left"])
            # What was leased since its last head has come to it, though it applied none of these commits.
            for commit_id in ids[ids.index(left) + 1 if left in ids else 0 :]:
                life.reached.setdefault(commit_id, len(life.island.revokes))
        if event == "commit" and self.layout.fragments > 1:
            self._hand_over(name, fields)  # The samples of an ignored peer are in the chain too.
        for hook in list(self.hooks):
            hook(name, event, fields)

    def _signed(self, name: str, fields: dict[str, Any]) -> None:
        life = self.life(name)
        if life.island is None:
            return
        replica = life.peer.replica
        theta, units = self.theta_of(life, fields["fragment"]), life.island.brought[1]
        steps = life.island.brought_steps
        if life.frozen is not None:
            theta, units, life.entered[fields["roster"]], steps = life.frozen
            life.rounded[fields["roster"]] = life.partial.get(fields["fragment"], 0)
        x = replica.params - theta
        residual = self.residual_of(life)
        if residual is not None:
            x = x + np.float32(self.manifest.codec.error_feedback) * residual
        if isinstance(self.layout, LowRankLayout):
            factors, fragment = Factors(self.layout), fields["fragment"]
            places = [self.layout.place(fragment, i) for i in range(self.layout.fragment(fragment).count)]
            x = np.concatenate(
                [
                    factors.project(place, x[self.layout.span(place)], replica.state.momentum, replica.rank)
                    for place in places
                ]
            )
        self.contributions[(name, fields["roster"])] = Contribution(x, units, steps)

    def _hand_over(self, name: str, fields: dict[str, Any]) -> None:
        """Keep account of what each fragment of a peer has handed over, beside the peer's own."""
        life, fragment = self.life(name), fields["fragment"]
        if life.island is not None and fields.get("stale_tokens"):
            life.handed[fragment] = life.island.count
            return
        share = fields["contributors"].get(str(life.peer.transport.peer_id), 0.0)
        seal = life.peer.store.commit(bytes.fromhex(fields["id"])).body.roster
        roster, slow = hash_of(seal).hex(), (seal.members[number] for number in seal.slow)
        share = self.spent(share, is_slow=any(one.peer == life.peer.transport.peer_id and one.weight for one in slow))
        if life.island is None or not share or roster not in life.entered:
            return
        upto = max(life.entered[roster], life.handed[fragment])
        # A trainer that died of this very commit has lost what it had made since, for all fragments.
        life.handed[fragment] += max(round((upto - life.handed[fragment]) * share), 0)
        if share == 1:
            life.partial[fragment] = max(life.partial.get(fragment, 0) - life.rounded[roster], 0)
        else:
            for number in range(self.layout.fragments):
                life.partial[number] = life.partial.get(number, 0) + 1

    def _committed(self, name: str, fields: dict[str, Any]) -> None:
        commit_id = bytes.fromhex(fields["id"])
        if commit_id in self.commits:
            return
        stored = self.life(name).peer.store.commit(commit_id)
        assert stored is not None
        self.commits[commit_id] = stored
        self.committed_at[commit_id] = self.network.loop.time()
        body = stored.body
        signed = {
            vote.member
            for vote in stored.votes
            if self.life(name).peer.signer.verify(
                PeerId(body.roster.members[vote.member].peer), VOTE + commit_id, vote.signature
            )
        }
        if 2 * len(signed) <= len(body.roster.members):
            self.violations.append(
                f"round {body.round}: a commit with valid votes of {len(signed)} of {len(body.roster.members)} members"
            )
        roster = hash_of(body.roster)
        self.commit_rosters[commit_id] = roster
        head = Head(commit_id, body.height, body.weight, body.round, body.outer_step)
        if better(head, self.best):
            self.best = head
        known = self.rosters.setdefault(roster.hex(), set())
        known.add(commit_id)
        if len(known) > 1:
            self.violations.append(f"round {body.round}: one roster, two commits")
        if body.chunks:
            self._check_mean(name, stored, roster)
        if self.manifest.outer.group_scaling:
            bodies = [commit.body for commit in self.chain(commit_id)]
            wanted = 1.0 if self.manifest.round.nodes else float(expected_share(bodies, self.manifest))
            if fields["group_share"] != wanted:
                self.violations.append(f"round {body.round}: a group share of {fields['group_share']}, not {wanted}")

    def _is_shortened(self, body, member, steps):
        """Return whether a member rightly states only part of its ``steps``, because they have missed a round."""
        rules = self.manifest.round
        if rules.stale != "shorten" or self.manifest.budget.by != "tokens" or member.weight >= rules.weight_cap:
            return False
        if not 0 < member.steps < steps:
            return False
        earlier = [commit.body for commit in self.chain(body.parent) if commit.body.fragment == body.fragment]
        last = next((before for before in reversed(earlier) if before.chunks), None)
        if last is None:
            return False
        shares = dict(zip(last.roster.peers, contributed(last.roster, last.chunks, self.layout), strict=False))
        return shares.get(member.peer, 0.0) < 1

    def _check_mean(self, name: str, commit: Commit, roster: bytes) -> None:
        """The averages that were applied are the weighted means of what exactly the contributors brought, and their
        weights are what those had trained on."""
        body = commit.body
        peer = self.life(name).peer
        brought = [self.contributions.get((self.name_of(m.peer), roster.hex())) for m in body.roster.members]
        for member, what in zip(body.roster.members, brought, strict=True):
            if what is not None and not body.roster.leases and self.name_of(member.peer) not in self.ignored:
                tokens, steps, cap = self.tokens_per_unit * what.count, what.steps, self.manifest.round.weight_cap
                if self.manifest.round.stale == "discount" and member.weight:
                    # By an age that only its peer knows: one round, or another whole number of them.
                    _, age = min((abs(min(tokens // n, cap) - member.weight), n) for n in range(1, 100))
                    tokens, steps = tokens // age, max(steps // age, 1)
                if self._is_shortened(body, member, steps):
                    tokens, steps = tokens * member.steps // steps, member.steps
                if tokens > cap:  # of what is above it, the steps that as many tokens took
                    tokens, steps = cap, -(-steps * cap // tokens)
                life = self.life(self.name_of(member.peer))
                rounded = life.partial.get(body.fragment, 0)
                # With rounds in flight, half a unit of a rounding can reach a later contribution: 965, then 955.
                is_rounded = self.manifest.round.in_flight > 1 and any(life.rounded.values())
                remainder = self.tokens_per_unit / 2 if is_rounded else 0
                if member.weight and abs(member.weight - tokens) > max(self.tokens_per_unit * rounded, remainder):
                    self.violations.append(f"round {body.round}: weight {member.weight} for {tokens} tokens")
                if member.weight and abs(member.steps - steps) > rounded:
                    self.violations.append(f"round {body.round}: {member.steps} steps stated, {steps} made")
        for entry in body.chunks:
            for i in members_in(entry.contributors, len(body.roster.members)):
                if brought[i] is None:
                    who = body.roster.members[i].peer
                    self.violations.append(f"round {body.round}: {who} contributed to a roster it never saw")
                    return
        if (len(self.commits) + self.seed) % self.checked_means:
            return
        means = peer.replica.means(body, peer.store.chunks(hash_of(body)))
        wire, usual = self.layout.wire(body.fragment, body.roster.rank), averages_codec(self.manifest.codec.format)
        wanted = expected(body, self.manifest, [self._decoded(body, what) for what in brought])
        for index, (mean, (merged, magnitude)) in enumerate(zip(means, wanted, strict=True)):
            if mean is None:
                continue
            codec = wire.codec_of(index, usual)
            # What float32 sums round off is a share of the magnitudes that are added.
            allowed = magnitude * (len(brought) + 3) * 2.0**-24
            if self.manifest.merging.part is None:
                allowed += codec.error(float(np.abs(merged).max()))
            else:
                allowed += codec.error(1.0) * magnitude  # of directions, which were lengthened
            error = np.abs(mean - merged)
            if (error > allowed).any():
                worst = int(np.argmax(error - allowed))
                self.violations.append(
                    f"round {body.round} chunk {index}: mean off by {error[worst]:.2e}, allowed {allowed[worst]:.2e}"
                )

    def _decoded(self, body: Body, what: Contribution | None) -> np.ndarray | None:
        """What the others make of a contribution: each chunk once through the codec."""
        if what is None:
            return None
        codec, wire = get_codec(self.manifest.codec.format), self.layout.wire(body.fragment, body.roster.rank)
        found = np.zeros_like(what.x)
        for index, (own, size) in enumerate(wire.coded(codec)):
            own.decode(own.encode(what.x[wire.span(index)]), size, found[wire.span(index)])
        return found

    def is_peer(self, peer: str) -> bool:
        """Return whether a peer id is that of one of ``hosts``, and not of a server."""
        return any(host.peer_id == peer for host in self.hosts.values())

    def name_of(self, peer: str) -> str:
        """The host's name of a peer id."""
        if peer not in self._names:
            self._names = {str(host.peer_id): name for name, host in self.hosts.items()}
        return self._names[peer]

    def chain(self, head: bytes) -> list[Commit]:
        """The commits up to a head, oldest first, as far as any peer has logged them."""
        chain = []
        while head != NO_DIGEST and head in self.commits:
            chain.append(self.commits[head])
            head = self.commits[head].body.parent
        return chain[::-1]

    def best_head(self) -> Head:
        """The best head that a peer has now. The commits of ignored peers are not recorded."""
        peers = [lives[-1].peer for name, lives in self.lives.items() if lives and name not in self.ignored]
        heads = [peer.head for peer in peers if peer.replica is not None]
        best = GENESIS
        for head in heads:
            best = head if better(head, best) else best
        return best

    def check_states(self) -> None:
        """Peers that were last at the same head hold the same parameters and momentum, to the last bit."""
        found: dict[bytes, tuple[str, bytes]] = {}
        for name, lives in self.lives.items():
            replica = lives[-1].peer.replica if lives else None
            if replica is None or name in self.ignored:
                continue
            state = replica.state.params.tobytes() + replica.state.momentum.tobytes()
            other, same = found.setdefault(replica.position.head.id, (name, state))
            if state != same:
                self.violations.append(
                    f"{name} and {other} hold different states at round {replica.position.head.round}"
                )

    def check_samples(self, path: list[tuple[Swarm, Commit]] | None = None) -> None:
        """No sample twice in one fragment along the chain that ends in the best head; nor one that its peer had not
        been leased on it; leases do not overlap either.

        A contribution that is averaged in a share of its fragment hands over that share of its units, the oldest, and
        the others stand in the next one. ``path`` replaces the chain by commits of several phases, each with its swarm.
        """
        leased, averaged = Ledger(), [Ledger() for _ in range(self.layout.fragments)]
        for swarm, commit in path or [(self, commit) for commit in self.chain(self.best_head().id)]:
            body = commit.body
            used = averaged[body.fragment]
            for name, units in swarm.handed_over(commit):
                for span in units:
                    before = used.add(span, body.round)
                    if before is not None:
                        self.violations.append(
                            f"units of {span} were averaged in round {before} and, by {name}, in round {body.round}"
                        )
                    if any(owner != name for owner in leased.owners(span)):
                        self.violations.append(f"round {body.round}: {name} was not leased all units of {span}")
            for lease in body.leases:
                who = self.name_of(body.roster.members[lease.member].peer)
                if leased.add(range(lease.span.start, lease.span.start + lease.span.count), who) is not None:
                    self.violations.append(f"round {body.round}: a sample unit was leased twice")

    def handed_over(self, commit: Commit) -> list[tuple[str, tuple[range, ...]]]:
        """Whose contributions are in a commit, and the units that it takes out of each: where it averages a share of
        them, so many of the oldest, rounded as its peer does (:func:`atoll.protocol.diloco.overlap.left`)."""
        body, found = commit.body, []
        roster = self.commit_rosters[hash_of(body)].hex()
        for member, share in zip(body.roster.members, contributed(body.roster, body.chunks, self.layout), strict=True):
            what = self.contributions.get((self.name_of(member.peer), roster))
            if not share or what is None:
                continue
            share = self.spent(share)
            # Of counters that stood still the rest is rounded, of others what is taken out.
            due = min(what.count - left(what.count, share), what.count - left(what.count, share, what.count))
            found.append((self.name_of(member.peer), first(what.units, due)))
        return found

    def spent(self, share: float, *, is_slow: bool = False) -> float:
        """The share of a member's counters that a commit takes if it averages that share of the contribution."""
        return 1.0 if self.manifest.round.pace == "majority" and (share or is_slow) else share

    def brought(self, commit: Commit) -> list[tuple[str, tuple[range, ...]]]:
        """Whose contributions a commit takes whole, and the units in them."""
        body = commit.body
        roster = self.commit_rosters[hash_of(body)].hex()
        found = []
        for member, share in zip(body.roster.members, contributed(body.roster, body.chunks, self.layout), strict=True):
            what = self.contributions.get((self.name_of(member.peer), roster))
            if self.spent(share) == 1 and what is not None:
                found.append((self.name_of(member.peer), what.units))
        return found

    def share(self, body: Body) -> float:
        """The share of the model that a commit's fragment is."""
        return self.layout.fragment(body.fragment).parameters / self.layout.parameters

    def pending(self, life: Life) -> float:
        """Units that a peer has trained on and not handed over, of fragments each in its share of the model."""
        if life.island is None:
            return 0.0
        if self.layout.fragments == 1:
            return sum(map(len, life.island.pending))
        sizes = [self.layout.fragment(fragment).parameters for fragment in range(self.layout.fragments)]
        left = [life.island.count - handed for handed in life.handed]
        return sum(size * units for size, units in zip(sizes, left, strict=True)) / self.layout.parameters

    def heads(self) -> dict[str, str]:
        """Head ids of the peers that are up."""
        return {name: lives[-1].peer.head.id.hex() for name, lives in self.lives.items() if lives[-1].error is None}

    def loss(self, name: str) -> float:
        """Mean squared distance of a peer's global parameters to the target."""
        return float(np.mean((self.life(name).peer.replica.params - 1.0) ** 2))

    def named(self, event: str) -> list[tuple[float, str, dict[str, Any]]]:
        """All events of one kind: (time, peer, fields)."""
        return [(at, name, fields) for at, name, kind, fields in self.events if kind == event]

    def commit_times(self) -> list[float]:
        """When each commit was first applied by anyone."""
        return sorted(self.committed_at.values())
