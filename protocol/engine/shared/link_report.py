"""Tells a volunteer what their link achieves, and what would suffice: the ``link`` event."""

import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from atoll.protocol.base import waits
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.membership.bandwidth import Rates
from atoll.protocol.rules.commits import number_of
from atoll.protocol.rules.cost import Load, Relay, Routes, busy_seconds, links_of, shares_of
from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.pace import HEADROOM, SPARE, acceptable, advised_download, sufficient_upload
from atoll.protocol.wire.messages import Body, Member, Roster, size_of

RECENT = 4
"""The number of rounds over which the share of the work and the time between rounds are taken."""
NOTABLE = 0.1
"""A link sets the pace only if transfers take at least this share of the time between rounds."""
SLOWER = 2 / 3
"""It must also be below this share of the median link that rounds wait for."""
STATE_BYTES = 8
"""The bytes of a checkpoint for each parameter: the weights and the outer momentum."""
CHOKED = 2.0
"""An uplink is choked if its control messages need more than ``1 / CHOKED`` of the time between two rounds' transfers,
such as 6 s of 10 s. Downloads then wait for their requests, so their rate says nothing about the downlink."""


class _SeenRound(NamedTuple):
    """A round of the run that this peer has learned of."""

    number: int
    """Counts the rounds from an arbitrary start, including those that this peer has not seen."""
    at: float


class _Download(NamedTuple):
    """The download in progress."""

    began: float
    first_bytes: int
    """The bytes that it had when it was first noted."""
    total_bytes: int


