"""Judges the progress of a run against an ideal that follows from its peers' speeds, links and faults alone.

In the ideal run, every peer with a seat trains all the time, and a round ends as soon as the peers have trained its
tokens. A peer's work counts as far as its uplink carries an update in that time, provided that its downlink carries the
averages. Neither aborts nor deadlines can lower this ideal, and an empty commit earns nothing against it.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import groupby
from statistics import median_high

from atoll.protocol.codecs import averages_codec, get_codec

from .accounts import RECOVERS
from .bound import Fault
from .time_ledger import HUNG, STANDING_BY, Look, shares

UNIT_TOKENS = 10
STEP_TOKENS = 4 * UNIT_TOKENS
"""The tokens in the usual inner step of a simulated island."""
PERIOD = 5
"""The rounds of healthy time over which progress is judged."""
STARTS = 2
"""The failure timeouts at the start of a run that do not count."""
PENDING = 3
"""The most rounds at the end whose work may still be on its way."""
VACANT = "vacant"
STARTS_AGAIN = 45.0
"""The seconds in which a node that stands by can learn of a free seat and start its trainer."""


@dataclass(frozen=True)
class Limits:
    """The share of the ideal below which a run is remarked on as slow."""

    period: float
    """For the swarm, in any :data:`PERIOD` rounds."""
    calm: float
    """For the swarm, once the faults have ended."""
    peer: float
    """For each peer, once the faults have ended."""


RECOVERED = 0.1
"""A run that stays below this share of the ideal once the faults have ended has not recovered."""
TOLERATED = 0.25
"""The share of dishonest members up to which a side of a split is expected to work."""
NEW_RUN = Limits(0.5, 0.75, 0.5)
UNPLANNED_RUN = Limits(0.25, 0.25, 0.0)
"""Without overlap, its peers pause for every round."""


@dataclass(frozen=True)
class Volunteer:
    """The machine of a peer. Rates are in bytes of the simulated model per second."""

    step: float
    """The seconds of a step with the planned batch."""
    upload: float = math.inf
    download: float = math.inf


@dataclass
class Progress:
    """The share of the ideal that a run has reached. A share is None if there was too little time to judge it."""

    time: dict[str, float] = field(default_factory=dict)
    """Where the healthy time of the peers with a seat went, weighted by speed (:data:`.time_ledger.KINDS`)."""
    peer_time: dict[str, dict[str, float]] = field(default_factory=dict)
    standing_by: float = 0.0
    """The share of all healthy time that was spent without a seat, weighted by speed."""
    vacant: float = 0.0
    """The share of the judged time in which a peer stood by although a seat had long been free."""
    ideal: float | None = None
    """The share of the judged time that the ideal run merges."""
    whole: float | None = None
    worst_period: float | None = None
    worst_since: float = 0.0
    calm: float | None = None
    peers: dict[str, float] = field(default_factory=dict)
    """Each peer's share of its own ideal, once the faults have ended."""

    def failures(self) -> list[str]:
        """Return a sentence if the run has not recovered from its faults."""
        if self.calm is None or self.calm >= RECOVERED:
            return []
        return [f"the run does not train: without faults it reaches {self.calm:.0%} of the ideal"]

    def shortfalls(self, limits: Limits) -> list[str]:
        """Return what is below the limits, as sentences."""
        found = []
        if self.worst_period is not None and self.worst_period < limits.period:
            found.append(
                f"{PERIOD} rounds from {self.worst_since:.0f} s reach {self.worst_period:.0%} of the ideal; "
                f"the least is {limits.period:.0%}"
            )
        if self.calm is not None and self.calm < limits.calm:
            found.append(f"without faults the run reaches {self.calm:.0%} of the ideal; the least is {limits.calm:.0%}")
        for name, share in self.peers.items():
            if share < limits.peer:
                found.append(f"without faults {name} reaches {share:.0%} of its ideal; the least is {limits.peer:.0%}")
        return found


