"""Commits of an audited run, in which members state their samples."""

from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.wire.messages import (
    GENESIS,
    NO_DIGEST,
    Body,
    ChunkEntry,
    Member,
    Roster,
    Trained,
    with_scales,
)

from ....simulated.arithmetic import ArithmeticToy
from ....simulated.audited import audited

UNAUDITED = ArithmeticToy().manifest
MANIFEST = audited(UNAUDITED)


def member(name, *spans, tokens=None, steps=10):
    tokens = 10 * sum(span.count for span in spans) if tokens is None else tokens
    plain = Member(name, bytes(16), tokens, steps, 0, 0.0, 0.0, True)
    return with_scales(plain, (), Trained(steps, spans)) if spans else plain


def body(*members, leases=(), arrived=1.0):
    roster = Roster(NO_DIGEST, 1, 0, GENESIS, members[0].peer, bytes(16), list(members), [], False, 1.0)
    inside = [number for number, one in enumerate(members) if one.weight]
    count = MANIFEST.layout.count if inside else 0
    chunks = [ChunkEntry(NO_DIGEST, bitmap(inside if n < arrived * count else [], len(members))) for n in range(count)]
    return Body(NO_DIGEST, 1, 0, 1, 1, NO_DIGEST, NO_DIGEST, roster, chunks, list(leases), 0, 0, 0)
