"""Asks the members of a run's newest rounds whether it has diverged, so that the server can pause it."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Sequence
from itertools import islice

from atoll.protocol.archive.archive import Archive
from atoll.protocol.archive.reader import Key
from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.status.collector import ask
from atoll.protocol.status.poller import ASKED
from atoll.protocol.status.view.vote import Vote
from atoll.protocol.watch.messages import STATUS_LIMIT, GetStatus, Status, public_reason
from atoll.protocol.wire.transport import PeerId, Transport

ROUNDS = 3
"""The number of rounds whose members are asked."""


def recent_members(archive: Archive) -> Counter[str]:
    """Return the tokens of each member in the last :data:`ROUNDS` rounds of an archive's chain."""
    head, tokens = archive.head, Counter[str]()
    chain = archive.history.reader.walk(Key.of(head.height, head.id))
    with contextlib.suppress(PeerMisbehaved):
        for stored in islice(chain, ROUNDS * archive.peer.manifest.round.fragments):
            for member in stored.commit().body.roster.members:
                tokens[member.peer] += member.weight
    return tokens


async def find_divergence(transport: Transport, archives: Sequence[Archive]) -> str:
    """Ask the recent members of all chains, and return a description if the run has diverged, or else ""."""
    tokens = Counter[str]()
    for archive in archives:
        tokens.update(await transport.offload(recent_members, archive))
    places = asyncio.Semaphore(ASKED)

    async def answer_of(peer: str) -> str | None:
        with contextlib.suppress(TransportError, TimeoutError):
            async with places:
                status = await ask(transport, PeerId(peer), GetStatus(), Status, STATUS_LIMIT)
            return public_reason(status.divergence)
        return None

    answers = await asyncio.gather(*map(answer_of, tokens))
    vote = Vote(dict(zip(tokens, answers, strict=True)))
    if not vote.justifies_pause(tokens):
        return ""
    example = vote.reasons[max(vote.reasons, key=tokens.__getitem__)]
    return f"{len(vote.reasons)} of the {len(tokens)} nodes of the last rounds report a divergence: {example}"
