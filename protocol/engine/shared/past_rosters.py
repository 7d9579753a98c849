"""What a peer concludes from committed rosters: turns, allowances, its share of the batch and the next round's size.

Reports are unverified, so the trigger and the coordinator correct them by what the commits have shown:

- Who gets a seat when more peers are live than fit in a group: :meth:`PastRosters.in_turn`.
- How many of a peer's reported tokens make a round due: :meth:`PastRosters.counted` and :meth:`PastRosters.arriving`.
- How many samples this peer takes in a step: :meth:`PastRosters.note_commit`.
- How many tokens the next round needs, so that the run keeps to its budget: :attr:`PastRosters.schedule`.

Each peer does this for itself, and nothing depends on the peers agreeing. See docs/spec/protocol.md, The batch.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from statistics import median, median_high, median_low
from typing import Protocol

import msgspec

from atoll.protocol.averaging.island import Island
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.refusal_log import Refusals
from atoll.protocol.diloco.robust import counted_within
from atoll.protocol.diloco.round_schedule import Schedule
from atoll.protocol.membership.seats import ROTATION
from atoll.protocol.rules.counting.budget import STRETCH, has_passed, steps_per_round, stretch_of, tokens_left
from atoll.protocol.rules.counting.work import OPEN_SPEED, Work, token_multiple, work_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.offenders import ROUNDS
from atoll.protocol.rules.shares import doubted_in, share_of, suspects_of
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import Body, Member, Roster
from atoll.protocol.wire.transport import PeerId, Transport

from .uncounted_work import UncountedWorkAdvice

RECENT = 4
"""The number of commits whose contributors are remembered, and that a restarted peer reads again."""
GROWTH = 4
"""The largest factor by which one commit raises a node's batch. After a larger jump, a step could take so long that
the trainer seems to hang."""
WARM_STEPS = 3
"""The inner steps after which a node compares its step time with those of the others."""
FASTER = 1.5
"""A node raises its first batch if the median member's step takes more than this multiple of its own."""


class _Context(Protocol):
    """What is needed of the peer's :class:`.context.Context`, which holds the rosters."""

    manifest: Manifest
    transport: Transport
    me: PeerId
    island: Island | None
    nonce: bytes
    events: Refusals
    replica: Replica


