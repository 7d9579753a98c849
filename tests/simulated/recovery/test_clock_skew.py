"""A peer with a wrong wall clock still joins the run, and warns about its clock."""

import asyncio
from functools import partial
from typing import Any

import pytest

from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.membership.clock_skew import ALONE, PROTOCOL, TOLERANCE, ClockWatch, Tell, correction, serve_clock
from atoll.protocol.wire.messages import encode
from tests.sim.host import EPOCH, SimTransport
from tests.sim.network import SimNetwork
from tests.support.patching import override

from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow

NAMES = ["p0", "p1", "p2"]


def build(seed: int = 2, **changes: Any) -> Swarm:
    swarm = Swarm(manifest(budget={"rounds": 1000}, **changes), seed=seed)
    for name in NAMES:
        swarm.add(name)
    return swarm


def add_with_clock(swarm: Swarm, name: str, offset: float) -> None:
    swarm.hosts[name] = swarm.network.host(name, clock_offset=offset)
    swarm.disks[name], swarm.lives[name] = MemoryDisk(), []
    swarm.start(name)


def contributions(swarm: Swarm, name: str) -> int:
    """Commits that ``p0`` has applied with something of that peer in them."""
    return sum(f["contributors"].get(f"sim-{name}", 0) > 0 for _, who, f in swarm.named("commit") if who == "p0")


async def until_it_contributes(swarm: Swarm, name: str, limit: float) -> float:
    """Seconds until it has contributed once more."""
    began, before = swarm.network.loop.time(), contributions(swarm, name)
    while contributions(swarm, name) == before:
        assert swarm.network.loop.time() < began + limit, f"{name} did not contribute within {limit:g} s"
        await asyncio.sleep(0.1)
    return swarm.network.loop.time() - began


def warnings(swarm: Swarm, name: str) -> list[str]:
    return [f["message"] for _, who, f in swarm.named("warning") if who == name and "clock" in f["message"]]


@pytest.mark.long_after(1)
@pytest.mark.parametrize("offset", [-600.0, -60.0, -30.0, -15.0, 15.0, 30.0, 60.0, 1e9])
def test_a_fresh_joiner_with_a_wrong_clock_takes_part(offset: float) -> None:
    """Without asking for the time one that is off by a minute or more never did."""
    swarm = build()

    async def main() -> float:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        add_with_clock(swarm, "late", offset)
        return await until_it_contributes(swarm, "late", 20)

    took = swarm.network.run(main())
    assert swarm.violations == []
    print(f"{offset:+g} s: first contribution after {took:.1f} s")
    if abs(offset) >= 60:
        side = "behind" if offset < 0 else "ahead of"
        assert len(warnings(swarm, "late")) == 1
        assert f"{abs(offset):.0f} s {side} those of 3 peers" in warnings(swarm, "late")[0]
    assert not [name for name in NAMES if warnings(swarm, name)]


@pytest.mark.long
def test_the_clock_correction_is_dropped_once_the_system_clock_is_fixed() -> None:
    swarm = build()

    async def main() -> None:
        add_with_clock(swarm, "late", 300.0)
        await until_it_contributes(swarm, "late", 30)
        swarm.hosts["late"].clock_offset = 0.0
        while swarm.life("late").peer.clock.applied:
            await asyncio.sleep(1)
        await asyncio.sleep(60)
        await until_it_contributes(swarm, "late", 20)

    swarm.network.run(main())
    assert swarm.violations == []
    assert len(warnings(swarm, "late")) == 2
    assert warnings(swarm, "late")[1].endswith("agrees with other nodes again; using it")
    transport = swarm.life("late").peer.transport
    assert abs(transport.wall() - swarm.life("p0").peer.transport.wall()) < 1


def test_clock_correction_ignores_an_outlier_and_a_malformed_answer() -> None:
    """Two of the three that are asked are right; of the others one is a day off, one answers with what is no time."""
    swarm = build()

    async def nonsense(transport: SimTransport) -> None:
        async def handle(stream: Any) -> None:
            await stream.receive(64)
            await stream.send(encode(["clock", "noon"]))

        await transport.serve("clock/1", handle)
        await asyncio.Event().wait()

    async def main() -> float:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        swarm.network.host("nonsense").run(nonsense)
        swarm.hosts["p2"].clock_offset = 86_400.0
        add_with_clock(swarm, "late", -120.0)
        await until_it_contributes(swarm, "late", 30)
        return swarm.life("late").peer.clock.applied

    assert swarm.network.run(main()) == pytest.approx(120, abs=1)


@pytest.mark.long
def test_a_peer_with_a_correct_clock_asks_for_the_time_once() -> None:
    swarm = build()
    asked: list[str] = []

    async def main() -> None:
        for name in NAMES:
            transport = swarm.life(name).peer.transport
            contacts = transport.contacts
            override(transport, "contacts", lambda name=name, contacts=contacts: asked.append(name) or contacts())
        await asyncio.sleep(120)

    swarm.network.run(main())
    assert sorted(asked) == NAMES
    assert len(swarm.commits) > 20


