"""The past states that an archive can rebuild, and ``restore/1``, which lists them (docs/spec/archive.md)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Annotated, NamedTuple

import msgspec

from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.errors import AtollError, PeerMisbehaved
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.allotments import cursor_after
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase, base_at
from atoll.protocol.wire.cursor import MAX_CURSOR_BYTES, Cursor
from atoll.protocol.wire.messages import NO_DIGEST, Body, Head, Natural, encode, hash_of, head_of
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .history import History
from .reader import Key
from .verifier import as_ranges, check_hashes

PROTOCOL = "restore/1"
PATIENCE = 60.0
"""Seconds for one answer. The first one after a restart reads every commit."""
MAX_RANGES = 1024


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


class _Link(NamedTuple):
    head: Head
    parent: bytes
    before: bytes
    """The digest of the state before the commit."""
    tokens: int
    cursor: int | Cursor


class Restorer:
    """Lists and rebuilds the states in one chain's history. Methods block."""

    def __init__(self, history: History, chain: Manifest) -> None:
        self.history = history
        self._chain = chain
        self._links: dict[bytes, _Link] = {}

    def _body(self, height: int, commit_id: bytes) -> Body:
        if (stored := self.history.reader.get(Key.of(height, commit_id))) is None:
            raise PeerMisbehaved("it is missing")
        return stored.commit().body

    def _down_from(self, head: Head) -> list[_Link]:
        """Return a commit and its ancestors, as far as they are stored without a gap."""
        links, commit_id = list[_Link](), head.id
        with contextlib.suppress(PeerMisbehaved):
            for height in range(head.height, 0, -1):
                if commit_id not in self._links:
                    body = self._body(height, commit_id)
                    head = head_of(body, hash_of(body))
                    self._links[commit_id] = _Link(head, body.parent, body.state, body.tokens, cursor_after(body))
                links.append(self._links[commit_id])
                commit_id = links[-1].parent
        return links

    def _has_state(self, commit_id: bytes) -> bool:
        return self.history.has_initial if commit_id == NO_DIGEST else bool(self.history.checkpoints.get(commit_id))

    def points(self, head: Head, digest: bytes | None, *, is_held: bool) -> dict[int, Base]:
        """Return the restorable states up to ``head`` by outer step.

        A step that a commit has skipped has the state before that commit.

        Args:
            head: The newest commit.
            digest: The digest of the state after it, if that is known.
            is_held: Whether the archive's peer has that state.
        """
        chain, links = self._chain, self._down_from(head)[::-1]
        found = {}
        if self._has_state(NO_DIGEST):
            found[chain.start.head.outer_step] = base_at(chain, chain.start.head, NO_DIGEST, 0, 0)
        # Below a gap, only a checkpoint's own metadata says where it stands.
        lowest = links[0].head.height if links else head.height + 1
        for held in self.history.checkpoints.all():
            if 0 < held.head.height < lowest:
                position = held.position
                found[held.head.outer_step] = Base(
                    chain.run_id, held.head, held.digest, position.tokens, position.cursor
                )
        is_reached = bool(links) and self._has_state(links[0].parent)
        for link, after in zip(links, [*(link.before for link in links[1:]), digest], strict=False):
            is_replayed = is_reached and self.history.has_averages(Key.of(link.head.height, link.head.id))
            is_reached = is_replayed or self._has_state(link.head.id) or (is_held and link is links[-1])
            if is_reached and after is not None:
                found[link.head.outer_step] = Base(chain.run_id, link.head, after, link.tokens, link.cursor)
        heads = [link.head for link in links]
        for parent, child in pairwise([chain.start.head, *heads] if lowest == 1 else heads):
            if parent.outer_step in found:
                found |= dict.fromkeys(range(parent.outer_step + 1, child.outer_step), found[parent.outer_step])
        return found

    def rebuild(self, base: Base) -> GlobalState | None:
        """Replay the history up to a base from the nearest stored state. Returns None unless that gives its digest."""
        history, chain, start = self.history, self._chain, base.head.id
        heads = []
        for link in self._down_from(base.head):
            if self._has_state(start):
                break
            heads.append(link.head)
            start = link.parent
        if not self._has_state(start) or not all(history.has_averages(Key.of(h.height, h.id)) for h in heads):
            return None
        with contextlib.suppress(AtollError, ValueError):
            held = history.checkpoints.get(start)
            state = history.initial() if held is None else history.checkpoints.read(held)
            position = chain.start if held is None else held.position
            replica = Replica(chain, chain.layout, get_codec(chain.codec.format), state, position)
            for head in reversed(heads):
                body, chunks = self._body(head.height, head.id), history.reader.averages(Key.of(head.height, head.id))
                check_hashes(body, chunks or [])
                replica.apply(body, head.id, chunks or [])
            if replica.state.digest() == base.digest:
                return replica.state
        return None


class RestorePoints(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What an archive can restore, among the commits that lead to the run's newest state."""

    ranges: Annotated[list[tuple[Natural, Natural]], msgspec.Meta(max_length=MAX_RANGES)]
    """The outer steps that it can restore in every chain, as pairs of the first and the last."""
    bases: Annotated[list[Base], msgspec.Meta(max_length=32)]
    """The state of each chain at the requested step, or none. Each cursor is the chain's newest."""

    @classmethod
    def of(cls, chains: Sequence[Mapping[int, Base]], outer_step: int | None) -> RestorePoints:
        """Select an outer step, by default the newest, from the restorable states of all chains."""
        steps = set(chains[0]).intersection(*chains)
        step = max(steps, default=-1) if outer_step is None else outer_step
        bases = [
            msgspec.structs.replace(points[step], cursor=points[max(points)].cursor)
            for points in chains
            if step in steps
        ]
        return cls([(first, last) for first, last in as_ranges(steps)[-MAX_RANGES:]], bases)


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
        TransportError: The peer does not answer, or is no archive of a steerable run.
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


def describe_ranges(ranges: Iterable[tuple[int, int]]) -> str:
    """Return inclusive ranges as text, such as ``0, 20 to 35``. Ranges that touch are joined."""
    joined: list[list[int]] = []
    for first, last in sorted(ranges):
        if joined and first <= joined[-1][1] + 1:
            joined[-1][1] = max(joined[-1][1], last)
        else:
            joined.append([first, last])
    return ", ".join(str(first) if first == last else f"{first} to {last}" for first, last in joined)
