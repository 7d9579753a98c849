"""A peer of a run: it finds other peers, trains, joins or coordinates rounds, and applies commits.

It implements docs/spec/protocol.md, A round, on any transport, store and island. A single task, :meth:`Peer._main`,
makes all decisions about the peer's state, one at a time. Message handlers only record information and wake that task.
Each concern has its own component, and all share a :class:`.context.Context`. A component receives the lower components
that it needs, and reaches higher ones only through callbacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.all_reduce import PROTOCOL as REDUCE
from atoll.protocol.averaging.contribution import Witnesses
from atoll.protocol.averaging.evidence import PROTOCOL as EVIDENCE
from atoll.protocol.averaging.in_flight import Flights
from atoll.protocol.averaging.island import Island, Progress
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base import waits
from atoll.protocol.base.aio import Agenda, Tasks
from atoll.protocol.base.refusal_log import Events, Refusals
from atoll.protocol.base.stall_detector import HoldUps
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.membership.bandwidth import Rates
from atoll.protocol.membership.bandwidth_probe import Prober
from atoll.protocol.membership.clock_skew import ClockWatch
from atoll.protocol.membership.directory import Directory
from atoll.protocol.membership.messenger import Messenger, message_limit
from atoll.protocol.rules.commits import Position
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.store import LOST, Store
from atoll.protocol.sync.anchor_gossip import Guide
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.sync.initial_state import InitialOffer
from atoll.protocol.sync.server import Donor
from atoll.protocol.wire.box import with_pass
from atoll.protocol.wire.control_messages import (
    Assist,
    Ballot,
    Busy,
    Call,
    Committed,
    Control,
    Doubt,
    Enter,
    Heard,
    Ping,
    Reassign,
    Receipt,
    Refuse,
    Relayed,
    Release,
    Report,
    Sealed,
    Voided,
)
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.peer_records import HelperRecord, Record, State
from atoll.protocol.wire.transport import PeerId, Standing, Transport

from .apply_commit import CommitApplier
from .call_state import CallState
from .catch_up import CatchUp
from .commit_inbox import CommitInbox
from .context import Context
from .coordinator import Coordinator
from .head_tracker import HeadTracker
from .island_control import IslandControl
from .island_update import IslandUpdate
from .leader_election import LeaderElection
from .member import RoundMember
from .peer_progress import PeerProgress
from .progress_reporter import FIRST, ProgressReporter
from .recent_commits import RecentCommits
from .restore_state import StateRestorer
from .round_runner import RoundRunner
from .round_trigger import RoundTrigger
from .save_checkpoint import CheckpointSaver
from .save_progress import ProgressSaver

LINGER = 30.0
"""The seconds that a peer waits at the end of the run for the others to reach its head."""
WRITING = 4.0
"""The seconds that a peer may still spend writing to disk after it is asked to stop."""

Floats = NDArray[np.float32]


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
        name: The display name in this peer's record.
        version: The software version in this peer's record.
        reachable: Whether other peers can connect to this one.
        linger: The most seconds to wait at the end of the run for others to reach the last head.
        keep_every: The seconds between saves of uncommitted progress, which is also saved on a clean exit. A crash then
            loses only the steps since the last save. 0 disables saving, as does a run with several fragments.
        on_head: Awaited with the new position after every applied commit, for evaluation and export. The weights do not
            change until it returns.
        witnesses: Makes an audit hook for each round, which is told what this peer sends and averages.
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
        name: str = "",
        version: str = "",
        reachable: bool = True,
        linger: float = LINGER,
        keep_every: float = 0.0,
        on_head: Callable[[Position], Awaitable[None]] | None = None,
        witnesses: Witnesses | None = None,
    ) -> None:
        self.transport = transport
        self.signer = signer
        self.manifest = manifest
        self.layout = manifest.layout
        self.store = store
        store.start = manifest.start
        self.island = island
        self.name = name
        self.version = version
        self._linger = linger
        self._on_head = on_head
        self._silence = manifest.round.silence
        self._transfer_told = float("-inf")
        self._resumed_at = float("-inf")
        """The time at which this process resumed from a stored state."""
        nonce = transport.nonce() + with_pass(signer.box_pass, transport.admission.seat)
        agenda = Agenda(transport.now)
        self._wake = agenda.wake
        self._events = Refusals(events, transport.now)
        self._refuse = self._events.refuse
        self._flights = Flights(manifest, self.layout)
        rates = Rates(transport.now(), transport.caps)

        def warn(message: str) -> None:
            self._events("warning", message=message)

        self.messenger = Messenger(
            transport, self._receive, silence=self._silence, admits=self._admits, refused=self._refuse,
            limit=message_limit(self.layout.count), lost=self._wake.set,
        )  # fmt: skip
        self.directory = Directory(
            transport, signer, manifest, record=self._record, refused=self._refuse, changed=self._wake.set,
            told=self._told, forgotten=self._forget,
        )  # fmt: skip
        self.donor = Donor(
            transport, store, admits=lambda peer: self._admits(peer) or peer == manifest.owner,
            busy=lambda: self._flights.busy, recent=self._flights.recent, member=self._flights.has,
            refused=self._refuse, warn=warn,
        )  # fmt: skip
        self.guide = Guide(
            transport, signer, manifest, store, events=self._events, others=lambda: list(self.directory.known),
            changed=lambda: self._head_tracker.look_again(), found=lambda head: self._catch_up.found_on_disk(head),
            publish=self.directory.publish_anew, refused=self._refuse,
        )  # fmt: skip
        self.clock = ClockWatch(
            transport, lonely=self.directory.lonely, corrected=self.directory.anew, admits=self._admits, warn=warn
        )
        self.fetcher = Fetcher(
            transport,
            manifest,
            self.layout,
            signer,
            report=self._refuse,
            progress=self._transferred,
            guide=self.guide,
            joins=lambda: self.head == self._context.genesis,
        )
        self._prober = Prober(
            transport, rates, room=self._room, partners=self._partners,
            known=lambda peer: self._admits(peer) and peer in self.directory.known, refused=self._refuse,
            events=self._events,
        )  # fmt: skip
        self._hold_ups = HoldUps(
            transport.now, self._held_up, every=waits.POLL(self._silence), most=waits.STALL(self._silence)
        )  # fmt: skip
        self._tasks = Tasks()
        self._is_at_chore = False
        self._chore: Callable[[], Awaitable[None]] | None = None
        self._context = core = Context(
            transport=transport, signer=signer, manifest=manifest, layout=self.layout,
            codec=get_codec(manifest.codec.format), store=store, island=island, reachable=reachable,
            events=self._events, nonce=nonce, messenger=self.messenger, directory=self.directory, guide=self.guide,
            fetcher=self.fetcher,
            flights=self._flights, rates=rates, tasks=self._tasks, agenda=agenda, witnesses=witnesses,
        )  # fmt: skip
        self._agenda = agenda
        self._head_tracker = heads = HeadTracker(core)
        self._election = succession = LeaderElection(core, heads)
        self._island_control = training = IslandControl(core)
        self._peer_progress = reports = PeerProgress(core, training)
        self._trigger = timing = RoundTrigger(core, heads, succession, reports, training)
        self._reporter = reporting = ProgressReporter(core, heads, reports, succession, timing)
        self._progress_saver = keeping = ProgressSaver(core, training, timing, every=keep_every)
        self._call_state = engagement = CallState(core, succession)
        self._inbox = incoming = CommitInbox(core, heads, engagement)
        self._restorer = restoring = StateRestorer(core, heads, theta0)
        self.donor.initial = InitialOffer(transport, restoring.fresh, store.reaches_start)
        self._recent_commits = ends = RecentCommits(core)
        handing = IslandUpdate(core, training)
        self._checkpoint_saver = saving = CheckpointSaver(core, handing, in_use=self.donor.in_use)
        self._applier = applying = CommitApplier(
            core, training, handing, saving, keeping, succession, timing, incoming, restoring, ends,
            arrived=self._new_head,
        )  # fmt: skip
        self._runner = rounds = RoundRunner(
            core, training, heads, succession, reports, timing, reporting, engagement, incoming, applying, ends,
            landed=self._prober.poke,
        )  # fmt: skip
        self.on_proof: Callable[[bytes], None] = lambda proof: None
        """Called with this peer's first proof that a reducer has lied (:mod:`atoll.protocol.averaging.proofs`)."""
        rounds.checks.on_proof = lambda proof: self.on_proof(proof)
        self._member = RoundMember(core, heads, succession, timing, training, engagement, rounds)
        self._catch_up = CatchUp(
            core, heads, timing, training, handing, keeping, incoming, restoring, saving, applying, ends, rounds,
            arrived=self._new_head,
        )  # fmt: skip
        self._coordinator = Coordinator(
            core, heads, succession, reports, timing, training, engagement, incoming, rounds, self._catch_up
        )  # fmt: skip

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
    def is_in_round(self) -> bool:
        """Whether others count on this peer now, for a round in flight or one that is being formed."""
        return bool(self._flights) or self._call_state.whose is not None

    @property
    def standby(self) -> str:
        """Why this peer should stand by (:mod:`atoll.protocol.membership.seats`), or an empty string."""
        return self._context.standby

    @property
    def may_coordinate(self) -> bool:
        """Whether this peer is among the first candidates to coordinate the next round."""
        return self.replica is not None and self.transport.peer_id in self._election.ordered()[:FIRST]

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
    def company(self) -> int:
        """The number of other peers of the run that were heard recently."""
        since = float("-inf")
        return sum(
            self.messenger.silent_for(peer, since) <= waits.COMPANY(self._silence) for peer in self.directory.known
        )

    # --- lifecycle

    async def run(self) -> None:
        """Take part until the run ends or :meth:`stop` is called. Raises AtollError if the peer cannot continue."""
        spawn = self._tasks.spawn
        try:
            await self._restorer.load(residual=self._island_control.lossy and self._context.encoder is None)
            if self.head != self._context.genesis:
                self._resumed_at = self.transport.now()
                if not self._context.finished:
                    await self._applier.recall()
            self._flights.leave(self.head)
            await self._new_head(restored=True)
            self.transport.guard(self._standing)
            await self.messenger.start()
            await self.transport.serve(REDUCE, self._runner.serve)
            if self.manifest.round.is_checked:
                await self.transport.serve(EVIDENCE, self._runner.checks.evidence.serve)
            await self.donor.start()
            await self.guide.anchors.start()
            await self.clock.start()
            await self._prober.start()
            if self.island is not None:
                spawn(self._prober.run())
                await self._island_control.begin(await self._progress_saver.restore())
            tasks = self.directory.publish(), self.directory.read(), self._reporter.run()
            for work in (*tasks, self.guide.keep(), self.clock.run()):
                spawn(work)
            if self.manifest.access.admit == "ticket":
                spawn(self._stop_when_refused())
            self._hold_ups.start()
            await asyncio.wait([spawn(self._main(), name="peer")])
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
        box_of, passes = self.manifest.box_of, self.transport.passes
        for peer in [*liars, *(peer for peer in self.directory.known if box_of(peer, passes) in liars)]:
            if peer != self.transport.peer_id:
                self._runner.checks.exclude(PeerId(peer))

    def stop(self) -> None:
        """Ask the peer to leave as soon as its current step allows. Uncommitted progress is not averaged."""
        self.store.disk.hurry(WRITING)
        self.leave_chain()

    async def between_rounds(self, chore: Callable[[], Awaitable[None]], within: float) -> None:
        """Run ``chore`` while nothing else uses the island, unless rounds keep it busy for ``within`` seconds.

        The island may give up its encoder meanwhile.
        """
        self._chore, until = chore, self.transport.now() + within
        self._wake.set()
        while self._chore is not None and (self._is_at_chore or self.transport.now() < until):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        self._chore = None

    def never_start(self) -> None:
        """Join no round until some commit of the chain has been fetched, because it has finished elsewhere."""
        self._context.has_ended = True
        self._head_tracker.owe(LOST)

    def leave_chain(self) -> None:
        """Like :meth:`stop`, for a process that goes on running and so has time to save its progress."""
        self._context.stopping = True
        self._catch_up.stop()
        for flight in self._flights:
            flight.end("this peer is leaving")
        self._call_state.resolve(None)
        self._wake.set()

    async def _leave(self) -> None:
        self._context.set_state("leaving")
        self._hold_ups.stop()
        await self._tasks.end()  # This also ends the stream clean-up that an interrupted round leaves behind.
        await self._checkpoint_saver.leave()
        if self._tasks.failure is None:
            await self.directory.part()
        await self.messenger.close()
        if self.replica is not None and self._island_control.lossy and self._tasks.failure is None:
            await self._checkpoint_saver.save_residual()

    async def _main(self) -> None:
        core, heads = self._context, self._head_tracker
        if self.island is None:
            core.set_state("observing")
        else:  # A new peer gets its first samples from a commit.
            core.set_state("training" if self.island.progress().leased else "waiting")
        finished_at: float | None = None
        while not core.stopping:
            if self._hold_ups.just_ended():
                # Let the stall be handled first, or the others' silence would be taken for their death.
                await asyncio.sleep(0)
                continue
            # Messages wake this task, and timed conditions register their deadlines on the agenda. Anything else, such
            # as the state in a peer's record, can safely be noticed late.
            self._agenda.begin(self._silence)
            if self._flights:
                if lost := self._flights.lost(core.head, self._agenda.reached):
                    await self._runner.ground("another roster committed in its place", lost)
                    continue
                if (flight := self._flights.landing(core.head)) is not None:
                    await self._runner.land(flight)
                    continue
            if self._chore is not None and not (self.is_in_round or self._flights.limbo):
                self._is_at_chore = True
                await self._chore()
                self._chore, self._is_at_chore = None, False
                if self._island_control.lossy and core.encoder is None and core.replica.residual is None:
                    core.replica.residual = self.store.vectors.zeros(self.layout.parameters, "residual")
            if (following := self._inbox.to_follow()) is not None:
                await self._applier.follow(*following)
                continue
            if heads.plan is not None:
                await self._catch_up.catch_up(heads.plan)
                continue
            if heads.looking is None and heads.must_catch_up():
                self._catch_up.look()
            if core.finished:
                now = self.transport.now()
                finished_at = finished_at or now
                self._agenda.look_at = now + waits.CLOSE_POLL(self._silence)
                core.set_state("finished")
                if self._linger < float("inf") and (self._everyone_knows() or now - finished_at > self._linger):
                    return
            elif self.island is not None and not heads.owes() and not core.lacks:
                if (invitation := self._call_state.take_invitation()) is not None:
                    await self._member.take_part(invitation)
                    continue
                rested = self._agenda.reached(self._trigger.rests_until)
                if rested and (due := self._trigger.due()) is not None:
                    await self._coordinator.call(due)
                    continue
                if self._agenda.reached(self._progress_saver.at):
                    await self._progress_saver.keep()
                    continue
            await self._agenda.wait()
        await self._runner.ground("this peer is leaving")
        if self._progress_saver.every and self.island is not None and not core.finished:
            if self._progress_saver.saving is not None:
                # The save in progress has fewer steps, so a new one follows it.
                await asyncio.wait([self._progress_saver.saving])
            await self._progress_saver.keep()
            if self._progress_saver.saving is not None:
                await asyncio.wait([self._progress_saver.saving])

    def _everyone_knows(self) -> bool:
        """Return whether every recently heard peer has reached our head.

        A peer that was cut off from the last round is awaited too, because once everyone has left, nobody can tell it
        that the run is over.
        """
        since, messenger = self.transport.now() - self._linger, self.messenger
        if self._resumed_at > since:
            return False  # We do not know which peers the previous process heard, and they may be restarting too.
        live = [
            peer for peer, known in self.directory.known.items()
            if (messenger.heard(peer) >= since or messenger.silent_for(peer, float("-inf")) <= self._silence)
            and (known.record is None or known.record.state != "leaving")
        ]  # fmt: skip
        waited = self.transport.now() - self._context.base_since
        return waited > waits.REPEAT(self._silence) and all(
            self._head_tracker.claimed.get(peer) == self.head for peer in live
        )

    def _held_up(self, seconds: float) -> None:
        """Recover from a process stall: reset the failure timers, and report to other peers to learn their heads."""
        self._events("warning", message=f"this process was held up for {seconds:.1f} s; asking for the current head")
        self.messenger.forgive()
        self._context.base_since = self.transport.now()
        self._trigger.held_up()
        if self.island is not None:
            peers = self._election.contacts(FIRST + 1) if self._context.is_crowded else self.directory.known
            self.messenger.post_all(peers, self._peer_progress.own())

    # --- incoming records and messages

    def _told(self, peer: PeerId, record: Record) -> None:
        """Handle a new record of a peer."""
        self._head_tracker.told(peer, record)
        trains = self.island is not None and not self._context.lacks
        if record.reachable and not self._context.reachable and trains and self.messenger.failing(peer):
            # The peer is alive but cannot connect to us. Contact it, because after its restart we may be the only one
            # with the run's state.
            self.messenger.post(peer, self._peer_progress.own())

    def _receive(self, peer: PeerId, message: Control) -> None:
        self.directory.heard(peer)
        if peer not in self.directory.known and not self._flights.has(peer):
            return  # The directory is full, so nothing is stored about this peer.
        self._head_tracker.spoke(peer)
        match message:
            case Report():
                self._peer_progress.hear(peer, message)
                self._head_tracker.learn(peer, message.head)
                self._context.hear_round(message)
                self.messenger.post(peer, Heard(self._context.head, self._context.last_round))
                self._trigger.note_readiness(message)
            case Heard():
                self._head_tracker.learn(peer, message.head)
                self._context.hear_round(message)
            case Call() if self._runner.helping.is_offered:
                self._runner.helping.called(peer, message)
            case Assist():
                self._coordinator.assisted(peer, message)
            case Relayed() if peer in self.directory.known:
                self.directory.known[peer].relayed_share = message.share
            case Call():
                self._member.called(peer, message)
            case Enter() | Busy() | Refuse():
                if isinstance(message, Refuse):
                    self._call_state.taken_back(peer, message.call)
                self._coordinator.answered(peer, message)
            case Release():
                self._call_state.release(peer, message.call)
            case Sealed():
                self._runner.offer_seal(peer, message)
            case Ping() | Receipt() | Reassign() | Doubt() | Ballot() | Voided():
                self._runner.receive(peer, message)
            case Committed():
                self._runner.helping.committed(message.commit)
                self._inbox.offer(peer, message.commit)

    async def _new_head(self, *, restored: bool = False) -> None:
        """Reset everything that belonged to the previous head. ``restored`` marks the head that this process starts
        at."""
        core = self._context
        core.new_head()
        self._trigger.next_place()
        self._election.new_head()
        self._member.new_head()
        self._runner.new_head()
        self._progress_saver.new_head()
        self._head_tracker.look_again()
        self._reporter.soon.set()
        self._island_control.accounts.inner_steps = self.manifest.inner_steps(core.replica.rank)
        self._flights.new_head(core.head)
        self._head_tracker.new_head()
        self._inbox.new_head()
        digest, head = core.replica.start_digest(self.transport), core.head
        digest.add_done_callback(lambda task: self._log_digest(head, task, **({"restored": True} if restored else {})))
        for flight in self._flights:
            flight.round.news()
        self._member.unpark()
        self._wake.set()
        if self._on_head is not None:
            await self._on_head(core.replica.position)

    def _log_digest(self, head: Head, task: asyncio.Task[bytes], **more: bool) -> None:
        if not task.cancelled() and task.exception() is None:
            self._events(
                "digest", round=head.round, outer_step=head.outer_step, commit=head.id.hex(),
                digest=task.result().hex(), **more,
            )  # fmt: skip

    def _forget(self, peer: PeerId) -> None:
        """Drop all state about a peer that has been gone for a long time."""
        parts = (
            self._head_tracker,
            self._election,
            self._peer_progress,
            self._trigger,
            self._runner,
            self._member,
            self._inbox,
        )
        for part in (*parts, self.guide, self.messenger):
            part.forget(peer)

    def _transferred(self, done: int, total: int) -> None:
        now = self.transport.now()
        self.rates.transferred(done, total, now)
        self._context.link.fetching(done, total)
        if total > 1 << 20 and (now - self._transfer_told > 1.0 or done >= total):
            self._transfer_told = now
            self._events("transfer", done=done, total=total)

    # --- callbacks for the directory, the transport and the bandwidth probe

    def _record(self, expires: float) -> Record:
        progress = self.island.progress() if self.island is not None else Progress()
        return (HelperRecord if self._runner.helping.is_offered else Record)(
            run=self.manifest.run_id, peer=self.transport.peer_id, issued=self.transport.wall(), expires=expires,
            addresses=tuple(self.transport.addresses()), state=self.state, head=self.head,
            step_time=progress.step_time, tokens=self.contributed,
            upload=self.transport.caps.relay or self.rates.upload, download=self.rates.download,
            version=self.version, reachable=self._context.reachable, name=self.name, anchor=self.guide.anchors.sealed,
            anchored=self.guide.holds(self.head.id),
        )  # fmt: skip

    def _admits(self, peer: PeerId) -> bool:
        """Return whether a peer may take part. A valid roster vouches for a node whose record we have not yet read."""
        return self.manifest.admits(peer, self.transport.passes) or self._is_member(peer)

    def _is_member(self, peer: PeerId) -> bool:
        return self._flights.has(peer) or self._recent_commits.has(peer)

    def _standing(self, peer: PeerId) -> Standing:
        if not self._admits(peer):
            return Standing.STRANGER
        # Members of the last round keep their priority between rounds, or throwaway identities could take every stream
        # slot.
        if self._is_member(peer):
            return Standing.MEMBER
        return Standing.KNOWN if peer in self.directory.known else Standing.UNKNOWN

    def _room(self) -> float:
        """Return the seconds for which no round is expected to need this peer's link, or 0 if one may need it now."""
        engaged = self._call_state.whose is not None or self._call_state.invitation is not None
        if engaged or self.finished or self._flights.busy:
            return 0.0
        if self.state not in ("training", "waiting", "observing"):
            return 0.0
        return self._peer_progress.own().eta if self.island is not None else float("inf")

    def _partners(self) -> list[PeerId]:
        """Return peers for a bandwidth probe in random order, with reachable and recently heard peers first."""
        peers = [peer for peer in self.directory.known if not self.messenger.failing(peer)]
        self.transport.random.shuffle(peers)

        def doubtful(peer: PeerId) -> tuple[bool, bool]:
            record = self.directory.known[peer].record
            silent = self.messenger.silent_for(peer, float("-inf")) > waits.LONG_GONE(self._silence)
            return record is not None and not record.reachable, silent

        return sorted(peers, key=doubtful)
