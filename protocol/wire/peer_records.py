"""Signed, expiring peer records, and the rules for what the DHT may store (docs/spec/records.md).

Each peer publishes one record, with its peer id as the subkey, under one of a few fixed DHT keys. Every peer that
stores or reads a record checks that its owner signed it.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache
from typing import Annotated, Literal
from typing import Protocol as Interface

import msgspec
from blake3 import blake3

from atoll.protocol.base.errors import PeerMisbehaved, UsageError
from atoll.protocol.base.printable import is_printable, repair_text

from .address import is_multiaddr
from .anchor import SignedAnchor
from .box import MAX_PASS, remember_box
from .identity import Signer
from .messages import Digest, Head, Natural, Peer, Ratio, Signature, decode, encode
from .passes import Passes
from .record_bucket import CLOCK_SLACK, Term
from .transport import PeerId

BUCKETS = 4
"""The number of DHT keys over which a run's records are spread.

Each key holds up to :data:`atoll.protocol.libp2p.dht.messages.MAX_SUBKEYS` records.
"""
MAX_RECORD = 1024
"""The maximum size of a signed record in bytes."""
MAX_ADDRESSES = 8
MAX_NAME = 32
MAX_LIFETIME = 3600.0
"""The maximum lifetime of a record in seconds."""

State = Literal[
    "starting", "joining", "training", "averaging", "waiting", "finished", "leaving", "serving", "observing", "standby"
]
"""What a peer is doing. Bootstrap peers are ``serving`` and observers are ``observing``; neither trains. Only
runs with ``round.nodes`` have peers on ``standby``."""


class Verifier(Interface):
    """An object that verifies signatures, such as any :class:`~atoll.protocol.wire.identity.Signer`."""

    def verify(self, peer: PeerId, message: bytes, signature: bytes) -> bool: ...


class Record(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The information that a peer publishes about itself."""

    run: Digest
    peer: Peer
    issued: Ratio
    """The Unix time of issue. A peer's newer record replaces its older one."""
    expires: Ratio
    """The Unix time after which the record is invalid."""
    addresses: Annotated[tuple[Annotated[str, msgspec.Meta(max_length=256)], ...], msgspec.Meta(max_length=8)]
    """The multiaddresses to dial, best first, without the peer's own trailing ``/p2p/ID``."""
    state: State
    head: Head
    step_time: Ratio = 0.0
    """The seconds per inner step, or 0 if unknown."""
    tokens: Natural = 0
    """The tokens that the peer has contributed to commits since it started."""
    upload: Ratio = 0.0
    """The upload rate in bytes per second, or 0 if unknown."""
    download: Ratio = 0.0
    version: Annotated[str, msgspec.Meta(max_length=32)] = ""
    """The software version, for display only."""
    reachable: bool = False
    """Whether other peers can dial this peer."""
    name: Annotated[str, msgspec.Meta(max_length=MAX_NAME)] = ""
    """A display name that the peer chooses freely. It proves nothing."""
    anchor: SignedAnchor = b""
    """The newest signed anchor that the peer knows, or empty. A reader must verify it before use."""
    anchored: bool = False
    """Whether the chain of :attr:`head` contains that anchor. Like the head, this is an unverified claim."""


class BoxRecord(Record, frozen=True):
    """The record of a node of a box, which has one more element."""

    box_pass: Annotated[bytes, msgspec.Meta(max_length=MAX_PASS)] = b""


class HelperRecord(BoxRecord, frozen=True):
    """The record of a helper, which has yet another element. Only runs with ``round.helpers`` have any."""

    is_helper: bool = True


_KINDS = {encode([0] * len(kind.__struct_fields__))[:3]: kind for kind in (BoxRecord, HelperRecord)}
"""The longer kinds of record, by the array header with which their encoding begins."""


def is_helper(record: Record) -> bool:
    """Return whether a record's peer offers to reduce for the others."""
    return isinstance(record, HelperRecord) and record.is_helper and record.state != "leaving"


def pass_in(record: Record) -> bytes:
    """Return the pass in a record, which is empty if there is none. :func:`.box.open_pass` verifies it."""
    return record.box_pass if isinstance(record, BoxRecord) else b""


