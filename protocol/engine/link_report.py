"""Tells a volunteer what their link achieves, and what would suffice: the ``link`` event."""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence

from atoll.protocol.base import waits
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.membership.bandwidth import Rates
from atoll.protocol.rules.commits import contributed, number_of
from atoll.protocol.rules.cost import Load, Relay, Routes, busy_seconds, links_of, shares_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.pace import HEADROOM, SPARE, acceptable, advised_download, sufficient_upload
from atoll.protocol.wire.messages import Body, Member, Seal, size_of

RECENT = 4
"""The number of rounds over which the share of the work and the time between rounds are taken."""
NOTABLE = 0.1
"""A link sets the pace only if transfers take at least this share of the time between rounds."""
SLOWER = 2 / 3
"""It must also be below this share of the median link that rounds wait for."""
STATE_BYTES = 8
"""The bytes of a checkpoint for each parameter: the weights and the outer momentum."""
CHOKED = 2.0
"""A download shows nothing if the uplink needs more than the inverse of this share of the free time for messages."""


class LinkReport:
    """Follows the commits and downloads of the peer ``me``, and logs the ``link`` event after each."""

    def __init__(
        self, me: str, manifest: Manifest, rates: Rates, events: Events, now: Callable[[], float],
        relay_of: Callable[[Sequence[Member]], Relay] = lambda members: Relay(),
    ) -> None:  # fmt: skip
        self._relay_of = relay_of
        self._me = me
        self._manifest = manifest
        self._rates = rates
        self._events = events
        self._now = now
        self._seen: deque[tuple[int, float]] = deque(maxlen=RECENT + 1)
        """The newest rounds of the run, each with its number and the time at which this peer first learned of it."""
        self._newest = 0, 0
        """The outer step and the height of the last of them."""
        self._steps_per_round = 1.0
        """The outer steps by which the last of them has advanced the run."""
        self._seal: Seal | None = None
        """The roster of the newest of them."""
        self._shares: deque[float] = deque(maxlen=RECENT)
        self._is_slow = False
        self._fetch: tuple[float, int, int] | None = None
        """The start time of the current download, the bytes that it had then, and its total bytes."""
        self._fetched = 0.0
        """The rate of the last download, or 0 if this peer has been in a round since."""
        self._told_at = -math.inf

    def saw(self, body: Body) -> None:
        """Record that a verified commit exists. This peer may be far from applying it."""
        step, height = self._newest
        if body.chunks and body.outer_step > step:
            # A commit may skip outer steps, and one that only grants leases takes none.
            rounds = max(min(body.outer_step - step, body.height - height), 1)
            self._seen.append((rounds + (self._seen[-1][0] if self._seen else 0), self._now()))
            self._steps_per_round = (body.outer_step - step) / rounds if step else 1.0
            self._newest = body.outer_step, body.height
            self._seal = body.seal

    def applied(self, body: Body) -> None:
        """Record that this peer has applied a commit."""
        if not body.chunks:
            return
        if (me := number_of(self._me, body.seal)) is not None:
            self.saw(body)  # Other commits may be old ones, which are replayed faster than they were made.
            self._is_slow, self._fetched = me in body.seal.slow, 0.0
            if body.seal.members[me].weight:
                self._shares.append(contributed(body.seal, body.chunks, self._manifest.layout)[me])
            elif self._is_slow and not self._shares:  # A newcomer has sent nothing yet, and its portion tells best.
                self._shares.append(body.seal.slow[me] / len(body.chunks))
        elif self._is_slow and len(body.seal.members) < self._manifest.round.max_group:
            self._shares.append(0.0)  # It has missed a round that had room for it.
        self._tell()

    def fetching(self, done: int, total: int) -> None:
        """Record that a download of averages or of a checkpoint has ``done`` of ``total`` bytes."""
        now, silence = self._now(), self._manifest.round.silence
        if self._fetch is None or self._fetch[2] != total or done <= self._fetch[1]:
            self._fetch = now, done, total
        began, first, _ = self._fetch
        if done >= total:
            self._fetch = None
        if now - began > waits.LATENCY(silence):  # A shorter time is mostly latency.
            self._fetched = (done - first) / (now - began)
            if now - self._told_at > waits.PROGRESS_NOTE(silence):
                self._tell()
        elif done >= total:
            self._fetched = 0.0

    def _advised_download(self, in_rounds: float, load: Load, period: float) -> float:
        """Return the download rate to advise, given the one that a member needs. 0 means that it is unknown."""
        if not period:
            return 0.0
        state = self._manifest.state
        rounds = max(state.checkpoint_every / self._steps_per_round, 1)
        return advised_download(in_rounds, load.average / period, STATE_BYTES * state.parameters, rounds * period)

    def _tell(self) -> None:
        if (seal := self._seal) is None:
            return
        self._told_at = self._now()
        manifest, (first, began), (last, ended) = self._manifest, self._seen[0], self._seen[-1]
        period = (ended - began) / (last - first) if last > first else 0.0
        load = Load.of(manifest.layout.wire(seal.fragment, seal.rank), manifest.codec.format, seal.members)
        links = links_of(seal.members)
        awaited = [member for member in range(len(links)) if member not in seal.slow]
        routes = Routes.of(seal.members, self._relay_of(seal.members), seal.helpers)
        seconds = max(busy_seconds(links, load, awaited, shares_of(seal.parts), routes).values())
        # A peer must have a round's averages before the next call, unless several rounds are in flight.
        free = period if manifest.round.in_flight > 1 else max(period - seconds, period / 4)
        needed = load.average / free if free else 0.0
        # The rate of a member that keeps up is only a lower bound.
        limit = self._fetched or (self._rates.download if self._is_slow else 0.0)
        # Requests and votes, which carry the roster, must go up before averages come down.
        talk = size_of(seal) * (len(seal.parts) + len(seal.members))
        is_choked = self._is_slow and 0 < self._rates.upload < needed * talk / load.average * CHOKED
        is_behind = last - first > 1 and 0 < limit < needed and not is_choked
        rates = {member: min(links[member]) for member in awaited}
        pacer = min(rates, key=rates.__getitem__)
        is_notable = seconds > NOTABLE * period > 0 and rates[pacer] < SLOWER * statistics.median_high(rates.values())
        share = 0.0 if is_behind and self._fetched else statistics.fmean(self._shares or [1.0])
        spare = seal.spare or SPARE * period
        upload = sufficient_upload(load, seconds, spare) if seconds else 0.0
        # Receipts come down while a portion goes up, so a slower download would hold the upload back.
        download = self._advised_download(max(needed, upload), load, period)
        if self._is_slow and self._rates.upload < upload and needed <= limit:
            download = min(download, limit)  # It has joined and keeps up, so only its upload is at fault.
        self._events(
            "link",
            share=share,
            slow=self._is_slow,
            upload=self._rates.upload,
            download=0.0 if is_choked else self._fetched or self._rates.download,
            needed_upload=acceptable(HEADROOM * upload),
            needed_download=0.0 if is_choked else acceptable(download),
            behind=is_behind,
            relayed=routes.relay.share if routes.relay.peer else None,
            pacer=seal.members[pacer].peer if is_notable and seal.members[pacer].upload else None,
        )
