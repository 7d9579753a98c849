"""Undelivered control messages must not keep an available peer out of round after round."""

import asyncio

import pytest

from atoll.protocol.membership.messenger import Messenger
from atoll.protocol.wire.control_messages import Control, Release, Report
from atoll.protocol.wire.transport import PeerId
from tests.support.patching import override

from ..support.anchored import until
from ..support.dishonesty import rewrite_messages
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow


def test_a_message_waiting_for_a_dial_uses_an_incoming_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Seed 81675: a call was dropped with a dial of a peer behind NAT, which had got through itself by then."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}))
    swarm.add("open")
    swarm.add("hidden", reachable=False)
    message, heard, start = Release(bytes(16)), list[Control](), Messenger.start

    async def dial_first(self: Messenger) -> None:
        if self._transport.peer_id == "sim-open":
            self.post(PeerId("sim-hidden"), message)
        else:
            handler = self._handler
            self._handler = lambda peer, said: heard.append(said) or handler(peer, said)
            asyncio.get_running_loop().call_later(0.5, self.post, PeerId("sim-open"), message)
        await start(self)

    monkeypatch.setattr(Messenger, "start", dial_first)
    swarm.network.run(asyncio.sleep(10))
    assert message in heard


@pytest.mark.long
@pytest.mark.parametrize("max_group", [6, 5])
@pytest.mark.parametrize("stale", ["drop", "keep"], ids=["with nothing to bring", "ready"])
def test_a_peer_left_out_of_rounds_reports_to_all_although_the_head_advances(stale: str, max_group: int) -> None:
    """Seed 80980: each new head began its 2T anew, so it kept to the few that it had met again after a partition."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}, round={"stale": stale, "max_group": max_group}))
    for number in range(6):
        swarm.add(f"p{number}")
    swarm.ignored.add("p0")
    told: list[int] = []

    async def main() -> None:
        await asyncio.sleep(10)
        peer = swarm.life("p0").peer
        rewrite_messages(peer, lambda _: [])
        await asyncio.sleep(20)
        assert not peer.island.leased
        height = peer.head.height
        override(
            peer._context.messenger,
            "post_all",
            lambda peers, said: isinstance(said, Report) and told.append(len(peers)),
        )
        await asyncio.sleep(10)
        assert peer.head.height > height + 2

    swarm.network.run(main())
    if max_group == 6:
        assert set(told) == {5}
    else:
        assert 1 <= told.count(5) <= 1 + 10 / (2 * swarm.manifest.round.silence), "a crowd tells all now and then"


def test_a_peer_cut_off_from_the_last_round_learns_that_the_run_has_finished() -> None:
    swarm = Swarm(manifest(budget={"rounds": 10}))
    for name in "abc":
        swarm.add(name)

    async def main() -> None:
        await until(swarm, lambda: swarm.best.outer_step == 9)
        cut = swarm.network.cut("a", ["b", "c"])
        await asyncio.sleep(12)
        assert swarm.life("b").peer.finished
        cut.heal()
        await until(swarm, lambda: all(swarm.life(name).done for name in "abc"), 30)

    swarm.network.run(main())
    assert swarm.violations == []
    assert swarm.life("a").peer.head == swarm.best


def test_a_peer_frozen_near_the_end_does_not_wait_for_silent_peers() -> None:
    """Such as a bootstrap peer, which is known by its record and never has the head."""
    swarm = Swarm(manifest(budget={"rounds": 20}))
    for name in ("a", "b", "silent"):
        swarm.add(name)

    async def main() -> None:
        await asyncio.sleep(5)
        swarm.crash("silent")
        await until(swarm, lambda: swarm.best.outer_step == 17)
        swarm.hosts["a"].freeze()
        await asyncio.sleep(3)
        swarm.hosts["a"].thaw()
        await until(swarm, lambda: swarm.life("a").peer.finished)
        await until(swarm, lambda: swarm.life("a").done, 2 * swarm.manifest.round.silence)

    swarm.network.run(main())
    assert swarm.violations == []


@pytest.mark.long_after(1)
@pytest.mark.parametrize("quorum", [1, 2])
def test_a_peer_restarted_near_the_end_waits_for_peers_that_return_later(quorum: int) -> None:
    """It had heard nobody in this life, and left: the last to come back waited for ever, or ended on a fork."""
    swarm = Swarm(manifest(budget={"rounds": 6}, round={"quorum": quorum}))
    for name in "abc":
        swarm.add(name)

    async def main() -> None:
        await until(swarm, lambda: all(swarm.lives[n] and swarm.life(n).peer.head.outer_step == 5 for n in "abc"))
        for name in "abc":
            swarm.crash(name, power_cut=True)
        swarm.restart("a")
        swarm.restart("b")
        await until(swarm, lambda: swarm.best.outer_step == 6)
        await asyncio.sleep(3 * swarm.manifest.round.silence)
        swarm.restart("c")
        await asyncio.sleep(0)
        await until(swarm, lambda: all(swarm.life(name).done for name in "abc"), 60)

    swarm.network.run(main())
    assert swarm.violations == []
    assert len(set(swarm.heads().values())) == 1