class _Signed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    body: Annotated[bytes, msgspec.Meta(max_length=MAX_RECORD)]
    signature: Signature


def record_bytes(body: bytes) -> bytes:
    """Return the bytes that a peer signs for the encoded record ``body``."""
    return b"atoll record 1\0" + body


def check_name(name: str) -> str:
    """Return a display name from the command line as valid Unicode. Raises :class:`UsageError` if it is invalid."""
    name = repair_text(name)
    if len(name) > MAX_NAME:
        raise UsageError(f"the name may have {MAX_NAME} characters at most, found {len(name)}; choose a shorter one")
    if not is_printable(name):
        raise UsageError("the name may have printable characters only; choose another one")
    return name


def sign_record(record: Record, signer: Signer) -> bytes:
    """Sign and encode a record in at most :data:`MAX_RECORD` bytes.

    Addresses that cannot be dialled are omitted, and the last ones are dropped until the record fits.

    Raises:
        ValueError: Other peers would reject the record.
    """
    if record.peer != signer.peer_id:
        raise ValueError(f"expected a record of {signer.peer_id}, found one of {record.peer}")
    if signer.box_pass:
        fields = msgspec.structs.asdict(record)
        fields["box_pass"] = signer.box_pass
        record = BoxRecord(**fields)
    addresses = [address for address in record.addresses if len(address) <= 256 and is_multiaddr(address)]
    del addresses[MAX_ADDRESSES:]
    while True:
        body = encode(msgspec.structs.replace(record, addresses=tuple(addresses)))
        signed = encode(_Signed(body, signer.sign(record_bytes(body))))
        if len(signed) <= MAX_RECORD or not addresses:
            break
        addresses.pop()
    try:
        _check(signed, signer, record.run, signer.peer_id)
    except PeerMisbehaved as error:
        raise ValueError(f"other peers would reject this record: {error}") from None
    return signed


def open_record(data: bytes, verifier: Verifier, run_id: bytes, now: float, subkey: PeerId) -> Record:
    """Decode and verify the record that was found under the DHT subkey ``subkey`` at Unix time ``now``.

    Raises:
        PeerMisbehaved: The record is malformed, too long or not canonical, belongs to another run or peer, has a bad
            signature, has expired, or was issued in the future. The error blames ``subkey``.
    """
    record = _check(data, verifier, run_id, subkey)
    if record.expires < now - CLOCK_SLACK:
        raise PeerMisbehaved(f"a record that expired {now - record.expires:.0f} s ago", subkey)
    if record.issued > now + CLOCK_SLACK:
        raise PeerMisbehaved(
            f"a record issued {record.issued - now:.0f} s in the future; one of the two clocks is wrong", subkey
        )
    return record


def _check(data: bytes, verifier: Verifier, run_id: bytes, peer: PeerId) -> Record:
    """Run the checks that do not depend on a clock, and on which all peers therefore agree."""
    if len(data) > MAX_RECORD:
        raise PeerMisbehaved(f"a record of {len(data)} bytes, {MAX_RECORD} are allowed", peer)
    try:
        signed, record = _parse(data)
    except PeerMisbehaved as error:
        raise PeerMisbehaved(str(error), peer) from None
    if record.run != run_id:
        raise PeerMisbehaved(f"a record of another run ({record.run.hex()[:12]}…)", peer)
    if record.peer != peer:
        raise PeerMisbehaved(f"a record of {record.peer} under another peer's subkey", peer)
    if not record.issued <= record.expires <= record.issued + MAX_LIFETIME:
        raise PeerMisbehaved(f"a record valid for {record.expires - record.issued:.0f} s, not 0 to 1 hour", peer)
    if not verifier.verify(peer, record_bytes(signed.body), signed.signature):
        raise PeerMisbehaved("a record that its peer did not sign", peer)
    return record


@lru_cache(maxsize=512)
def _parse(data: bytes) -> tuple[_Signed, Record]:
    """Decode a record and check its format.

    The result is cached because the DHT validator, the directory and simulated peers parse the same bytes repeatedly.
    """
    signed = decode(data, _Signed)
    record = decode(signed.body, _KINDS.get(signed.body[:3], Record))
    if encode(signed) != data or encode(record) != signed.body:
        raise PeerMisbehaved("a record that is not in canonical form")
    if not (is_printable(record.name) and is_printable(record.version)):
        raise PeerMisbehaved("a record whose name or version is not printable")
    if not all(map(is_multiaddr, record.addresses)):
        raise PeerMisbehaved("a record with an address that is not a multiaddress")
    return signed, record


