"""The small one-way messages with which peers coordinate rounds (stream protocol ``control/1``)."""

from typing import Annotated

import msgspec

from .messages import (
    MAX_MEMBERS,
    AnyBody,
    AnyMember,
    AnyRoster,
    Commit,
    Digest,
    Head,
    Natural,
    Partition,
    Peer,
    Ratio,
    Signature,
    Vote,
    shorten_body,
    shorten_roster,
    with_scales,
)

Nonce = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
MAX_FAILURES = 255
"""The largest count that :meth:`Refuse.passing` can state. No random nonce is as small."""


class Report(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="report"):
    """A peer's progress. It is sent to the top coordinator candidates every two seconds and on becoming ready."""

    head: Head
    steps: Natural
    tokens: Natural
    leased: Natural
    """The number of leased sample units that the peer has not used yet."""
    ready: bool
    """Whether the peer has done its part of the round, in steps, tokens or time, or has run out of samples."""
    eta: Ratio
    """The peer's estimate of the seconds until it is ready; 0 if it is ready or cannot tell."""
    step_time: Annotated[float, msgspec.Meta(ge=0, le=3600)]
    round: Natural
    """The highest round number that the peer has seen on this head, including aborted rounds."""


class Heard(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="heard"):
    """The reply to a :class:`Report`. It shows that the sender is alive and gives its head."""

    head: Head
    round: Natural


class Invite(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="call"):
    """The coordinator's invitation to join a round."""

    call: Nonce
    round: Natural
    fragment: Natural
    base: Head
    leases: bool
    """The round only hands out leases, so that a new peer need not wait for the next regular round.

    No member takes a snapshot, and all join with weight 0.
    """


class Ballot(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="ballot"):
    """A proposed commit body with the votes for it that the sender has. A new proposal may have none."""

    roster: Digest
    body: AnyBody
    votes: Annotated[list[Vote], msgspec.Meta(max_length=MAX_MEMBERS)]

    def __post_init__(self) -> None:
        shorten_body(self)


class Join(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="enter"):
    """Accepts an :class:`Invite`: the sender has taken its snapshot and joins the round."""

    call: Nonce
    member: AnyMember
    seen: Annotated[list[Ballot], msgspec.Meta(max_length=8)]
    """The bodies on this base for which the sender has seen votes in aborted rounds."""

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "member", with_scales(self.member, self.member.scales))


class Relayed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="relayed"):
    """The share of the sender's connections to other peers behind NAT that need a relay. It precedes :class:`Join`."""

    share: Annotated[float, msgspec.Meta(ge=0, le=1)]


class Assist(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="assist"):
    """A helper's answer to an :class:`Invite`: it will reduce at up to ``rate`` bytes per second, or any rate if 0."""

    call: Nonce
    rate: Ratio


class Busy(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="busy"):
    """Declines an :class:`Invite` because the sender has already joined another coordinator's round."""

    call: Nonce
    coordinator: Peer


class Refuse(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="refuse"):
    """Declines an :class:`Invite` because the sender is at another head or its island cannot take part.

    A coordinator sends it to the peers that have joined when it withdraws its call.
    """

    call: Nonce
    head: Head

    @classmethod
    def passing(cls, head: Head, failures: int) -> Refuse:
        """Return the notice that the sender has failed so often to coordinate on ``head``, and passes its turn.

        The count takes the place of the nonce. A random nonce is almost never that small.
        """
        return cls(min(failures, MAX_FAILURES).to_bytes(16, "big"), head)

    @property
    def failures(self) -> int:
        """The count in a notice from :meth:`passing`, or 0 if this answers a call."""
        count = int.from_bytes(self.call, "big")
        return count if count <= MAX_FAILURES else 0


class Release(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="release"):
    """Tells a peer that the coordinator has withdrawn its invitation or finalised the roster without that peer."""

    call: Nonce


class SignedRoster(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="sealed"):
    """The final roster, signed by its coordinator."""

    roster: AnyRoster
    signature: Signature

    def __post_init__(self) -> None:
        shorten_roster(self)


class Ping(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="ping"):
    """A heartbeat during a round."""

    roster: Digest


class Receipt(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="receipt"):
    """A reducer has received this many bytes of a member's contribution, which measures its upload by them."""

    roster: Digest
    size: Natural


class Reassign(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="reassign"):
    """The round's leader moves the chunks of an unresponsive reducer to other members."""

    roster: Digest
    generation: Natural
    parts: Annotated[list[Partition], msgspec.Meta(max_length=4096)]


class Doubt(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="doubt"):
    """The average with this hash has failed the sender's check, so the other members should check it too."""

    roster: Digest
    average: Digest


class Aborted(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="voided"):
    """The sender has left this roster's round, and has already sent every vote that it signed for it."""

    roster: Digest
    reason: Annotated[str, msgspec.Meta(max_length=200)]


class Committed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="committed"):
    """A finished commit. The member that completes it sends it to all others."""

    commit: Commit


Control = (
    Report
    | Heard
    | Invite
    | Join
    | Relayed
    | Assist
    | Busy
    | Refuse
    | Release
    | SignedRoster
    | Ping
    | Receipt
    | Reassign
    | Doubt
    | Ballot
    | Aborted
    | Committed
)
"""Any message on a control stream."""
