"""Adds up how much of each contributor's work has passed clipping, for an organiser who considers a rewind."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from atoll.protocol.diloco.robust import FULL
from atoll.protocol.rules.counting.contributions import averaged_of
from atoll.protocol.rules.counting.work import REJECTED
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.box import box_of_member
from atoll.protocol.wire.messages import Body


@dataclass
class Influence:
    """The work in some commits, by the id of each member's box, or else its own."""

    arrived: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    """The stated tokens that have reached the reducers."""
    merged: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    """The part of those that clipping has left."""
    first_steps: dict[str, int] = field(default_factory=dict)
    """The outer step before the first commit through which a member can have changed the model."""

    @classmethod
    def of_all(cls, parts: Iterable[Influence]) -> Influence:
        """Return the sum over the phases or chains of a run."""
        total = cls()
        for part in parts:
            for box, tokens in part.arrived.items():
                total.arrived[box] += tokens
                total.merged[box] += part.merged[box]
            for box, step in part.first_steps.items():
                total._note_effect(box, step)
        return total

    def add(self, body: Body, step_before: int, manifest: Manifest) -> None:
        """Add a valid commit, whose parent has the outer step ``step_before``."""
        if not body.chunks:
            return
        averaged = averaged_of(body.roster, body.chunks, manifest.layout)
        for number, member in enumerate(body.roster.members):
            box = box_of_member(member)
            clipped = body.clipped[number] / FULL if body.clipped else 0.0
            self.arrived[box] += averaged[number]
            self.merged[box] += averaged[number] * (1 - clipped)
            # Without checks, any member may have changed the model as a reducer.
            if not manifest.ruleset.is_checked or (member.weight and clipped < REJECTED):
                self._note_effect(box, step_before)

    def first_step(self, boxes: Collection[str]) -> int | None:
        """Return the last outer step that none of ``boxes`` has changed, or None if they have changed nothing."""
        return min((step for box, step in self.first_steps.items() if box in boxes), default=None)

    def merged_share(self, boxes: Collection[str]) -> float | None:
        """Return the share of the work of ``boxes`` that clipping has left, or None if none has arrived."""
        arrived = sum(self.arrived.get(box, 0.0) for box in boxes)
        return round(self._merged_of(boxes) / arrived, 4) if arrived else None

    def model_share(self, boxes: Collection[str]) -> float:
        """Return the share of all merged work that came from ``boxes``."""
        return round(self._merged_of(boxes) / (sum(self.merged.values()) or 1.0), 4)

    def _merged_of(self, boxes: Collection[str]) -> float:
        return sum(self.merged.get(box, 0.0) for box in boxes)

    def _note_effect(self, box: str, step: int) -> None:
        self.first_steps[box] = min(self.first_steps.get(box, step), step)
