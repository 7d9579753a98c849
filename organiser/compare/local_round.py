"""Runs the protocol's reducer on contributions that are already in memory, and builds the commit for its result."""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

from atoll.protocol.averaging.reducer import Reducer
from atoll.protocol.averaging.reducing.partition import Callbacks, Reduction, Timeouts
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.rules.averaged_chunk import clipping_of, hash_chunk, unpack
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.rules.group_share import groups_of
from atoll.protocol.rules.pace import Course
from atoll.protocol.wire.messages import NO_DIGEST, Body, ChunkEntry, Limit, Member, Partition, Roster, extended
from atoll.protocol.wire.transport import Transport

from .scheduler import Entry


class _NoNetwork:
    """The part of a transport that a reducer without streams uses: a stopped clock, and work done in place."""

    def now(self) -> float:
        return 0.0

    async def offload(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments)


class _LocalReducer(Reducer):
    """A reducer that is handed its contributions instead of reading them from streams."""

    async def reduce(self, contributions: Sequence[Sequence[bytes]]) -> None:
        for member, payloads in enumerate(contributions):
            for index, payload in enumerate(payloads):
                await self._add(member, index, payload)
        await self.run(None)


def roster(replica: Replica, entries: Sequence[Entry], numbers: Sequence[int] = ()) -> list[Member]:
    """Return one member per entry, with the tokens and steps that a real peer would state.

    The members are named by their peers' ``numbers``, or else by their places in the roster.
    """
    merging, stale = replica.manifest.merging, replica.manifest.stale
    stated = [merging.stated(*stale.stated(entry.tokens, entry.steps, entry.age)) for entry in entries]
    named = zip(numbers or range(len(stated)), stated, strict=True)
    return [Member(str(n), bytes(16), tokens, steps, 0, 0.0, 0.0, True) for n, (tokens, steps) in named]


def average(
    replica: Replica, fragment: int, members: Sequence[Member], contributions: Sequence[Sequence[bytes]]
) -> list[bytes]:
    """Average one fragment with the protocol's reducer, and return the averaged chunks.

    Args:
        replica: Supplies the layout, the codec, the rank and the merging rule.
        fragment: The number of the fragment.
        members: The roster. Contributions are added in this order.
        contributions: For each member, one payload per chunk.
    """
    wire = replica.layout.wire(fragment, replica.rank)
    chunks: list[bytes] = []
    outsider = len(members)  # The reducer has no contribution of its own.
    reduction = Reduction(
        course=Course(Partition(outsider, 0, wire.count)),
        layout=wire,
        codec=replica.codec,
        merging=replica.manifest.merging.of(fragment),
        members=members,
        me=outsider,
    )
    timeouts = Timeouts(silence=1.0, cutoff=1.0, stall_ended_at=lambda: 0.0, absent_for=lambda member: 0.0)
    callbacks = Callbacks(
        on_average=lambda index, chunk, digest: chunks.append(chunk), on_left_out=lambda member, reason, fault: None
    )

    async def reduce() -> None:
        await _LocalReducer(cast(Transport, _NoNetwork()), reduction, timeouts, callbacks).reduce(contributions)

    # The caller's thread may already run an event loop, as it does in a notebook.
    with ThreadPoolExecutor(1) as pool:
        pool.submit(asyncio.run, reduce()).result()
    return chunks


def commit_body(replica: Replica, fragment: int, step: int, members: list[Member], chunks: Sequence[bytes]) -> Body:
    """Return an unsigned commit body, with the fields that :meth:`Replica.apply` reads.

    Args:
        replica: A replica that has not applied the commit yet.
        fragment: The number of the fragment.
        step: The number of this outer step among the fragment's own, from 1. Simulated fragments may commit out of
            turn, so the body gets the outer step that it would have if they had not.
        members: The roster. Every member has contributed to every chunk.
        chunks: The averaged chunks.
    """
    head = replica.position.head
    limit = Limit(0.0, replica.rank) if replica.rank else 0.0
    roster = Roster(NO_DIGEST, head.round + 1, fragment, head, members[0].peer, bytes(16), members, [], False, limit)
    everyone = bitmap(range(len(members)), len(members))
    body = Body(
        run=NO_DIGEST,
        round=roster.round,
        fragment=fragment,
        height=head.height + 1,
        outer_step=(step - 1) * replica.layout.fragments + fragment + 1,
        parent=head.id,
        state=NO_DIGEST,
        roster=roster,
        chunks=[ChunkEntry(hash_chunk(chunk), everyone) for chunk in chunks],
        leases=[],
        cursor=0,
        tokens=0,
        weight=0,
    )
    merging, clipped = replica.manifest.merging.of(fragment), b""
    if merging.robust:
        averages = [unpack(chunk, merging.pieces(index), True) for index, chunk in enumerate(chunks)]
        clipped = clipping_of(averages, len(members), replica.layout.fragment(fragment))
    return extended(body, clipped, groups_of(roster, replica.position.groups, replica.manifest))
