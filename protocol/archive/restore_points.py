"""``restore/1``, which lists the past states that an archive can rebuild (docs/spec/archive.md)."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import reduce
from typing import Annotated, NamedTuple

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.cursor import MAX_CURSOR_BYTES
from atoll.protocol.wire.messages import Natural, encode
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .restorer import Stretch

PROTOCOL = "restore/1"
PATIENCE = 60.0
"""Seconds for one answer. The first one after a start waits until the history is indexed."""
MAX_RANGES = 1024
EXACT = 64
"""A range of at most this many outer steps is listed without those that were skipped. The page uses the same number."""


class Segment(NamedTuple):
    """The part of one phase's chain that leads to the run's newest state."""

    chain: Manifest
    end: Base | None
    """The base from which a later phase continued, or None for the running phase."""


def segments(phase: Phase, index: int) -> list[Segment]:
    """Return the segments of one of ``Manifest.chains`` up to ``phase``, oldest first."""
    found = [Segment(phase.manifest.chains[index], None)] if phase.state == "running" else []
    while phase.bases and (source := phase.holding(phase.bases[index])) is not None:
        found.append(Segment(source.manifest.chains[index], phase.bases[index]))
        phase = source
    return found[::-1]


class RestorePoints(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What an archive can restore, among the commits that lead to the run's newest state."""

    ranges: Annotated[list[tuple[Natural, Natural]], msgspec.Meta(max_length=MAX_RANGES)]
    """The outer steps that it can restore in every chain, as pairs of the first and the last."""
    bases: Annotated[list[Base], msgspec.Meta(max_length=32)]
    """The state of each chain at the requested step, or none. Each cursor is the chain's newest."""

    @classmethod
    def of(cls, chains: Sequence[Sequence[Stretch]], outer_step: int | None) -> RestorePoints:
        """Select an outer step, by default the newest, from the restorable states of all chains. It blocks."""
        spans = reduce(_common, map(_spans, chains))
        ranges = [listed for span in spans for listed in _without_skipped(span, chains[0])]
        step = outer_step
        if step is None and spans:
            step = spans[-1][1]
        bases = []
        if step is not None and any(first <= step <= last for first, last in spans):
            with contextlib.suppress(PeerMisbehaved):  # A damaged commit leaves nothing to offer.
                bases = [_base_at(step, stretches) for stretches in chains]
        return cls(ranges[-MAX_RANGES:], bases)


def _spans(stretches: Sequence[Stretch]) -> list[tuple[int, int]]:
    return joined((stretch.outer_steps[0], stretch.outer_steps[-1]) for stretch in stretches)


def _common(ours: list[tuple[int, int]], theirs: list[tuple[int, int]]) -> list[tuple[int, int]]:
    overlaps = ((max(one[0], other[0]), min(one[1], other[1])) for one in ours for other in theirs)
    return [(first, last) for first, last in overlaps if first <= last]


def _holding(outer_step: int, stretches: Sequence[Stretch]) -> Stretch:
    return next(stretch for stretch in reversed(stretches) if outer_step in stretch.outer_steps)


def _without_skipped(span: tuple[int, int], stretches: Sequence[Stretch]) -> list[tuple[int, int]]:
    """Return a short range without the steps that long rounds have skipped. A long one would fall into too many."""
    first, last = span
    if last - first >= EXACT:
        return [span]
    return joined((step, step) for step in range(first, last + 1) if not _holding(step, stretches).is_skipped(step))


def _base_at(outer_step: int, stretches: Sequence[Stretch]) -> Base:
    newest = stretches[-1]
    cursor = newest.base(newest.outer_steps[-1]).cursor
    return msgspec.structs.replace(_holding(outer_step, stretches).base(outer_step), cursor=cursor)


async def serve_points(transport: Transport, find: Callable[[int | None], Awaitable[RestorePoints]]) -> None:
    """Start answering :func:`ask_points` with ``find``, one request at a time."""
    turn = asyncio.Lock()

    async def reply(peer: PeerId, request: tuple[int | None]) -> bytes:
        async with turn:
            return encode(await find(request[0]))

    await serve_requests(transport, PROTOCOL, tuple[Natural | None], reply, admits=anybody, limit=16, timeout=PATIENCE)


async def ask_points(transport: Transport, peer: PeerId, outer_step: int | None = None) -> RestorePoints:
    """Ask an archive what it can restore, and for the bases at ``outer_step``, by default at the newest step.

    Raises:
        TransportError: The peer does not answer, or is no archive.
    """
    request = encode([outer_step])
    limit = (1 << 16) + MAX_CURSOR_BYTES
    return await ask(
        transport, peer, PROTOCOL, request, RestorePoints, limit=limit, timeout=PATIENCE, open_timeout=PATIENCE / 6
    )


async def ask_ranges(transport: Transport, peers: Iterable[PeerId], timeout: float) -> list[tuple[int, int]]:
    """Return the ranges of outer steps that the archives among ``peers`` can restore, as far as they answer in time."""
    asking = (asyncio.wait_for(ask_points(transport, peer), timeout) for peer in peers)
    answers = await asyncio.gather(*asking, return_exceptions=True)
    ranges: set[tuple[int, int]] = set()
    for answer in answers:
        if isinstance(answer, RestorePoints):
            ranges.update(answer.ranges)
    return sorted(ranges)


def joined(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return inclusive ranges in ascending order, with those that touch joined."""
    found: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if found and first <= found[-1][1] + 1:
            found[-1] = (found[-1][0], max(found[-1][1], last))
        else:
            found.append((first, last))
    return found


def describe_ranges(ranges: Iterable[tuple[int, int]]) -> str:
    """Return inclusive ranges as text, such as ``0, 20 to 35``. Ranges that touch are joined."""
    listed = joined(ranges)
    text = ", ".join(str(first) if first == last else f"{first} to {last}" for first, last in listed)
    if any(last - first >= EXACT for first, last in listed):
        text += " (a step that a long round has skipped gives the state before it)"
    return text
