"""A peer of a run: it finds other peers, trains, joins or coordinates rounds, and applies commits.

It implements docs/spec/protocol.md, A round, on any transport, store and island. Each concern has its own component,
and all share a :class:`.shared.context.Context`. A component receives the lower components that it needs, and reaches
higher ones only through callbacks. This module connects and starts them, and :mod:`.main_loop` drives them.
To follow a round to its outer step, go on to :meth:`.main_loop.MainLoop.perform_round`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.all_reduce import PROTOCOL as REDUCE
from atoll.protocol.averaging.contribution import Witnesses
from atoll.protocol.averaging.evidence import PROTOCOL as EVIDENCE
from atoll.protocol.averaging.in_flight import Flights
from atoll.protocol.averaging.island import Island, Progress
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base import waits
from atoll.protocol.base.aio import Agenda
from atoll.protocol.base.refusal_log import Events, Refusals
from atoll.protocol.base.stall_detector import StallDetector
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.membership.bandwidth import Rates
from atoll.protocol.membership.clock_skew import ClockWatch
from atoll.protocol.membership.directory import Directory
from atoll.protocol.membership.messenger import Messenger, message_limit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position
from atoll.protocol.storage.store import LOST, Store
from atoll.protocol.sync.anchor_gossip import AnchorTracker
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.sync.initial_state import InitialOffer
from atoll.protocol.sync.server import StateServer
from atoll.protocol.wire.box import with_pass
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.peer_records import HelperRecord, Record, State
from atoll.protocol.wire.transport import PeerId, Standing, Transport

from .catch_up import CatchUp
from .commits.apply_commit import CommitApplier
from .link_probes import LinkProbes
from .main_loop import MainLoop
from .message_router import MessageRouter
from .rounds.round_runner import RoundRunner
from .shared.context import Context
from .state.local_state import LocalState
from .training.island_control import IslandControl
from .trigger.coordination import Coordination
from .trigger.progress_reporter import FIRST

LINGER = 30.0
"""The seconds that a peer waits at the end of the run for the others to reach its head."""
WRITING = 4.0
"""The seconds that a peer may still spend writing to disk after it is asked to stop."""

Floats = NDArray[np.float32]


@dataclass(frozen=True, kw_only=True)
class PeerConfig:
    """The optional settings of a :class:`Peer`."""

    name: str = ""
    """The display name in the peer's record."""
    version: str = ""
    """The software version in the peer's record."""
    reachable: bool = True
    """Whether other peers can connect to this one at the start."""
    linger: float = LINGER
    """The most seconds to wait at the end of the run for others to reach the last head."""
    keep_every: float = 0.0
    """The seconds between saves of uncommitted progress, which is also saved on a clean exit. A crash then loses only
    the steps since the last save. 0 disables saving, as does a run with several fragments."""
    on_head: Callable[[Position], Awaitable[None]] | None = None
    """Awaited with the new position after every applied commit, for evaluation and export. The weights do not change
    until it returns."""
    witnesses: Witnesses | None = None
    """Makes an audit hook for each round, which is told what this peer sends and averages."""


DEFAULTS = PeerConfig()


