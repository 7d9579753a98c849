"""Corrects a wrong wall clock from the clocks of other peers.

Wall time is used only for the expiry of DHT records. However, a peer whose clock is off by more than a minute rejects
all records and has its own rejected, so it would never find anyone. A peer that has seen no valid record for a while
therefore asks its connected peers for the time (``clock/1``, docs/spec/records.md), and adopts their median if that is
far from its own clock. Every peer also asks after starting and then once an hour, because a clock that is ahead by less
than a record's lifetime accepts other records while its own are rejected.

Other peers' clocks need little trust, since they only decide which records are fresh. Even so, implausible times are
ignored, and a single peer cannot move a plausible clock by more than a day. A peer that finds valid records accepts no
correction larger than a record's lifetime.
"""

import asyncio
import math
from collections.abc import Callable, Sequence

import msgspec

from atoll.protocol.base.errors import TransportError
from atoll.protocol.wire.messages import Ratio, encode
from atoll.protocol.wire.requests import anybody, ask_over, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

PROTOCOL = "clock/1"
FRAME_LIMIT = 64
PATIENCE = 5.0
"""Timeout in seconds for an answer. The measurement error is half of the round-trip time."""
TOLERANCE = 5.0
"""Clock offset in seconds that is left uncorrected. It is half of the offset that records tolerate."""
STEP = 1.0
"""Minimum change in seconds for which the correction is updated."""
POSSIBLE = (1_735_689_600.0, 4_102_444_800.0)
"""The range of plausible Unix times: from 2025, before any run existed, to 2100."""
ALONE = 86_400.0
"""Maximum seconds by which a single peer may correct a plausible clock. A wrong time zone accounts for half a day."""
NOT_ALONE = 60.0
"""Maximum correction in seconds while we find valid records. It equals a record's lifetime."""
ASKED = 8
"""The most peers that are asked at once."""
PAUSE = (3.0, 60.0)
"""Minimum and maximum seconds between checks of whether to ask. The pause doubles while asking does not help."""
EVERY = 3600.0
"""Seconds between routine queries, because an unsynchronised clock drifts by seconds a day."""


class Tell(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="clock"):
    """A wall clock reading in seconds since 1970. The request and the response each carry the sender's time."""

    wall: Ratio


def correction(offsets: Sequence[float]) -> float:
    """Return the seconds to add to this machine's clock.

    This is the median offset, or 0 if that is within :data:`TOLERANCE`. For an even count, it is the value closest to
    zero between the two middle offsets, so moving a clock takes more than half of the answers.

    Args:
        offsets: Seconds by which each of one or more other clocks is ahead of ours.
    """
    ordered = sorted(offsets)
    low_median = ordered[(len(ordered) - 1) // 2]
    high_median = ordered[len(ordered) // 2]
    # For example, 20 and 60 give 20, and -20 and 60 give 0.
    middle = min(max(0.0, low_median), high_median)
    return middle if abs(middle) > TOLERANCE else 0.0


def _is_plausible(wall: float) -> bool:
    earliest, latest = POSSIBLE
    return earliest <= wall <= latest


class ClockWatch:
    """Monitors and corrects this peer's wall clock, and tells other peers the time.

    Args:
        transport: The network.
        lonely: Returns whether no valid record has been seen for a while.
        corrected: Called after a correction, so that records are read and published again.
        warn: Called with a message about each correction.
        admits: Returns whether a peer may be asked.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        lonely: Callable[[], bool],
        corrected: Callable[[], None],
        warn: Callable[[str], None],
        admits: Callable[[PeerId], bool],
    ) -> None:
        self._transport = transport
        self._lonely = lonely
        self._corrected = corrected
        self._warn = warn
        self._admits = admits
        self.applied = 0.0
        """The seconds that are currently added to this machine's clock."""

    async def start(self) -> None:
        """Start answering time requests."""
        await serve_clock(self._transport)

    async def run(self) -> None:
        """Check the clock periodically. Runs until cancelled."""
        shortest_pause, longest_pause = PAUSE
        pause = shortest_pause
        due = self._transport.now()
        while True:
            await asyncio.sleep(pause)
            has_reason = self._lonely() or self._transport.now() >= due
            # Keep checking a corrected clock, because someone may fix the system time.
            if has_reason or self.applied:
                is_answered = await self.measure()
                if is_answered:
                    due = self._transport.now() + EVERY
            if self.applied:
                pause = longest_pause
            elif has_reason:
                pause = min(2 * pause, longest_pause)
            else:
                pause = shortest_pause

    async def offsets(self) -> list[float]:
        """Ask other peers for the time, and return the seconds by which each answer is ahead of the system clock."""
        peers = [peer for peer in self._transport.contacts() if self._admits(peer)]
        if len(peers) > ASKED:  # sample at random, so that no peer can arrange to be asked by everyone
            peers = self._transport.random.sample(peers, ASKED)
        answers = await asyncio.gather(*(self._ask(peer) for peer in peers))
        return [offset for offset in answers if offset is not None]

    async def measure(self, *, is_signing: bool = False) -> bool:
        """Ask other peers for the time and update the correction. Returns whether any peer answered.

        With ``is_signing``, the time may be signed, so all peers together can move it only as far as a single one.
        """
        offsets = await self.offsets()
        if not offsets:
            return False
        wanted = correction(offsets)
        change = abs(wanted - self.applied)
        if change < STEP:
            return True
        if is_signing and abs(wanted) > self._largest_correction(1):
            self._warn(
                f"{len(offsets)} peers claim that this machine's wall clock is {abs(wanted):.0f} s off, which is too "
                "much to believe for a command with a key. If they are right, set the system clock"
            )
            return True
        if min(change, abs(wanted)) > self._largest_correction(len(offsets)):
            return True
        self.applied = wanted
        self._transport.correct(wanted)
        if wanted:
            self._warn(
                f"this machine's wall clock is {abs(wanted):.0f} s {'behind' if wanted > 0 else 'ahead of'} those of "
                f"{len(offsets)} peers; using their time. Set the system clock, for example with NTP"
            )
        else:
            self._warn("this machine's wall clock agrees with other nodes again; using it")
        self._corrected()
        return True

    def _largest_correction(self, answers: int) -> float:
        """Return the largest correction, or change of correction, that this many answers can justify, in seconds."""
        if not self._lonely():
            return NOT_ALONE
        if answers == 1 and _is_plausible(self._transport.wall() - self.applied):
            return ALONE
        return math.inf

    async def _ask(self, peer: PeerId) -> float | None:
        """Return the seconds by which a peer's clock is ahead of ours, or None without a timely, plausible answer."""
        transport = self._transport
        try:
            stream = await transport.open(peer, PROTOCOL, timeout=PATIENCE)
            began = transport.now()
            answer = await ask_over(stream, encode(Tell(transport.wall())), Tell, limit=FRAME_LIMIT, timeout=PATIENCE)
        except TransportError:
            return None
        took = transport.now() - began
        if took > PATIENCE or not _is_plausible(answer.wall):
            return None  # a late answer means that this process stalled, and half of the stall would be the error
        their_time = answer.wall + took / 2  # The answer is half a round trip old.
        system_time = transport.wall() - self.applied
        return their_time - system_time


async def serve_clock(transport: Transport) -> None:
    """Answer time requests from any peer."""

    async def reply(peer: PeerId, request: Tell) -> bytes:
        return encode(Tell(transport.wall()))

    await serve_requests(transport, PROTOCOL, Tell, reply, admits=anybody, limit=FRAME_LIMIT, timeout=PATIENCE)
