"""The progress reports that peers exchange."""

from __future__ import annotations

from collections.abc import Iterable

from atoll.protocol.diloco.round_schedule import PAUSED
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.transport import PeerId

from .context import Context
from .island_control import IslandControl


class PeerProgress:
    """Stores the latest report of each peer, and builds this peer's own."""

    def __init__(self, core: Context, training: IslandControl) -> None:
        self._context = core
        self._island_control = training
        self._transport = core.transport
        self._layout = core.layout
        self._island = core.island
        self._messenger = core.messenger
        self._flights = core.flights
        self._silence = core.silence
        self.heard: dict[PeerId, tuple[Report, float]] = {}
        """Each peer's latest report and the time at which it arrived."""

    def own(self) -> Report:
        """Build this peer's current report."""
        assert self._island is not None
        core, accounts = self._context, self._island_control.accounts
        self._island_control.note_life()
        head = core.head
        at, outer_step = self._flights.next(head), head.outer_step
        fragment = self._layout.due(outer_step if at is None else at)
        progress = accounts.progress(self._island.progress(), fragment)
        steps = progress.steps
        ready, eta = core.rosters.schedule.own(
            progress, accounts.wanting(steps, fragment), outer_step=outer_step, elapsed=core.elapsed(),
            peers=1 / core.rosters.share if core.rosters.share else len(core.directory.candidates()) + 1,
        )  # fmt: skip
        if at is None:
            # No more rounds may be in flight.
            ready, eta = False, max(eta, self._silence)
        tokens = progress.tokens
        if core.moving:
            steps, tokens, ready = 0, 0, False
            eta = accounts.inner_steps / self._layout.fragments * progress.step_time
        if self._island.is_paused and not ready:
            eta = PAUSED
        return Report(head, steps, tokens, progress.leased, ready, eta, progress.step_time, core.last_round)

    def live(self) -> dict[PeerId, Report]:
        """Return the fresh reports of the peers at our head, including our own."""
        head, now, silence = self._context.head, self._transport.now(), self._silence
        live = {
            peer: report for peer, (report, at) in self.heard.items()
            if (report.head == head or self._flights.knows(report.head, head))
            and (now < at + silence or now < self.gone_at(peer, at))
        }  # fmt: skip
        if self._island is not None:
            live[self._context.me] = self.own()
        return live

    def gone_at(self, peer: PeerId, since: float) -> float:
        """Return the time at which a silent peer counts as gone, counting its silence from ``since`` at the
        earliest."""
        return max(self._messenger.heard(peer), since, self._messenger.epoch) + self._silence

    def hear(self, peer: PeerId, report: Report) -> None:
        self.heard[peer] = (self._flights.read(peer, report), self._transport.now())

    def read_again(self, peers: Iterable[PeerId]) -> None:
        """Correct the stored reports of peers that were just sealed into a round, which those reports may predate."""
        for peer in peers:
            if peer in self.heard:
                report, at = self.heard[peer]
                self.heard[peer] = (self._flights.read(peer, report), at)

    def forget(self, peer: PeerId) -> None:
        self.heard.pop(peer, None)


Reports = PeerProgress  # The released name.
