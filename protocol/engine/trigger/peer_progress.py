"""The progress reports that peers exchange."""

from collections.abc import Iterable

import msgspec

from atoll.protocol.diloco.round_schedule import PAUSED
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.transport import PeerId


class PeerProgress:
    """Stores the latest report of each peer, and builds this peer's own."""

    def __init__(self, context: Context, island_control: IslandControl) -> None:
        self._context = context
        self._island_control = island_control
        self._transport = context.transport
        self._island = context.island
        self._flights = context.flights
        self._silence = context.silence
        self.heard: dict[PeerId, tuple[Report, float]] = {}
        """Each peer's latest report and the time at which it arrived."""

    def own(self) -> Report:
        """Build this peer's current report."""
        assert self._island is not None
        context = self._context
        accounts = self._island_control.accounts
        self._island_control.note_restart()
        head = context.head
        slot = self._flights.next(head)
        fragment = self._context.layout.due(head.outer_step if slot is None else slot)
        progress = accounts.progress(self._island.progress(), fragment)
        tokens, steps = self._island_control.after_shortening(progress.tokens, progress.steps, fragment)
        progress = msgspec.structs.replace(progress, tokens=tokens, steps=steps)
        ready, eta = context.rosters.schedule.own(
            progress,
            accounts.steps_until_ready(steps, fragment),
            outer_step=head.outer_step,
            elapsed=context.elapsed(),
            peers=self._peers_like_us(),
        )
        if slot is None:
            # The most rounds that may be in flight are running, so this peer cannot be ready for another.
            ready = False
            eta = max(eta, self._silence)
        if context.is_applying:
            # Report no work, because the island's counters still hold the work that the new head has averaged.
            steps = 0
            tokens = 0
            ready = False
            eta = accounts.inner_steps / self._context.layout.fragments * progress.step_time
        if self._island.is_paused and not ready:
            eta = PAUSED
        return Report(head, steps, tokens, progress.leased, ready, eta, progress.step_time, context.last_round)

    def _peers_like_us(self) -> float:
        """Return how many peers of our speed would share a round's tokens: 4 if our share of the batch is a quarter."""
        share = self._context.rosters.share
        if share:
            return 1 / share
        return len(self._context.directory.candidates()) + 1

    def live(self) -> dict[PeerId, Report]:
        """Return the fresh reports of the peers at our head, including our own."""
        head = self._context.head
        now = self._transport.now()
        live: dict[PeerId, Report] = {}
        for peer, (report, heard_at) in self.heard.items():
            is_at_our_head = report.head == head or self._flights.knows(report.head, head)
            # An older report still counts if the peer has sent anything since.
            if is_at_our_head and (now < heard_at + self._silence or now < self.gone_at(peer, heard_at)):
                live[peer] = report
        if self._island is not None:
            live[self._context.me] = self.own()
        return live

    def step_time_of(self, peer: PeerId) -> float:
        """Return the seconds of a step in a peer's fresh report or else in its record, or 0 if they are unknown."""
        report, heard_at = self.heard.get(peer, (None, 0.0))
        if report is not None and self._transport.now() < heard_at + self._silence:
            return report.step_time
        known = self._context.directory.known.get(peer)
        return known.record.step_time if known is not None and known.record is not None else 0.0

    def gone_at(self, peer: PeerId, since: float) -> float:
        """Return the time at which a silent peer counts as gone. Its silence begins at ``since`` at the earliest."""
        return max(self._context.messenger.heard(peer), since, self._context.messenger.epoch) + self._silence

    def hear(self, peer: PeerId, report: Report) -> None:
        self.heard[peer] = (self._flights.read(peer, report), self._transport.now())

    def read_again(self, peers: Iterable[PeerId]) -> None:
        """Correct the stored reports of peers that have just entered a round, which those reports may predate."""
        for peer in peers:
            if peer in self.heard:
                report, heard_at = self.heard[peer]
                self.heard[peer] = (self._flights.read(peer, report), heard_at)

    def forget(self, peer: PeerId) -> None:
        self.heard.pop(peer, None)