@pytest.mark.long
@pytest.mark.parametrize("offset", [15.0, 50.0])
def test_a_clock_ahead_by_less_than_a_records_lifetime_is_corrected(offset: float) -> None:
    """Records live for 60 s: a clock that is ahead by less takes them for good, and its own are of the future."""
    swarm = build()

    async def main() -> None:
        await asyncio.sleep(5)
        add_with_clock(swarm, "late", offset)
        await asyncio.sleep(70)  # the DHT keeps the record that expires last

    swarm.network.run(main())
    assert swarm.life("late").peer.clock.applied == pytest.approx(-offset, abs=1)
    known = swarm.life("p0").peer.directory.known["sim-late"]
    assert known.record is not None


def test_clock_offsets_within_the_tolerance_are_not_corrected() -> None:
    assert correction([TOLERANCE]) == correction([-TOLERANCE, 0.0, 100.0]) == 0.0
    assert correction([7.0, -1000.0, 8.0]) == 7.0


def test_half_of_the_answers_cannot_move_a_clock_further_than_the_rest() -> None:
    assert correction([60.0, 62.0]) == 60.0
    assert correction([0.0, 1e9]) == correction([-1e9, 1e9]) == 0.0
    assert correction([-1e9, -120.0]) == -120.0


@pytest.mark.parametrize(
    ("own", "told", "lonely", "applied"),
    [
        (EPOCH, [1e15], True, 0.0),  # no record can name it
        (EPOCH, [0.0, 0.0], True, 0.0),
        (EPOCH, [EPOCH + 14 * 3600], True, 14 * 3600),  # a wrong time zone
        (EPOCH, [EPOCH + 2 * ALONE], True, 0.0),
        (EPOCH, [EPOCH + 2 * ALONE] * 2, True, 2 * ALONE),
        (0.0, [EPOCH], True, EPOCH),  # a machine whose clock has no battery
        (EPOCH, [EPOCH + 50] * 2, False, 50),
        (EPOCH, [EPOCH + 300] * 2, False, 0.0),  # it could not believe any record then
    ],
)
def test_the_applied_clock_correction_depends_on_the_answers_and_on_isolation(
    own: float, told: list[float], lonely: bool, applied: float
) -> None:
    network = SimNetwork(seed=1)

    async def tells(time: float, transport: SimTransport) -> None:
        async def handle(stream: Any) -> None:
            await stream.receive(64)
            await stream.send(encode(Tell(time)))

        await transport.serve(PROTOCOL, handle)
        await asyncio.Event().wait()

    async def asks(transport: SimTransport) -> None:
        watch = ClockWatch(
            transport, lonely=lambda: lonely, corrected=lambda: None, warn=lambda _: None, admits=lambda _: True
        )
        await watch.measure()
        found.append(watch.applied)

    found: list[float] = []

    async def main() -> None:
        for number, time in enumerate(told):
            network.host(f"p{number}").run(partial(tells, time))
        await asyncio.sleep(1)
        network.host("asks", clock_offset=own - EPOCH).run(asks)
        await asyncio.sleep(10)

    network.run(main())
    assert found == [pytest.approx(applied, abs=5)]


@pytest.mark.long
def test_a_corrected_clock_follows_small_drift_even_when_records_are_valid() -> None:
    """Five minutes at the start, when no record was valid; then it drifts, and others' records are found."""
    network, lonely, applied = SimNetwork(seed=1), True, []

    async def tells(transport: SimTransport) -> None:
        await serve_clock(transport)
        await asyncio.Event().wait()

    async def asks(transport: SimTransport) -> None:
        nonlocal lonely
        watch = ClockWatch(
            transport, lonely=lambda: lonely, corrected=lambda: None, warn=lambda _: None, admits=lambda _: True
        )
        for offset in (-300.0, -325.0, -500.0, 0.0):
            network.hosts["asks"].clock_offset = offset
            await watch.measure()
            applied.append(watch.applied)
            lonely = False

    async def main() -> None:
        for number in range(3):
            network.host(f"p{number}").run(tells)
        await asyncio.sleep(1)
        network.host("asks").run(asks)
        await asyncio.sleep(20)

    network.run(main())
    assert applied == pytest.approx([300, 325, 325, 0], abs=1)


def test_a_clock_before_the_epoch_does_not_crash_the_peer() -> None:
    """Nobody would accept such a record, so none is published until the clock is set."""
    swarm = build()

    async def main() -> None:
        add_with_clock(swarm, "late", -2 * EPOCH)
        await asyncio.sleep(30)
        swarm.hosts["late"].clock_offset = 0.0
        await until_it_contributes(swarm, "late", 30)

    swarm.network.run(main())
    assert swarm.violations == []


@pytest.mark.long
def test_a_freeze_during_a_time_request_is_not_taken_for_clock_skew() -> None:
    """The answer seemed to have taken 45 s, and half of that to be the error of its clock."""
    swarm = Swarm(manifest(round={"quorum": 1, "silence": 5.0}, budget={"rounds": 1000}), latency=0.1)
    for name in ("p0", "p1", "p2", "p3"):
        swarm.add(name)

    async def main() -> None:
        await asyncio.sleep(3.8)
        swarm.hosts["p3"].freeze()
        await asyncio.sleep(45.0)
        swarm.hosts["p3"].thaw()
        await asyncio.sleep(20.0)

    swarm.network.run(main())
    told = [fields["message"] for _, name, fields in swarm.named("warning") if name == "p3"]
    assert told[0].startswith("this process was held up")
    # It also tries a commit from before the freeze, whose averages the others have dropped since.
    assert [message for message in told[1:] if not message.startswith("could not fetch a chunk")] == []