class PastRosters:
    """Limits what a peer gains by overstating its tokens, and sizes this peer's batch and the next round."""

    def __init__(self, context: _Context) -> None:
        self._context = context
        self._manifest = context.manifest
        self._rules = context.manifest.round
        self._advice = UncountedWorkAdvice(context.manifest, context.events)

        # Who takes part
        self.members: list[Member] = []
        """The last committed roster."""
        self.contributors: deque[set[str]] = deque(maxlen=RECENT)
        """The members that stated tokens, for each of the last rosters that averaged."""
        self._turns: dict[PeerId, dict[int, float]] = {}
        """Per peer and fragment, when it last contributed, or brought nothing to a failed call of ours."""
        self.yielding = ""
        """The member that should give its seat to a node that stands by, if the last commit has ended a rotation."""

        # How much each member counts
        self._token_multiples: dict[PeerId, int] = {}
        """Per peer, the multiple of the median tokens that counts (:func:`token_multiple`). In a hosted run it is 8 by
        default. The allowance, which limits the weight in the average, is a separate multiple and 1 by default."""
        self._work: dict[str, Work] = {}
        """Each member's work in the last commit that averaged."""
        self._slow: set[str] = set()
        """The slow members of that commit."""
        self._clipped: deque[dict[str, float]] = deque(maxlen=ROUNDS)
        """For each of the last commits, each member's share clipped beyond the expected noise, or 1 if it rode free."""
        self._suspects: set[str] = set()
        """The members whose tokens are not believed, because they were clipped heavily or rode free."""
        self._steps_per_round = 0.0
        """The median member's steps for the planned tokens of a round, by the last commit that averaged."""

        # This peer's part of the batch
        self._speeds: dict[str, float] = {}
        """Each peer's training speed in its last whole round, on a scale where the first measured median is 1."""
        self._on_time: set[str] = set()
        """The members that were training when the last round that averaged was signed."""
        self._late_starters: set[str] = set()
        """The peers that got their samples in the middle of this round. Their work says nothing about their speed."""
        self._interrupted = 0
        """How many of this peer's next contributions span a rest, and so understate its speed."""
        self._head_start: float | None = None
        """This peer's speed as a multiple of the median, if its step times have shown it to be fast."""
        self.share = 0.0
        """This peer's expected share of a round's tokens, or 0 if it is unknown."""
        self._budget_share = 0.0
        """Its share if the suspects count too, as their tokens do for the chain's budget."""
        self._share_before = 0.0
        """The value of ``_budget_share`` before the last commit that averaged."""
        self.batch = context.manifest.batch / max(self._rules.nodes, 1)
        """This peer's sample units in a step, or 0 if the run does not divide its batch."""

    # --- who takes part

    def note(self, roster: Roster) -> None:
        """Remember the members of a committed roster, and in a robust run also their limits and turns."""
        self.members = roster.members
        if not self._manifest.ruleset.has_allowances:  # A stored chain can be robust without them.
            return
        self._note_contributors(roster)
        for member in roster.members:
            self._token_multiples[PeerId(member.peer)] = token_multiple(member, self._manifest)
            if member.weight:
                self.had_turn(PeerId(member.peer), roster.fragment)
                if member.peer == self._context.me:
                    self._advice.note_own_work(member, roster, self._manifest.merging.step_multiple(member))

    def _note_contributors(self, roster: Roster) -> None:
        if roster.parts:
            self.contributors.append({member.peer for member in roster.members if member.weight})
        elif not self.contributors:
            # So far there were only rounds for leases. Count the members that have taken steps as contributors, so that
            # the first roster with work can also be checked for omitting most of them.
            training = {member.peer for member in roster.members if member.steps}
            if training:
                self.contributors.append(training)

    def had_turn(self, peer: PeerId, fragment: int) -> None:
        """Record that a peer had its turn in a fragment's rounds, so that :meth:`in_turn` prefers longer waits."""
        self._turns.setdefault(peer, {})[fragment] = self._context.transport.now()

    def in_turn(self, live: Mapping[PeerId, Report], fragment: int) -> list[PeerId]:
        """Return the live peers in the order in which they get the seats of the next round."""

        def last_turn(peer: PeerId) -> float:
            return self._turns.get(peer, {}).get(fragment, float("-inf"))

        # Anybody can report many tokens, so in robust runs and those with seats they only break ties between peers that
        # have waited equally long.
        if self._manifest.has_seats:
            # The peers that do not fit stand by, so the members of the last roster keep their seats.
            seated = {member.peer for member in self.members}
            return sorted(live, key=lambda peer: (peer not in seated, last_turn(peer), -live[peer].tokens))
        if self._rules.robust:
            return sorted(live, key=lambda peer: (live[peer].tokens == 0, last_turn(peer), -live[peer].tokens))
        return sorted(live, key=lambda peer: -live[peer].tokens)

    # --- how much of a report makes a round due

    def counted(self, reports: Mapping[PeerId, Report]) -> list[Report]:
        """Return the reports, in order, with each peer's tokens limited to its multiple of the median tokens.

        With multiples of 2, reports of 100, 100 and 900 tokens count as 100, 100 and 200.
        """
        if not self._rules.robust or self._rules.by != "tokens":
            return list(reports.values())
        default_multiple = max(self._rules.allowance, OPEN_SPEED if self._rules.nodes else 1)
        multiples = [self._token_multiples.get(peer, default_multiple) for peer in reports]
        believed = [self._believed_tokens(peer, report) for peer, report in reports.items()]
        counted: list[Report] = []
        for report, tokens in zip(reports.values(), counted_within(believed, multiples), strict=True):
            if tokens == report.tokens:
                counted.append(report)
            else:
                # Its further training adds nothing, so the schedule treats it like a peer without samples.
                counted.append(msgspec.structs.replace(report, tokens=tokens, leased=0))
        return counted

    def _believed_tokens(self, peer: PeerId, report: Report) -> int:
        """Return a report's tokens. A suspect has at most one, so that it still counts as a peer with tokens."""
        return min(report.tokens, 1) if peer in self._suspects else report.tokens

    def arriving(self, peer: PeerId, report: Report) -> Report:
        """Return a report with only the tokens that the peer's link is expected to deliver.

        If a quarter of a slow member's last contribution arrived, a report of 800 tokens counts as 200.
        """
        if peer not in self._slow or not report.tokens:
            return report
        tokens = round(report.tokens * self._work[peer].arrived)
        return msgspec.structs.replace(report, tokens=max(tokens, 1))

    # --- this peer's share of the batch

    def note_commit(self, body: Body) -> None:
        """Record the work, the suspects and who yields a seat after a commit, and size this peer's batch by them."""
        manifest = self._manifest
        is_by_tokens = self._rules.by == "tokens"
        if not (manifest.batch or is_by_tokens):
            return
        self.yielding = ""
        if body.chunks:
            self._share_before = self._budget_share
            self._note_work(body)
            self._late_starters.clear()
        elif any(member.steps for member in body.roster.members):
            self._late_starters |= {member.peer for member in body.roster.members if not member.steps}
        if is_by_tokens and body.outer_step == manifest.outer_steps:
            self._advice.note_end(body.tokens)
        trainers = body.roster.members
        if body.chunks:
            # Leave out the members that brought nothing and ask for no samples, since they are not training. After a
            # round for leases all members stay, because all state 0 tokens, and one that trains may need no samples.
            trainers = [member for member in trainers if member.weight or member.want]
        self._resize_batch(trainers)

    def anticipate(self, roster: Roster) -> None:
        """Size this peer's batch by the first roster with work, instead of waiting for the longest round of the run."""
        if self._speeds or not roster.parts:
            return
        on_time = (member for member in roster.members if member.peer not in self._late_starters)
        self._note_speeds({member.peer: member.weight for member in on_time if member.weight})
        self._resize_batch(roster.members)

    def note_idle_time(self) -> None:
        """Keep this peer's speed until it has trained through a whole round of every fragment again.

        A node that rests for three quarters of a round would otherwise take a quarter of its batch. It would then take
        four times the median steps, and lose three quarters of its work to the allowance.
        """
        self._interrupted = self._rules.fragments

    def keep_pace(self, step_time_of: Callable[[PeerId], float]) -> None:
        """Raise this peer's batch once, if it steps far faster than the members and no round has shown its speed.

        All nodes start with the median batch, so a fast node would take more steps than its allowance covers.

        Args:
            step_time_of: Returns the seconds of a step that a peer states, or 0.
        """
        me, island = self._context.me, self._context.island
        if self._head_start is not None or me in self._speeds or island is None or not self._manifest.batch:
            return
        own = island.progress()
        others = [step_time_of(PeerId(member.peer)) for member in self.members if member.peer != me]
        known = [seconds for seconds in others if seconds > 0]
        if own.steps < WARM_STEPS or not own.step_time or 2 * len(known) <= len(others):
            return
        factor = median_low([*known, own.step_time]) / own.step_time
        if factor > FASTER:
            self._head_start = min(factor, GROWTH)
            self._resize_batch(self.members)

    def _resize_batch(self, trainers: list[Member]) -> None:
        """Give this peer its share of the batch, if the run divides it.

        Shares follow speeds, so that all nodes take a step in the same time. Of a batch of 64, nodes with the speeds
        1, 1 and 2 take 16, 16 and 32.
        """
        me = self._context.me
        island = self._context.island
        if not self._manifest.batch or island is None:
            return
        trusted = [member.peer for member in trainers if member.peer not in self._suspects]
        speeds = {peer: self._speeds.get(peer, 0.0) for peer in [*trusted, me]}
        if self._head_start is not None and not speeds[me]:
            # It stands in for this peer's speed, and the peers without one count like the median.
            usual = median_low([speed for speed in speeds.values() if speed] or [1.0])
            speeds = {peer: speed or usual for peer, speed in speeds.items()} | {me: self._head_start * usual}
        delivered = {peer: self._work[peer].arrived for peer in self._slow}
        self.share = share_of(me, speeds, delivered)
        everyone = {member.peer: self._speeds.get(member.peer, 0.0) for member in trainers} | speeds
        self._budget_share = share_of(me, everyone, delivered)
        # To return to the budget, rounds by steps scale the batch. Rounds by tokens scale `schedule` instead.
        stretch = self.stretch() if self._rules.by == "steps" else 1.0
        by_speed = self.share * stretch * self._manifest.batch
        wanted = max(by_speed, self._smallest_batch(speeds))
        self.batch = min(wanted, GROWTH * self.batch)
        island.set_batch(self.batch)

    def _smallest_batch(self, speeds: dict[str, float]) -> float:
        """Return the batch with which this peer steps as fast as the median one does with a single sample unit.

        No node takes less than one unit. If that slows the median node down, our surplus steps would be trimmed.
        """
        own = speeds[self._context.me]
        if not (own and self._manifest.is_elastic):
            return 1.0
        usual = median_high(speed for speed in speeds.values() if speed)
        relative_speed = own / usual  # A node that is three times as fast as the median one takes 3 units.
        return min(max(relative_speed, 1.0), self._manifest.batch)

    def _note_work(self, body: Body) -> None:
        """Record what each member's work has counted for in a commit that averaged."""
        manifest = self._manifest
        members = body.roster.members
        work = dict(zip((member.peer for member in members), work_of(body, manifest), strict=True))
        self._note_speeds(self._whole_rounds_in(work))
        if self._interrupted and any(member.weight and member.nonce == self._context.nonce for member in members):
            self._interrupted -= 1
        self._work = work
        self._steps_per_round = steps_per_round(body, manifest)
        self._on_time = {member.peer for member in members if member.steps}
        slow = (members[number] for number in body.roster.slow)
        self._slow = {member.peer for member in slow if member.weight}
        self._clipped.append(doubted_in(body, manifest))
        self._suspects = suspects_of(self._clipped)
        if has_passed(body, ROTATION * self._rules.fragments, manifest):
            self.yielding = min(work, key=lambda peer: work[peer].counted)

    def _whole_rounds_in(self, work: dict[str, Work]) -> dict[str, int]:
        """Return the allowed tokens of the members that have trained for exactly one round.

        Such a member was training in the previous roster too. A peer that has just started or has missed a round has
        trained for a shorter or longer time, so it is left out and keeps its last speed.
        """
        tokens = {peer: done.allowed for peer, done in work.items() if done.allowed and peer not in self._late_starters}
        if not self._speeds:
            return tokens  # No speed is known yet, so there is none to keep.
        return {peer: count for peer, count in tokens.items() if peer in self._on_time}

    def _note_speeds(self, work: Mapping[str, int]) -> None:
        """Take the peers' speeds from the tokens or steps that they have trained in the same time."""
        if self._interrupted:
            work = {peer: count for peer, count in work.items() if peer != self._context.me}
        if not work:
            return
        # Scale by the peers that were measured before, so that all stay comparable with those that missed this round.
        changes = [math.log(self._speeds[peer] / count) for peer, count in work.items() if peer in self._speeds]
        usual_speed = median_high(self._speeds.values() or [1.0])
        scale = math.exp(median(changes)) if changes else usual_speed / median_high(work.values())
        self._speeds |= {peer: count * scale for peer, count in work.items()}

    # --- the budget

    @property
    def schedule(self) -> Schedule:
        """The run's schedule, with the tokens that the next round needs."""
        schedule = self._manifest.schedule
        if self._rules.by != "tokens":
            return schedule
        return replace(schedule, every=schedule.every * self.stretch())

    def stretch(self) -> float:
        """Return the next round's tokens as a multiple of the planned ones: below 1 if earlier rounds had too many."""
        if self._context.replica is None:
            return 1.0
        position = self._context.replica.position
        return stretch_of(position.head.outer_step, position.tokens, self._manifest, self._steps_per_round)

    @property
    def can_wait(self) -> bool:
        """Whether a round may be longer than planned, because the run can still come back to its budget."""
        if self._manifest.is_elastic:
            return True  # Its commit can skip outer steps.
        shortest_round = STRETCH[0]
        return self._rules.nodes > 0 and self.stretch() > shortest_round

    def tokens_left(self) -> float:
        """Return this peer's share of the tokens that the chain has yet to count, or infinity if that is unknown."""
        if not (self._manifest.is_elastic and self.share):
            return math.inf
        position = self._context.replica.position
        # A peer that has missed one round still trains its own share, so the others must not take that over.
        share = min(self._budget_share, self._share_before or 1.0)
        return share * tokens_left(position.head.outer_step, position.tokens, self._manifest)

    def forget(self, peer: PeerId) -> None:
        self._token_multiples.pop(peer, None)
        self._turns.pop(peer, None)
        self._speeds.pop(peer, None)
