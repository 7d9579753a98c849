"""A DHT node's records: those it stores for other peers, and those it has fetched from them."""

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol, runtime_checkable

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.peer_records import RecordGate
from atoll.protocol.wire.record_bucket import Shelf, Term
from atoll.protocol.wire.transport import PeerId

from .messages import MAX_SUBKEYS, MAX_VALUE, pack_dictionary, unpack, unpack_dictionary

MAX_EXPIRES = 3600.0
"""The maximum lifetime of a record in seconds."""
SLACK = 15.0
"""Seconds of clock skew tolerated when checking an expiry time."""
SWEEP_EVERY = 600.0
"""Seconds between two removals of the expired records."""
_WRONG = 8
"""The number of invalid records tolerated in a reply. With more, the rest of the reply is rejected."""
_AT_A_TIME = 32
"""Records to check before yielding to other tasks. One signature check takes about 0.1 ms."""

Validate = Callable[[bytes, PeerId, bytes, float], bool]
"""Decides whether to keep a record, given (20-byte key hash, publishing peer, value, expiry in Unix seconds)."""


@runtime_checkable
class Gate(Protocol):
    """The interface of :class:`~atoll.protocol.wire.peer_records.RecordGate`."""

    def admits(self, peer: PeerId) -> bool: ...

    def term(self, key: bytes, peer: PeerId, value: bytes) -> Term | None: ...


