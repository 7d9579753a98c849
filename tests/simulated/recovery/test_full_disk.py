"""A full or broken disk stops writes with a warning. The run continues, and the affected peer still takes part."""

import asyncio
import errno
from contextlib import suppress

import pytest

from atoll.protocol.base.errors import TransportError
from atoll.protocol.storage import commit_log as unlogged
from atoll.protocol.sync.client import ask
from atoll.protocol.sync.messages import Data, GetHashes
from atoll.protocol.wire.messages import hash_of
from atoll.protocol.wire.transport import PeerId
from tests.sim.host import SimTransport
from tests.support.patching import override

from ..support.anchored import build, hand_over, held, sealed, until
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow

REASONS = {
    errno.ENOSPC: "no space left",
    errno.EROFS: "read-only",
    errno.EIO: "input/output errors",
    errno.EACCES: "permission",
}


def spoil(swarm: Swarm, name: str, number: int) -> None:
    """From now on nothing more fits on a peer's disk, or every change of it ends with that error."""
    disk = swarm.disks[name]
    if number == errno.ENOSPC:
        disk.capacity = sum(map(len, disk.files.values()))
    else:
        disk.failing = number


def contributed(swarm: Swarm, name: str, since: float) -> int:
    """Commits since then that averaged something of a peer."""
    return sum(
        swarm.committed_at[hash_of(commit.body)] > since and any(who == name and units for who, units in brought)
        for commit in swarm.commits.values()
        for brought in [swarm.brought(commit)]
    )


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("number", "away"),
    [(errno.ENOSPC, 0.0), (errno.ENOSPC, 12.0), (errno.EROFS, 12.0), (errno.EIO, 12.0), (errno.EACCES, 12.0)],
)
def test_a_peer_with_an_unwritable_disk_keeps_contributing_and_catches_up(number: int, away: float) -> None:
    """away: seconds without a connection to the others, who commit meanwhile."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}))
    for index in range(3):
        swarm.add(f"p{index}")

    async def main() -> tuple[int, int]:
        await asyncio.sleep(15)
        spoil(swarm, "p1", number)
        if away:
            cut = swarm.network.cut("p1", ["p0", "p2"])
            await asyncio.sleep(away)
            cut.heal()
        await asyncio.sleep(15)
        without = contributed(swarm, "p1", swarm.network.loop.time() - 8)
        assert abs(swarm.life("p1").peer.head.height - swarm.life("p0").peer.head.height) <= 1
        # When it can be written again the next checkpoint closes the gap, and a restart finds it.
        swarm.disks["p1"].capacity, swarm.disks["p1"].failing = None, 0
        await asyncio.sleep(30)
        height = swarm.life("p1").peer.head.height
        swarm.restart("p1")
        await asyncio.sleep(15)
        return without, height

    without, height = swarm.network.run(main())
    assert swarm.violations == []
    assert without >= 2
    said = [fields["message"] for _, name, fields in swarm.named("warning") if name == "p1"]
    assert any("the commit was not logged" in message and REASONS[number] in message for message in said)
    assert any("no checkpoint was written" in message and REASONS[number] in message for message in said)
    (resumed,) = [fields for _, name, fields in swarm.named("resumed") if name == "p1"]
    assert resumed["round"] >= height - 1
    assert contributed(swarm, "p1", swarm.network.loop.time() - 8) >= 2


async def goes_on(swarm: Swarm, name: str) -> None:
    """Wait until a peer is well above the best head of now."""
    step = swarm.best.outer_step
    await until(swarm, lambda: bool(swarm.lives[name]) and swarm.life(name).peer.head.outer_step > step + 2, 40)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("freed", [False, True])
@pytest.mark.parametrize("other", ["misses a commit", "is replaced"])
def test_a_peer_with_a_full_disk_serves_commits_that_it_could_not_write(other: str, freed: bool) -> None:
    """It alone has the last commits, and they are not on its disk. freed: the very last ones are."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}, state={"checkpoint_every": 20}))
    swarm.add("full")
    swarm.add("other")

    async def main() -> None:
        await asyncio.sleep(12)
        spoil(swarm, "full", errno.ENOSPC)
        await asyncio.sleep(10)
        if freed:
            swarm.disks["full"].capacity = None
            await asyncio.sleep(5)
        peer = swarm.life("other").peer
        override(peer._applier, "apply", lambda *_: asyncio.Event().wait())
        await until(swarm, lambda: swarm.best.height > peer.head.height)
        swarm.crash("other")
        if other == "is replaced":
            swarm.add("new")
        else:
            swarm.restart("other")
        await goes_on(swarm, "full")

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    assert len(swarm.chain(swarm.best.id)) == len(swarm.commits), "no commit is lost"


