"""What one node has of the run's records: those that it holds for others, and those that it has found with them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, runtime_checkable

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.record_bucket import Shelf, Term
from atoll.protocol.wire.transport import PeerId

from .messages import MAX_SUBKEYS, MAX_VALUE, pack_dictionary, unpack, unpack_dictionary

MAX_EXPIRES = 3600.0
"""Seconds that a value may live at most."""
SLACK = 15.0
"""Seconds by which clocks may differ before an expiry time counts as wrong."""
_WRONG = 8
"""Wrong records in an answer after which the rest of it is not looked at."""
_AT_A_TIME = 32
"""Records that are checked before others have their turn; a signature takes a tenth of a millisecond."""

Validate = Callable[[bytes, PeerId, bytes, float], bool]
"""(hash of the key, 20 bytes; peer of the subkey; value; expiry in unix seconds) → whether to keep it."""


@runtime_checkable
class Gate(Protocol):
    """What :class:`~atoll.protocol.wire.peer_records.RecordGate` is."""

    def admits(self, peer: PeerId) -> bool: ...

    def term(self, key: bytes, peer: PeerId, value: bytes) -> Term | None: ...


class DhtRecords:
    """Keys are ids, 20 bytes. own: this node's peer. validator: decides what is a record. wall: the time, seconds since
    1970. draw: see :class:`~atoll.protocol.wire.record_bucket.Shelf`."""

    def __init__(
        self, own: PeerId, keys: Iterable[bytes], validator: Validate | Gate,
        wall: Callable[[], float], draw: Callable[[Sequence[PeerId]], PeerId],
    ) -> None:  # fmt: skip
        self._own = own
        self._gate: Gate | None = validator if isinstance(validator, Gate) else None
        self._function: Validate | None = None if isinstance(validator, Gate) else validator
        self._wall = wall
        self._held = {key: Shelf(MAX_SUBKEYS, own, draw) for key in keys}
        self._found = {key: Shelf(MAX_SUBKEYS, own, draw) for key in keys}

    def admits(self, peer: PeerId) -> bool:
        """Whether a peer may take part, as far as that is known."""
        return self._gate is None or self._gate.admits(peer)

    def publish(self, key: bytes, value: bytes, expires_in: float) -> float | None:
        """Keep the own record, for whoever asks; until when it counts. None where nobody would take it."""
        stated = self._wall() + min(expires_in, MAX_EXPIRES)
        term = self._term(key, self._own, value, stated)
        if term is None or self._is_ahead(term):
            return None
        self._held[key].put(self._own, value, term, self._wall())
        return term.expires

    def keep(self, key: bytes, peer: PeerId, subkey: bytes, value: bytes, stated: float) -> bool:
        """Hold the record that ``peer`` itself has brought; whether it is held. All as hivemind packs it."""
        shelf = self._held.get(key)
        if shelf is None or len(value) > MAX_VALUE:
            return False
        try:
            if unpack(subkey, str) != peer:
                return False
            record = unpack(value, bytes)
        except PeerMisbehaved:
            return False
        if shelf.has(peer, record):
            return True
        term = self._term(key, peer, record, stated)
        return term is not None and not self._is_ahead(term) and shelf.put(peer, record, term, self._wall())

    def held(self, key: bytes) -> tuple[bytes, float] | None:
        """The records under a key as a dictionary, and until when it counts; None when there are none."""
        shelf = self._held.get(key)
        live = () if shelf is None else shelf.live(self._wall())
        items = [(peer, value, term.expires) for peer, value, term in live]
        return (pack_dictionary(items), max(expires for _, _, expires in items)) if items else None

    async def take(self, key: bytes, dictionary: bytes) -> None:
        """Look through what another holds. Raises :class:`PeerMisbehaved` when it is not what nodes of a run hold."""
        shelf = self._found.get(key)
        if shelf is None:
            return
        checked = wrong = 0
        for peer, value, stated in unpack_dictionary(dictionary):
            name, record = PeerId(peer), unpack(value, bytes)
            if shelf.has(name, record) or not self.admits(name):
                continue
            term = self._term(key, name, record, stated)
            if term is not None:
                if not self._is_ahead(term):
                    shelf.put(name, record, term, self._wall())
            elif (wrong := wrong + 1) > _WRONG:
                raise PeerMisbehaved(f"a dictionary with more than {_WRONG} records that are not valid")
            if (checked := checked + 1) % _AT_A_TIME == 0:
                await asyncio.sleep(0)

    def read(self, key: bytes) -> dict[PeerId, bytes]:
        """All that is known under a key, the newest of each peer."""
        now = self._wall()
        newest: dict[PeerId, tuple[Term, bytes]] = {}
        for shelf in (self._held[key], self._found[key]):
            for peer, value, term in shelf.live(now):
                if peer not in newest or term.newer(newest[peer][0], now):
                    newest[peer] = term, value
        return {peer: value for peer, (_, value) in newest.items()}

    def _term(self, key: bytes, peer: PeerId, value: bytes, stated: float) -> Term | None:
        """From when to when a record counts; None when it is none."""
        if len(value) + 3 > MAX_VALUE:  # packed
            return None
        if self._gate is not None:
            return self._gate.term(key, peer, value)
        if self._function is None or not math.isfinite(stated):
            return None
        return Term(stated, stated) if self._function(key, peer, value, stated) else None

    def _is_ahead(self, term: Term) -> bool:
        """Whether a record would count for longer than any may: by its peer's clock or by this one, which nobody can
        tell from here. So it is not taken, and nobody blamed."""
        return term.expires > self._wall() + MAX_EXPIRES + SLACK
