"""The records of the simulated DHT, and which hosts store them."""

from collections.abc import Callable

from atoll.protocol.wire.transport import PeerId

Validator = Callable[[str, PeerId, bytes], bool]


class Record:
    __slots__ = ("expires", "holders", "value")

    def __init__(self, value: bytes, expires: float, holders: set[str]) -> None:
        self.value = value
        self.expires = expires  # wall-clock time
        self.holders = holders  # names of the hosts that store it


class RecordStore:
    """All records of the DHT, by key, publisher and version. A host sees those stored on hosts that it can reach."""

    def __init__(self) -> None:
        self._keys: dict[str, dict[PeerId, list[Record]]] = {}

    def put(self, key: str, peer: PeerId, record: Record) -> None:
        """Store a record on its holders, except on those that have a version with a later expiry."""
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
        """Remove ``host`` as a holder of all records."""
        for peers in self._keys.values():
            for versions in peers.values():
                for record in versions:
                    record.holders.discard(host)
            self._keep(peers, lambda record: bool(record.holders))

    def expire(self, key: str, wall: float) -> None:
        """Drop the records under ``key`` that expired before ``wall``, to bound the memory of a long run."""
        if key in self._keys:
            self._keep(self._keys[key], lambda record: record.expires > wall)

    @staticmethod
    def _keep(peers: dict[PeerId, list[Record]], wanted: Callable[[Record], bool]) -> None:
        for peer in list(peers):
            versions = peers[peer] = [record for record in peers[peer] if wanted(record)]
            if not versions:
                del peers[peer]
