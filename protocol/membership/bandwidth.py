"""Estimates the bandwidth that a peer states to others. This module does the accounting and no I/O.

A round says little about links, because all members wait for the slowest and reach about the same rate. That rate is
only a lower bound, except for the members that were the bottleneck according to the roster's stated rates. Links are
therefore also probed on their own (:mod:`.bandwidth_probe`), and this module decides when that is worthwhile.

Two limits tie the stated rate to both sources:

- It is at most :data:`ABOVE_ROUNDS` times the best rate of the recent rounds. The round deadline is derived from it and
  allows four times the ideal transfer time, so a probe must not make the deadline too short for CPU-bound rounds.
- Rounds alone cannot lower it below a quarter of the probed rate. Otherwise a member that stalls the others would
  extend, with every round, the deadline by which it is judged.

In a run whose rounds follow the faster majority, a member measures its own link in every round of any size
(:mod:`atoll.protocol.averaging.link_meter`). It then states the best of its recent readings and of its last probe.

The stated rate never exceeds the user's cap. A capped link that has not been measured states the assumed rate or its
cap, whichever is lower, because a link that states nothing is taken to be as fast as the others.

The nodes of a box share one link, and their rounds usually run at the same time. Only the first node probes, and each
states at most its share of the result.
"""

import math
from collections import deque
from dataclasses import dataclass, replace
from typing import NamedTuple

from atoll.protocol.base.rates import UNCAPPED, Caps
from atoll.protocol.base.retry import retry_delay
from atoll.protocol.rules.deadline import ASSUMED, SLOWEST, slowest_link
from atoll.protocol.wire.messages import Roster

MEASURABLE = 1 << 20
"""Minimum bytes in each direction for a transfer to count as a measurement."""
MEMORY = 3
"""Number of recent rounds whose rates limit the stated rate."""
ABOVE_ROUNDS = 4.0
"""Maximum stated rate, as a multiple of the best rate in those rounds."""
BELOW_PROBE = 0.25
"""Rounds alone cannot lower the stated rate below this fraction of the last probed rate."""
FOLLOW = 0.5
"""Fraction of the gap by which one round lowers the stated rate to the measured one, if we were the bottleneck."""
GROWTH = 2.0
"""The factor by which a portion that arrives can raise the stated upload. A shaped link lets a small burst through at
full speed, which does not show that it would carry more."""
STEADY_GROWTH = 4.0
"""Replaces :data:`GROWTH` if the last portion was faster than its factor allowed, as after a slow period."""
CAREFUL_GROWTH = 1.1
"""The factor after a portion has come too late."""
CAREFUL_ROUNDS = 6
"""The number of rounds for which the lower factor applies."""
BOUND = 0.8
"""A member counts as a possible bottleneck if its ideal transfer time is at least this fraction of the longest."""
SLACK = 1.5, 1.0
"""(factor, seconds). A round that exceeds factor × ideal time + seconds shows that some stated rate is wrong."""
WORTH = 2.0, 0.03
"""(seconds, fraction). Probing is worthwhile only if rounds take this long, and this fraction of the training time."""
RENEW = 1800.0
"""Seconds between probes while nothing looks wrong."""
EARLY = 120.0
"""Seconds between probes once a round shows that a stated rate is wrong. It doubles each time that this repeats."""
RETRY = 60.0
"""Seconds before retrying a probe that found no partner. It doubles with each failure."""


@dataclass(frozen=True)
class Account:
    """One member's measurements of a round."""

    roster: Roster
    me: int
    """This member's index in the roster."""
    contribution: float
    """Mean size in bytes of an encoded contribution chunk."""
    average: float
    """Mean size in bytes of an averaged chunk."""
    seconds: float
    """Time from finalising the roster until the last average arrived, or until the round ended for this member."""
    sent: int
    received: int
    whole: bool
    """Whether all averages arrived."""
    load: float = 1.0
    """Ratio of the link's total traffic to this round's own bytes. It exceeds 1 if other rounds shared the link."""


@dataclass(frozen=True)
class Reading:
    """The rate that one direction of a link reached in a round, or 0 if the round did not show it."""

    rate: float
    is_sure: bool
    """Whether it may be stated without another reading to confirm it."""
    is_limit: bool
    """Whether the link failed to keep up, so that earlier readings may be out of date."""
    is_portion: bool = False
    """Whether it comes from the portion of a slow member."""
    is_bottleneck: bool = False
    """Whether the round has waited for this link, which therefore seemed to keep up."""


