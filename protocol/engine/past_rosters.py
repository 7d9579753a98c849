"""What a peer concludes from committed rosters: allowances, turns, its share of the batch and the next round's size."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from operator import attrgetter
from statistics import median_high, median_low
from typing import Protocol

import msgspec

from atoll.protocol.averaging.island import Island
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.refusal_log import Refusals
from atoll.protocol.diloco.robust import counted_within
from atoll.protocol.diloco.round_schedule import Schedule
from atoll.protocol.membership.seats import ROTATION
from atoll.protocol.rules.counting.budget import STRETCH, has_passed, stretch_of, tokens_left
from atoll.protocol.rules.counting.contributions import averaged_of
from atoll.protocol.rules.counting.work import OPEN_SPEED, Work, token_speed, work_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.offenders import ROUNDS
from atoll.protocol.rules.shares import doubted_in, share_of, suspects_of
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import Body, Member, Seal
from atoll.protocol.wire.transport import PeerId, Transport

SURPLUS, SURPLUS_ROUNDS = 1.5, 3
"""A node tells its user once it has trained this multiple of its allowance in so many rounds in a row."""
OVERSHOOT = 0.03
"""The share of the budget by which a run may exceed it without a warning."""
RECENT = 4
GROWTH = 4
"""The largest factor by which one commit raises a node's batch. Its trainer must not seem to hang."""


class _Core(Protocol):
    """What is needed of the peer's :class:`.context.Context`, which holds the rosters."""

    manifest: Manifest
    transport: Transport
    me: PeerId
    island: Island | None
    events: Refusals
    replica: Replica


