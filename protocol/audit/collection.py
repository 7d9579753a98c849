"""Collects what an audit compares: a secret part of the model before a commit, and the contributions to that part.

The contributions come from the reducers, who have attested their hashes in the committed averages. So they are exactly
what was merged, and each is signed by its member together with its statement in the roster. All contributions to a
chunk are fetched, so no request shows whom the auditor has chosen.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from dataclasses import dataclass, field

import numpy as np

from atoll.protocol.averaging.evidence import fetch
from atoll.protocol.averaging.inspection.magnitudes import Gauge
from atoll.protocol.averaging.notary import Notary
from atoll.protocol.averaging.proofs import attested_contributions, signed_limit
from atoll.protocol.base.errors import Fault, PeerMisbehaved, TransportError, fault_of
from atoll.protocol.base.vectors import Floats
from atoll.protocol.diloco.radial import split
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.attestation import detach
from atoll.protocol.rules.commits import members_in
from atoll.protocol.wire.messages import Body, Head, hash_of
from atoll.protocol.wire.transport import PeerId

from .scores import Window

FETCHED = 1 / 8
"""The share of a fragment's chunks that an audit fetches. That gives the same scores as all of them."""
MIN_CHUNKS = 4
MAX_CHUNKS = 16
WINDOW = 1 << 14
"""The most values of a chunk that are compared, which bounds the memory in a large round."""
SLOWEST_RATE = 1e4
"""The bytes per second at which a reducer must deliver, after :data:`PATIENCE`."""
PATIENCE = 6
"""The failure timeouts that a reducer gets for a chunk, besides the time for its bytes."""
ATTEMPTS = 2


@dataclass
class Start:
    """The state on which the next round builds."""

    head: Head
    weights: Floats
    windows: dict[int, Window]
    """The parts to compare, by the index of their chunk in the fragment. They have no contributions yet."""


@dataclass
class Delivery:
    """Which reducers have given the evidence that they were asked for."""

    delivered: set[str] = field(default_factory=set)
    withheld: set[str] = field(default_factory=set)


def copy_start(peer: Peer, random: np.random.Generator) -> Start:
    """Copy a peer's global weights, and choose the windows. This blocks, and a commit meanwhile spoils the result."""
    head = peer.head
    state = peer.replica.state
    fragment = peer.layout.due(head.outer_step)
    layout = peer.layout.fragment(fragment)
    trained = [index for index in range(layout.count) if not layout.holds_buffers(index)]
    count = min(max(math.ceil(FETCHED * len(trained)), MIN_CHUNKS), MAX_CHUNKS)
    last_round = _last_round(peer, fragment)
    windows = {}
    for index in sorted(map(int, random.permutation(trained)[:count])):
        size = min(layout.size(index), WINDOW)
        offset = int(random.integers(layout.size(index) - size + 1))
        first = layout.span(index).start + offset
        place = slice(first, first + size)
        # Anybody can send these without training. Weight decay moves every member along the weights.
        public = [state.params[place].copy()]
        if state.momentum is not None:
            public.append(state.momentum[place].copy())
        average = None if last_round is None else _average(peer, last_round, index)
        if average is not None:
            public.append(average[offset : offset + size].copy())
        windows[index] = Window(place, public)
    return Start(head, peer.store.vectors.copy(state.params), windows)


def _last_round(peer: Peer, fragment: int) -> Body | None:
    """Return the last logged commit that has averaged a fragment, if it is recent."""
    head = peer.head
    for entry in reversed(peer.store.chain(head.id, max(head.height - 4 * peer.layout.fragments, 1))):
        commit = peer.store.commit(entry.id) if entry.hashes else None
        if commit is not None and commit.body.fragment == fragment:
            return commit.body
    return None


def _average(peer: Peer, body: Body, index: int) -> Floats | None:
    data = peer.store.chunk(body.chunks[index].hash)
    if data is None:
        return None
    gauge = Gauge(peer.manifest, body.seal)
    averaged = gauge.unpack(index, data)
    return gauge.decode_average(index, averaged.payload) if averaged.weight else None


class Collector:
    """Fetches the contributions to one commit that a peer has just applied, into the ``windows`` of its start."""

    def __init__(self, peer: Peer, body: Body, windows: dict[int, Window]) -> None:
        self._peer = peer
        self._body = body
        self._windows = windows
        self._notary = Notary(peer.manifest, body.seal, peer.signer)
        self._delivery = Delivery()

    async def collect(self) -> Delivery:
        """Ask all reducers at once, and each for one chunk at a time."""
        averages: defaultdict[str, dict[int, bytes]] = defaultdict(dict)
        for index in self._windows:
            entry = self._body.chunks[index]
            data = await self._peer.transport.offload(self._peer.store.chunk, entry.hash)
            if data is not None and any(entry.contributors):
                _, attestation = detach(data)
                averages[self._body.seal.peers[attestation.reducer]][index] = data
        await asyncio.gather(*(self._ask(PeerId(reducer), chunks) for reducer, chunks in averages.items()))
        return self._delivery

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
                    self._delivery.withheld.add(reducer)
                return
        self._delivery.delivered.add(reducer)

    async def _fetch(self, reducer: PeerId, index: int) -> list[bytes]:
        """Return the frames of evidence for a chunk. Raises :class:`TransportError` or :class:`TimeoutError`."""
        gauge = self._notary.gauge
        entry = self._body.chunks[index]
        request = hash_of(self._body.seal) + entry.hash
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
        """Verify and decode a chunk's evidence. CPU-heavy. Raises :class:`PeerMisbehaved` if it is false."""
        gauge = self._notary.gauge
        inside = gauge.inside(gauge.unpack(index, data))
        attested = attested_contributions(self._notary, data, frames)
        if attested is None:
            raise PeerMisbehaved(f"a contribution to chunk {index} that its member did not sign")
        window = self._windows[index]
        offset = window.place.start - gauge.layout.span(index).start
        values = np.empty(gauge.layout.size(index), np.float32)
        sent = {}
        for member, contribution in zip(inside, attested.contributions, strict=True):
            _, payload = split(contribution, gauge.merging.pieces(index) or 0)
            gauge.layout.codec_of(index, gauge.codec).decode(payload, len(values), values)
            sent[member] = values[offset : offset + window.size].copy()
        window.sent = sent