def round_length(rules, steps, step_tokens=STEP_TOKENS):
    """Return the seconds of training in a round of peers with these step times, and at least those of H usual steps."""
    steps = sorted(steps)
    usual = steps[min(max(rules.quorum - 1, len(steps) // 2), len(steps) - 1)]
    seconds = rules.inner_steps * usual * (1 + rules.grace)
    if rules.by == "tokens":  # With allowances, a faster peer does not make a round due sooner.
        return max(seconds, rules.every / sum(step_tokens / max(step, usual) for step in steps))
    return max(seconds, rules.every)


def faults_of(network, chaos):
    """Return the faults of a run. A split names one of its sides, and is ``apart``."""
    strikes = chaos.log if chaos is not None else []
    splits = {strike.at for strike in strikes if strike.kind == "split"}
    found = [fault._replace(apart=False) for fault in network.faults if fault.at not in splits]
    return found + [
        Fault(strike.at, strike.until, frozenset(strike.victims), strike.kind == "split", strike.is_without_server)
        for strike in strikes
    ]


class Ideal:
    """The ideal run of one manifest on some machines. ``batch`` is the sample units in the step that they time."""

    def __init__(self, manifest, volunteers, batch=4):
        self.manifest, self._volunteers, self._step_tokens = manifest, volunteers, batch * UNIT_TOKENS
        wires = [manifest.layout.wire(fragment) for fragment in range(manifest.layout.fragments)]
        sizes = [wire.size(index) for wire in wires for index in range(wire.count)]
        members, codec = min(len(volunteers), manifest.round.max_group), manifest.codec.format
        self._update = sum(map(get_codec(codec).encoded_size, sizes))
        self._averages = sum(averages_codec(codec).expected_size(size, members) for size in sizes)

    def period(self, names) -> float:
        """Return the seconds in which these peers train a round of every fragment, and most can send their updates."""
        rules, machines = self.manifest.round, [self._volunteers[name] for name in names]
        steps = sorted(machine.step for machine in machines)
        training = round_length(rules, steps, self._step_tokens)
        if rules.nodes and rules.by == "tokens":
            training = rules.every / sum(self._step_tokens / step for step in steps[: rules.max_group])
        return max(training, self._update / median_high(machine.upload for machine in machines))

    def share(self, name: str, period: float) -> float:
        """Return the share of a peer's work that its link lets it deliver."""
        machine = self._volunteers[name]
        if machine.download * period < self._averages:
            return 0.0
        return min(machine.upload * period / self._update, 1.0)

    def catching_up(self, name: str, away: float, period: float) -> float:
        """Return the seconds in which a peer's link brings what it has missed, while further averages are made."""
        made = self._averages / period
        spare = self._volunteers[name].download - made
        checkpoint = 8 * self.manifest.state.parameters
        since_checkpoint = self._averages * self.manifest.state.checkpoint_every / self.manifest.layout.fragments
        return min(away * made, checkpoint + since_checkpoint) / spare if spare > 0 else math.inf


class Judge:
    """Compares a closed :class:`.time_ledger.TimeLedger` with the ideal.

    Args:
        ledger: The looks at the peers that train honestly.
        volunteers: Their machines.
        faults: Who could not take part, and when.
        ideal_at: Returns the :class:`Ideal` at a virtual second, or None while the run is not meant to train.
        absences: When peers had no engine without a fault, so that they have to catch up afterwards.
        erased: When peers lost their state, as pairs of a name and a virtual second.
        dishonest: The peers that cheat, each with whether it still contributes real work.
    """

    def __init__(self, ledger, volunteers, faults, ideal_at, absences=(), erased=(), dishonest=None):
        self._dishonest = dishonest or {}
        self._ledger, self._faults, self._ideal_at = ledger, faults, ideal_at
        self._absences, self._erased = absences, set(erased)
        self._speeds = {name: 1 / machine.step for name, machine in volunteers.items()}

    def progress(self, calm_since: float, settled: float, end: float) -> Progress:
        """Judge the run until ``end``. Faults ended at ``calm_since``, and work until ``settled`` had its rounds."""
        self._faults = [self._with_losers(fault) if fault.apart else fault for fault in self._faults]
        healthy, judged = [], []
        for at, looks in groupby(self._ledger.looks, key=lambda look: look.at):
            ideal = self._ideal_at(at)
            if ideal is None or at < STARTS * ideal.manifest.round.silence:
                continue
            struck = {name for fault in self._faults if fault.at <= at < fault.until for name in fault.victims}
            looks = [look for look in looks if look.name not in struck and HUNG not in look.parts]
            if len(looks) < ideal.manifest.round.quorum:
                continue
            period = ideal.period([look.name for look in looks])
            if at <= max(settled, end - PENDING * period):
                healthy += looks
                judged.append((at, period, self._due(ideal, period, looks)))
        return self._summed(healthy, [moment for moment in judged if moment[2]], calm_since)

    def _with_losers(self, split):
        """Return a split whose victims are the side that has lost its work.

        Any run can keep only one side's work. Either may stay, unless the other could have delivered twice as much.
        Nothing is expected of a side without the server, which anchors the other one. Nor is anything expected of a
        side with more than :data:`TOLERATED` dishonest members, whose claims of work nobody can check.
        """
        sides = split.victims, frozenset(self._speeds) - split.victims
        excused = [side for side in sides if len(side & self._dishonest.keys()) > TOLERATED * len(side)]
        merged, possible = Counter(), Counter()
        others = [fault for fault in self._faults if fault is not split]
        for at, looks in groupby(self._ledger.looks, key=lambda look: look.at):
            ideal = self._ideal_at(at)
            if ideal is None or not split.at <= at < split.until:
                continue
            struck = {name for fault in others if fault.at <= at < fault.until for name in fault.victims}
            looks = list(looks)
            healthy = {*(look.name for look in looks), *self._dishonest} - struck
            for side in sides:
                merged[side] += sum(self._speeds[x.name] * x.parts.get("merged", 0.0) for x in looks if x.name in side)
                possible[side] += self._deliverable(ideal, sorted(side & healthy))
        if split.is_without_server:
            possible[split.victims] = 0.0
        losers, winners = sorted(sides, key=lambda side: (merged[side], possible[side]))
        if winners in excused:
            return split._replace(victims=losers | winners)
        # A peer under a fault is not expected to deliver, but may have done so: a full disk does not stop it.
        is_wrong_side = losers not in excused and possible[losers] > 2 * max(possible[winners], merged[winners])
        return split._replace(victims=winners if is_wrong_side else losers)

    def _deliverable(self, ideal, names):
        """Return the steps per second of real work that these peers can merge by themselves."""
        if len(names) < ideal.manifest.round.quorum:
            return 0.0
        period = ideal.period(names)
        working = [name for name in names if self._dishonest.get(name, True)]
        return sum(self._speeds[name] * ideal.share(name, period) for name in working)

    def _due(self, ideal, period, looks):
        """Return the looks at one moment that the ideal run merges, each with the share that it does."""
        rules = ideal.manifest.round
        fit = [look for look in looks if not self._is_excused(ideal, period, look)]
        if len(fit) < rules.quorum:
            return []
        seated = [look for look in fit if STANDING_BY not in look.parts]
        if ideal.manifest.has_seats:
            # Of the peers that stand by, as many count as there are free seats. An excused peer may still hold one.
            waiting = sorted((look for look in fit if STANDING_BY in look.parts), key=lambda x: self._speeds[x.name])
            vacant = rules.max_group - len(self._holders(looks))
            seated += [Look(look.at, look.name, {VACANT: 1.0}) for look in waiting[: max(vacant, 0)]]
        room = min(rules.max_group / len(seated), 1.0) if seated else 0.0
        due = [(look, room * ideal.share(look.name, period)) for look in seated]
        return [(look, share) for look, share in due if share]

    def _holders(self, looks):
        """Return the peers that hold a seat at the moment of ``looks``, or did until too recently to be replaced."""
        at, names = looks[0].at, {look.name for look in looks if STANDING_BY not in look.parts}
        recent = at - STARTS_AGAIN
        names |= {name for fault in self._faults if fault.at <= at and fault.until > recent for name in fault.victims}
        return names | {name for gap in self._absences if recent < gap.at <= at for name in gap.victims}

    def _is_excused(self, ideal, period, look):
        """Return whether a fault will cost the peer this step, or it is still recovering from one."""
        silence = ideal.manifest.round.silence
        for fault in self._faults:
            # A step waits for up to one round, and its round takes up to another.
            if look.name in fault.victims and fault.at < look.at + 2 * period:
                away = math.inf if (look.name, fault.at) in self._erased else fault.until - fault.at + period
                if look.at < fault.until + RECOVERS * silence + ideal.catching_up(look.name, away, period):
                    return True
        for gap in self._absences:
            if look.name in gap.victims and gap.until <= look.at:
                back = gap.until + RECOVERS * silence + ideal.catching_up(look.name, gap.until - gap.at, period)
                if look.at < back:
                    return True
        return False

    def _summed(self, healthy, judged, calm_since):
        found, speeds = Progress(shares(healthy, self._speeds)), self._speeds
        by_peer = defaultdict(list)
        for look in healthy:
            by_peer[look.name].append(look)
        found.peer_time = {name: shares(looks, speeds) for name, looks in by_peer.items()}
        idle = sum(speeds[look.name] for look in healthy if STANDING_BY in look.parts)
        found.standing_by = idle / sum(speeds[look.name] for look in healthy) if healthy else 0.0
        moments = [
            _Moment(
                at,
                self._ledger.every / period,
                sum(speeds[look.name] * look.parts.get("merged", 0.0) for look, _ in due),
                sum(speeds[look.name] * share for look, share in due),
            )
            for at, period, due in judged
        ]
        if moments:
            spent = sum(speeds[look.name] for _, _, due in judged for look, _ in due)
            found.ideal = sum(moment.possible for moment in moments) / spent
            found.vacant = (
                sum(speeds[look.name] for _, _, due in judged for look, _ in due if VACANT in look.parts) / spent
            )
        found.whole = _reached(moments)
        found.calm = _reached([moment for moment in moments if moment.at >= calm_since])
        found.worst_period, found.worst_since = min(_periods(moments), default=(None, 0.0))
        rounds, merged, possible = Counter(), Counter(), Counter()
        for at, period, due in judged:
            for look, share in due if at >= calm_since else ():
                rounds[look.name] += self._ledger.every / period
                merged[look.name] += look.parts.get("merged", 0.0)
                possible[look.name] += share
        found.peers = {name: merged[name] / possible[name] for name in sorted(rounds) if rounds[name] >= PERIOD}
        return found


@dataclass(frozen=True)
class _Moment:
    at: float
    rounds: float
    merged: float
    possible: float


def _reached(moments):
    if sum(moment.rounds for moment in moments) < PERIOD:
        return None
    return sum(moment.merged for moment in moments) / sum(moment.possible for moment in moments)


def _periods(moments):
    """Yield the share of the ideal, and the start, of every :data:`PERIOD` rounds of judged time."""
    first, rounds, merged, possible = 0, 0.0, 0.0, 0.0
    for moment in moments:
        rounds += moment.rounds
        merged += moment.merged
        possible += moment.possible
        while rounds >= PERIOD:
            oldest = moments[first]
            yield max(merged, 0.0) / possible, oldest.at
            first += 1
            rounds -= oldest.rounds
            merged -= oldest.merged
            possible -= oldest.possible
