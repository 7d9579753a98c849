"""Collects what an audit compares: the weights before a commit, and the contributions to some secretly drawn matrices.

The contributions come from the reducers, who have attested their hashes in the committed averages. So they are exactly
what was merged, and each is signed by its member together with its statement in the roster. All contributions to a
chunk are fetched, so no request shows whom the auditor has chosen.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.evidence import fetch, max_requests
from atoll.protocol.averaging.inspection.magnitudes import Gauge
from atoll.protocol.averaging.notary import Notary
from atoll.protocol.averaging.proofs import attested_contributions, signed_limit
from atoll.protocol.base.errors import Fault, PeerMisbehaved, TransportError, fault_of
from atoll.protocol.base.vectors import Floats, pieces
from atoll.protocol.codecs import Codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.radial import split
from atoll.protocol.rules.attestation import detach
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.wire.messages import Body, hash_of
from atoll.protocol.wire.transport import PeerId

if TYPE_CHECKING:  # The organiser's commands import this module, and need no engine.
    from atoll.protocol.engine.peer import Peer

COMPARED = 1 << 25
"""The most values that a check compares. A row's signal grows with them, and so do memory and traffic."""
MAX_EVIDENCE = 1 << 29
"""The most bytes of all members' contributions to those values."""
SLOWEST_RATE = 1e4
"""The bytes per second at which a reducer must deliver, after :data:`PATIENCE`."""
PATIENCE = 6
"""The failure timeouts that a reducer gets for a chunk, besides the time for its bytes."""
ATTEMPTS = 2
LAST_AVERAGE = -1
"""Stands for the fragment's previous average among the roster indices."""
LIKENESS_VALUES = 1 << 18
"""The most values on which two contributions are compared. Chance then gives a cosine of about 0.002."""


@dataclass
class Contributions:
    """What the members of one commit have sent for some ranges of the model."""

    weights: NDArray[np.float16]
    """The global weights before the commit."""
    places: list[slice]
    chunks: list[tuple[slice, Codec, dict[int, bytes]]] = field(default_factory=list)
    """The range of each fetched chunk, its codec, and its payloads by roster index."""

    def values(self, member: int, place: slice) -> Floats:
        """Decode a range of a member's contribution, with NaN where it is unknown. CPU-heavy."""
        found = np.full(place.stop - place.start, np.nan, np.float32)
        for span, codec, payloads in self.chunks:
            if member in payloads and (common := _overlap(span, place)):
                decoded = np.empty(span.stop - span.start, np.float32)
                codec.decode(payloads[member], len(decoded), decoded)
                part = decoded[common.start - span.start : common.stop - span.start]
                found[common.start - place.start : common.stop - place.start] = part
        return found

    def known(self, member: int) -> int:
        """Return how many of a member's values in the places are known."""
        spans = [span for span, _, payloads in self.chunks if member in payloads]
        return sum(len(_overlap(span, place)) for span in spans for place in self.places)

    def cosines(self, member: int, others: Iterable[int]) -> list[float]:
        """Return the cosines of a member's contribution with those of others, and with the last average. CPU-heavy.

        Each matrix has its own cosine and counts by its size, so a few large values cannot disguise a copy.
        """
        spans = [span for span, _, payloads in self.chunks if member in payloads]
        overlaps = (_overlap(span, place) for place in self.places for span in spans)
        pieces = []
        room = LIKENESS_VALUES
        for overlap in filter(None, overlaps):
            if taken := overlap[:room]:
                piece = slice(taken.start, taken.stop)
                pieces.append((piece, self.values(member, piece)))
                room -= len(taken)

        def cosine_with(other: int) -> float:
            total = sum(len(own) * _cosine(own, self.values(other, piece)) for piece, own in pieces)
            return total / max(LIKENESS_VALUES - room, 1)

        return [cosine_with(other) for other in (*others, LAST_AVERAGE)]


@dataclass
class Delivery:
    """Which reducers have given the evidence that they were asked for."""

    delivered: set[str] = field(default_factory=set)
    withheld: set[str] = field(default_factory=set)


def _overlap(first: slice, second: slice) -> range:
    return range(max(first.start, second.start), min(first.stop, second.stop))


def _cosine(first: Floats, second: Floats) -> float:
    """Return the cosine of two vectors, in which unknown values count as 0."""
    one, other = (np.nan_to_num(values).astype(np.float64) for values in (first, second))
    lengths = np.linalg.norm(one) * np.linalg.norm(other)
    return float(one @ other / lengths) if lengths else 0.0


def halved(params: Floats) -> NDArray[np.float16]:
    """Return a copy of weights in half of their memory, which changes a gradient very little. This blocks."""
    copy = np.empty(len(params), np.float16)
    start = 0
    with np.errstate(over="ignore"):
        for piece in pieces(params):
            copy[start : start + len(piece)] = piece
            start += len(piece)
    return copy


def compared_values(members: int, bytes_per_value: float) -> int:
    """Return the most values that a check of so many members compares."""
    return min(COMPARED, int(MAX_EVIDENCE / max(members * bytes_per_value, 1)))


def draw_places(
    matrices: Sequence[slice], layout: ChunkLayout, values: int, random: np.random.Generator
) -> list[slice]:
    """Return random matrices of a fragment with up to so many values in all. The last one may be cut short."""
    stretches = layout.stretches()
    inside = [matrix for matrix in matrices if any(_overlap(matrix, stretch) for stretch in stretches)]
    places = []
    for index in random.permutation(len(inside)):
        matrix = inside[index]
        size = min(matrix.stop - matrix.start, values)
        if size:
            places.append(slice(matrix.start, matrix.start + size))
        values -= size
    return places