@pytest.mark.long_after(1)
@pytest.mark.parametrize("restarted", ["full", "other"])
def test_a_peer_that_cannot_serve_the_only_state_warns_and_a_restart_helps(
    restarted: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unlogged, "MOST", 2)
    swarm = Swarm(manifest(budget={"rounds": 10**6}))
    swarm.add("full")
    swarm.add("other")
    swarm.ignored.add("new")

    async def main() -> None:
        await asyncio.sleep(12)
        spoil(swarm, "full", errno.ENOSPC)
        kept = swarm.life("full").peer.head.round
        await asyncio.sleep(10)
        swarm.crash("other")
        swarm.add("new")
        await asyncio.sleep(20)
        (said,) = [fields["message"] for _, _, fields in swarm.named("warning") if "newcomers" in fields["message"]]
        assert f"goes back to round {kept}" in said
        swarm.restart(restarted)
        await goes_on(swarm, "new")

    swarm.network.run(main())
    assert swarm.violations == []


@pytest.mark.long_after(1)
@pytest.mark.parametrize("trains", [False, True], ids=["an observer", "a peer that waits for its trainer"])
def test_a_peer_with_a_full_disk_warns_once_no_other_peer_has_the_state(
    trains: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unlogged, "MOST", 2)
    swarm = Swarm(manifest(budget={"rounds": 10**6}))
    swarm.add("full", trains=trains)
    swarm.add("a")
    swarm.add("b")

    def said() -> list[str]:
        return [fields["message"] for _, _, fields in swarm.named("warning") if "newcomers" in fields["message"]]

    async def main() -> None:
        await asyncio.sleep(14)
        if (island := swarm.life("full").island) is not None:
            island.starve()
            swarm.ignored.add("full")
        spoil(swarm, "full", errno.ENOSPC)
        kept = swarm.life("full").peer.store.best().round
        await asyncio.sleep(12)
        swarm.crash("a")
        await asyncio.sleep(20)
        assert said() == [], "another has it"
        swarm.crash("b")
        await asyncio.sleep(200)
        (message,) = said()
        assert f"goes back to round {kept}" in message

    swarm.network.run(main())
    assert swarm.violations == []


def test_log_damage_found_by_a_newcomer_is_reported_without_advising_a_restart() -> None:
    swarm = Swarm(manifest(budget={"rounds": 10**6}, state={"checkpoint_every": 10}))
    swarm.add("damaged")
    swarm.add("other")
    swarm.ignored.add("new")

    async def main() -> None:
        await until(swarm, lambda: swarm.best.outer_step >= 7)
        swarm.crash("other")
        await asyncio.sleep(20)
        disk = swarm.disks["damaged"]
        name = disk.names("log")[-2]
        disk.files[name] = disk.files[name][:-100] + bytes(100)
        swarm.add("new")
        await asyncio.sleep(20)

    swarm.network.run(main())
    (said,) = [fields["message"] for _, _, fields in swarm.named("warning") if "newcomers" in fields["message"]]
    assert "restart" not in said


def test_a_peer_without_space_for_a_checkpoint_catches_up_from_the_log() -> None:
    swarm = Swarm(manifest(budget={"rounds": 10**6}, state={"checkpoint_every": 10}))
    swarm.add("full")
    swarm.add("other")

    async def main() -> None:
        await until(swarm, lambda: swarm.best.outer_step >= 10)
        await asyncio.sleep(0.5)
        swarm.disks["full"].capacity = 0
        await until(swarm, lambda: swarm.best.outer_step >= 22)
        swarm.restart("full")
        await goes_on(swarm, "other")

    swarm.network.run(main())
    assert swarm.violations == []


