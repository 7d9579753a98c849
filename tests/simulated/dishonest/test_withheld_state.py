"""Newcomers are shown a log whose state they cannot fetch. They wait for ever only if no stranger can have made it."""

import asyncio
import math

import pytest

from atoll.protocol.base import waits
from atoll.protocol.engine.peer import Peer
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.transport import Admission, Transport
from tests.support.patching import override

from ..bound import Fault
from ..support.anchored import hand_over, owned, sealed, until
from ..support.dishonesty import take_no_part
from ..swarm import MemoryDisk, Swarm

pytestmark = pytest.mark.slow

AUTHORS = ("x", "y")
NEWCOMERS = ("a", "b")
IDS = {name: Ed25519Signer.from_seed(name.encode() * 32).peer_id for name in (*AUTHORS, *NEWCOMERS)}
WAIT = waits.UNPROVEN_LOG(owned().round.silence)


async def withhold(swarm: Swarm) -> Peer:
    """Let x and y make a chain, and return x, which then has it alone and tells everybody that it is busy."""
    for name in AUTHORS:
        swarm.add(name, peer_id=IDS[name])
    await until(swarm, lambda: swarm.best.outer_step >= 16)  # The log then leads to a checkpoint.
    donor = swarm.life("x").peer
    await take_no_part(swarm, donor)
    swarm.crash("y")
    swarm.ignored |= set(AUTHORS)
    swarm.network.faults.append(Fault(0.0, math.inf, frozenset(AUTHORS)))
    override(donor.state_server, "_takes_place", lambda client: False)
    return donor


async def be_shown(swarm: Swarm, names: tuple[str, ...]) -> None:
    """Wait until these peers have verified the log. The bound on commits does not apply to their wait."""
    now = swarm.network.loop.time()
    swarm.network.faults.append(Fault(now, math.inf, frozenset(names)))
    await until(
        swarm,
        lambda: all(
            swarm.lives[name] and swarm.life(name).peer._coordination.head_tracker.needs_lost_state() for name in names
        ),
        60,
    )


@pytest.mark.long_after(1)
@pytest.mark.parametrize("stranger", ["is busy", "leaves", "has no blobs"])
def test_a_strangers_log_holds_up_newcomers_only_for_a_while(stranger: str) -> None:
    swarm = Swarm(owned(budget={"rounds": 10**6}), seed=1)

    def steps() -> list[int]:
        return [swarm.life(name).peer.head.outer_step for name in NEWCOMERS]

    async def main() -> None:
        donor = await withhold(swarm)
        if stranger == "has no blobs":
            del donor.state_server._takes_place
            override(donor.store, "checkpoint_blob", lambda *_: None)
        for name in NEWCOMERS:
            swarm.add(name)
        await be_shown(swarm, NEWCOMERS)
        if stranger == "leaves":
            swarm.crash("x")
        await asyncio.sleep(WAIT - 10)
        assert steps() == [0, 0], "the log may be true, so its donor gets time to return"
        await until(swarm, lambda: min(steps()) > 20, 200)

    swarm.network.run(main())
    assert swarm.violations == []
    warned = [name for _, name, fields in swarm.named("warning") if "may be fabricated" in fields["message"]]
    assert sorted(warned) == list(NEWCOMERS)


@pytest.mark.long_after(2)
@pytest.mark.parametrize("evidence", ["access list", "anchor", "bootstrap peer", "own vote"])
def test_a_newcomer_keeps_waiting_for_a_run_that_no_stranger_can_have_made_up(evidence: str) -> None:
    access = {"admit": "list", "peers": list(IDS.values())} if evidence == "access list" else {}
    swarm = Swarm(owned(budget={"rounds": 10**6}, round={"quorum": 1}, access=access), seed=1)
    name = "y" if evidence == "own vote" else "a"

    async def admit(name: str, transport: Transport) -> None:
        transport.admission = Admission(bootstrap_peers=[IDS["x"]])

    async def main() -> None:
        donor = await withhold(swarm)
        if evidence == "anchor":
            hand_over(swarm, "x", sealed(swarm, donor.head))
        if evidence == "bootstrap peer":
            override(swarm, "admit", admit)
        if evidence == "own vote":
            swarm.disks[name] = MemoryDisk()
            swarm.restart(name)
            await asyncio.sleep(1)
        else:
            swarm.add(name, peer_id=IDS[name])
        await be_shown(swarm, (name,))
        swarm.crash("x")
        await asyncio.sleep(2 * WAIT)
        assert swarm.life(name).peer.head.outer_step == 0

    swarm.network.run(main())
    assert swarm.violations == []