class DhtRecords:
    """Validates and stores the records of one DHT node.

    Args:
        own: This node's peer id.
        keys: The 20-byte ids of the run's keys.
        validator: Decides which values are valid records.
        wall: Returns Unix time in seconds.
        draw: Picks a peer at random; see :class:`~atoll.protocol.wire.record_bucket.Shelf`.
        may_write: Returns whether a peer may have a record now. A stored record is hidden while it may not.
    """

    def __init__(
        self,
        own: PeerId,
        keys: Iterable[bytes],
        validator: Validate | Gate,
        wall: Callable[[], float],
        draw: Callable[[Sequence[PeerId]], PeerId],
        may_write: Callable[[PeerId], bool] = lambda peer: True,
    ) -> None:
        self._may_write = may_write
        self._own = own
        self._gate: Gate | None = validator if isinstance(validator, Gate) else None
        self._function: Validate | None = None if isinstance(validator, Gate) else validator
        self._wall = wall
        self._draw = draw
        self._held: dict[bytes, Shelf] = {}
        self._found: dict[bytes, Shelf] = {}
        self._swept_at = wall()
        self.add_keys(keys)

    def add_keys(self, keys: Iterable[bytes]) -> None:
        """Make room for records under these keys, given by their 20-byte ids."""
        for key in keys:
            for shelves in (self._held, self._found):
                shelves.setdefault(key, self._new_shelf())

    def _new_shelf(self) -> Shelf:
        return Shelf(MAX_SUBKEYS, self._own, self._draw)

    def _sweep(self) -> None:
        """Remove the expired records from time to time. Nothing replaces those of departed peers or earlier phases."""
        now = self._wall()
        if abs(now - self._swept_at) < SWEEP_EVERY:  # The clock may have been set back.
            return
        self._swept_at = now
        for shelves in (self._held, self._found):
            for key, shelf in shelves.items():
                if len(shelf):
                    shelves[key] = self._new_shelf()
                    for peer, value, term in shelf.live(now):
                        shelves[key].put(peer, value, term, now)

    def admits(self, peer: PeerId) -> bool:
        """Return whether the run admits ``peer`` now."""
        return (self._gate is None or self._gate.admits(peer)) and self._may_write(peer)

    def publish(self, key: bytes, value: bytes, expires_in: float) -> float | None:
        """Store our own record, and return its expiry time, or None if other nodes would reject it."""
        self._sweep()
        stated = self._wall() + min(expires_in, MAX_EXPIRES)
        term = self._term(key, self._own, value, stated)
        if term is None or self._is_ahead(term):
            return None
        self._held[key].put(self._own, value, term, self._wall())
        return term.expires

    def keep(self, key: bytes, peer: PeerId, subkey: bytes, value: bytes, stated: float) -> bool:
        """Store a record that ``peer`` sent for itself, and return whether it is now stored.

        ``subkey`` and ``value`` are in hivemind's encoding, and ``stated`` is the expiry time that the peer claims.
        """
        shelf = self._held.get(key)
        if shelf is None or len(value) > MAX_VALUE:
            return False
        try:
            if unpack(subkey, str) != peer:
                return False
            record = unpack(value, bytes)
        except PeerMisbehaved:
            return False
        self._note_pass(peer, record)
        if not self._may_write(peer):
            return False
        if shelf.has(peer, record):
            return True
        term = self._term(key, peer, record, stated)
        return term is not None and not self._is_ahead(term) and shelf.put(peer, record, term, self._wall())

    def held(self, key: bytes) -> tuple[bytes, float] | None:
        """Return the records stored under ``key`` as (encoded dictionary, latest expiry), or None if there are none."""
        shelf = self._held.get(key)
        live = () if shelf is None else shelf.live(self._wall())
        items = [(peer, value, term.expires) for peer, value, term in live if self._may_write(peer)]
        return (pack_dictionary(items), max(expires for _, _, expires in items)) if items else None

    async def take(self, key: bytes, dictionary: bytes) -> None:
        """Validate and keep the records in a dictionary fetched from another node.

        Raises:
            PeerMisbehaved: The dictionary is malformed or has too many invalid records.
        """
        if key not in self._found:
            return
        checked = wrong = 0
        for peer, value, stated in unpack_dictionary(dictionary):
            name, record = PeerId(peer), unpack(value, bytes)
            shelf = self._found[key]  # A sweep may have replaced it while other tasks ran.
            if shelf.has(name, record):
                continue
            is_false = not self._note_pass(name, record)
            if not (is_false or self.admits(name)):
                continue
            term = None if is_false else self._term(key, name, record, stated)
            if term is not None:
                if not self._is_ahead(term):
                    shelf.put(name, record, term, self._wall())
            elif (wrong := wrong + 1) > _WRONG:
                raise PeerMisbehaved(f"a dictionary with more than {_WRONG} records that are not valid")
            if (checked := checked + 1) % _AT_A_TIME == 0:
                await asyncio.sleep(0)

    def read(self, key: bytes) -> dict[PeerId, bytes]:
        """Return each peer's newest unexpired record under ``key``, whether stored or fetched."""
        now = self._wall()
        newest: dict[PeerId, tuple[Term, bytes]] = {}
        for shelf in (self._held[key], self._found[key]):
            for peer, value, term in shelf.live(now):
                if peer not in newest or term.newer(newest[peer][0], now):
                    newest[peer] = term, value
        return {peer: value for peer, (_, value) in newest.items() if self._may_write(peer)}

    def _note_pass(self, peer: PeerId, value: bytes) -> bool:
        """Admit a node through the box that its record names. Return False if that record is forged."""
        return not isinstance(self._gate, RecordGate) or self._gate.note_pass(peer, value, self.admits)

    def _term(self, key: bytes, peer: PeerId, value: bytes, stated: float) -> Term | None:
        """Return a record's period of validity, or None if the record is invalid."""
        if len(value) + 3 > MAX_VALUE:  # MessagePack adds three bytes
            return None
        if self._gate is not None:
            return self._gate.term(key, peer, value)
        if self._function is None or not math.isfinite(stated):
            return None
        return Term(stated, stated) if self._function(key, peer, value, stated) else None

    def _is_ahead(self, term: Term) -> bool:
        """Return whether a record expires too far in the future.

        Either its publisher's clock or ours is wrong, and we cannot tell which. The record is dropped without blame.
        """
        return term.expires > self._wall() + MAX_EXPIRES + SLACK