class Collector:
    """Fetches contributions to one commit that a peer has just applied."""

    def __init__(self, peer: Peer, body: Body, weights: NDArray[np.float16]) -> None:
        self._peer = peer
        self._body = body
        self._notary = Notary(peer.manifest, body.roster, peer.signer)
        self.sent = Contributions(weights, [])
        self.delivery = Delivery()
        self.fetched = 0.0
        """The share of the fragment for which other peers were asked."""

    async def collect(self, matrices: Sequence[slice], random: np.random.Generator) -> None:
        """Draw the places. Then ask all reducers at once, and each for one chunk at a time."""
        gauge = self._notary.gauge
        layout = gauge.layout
        values = compared_values(len(gauge.members), sum(layout.payload_sizes(gauge.codec)) / layout.parameters)
        places = self.sent.places = draw_places(matrices, layout, values, random)
        indices = [index for place in places for index in range(layout.count) if _overlap(layout.span(index), place)]
        averages: defaultdict[str, dict[int, bytes]] = defaultdict(dict)
        for index in dict.fromkeys(indices):
            entry = self._body.chunks[index]
            data = await self._peer.transport.offload(self._peer.store.chunk, entry.hash)
            if data is None or not any(entry.contributors):
                continue
            number = detach(data)[1].reducer
            reducer = self._body.roster.peers[number]
            reduced = sum(part.count for part in self._body.roster.parts if part.reducer == number)
            if reducer == self._peer.transport.peer_id:
                averages[reducer][index] = data
            elif len(averages[reducer]) < max_requests(len(gauge.members), reduced) - ATTEMPTS:
                averages[reducer][index] = data
                self.fetched += layout.size(index) / layout.parameters
        await asyncio.gather(*(self._ask(PeerId(reducer), chunks) for reducer, chunks in averages.items()))

    def add_last_average(self) -> None:
        """Add the fragment's previous average in the fetched chunks, as far as the log still has it. This blocks."""
        store = self._peer.store
        manifest = self._peer.manifest
        # Commits without an average can lie between two rounds.
        entries = store.chain(hash_of(self._body), max(self._body.height - 4 * manifest.round.fragments, 0))
        commits = (store.commit(entry.id) for entry in reversed(entries[:-1]) if entry.hashes)
        bodies = (commit.body for commit in commits if commit is not None)
        last = next((body for body in bodies if body.fragment == self._body.fragment), None)
        if last is None:
            return
        gauge = Gauge(manifest, last.roster)
        fetched = [span for span, _, _ in self.sent.chunks]
        for index, entry in enumerate(last.chunks):
            span = gauge.layout.span(index)
            data = store.chunk(entry.hash) if span in fetched and any(entry.contributors) else None
            if data is not None:
                payloads = {LAST_AVERAGE: bytes(gauge.unpack(index, data).payload)}
                self.sent.chunks.append((span, gauge.layout.codec_of(index, gauge.averages), payloads))

    async def _ask(self, reducer: PeerId, averages: dict[int, bytes]) -> None:
        for index, data in averages.items():
            # A reducer keeps its evidence until the next round has ended.
            is_in_time = self._peer.head.id == hash_of(self._body) and not self._peer.is_behind
            try:
                frames = await self._fetch(reducer, index)
                await self._peer.transport.offload(self._take, index, data, frames)
            except (TransportError, TimeoutError) as error:
                is_offline = isinstance(error, TransportError) and fault_of(error) is Fault.LOCAL
                if is_in_time and not is_offline and reducer != self._peer.transport.peer_id:
                    self.delivery.withheld.add(reducer)
                return
        self.delivery.delivered.add(reducer)

    async def _fetch(self, reducer: PeerId, index: int) -> list[bytes]:
        """Return the frames of evidence for a chunk. Raises :class:`TransportError` or :class:`TimeoutError`."""
        gauge = self._notary.gauge
        entry = self._body.chunks[index]
        request = hash_of(self._body.roster) + entry.hash
        if reducer == self._peer.transport.peer_id:
            return await self._peer.own_evidence(request)
        count = len(members_in(entry.contributors, len(gauge.members)))
        limit = signed_limit(gauge.layout.codec_of(index, gauge.codec), gauge.layout.size(index), gauge.merging)
        limit += self._notary.coefficient_size
        silence = self._peer.manifest.round.silence
        async with asyncio.timeout(PATIENCE * silence + count * limit / SLOWEST_RATE):
            for _ in range(ATTEMPTS - 1):
                try:
                    return await fetch(self._peer.transport, reducer, request, count, limit, 2 * silence)
                except PeerMisbehaved:
                    raise
                except TransportError:
                    await asyncio.sleep(silence / 5)
            return await fetch(self._peer.transport, reducer, request, count, limit, 2 * silence)

    def _take(self, index: int, data: bytes, frames: list[bytes]) -> None:
        """Verify and keep a chunk's evidence. CPU-heavy. Raises :class:`PeerMisbehaved` if it is false."""
        gauge = self._notary.gauge
        inside = gauge.inside(gauge.unpack(index, data))
        attested = attested_contributions(self._notary, data, frames)
        if attested is None:
            raise PeerMisbehaved(f"a contribution to chunk {index} that its member did not sign")
        payloads = {
            member: bytes(split(contribution, gauge.merging.pieces(index) or 0)[1])
            for member, contribution in zip(inside, attested.contributions, strict=True)
        }
        self.sent.chunks.append((gauge.layout.span(index), gauge.layout.codec_of(index, gauge.codec), payloads))
