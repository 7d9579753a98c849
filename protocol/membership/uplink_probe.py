"""Measures the uplink of a new process before its first contribution.

A round waits for a link of unknown speed, so a slow one would hold up everybody. Unlike :mod:`.bandwidth_probe`, this
needs no pause between rounds, because it uses only the partners' downlinks. It sends ever larger trains of frames until
one keeps the link busy for long enough to be timed, which takes a few round trips however long those are.

If this measurement is missing or too high, a slow link delays one round when its node joins. In a chain's first round,
it may also get a partition, and that round may be aborted once. A declared cap avoids both.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from statistics import median_high
from typing import NamedTuple

from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from .bandwidth import Rates
from .bandwidth_probe import ASKING, BYTES, LARGEST, LIMIT, PARTNERS, PHASE, SMALLEST, Quota

PROTOCOL = "uplink/1"
FRAMES = 8
"""The fewest frames of a train."""
FIRST_TRAIN, LONGEST_TRAIN = 1 << 12, BYTES // 2
"""The bytes of a train to one partner."""
GROWTH = 16
"""The largest factor from one train to the next."""
ECHO = 8
"""The last bytes of a frame, which its acknowledgement repeats. A partner thus cannot acknowledge it early."""
TRAINS = 5
LONG_ENOUGH = 0.25, 0.75
"""The range of the seconds for which the last train must keep the link busy. Within it, that is two round trips,
because a shorter time is mostly jitter. A train is planned to take twice as long."""
LONGEST_DELAY = 1.0
"""The same for the first train, which a single delay can make look long."""
TRIES = 6
PAUSE = 0.5
"""The seconds between two looks for partners, and after the first failed attempt. Each further one doubles them."""


class Arrival(NamedTuple):
    """A frame that a partner has acknowledged."""

    seconds: float
    """The time since its train began."""
    size: int


@dataclass
class _Partner:
    stream: Stream
    round_trip: float
    """The shortest time from a frame to its acknowledgement. The greeting's alone may include a connection's setup."""
    size: int = FIRST_TRAIN
    """The bytes of its next train, or 0 if it has failed."""
    bytes_left: int = BYTES - 2 * FRAMES * SMALLEST
    """What it will still accept. It counts the small frames of the greeting and the first trains as larger ones."""

    def plan_train(self, wanted: float) -> None:
        """Set the size of the next train as near to ``wanted`` bytes as the limits allow. A size of 0 stays."""
        self.size = min(max(round(wanted), FIRST_TRAIN), GROWTH * self.size, LONGEST_TRAIN)


def rate_of(arrivals: Sequence[Arrival], round_trip: float = 0.0) -> float:
    """Return the best mean rate of a train in its second half. The last frames may have waited for a slow partner."""
    ordered = sorted(arrivals)
    totals = list(accumulate(arrival.size for arrival in ordered))
    later = [(arrival, total) for arrival, total in zip(ordered, totals, strict=True) if 2 * total > totals[-1]]
    return max((total / max(arrival.seconds - round_trip, 1e-3) for arrival, total in later), default=0.0)


class UplinkProbe:
    """Measures this peer's uplink once, and acknowledges the frames of others that do so.

    Args:
        transport: The network.
        rates: Receives the result.
        is_idle: Returns whether neither a round nor a download uses this peer's link.
        partners: Returns the peers to send to, best first.
        known: Returns whether we have a record or a message from a peer of this run.
    """

    def __init__(
        self,
        transport: Transport,
        rates: Rates,
        *,
        is_idle: Callable[[], bool],
        partners: Callable[[], Sequence[PeerId]],
        known: Callable[[PeerId], bool],
    ) -> None:
        self._transport = transport
        self._rates = rates
        self._is_idle = is_idle
        self._partners = partners
        self._known = known
        self._quota = Quota(transport.now())

    async def answer(self, stream: Stream) -> None:
        """Acknowledge each frame, within the limits of a probe."""
        peer, now = stream.peer, self._transport.now()
        if not (self._known(peer) and self._quota.ask(peer, now)):
            return
        self._quota.take(peer, now)
        bytes_left = BYTES
        with contextlib.suppress(TransportError, TimeoutError):
            async with asyncio.timeout(LIMIT):
                while bytes_left > 0:
                    frame = await stream.receive_view(LARGEST)
                    bytes_left -= max(len(frame), SMALLEST)
                    await stream.send(bytes(frame[-ECHO:]))

    async def run(self) -> None:
        """Measure the uplink as soon as that is possible, unless a round does so first.

        A few partners may have slower links than ours, so further attempts follow until enough have taken part.
        """
        tries = 0
        best = 0.0
        used: set[PeerId] = set()
        asked: Counter[PeerId] = Counter()
        # The nodes of a box share one link, so none of them could tell its own part.
        while tries < TRIES and len(used) < PARTNERS and not self._rates.has_read and self._rates.link.nodes == 1:
            unused = [peer for peer in self._partners() if peer not in used]
            partners = sorted(unused, key=asked.__getitem__)[:PARTNERS]
            if not (partners and self._is_idle()):
                await asyncio.sleep(PAUSE)
                continue
            rate, answered = await self._measure(partners)
            asked.update(partners)
            used.update(answered)
            if self._is_idle():
                best = max(best, rate)
            # A rate that is far too low does more harm than none, so a single partner counts only for want of others.
            is_credible = len(used) > 1 or asked.keys() >= set(self._partners())
            if best and is_credible and not self._rates.has_read:
                self._rates.begin(best)
            await asyncio.sleep(PAUSE * 2**tries)
            tries += 1

    async def _measure(self, peers: Sequence[PeerId]) -> tuple[float, list[PeerId]]:
        """Return the bytes per second that the partners acknowledge together, or 0, and those that have done so."""
        opened: list[Stream] = []
        rate = 0.0
        try:
            greeted = await asyncio.gather(*(self._greet(peer, opened) for peer in peers))
            partners = [partner for partner in greeted if partner is not None]
            least, most = LONG_ENOUGH
            enough = min(max(2 * median_high([partner.round_trip for partner in partners] or [0.0]), least), most)
            for number in range(TRAINS):
                if not (partners and self._is_idle()):
                    return 0.0, []
                sizes = [partner.size for partner in partners]
                trains = await asyncio.gather(*map(self._time_train, partners))
                # The shortest counts, because a partner could delay its greeting to make the train look short.
                round_trip = min(partner.round_trip for partner in partners)
                rate = rate_of([arrival for train in trains for arrival in train], round_trip)
                for partner, train in zip(partners, trains, strict=True):
                    partner.plan_train(2 * enough * rate_of(train, round_trip))
                partners = [partner for partner in partners if partner.size]
                is_timed = sum(sizes) >= (enough if number else LONGEST_DELAY) * rate
                if is_timed or LONGEST_TRAIN in sizes or any(each.size > each.bytes_left for each in partners):
                    break
        finally:
            await asyncio.gather(*(stream.close() for stream in opened), return_exceptions=True)
        return rate, [partner.stream.peer for partner in partners]

    async def _greet(self, peer: PeerId, opened: list[Stream]) -> _Partner | None:
        """Open a stream, and time a round trip. Return None if the peer does not answer."""
        try:
            async with asyncio.timeout(ASKING):
                stream = await self._transport.open(peer, PROTOCOL, timeout=ASKING)
                opened.append(stream)
                began = self._transport.now()
                await stream.send(bytes(ECHO))
                await stream.receive(ECHO)
        except TransportError, TimeoutError:
            return None
        return _Partner(stream, self._transport.now() - began)

    async def _time_train(self, partner: _Partner) -> list[Arrival]:
        """Send a partner its train, and time the acknowledgements."""
        began = self._transport.now()
        frame_size = min(partner.size // FRAMES, LARGEST)
        # Random data can be neither compressed nor guessed.
        frames = [self._transport.random.randbytes(frame_size) for _ in range(partner.size // frame_size)]
        partner.bytes_left -= partner.size
        arrivals: list[Arrival] = []
        sending = asyncio.get_running_loop().create_task(_send_all(partner.stream, frames))
        try:
            async with asyncio.timeout(PHASE):
                for frame in frames:
                    if await partner.stream.receive(ECHO) != frame[-ECHO:]:
                        raise PeerMisbehaved("an acknowledgement of another frame")
                    arrivals.append(Arrival(self._transport.now() - began, frame_size))
                    partner.round_trip = min(partner.round_trip, arrivals[0].seconds)
        except TransportError, TimeoutError:
            partner.size = 0
        finally:
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
        return arrivals


async def _send_all(stream: Stream, frames: Sequence[bytes]) -> None:
    for frame in frames:
        await stream.send(frame)