class PastRosters:
    """Knows each peer's allowance and last turn, so that reported tokens neither start rounds nor win seats."""

    def __init__(self, core: _Core) -> None:
        self._context = core
        self._manifest = core.manifest
        self._rules = core.manifest.round
        self._speeds: dict[PeerId, int] = {}
        self._turns: dict[PeerId, dict[int, float]] = {}
        """Per peer and fragment, when it last contributed or was invited by us."""
        self._surplus_rounds = 0
        self.fewest_steps = 0.0
        """The steps below which this peer contributes nothing to the next round, because it has only just begun."""
        self.members: list[Member] = []
        """The last committed roster."""
        self.contributors: deque[set[str]] = deque(maxlen=RECENT)
        """The members with weight in each of the last rosters that had any."""
        self.batch = core.manifest.batch / max(self._rules.nodes, 1)
        """This peer's sample units in a step, or 0 if the run does not divide its batch."""
        self.share = 0.0
        """This peer's expected share of a round's tokens, or 0 if it is unknown."""
        self._work: dict[str, Work] = {}
        """Each member's work in the last commit that averaged."""
        self._paces: dict[str, float] = {}
        """Each peer's speed in its last whole round, relative to the others."""
        self._slow: list[str] = []
        """The slow members of that commit."""
        self.yielding = ""
        """The member that should give its seat to a node that stands by, if the last commit has ended a rotation."""
        self._doubted: deque[dict[str, float]] = deque(maxlen=ROUNDS)
        self._suspects: set[str] = set()
        """How much of each member's work the last commits have rejected, and those who have lost too much."""
        self._disbelieved = 0.0
        """In a run whose chain counts all tokens, those of suspects that this process has seen."""

    @property
    def schedule(self) -> Schedule:
        """The run's schedule, with the tokens that the next round needs."""
        schedule = self._manifest.schedule
        return replace(schedule, every=schedule.every * self._stretch()) if self._rules.by == "tokens" else schedule

    def _stretch(self) -> float:
        if self._manifest.protocol < 5 or self._context.replica is None:
            return 1.0  # Older runs keep the size of their rounds.
        position = self._context.replica.position
        return stretch_of(position.head.outer_step, position.tokens - self._disbelieved, self._manifest)

    def note(self, seal: Seal) -> None:
        """Take note of a committed roster."""
        self.members, speed_of = seal.members, self._manifest.merging.speed_of
        if speed_of is None:
            return
        self.fewest_steps = self._fewest_steps_after(seal)
        if seal.parts:
            self.contributors.append({member.peer for member in seal.members if member.weight})
        elif not self.contributors and (training := {member.peer for member in seal.members if member.steps}):
            self.contributors.append(training)  # The first round with work should not omit most peers either.
        for member in seal.members:
            self._speeds[PeerId(member.peer)] = token_speed(member, self._manifest)
            if member.weight:
                self.had_turn(PeerId(member.peer), seal.fragment)
                if member.peer == self._context.me:
                    size = attrgetter("steps" if self._rules.nodes else "weight")
                    usual = median_high(size(other) for other in seal.members if other.weight)
                    self._warn_of_surplus(size(member) / max(usual, 1), speed_of(member))

    def _fewest_steps_after(self, seal: Seal) -> float:
        """Return a quarter of the others' steps if this peer had none in a roster, and they can do without it."""
        rules = self._rules
        is_new = any(member.peer == self._context.me and not member.steps for member in seal.members)
        training = [member.steps for member in seal.members if member.steps > rules.inner_steps]
        if not (is_new and self._manifest.is_elastic and len(training) >= rules.quorum):
            return 0.0
        # After a round for leases, the others still have the steps that they stated in it.
        return (median_low(training) if seal.leases else rules.inner_steps) / 4

    def divide(self, body: Body) -> None:
        """Size this peer's part of the next round by the commit that it has just applied."""
        manifest, members = self._manifest, body.seal.members
        if manifest.protocol < 5 or not (manifest.batch or self._rules.by == "tokens"):
            return
        self.yielding = ""
        if body.chunks:
            self._note_work(body)
        if self._rules.by == "tokens" and body.outer_step == manifest.outer_steps:
            self._warn_of_overshoot(body.tokens)
        self._resize([one.peer for one in members if one.weight or one.want or not body.chunks])

    def anticipate(self, seal: Seal) -> None:
        """Size this peer's part by the first roster with work, without waiting for its commit.

        Until then all nodes have equal batches, so the fast ones take more steps than their allowance covers. That
        first round is also the longest, because no link has been measured.
        """
        if self._paces or not (self._manifest.trains_through and seal.parts):
            return
        tokens = {member.peer: member.weight for member in seal.members if member.weight}
        # The members have started at different times. Their steps since the last roster all cover the same time.
        earlier = {member.peer: member.steps for member in self.members}
        since = {one.peer: one.steps - earlier[one.peer] for one in seal.members if one.peer in tokens.keys() & earlier}
        if 2 * median_high(since.values() or [0]) >= self._rules.inner_steps:
            tokens = {peer: steps for peer, steps in since.items() if steps > 0}
        self._note_paces(tokens)
        self._resize([member.peer for member in seal.members])

    def _resize(self, trainers: list[str]) -> None:
        """Give this peer its share of the batch, if the run divides it."""
        manifest = self._manifest
        if not manifest.batch or self._context.island is None:
            return
        trusted = (peer for peer in trainers if peer not in self._suspects or peer == self._context.me)
        paces = {peer: self._paces.get(peer, 0.0) for peer in trusted}
        self.share = share_of(self._context.me, paces, {peer: self._work[peer].arrived for peer in self._slow})
        stretch = self._stretch() if self._rules.by == "steps" else 1.0  # Such rounds can change only by their batch.
        self.batch = min(max(self.share * stretch * manifest.batch, 1), GROWTH * self.batch)
        self._context.island.set_batch(self.batch)

    def _note_work(self, body: Body) -> None:
        manifest, members = self._manifest, body.seal.members
        before = {peer for peer, work in self._work.items() if work.allowed}
        if not self._paces:
            before = {member.peer for member in members}
        self._work = {member.peer: work for member, work in zip(members, work_of(body, manifest), strict=True)}
        self._note_paces({peer: work.allowed for peer, work in self._work.items() if work.allowed and peer in before})
        self._slow = [members[number].peer for number in body.seal.slow if members[number].weight]
        self._doubted.append(doubted_in(body, manifest))
        self._suspects = suspects_of(self._doubted)
        if has_passed(body, ROTATION * self._rules.fragments, manifest):
            self.yielding = min(self._work, key=lambda peer: self._work[peer].counted)
        if manifest.budget.by == "steps":
            averaged = zip(members, averaged_of(body.seal, body.chunks, manifest.layout), strict=True)
            self._disbelieve(sum(tokens * (1 - self._believed(one)) for one, tokens in averaged if one.weight))

    def _note_paces(self, tokens: Mapping[str, int]) -> None:
        """Take the speeds from the tokens of the members that have trained for exactly one round.

        A peer that has just started or has missed a round has trained for another time, so it keeps its last speed.
        """
        if not tokens:
            return
        # The scale is that of the speeds known so far, which stays the same whoever is missing from this round.
        scale = median_high(self._paces.get(peer, 1.0) for peer in tokens) / median_high(tokens.values())
        self._paces |= {peer: count * scale for peer, count in tokens.items()}

    def _believed(self, member: Member) -> float:
        """Return the share of a member's stated tokens that is believed."""
        return 0.0 if member.peer in self._suspects else self._work[member.peer].allowed / member.weight

    def _disbelieve(self, tokens: float) -> None:
        """Take tokens out of the budget's count, and say so once when they can make the run overshoot it."""
        limit = OVERSHOOT * self._manifest.round_tokens * self._manifest.budget.rounds
        if self._disbelieved < limit <= self._disbelieved + tokens:
            self._context.events(
                "warning",
                message=f"the run may train over {OVERSHOOT:.0%} more tokens than its budget, and repeat some "
                "data, because the work of members that are clipped or exceed their allowance does not count. "
                "`atoll status` and the run's page show who they are",
            )
        self._disbelieved += tokens

    def _warn_of_overshoot(self, tokens: int) -> None:
        """Say so if even the shortest rounds have not kept a run that ends with ``tokens`` within its budget."""
        start, rules, rounds = self._manifest.start, self._rules, self._manifest.budget.rounds
        planned = rounds - start.head.outer_step / rules.fragments
        excess = (tokens - start.tokens - self._disbelieved) / rules.every - planned
        if excess > max(OVERSHOOT * rounds, 1 / rules.inner_steps):
            self._context.events(
                "warning",
                message=f"the run has trained {excess / rounds:.0%} more tokens than its budget, probably because "
                "nodes keep training while a round forms. Raise round.inner_steps to make rounds longer",
            )

    def tokens_left(self) -> float:
        """Return this peer's share of the tokens that the chain has yet to count, or infinity if that is unknown."""
        if not (self._manifest.is_elastic and self.share):
            return math.inf
        position = self._context.replica.position
        return self.share * tokens_left(position.head.outer_step, position.tokens, self._manifest)

    def had_turn(self, peer: PeerId, fragment: int) -> None:
        self._turns.setdefault(peer, {})[fragment] = self._context.transport.now()

    def in_turn(self, live: Mapping[PeerId, Report], fragment: int) -> list[PeerId]:
        """Return the live peers in the order in which they get seats: those with tokens first, the longest waiting
        first among them. A run without allowances goes by tokens alone. Where the others stand by, seats are kept."""
        seated = {member.peer for member in self.members}

        def place(peer: PeerId) -> tuple[bool, float, int]:
            if self._manifest.has_seats:
                return peer not in seated, 0.0, -live[peer].tokens
            turn = self._turns.get(peer, {}).get(fragment, float("-inf")) if self._rules.is_guarded else 0.0
            return not live[peer].tokens, turn, -live[peer].tokens

        return sorted(live, key=place)

    def counted(self, reports: Mapping[PeerId, Report]) -> list[Report]:
        """Return the reports with only the tokens that count. A peer beyond its allowance cannot add to them."""
        if not self._rules.is_guarded or self._rules.by != "tokens":
            return list(reports.values())
        usual = max(self._rules.allowance, OPEN_SPEED if self._rules.nodes else 1)
        speeds = [self._speeds.get(peer, usual) for peer in reports]
        tokens = [min(one.tokens, 1) if peer in self._suspects else one.tokens for peer, one in reports.items()]
        counts = counted_within(tokens, speeds)
        return [
            report if tokens == report.tokens else msgspec.structs.replace(report, tokens=tokens, leased=0)
            for report, tokens in zip(reports.values(), counts, strict=True)
        ]

    def arriving(self, peer: PeerId, report: Report) -> Report:
        """Return a report with only the tokens that the peer's link is expected to deliver."""
        if peer not in self._slow or not report.tokens:
            return report
        return msgspec.structs.replace(report, tokens=max(round(report.tokens * self._work[peer].arrived), 1))

    @property
    def can_wait(self) -> bool:
        """Whether a round may be longer than planned, because the run can still come back to its budget."""
        return self._manifest.is_elastic or (self._rules.nodes > 0 and self._stretch() > STRETCH[0])

    def forget(self, peer: PeerId) -> None:
        self._speeds.pop(peer, None)
        self._turns.pop(peer, None)
        self._paces.pop(peer, None)

    def _warn_of_surplus(self, times: float, speed: int) -> None:
        commits = SURPLUS_ROUNDS * self._rules.fragments
        if self._surplus_rounds == commits:
            return
        self._surplus_rounds = self._surplus_rounds + 1 if times >= SURPLUS * speed else 0
        if self._surplus_rounds < commits:
            return
        wanted = min(round(times), self._manifest.most_speed)
        if speed == self._manifest.most_speed:
            remedy = "No run allows more; with several GPUs, run one node on each"
        elif self._context.manifest.access.admit == "ticket":
            remedy = f"Ask the organiser for an invitation from `atoll ticket issue --speed {wanted}`"
        else:
            remedy = f"An organiser who trusts all peers can raise it with `atoll run set round.allowance={wanted}`"
        if self._rules.nodes:  # It also happens if most members cannot take a round's steps even with a batch of one.
            remedy += ". If this is a loop of your own, take `run.batch_size` samples in each step instead"
        self._context.events(
            "warning",
            message=f"this node trains {times:.1f} times as much as the median member, but its allowance is "
            f"{speed}, so its updates are scaled down. {remedy}",
        )
