"""Keeps collecting a run's state for a monitor: decides whom to ask when, and passes on what is new."""

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.errors import PeerMisbehaved, StreamClosed, TransportError
from atoll.protocol.chains.census import COMPUTING, LOADING, Census
from atoll.protocol.membership.backoff import Backoff
from atoll.protocol.membership.directory import MAX_KNOWN, READ_SHARE
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.watch import messages
from atoll.protocol.watch.feed import Feed
from atoll.protocol.watch.messages import (
    Commits,
    GetReport,
    Loss,
    Status,
    public_reason,
)
from atoll.protocol.watch.named_metrics import is_metric_name
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS, better
from atoll.protocol.wire.peer_records import Record, is_helper
from atoll.protocol.wire.transport import PeerId, Transport

from .collector import ask_commits, ask_report, follow_chains, peer_row, read_phase
from .follower import Follower
from .phase_rows import announcement_row, phase_row
from .updates import CommitRow, FailureRow, LossRow, MetricRow, PeerRow, PhaseRow, Update

EVERY = 1.5
"""Seconds between two polls."""
ASKED = 16
"""The most requests in flight. In a larger run, peers are asked in turn."""
BACKOFF = (3.0, 30.0)
"""Minimum and maximum seconds before a peer that did not answer is asked again."""
STATUS_LASTS = 15.0
"""Seconds for which a status counts as current, in addition to the time that asking all peers takes."""
CENSUS_EVERY = 4.0
"""Seconds between two reads of the peer records. Large runs are read less often."""
MAX_HELD = 1024
"""The most pages of commits that wait for the other chains."""


@dataclass
class _Polled:
    asked: float = -math.inf
    answered: float = -math.inf
    status: Status | None = None
    chain: int = 0
    """The chain that its status and commits are about."""
    is_observer: bool = False
    request: GetReport = GetReport()  # noqa: RUF009 - It is frozen.
    """Asks for what is new since the last status with details."""
    silent_since: float = math.inf
    """The Unix time since which it cannot be reached, if it has answered before."""