# --- DHT keys and validation ---


def bucket_of(peer: PeerId, buckets: int = BUCKETS) -> int:
    """Return the bucket, from 0 to ``buckets - 1``, that holds a peer's record."""
    return int.from_bytes(blake3(peer.encode()).digest(8), "big") % buckets


def dht_key(run_id: bytes, bucket: int) -> str:
    """Return the DHT key of a bucket."""
    return f"{run_id.hex()}/peers/{bucket}"


def dht_id(key: str) -> bytes:
    """Return the 20-byte id by which hivemind's record validator knows a key: the SHA-1 of its MessagePack encoding.

    This equals ``DHTID.generate(source=key).to_bytes()`` but does not import hivemind.
    """
    return hashlib.sha1(encode(key), usedforsecurity=False).digest()


class RecordGate:
    """Decides which values a run's DHT accepts, both when storing and when reading.

    A value must be a valid record of an admitted peer, under that peer's subkey and in that peer's bucket. The validity
    period comes from the signed record; the expiry time of the DHT entry is ignored.

    Args:
        run_id: The run that records must belong to.
        verifier: Verifies signatures.
        buckets: The number of DHT keys.
        admits: Returns whether the manifest's access rule admits a peer.
        cache: The number of verified records to remember.
    """

    def __init__(
        self,
        run_id: bytes,
        verifier: Verifier,
        *,
        buckets: int = BUCKETS,
        admits: Callable[[PeerId], bool] = lambda peer: True,
        cache: int = 8192,
    ) -> None:
        self.run_id = run_id
        self.buckets = buckets
        self.protected: dict[bytes, int] = {dht_id(dht_key(run_id, bucket)): bucket for bucket in range(buckets)}
        """Maps the id of each of the run's DHT keys to its bucket."""
        self._runs = dict.fromkeys(self.protected, run_id)
        self.admits = admits
        self.passes = Passes()
        """The passes in the records. A transport that uses this gate takes them as its own."""
        self._verifier = verifier
        self._verified: OrderedDict[bytes, Term] = OrderedDict()
        self._capacity = cache

    def add_run(self, run_id: bytes) -> None:
        """Also accept the records of a pipeline stage, under the keys of its run id."""
        keys = {dht_id(dht_key(run_id, bucket)): bucket for bucket in range(self.buckets)}
        self.protected |= keys
        self._runs |= dict.fromkeys(keys, run_id)

    def note_pass(self, peer: PeerId, value: bytes, admits: Callable[[PeerId], bool]) -> bool:
        """Remember the box that a signed record names, if ``admits`` accepts it. Return False for a forged record."""
        try:
            record = _parse(value)[1]
        except PeerMisbehaved:
            return True  # It names no box, and :meth:`term` rejects it.
        if (shown := pass_in(record)) and self.passes.box_of(peer) == peer:
            try:
                _check(value, self._verifier, record.run, peer)
            except PeerMisbehaved:
                return False
            remember_box(self.passes, self.run_id, peer, shown, admits)
        return True

    def term(self, key: bytes, peer: PeerId, value: bytes) -> Term | None:
        """Return a record's validity period, or None if the record must be rejected. This never raises.

        Clocks differ between peers, so expired and future records are not rejected here.

        Args:
            key: The 20-byte id of the DHT key.
            peer: The subkey.
            value: The signed record.
        """
        if self.protected.get(key) != bucket_of(peer, self.buckets) or len(value) > MAX_RECORD or not self.admits(peer):
            return None
        name = blake3(key + peer.encode()).update(value).digest()
        term = self._verified.get(name)
        if term is None:
            try:
                record = _check(value, self._verifier, self._runs[key], peer)
            except PeerMisbehaved:
                return None
            term = self._verified[name] = Term(record.issued, record.expires)
            if len(self._verified) > self._capacity:
                self._verified.popitem(last=False)
        else:
            self._verified.move_to_end(name)
        return term