class Peer:
    """One peer. :meth:`run` takes part until the run has taken all its outer steps or :meth:`stop` is called.

    Args:
        transport: The network and the clock.
        signer: Signs with this peer's identity and verifies signatures.
        manifest: The run's manifest.
        store: The commit log and checkpoints.
        theta0: Builds the initial weights (float32, one element per model parameter). Their digest must match the
            manifest. In a later phase, it returns the base state with its momentum.
        events: Receives the peer's events.
        island: The compute, or None for a peer that follows without training, such as an observer or an archive.
        config: Its name, its timers and its hooks.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        signer: Signer,
        manifest: Manifest,
        store: Store,
        theta0: Callable[[], Floats | GlobalState],
        events: Events,
        island: Island | None = None,
        config: PeerConfig = DEFAULTS,
    ) -> None:
        self.transport = transport
        self.signer = signer
        self.manifest = manifest
        self.layout = manifest.layout
        self.store = store
        store.start = manifest.start
        self.island = island
        self.config = config
        self._silence = manifest.round.silence
        nonce = transport.nonce() + with_pass(signer.box_pass, transport.admission.badge)
        agenda = Agenda(transport.now)
        self._wake = agenda.wake
        self._events = Refusals(events, transport.now)
        self._refuse = self._events.refuse
        self._flights = Flights(manifest, self.layout)

        def warn(message: str) -> None:
            self._events("warning", message=message)

        # The services of the lower packages
        self.messenger = Messenger(
            transport,
            lambda peer, message: self._router.receive(peer, message),
            silence=self._silence,
            admits=self._admits,
            refused=self._refuse,
            limit=message_limit(self.layout.count),
            lost=self._wake.set,
        )
        self.directory = Directory(
            transport,
            signer,
            manifest,
            record=self._record,
            refused=self._refuse,
            changed=self._wake.set,
            told=self._on_record,
            forgotten=self._forget,
        )
        self.state_server = StateServer(
            transport,
            store,
            admits=lambda peer: self._admits(peer) or peer == manifest.owner,
            busy=lambda: self._flights.busy,
            recent=lambda chunk_hash: (
                self._flights.recent(chunk_hash) or self._context.fetcher.unfinished.get(chunk_hash)
            ),
            member=self._flights.has,
            refused=self._refuse,
            warn=warn,
        )
        self.anchor_tracker = AnchorTracker(
            transport,
            signer,
            manifest,
            store,
            events=self._events,
            others=lambda: list(self.directory.known),
            changed=lambda: self._coordination.head_tracker.refresh_claims(),
            found=lambda head: self._catch_up.found_on_disk(head),
            publish=self.directory.publish_anew,
            refused=self._refuse,
        )
        self.clock = ClockWatch(
            transport, lonely=self.directory.lonely, corrected=self.directory.anew, admits=self._admits, warn=warn
        )
        self.fetcher = Fetcher(
            transport,
            manifest,
            self.layout,
            signer,
            report=self._refuse,
            progress=lambda done, total: self._context.link.note_transfer(done, total),
            anchor_tracker=self.anchor_tracker,
            joins=lambda: self._context.is_newcomer,
            holders=lambda body: self._coordination.head_tracker.holders(body),
        )
        self._context = Context(
            transport=transport,
            signer=signer,
            manifest=manifest,
            store=store,
            island=island,
            reachable=config.reachable,
            events=self._events,
            nonce=nonce,
            messenger=self.messenger,
            directory=self.directory,
            anchor_tracker=self.anchor_tracker,
            fetcher=self.fetcher,
            flights=self._flights,
            agenda=agenda,
            stall_detector=StallDetector(
                transport.now, self._on_stall, every=waits.POLL(self._silence), most=waits.STALL(self._silence)
            ),
            witnesses=config.witnesses,
        )
        self._tasks = self._context.tasks

        # The engine's components, each of which needs only those before it
        context = self._context
        island_control = IslandControl(context)
        coordination = Coordination(context, island_control)
        local = LocalState(
            context,
            coordination,
            island_control,
            theta0=theta0,
            keep_every=config.keep_every,
            in_use=self.state_server.in_use,
        )
        probes = LinkProbes(context, coordination.call_state, coordination.peer_progress, self._admits)
        applier = CommitApplier(context, coordination, local, on_new_head=self._new_head)
        runner = RoundRunner(context, coordination, island_control, applier, on_finished=probes.poke)
        catch_up = CatchUp(context, coordination, local, applier, runner, on_new_head=self._new_head)
        loop = MainLoop(context, coordination, local, applier, runner, catch_up, linger=config.linger)
        self._router = MessageRouter(context, coordination, applier.inbox, runner, loop.member, loop.coordinator)
        self._island_control = island_control
        self._coordination = coordination
        self._local = local
        self._probes = probes
        self._applier = applier
        self._runner = runner
        self._catch_up = catch_up
        self._loop = loop
        self.state_server.initial = InitialOffer(transport, local.restorer.fresh, store.reaches_start)
        self._answers_checks_first = False
        self._is_hurried = False
        self.on_new_head: Callable[[], None] = lambda: None
        """Called when the head has changed, before this peer can join another round."""
        self.on_proof: Callable[[bytes], None] = lambda proof: None
        """Called with this peer's first proof that a reducer has lied (:mod:`atoll.protocol.averaging.proofs`)."""
        self._runner.checks.on_proof = lambda proof: self.on_proof(proof)

    # --- public state

    @property
    def replica(self) -> Replica:
        return self._context.replica

    @property
    def rates(self) -> Rates:
        return self._context.rates

    @property
    def state(self) -> State:
        return self._context.state

    @property
    def head(self) -> Head:
        """The newest commit that this peer has applied."""
        return self._context.head

    @property
    def finished(self) -> bool:
        """Whether the run has taken all its outer steps at this head."""
        return self._context.finished

    @property
    def is_reachable(self) -> bool:
        """Whether this peer announces that others can connect to it."""
        return self._context.reachable

    @property
    def is_behind(self) -> bool:
        """Whether another peer claims a better head, which this peer is verifying or fetching."""
        return bool(self._coordination.head_tracker.ahead)

    @property
    def is_applying(self) -> bool:
        """Whether a commit is changing the global weights now."""
        return self._context.is_applying

    @property
    def is_in_round(self) -> bool:
        """Whether others count on this peer now, for a round in flight or one that is being formed."""
        return self._loop.is_in_round

    @property
    def standby(self) -> str:
        """Why this peer should stand by (:mod:`atoll.protocol.membership.seats`), or an empty string."""
        return self._context.standby

    @property
    def may_coordinate(self) -> bool:
        """Whether this peer is among the first candidates to coordinate the next round."""
        return self.replica is not None and self.transport.peer_id in self._coordination.election.ordered()[:FIRST]

    @property
    def fragment(self) -> int:
        """The fragment of the next round."""
        return self._context.fragment

    @property
    def contributed(self) -> int:
        """This peer's tokens that commits have averaged since the process started."""
        return self._applier.contributed

    @property
    def progress(self) -> Progress:
        """The island's progress since its last contribution to the fragment that is due next."""
        if self.island is None:
            return Progress()
        return self._island_control.accounts.progress(self.island.progress(), self._context.fragment)

    @property
    def seconds_to_round(self) -> float | None:
        """About how long the island needs for its part of the next round, or None if that is unknown."""
        return self._coordination.reporter.seconds_to_round

    @property
    def company(self) -> int:
        """The number of other peers of the run that were heard recently."""
        since = float("-inf")
        return sum(
            self.messenger.silent_for(peer, since) <= waits.ALONE(self._silence) for peer in self.directory.known
        )

    # --- lifecycle

    async def run(self) -> None:
        """Take part until the run ends or :meth:`stop` is called. Raises AtollError if the peer cannot continue."""
        spawn = self._tasks.spawn
        try:
            await self._local.restorer.load(residual=self._island_control.lossy and self._context.encoder is None)
            if self.head != self._context.genesis:
                self._loop.run_end.note_resumed()
                if not self._context.finished:
                    await self._applier.load_recent_rosters()
            self._flights.note_chain_switch(self.head)
            await self._new_head(restored=True)
            self.transport.guard(self._standing)
            await self.messenger.start()
            await self.transport.serve(REDUCE, self._runner.serve)
            if self.manifest.round.robust:
                await self.transport.serve(EVIDENCE, self._runner.checks.evidence.serve)
            await self.state_server.start()
            await self.anchor_tracker.start()
            await self.clock.start()
            await self._probes.start()
            if self.island is not None:
                await self._island_control.begin(await self._local.progress_saver.restore())
            spawn(self.directory.publish())
            spawn(self.directory.read())
            spawn(self._coordination.reporter.run())
            spawn(self.anchor_tracker.keep())
            spawn(self.clock.run())
            if self.manifest.access.has_tickets or self.manifest.audit.auditor:
                spawn(self._stop_when_refused())
            self._context.stall_detector.start()
            await asyncio.wait([spawn(self._loop.run(), name="peer")])
            if self._tasks.failure is not None:
                raise self._tasks.failure
            if not self.finished:
                self.transport.admission.check()
        finally:
            await self._leave()

    async def _stop_when_refused(self) -> None:
        await self.transport.admission.ended()
        self.stop()

    def set_reachable(self, reachable: bool) -> None:
        """Set whether others can connect to this peer. Its record and its roster entries announce this."""
        if reachable != self._context.reachable:
            self._context.reachable = reachable
            self._context.told_at = self.transport.now() + self.directory.spreads_in
            self.directory.publish_anew()

    def exclude(self, liars: Collection[str]) -> None:
        """Let these proven liars, and the nodes of their boxes, neither reduce nor coordinate any more."""
        passes = self.transport.passes
        in_their_boxes = [peer for peer in self.directory.known if self.manifest.box_of(peer, passes) in liars]
        for peer in [*liars, *in_their_boxes]:
            if peer != self.transport.peer_id:
                self._runner.checks.exclude(PeerId(peer))

    def exclude_reducers(self, peers: Collection[str]) -> None:
        """Give exactly these peers no partition when this one coordinates, because they withhold their evidence."""
        self._runner.withholders = [PeerId(peer) for peer in peers]

    async def own_evidence(self, request: bytes) -> list[bytes]:
        """Return the frames of ``evidence/1`` for a chunk that this peer has reduced, or none if they are gone."""
        return await self._runner.checks.evidence.read(request)

    def stop(self) -> None:
        """Ask the peer to leave as soon as its current step allows. Uncommitted progress is not averaged."""
        self.store.disk.hurry(WRITING)
        self._is_hurried = True
        self.leave_chain()

    async def between_rounds(self, job: Callable[[], Awaitable[None]], within: float) -> None:
        """Run ``job`` while nothing else uses the island, unless rounds keep it busy for ``within`` seconds.

        The island may give up its encoder meanwhile.
        """
        await self._loop.between_rounds(job, within)

    def never_start(self) -> None:
        """Join no round before fetching a commit, because other peers report that the chain has finished."""
        self._context.has_ended = True
        self._coordination.head_tracker.note_lost_state(LOST)
        self._coordination.head_tracker.waits_at = (
            self.store.best()
        )  # This may be a checkpoint that was only downloaded.

    def leave_chain(self) -> None:
        """Like :meth:`stop`, for a process that goes on running and so has time to save its progress."""
        self._context.stopping = True
        self._catch_up.stop()
        for flight in self._flights:
            flight.end("this peer is leaving")
        self._coordination.call_state.resolve(None)
        self._wake.set()

    def note_idle_time(self) -> None:
        """Record that the island has been idle until now, so that its few tokens are not taken for its speed."""
        self._context.rosters.note_idle_time()

    def leave_after_checks(self) -> None:
        """Like :meth:`leave_chain`, but first answer the open checks of our averages, or we would be penalised."""
        self._answers_checks_first = True
        self.leave_chain()

    async def _answer_open_checks(self) -> None:
        evidence = self._runner.checks.evidence
        while not self._is_hurried and evidence.is_needed(waits.RETRY(self._silence)):  # noqa: ASYNC110
            await asyncio.sleep(waits.QUICK_POLL(self._silence))

    async def _leave(self) -> None:
        self._context.set_state("leaving")
        self._context.stall_detector.stop()
        await self._tasks.end()  # This also ends the stream clean-up that an interrupted round leaves behind.
        await self._local.checkpoint_saver.leave()
        if self._tasks.failure is None:
            await self.directory.part()
        await self.messenger.close()
        if self.replica is not None and self._island_control.lossy and self._tasks.failure is None:
            await self._local.checkpoint_saver.save_residual()
        if self._answers_checks_first and self._tasks.failure is None:
            await self._answer_open_checks()

    # --- news of stalls, peers and heads

    def _on_stall(self, seconds: float) -> None:
        """Recover from a process stall: reset the failure timers, and report to other peers to learn their heads."""
        self._events("warning", message=f"this process was held up for {seconds:.1f} s; asking how far the run is")
        self.messenger.forgive()
        self._context.base_since = self.transport.now()
        self._coordination.trigger.note_stall()
        self._coordination.reporter.report_after_stall()

    def _on_record(self, peer: PeerId, record: Record) -> None:
        """Handle a new record of a peer."""
        self._coordination.head_tracker.note_record(peer, record)
        self._coordination.reporter.contact_if_it_cannot(peer, record)

    async def _new_head(self, *, restored: bool = False) -> None:
        """Reset everything that belonged to the previous head. ``restored`` marks this process's first head."""
        context = self._context
        context.new_head()
        self._coordination.trigger.next_slot()
        self._coordination.election.new_head()
        self._loop.member.new_head()
        self._runner.new_head()
        self._local.progress_saver.new_head()
        self._coordination.head_tracker.refresh_claims()
        self._coordination.reporter.soon.set()
        self._island_control.accounts.inner_steps = self.manifest.inner_steps(context.replica.rank)
        self._flights.new_head(context.head)
        self._coordination.head_tracker.new_head()
        self._applier.inbox.new_head()
        head = context.head
        digest = context.replica.start_digest(self.transport)
        digest.add_done_callback(lambda task: self._log_digest(head, task, restored=restored))
        for flight in self._flights:
            flight.round.note_new_head()
        self._loop.member.retry_deferred()
        self._wake.set()
        self.on_new_head()
        if self.config.on_head is not None:
            await self.config.on_head(context.replica.position)

    def _log_digest(self, head: Head, task: asyncio.Task[bytes], *, restored: bool) -> None:
        if task.cancelled() or task.exception() is not None:
            return
        fields = {"restored": True} if restored else {}
        digest = task.result().hex()
        self._events(
            "digest", round=head.round, outer_step=head.outer_step, commit=head.id.hex(), digest=digest, **fields
        )

    def _forget(self, peer: PeerId) -> None:
        """Drop all state about a peer that has been gone for a long time."""
        self._coordination.forget(peer)
        self._runner.forget(peer)
        self._loop.member.forget(peer)
        self._applier.inbox.forget(peer)
        self.anchor_tracker.forget(peer)
        self.messenger.forget(peer)

    # --- callbacks for the directory and the transport

    def _record(self, expires: float) -> Record:
        progress = self.island.progress() if self.island is not None else Progress()
        helping = self._runner.helping
        record_type = HelperRecord if helping.is_willing else Record
        return record_type(
            run=self.manifest.run_id,
            peer=self.transport.peer_id,
            issued=self.transport.wall(),
            expires=expires,
            addresses=tuple(self.transport.addresses()),
            state=self.state,
            head=self.head,
            step_time=progress.step_time,
            tokens=self.contributed,
            upload=self._context.stated_upload(self._context.me),
            download=helping.stated_rate or self.rates.download,
            version=self.config.version,
            reachable=self._context.reachable,
            name=self.config.name,
            anchor=self.anchor_tracker.anchors.signed,
            anchored=self.anchor_tracker.holds(self.head.id),
        )

    def _admits(self, peer: PeerId) -> bool:
        """Return whether a peer may take part. A valid roster vouches for a node whose record we have not yet read."""
        return self.manifest.admits(peer, self.transport.passes) or self._is_member(peer)

    def _is_member(self, peer: PeerId) -> bool:
        return self._flights.has(peer) or self._applier.recent_commits.has(peer)

    def _standing(self, peer: PeerId) -> Standing:
        if not self._admits(peer):
            return Standing.STRANGER
        # Members of the last round keep their priority between rounds, or throwaway identities could take every stream
        # slot.
        if self._is_member(peer):
            return Standing.MEMBER
        return Standing.KNOWN if peer in self.directory.known else Standing.UNKNOWN
