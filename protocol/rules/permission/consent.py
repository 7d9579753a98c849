"""The members' consent to the base of a server's transition.

Whoever names a base chooses the model: an old commit is a rewind, and a made-up digest replaces the weights. A reader
cannot tell either from the record alone. So as many members of the base commit as a commit needs must sign that it was
their current state (:mod:`atoll.protocol.phases.consenting`).

The consent is no stronger than a commit: a quorum of admitted identities can forge either.
"""

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.commits import check_body, votes_needed
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Body, Commit, Vote, hash_of, head_of
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId


def consent_bytes(transition_id: bytes) -> bytes:
    """Return the bytes that a member signs to consent to a transition."""
    return b"atoll consent 1\0" + transition_id


def is_consent(vote: Vote, body: Body, transition_id: bytes, verifier: Signer) -> bool:
    """Return whether a member of the commit with this body has signed the transition."""
    members = body.roster.members
    if vote.member >= len(members):
        return False
    return verifier.verify(PeerId(members[vote.member].peer), consent_bytes(transition_id), vote.signature)


def check_consent(consent: Commit, transition_id: bytes, base: Base, chain: Manifest, verifier: Signer) -> None:
    """Raise :class:`PeerMisbehaved` unless ``consent`` has the base's body, and enough of its members' signatures."""
    body = consent.body
    check_body(body, chain, chain.layout)
    if (head_of(body, hash_of(body)), body.tokens) != (base.head, base.tokens):
        raise PeerMisbehaved("a server's transition with the consent of another commit than its base")
    members = {vote.member for vote in consent.votes}
    if len(members) < max(len(consent.votes), votes_needed(body.roster, chain)):
        raise PeerMisbehaved(f"a server's transition to which only {len(members)} distinct members consent")
    if not all(is_consent(vote, body, transition_id, verifier) for vote in consent.votes):
        raise PeerMisbehaved("a server's transition with a forged consent")
