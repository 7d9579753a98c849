"""The reducer's side of the all-reduce: it averages one partition. :mod:`.all_reduce` defines the frames.

:meth:`Reducer.run` goes through the chunks in order: it waits for the contributions, merges them and stores the
average. Meanwhile, :meth:`Reducer.accept` runs once for each member, to read its contributions and send it the
averages. The other parts of the class are base classes, each in its own module:

- :mod:`.reducing.partition` holds the arguments and what the parts share, and adds a contribution.
- :mod:`.reducing.waiting` decides how long a member is waited for.
- :mod:`.reducing.serving` serves the members' streams.

See docs/spec/protocol.md, Reduce.
"""

import asyncio

import numpy as np

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import NonFinite
from atoll.protocol.codecs import MAX_MAGNITUDE, averages_codec
from atoll.protocol.rules.averaged_chunk import hash_chunk, pack
from atoll.protocol.rules.counting.contributions import bitmap

from .all_reduce import chunk_buffer
from .contribution import Contribution
from .reducing.serving import Serving
from .reducing.waiting import Waiting


class Reducer(Waiting, Serving):
    """Averages one partition of a fragment from the contributions of all members.

    Only complete, valid chunks are added, and only within the *window*: the next few chunks that are not averaged yet.
    A member that blocks the window for ``silence`` seconds plus the transfer time of a chunk, or that misses the
    cut-off, is left out of all later chunks. Slow members are waited for only during the course's spare time. An
    ``index`` in this class is a position in that course.

    Args:
        transport: Provides the clock and the worker threads.
        reduction: What to average.
        timeouts: How long to wait for the members.
        callbacks: Receive the averages, and hear of the members that are left out.
        attester: Verifies the contributions and attests the averages, in a run with ``round.robust``.
    """

    def _set_up(self) -> None:
        super()._set_up()
        self._averages_codec = averages_codec(self._codec.name)
        self._encoded = bytearray()
        """The buffer into which each average is encoded."""
        self._payload_size = 0
        """The bytes of the values in the newest average."""

    async def run(self, own: Contribution | None) -> None:
        """Average the partition's chunks in order.

        Args:
            own: This member's contribution, or None. It passes through the codec like everyone else's.
        """
        try:
            await self._reduce(own)
        finally:
            self._aggregator.clear()
            if self._attester is not None:
                self._attester.clear()
            self._encoded = bytearray()

    async def _reduce(self, own: Contribution | None) -> None:
        own_buffer = bytearray() if own is None else chunk_buffer(self._codec, self._layout)
        self._encoded = chunk_buffer(self._averages_codec, self._layout)
        for index in range(self._low, self._end):
            if own is not None:
                await self._add_own(own, index, own_buffer)
            await self._wait_for_members(index)
            await self._wait_for_slow(index)
            await self._finish(index)
            if self._callbacks.throttle is not None and index in self._averages:
                await self._callbacks.throttle(self._payload_size * len(self._members))

    async def _add_own(self, own: Contribution, index: int, buffer: bytearray) -> None:
        payload = await self._transport.offload(own, self._course.chunk(index), buffer)
        await self._add(self._me, index, payload)

    async def _finish(self, index: int) -> None:
        """Average a chunk from what has arrived, and move the window on."""
        chunk = self._course.chunk(index)
        async with self._locks.setdefault(index, asyncio.Lock()):
            inside = sorted(self._contributors.get(index, []))
            if inside or self._attester is not None:
                average, digest = await self._transport.offload(self._average, chunk, inside)
                if self._callbacks.witness is not None and inside:
                    order_of_arrival = list(self._contributors[index])
                    await self._transport.offload(self._callbacks.witness.averaged, chunk, order_of_arrival, digest)
            else:
                average, digest = self._average(chunk, inside)
            self._contributors.pop(index, None)
            self._low = index + 1
        self._locks.pop(index, None)
        self._averages[index] = average, digest
        self._callbacks.on_average(chunk, average, digest)
        self._averaged.pulse()

    def _average(self, index: int, inside: list[int]) -> tuple[bytes, bytes]:
        """Merge and encode a chunk of the members ``inside``, and return it with its hash. CPU-heavy."""
        merged = self._aggregator.finish(index, inside)
        payload: BytesLike = b""
        if (values := merged.values) is not None:
            codec = self._layout.codec_of(index, self._averages_codec)
            try:
                payload = codec.encode(values, self._encoded)
            except NonFinite:
                # Every contribution was within the codec's range, but rounding can push their mean just outside it.
                np.clip(values, -MAX_MAGNITUDE, MAX_MAGNITUDE, out=values)
                payload = codec.encode(values, self._encoded)
            self._aggregator.recycle(values)
        self._payload_size = len(payload)
        contributors = bitmap(inside, len(self._members))
        weight = self._merging.total(self._members, inside)
        average = pack(index, contributors, weight, payload, merged.norms, merged.clipped)
        if self._attester is not None:
            return self._attester.attest(index, inside, average, merged.coefficients)
        return average, hash_chunk(average)
