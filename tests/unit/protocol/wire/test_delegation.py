"""Which delegated anchors a peer adopts."""

from types import SimpleNamespace

import pytest

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.sync.anchor_gossip import Anchors
from atoll.protocol.wire.anchor import Anchor, open_anchor, sign_anchor
from atoll.protocol.wire.delegation import MAX_DELEGATED, Delegation, grant, open_delegated, sign_delegated
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, Head
from atoll.protocol.wire.transport import Admission

OWNER, DELEGATE, OTHER = (Ed25519Signer.from_seed(bytes([seed]) * 32) for seed in (1, 2, 3))
RUN, HEAD = b"r" * 32, Head(b"h" * 32, 5, 100, 5, 4)


def delegated(number=1500, *, issued=1000, expires=2000, run=RUN, head=HEAD, owner=OWNER, to=DELEGATE, by=None):
    given = grant(Delegation(run, to.peer_id, issued, expires), owner)
    return sign_delegated(Anchor(RUN, number, head), given, by or to)


def anchors_at(now, running_for=0):
    manifest, transport = SimpleNamespace(run_id=RUN, owner=OWNER.peer_id), SimpleNamespace(wall=lambda: now)
    manifest.first = manifest.whole = manifest
    transport.admission, transport.now = Admission(bootstrap_peers=["bootstrap"]), lambda: 0
    anchors = Anchors(transport, OTHER, manifest, adopted=lambda *_: None, refused=lambda *_: None)
    transport.now = lambda: running_for
    return anchors


def test_the_largest_delegated_anchor_fits():
    most = 2**63 - 1
    data = delegated(most, issued=most, expires=most, head=Head(b"h" * 32, most, most, most, most))
    assert open_delegated(data, OTHER, RUN, OWNER.peer_id).anchor.number == most


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (delegated(owner=OTHER), "owner did not sign"),
        (delegated(by=OTHER), "delegate did not sign"),
        (delegated(run=b"x" * 32), "another run"),
        (delegated(head=GENESIS), "specifies no commit"),
        (delegated(999), "numbered outside"),
        (delegated(2001), "numbered outside"),
        (delegated()[:-1], "malformed"),
        (bytes(MAX_DELEGATED + 1), "641 bytes"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_anchors_are_refused(data, reason):
    with pytest.raises(PeerMisbehaved, match=reason):
        open_delegated(data, OTHER, RUN, OWNER.peer_id)
    assert not anchors_at(1500).learn_delegated(data, "sender")


def test_a_delegate_cannot_sign_as_the_owner():
    with pytest.raises(PeerMisbehaved, match="owner did not sign"):
        open_anchor(sign_anchor(Anchor(RUN, 1500, HEAD), DELEGATE), OTHER, RUN, OWNER.peer_id)


@pytest.mark.parametrize(("now", "is_adopted"), [(1300, False), (1400, True), (2000, True), (2001, False)])
def test_an_anchor_is_adopted_between_its_number_and_the_end_of_its_delegation(now, is_adopted):
    assert anchors_at(now).learn_delegated(delegated(1500), "sender") == is_adopted
    assert anchors_at(now).restore_delegated(delegated(1500))


def test_after_the_delegation_a_newcomer_takes_one_anchor_from_a_bootstrap_peer():
    anchors = anchors_at(9000)
    assert not anchors.learn_delegated(delegated(1500), DELEGATE.peer_id)
    assert not anchors.learn_delegated(delegated(1500, by=OTHER), "bootstrap")
    assert anchors.learn_delegated(delegated(1500), "bootstrap")
    assert not anchors.learn_delegated(delegated(2000), "bootstrap")
    assert anchors.newest.number == 1500
    anchors.learn(sign_anchor(Anchor(RUN, 9000, HEAD), OWNER), "sender")
    assert not anchors.is_delegated


def test_an_expired_delegate_cannot_backdate_an_anchor_for_a_peer_that_was_there():
    assert not anchors_at(9000, running_for=7001).learn_delegated(delegated(1500), "bootstrap")


@pytest.mark.parametrize(("began", "is_adopted"), [(2000, True), (2001, False)])
def test_an_expired_delegate_cannot_anchor_a_later_phase(began, is_adopted, monkeypatch):
    phase = SimpleNamespace(transition=SimpleNamespace(time=began))
    monkeypatch.setattr("atoll.protocol.sync.anchor_gossip.phase_of", lambda chain: phase)
    assert anchors_at(9000).learn_delegated(delegated(1500), "bootstrap") == is_adopted


def test_a_later_delegation_revokes_an_earlier_one():
    anchors = anchors_at(1900)
    assert anchors.learn_delegated(delegated(1800), "sender")
    assert anchors.learn_delegated(delegated(1700, issued=1600, to=OTHER), "sender")
    assert not anchors.learn_delegated(delegated(1900), "sender")
    assert anchors.newest.number == 1700


def test_the_newer_of_both_kinds_is_in_force():
    anchors = anchors_at(1900)
    anchors.learn_delegated(delegated(1500), "sender")
    assert anchors.learn(older := sign_anchor(Anchor(RUN, 1400, HEAD), OWNER), "sender")
    assert (anchors.newest.number, anchors.signed, anchors.is_delegated) == (1500, older, True)
    anchors.learn(sign_anchor(Anchor(RUN, 1600, HEAD), OWNER), "sender")
    assert (anchors.newest.number, anchors.is_delegated) == (1600, False)
