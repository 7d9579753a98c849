"""Outer-step slots: which outer step a round is for, and how many rounds may be in flight at once.

Fragments take turns, one per outer step, so a round's fragment and base determine its slot. If the overlap is longer
than the interval between rounds (inner steps / fragments), rounds for later slots may form their rosters and reduce
while earlier ones are in flight. Each is signed when its turn comes. This is consensus (docs/spec/protocol.md,
Several rounds in flight).
"""

from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.wire.messages import Head, Roster

from .manifest import Manifest


def slot_after(base: Head, fragment: int, layout: ChunkLayout) -> int:
    """Return a round's slot: the first outer step, from ``base`` on, at which it is ``fragment``'s turn.

    The round's commit must build on a head with this outer step.
    """
    return base.outer_step + (fragment - base.outer_step) % layout.fragments


def slot_of(roster: Roster, layout: ChunkLayout) -> int:
    """Return the slot of a finalised roster."""
    return slot_after(roster.base, roster.fragment, layout)


def reach(outer_step: int, manifest: Manifest) -> int:
    """Return how many slots may have a round in flight, starting with the slot of a head at ``outer_step``.

    From the last regular round on, including the run's closing rounds, only one round runs at a time.
    """
    slots_before_last = manifest.regular_steps - 1 - outer_step
    return max(min(manifest.round.in_flight, slots_before_last), 1)
