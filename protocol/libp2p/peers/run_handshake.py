"""A handshake that tells which run a peer serves, used to explain a wrong or outdated run address.

All other protocol names contain the run id, so a peer of another run can only reject them as unknown. This protocol has
a fixed name. It reveals nothing new, because libp2p already lists a peer's protocol names to anyone who connects.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated

import msgspec

from atoll.protocol.wire.messages import decode, encode
from atoll.protocol.wire.requests import answer_over
from atoll.protocol.wire.transport import PeerId, Stream

STREAMS = 5
"""The version number in the names of all other protocols."""
WHICH = "/atoll/run/1"
"""The full name of this protocol."""
FRAME_LIMIT = 64
"""The maximum frame size in bytes."""
PATIENCE = 5.0
"""Seconds that the answering peer waits for the asking peer to close the stream."""
NOT_SERVED = "a peer answers but does not serve this run: it serves another run, or uses another version of atoll"
OTHER_RUN = "another run answers"
NO_PART = "it serves this run but is only a DHT client, because other peers cannot connect to it"


class Serves(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="run"):
    """The answer: the version and run that appear in the peer's protocol names."""

    streams: Annotated[int, msgspec.Meta(ge=0, le=1 << 16)]
    """The peer's :data:`STREAMS` version."""
    run: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{16}$")]
    """The first 16 hex digits of the run id."""


def which_handler(run: str) -> Callable[[Stream], Awaitable[None]]:
    """Return a stream handler that answers with ``run``, the first 16 hex digits of our run id."""

    async def reply(peer: PeerId, request: None) -> bytes:
        return encode(Serves(STREAMS, run))

    return partial(answer_over, kind=None, reply=reply, limit=FRAME_LIMIT, timeout=PATIENCE)


async def ask_which(stream: Stream, run: str) -> str:
    """Read a peer's answer, close the stream, and return why the peer is of no use to ``run`` (16 hex digits).

    The result is :data:`NO_PART` if both the run and the version match.

    Raises:
        TransportError: The peer sent no valid answer.
    """
    try:
        answer = decode(await stream.receive(FRAME_LIMIT), Serves, stream.peer)
    finally:
        await stream.close()
    if answer.run != run:
        return (
            f"{OTHER_RUN}: the peer there serves run {answer.run}…, and the address specifies run {run}…. Ask the "
            "organiser for the newest address"
        )
    if answer.streams != STREAMS:
        newer = answer.streams > STREAMS
        return (
            f"another version of atoll answers: its streams are of version {answer.streams}, but ours are of version "
            f"{STREAMS}; " + ("update atoll" if newer else "the other peer needs an update")
        )
    return NO_PART
