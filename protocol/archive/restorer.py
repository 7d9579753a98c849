"""Finds and rebuilds the past states of a chain, across the phases that lead to its newest state. Functions block."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.errors import AtollError, PeerMisbehaved
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.allotments import cursor_after
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import base_at
from atoll.protocol.storage.checkpoints import Checkpoint
from atoll.protocol.wire.messages import NO_DIGEST, Body, Head, hash_of, head_of
from atoll.protocol.wire.transition import Base

from .history import History
from .reader import Key
from .verifier import check_hashes


class Tip(NamedTuple):
    """The last commit of one phase's chain that leads to the run's newest state."""

    restorer: Restorer
    head: Head
    digest: bytes | None
    """The digest of the state after the commit, if that is known."""
    is_held: bool
    """Whether the archive's peer has that state."""


@dataclass(frozen=True)
class Stretch:
    """States that can be restored: a first one, and those that the averages of the commits after it lead to.

    A step that a commit has skipped belongs to the state before that commit.
    """

    tip: Tip
    heights: range
    outer_steps: range
    checkpoint: Checkpoint | None = None
    """The first state, if a checkpoint holds it. Below a gap, only its metadata says where it stands."""

    def _height_at(self, outer_step: int) -> int:
        return self.tip.restorer.history.ancestry.last_up_to(outer_step, self.heights[1:])

    def is_skipped(self, outer_step: int) -> bool:
        """Return whether one of its outer steps has no state of its own."""
        height = self._height_at(outer_step)
        if height == self.heights.start:
            return outer_step != self.outer_steps.start
        return outer_step != self.tip.restorer.history.ancestry.outer_step(height)

    def base(self, outer_step: int) -> Base:
        """Return the state for one of its outer steps. Raises :class:`PeerMisbehaved` if a commit is damaged."""
        restorer, head, digest, _ = self.tip
        chain = restorer.chain
        height = self._height_at(outer_step)
        if height == 0:
            return base_at(chain, chain.start.head, NO_DIGEST, 0, 0)
        if height == self.heights.start and (held := self.checkpoint) is not None:
            return Base(chain.run_id, held.head, held.digest, held.position.tokens, held.position.cursor)
        ancestry = restorer.history.ancestry
        if height < head.height:
            child = restorer.body(ancestry.key(height + 1))
            key, digest = Key.before(child), child.state
        else:
            key = Key.of(head.height, head.id)
        assert digest is not None
        body = restorer.body(key)
        return Base(chain.run_id, head_of(body, hash_of(body)), digest, body.tokens, cursor_after(body))


