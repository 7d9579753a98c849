"""The records of the simulated DHT, and which hosts store them."""

from __future__ import annotations

from collections.abc import Callable

from atoll.protocol.wire.transport import PeerId

Validator = Callable[[str, PeerId, bytes], bool]


class Record:
    __slots__ = ("expires", "holders", "value")

    def __init__(self, value: bytes, expires: float, holders: set[str]) -> None:
        self.value = value
        self.expires = expires  # by the wall clock
        self.holders = holders  # names of the hosts that store it


class RecordStore:
    """The DHT's records: key → publisher → versions. A host sees what the hosts that it reaches store."""

    def __init__(self) -> None:
        self._keys: dict[str, dict[PeerId, list[Record]]] = {}

    def put(self, key: str, peer: PeerId, record: Record) -> None:
        """Store; where a version that expires later is stored, that one stays."""
        peers = self._keys.setdefault(key, {})
        versions = peers.setdefault(peer, [])
        for old in versions:
            if old.expires <= record.expires:
                old.holders -= record.holders
            else:
                record.holders -= old.holders
        versions.append(record)
        self._keep(peers, lambda record: bool(record.holders))

    def read(self, key: str, visible: frozenset[str], wall: float) -> dict[PeerId, bytes]:
        found: dict[PeerId, bytes] = {}
        for peer, versions in self._keys.get(key, {}).items():
            best = 0.0
            for record in versions:
                if record.expires > max(wall, best) and not visible.isdisjoint(record.holders):
                    best = record.expires
                    found[peer] = record.value
        return found

    def forget(self, host: str) -> None:
        """A host has lost what it stored."""
        for peers in self._keys.values():
            for versions in peers.values():
                for record in versions:
                    record.holders.discard(host)
            self._keep(peers, lambda record: bool(record.holders))

    def expire(self, key: str, wall: float) -> None:
        """Forget what expired before ``wall``, so that a long run does not fill the memory."""
        if key in self._keys:
            self._keep(self._keys[key], lambda record: record.expires > wall)

    @staticmethod
    def _keep(peers: dict[PeerId, list[Record]], wanted: Callable[[Record], bool]) -> None:
        for peer in list(peers):
            versions = peers[peer] = [record for record in peers[peer] if wanted(record)]
            if not versions:
                del peers[peer]
