"""Problems reported by users of similar systems that need a whole swarm and a virtual clock (docs/dev/testing.md)."""

import asyncio
import math
from typing import Any

import pytest

from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.sync.server import Limits
from atoll.protocol.wire.control_messages import Control, Refuse
from atoll.protocol.wire.messages import encode

from .. import swarm as small
from ..bound import Fault
from ..support.dishonesty import rewrite_messages
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow


def run(swarm: Swarm, seconds: float) -> None:
    """So many virtual seconds; fails the test when an invariant was broken."""

    async def main() -> None:
        await asyncio.sleep(seconds)

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("quorum", "joiners"), [(1, "b"), (2, "b"), (2, "bc")])
@pytest.mark.parametrize(
    ("at", "fetching"), [(40.0, "_start"), (40.0, "download"), (12.0, "chunks_of")], ids=["hashes", "state", "replay"]
)
def test_the_run_does_not_restart_from_step_0_when_the_serving_peer_dies(
    at: float, fetching: str, quorum: int, joiners: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All but A come back with empty disks; A dies as the first of them asks for more than its log, and returns long
    after its record has expired."""
    away = 200.0
    swarm = Swarm(manifest(budget={"rounds": 10**6}, round={"quorum": quorum}))
    for name in ("a", *joiners):
        swarm.add(name)
    loop = swarm.network.loop
    known: list[dict[str, Any]] = []
    fetch = getattr(Fetcher, fetching)

    def wipe() -> None:
        for name in joiners:
            swarm.crash(name)
            swarm.disks[name] = small.MemoryDisk()
            swarm.restart(name)
        monkeypatch.setattr(Fetcher, fetching, strike)

    async def strike(*arguments: Any, **options: Any) -> Any:
        if not known:
            known.append(swarm.named("commit")[-1][2])
            loop.kernel_at(loop.time(), swarm.crash, "a")
            loop.kernel_at(loop.time() + away, swarm.restart, "a")
            # Without any state they wait for the run that they have seen, which the bound does not count.
            swarm.network.faults.append(Fault(at, loop.time() + away, frozenset(joiners)))
        return await fetch(*arguments, **options)

    loop.kernel_at(at, wipe)
    run(swarm, at + away + 40)
    (before,) = known
    assert before["outer_step"] >= 3
    assert [when for when in swarm.commit_times() if at + 1 < when < at + away] == []
    went_on(swarm, before)
    told = [fields["message"] for _, _, fields in swarm.named("warning")]
    assert any("which it could not fetch" in message and "delete" not in message for message in told), told


def test_a_peer_waiting_for_the_state_declines_round_invitations(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = Swarm(manifest(budget={"rounds": 10**6}))
    swarm.add("a")
    swarm.add("b")
    swarm.ignored.add("late")
    said: list[Control] = []
    monkeypatch.setattr(Fetcher, "download", lambda *_: asyncio.Event().wait())

    def listen() -> None:
        peer = swarm.life("late").peer
        assert peer._coordination.head_tracker.needs_lost_state()
        rewrite_messages(peer, lambda message: said.append(message) or [message])

    swarm.network.loop.kernel_at(40.0, swarm.add, "late")
    swarm.network.loop.kernel_at(45.0, listen)
    run(swarm, 60.0)
    assert any(isinstance(message, Refuse) for message in said)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("quorum", [1, 2])
def test_no_progress_is_lost_if_the_serving_peer_dies_before_a_newcomer_finds_it(quorum: int) -> None:
    """To B that is a new run, and with a quorum of one it begins it; what it commits alone weighs nothing."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}, round={"quorum": quorum}))
    swarm.add("a")
    swarm.add("b")
    loop = swarm.network.loop
    known: list[dict[str, Any]] = []

    def strike() -> None:
        known.append(swarm.named("commit")[-1][2])
        swarm.crash("a")
        swarm.crash("b")
        swarm.disks["b"] = small.MemoryDisk()
        swarm.restart("b")
        loop.kernel_at(70.0, swarm.restart, "a")
        swarm.network.faults.append(Fault(30.0, 70.0, frozenset("b")))

    loop.kernel_at(30.0, strike)
    run(swarm, 150.0)
    went_on(swarm, *known)


def went_on(swarm: Swarm, before: dict[str, Any]) -> None:
    """All are at the end of one chain, well above the commit of this event."""
    chain = [commit.body for commit in swarm.chain(swarm.best_head().id)]
    assert set(swarm.heads().values()) <= {small.hash_of(body).hex() for body in chain[-2:]}, "one may be on its way"
    assert before["id"] in {small.hash_of(body).hex() for body in chain}, "what had been committed is still there"
    assert chain[-1].outer_step > before["outer_step"] + 5, "and the run goes on"


@pytest.mark.long
@pytest.mark.parametrize(
    ("codec", "steps", "longest", "within"),
    # With int4 following alone takes more than half of that link, so the gap closes by about a half with every turn.
    [("sparse", 27, 3.0, 25), ("int4", 34, 4.0, 60)],
)
def test_a_joiner_takes_part_though_the_state_takes_ten_rounds_to_come(
    codec: str, steps: int, longest: float, within: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rounds of ``longest`` seconds, and a link over which the state alone takes 30 s, while commits go on."""
    parameters, chunk = 24_000, 4096
    monkeypatch.setattr(small, "PARAMETERS", parameters)
    monkeypatch.setattr(small, "CHUNK", chunk)
    rules = {"inner_steps": steps, "first_lease": 8 * steps, "max_lease": 32 * steps}
    swarm = Swarm(manifest(round=rules, codec={"name": codec}, budget={"rounds": 10**6}))
    for name in ("p0", "p1"):
        swarm.add(name)
    loop = swarm.network.loop
    rate = 8 * parameters / 30
    loop.kernel_at(60.0, lambda: swarm.add("late", download=rate, upload=rate))
    run(swarm, 270.0)
    commits = [fields for _, name, fields in swarm.named("commit") if name == "p0"]
    times = [at for at, name, _ in swarm.named("commit") if name == "p0" and at < 60]
    period = (times[-1] - times[3]) / (len(times) - 4)
    assert period <= longest
    joined = [fields["round"] for fields in commits if fields["contributors"].get("sim-late", 0) > 0]
    began = max(fields["round"] for at, _, fields in swarm.named("commit") if at < 60)
    assert joined, "it never took part"
    print(f"period {period:.1f} s, took part {joined[0] - began} rounds after its start")
    assert joined[0] - began <= within


@pytest.mark.long
@pytest.mark.parametrize("checkpoint_every", [10, 14])
def test_a_newcomer_trains_within_the_documented_number_of_rounds(
    checkpoint_every: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That of docs/spec/protocol.md, "Who joins", where the state takes ten rounds to come, from just before the next
    checkpoint on. A donor keeps what was fetched for two rounds more, as with rounds of 300 s.
    """
    parameters, chunk, rounds = 32_768, 4096, 10
    monkeypatch.setattr(small, "PARAMETERS", parameters)
    monkeypatch.setattr(small, "CHUNK", chunk)
    rules = {"inner_steps": 7, "first_lease": 56, "max_lease": 224}
    state = {"chunk": chunk, "checkpoint_every": checkpoint_every}
    swarm = Swarm(
        manifest(round=rules, codec={"name": "sparse"}, state=state, budget={"rounds": 10**6}),
        steps=dict.fromkeys(["p0", "p1", "late"], 0.5),
        donors=Limits(hold=2 * 3.8),
    )
    for name in ("p0", "p1"):
        swarm.add(name)
    loop = swarm.network.loop

    times: list[float] = []

    def note(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == "p0" and event == "commit" and fields["averaged"]:
            times.append(loop.time())

    swarm.hooks.append(note)

    async def main() -> tuple[int, int]:
        while len(times) < 3 * checkpoint_every - 1:
            await asyncio.sleep(0.1)
        period = (times[-1] - times[3]) / (len(times) - 4)
        rate = 8 * parameters / (rounds * period)
        newest = swarm.commits[swarm.life("p0").peer.head.id]
        averages = sum(map(len, swarm.life("p0").peer.store.chunks(small.hash_of(newest.body))))
        # The commit is told by both members, and stands in the log that is asked for.
        share = (averages + 3 * len(encode(newest))) / rate / period
        allowed = math.ceil((rounds + checkpoint_every * share) / (1 - share)) + 3
        print(f"rounds of {period:.1f} s, f = {share:.2f}, {allowed} rounds at most")
        assert share < 1
        since = len(times)
        swarm.add("late", download=rate, upload=rate)
        while not (swarm.lives["late"] and (island := swarm.life("late").island) and island.count):
            assert len(times) - since <= allowed, "it does not train yet"
            await asyncio.sleep(0.1)
        return len(times) - since, allowed

    trained, allowed = swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    came = [fields for _, name, fields in swarm.named("resync") if name == "late"]
    print(f"trains after {trained} rounds")
    assert len(came) == 1, "the state came, and once"
    assert rounds < trained <= allowed


@pytest.mark.long
def test_a_state_download_slows_rounds_only_by_a_bounded_factor(monkeypatch: pytest.MonkeyPatch) -> None:
    """The state is six times what a peer sends in a round, and the links of the three that have it are full for most of
    a round: few rounds take longer by that, and none waits for it to end."""
    monkeypatch.setattr(small, "PARAMETERS", 1_000_000)
    monkeypatch.setattr(small, "CHUNK", 32_768)
    swarm = Swarm(manifest(budget={"rounds": 10**6}), bandwidth=1_250_000)
    for name in ("p0", "p1", "p2"):
        swarm.add(name)
    swarm.network.loop.kernel_at(70.7, lambda: swarm.add("guest", trains=False, download=1e9))
    run(swarm, 120.0)
    rounds = [(at, fields["seconds"]) for at, name, fields in swarm.named("commit") if name == "p0"]
    came = [at for at, name, _ in swarm.named("resync") if name == "guest"]
    assert came, "it does get it"
    alone, beside = (max(s for at, s in rounds if a < at < b) for a, b in ((40, 70.7), (70.7, came[0])))
    print(f"at most {alone:.2f} s, beside a joiner {beside:.2f} s for {came[0] - 70.7:.1f} s")
    assert alone > 1.3, "the link is what bounds it"
    assert beside <= 1.7 * alone
    assert came[0] - 70.7 < 10


@pytest.mark.long
def test_peers_with_unequal_speeds_and_distant_start_times_train_together() -> None:
    swarm = Swarm(manifest(budget={"rounds": 10**6}, round={"quorum": 1}), steps={"slow": 0.4, "fast": 0.1})
    swarm.add("slow")
    loop = swarm.network.loop
    loop.kernel_at(1200.0, swarm.add, "fast")
    run(swarm, 1300.0)
    assert len(set(swarm.heads().values())) == 1
    first, second = (swarm.life(name).peer.replica for name in ("slow", "fast"))
    assert first.params.tobytes() == second.params.tobytes()
    commits = [(at, fields) for at, name, fields in swarm.named("commit") if name == "slow"]
    alone = [fields for at, fields in commits if at < 1200]
    assert len(alone) > 100
    assert all(fields["lone"] and fields["weight"] == 0 for fields in alone), "whoever is alone says so"
    together = [fields for at, fields in commits if at > 1220]
    assert together
    assert not any(fields["lone"] for fields in together)
    for peer in ("sim-slow", "sim-fast"):
        assert sum(fields["contributors"].get(peer, 0) > 0 for fields in together) >= 3