@dataclass
class SharedLink:
    """The link of a box, as one of its nodes sees it."""

    nodes: int = 1
    is_prober: bool = True
    probed: tuple[float, float] | None = None
    """The upload and download rate of the whole link in the last probe."""

    def limit(self, stated: float, direction: int) -> float:
        """Limit the rate ``stated`` to one node's share of the link. ``direction`` is 0 for up and 1 for down."""
        if self.probed is None or self.nodes == 1:
            return stated
        return min(stated, self.probed[direction] / self.nodes)


def ideal_seconds(account: Account) -> list[tuple[float, float]]:
    """Return each member's ideal (send, receive) time in seconds, from the rates that the roster states.

    A member that states no rate counts as the slowest of the others.
    """
    roster = account.roster
    chunk_count = sum(part.count for part in roster.parts)
    partition_sizes = [0] * len(roster.members)
    for part in roster.parts:
        if part.reducer < len(roster.members):  # Otherwise it is a helper.
            partition_sizes[part.reducer] += part.count
    contributors = sum(member.weight > 0 for member in roster.members)
    unknown_rate = slowest_link(roster.members)

    times = []
    for member, own_chunks in zip(roster.members, partition_sizes, strict=True):
        # For its own chunks, a member receives the others' contributions and sends them the averages. For the other
        # chunks, it sends its contribution if it has one, and receives the average.
        other_chunks = chunk_count - own_chunks
        sent = own_chunks * (len(roster.members) - 1) * account.average
        other_contributors = contributors
        if member.weight > 0:
            sent += other_chunks * account.contribution
            other_contributors -= 1
        received = other_chunks * account.average + own_chunks * other_contributors * account.contribution
        # Apply the same lower bound as the round deadline, or one tiny stated rate would explain any delay.
        upload = max(member.upload or unknown_rate, SLOWEST)
        download = max(member.download or unknown_rate, SLOWEST)
        times.append((sent / upload, received / download))
    return times


class _Direction:
    """The stated rate for one direction of the link, in bytes per second."""

    def __init__(self, cap: float = math.inf) -> None:
        self._cap = cap
        self.stated = min(cap, ASSUMED) if cap < math.inf else 0.0
        self._probed = 0.0
        """The rate that the last probe showed, or 0 if there was none or a later round has refuted it."""
        self._careful_rounds = 0
        """How many of the :data:`CAREFUL_ROUNDS` are left."""
        self._is_growing = False
        """Whether the last reading came from a portion that was faster than the stated rate could grow."""
        self._was_late = False
        """Whether the link did not keep up in the round of the last reading."""
        self._reached: deque[float] = deque(maxlen=MEMORY)
        """The rates of the latest rounds."""
        self._plausible = 0.0
        """A rate that the link may well carry, so that one portion can show it in spite of :data:`GROWTH`."""

    def begin(self, rate: float) -> None:
        """Take a first, rough measurement. Its partners may have been the bottleneck."""
        self.read(Reading(rate, is_sure=True, is_limit=False))
        self._plausible = math.inf

    def round(self, rate: float, bottleneck: bool) -> None:
        """Take the rate of a whole round. It is only a lower bound, unless this direction was the ``bottleneck``."""
        self._reached.append(rate)
        if rate >= self.stated:
            self.stated = rate
        elif bottleneck:
            halfway = self.stated + FOLLOW * (rate - self.stated)
            lowered = max(halfway, BELOW_PROBE * self._probed)
            self.stated = min(self.stated, lowered)
        self._bound()

    def read(self, reading: Reading) -> None:
        """Take a measurement of this link alone."""
        rate = reading.rate
        if not rate:
            return
        was_growing = self._is_growing
        self._is_growing = False
        if self._was_late:
            self._forget_older()  # If that was an accident, this reading shows it.
        self._was_late = reading.is_limit
        if reading.is_portion and reading.is_limit:
            # The portion came too late, so the stated rate was too high. It falls by at most half.
            rate = min(max(rate, self.stated / 2), self.stated)
            self._probed = 0.0
            self._careful_rounds = CAREFUL_ROUNDS
            self._reached.clear()
        elif reading.is_portion:
            # A portion that has arrived is only a lower bound. A smaller one would show less still, since more of its
            # time is latency.
            growth = STEADY_GROWTH if was_growing else GROWTH
            most = (CAREFUL_GROWTH if self._careful_rounds > 0 else growth) * self.stated
            self._is_growing = rate > growth * self.stated and not self._careful_rounds
            if min(rate, self._plausible) > growth * self.stated:
                most = self._plausible
                self._plausible = 0.0  # If this was only a burst, it must not hold up a second round.
            rate = min(max(rate, self.stated), most)
            self._careful_rounds = max(self._careful_rounds - 1, 0)
        elif reading.is_limit:
            # One bad round may be an accident, so the reading before it still counts.
            self._forget_older()
            self._probed = 0.0
        else:
            self._plausible = rate if self._plausible == math.inf else max(self._plausible, rate)
        self._reached.append(rate)
        if reading.is_sure or len(self._reached) > 1:
            self.stated = max(self._probed, *self._reached)
            self._bound()

    def _forget_older(self) -> None:
        while len(self._reached) > 1:
            self._reached.popleft()

    def probe(self, rate: float) -> None:
        """Take the result of a probe, but no less than the last round has reached."""
        # A slow or malicious partner can at most halve the rate, and the next probe may use another partner.
        self._probed = max(rate, self.stated / 2)
        if self._reached:
            self._probed = max(self._probed, self._reached[-1])
        self.stated = self._probed
        self._bound()

    def at_least(self, rate: float) -> None:
        self.stated = max(self.stated, rate)
        self._bound()

    def _bound(self) -> None:
        self.stated = min(self.stated, self._cap)
        if self._reached:
            self.stated = min(self.stated, ABOVE_ROUNDS * max(self._reached))


