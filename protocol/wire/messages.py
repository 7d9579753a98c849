"""The msgspec structs for rosters and commits, and the encoding of everything that is sent or signed.

A struct is encoded as a MessagePack array with one element per field, in declaration order and without field names.
Integers take their shortest form and floats are float64. The encoding is canonical: each value has one byte string, and
ids and signatures cover exactly those bytes (:func:`encode`). The array of a control message starts with its tag.
"""

from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from blake3 import blake3

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.printable import printable

from .cursor import Cursors

Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
Signature = Annotated[bytes, msgspec.Meta(min_length=16, max_length=64)]
Peer = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Ratio = Annotated[float, msgspec.Meta(ge=0, le=1e15)]
"""A rate or a number of seconds. The upper bound rejects infinity."""
MAX_ROUND_GAP = 4096
"""The most rounds that may be aborted on one base. Peers learn round numbers from each other, so a bound is needed."""
MAX_MEMBERS = 256
MAX_HELPERS = 4
MAX_KINDS = 4
"""The most kinds of selective tensors."""
MAX_STATED_SPANS = 136
MAX_CHUNKS = 1 << 20
MAX_GROUPS = 1024
"""The most groups that a chain remembers."""
TAG_BYTES = 4
"""The length of the hash by which a :class:`Group` names a peer."""
MAX_BADGE = 704
"""The maximum size in bytes of an encoded badge, together with the pass of a box's node."""

NO_DIGEST = bytes(32)
"""The id of the genesis head, which is also the parent of a run's first commit."""


