"""What a peer remembers of the committed rosters of a run with allowances (docs/spec/dishonest-members.md)."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median_high

import msgspec

from atoll.protocol.diloco.robust import counted_within
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import Seal
from atoll.protocol.wire.ticket import MAX_SPEED
from atoll.protocol.wire.transport import PeerId

from .context import Context

SURPLUS, SURPLUS_ROUNDS = 1.5, 3
"""A node tells its user once it has trained this multiple of its allowance in so many rounds in a row."""


class PastRosters:
    """Knows each peer's allowance and last turn, so that reported tokens neither start rounds nor win seats."""

    def __init__(self, core: Context) -> None:
        self._core = core
        self._rules = core.manifest.round
        self._speeds: dict[PeerId, int] = {}
        self._turns: dict[PeerId, dict[int, float]] = {}
        """Per peer and fragment, when it last contributed or was invited by us."""
        self._surplus_rounds = 0

    def note(self, seal: Seal) -> None:
        """Take note of a committed roster."""
        speed_of = self._core.manifest.merging.speed_of
        if speed_of is None:
            return
        for member in seal.members:
            self._speeds[PeerId(member.peer)] = speed_of(member)
            if member.weight:
                self.had_turn(PeerId(member.peer), seal.fragment)
                if member.peer == self._core.me:
                    usual = median_high(other.weight for other in seal.members if other.weight)
                    self._warn_of_surplus(member.weight / usual, speed_of(member))

    def had_turn(self, peer: PeerId, fragment: int) -> None:
        self._turns.setdefault(peer, {})[fragment] = self._core.transport.now()

    def in_turn(self, live: Mapping[PeerId, Report], fragment: int) -> list[PeerId]:
        """Return the live peers in the order in which they get seats: those with tokens first, the longest waiting
        first among them. A run without allowances goes by tokens alone."""

        def place(peer: PeerId) -> tuple[bool, float, int]:
            turn = self._turns.get(peer, {}).get(fragment, float("-inf")) if self._rules.is_guarded else 0.0
            return not live[peer].tokens, turn, -live[peer].tokens

        return sorted(live, key=place)

    def counted(self, reports: Mapping[PeerId, Report]) -> list[Report]:
        """Return the reports with only the tokens that count. A peer beyond its allowance cannot add to them."""
        if not self._rules.is_guarded or self._rules.by != "tokens":
            return list(reports.values())
        speeds = [self._speeds.get(peer, self._rules.allowance) for peer in reports]
        counts = counted_within([report.tokens for report in reports.values()], speeds)
        return [
            report if tokens == report.tokens else msgspec.structs.replace(report, tokens=tokens, leased=0)
            for report, tokens in zip(reports.values(), counts, strict=True)
        ]

    def forget(self, peer: PeerId) -> None:
        self._speeds.pop(peer, None)
        self._turns.pop(peer, None)

    def _warn_of_surplus(self, times: float, speed: int) -> None:
        if self._surplus_rounds == SURPLUS_ROUNDS:
            return
        self._surplus_rounds = self._surplus_rounds + 1 if times >= SURPLUS * speed else 0
        if self._surplus_rounds < SURPLUS_ROUNDS:
            return
        wanted = min(round(times), MAX_SPEED)
        if speed == MAX_SPEED:
            remedy = "No run allows more; with several GPUs, run one node on each"
        elif self._core.manifest.access.admit == "ticket":
            remedy = f"Ask the organiser for an invitation from `atoll ticket issue --speed {wanted}`"
        else:
            remedy = f"An organiser who trusts all peers can raise it with `atoll run set round.allowance={wanted}`"
        self._core.events(
            "warning",
            message=f"this node trains {times:.1f} times as much as the median member, but its allowance is {speed}, "
            f"so its updates are scaled down. {remedy}",
        )
