"""What a peer concludes from committed rosters: allowances, turns, its share of the batch and the next round's size."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from operator import attrgetter
from statistics import median_high
from typing import Protocol

import msgspec

from atoll.protocol.averaging.island import Island
from atoll.protocol.base.refusal_log import Refusals
from atoll.protocol.diloco.robust import counted_within
from atoll.protocol.rules.commits import averaged_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.offenders import ROUNDS
from atoll.protocol.rules.shares import (
    OPEN_SPEED,
    believed_tokens,
    delivered_in,
    doubted_in,
    share_of,
    suspects_of,
    token_speed,
)
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import Body, Member, Seal
from atoll.protocol.wire.transport import PeerId, Transport

SURPLUS, SURPLUS_ROUNDS = 1.5, 3
"""A node tells its user once it has trained this multiple of its allowance in so many rounds in a row."""
STRETCH = 0.6, 1.25
"""The least and the most of its usual tokens that a round has in order to bring the run back to its budget."""
RATION = 0.75
"""The share of its usual samples that a peer asks for while the shortest rounds do not bring the run back."""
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


class PastRosters:
    """Knows each peer's allowance and last turn, so that reported tokens neither start rounds nor win seats."""

    def __init__(self, core: _Core) -> None:
        self._core = core
        self._manifest = core.manifest
        self._rules = core.manifest.round
        self._speeds: dict[PeerId, int] = {}
        self._turns: dict[PeerId, dict[int, float]] = {}
        """Per peer and fragment, when it last contributed or was invited by us."""
        self._surplus_rounds = 0
        self.schedule = core.manifest.schedule
        """The run's schedule, with the tokens that the next round needs."""
        self.members: list[Member] = []
        """The last committed roster."""
        self.contributors: deque[set[str]] = deque(maxlen=RECENT)
        """The members with weight in each of the last rosters that had any."""
        self.batch = core.manifest.batch / max(self._rules.nodes, 1)
        """This peer's sample units in a step, or 0 if the run does not divide its batch."""
        self.share = 0.0
        """This peer's expected share of a round's tokens, or 0 if it is unknown."""
        self._work: dict[str, int] = {}
        """The believed tokens of the peers that train, from the last commit that averaged."""
        self._delivered: dict[str, float] = {}
        """The share of its update that each slow member delivered to that commit."""
        self._doubted: deque[dict[str, float]] = deque(maxlen=ROUNDS)
        self._suspects: set[str] = set()
        """How much of each member's work the last commits have rejected, and those who have lost too much."""
        self._disbelieved = 0.0
        """The chain's tokens that do not count towards the budget, as far as this process has seen them."""
        self._is_far_ahead = False

    def note(self, seal: Seal) -> None:
        """Take note of a committed roster."""
        self.members, speed_of = seal.members, self._manifest.merging.speed_of
        if speed_of is None:
            return
        if seal.parts:
            self.contributors.append({member.peer for member in seal.members if member.weight})
        for member in seal.members:
            self._speeds[PeerId(member.peer)] = token_speed(member, self._manifest)
            if member.weight:
                self.had_turn(PeerId(member.peer), seal.fragment)
                if member.peer == self._core.me:
                    size = attrgetter("steps" if self._rules.nodes else "weight")
                    usual = median_high(size(other) for other in seal.members if other.weight)
                    self._warn_of_surplus(size(member) / max(usual, 1), speed_of(member))

    def divide(self, body: Body) -> None:
        """Size the next round, and this peer's part of it, by a commit. Older runs keep their sizes."""
        manifest, members, me = self._manifest, body.seal.members, self._core.me
        if manifest.protocol < 5 or not (manifest.batch or self._rules.by == "tokens"):
            return
        if body.chunks:
            self._delivered = delivered_in(body, manifest)
            self._doubted.append(doubted_in(body, manifest))
            self._suspects = suspects_of(self._doubted)
            believed = believed_tokens(members, self._suspects, manifest)
            counts = list(zip(members, believed, averaged_of(body.seal, body.chunks, manifest.layout), strict=True))
            self._disbelieve(sum(done * (1 - count / one.weight) for one, count, done in counts if one.weight))
            # A peer that has only just started has trained for a part of the round, which says little of its speed.
            is_known = {peer for peer, tokens in self._work.items() if tokens} or {one.peer for one in members}
            work = {one.peer: count * (one.peer in is_known) for one, count, _ in counts if one.weight or one.want}
            self._work = {one.peer: count for one, count, _ in counts}
        else:
            work = {one.peer: self._work.get(one.peer, 0) for one in members}
        stretch = self._stretch(body)
        self._is_far_ahead = stretch == STRETCH[0]
        if self._rules.by == "tokens":
            if body.outer_step == manifest.outer_steps:
                self._warn_of_overshoot(body.tokens)
            self.schedule, stretch = replace(manifest.schedule, every=self._rules.every * stretch), 1.0
        if manifest.batch and self._core.island is not None:
            trusted = {peer: tokens for peer, tokens in work.items() if peer not in self._suspects}
            self.share = share_of(me, trusted, self._delivered)
            self.batch = min(max(self.share * stretch * manifest.batch, 1), GROWTH * self.batch)
            self._core.island.set_batch(self.batch)

    def _disbelieve(self, tokens: float) -> None:
        """Take tokens out of the budget's count, and say so once when they can make the run overshoot it."""
        limit = OVERSHOOT * self._manifest.round_tokens * self._manifest.budget.rounds
        if self._disbelieved < limit <= self._disbelieved + tokens:
            self._core.events(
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
            self._core.events(
                "warning",
                message=f"the run has trained {excess / rounds:.0%} more tokens than its budget, probably because "
                "nodes keep training while a round forms. Raise round.inner_steps to make rounds longer",
            )

    def _stretch(self, body: Body) -> float:
        """Return the factor on the next round's tokens that makes up for those that earlier rounds lacked or added."""
        start, fragments = self._manifest.start, self._rules.fragments
        steps = body.outer_step - start.head.outer_step
        if steps < fragments or self._rules.by == "time":
            return 1.0
        rounds = (steps - (fragments - 1) / 2) / fragments  # The first round of all fragments but one is shorter.
        done = (body.tokens - start.tokens - self._disbelieved) / self._manifest.round_tokens
        return min(max(1 + rounds - done, STRETCH[0]), STRETCH[1])

    def most_units(self, tokens_per_unit: float) -> float:
        """Return the sample units that can count for this peer until the next commit, or infinity."""
        rules, tokens = self._rules, [count for count in self._work.values() if count]
        if not (rules.nodes and tokens and tokens_per_unit):
            return math.inf
        rounds = 1 / rules.fragments + rules.overlap / rules.inner_steps
        most = self._speeds.get(self._core.me, math.inf) * median_high(tokens) * rounds
        if self._is_far_ahead:  # Nodes train on until the call arrives, which can take longer than a very short round.
            most = min(most, RATION * self.share * self._manifest.round_tokens / rules.fragments)
        return most / tokens_per_unit

    def had_turn(self, peer: PeerId, fragment: int) -> None:
        self._turns.setdefault(peer, {})[fragment] = self._core.transport.now()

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
        if peer not in self._delivered or not report.tokens:
            return report
        return msgspec.structs.replace(report, tokens=max(round(report.tokens * self._delivered[peer]), 1))

    @property
    def can_wait(self) -> bool:
        """Whether a round may be longer than planned, because shorter ones can still bring the run back to its budget."""
        return self._rules.nodes > 0 and not self._is_far_ahead

    def forget(self, peer: PeerId) -> None:
        self._speeds.pop(peer, None)
        self._turns.pop(peer, None)

    def _warn_of_surplus(self, times: float, speed: int) -> None:
        if self._surplus_rounds == SURPLUS_ROUNDS:
            return
        self._surplus_rounds = self._surplus_rounds + 1 if times >= SURPLUS * speed else 0
        if self._surplus_rounds < SURPLUS_ROUNDS:
            return
        wanted = min(round(times), self._manifest.most_speed)
        if speed == self._manifest.most_speed:
            remedy = "No run allows more; with several GPUs, run one node on each"
        elif self._core.manifest.access.admit == "ticket":
            remedy = f"Ask the organiser for an invitation from `atoll ticket issue --speed {wanted}`"
        else:
            remedy = f"An organiser who trusts all peers can raise it with `atoll run set round.allowance={wanted}`"
        if self._rules.nodes:  # It also happens if most members cannot take a round's steps even with a batch of one.
            remedy += ". If this is a loop of your own, take `run.batch_size` samples in each step instead"
        self._core.events(
            "warning",
            message=f"this node trains {times:.1f} times as much as the median member, but its allowance is "
            f"{speed}, so its updates are scaled down. {remedy}",
        )