class Head(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The summary of a chain's last commit by which peers compare chains. ``GENESIS`` is the head before any commit."""

    id: Digest
    height: Natural
    """The number of commits in the chain, including this one."""
    weight: Natural
    """The total of averaged tokens over the chain's commits whose rosters have at least two members."""
    round: Natural
    outer_step: Natural
    """The number of outer steps in the chain. A lease-only commit takes no outer step."""


GENESIS = Head(NO_DIGEST, 0, 0, 0, 0)


class Span(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The range of sample units from ``start`` to ``start + count - 1``."""

    start: Natural
    count: Natural


class Trained(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A member's statement of the work in its contribution, which an auditor can check."""

    steps: Natural
    spans: Annotated[tuple[Span, ...], msgspec.Meta(max_length=MAX_STATED_SPANS)]
    """The sample units of those steps, in their order."""


class Member(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One member of a roster, with the values that it reported when it joined the round.

    The member does not sign its entry, because a coordinator could collect real signatures and never tell those
    members. Instead, a commit needs a quorum of votes, and only contributors set the medians.
    """

    peer: Peer
    nonce: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16 + MAX_BADGE)]
    """16 random bytes chosen at process start, so that a restarted peer never votes for a roster it joined before.

    In a run with tickets, the member's :attr:`badge` follows them.
    """
    weight: Natural
    """The uncommitted tokens in its contribution, clipped to the manifest's cap. With 0 it only receives the average.
    """
    steps: Natural
    """The number of inner steps in its contribution."""
    want: Natural
    """The number of sample units that it asks to lease."""
    upload: Ratio
    """Its upload rate in bytes per second, or 0 if unknown."""
    download: Ratio
    reachable: bool

    @property
    def badge(self) -> bytes:
        """The encoded :class:`.ticket.Badge` in a run with tickets. A box's node adds its pass (:mod:`.box`)."""
        return self.nonce[16:]

    @property
    def scales(self) -> tuple[float, ...]:
        """How far it has moved each kind of selective tensor (:mod:`atoll.protocol.diloco.selective`), if it says."""
        return self.stated_scales if isinstance(self, ScaledMember) else ()

    @property
    def trained(self) -> Trained | None:
        """The samples in its contribution, if it says (:mod:`atoll.protocol.rules.statements`)."""
        return self.statement if isinstance(self, AuditedMember) else None


class ScaledMember(Member, frozen=True):
    """A member with one more element, which only a run with ``state.selective`` has."""

    stated_scales: Annotated[tuple[Ratio, ...], msgspec.Meta(max_length=MAX_KINDS)] = ()


class AuditedMember(ScaledMember, frozen=True):
    """A member with a further element, which only a run with an auditor has."""

    statement: Trained | None = None


if TYPE_CHECKING:
    AnyMember = Member
else:
    AnyMember = AuditedMember


def with_scales(member: Member, scales: tuple[float, ...], trained: Trained | None = None) -> Member:
    """Return a member with these scales, and with a statement if one is given or it has one.

    The result has no unused elements. Without either, it is a plain member.
    """
    fields = msgspec.structs.astuple(member)[: len(Member.__struct_fields__)]
    trained = trained or member.trained
    if trained is not None:
        values: tuple[Any, ...] = (*fields, scales, trained)
        return AuditedMember(*values)
    if scales:
        values = (*fields, scales)
        return ScaledMember(*values)
    return Member(*fields) if isinstance(member, ScaledMember) else member


class Helper(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A peer that reduces in a round without being a member. It has neither a weight nor a vote."""

    peer: Peer
    rate: Annotated[float, msgspec.Meta(ge=1, le=1e15)]
    """The bytes per second, each way, with which the coordinator has sized its partition."""
    is_vouched: bool
    """Whether the coordinator knows it as one of the organiser's servers."""


class Partition(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A partition: ``reducer``, an index in :attr:`Roster.peers`, averages ``count`` chunks from ``first`` on."""

    reducer: Natural
    first: Natural
    count: Natural


class Portion(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The number of chunks to which a slow member contributes."""

    member: Natural
    chunks: Natural


class Pace(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The deadline of a round that has slow members, and what it expects of them (:mod:`atoll.protocol.rules.pace`)."""

    deadline: Ratio
    spare: Ratio
    """The seconds for which a reducer may wait for the slow members."""
    slow: Annotated[list[Portion], msgspec.Meta(min_length=1, max_length=MAX_MEMBERS // 2)]


class Limit(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The limits of a round that has slow members, or whose run re-estimates its rank (``codec.window``)."""

    seconds: Ratio | Pace
    """The round deadline in seconds, or the pace that holds it."""
    rank: Annotated[int, msgspec.Meta(ge=0, le=1024)]
    """The rank of the low-rank factors in this round, or 0 if the manifest's rank applies."""


class Roster(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A roster as its coordinator finalised it. Its hash is the roster id, which the round's later messages carry."""

    run: Digest
    round: Natural
    fragment: Natural
    base: Head
    coordinator: Peer
    nonce: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    members: Annotated[list[AnyMember], msgspec.Meta(min_length=1, max_length=MAX_MEMBERS)]
    parts: Annotated[list[Partition], msgspec.Meta(max_length=MAX_MEMBERS)]
    leases: bool
    """The round only hands out leases. No member took a snapshot, so every weight must be 0."""
    limit: Ratio | Limit

    def __post_init__(self) -> None:
        for number, member in enumerate(self.members):
            if isinstance(member, ScaledMember) and member.trained is None:
                self.members[number] = with_scales(member, member.scales)

    @property
    def helpers(self) -> tuple[Helper, ...]:
        return self.helping if isinstance(self, HelpedRoster) else ()

    @property
    def peers(self) -> list[str]:
        """The members, followed by the helpers."""
        return [*(member.peer for member in self.members), *(helper.peer for helper in self.helpers)]

    @property
    def deadline(self) -> float:
        """The seconds that the stated rates allow for the round (:mod:`atoll.protocol.rules.round_times`)."""
        seconds = self.limit.seconds if isinstance(self.limit, Limit) else self.limit
        return seconds.deadline if isinstance(seconds, Pace) else seconds

    @property
    def pace(self) -> Pace | None:
        return self.limit.seconds if isinstance(self.limit, Limit) and isinstance(self.limit.seconds, Pace) else None

    @property
    def slow(self) -> dict[int, int]:
        """The number of chunks allotted to each slow member, by roster index."""
        return {} if self.pace is None else {portion.member: portion.chunks for portion in self.pace.slow}

    @property
    def spare(self) -> float:
        """The seconds for which a reducer may wait for the slow members."""
        return 0.0 if self.pace is None else self.pace.spare

    @property
    def rank(self) -> int:
        """The rank of the low-rank factors in this round, or 0 if the manifest's rank applies."""
        return self.limit.rank if isinstance(self.limit, Limit) else 0


class HelpedRoster(Roster, frozen=True):
    """A roster with one more element, which only a round with helpers has."""

    helping: Annotated[tuple[Helper, ...], msgspec.Meta(max_length=MAX_HELPERS)] = ()


# A struct always encodes all its fields. A message therefore decodes either form of a roster as a HelpedSeal, and calls
# shorten_seal so that a roster without the last element is encoded without it again. The same holds for bodies
# and members.
if TYPE_CHECKING:
    AnyRoster = Roster
else:
    AnyRoster = HelpedRoster


def shorten_roster(message: Any) -> None:
    """Replace the ``roster`` of a frozen message with a plain :class:`Roster` if it has no helpers."""
    roster = message.roster
    if isinstance(roster, HelpedRoster) and not roster.helping:
        plain = Roster(*msgspec.structs.astuple(roster)[:-1])
        msgspec.structs.force_setattr(message, "roster", plain)


def helped(roster: Roster, helpers: tuple[Helper, ...]) -> Roster:
    """Return a plain roster with helpers added, or unchanged if there are none."""
    if not helpers:
        return roster
    return HelpedRoster(**msgspec.structs.asdict(roster), helping=helpers)


class ChunkEntry(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One averaged chunk of a commit."""

    hash: Digest
    """The BLAKE3 hash of the averaged chunk's header and payload."""
    contributors: Annotated[bytes, msgspec.Meta(max_length=MAX_MEMBERS // 8)]
    """A bitmap, least significant bit first. Bit i is set if member i's contribution is in the average."""


class Lease(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    member: Natural
    span: Span


class Body(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The signed content of a commit, which describes one outer step. The commit id is the hash of its encoding.

    A body contains no proposer, time or signature, so all members with the same chunks propose the same body.
    """

    run: Digest
    round: Natural
    fragment: Natural
    height: Natural
    outer_step: Natural
    parent: Digest
    state: Digest
    """The digest of the global state before this commit is applied."""
    roster: AnyRoster
    chunks: Annotated[list[ChunkEntry], msgspec.Meta(max_length=MAX_CHUNKS)]
    """One entry per chunk of the fragment, in order. The list is empty in a lease-only commit."""
    leases: Annotated[list[Lease], msgspec.Meta(max_length=4 * MAX_MEMBERS)]
    cursor: Natural | Cursors
    """The first sample unit that no commit has leased yet or, with allotments, the cursors before and after."""
    tokens: Natural
    """The total of averaged tokens over the chain, including single-peer commits."""
    weight: Natural
    """The chain weight, as in :class:`Head`."""

    def __post_init__(self) -> None:
        shorten_roster(self)

    @property
    def clipped(self) -> bytes:
        """For each roster member, how much robust merging clipped away, in 255ths. Empty without robust merging."""
        record = self.merged.clipped if isinstance(self, ExtendedBody) and self.merged is not None else b""
        return record[: len(record) - len(self.idle)]

    @property
    def idle(self) -> bytes:
        """For each roster member, how it rode free, or 0 (:class:`atoll.protocol.rules.attestation.Mark`). Empty if
        nobody did."""
        record = self.merged.clipped if isinstance(self, ExtendedBody) and self.merged is not None else b""
        count = len(self.roster.members)
        return record[count:] if len(record) == 2 * count and any(record[count:]) else b""

    @property
    def groups(self) -> tuple[Group, ...]:
        """The groups that the parent remembers, then this commit's own if it has chunks. Empty without group
        scaling."""
        return self.merged.groups if isinstance(self, ExtendedBody) and self.merged is not None else ()


class Group(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The contributors of one outer step, as the chain remembers them (:mod:`atoll.protocol.rules.group_share`)."""

    fragment: Natural
    tokens: Natural
    tags: Annotated[bytes, msgspec.Meta(max_length=TAG_BYTES * MAX_MEMBERS)]
    """The concatenated tags of the contributors that have not been in a later group of this fragment."""


class MergeRecord(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The values of :attr:`Body.clipped` and :attr:`Body.groups`."""

    clipped: Annotated[bytes, msgspec.Meta(max_length=2 * MAX_MEMBERS)]
    """:attr:`Body.clipped`, followed by :attr:`Body.idle`."""
    groups: Annotated[tuple[Group, ...], msgspec.Meta(max_length=MAX_GROUPS + 1)]


class ExtendedBody(Body, frozen=True):
    """A body with one more element, which only runs with robust merging or group scaling have."""

    merged: MergeRecord | None = None


if TYPE_CHECKING:
    AnyBody = Body
else:
    AnyBody = ExtendedBody


def shorten_body(message: Any) -> None:
    """Replace the ``body`` of a frozen message with a plain :class:`Body` if it has no merge record."""
    msgspec.structs.force_setattr(message, "body", _shortened(message.body))


def _shortened(value: Any) -> Any:
    if isinstance(value, ExtendedBody) and value.merged is None:
        return Body(*msgspec.structs.astuple(value)[:-1])
    return value


def extended(body: Body, clipped: bytes, groups: tuple[Group, ...]) -> Body:
    """Return a plain body with a merge record added, or unchanged if the record would be empty."""
    if not clipped and not groups:
        return body
    return ExtendedBody(**msgspec.structs.asdict(body), merged=MergeRecord(clipped, groups))


class Vote(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A member's signature of a commit id (see :func:`vote_bytes`)."""

    member: Natural
    signature: Signature


class Commit(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A body together with the votes of more than half of its roster."""

    body: AnyBody
    votes: Annotated[list[Vote], msgspec.Meta(max_length=MAX_MEMBERS)]

    def __post_init__(self) -> None:
        shorten_body(self)


def encode(value: Any) -> bytes:
    """Return the canonical encoding of ``value``."""
    return _ENCODER.encode(value)


def size_of(value: Any) -> float:
    """Return the bytes that ``value`` takes on a link, for estimates of a transfer's time."""
    return len(encode(value))


_REMEMBERED = 1 << 16
""":func:`hash_of` caches only objects whose encoding has at most this many bytes."""
_HASHED: list[tuple[Any, bytes] | None] = [None] * 61
_ENCODER = msgspec.msgpack.Encoder()
_DECODERS: dict[Any, msgspec.msgpack.Decoder[Any]] = {}


def decode[T](data: bytes, kind: type[T], peer: str | None = None) -> T:
    """Decode and validate ``data`` as ``kind``. Malformed data raises :class:`PeerMisbehaved`, blaming ``peer``."""
    decoder = _DECODERS.get(kind)
    if decoder is None:
        decoder = _DECODERS[kind] = msgspec.msgpack.Decoder(ExtendedBody if kind is Body else kind)
    try:
        value: T = _shortened(decoder.decode(data))
        return value
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise PeerMisbehaved(
            f"malformed {getattr(kind, '__name__', 'message')}: {printable(str(error), 200)}", peer
        ) from None


def hash_of(value: Any) -> bytes:
    """Return the 32-byte BLAKE3 hash of the canonical encoding.

    This is the roster id of a :class:`Roster` and the commit id of a :class:`Body`. Ids are requested often, so recent
    results are cached by object identity. Do not mutate a value after hashing it.
    """
    slot = (id(value) >> 4) % len(_HASHED)
    known = _HASHED[slot]
    if known is not None and known[0] is value:
        return known[1]
    data = encode(value)
    digest = blake3(data).digest()
    if len(data) <= _REMEMBERED:
        _HASHED[slot] = (value, digest)
    return digest


def vote_bytes(commit_id: bytes) -> bytes:
    """Return the bytes that a member signs to vote for a commit."""
    return b"atoll vote 1\0" + commit_id


def roster_signing_bytes(roster_id: bytes) -> bytes:
    """Return the bytes that a coordinator signs to finalise a roster."""
    return b"atoll seal 1\0" + roster_id


def head_of(body: Body, commit_id: bytes) -> Head:
    """Return the head of the chain that ends with this commit."""
    return Head(commit_id, body.height, body.weight, body.round, body.outer_step)


def better(a: Head, b: Head) -> bool:
    """Return whether head ``a`` beats ``b``: the greater weight wins, then the greater height, then the smaller id."""
    if a.weight != b.weight:
        return a.weight > b.weight
    if a.height != b.height:
        return a.height > b.height
    return a.id < b.id