def test_a_peer_with_a_full_disk_can_switch_to_a_better_fork() -> None:
    swarm = Swarm(manifest(budget={"rounds": 10**6}, state={"checkpoint_every": 20}))
    for name in ("full", "b", "c", "d"):
        swarm.add(name)

    async def main() -> None:
        await until(swarm, lambda: swarm.best.outer_step >= 3)
        cut = swarm.network.cut(["full", "b"], ["c", "d"])
        await asyncio.sleep(15)
        swarm.crash("b")
        await asyncio.sleep(10)
        swarm.crash("d")
        spoil(swarm, "full", errno.ENOSPC)
        cut.heal()
        await goes_on(swarm, "full")

    swarm.network.run(main())
    assert swarm.violations == []
    assert any(name == "full" and fields["lost_commits"] for _, name, fields in swarm.named("resync"))
    store = swarm.life("full").peer.store
    assert store.seen == store.best(), "a restart would wait for a head that was never written"


@pytest.mark.long
def test_a_peer_with_a_full_disk_recognises_an_anchor_on_an_unwritten_commit() -> None:
    """Else each anchored head of the others seems better than its own, and it catches up to where it is for ever."""
    swarm = build(["p0", "p1", "p2"], budget={"rounds": 10**6})
    swarm.ignored.add("p1")

    async def main() -> int:
        await asyncio.sleep(15)
        spoil(swarm, "p1", errno.ENOSPC)
        await asyncio.sleep(5)
        # Of a commit that p1 has never written down.
        hand_over(swarm, "p0", sealed(swarm, swarm.life("p0").peer.head))
        await asyncio.sleep(30)
        assert all(held(swarm, name) for name in swarm.lives)
        return len([name for _, name, fields in swarm.named("state") if fields["state"] == "joining" and name == "p1"])

    assert swarm.network.run(main()) <= 2
    assert swarm.violations == []


@pytest.mark.long
def test_checkpoint_requests_cannot_fill_the_disk_of_a_serving_peer() -> None:
    """Who asked for each new checkpoint had up to five of them kept. Where they did not fit no other was ever written,
    no commit was logged, and they stayed for ever."""
    swarm = Swarm(manifest(state={"checkpoint_every": 2}, budget={"rounds": 10**6}))
    swarm.add("a")
    swarm.add("b")
    disk, sizes, counts = swarm.disks["a"], list[int](), list[int]()

    async def hoard(transport: SimTransport) -> None:
        while True:
            await asyncio.sleep(0.5)
            heads = swarm.life("a").peer.store.checkpoint_heads()
            counts.append(len(heads))
            with suppress(TransportError):
                await ask(transport, PeerId("sim-a"), GetHashes(heads[-1].id), Data, limit=1 << 20, patience=5)

    async def main() -> int:
        for _ in range(60):
            await asyncio.sleep(0.5)
            sizes.append(sum(map(len, disk.files.values())))
        # One more while it is written, and a commit or two that came between these looks.
        disk.capacity = max(sizes) + 2 * max(disk.size(name) for name in disk.names("checkpoints"))
        height = swarm.life("a").peer.head.height
        hoarding = swarm.network.host("hoarder").run(hoard)
        await asyncio.sleep(90)
        hoarding.cancel()
        return height

    height = swarm.network.run(main())
    assert swarm.violations == []
    assert max(counts) > 2
    assert swarm.life("a").peer.head.height > height + 20
    assert [fields for _, name, fields in swarm.named("warning") if name == "a"] == []
    newest = swarm.life("a").peer.store.checkpoint_heads()[-1]
    assert newest.height >= swarm.life("a").peer.head.height - 3


@pytest.mark.long_after(1)
@pytest.mark.parametrize("damage", ["flipped", "removed"])
@pytest.mark.parametrize("files", ["run.json", "head", "log/", "checkpoints/", ""])
def test_a_peer_restarts_on_a_full_disk_with_damaged_files(files, damage):
    """Repairing the state folder takes room that the disk does not have. ``files`` is a prefix of file names."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}))
    for index in range(3):
        swarm.add(f"p{index}")
    disk = swarm.disks["p1"]

    async def main():
        await asyncio.sleep(15)
        swarm.crash("p1")
        names = [name for name in disk.files if name.startswith(files) and disk.files[name]]
        assert names
        for name in names:
            data = disk.files.pop(name)
            if damage == "flipped":
                disk.files[name] = bytes([data[0] ^ 1]) + bytes(data[1:])
        spoil(swarm, "p1", errno.ENOSPC)
        swarm.restart("p1")
        await asyncio.sleep(8)
        assert swarm.life("p1").running
        disk.capacity = None
        await asyncio.sleep(20)
        return contributed(swarm, "p1", 23)

    assert swarm.network.run(main()) > 0
    assert "run.json" in disk.files
    assert swarm.violations == []
