"""What others' wall clocks say, where this machine's is wrong.

Wall time serves the expiry of records in the DHT, and nothing else. But a peer whose clock is off by more than a
minute finds no record that it believes, and nobody believes its own: it would be alone for ever. So a peer that has
seen no valid record for a while asks those that it is connected to what time it is (``clock/1``, docs/wire/records.md),
and goes by the median of their answers when that is far from its own. So does every peer once an hour, from its start
on: one whose clock is ahead by less than a record lives finds nothing amiss, while nobody believes its own.

Others' clocks are no more to be trusted than they are, and need not be: what they decide is only whose records are
fresh. But no answer is taken that cannot be a time, and none of one peer alone that would move a working clock by more
than a day; and who believes others' records has seen that its clock is not off by more than these live.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved, StreamClosed, TransportError
from atoll.protocol.wire.messages import Ratio, decode, encode
from atoll.protocol.wire.transport import PeerId, Stream, Transport

PROTOCOL = "clock/1"
FRAME_LIMIT = 64
PATIENCE = 5.0
"""Seconds within which an answer has to come; its error is half the time it took."""
TOLERANCE = 5.0
"""Seconds by which clocks may differ without being put right: half of what records allow for."""
STEP = 1.0
"""Seconds by which a correction must change to be changed."""
POSSIBLE = (1_735_689_600.0, 4_102_444_800.0)
"""The wall times that are taken for one: of 2025, when there was no run yet, to 2100."""
ALONE = 86_400.0
"""Seconds by which one peer alone may say that a clock with a possible time is wrong: time zones make half a day."""
NOT_ALONE = 60.0
"""Seconds by which anybody may say so to who finds valid records: the life of one."""
ASKED = 8
PAUSE = (3.0, 60.0)
"""Seconds between two looks at whether there is a reason to ask: doubling from the first to the second while there is
one that asking does not end."""
EVERY = 3600.0
"""Seconds after which a peer asks without a reason: clocks that nobody sets drift by seconds a day."""


class Tell(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="clock"):
    """A wall clock's reading, seconds since 1970; asked with one's own, answered in the same form."""

    wall: Ratio


def correction(offsets: Sequence[float]) -> float:
    """What to add to this machine's clock. offsets: how far others' clocks are ahead of it, in seconds, one or more.

    Their median; of an even number what is nearest to no correction between the two in the middle, so that it takes
    more than half of the answers to move a clock anywhere.
    """
    ordered = sorted(offsets)
    middle = min(max(0.0, ordered[(len(ordered) - 1) // 2]), ordered[len(ordered) // 2])
    return middle if abs(middle) > TOLERANCE else 0.0


def _possible(wall: float) -> bool:
    return POSSIBLE[0] <= wall <= POSSIBLE[1]


class ClockWatch:
    """Watches one peer's wall clock, and tells others the time.

    lonely: whether no valid record has been seen for a while. corrected: called after a correction, to read and publish
    records anew. warn: told of it. admits: whom to ask at all.
    """

    def __init__(
        self, transport: Transport, *, lonely: Callable[[], bool], corrected: Callable[[], None],
        warn: Callable[[str], None], admits: Callable[[PeerId], bool],
    ) -> None:  # fmt: skip
        self._transport = transport
        self._lonely = lonely
        self._corrected = corrected
        self._warn = warn
        self._admits = admits
        self.applied = 0.0
        """Seconds that are added to this machine's clock."""

    async def start(self) -> None:
        """Tell others the time from now on."""
        await serve_clock(self._transport)

    async def run(self) -> None:
        """Look after the clock; runs until cancelled."""
        pause, due = PAUSE[0], self._transport.now()
        while True:
            await asyncio.sleep(pause)
            why = self._lonely() or self._transport.now() >= due
            if (why or self.applied) and await self.measure():
                due = self._transport.now() + EVERY
            # A clock that was put right is asked about now and then: somebody may set it.
            pause = PAUSE[1] if self.applied else min(2 * pause, PAUSE[1]) if why else PAUSE[0]

    async def measure(self) -> bool:
        """Ask, and go by the answers; whether there were any."""
        peers = [peer for peer in self._transport.contacts() if self._admits(peer)]
        if len(peers) > ASKED:  # drawn: whoever could choose its place among them would be asked by everybody
            peers = self._transport.random.sample(peers, ASKED)
        offsets = [o for o in await asyncio.gather(*(self._ask(peer) for peer in peers)) if o is not None]
        if not offsets:
            return False
        wanted = correction(offsets)
        change = abs(wanted - self.applied)
        if change < STEP or min(change, abs(wanted)) > self._most(len(offsets)):
            return True
        self.applied = wanted
        self._transport.correct(wanted)
        if wanted:
            self._warn(
                f"this machine's wall clock is {abs(wanted):.0f} s {'behind' if wanted > 0 else 'ahead of'} those of "
                f"{len(offsets)} peers; going by theirs. Set it (NTP does that by itself)"
            )
        else:
            self._warn("this machine's wall clock agrees with those of others again; going by it")
        self._corrected()
        return True

    def _most(self, answers: int) -> float:
        """Seconds by which so many answers may say that this machine's clock is wrong, or the one gone by."""
        if not self._lonely():
            return NOT_ALONE
        return ALONE if answers == 1 and _possible(self._transport.wall() - self.applied) else math.inf

    async def _ask(self, peer: PeerId) -> float | None:
        """How far a peer's clock is ahead of this machine's; None when it does not say so in time, or tells no time."""
        transport = self._transport
        try:
            stream = await transport.open(peer, PROTOCOL, timeout=PATIENCE)
        except TransportError:
            return None
        try:
            async with asyncio.timeout(PATIENCE):
                began = transport.now()
                await stream.send(encode(Tell(transport.wall())))
                answer = decode(await stream.receive(FRAME_LIMIT), Tell, peer)
        except (TransportError, TimeoutError):
            return None
        finally:
            await stream.close()
        took = transport.now() - began
        if took > PATIENCE or not _possible(answer.wall):
            return None  # it took so long because this process did not run: half of that would be the error
        return answer.wall + took / 2 - (transport.wall() - self.applied)


async def serve_clock(transport: Transport) -> None:
    """Tell whoever asks the time."""
    await transport.serve(PROTOCOL, _handler(transport))


def _handler(transport: Transport) -> Callable[[Stream], Awaitable[None]]:
    async def handle(stream: Stream) -> None:
        try:
            async with asyncio.timeout(PATIENCE):
                decode(await stream.receive(FRAME_LIMIT), Tell, stream.peer)
                await stream.send(encode(Tell(transport.wall())))
                await stream.receive(FRAME_LIMIT)  # the other side closes, or the answer could be lost
        except (StreamClosed, TimeoutError, PeerMisbehaved):
            pass

    return handle