class _Transfer(NamedTuple):
    """The first report of a state download."""

    began: float
    done: int
    total: int


class Rates:
    """One peer's bandwidth estimate and probe schedule. Times are ``Transport.now()``, rates bytes per second."""

    def __init__(self, now: float, caps: Caps = UNCAPPED) -> None:
        self._up = _Direction(caps.upload)
        self._down = _Direction(caps.download)
        self.link = SharedLink()
        self._round_ended_at = now
        """When the last round ended. The time since then was spent on inner steps."""
        self._is_probe_worthwhile = False
        self._probe_due_at = now
        self._probed_at = float("-inf")
        self._is_surprised = False
        """Whether the last round showed that some stated rate is wrong."""
        self._surprises = 0
        """Number of consecutive probes after which rounds still showed that."""
        self._failures = 0
        """Number of consecutive probes that found no partner."""
        self._transfer: _Transfer | None = None
        self.has_read = False
        """Whether a round has measured the uplink of this process."""

    @property
    def upload(self) -> float:
        """The upload rate that this peer states, or 0 if it is unknown."""
        return self.link.limit(self._up.stated, 0)

    @property
    def download(self) -> float:
        return self.link.limit(self._down.stated, 1)

    def recall(self, upload: float, download: float) -> None:
        """State what the previous process stated. A slow link that states nothing holds up a whole round."""
        self._up.read(Reading(upload, is_sure=True, is_limit=False))
        self._down.read(Reading(download, is_sure=True, is_limit=False))

    def begin(self, upload: float) -> None:
        """Record the upload rate that a probe has shown before any round."""
        self._up.begin(upload)

    def round(self, account: Account, ended: float, readings: tuple[Reading, Reading] | None = None) -> None:
        """Update the estimate from a round that has just ended, at time ``ended``.

        ``readings`` of the upload and the download, if the run takes them, replace the rates of the whole round.
        """
        if readings is not None:
            upload_reading, download_reading = readings
            self._up.read(upload_reading)
            self.has_read |= upload_reading.rate > 0
            self._read_download(download_reading, was_upload_late=upload_reading.is_limit)
        began = ended - account.seconds
        training_seconds = max(began - self._round_ended_at, 0.0)
        self._round_ended_at = ended
        if min(account.sent, account.received) < MEASURABLE:
            return

        ideal_times = [(account.load * up, account.load * down) for up, down in ideal_seconds(account)]
        longest = max(max(pair) for pair in ideal_times)
        seconds = max(account.seconds, 1e-3)
        slack_factor, slack_seconds = SLACK
        is_some_rate_wrong = seconds > slack_factor * longest + slack_seconds
        if readings is None and (account.whole or is_some_rate_wrong):
            # If averages are still missing after this long, both directions count as bottlenecks. Either our link is
            # slower than stated, or another link was the bottleneck and the round deadline was too short anyway.
            bottleneck_from = BOUND * longest if account.whole else 0.0
            ideal_up, ideal_down = ideal_times[account.me]
            self._up.round(account.sent / seconds, bottleneck=ideal_up >= bottleneck_from)
            self._down.round(account.received / seconds, bottleneck=ideal_down >= bottleneck_from)

        self._is_probe_worthwhile = self._justifies_probe(len(ideal_times), seconds, training_seconds)
        if is_some_rate_wrong:
            # We cannot tell whose stated rate is wrong, so every member probes its own link.
            pause = retry_delay(EARLY, RENEW, self._surprises)
            self._probe_due_at = min(self._probe_due_at, self._probed_at + pause)
            self._is_surprised = True
        elif account.whole:
            self._is_surprised = False
            self._surprises = 0

    def _read_download(self, reading: Reading, *, was_upload_late: bool) -> None:
        """Take a reading of the download, unless it shows only how long this peer has waited for a slower member.

        Hardly any downlink is half as fast as its uplink. Stating such a rate would stretch every wait of the next
        round, so it is believed only if this link was too slow for the round, or if it raises a rate found that way.
        """
        is_implausible = 2 * reading.rate < self._up.stated
        raises_stated = 0 < self._down.stated < reading.rate
        if is_implausible and not (reading.is_limit or reading.is_bottleneck or raises_stated):
            return
        if is_implausible and was_upload_late:
            # Both directions were late, which may be a brief outage. State this rate only after a second reading.
            reading = replace(reading, is_sure=False)
        self._down.read(reading)

    def _justifies_probe(self, members: int, round_seconds: float, training_seconds: float) -> bool:
        """Return whether better rates could save enough time in rounds like this one."""
        if not self.link.is_prober:
            return False
        # With two members all partitionings are equally fast, but a box's nodes need the probe for their shares.
        if members <= 2 and self.link.nodes <= 1:
            return False
        min_seconds, min_share = WORTH
        return round_seconds >= max(min_seconds, min_share * training_seconds)

    def transferred(self, done: int, total: int, now: float) -> None:
        """Record that a state download has received ``done`` of ``total`` bytes.

        A finished download gives a lower bound on the download rate. The serving peers may be the bottleneck, so a rate
        below the default for unmeasured links is ignored.
        """
        first = self._transfer
        if first is None or first.total != total or done < first.done:
            self._transfer = _Transfer(now, done, total)  # Another download has begun.
            return
        if done < total:
            return
        self._transfer = None
        size = done - first.done
        rate = size / max(now - first.began, 1e-3)
        if size >= MEASURABLE and rate > ASSUMED:
            self._down.at_least(rate / self.link.nodes)

    def probed(self, upload: float, download: float, now: float) -> None:
        """Record the result of a probe."""
        self._up.probe(upload / self.link.nodes)
        self._down.probe(download / self.link.nodes)
        # As for a single node, a slow or malicious partner can at most halve the rates.
        last_upload, last_download = self.link.probed or (0.0, 0.0)
        self.link.probed = max(upload, last_upload / 2), max(download, last_download / 2)

        has_probed_before = self._probed_at > float("-inf")
        if self._is_surprised and has_probed_before:
            self._surprises += 1
        self._is_surprised = False
        self._failures = 0
        self._probed_at = now
        self._probe_due_at = now + RENEW

    def not_probed(self, now: float) -> None:
        """Record that no partner was available for a probe."""
        self._probe_due_at = now + retry_delay(RETRY, RENEW, self._failures)
        self._failures += 1

    def due_in(self, now: float) -> float:
        """Return the seconds until the next probe is due, or infinity while probing is not worthwhile."""
        if not self._is_probe_worthwhile:
            return float("inf")
        return max(self._probe_due_at - now, 0.0)