class Poller:
    """Polls the peers of a run, and presents its chains as one model.

    The commits of the first chain, whose tokens are the run's, are passed on once all chains have taken their step.

    Args:
        transport: The run's transport.
        signer: Verifies records and commits.
        manifest: The run's manifest.
        feed: This peer's own feed, or None for a bootstrap peer.
        phases: The run's transitions, which the caller keeps up to date. The poller follows the newest phase.
    """

    def __init__(
        self,
        transport: Transport,
        signer: Signer,
        manifest: Manifest,
        feed: Feed | None = None,
        phases: PhaseLog | None = None,
    ) -> None:
        self._transport = transport
        self._signer = signer
        self._feed = feed
        self._polled: dict[PeerId, _Polled] = {}
        self._asking: dict[PeerId, asyncio.Task[None]] = {}
        self._backoff = Backoff(transport.now, *BACKOFF)
        self._records: dict[PeerId, tuple[int, Record]] = {}
        """Each peer's record and its chain. That is the first one for a peer that follows all chains."""
        self._update = Update()
        self._log = phases
        self._phase_rows: list[PhaseRow] = []
        self._has_moved = Wakeup()
        self._phase = Phase.first_of(manifest)
        self.follow(self._phase)
        self._enter_newest()

    @property
    def manifest(self) -> Manifest:
        """The manifest of the chains that are followed."""
        return self._manifest

    def _enter_newest(self) -> None:
        if self._log is not None and self._log.newest is not self._phase:
            self._phase, known = self._log.newest, {row.id: row for row in self._phase_rows}
            self._phase_rows = [known.get(phase.id.hex()) or phase_row(phase) for phase in self._phase.line[1:]]
            if self._phase.manifest.run_id != self._manifest.run_id:
                self.follow(self._phase)
            self._has_moved.pulse()

    def follow(self, phase: Phase) -> None:
        """Replace the chains with as many of another phase. This may be called while :meth:`run` is running."""
        self._phase = phase
        manifest = phase.manifest
        self._manifest: Manifest = manifest
        self._followers = follow_chains(self._transport, self._signer, manifest)
        self._census = Census(manifest, [()] * len(self._followers), self._transport.wall())
        self._held: deque[list[CommitRow]] = deque(maxlen=MAX_HELD)

    async def run(self, on_update: Callable[[Update], None]) -> None:
        """Poll until cancelled, and pass each update to ``on_update``."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_reading())
            group.create_task(self._keep_syncing())
            while True:
                for peer in self._due():
                    self._asking[peer] = group.create_task(self._poll(peer))
                    self._asking[peer].add_done_callback(self._on_polled)
                await asyncio.sleep(EVERY / 3)  # Most responses arrive in this time.
                on_update(self._take())
                self._enter_newest()  # Each update holds the rows of one phase.
                await asyncio.sleep(2 * EVERY / 3)

    def _on_polled(self, task: asyncio.Task[None]) -> None:
        self._asking = {peer: other for peer, other in self._asking.items() if other is not task}

    async def last_update(self, seconds: float) -> Update:
        """Poll once more for at most ``seconds``, after :meth:`run` has been cancelled."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await asyncio.gather(self._read(), *(self._poll(peer, is_last=True) for peer in self._due()))
        update = self._take()
        if self._log is not None and self._log.newest.manifest is self._manifest:
            self._enter_newest()  # The page's history has to record a stop, after which this peer exits.
            update.phases = self._phase_rows
        return update

    async def _keep_reading(self) -> None:
        while True:
            await self._read()
            await self._has_moved.wait(max(CENSUS_EVERY, READ_SHARE * len(self._records) / len(self._followers)))

    async def _read(self) -> None:
        transport, manifest, phase = self._transport, self._manifest, self._phase
        others, _, census = await read_phase(transport, self._signer, phase)
        if census is None and phase.state == "running":
            admitted = [record for record in others if manifest.admits(record.peer, transport.passes)]
            census = Census(manifest, [admitted], transport.wall())
        elif census is None:
            census = Census(manifest, [()] * len(self._followers), transport.wall())
        if manifest is self._manifest:
            found = [(0, record) for record in others] + [(n, one) for n in census.stages for one in census.records[n]]
            found.sort(key=lambda pair: (pair[1].state != "leaving", -pair[0]))  # A peer's last entry counts.
            self._census, self._records = census, {PeerId(record.peer): (chain, record) for chain, record in found}

    async def _keep_syncing(self) -> None:
        """Fetch with ``sync/1`` the commits that ``watch/1`` has not delivered, as when only an archive has them."""
        while True:
            earlier, own = self._census, self._transport.peer_id
            await asyncio.sleep(CENSUS_EVERY)  # Only watch/1 tells when a commit was made, so it gets a head start.
            for chain, follower in enumerate(self._followers):
                if any(better(record.head, follower.tip) for record in earlier.records[chain]):
                    ahead = [r for r in self._census.records[chain] if better(r.head, follower.tip) and r.peer != own]
                    self._transport.random.shuffle(ahead)  # False claims must not keep the others from being asked.
                    self._add(follower, await follower.sync(ahead, 2 * messages.TIMEOUT, messages.MAX_COMMITS))

    def _add(self, follower: Follower, rows: list[CommitRow]) -> None:
        if rows and follower is self._followers[0]:
            self._held.append(rows)
        elif rows and follower in self._followers:
            self._update.stages.append((self._followers.index(follower), rows))

    def _due(self) -> list[PeerId]:
        """Update the set of polled peers, and return those to ask now."""
        own, admits = self._transport.peer_id, self._transport.admission.admits
        # Peers that answer, members of the last round and contacts are polled even while their records are missing.
        found = {peer: polled.chain for peer, polled in self._polled.items() if self._current(polled)}
        if len(self._followers) == 1:  # Otherwise it is unknown which chain a contact reports on.
            found |= dict.fromkeys(self._transport.contacts()[:ASKED], 0)
        for chain, follower in enumerate(self._followers):
            found |= {PeerId(peer): chain for peer in (follower.commits[-1].members if follower.commits else ())}
        found |= {peer: chain for peer, (chain, _) in self._records.items() if admits(peer)}
        # Removed members may go on with a fork of their own.
        others = [peer for peer in found if peer != own and peer not in self._transport.admission.dismissed]
        admitted = [peer for peer in others if self._manifest.admits(peer, self._transport.passes)]
        peers = {peer: found[peer] for peer in admitted[:MAX_KNOWN]}
        if self._feed is not None:
            peers[own] = self._feed.chain
        for peer in self._polled.keys() - peers.keys():
            self._backoff.discard(peer)
        self._polled = {peer: self._polled.get(peer) or _Polled() for peer in peers}
        for peer, chain in peers.items():
            self._polled[peer].chain = 0 if self._polled[peer].is_observer else chain

        def is_due(peer: PeerId) -> bool:
            is_bootstrap = peer in self._records and self._records[peer][1].state == "serving"
            return not is_bootstrap and peer not in self._asking and peer not in self._backoff

        def turn(peer: PeerId) -> tuple[bool, float]:
            polled = self._polled[peer]
            # Observers are the only source of the validation loss, so they are asked more often.
            head_start = EVERY * len(peers) / (2 * ASKED) if polled.is_observer else 0.0
            return peer != own, polled.asked - head_start

        return sorted(filter(is_due, peers), key=turn)[: max(ASKED - len(self._asking), 0)]

    async def _poll(self, peer: PeerId, *, is_last: bool = False) -> None:
        polled = self._polled.setdefault(peer, _Polled())
        polled.asked = self._transport.now()
        try:
            status = await self._status_of(peer, polled)
            if status.state == "observing":
                polled.is_observer, polled.chain = True, 0
            if status.phase != self._manifest.phase:
                status = replace(status, head=GENESIS, notes=[], session=b"")  # They belong to another chain.
            else:
                self._take_notes(peer, status, polled.chain)
            if status.details is not None:
                polled.request = GetReport(status.session, status.count)
                status = replace(status, details=replace(status.details, metrics=[]))
            follower = self._followers[polled.chain]
            # Only members know how long a round took, so they get one poll's time to deliver a commit first.
            is_new = polled.status is None or not better(polled.status.head, follower.tip)
            polled.status, polled.answered = replace(status, notes=[]), self._transport.now()
            polled.silent_since = math.inf
            if status.state != "observing" or not is_new or is_last:
                self._add(follower, await follower.watch(status.head, partial(self._page, peer)))
        except (TransportError, TimeoutError) as error:
            has_stopped_answering = -math.inf < polled.answered < polled.asked
            # A peer that is too busy for monitors closes the stream, and so is still there.
            is_there = isinstance(error, StreamClosed | PeerMisbehaved)
            if has_stopped_answering and not is_there:
                polled.silent_since = min(polled.silent_since, self._transport.wall())
            if peer != self._transport.peer_id:
                self._backoff.add(peer)
        else:
            self._backoff.discard(peer)

    async def _status_of(self, peer: PeerId, polled: _Polled) -> Status:
        if self._feed is not None and peer == self._transport.peer_id:
            return self._feed.status(polled.request)
        return await ask_report(self._transport, peer, polled.request)

    def _take_notes(self, peer: PeerId, status: Status, chain: int) -> None:
        # An evaluation can end after the next phase has begun, in which the peer may have no head yet.
        reached = min(max(status.head.outer_step, self._phase.outer_step), self._manifest.outer_steps)
        for metric in status.details.metrics if status.details is not None else ():
            if metric.outer_step <= reached and is_metric_name(metric.name):
                self._update.metrics.append(MetricRow(peer, metric.outer_step, metric.name, metric.value))
        for note in status.notes:
            if not isinstance(note, Loss):
                at = max(self._transport.wall() - note.age, 0.0)
                self._update.failures.append(FailureRow(note.round, at, public_reason(note.reason), chain))
            elif note.outer_step <= reached:
                self._update.losses.append(LossRow(peer, note.outer_step, note.is_validation, note.value))

    async def _page(self, peer: PeerId, above: int) -> Commits:
        if self._feed is not None and peer == self._transport.peer_id:
            return await self._feed.commits(above)
        return await ask_commits(self._transport, peer, above, self._manifest)

    def _take(self) -> Update:
        update, self._update = self._update, Update()
        # A stage's records count too, because a monitor outside an access list may not get its commits.
        steps = [max(one.tip.outer_step, self._census.outer_step(n)) for n, one in enumerate(self._followers)]
        reached = min(steps[1:], default=math.inf)
        while self._held and (ready := [row for row in self._held[0] if row.outer_step <= reached]):
            update.chains.append(ready)
            if rest := self._held.popleft()[len(ready) :]:
                self._held.appendleft(rest)
        shown = dict(self._polled)
        own = self._transport.peer_id
        offers_help = own in self._records and is_helper(self._records[own][1])
        if offers_help and self._manifest.admits(own, self._transport.passes):  # A server does not poll itself.
            shown.setdefault(own, _Polled())
        update.peers = [row for peer, polled in shown.items() if (row := self._row(peer, polled)) is not None]
        is_running = self._phase.state == "running" and not self._phase.needs_upgrade
        update.problems = self._census.problems() if self._manifest.stage_manifests and is_running else []
        update.phases = self._phase_rows
        update.announcement = None if self._log is None else announcement_row(self._log)
        return update

    def _current(self, polled: _Polled) -> Status | None:
        lasts = STATUS_LASTS + 2 * EVERY * len(self._polled) / ASKED
        return polled.status if self._transport.now() - polled.answered <= lasts else None

    def _row(self, peer: PeerId, polled: _Polled) -> PeerRow | None:
        status, record = self._current(polled), self._records[peer][1] if peer in self._records else None
        if record is not None and record.expires < self._transport.wall():
            record = None
        is_gone = self._is_gone(polled, record)
        told = status or record
        if told is None or is_gone:
            return None
        has_stage = self._manifest.stage_manifests and self._phase.state == "running" and not polled.is_observer
        stage = polled.chain if has_stage and told.state in (*LOADING, *COMPUTING) else None
        row = peer_row(peer, record, status, stage)
        if not told.head.height and told.state != "serving":
            row = replace(row, outer_step=self._phase.outer_step)
        if polled.is_observer:
            row = replace(row, is_observer=True)
        box = self._manifest.box_of(peer, self._transport.passes)
        return row if box == peer else replace(row, box=box)

    def _is_gone(self, polled: _Polled, record: Record | None) -> bool:
        """Return whether to give up a peer. Like the nodes, a monitor does so after the failure timeout."""
        is_silent = self._transport.now() - polled.answered > self._manifest.round.silence
        is_unreachable = polled.silent_since < math.inf
        # A record that was issued after the silence began shows that only our link to the peer has failed.
        issued = 0.0 if record is None else record.issued
        return is_silent and is_unreachable and issued <= polled.silent_since