class LinkReport:
    """Follows the commits and downloads of the peer ``me``, and logs the ``link`` event after each."""

    def __init__(
        self,
        me: str,
        manifest: Manifest,
        rates: Rates,
        events: Events,
        now: Callable[[], float],
        relay_of: Callable[[Sequence[Member]], Relay] = lambda members: Relay(),
    ) -> None:
        self._relay_of = relay_of
        self._me = me
        self._manifest = manifest
        self._rates = rates
        self._events = events
        self._now = now
        self._seen: deque[_SeenRound] = deque(maxlen=RECENT + 1)
        """The newest rounds of the run."""
        self._outer_step = 0
        """The outer step of the last of them."""
        self._height = 0
        self._steps_per_round = 1.0
        """The outer steps by which the last of them has advanced the run."""
        self._roster: Roster | None = None
        """The roster of the newest of them."""
        self._shares: deque[float] = deque(maxlen=RECENT)
        """The share of this peer's contribution that each of its last rounds has averaged."""
        self._is_slow = False
        self._download: _Download | None = None
        self._fetch_rate = 0.0
        """The bytes per second of the last download, or 0 if this peer has been in a round since."""
        self._told_at = -math.inf
        self._transfer_logged_at = -math.inf

    def saw(self, body: Body) -> None:
        """Record that a verified commit exists. This peer may be far from applying it."""
        steps = body.outer_step - self._outer_step
        if not body.chunks or steps <= 0:
            return
        # A commit may skip outer steps, and one that only grants leases takes none. Both counts can thus be too high.
        rounds = max(min(steps, body.height - self._height), 1)
        last_number = self._seen[-1].number if self._seen else 0
        self._seen.append(_SeenRound(last_number + rounds, self._now()))
        self._steps_per_round = steps / rounds if self._outer_step else 1.0
        self._outer_step = body.outer_step
        self._height = body.height
        self._roster = body.roster

    def applied(self, body: Body) -> None:
        """Record that this peer has applied a commit."""
        if not body.chunks:
            return
        me = number_of(self._me, body.roster)
        if me is not None:
            self.saw(body)  # Other commits may be old ones, which are replayed faster than they were made.
            self._is_slow = me in body.roster.slow
            self._fetch_rate = 0.0
            if body.roster.members[me].weight:
                self._shares.append(contributed(body.roster, body.chunks, self._manifest.layout)[me])
            elif self._is_slow and not self._shares:  # A newcomer has sent nothing yet, and its portion tells best.
                self._shares.append(body.roster.slow[me] / len(body.chunks))
        elif self._is_slow and len(body.roster.members) < self._manifest.round.max_group:
            self._shares.append(0.0)  # It has missed a round that had room for it.
        self._tell()

    def note_transfer(self, done: int, total: int) -> None:
        """Learn from a download's progress in bytes. A large download is logged every second, and at its end."""
        now = self._now()
        self._rates.transferred(done, total, now)
        self.fetching(done, total)
        is_large = total > 1 << 20
        if is_large and (now - self._transfer_logged_at > 1.0 or done >= total):
            self._transfer_logged_at = now
            self._events("transfer", done=done, total=total)

    def fetching(self, done: int, total: int) -> None:
        """Record that a download of averages or of a checkpoint has ``done`` of ``total`` bytes."""
        now = self._now()
        silence = self._manifest.round.silence
        download = self._download
        if download is None or download.total_bytes != total or done <= download.first_bytes:
            download = _Download(now, done, total)
        is_complete = done >= total
        self._download = None if is_complete else download
        seconds = now - download.began
        if seconds > waits.LATENCY(silence):  # A shorter time is mostly latency.
            self._fetch_rate = (done - download.first_bytes) / seconds
            if now - self._told_at > waits.PROGRESS_NOTE(silence):
                self._tell()
        elif is_complete:
            self._fetch_rate = 0.0

    def _tell(self) -> None:
        """Log the ``link`` event. All rates are in bytes per second."""
        roster = self._roster
        if roster is None:
            return
        self._told_at = self._now()

        # What the newest round has asked of the links
        rounds_seen = self._seen[-1].number - self._seen[0].number
        seconds_seen = self._seen[-1].at - self._seen[0].at
        period = seconds_seen / rounds_seen if rounds_seen > 0 else 0.0
        wire = self._manifest.layout.wire(roster.fragment, roster.rank)
        load = Load.of(wire, self._manifest.codec.format, roster.members)
        links = links_of(roster.members)
        awaited = [member for member in range(len(links)) if member not in roster.slow]
        routes = Routes.of(roster.members, self._relay_of(roster.members), roster.helpers)
        transfer_seconds = max(busy_seconds(links, load, awaited, shares_of(roster.parts), routes).values())

        # Whether our downlink keeps up
        keep_up_rate = self._rate_to_keep_up(load, period, transfer_seconds)
        known_limit = self._known_download_limit()
        is_choked = self._is_choked(roster, load, keep_up_rate)
        is_behind = rounds_seen > 1 and 0 < known_limit < keep_up_rate and not is_choked
        share = 0.0 if is_behind and self._fetch_rate else statistics.fmean(self._shares or [1.0])

        # The rates that would suffice
        spare = roster.spare or SPARE * period
        needed_upload = sufficient_upload(load, transfer_seconds, spare) if transfer_seconds else 0.0
        # Receipts come down while a portion goes up, so a slower download would hold the upload back.
        needed_download = self._advised_download(max(keep_up_rate, needed_upload), load, period)
        if self._is_slow and self._rates.upload < needed_upload and keep_up_rate <= known_limit:
            # It has joined and keeps up, so only its upload is at fault.
            needed_download = min(needed_download, known_limit)

        download = self._fetch_rate or self._rates.download
        if is_choked:
            # Downloads wait for their requests, so their rate says nothing about the downlink.
            download = 0.0
            needed_download = 0.0
        awaited_rates = {member: min(links[member]) for member in awaited}
        self._events(
            "link",
            share=share,
            slow=self._is_slow,
            upload=self._rates.upload,
            download=download,
            needed_upload=acceptable(HEADROOM * needed_upload),
            needed_download=acceptable(needed_download),
            behind=is_behind,
            relayed=routes.relay.share if routes.relay.peer else None,
            pacer=_pacer(roster, awaited_rates, transfer_seconds, period),
        )

    def _rate_to_keep_up(self, load: Load, period: float, transfer_seconds: float) -> float:
        """Return the download rate that brings each round's averages in time, or 0 if the period is unknown."""
        free_seconds = period
        if self._manifest.round.in_flight <= 1:
            # With one round at a time, a peer must have the averages before the next call.
            free_seconds = max(period - transfer_seconds, period / 4)
        return load.average / free_seconds if free_seconds else 0.0

    def _known_download_limit(self) -> float:
        """Return the most that our downlink carries, or 0. The rate of a member that keeps up is only a lower bound."""
        if self._fetch_rate:
            return self._fetch_rate
        return self._rates.download if self._is_slow else 0.0

    def _is_choked(self, roster: Roster, load: Load, keep_up_rate: float) -> bool:
        """Return whether our uplink is too slow even for control messages (:data:`CHOKED`)."""
        # Requests and votes, which carry the roster, must go up before averages come down.
        control_bytes = size_of(roster) * (len(roster.parts) + len(roster.members))
        if not (self._is_slow and self._rates.upload > 0):
            return False
        control_rate = keep_up_rate * control_bytes / load.average  # It sends them in the time that the averages have.
        return self._rates.upload < control_rate * CHOKED

    def _advised_download(self, in_rounds: float, load: Load, period: float) -> float:
        """Return the download rate to advise, given the one that a member needs. 0 means that it is unknown."""
        if not period:
            return 0.0
        state = self._manifest.state
        rounds_per_checkpoint = max(state.checkpoint_every / self._steps_per_round, 1)
        state_bytes = STATE_BYTES * state.parameters
        return advised_download(in_rounds, load.average / period, state_bytes, rounds_per_checkpoint * period)


def _pacer(roster: Roster, rates: dict[int, float], transfer_seconds: float, period: float) -> str | None:
    """Return the member whose link sets the pace of the rounds, if any. ``rates`` has those that a round waits for."""
    slowest = min(rates, key=lambda member: rates[member])
    # A round that mostly waits for its slow members would not end sooner if the others were faster.
    transfers_matter = period > 0 and transfer_seconds > max(NOTABLE * period, roster.spare)
    stands_out = rates[slowest] < SLOWER * statistics.median_high(rates.values())
    if transfers_matter and stands_out and roster.members[slowest].upload:
        return roster.members[slowest].peer
    return None