class Restorer:
    """The states in the history of one phase's chain."""

    def __init__(self, history: History, chain: Manifest) -> None:
        self.history = history
        self.chain = chain

    def body(self, key: Key) -> Body:
        """Read a commit. Raises :class:`PeerMisbehaved` if it is missing or damaged."""
        if (stored := self.history.reader.get(key)) is None:
            raise PeerMisbehaved("it is missing")
        return stored.commit().body

    def stretches(self, tip: Tip, lowest: int, *, has_start: bool) -> list[Stretch]:
        """Return the restorable states up to a tip, lowest first.

        Args:
            tip: The newest commit.
            lowest: The result of :meth:`.Ancestry.follow` for it.
            has_start: Whether the state from which the chain starts can be rebuilt.
        """
        ancestry = self.history.ancestry
        top = tip.head.height
        # Only the next commit attests a state, so that of the newest needs its digest from elsewhere.
        highest = top if tip.digest is not None else top - 1
        found: list[Stretch] = []

        def add(height: int, outer_step: int, checkpoint: Checkpoint | None, is_linked: bool) -> None:
            if found and height in found[-1].heights:
                return
            last = max(ancestry.replayable_from(height, highest), height) if is_linked else height
            last_step = outer_step if last == height else ancestry.outer_step(last)
            if is_linked and last < top:
                last_step = max(last_step, ancestry.outer_step(last + 1) - 1)
            found.append(Stretch(tip, range(height, last + 1), range(outer_step, last_step + 1), checkpoint))

        if has_start:
            add(0, self.chain.start.head.outer_step, None, is_linked=lowest == 1)
        for held in sorted(self.history.checkpoints.all(), key=lambda held: held.head.height):
            key = Key.of(held.head.height, held.id)
            is_linked = lowest - 1 <= key.height < top and ancestry.parent(key.height + 1) == key
            if key.height > 0 and (is_linked or key.height < lowest or held.head == tip.head):
                add(key.height, held.head.outer_step, held, is_linked)
        if tip.is_held and lowest <= top == highest:
            add(top, tip.head.outer_step, None, is_linked=False)
        return found

    def way_to(self, head: Head) -> tuple[Checkpoint | None, list[Key]] | None:
        """Return the nearest checkpoint below ``head``, or None for the chain's start, and the commits from there on.

        The result is None if one of these commits or its averages are missing.
        """
        checkpoints = {Key.of(held.head.height, held.id): held for held in self.history.checkpoints.all()}
        key = Key.of(head.height, head.id)
        keys = []
        while key.height > 0 and key not in checkpoints:
            links = self.history.reader.links(key)
            if not links or not self.history.has_averages(key):
                return None
            keys.append(key)
            key = Key(key.height - 1, links[0].parent)
        return checkpoints.get(key), keys[::-1]

    def replay(self, state: GlobalState, checkpoint: Checkpoint | None, keys: Sequence[Key]) -> GlobalState:
        """Apply the commits of :meth:`way_to` to the state at which they begin."""
        chain = self.chain
        position = chain.start if checkpoint is None else checkpoint.position
        replica = Replica(chain, chain.layout, get_codec(chain.codec.format), state, position)
        for key in keys:
            body = self.body(key)
            chunks = self.history.reader.averages(key) or []
            check_hashes(body, chunks)
            replica.apply(body, hash_of(body), chunks)
        return replica.state


def stretches_of(tips: Sequence[Tip]) -> list[Stretch] | None:
    """Return the restorable states of a chain's phases, oldest first, or None if this has to be called again.

    The first calls after a start index the history, a piece at a time. Later ones do not depend on its length.
    """
    found: list[Stretch] = []
    for tip in tips:
        history, chain = tip.restorer.history, tip.restorer.chain
        lowest = history.ancestry.follow(Key.of(tip.head.height, tip.head.id))
        if lowest is None:
            return None
        # A phase's own copy of its base is thinned like any checkpoint, but the previous phase may lead to that state.
        is_led_to = bool(found and chain.bases) and _ends_in(found[-1], chain.bases[chain.index])
        found += tip.restorer.stretches(tip, lowest, has_start=history.has_initial or is_led_to)
    return found


def _ends_in(stretch: Stretch, base: Base) -> bool:
    return stretch.tip.restorer.chain.run_id == base.chain and base.head.height in stretch.heights


def rebuild(base: Base, restorers: Mapping[bytes, Restorer]) -> GlobalState | None:
    """Replay the history up to a base from the nearest stored state. Returns None unless that gives its digest.

    ``restorers`` has the chains by run id, because that state may be in an earlier phase.
    """
    legs = []
    goal = base
    while True:
        restorer = restorers.get(goal.chain)
        if restorer is None or (way := restorer.way_to(goal.head)) is None:
            return None
        checkpoint, keys = way
        legs.append((restorer, checkpoint, keys))
        if checkpoint is not None or restorer.history.has_initial or not restorer.chain.bases:
            break
        goal = restorer.chain.bases[restorer.chain.index]
    with contextlib.suppress(AtollError, ValueError):
        history = restorer.history
        state = history.initial() if checkpoint is None else history.checkpoints.read(checkpoint)
        for restorer, checkpoint, keys in reversed(legs):
            state = restorer.replay(state, checkpoint, keys)
        if state.digest() == base.digest:
            return state
    return None
