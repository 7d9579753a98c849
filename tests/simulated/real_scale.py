"""Simulates a run at its real scale: links have real rates, and a byte of the small model weighs as much as the bytes
of the real model that it stands for. Everything else in a frame keeps the size that it has in a real run."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache
from unittest.mock import patch

from atoll.protocol.averaging import all_reduce, evidence
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.rates import Caps
from atoll.protocol.membership.bandwidth import Rates
from atoll.protocol.membership.bandwidth_probe import Meter
from atoll.protocol.rules.averaged_chunk import unpack
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync import messages as sync
from atoll.protocol.wire.messages import decode, encode
from tests.sim.scale import Scale

from . import sizes

ID_PADDING = 52 - len("sim-p0")
"""The bytes by which a real peer id is longer than a simulated one."""
PIECE_TIME = 0.2
SMALL, SMALL_TURNS = 1 << 15, 31
"""A TCP connection gets its share of a link at once, so a roster or a ballot does not wait for each bulk stream."""
REQUEST = 64
"""The bytes of a request for evidence."""
_DATA = encode(sync.Data(b""))[:6]


def real_size(data: bytes) -> int:
    """Return the real bytes of a message that holds nothing of the model."""
    return len(data) + ID_PADDING * data.count(b"sim-")


def _signature_in(frame: bytes) -> int:
    """Return the bytes of the signature that ends a contribution. The last byte is its length."""
    return frame[-1] + 1


@lru_cache(maxsize=1024)
def _values_in_average(data: bytes, is_robust: bool) -> int:
    try:
        return len(unpack(data, robust=is_robust).payload)
    except PeerMisbehaved, IndexError:
        return len(data)  # It is a part of a checkpoint, or has norms.


@dataclass(frozen=True)
class RealScale:
    """A simulated model that stands for one ``factor`` times as large.

    Peers know only the small model, so the rates that they measure and state are the real ones divided by ``factor``.
    """

    manifest: Manifest
    factor: float

    @property
    def network(self) -> Scale:
        return Scale(self.factor, self._sizer, PIECE_TIME, SMALL, SMALL_TURNS)

    def caps(self, real: Caps) -> Caps:
        """Return the caps that a peer declares, given the real ones."""
        return replace(real, **{name: getattr(real, name) / self.factor for name in ("upload", "download", "relay")})

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Convert the protocol's constants in bytes, and what it measures without the model, to the peers' unit."""
        measure, begin = Meter.rate, Rates.begin
        with (
            sizes.scaled(self.factor, {"size_of": lambda value: real_size(encode(value)) / self.factor}),
            patch.object(Meter, "rate", lambda meter: measure(meter) / self.factor),
            patch.object(Rates, "begin", lambda rates, upload: begin(rates, upload / self.factor)),
        ):
            yield

    def _sizer(self, protocol: str):
        values_in = {
            all_reduce.PROTOCOL: self._in_reduce_frame,
            evidence.PROTOCOL: self._in_evidence,
            sync.PROTOCOL: self._in_response,
        }
        # A phase puts a prefix before the names of its protocols.
        count = next((count for name, count in values_in.items() if protocol.endswith(name)), None)
        if count is None:
            return real_size

        @lru_cache(maxsize=8)
        def size(frame: bytes) -> int:
            values = count(frame)
            return len(frame) + round((self.factor - 1) * values) if values else real_size(frame)

        return size

    def _in_reduce_frame(self, frame: bytes) -> int:
        """Return the bytes of the model's values in a frame of the all-reduce."""
        header = all_reduce.FRAME_HEADER.size
        if frame[0] == all_reduce.CONTRIBUTION:
            return len(frame) - header - (_signature_in(frame) if self.manifest.round.robust else 0)
        return self._in_average(frame[header:]) if frame[0] == all_reduce.AVERAGE else 0

    def _in_evidence(self, frame: bytes) -> int:
        return 0 if len(frame) == REQUEST else len(frame) - _signature_in(frame)

    def _in_response(self, frame: bytes) -> int:
        if not frame.startswith(_DATA):
            return 0
        data = decode(frame, sync.Data).data
        return len(data) if len(data) >= 4 * self.manifest.state.chunk else self._in_average(data)

    def _in_average(self, data: bytes) -> int:
        return _values_in_average(data, self.manifest.round.robust)
