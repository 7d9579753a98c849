"""Which commit ``atoll anchor`` signs for, and what it refuses to."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from atoll.organiser.anchor import Found, bring, find
from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.anchor_gossip import Anchors
from atoll.protocol.sync.server import StateServer
from atoll.protocol.wire.anchor import Anchor, sign_anchor
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, Head
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId
from tests.sim.host import SimTransport
from tests.sim.network import SimNetwork
from tests.support.patching import override
from tests.unit.protocol.sync.stores import CHAIN, POSITIONS, RUN, TIP, filled

from ...sim.signer import FastSigner

SEED = Ed25519Signer.from_seed(bytes(32)).peer_id
BEFORE = POSITIONS[-2].head


def record(peer: str, head: Head, *, reachable: bool = True) -> Record:
    return Record(
        run=RUN.run_id,
        peer=peer,
        issued=1.0,
        expires=61.0,
        addresses=(),
        state="training",
        head=head,
        reachable=reachable,
    )


def listing(*peers: str, owner: str = "") -> Any:
    """A run with an access list. The ids of simulated peers are none that a manifest could list."""
    return SimpleNamespace(admits=lambda peer, passes=None: peer in peers, round=RUN.manifest.round, owner=owner)


def search(
    commit: str | None,
    heads: dict[str, Head],
    *,
    serving: bool = True,
    away: str = "",
    manifest: Manifest = RUN.manifest,
    server: str = "",
) -> Found:
    """Look for a commit in a run whose peers are at these heads and have the log up to them, as far as they are of the
    run; only who is ``serving`` answers, and of those not who is ``away``."""
    network = SimNetwork(seed=1)
    heights = {position.head: position.head.height for position in POSITIONS}

    async def donor(transport: SimTransport, head: Head) -> None:
        store = filled(heights.get(head, 0))
        if head not in heights and head != GENESIS:
            override(store, "best", lambda: head)
        await StateServer(transport, store).start()
        await asyncio.Event().wait()

    async def ask(transport: SimTransport) -> Found:
        records = [record(str(network.hosts[name].peer_id), head) for name, head in heads.items()]
        seen: Any = SimpleNamespace(records=records, phase=None, address=SimpleNamespace(peer_ids=[f"sim-{server}"]))
        return await find(transport, manifest, FastSigner(PeerId("owner")), seen, commit, 5.0)

    async def main() -> Found:
        for name, head in heads.items():
            host = network.host(name)
            if serving and name != away:
                host.run(lambda transport, head=head: donor(transport, head))
        await asyncio.sleep(0.1)
        found: Found = await network.host("organiser").run(ask)
        return found

    found: Found = network.run(main())
    return found


def test_the_head_that_most_have_is_the_default() -> None:
    assert search(None, {"a": BEFORE, "b": BEFORE, "c": TIP}) == Found(BEFORE, 2, 3)
    assert search(None, {"a": BEFORE, "b": TIP}) == Found(TIP, 1, 2), "of two as frequent the better"


def test_a_claim_of_weight_alone_is_not_the_default() -> None:
    heavy = Head(b"\1" * 32, 99, 2**60, 99, 99)
    assert search(None, {"a": TIP, "b": TIP, "liar": heavy}) == Found(TIP, 2, 3)
    # Where it stands alone it is not signed for: nobody has such a log.
    with pytest.raises(NetworkError, match="nobody sent its history"):
        search(None, {"liar": heavy})


@pytest.mark.parametrize("digits", [32, 64])
def test_a_commit_is_found_by_the_beginning_of_its_id(digits: int) -> None:
    for position in POSITIONS[4:]:
        assert search(position.head.id.hex()[:digits], {"a": TIP, "b": TIP}).head == position.head


def test_a_commit_that_is_not_there() -> None:
    with pytest.raises(UsageError, match="not in the logs of 2 nodes and servers"):
        search("0" * 16, {"a": TIP, "b": TIP})
    with pytest.raises(UsageError, match="not in the logs"):
        search(POSITIONS[0].head.id.hex()[:16], {"a": TIP})  # it has left the log


def test_another_peer_is_asked_when_one_does_not_answer() -> None:
    assert search(None, {"away": TIP, "b": TIP}, away="away") == Found(TIP, 1, 1)


def test_nothing_is_committed_yet() -> None:
    with pytest.raises(UsageError, match="no round to anchor yet"):
        search(None, {"a": GENESIS})
    with pytest.raises(NetworkError, match="nobody reported its newest round"):
        search(None, {})
    with pytest.raises(NetworkError, match="nobody reported its newest round"):
        search(None, {"a": TIP}, serving=False)


def test_where_only_listed_peers_are_admitted_their_records_must_do() -> None:
    listed = listing("sim-a", "sim-b")
    assert search(None, {"a": TIP, "b": TIP}, serving=False, manifest=listed) == Found(TIP, 2, 2)
    # Whoever is not listed has no voice.
    strangers = {"x": BEFORE, "y": BEFORE}
    assert search(TIP.id.hex(), {"a": TIP, **strangers}, serving=False, manifest=listed) == Found(TIP, 1, 1)
    # No commit can be read here, so one peer's record must not choose what the owner signs.
    with pytest.raises(UsageError, match="its quorum is 2"):
        search(None, {"a": TIP, "b": BEFORE}, serving=False, manifest=listed)
    with pytest.raises(UsageError, match="not the newest round of any node or server"):
        search(BEFORE.id.hex()[:12], {"a": TIP, **strangers}, serving=False, manifest=listed)


def test_a_commit_that_only_the_server_reports_is_named_as_its_word() -> None:
    heads = {"server": TIP, "a": TIP}
    assert search(None, heads, server="server").warning == ""
    assert "only the word of the server sim-server" in search(None, heads, server="server", away="a").warning
    assert search(TIP.id.hex(), heads, server="server", away="a").warning == ""


def test_a_servers_record_does_not_replace_the_log_that_it_withholds() -> None:
    false = {"server": Head(b"\1" * 32, 99, 2**60, 99, 99)}
    as_owner = listing("sim-server", "sim-a", "sim-b", owner="sim-organiser")
    with pytest.raises(UsageError, match="only 0 of the run's nodes"):
        search(None, false, serving=False, manifest=as_owner, server="server")
    assert search(None, {**false, "a": TIP, "b": TIP}, serving=False, manifest=as_owner, server="server").head == TIP
    as_stranger = search(None, false, serving=False, manifest=listing("sim-server"), server="server")
    assert "could not be read" in as_stranger.warning


def test_it_is_brought_to_all_who_store_it() -> None:
    owner = FastSigner(PeerId(SEED))
    manifest = Manifest.from_dict(RUN.manifest.model_dump(exclude={"signature"}) | {"owner": SEED})
    sealed = sign_anchor(Anchor(manifest.run_id, 5, CHAIN[-1][2].head), owner)
    newer = sign_anchor(Anchor(manifest.run_id, 6, CHAIN[-1][2].head), owner)
    network = SimNetwork(seed=1)
    told: list[str] = []

    def serve(known: bytes) -> Callable[[SimTransport], Any]:
        async def program(transport: SimTransport) -> None:
            anchors = Anchors(
                transport, owner, manifest, adopted=lambda *_: told.append(transport.host.name), refused=lambda *_: None
            )
            assert not known or anchors.restore(known)
            await anchors.start(AsyncMock(return_value=transport.host.name != "full"))
            await asyncio.Event().wait()

        return program

    async def main() -> int:
        hosts = [network.host(name) for name in ("a", "b", "knows better", "full", "away")]
        for host, known in zip(hosts[:4], (b"", sealed, newer, b""), strict=True):
            host.run(serve(known))
        await asyncio.sleep(0.1)
        peers = [host.peer_id for host in hosts]
        given: int = await network.host("organiser").run(lambda transport: bring(transport, sealed, peers, 3.0))
        return given

    assert network.run(main()) == 2
    assert sorted(told) == ["a", "full"]
