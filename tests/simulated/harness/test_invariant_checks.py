"""Tests of the simulated swarm's invariant checks: each check must detect a planted fault."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest

from atoll.protocol.averaging.replica import Replica
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base import waits
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.engine.training.island_update import IslandUpdate, OwnPart, UpdatePlan
from atoll.protocol.wire.control_messages import Invite
from atoll.protocol.wire.messages import NO_DIGEST, Body, Commit, Member, hash_of
from tests.sim.network import Cut
from tests.support.patching import override

from ... import churn
from ...chaos import field, judge
from ...chaos.field import Slot
from ..accounts import Accounts, inner_seconds
from ..bound import Fault
from ..faults import Chaos, Faults, Strike
from ..island import SimulatedIsland
from ..schedules import Planned
from ..support.small_swarms import build, run
from ..swarm import Life, Swarm, manifest

pytestmark = pytest.mark.slow


@pytest.fixture
def swarm() -> Swarm:
    """Three peers that have made ten outer steps, about which nothing is wrong."""
    swarm = build(3, seed=3)
    run(swarm)
    assert swarm.violations == []
    return swarm


def averages(swarm: Swarm) -> list[tuple[bytes, Commit]]:
    """The chain's commits with averages, the newest first."""
    chain = swarm.chain(swarm.best_head().id)
    return [(hash_of(commit.body), commit) for commit in reversed(chain) if commit.body.chunks]


def judged(swarm: Swarm, commit_id: bytes) -> str:
    """What is said of the newest averages, judged once more."""
    swarm._check_mean("p0", swarm.commits[commit_id], swarm.commit_rosters[commit_id])
    return "\n".join(swarm.violations)


def test_a_wrong_average_is_detected(swarm: Swarm) -> None:
    commit_id, _ = averages(swarm)[0]
    assert judged(swarm, commit_id) == ""
    key = "p1", swarm.commit_rosters[commit_id].hex()
    honest = swarm.contributions[key]
    swarm.contributions[key] = replace(honest, x=honest.x + 0.5)
    assert "mean off by" in judged(swarm, commit_id)


@pytest.mark.parametrize(
    ("codec", "average", "factors"),
    [
        ("float32", "mean", (-0.4, 0.999)), ("int8", "mean", (-0.4, 0.98)), ("int4", "mean", (-0.4, 0.8)),
        ("sparse", "mean", (-0.4, 0.98)), ("lowrank", "mean", (-0.4, 0.8)), ("int8", "radial", (-0.4, 0.8)),
        ("sparse", "radial", (-0.4, 0.8)),
    ],
)  # fmt: skip
def test_scaled_averages_are_detected_despite_codec_error(
    codec: str, average: str, factors: tuple[float, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the codec leaves out of a contribution is no excuse: only what it does to the mean."""
    swarm = build(3, seed=3, codec={"name": codec}, round={"average": average}, budget={"rounds": 2})
    run(swarm)
    means = Replica.means
    for factor in factors:
        monkeypatch.setattr(
            Replica, "means", lambda *of, by=factor: [mean * np.float32(by) for mean in means(*of) if mean is not None]
        )
        swarm.violations.clear()
        assert "mean off by" in judged(swarm, averages(swarm)[0][0]), factor


def test_an_overstated_weight_is_detected(swarm: Swarm) -> None:
    commit_id, _ = averages(swarm)[0]
    key = "p1", swarm.commit_rosters[commit_id].hex()
    honest = swarm.contributions[key]
    assert honest.units
    swarm.contributions[key] = replace(honest, units=honest.units[:-1])
    assert "weight" in judged(swarm, commit_id)


def test_a_contributor_without_a_contribution_is_detected(swarm: Swarm) -> None:
    commit_id, _ = averages(swarm)[0]
    del swarm.contributions["p2", swarm.commit_rosters[commit_id].hex()]
    assert "contributed to a roster it never saw" in judged(swarm, commit_id)


def test_samples_averaged_twice_are_detected(swarm: Swarm) -> None:
    swarm.check_samples()
    assert swarm.violations == []
    (newest, _), (older, _) = averages(swarm)[:2]
    before = swarm.contributions["p0", swarm.commit_rosters[older].hex()]
    key = "p1", swarm.commit_rosters[newest].hex()
    swarm.contributions[key] = replace(swarm.contributions[key], units=before.units)
    swarm.check_samples()
    assert "were averaged in round" in swarm.violations[0]


def test_samples_of_a_partial_contribution_averaged_twice_are_detected(swarm: Swarm) -> None:
    """Of a contribution that stands in a part of the chunks the oldest units count as averaged, and they alone."""
    (newest, _), (older, commit) = averages(swarm)[:2]
    inside = next(i for i, m in enumerate(commit.body.roster.members) if swarm.name_of(m.peer) == "p0")
    chunks = [
        msgspec.structs.replace(
            entry, contributors=bytes([entry.contributors[0] & ~(1 << inside)]) if index % 2 else entry.contributors
        )
        for index, entry in enumerate(commit.body.chunks)
    ]
    body = msgspec.structs.replace(commit.body, chunks=chunks)
    swarm.commits[older] = msgspec.structs.replace(commit, body=body)
    roster = swarm.commit_rosters[hash_of(body)] = swarm.commit_rosters[older]
    units = [unit for span in swarm.contributions["p0", roster.hex()].units for unit in span]
    key = "p1", swarm.commit_rosters[newest].hex()
    honest = swarm.contributions[key]
    for unit, complaints in ((units[-1], 0), (units[0], 1)):
        swarm.violations.clear()
        swarm.contributions[key] = replace(honest, units=(range(unit, unit + 1),))
        swarm.check_samples()
        assert sum("were averaged in round" in what for what in swarm.violations) == complaints


def test_samples_outside_a_peers_leases_are_detected(swarm: Swarm) -> None:
    (newest, _), *_ = averages(swarm)
    key = "p1", swarm.commit_rosters[newest].hex()
    honest = swarm.contributions[key]
    cursor = swarm.commits[newest].body.cursor
    for units in ((range(cursor, cursor + 4),), swarm.contributions["p2", key[1]].units):
        swarm.violations.clear()
        swarm.contributions[key] = replace(honest, units=units)
        swarm.check_samples()
        assert any("p1 was not leased all units" in what for what in swarm.violations)


def test_samples_leased_twice_are_detected(swarm: Swarm) -> None:
    leases = [(i, c) for i, c in swarm.commits.items() if c.body.leases]
    (_, first), (later_id, later) = leases[:2]
    body = msgspec.structs.replace(later.body, leases=first.body.leases)
    swarm.commits[later_id] = msgspec.structs.replace(later, body=body)
    swarm.commit_rosters[hash_of(body)] = swarm.commit_rosters[later_id]
    swarm.check_samples()
    assert any("leased twice" in what for what in swarm.violations)


def test_two_digests_for_one_head_and_two_commits_for_one_roster_are_detected(swarm: Swarm) -> None:
    commit_id, commit = averages(swarm)[0]
    swarm._event("p0", "digest", {"commit": commit_id.hex(), "digest": "00", "round": commit.body.round})
    assert "different digests at one head" in swarm.violations[-1]
    twin = bytes(32)
    swarm.rosters[swarm.commit_rosters[commit_id].hex()].add(twin)
    del swarm.commits[commit_id]
    swarm._committed("p0", {"id": commit_id.hex()})
    assert any("one roster, two commits" in what for what in swarm.violations)


@pytest.mark.parametrize("planted", [False, True])
def test_two_signatures_for_one_roster_are_detected(planted: bool) -> None:
    swarm = build(3, seed=4, budget={"rounds": 3})

    def forge(name: str, event: str, fields: dict[str, Any]) -> None:
        if planted and event == "seal":
            swarm.signed.setdefault((name, bytes.fromhex(fields["roster"])), bytes(32))

    swarm.hooks.append(forge)
    if not planted:
        run(swarm)
        return
    with pytest.raises(AssertionError, match="signed two bodies for one roster"):
        run(swarm)


def test_a_second_chain_is_a_violation_unless_its_founder_was_cut_off() -> None:
    """Only who was cut off from the founders when the run began, and is still, may begin a chain of its own."""
    swarm = build(3, seed=5)
    accounts = Accounts(swarm, None, inner_seconds(swarm))
    run(swarm)
    end = max(swarm.commit_times())
    assert accounts.check_progress(end) == []
    first = next(i for i, commit in swarm.commits.items() if commit.body.parent == NO_DIGEST)
    began, commit = swarm.committed_at[first], swarm.commits[first]

    def by(*names: str) -> Commit:
        """Signed by these, whoever else is in the roster."""
        members = [swarm.name_of(member.peer) for member in commit.body.roster.members]
        votes = [msgspec.structs.replace(commit.votes[0], member=members.index(name)) for name in names]
        return msgspec.structs.replace(commit, votes=votes)

    swarm.commits[first], swarm.commits[bytes(32)] = by("p0", "p1"), by("p2")

    def said(after: float, *strikes: Strike) -> list[str]:
        swarm.committed_at[bytes(32)] = began + after
        accounts.chaos = SimpleNamespace(log=list(strikes)) if strikes else None  # type: ignore[assignment]
        return [what for what in accounts.check_progress(end) if "θ₀" in what]

    again = [f"p2 began the run again from θ₀ at {began + 44:.1f} s"]
    assert said(44) == again
    for kind, victims in (("split", ("p0", "p1")), ("split", ("p2",)), ("cut", ("p2",))):
        assert said(44, Strike(0.0, kind, victims, began + 20)) == []
        assert said(44, Strike(0.0, kind, victims, began + 5)) == again, "it had time to find the others"
        assert said(44, Strike(began + 0.1, kind, victims)) == again, "it had heard of the run"
    assert said(44, Strike(0.0, "crash", ("p2",))) == said(44, Strike(0.0, "cut", ("p1",))) == again

    # Or who has lost its disk, and reaches nobody that lives (seed 101167).
    alone = Strike(began + 1, "split", ("p1", "p2")), Strike(began + 2, "crash", ("p1",))
    assert said(44, *alone) == again, "its disk knew of the run"
    swarm.life("p2").blank_at = began + 3
    assert said(44, *alone) == []
    assert said(44, alone[0]) == said(44, alone[1]) == again, "somebody could tell it"
    assert said(44, alone[0], Strike(began + 4, "crash", ("p1",))) == again, "somebody could, at first"
    assert said(44, alone[0], Strike(began + 2, "crash", ("p1",), began + 5)) == again, "somebody could, later"
    swarm.life("p1").headed_at = float("inf")
    assert said(44, alone[0]) == [], "the other one had no head either (seed 102461)"


@pytest.mark.parametrize("planted", [False, True])
def test_a_surviving_quorum_that_never_commits_is_detected(planted: bool) -> None:
    """One of three is killed, and the others, a quorum, go on; or never call again."""
    swarm = build(3, seed=5, budget={"rounds": 10**6})

    async def main() -> None:
        await asyncio.sleep(20)
        swarm.crash("p2")
        if planted:
            for name in ("p0", "p1"):
                override(swarm.life(name).peer._coordination.trigger, "due", lambda: None)
        await asyncio.sleep(30)

    swarm.network.run(main())
    assert [what[:35] for what in swarm.violations] == ["p0, p1 could commit all the while, "] * planted


def test_the_stall_bound_allows_for_losing_the_serving_peers() -> None:
    """Seed 80073 with --computing 2: two peers were going over to a better head when a partition took its donors away,
    and had no commit for 69.9 s where 67.6 were allowed. Seed 80361: one that had just heard of a better head looked
    for a way to it for 4T, in vain, and then went over to the next best; 71.2 and 68.5 s."""
    swarm = build(3, seed=5)
    accounts = Accounts(swarm, None, inner_seconds(swarm))
    run(swarm)
    accounts.fetches.clear()  # they have left
    last = max(swarm.commit_times())
    end = last + 1.2 * accounts.stalls(last + 1000)[0][0].allowed
    everybody = frozenset(swarm.lives)

    def stalled(at: float, kind: str = "split") -> bool:
        accounts.chaos = SimpleNamespace(log=[Strike(at, kind, ("p9",), at + 1)])  # type: ignore[assignment]
        return bool(accounts.stalls(end)[0])

    assert stalled(last + 6), "nobody was catching up"
    accounts.joins.append(Fault(last + 5, last + 20, everybody))
    assert not stalled(last + 6)
    assert not stalled(last + 4)
    assert stalled(last + 4 - waits.LOOKING(swarm.manifest.round.silence)), "it knew whom it could not reach"
    assert stalled(last + 6, "crash")
    assert stalled(last + 6, "cut"), "of others"
    accounts.joins[:] = [Fault(last + 5, float("inf"), everybody)]
    assert not stalled(last + 6)
    end += 20 * swarm.manifest.round.silence
    assert stalled(last + 6), "it never ends"


def test_the_stall_bound_allows_for_the_time_spent_replaying_commits() -> None:
    """Seed 115 with --computing 30: a peer that is a quorum by itself applied commits of others for a minute, at 5 s
    each, lost its donors twice meanwhile, and was in no commit for 120.3 s where 85 were allowed."""
    swarm = build(3, seed=5)
    accounts = Accounts(swarm, None, inner_seconds(swarm))
    run(swarm)
    accounts.fetches.clear()  # they have left
    last = max(swarm.commit_times())
    end = last + accounts.stalls(last + 1000)[0][0].allowed + 5

    def stalled(**replays: list[tuple[float, float]]) -> bool:
        accounts.replays = {name: [(last + a, last + b) for a, b in pieces] for name, pieces in replays.items()}
        return bool(accounts.stalls(end)[0])

    assert stalled()
    assert not stalled(p0=[(1, 4), (6, 9)])
    assert stalled(p0=[(1, 4), (2, 5)], p1=[(1, 5)]), "at the same time"
    assert stalled(p0=[(-9, 1)]), "before"
    assert stalled(p9=[(1, 9)]), "of another"
    accounts.replays = {}
    accounts.works("p0", 100.0)
    assert accounts.replays == {}, "it does not catch up"


def test_losing_more_than_one_lease_or_any_without_a_cause_is_detected() -> None:
    swarm = build(3, seed=5)
    accounts = Accounts(swarm, None, inner_seconds(swarm))
    run(swarm)
    assert accounts.lost_leases()[1] == []
    (life,) = swarm.lives["p1"]
    assert life.island is not None
    used, rules = list(life.island.used), swarm.manifest.round
    first, *_, last = (
        commit.body.roster.nonce
        for commit in swarm.chain(swarm.best_head().id)
        if any(swarm.name_of(commit.body.roster.members[lease.member].peer) == "p1" for lease in commit.body.leases)
    )
    one = life.due[last]
    assert rules.first_lease <= one < rules.max_lease / 2, "as much as it had used, twice"

    def forget(count: int) -> str:
        """What is said when it has not used the last so many units that it did."""
        island = life.island
        assert island is not None
        island.used = list(island.units(0, sum(map(len, used)) - count))
        said = accounts.lost_leases()[1]
        island.used = used
        return "\n".join(said)

    held = life.island.leased
    assert forget(one - held) == "", "it has left: what it held went with it"
    assert f"p1 lost leases of {one + 1} units at once" in forget(one + 1 - held)
    life.due[first] = rules.max_lease
    assert f"p1 lost leases of {2 * one} units at once, one lease is {one}" in forget(2 * one - held), (
        "two ordinary ones"
    )
    life.done = False
    assert forget(0) == ""
    assert "p1 lost leases of 1 units, and neither died" in forget(1)


def test_a_restored_lease_is_charged_to_the_process_that_restored_it() -> None:
    """A peer dies, goes on with the lease that it had saved, is given another, and dies for good: each death is held
    against one lease, whichever life had received it."""
    swarm = build(3, seed=5, budget={"rounds": 10**6})
    swarm.keep_every = 0.3
    accounts = Accounts(swarm, None, inner_seconds(swarm))

    async def main() -> Life:
        for _ in range(20):
            await asyncio.sleep(0.7)
            swarm.restart("p1")
            await asyncio.sleep(5)
            island = swarm.life("p1").island
            assert island is not None
            if island.restored and island.used:
                swarm.crash("p1")
                await asyncio.sleep(5)
                return swarm.life("p1")
        raise AssertionError("it never took up what it had saved")

    life = swarm.network.run(main())
    assert life.island is not None
    assert accounts.lost_leases()[1] == []
    # Of what it went on with and of its own it has used nothing, as if it had held two leases.
    taken = sum(map(len, life.island.restored))
    life.island.used = []
    life.due = dict.fromkeys(life.due, taken)
    (said,) = accounts.lost_leases()[1]
    assert said.endswith(f"units at once, one lease is {taken}")


def test_a_lease_from_an_unseen_roster_is_charged_to_the_fork_switch() -> None:
    """Found by a seed: two peers are cut off when they have entered the first call. The others commit that roster, and
    with it their leases; they begin a chain of their own, leave it for that of the others, and one of them dies."""
    # With some seeds the peer that dies was not in the first call.
    life, name, accounts, leases = next(found for seed in range(5, 15) if len((found := cut_off(seed))[3]) == 2)
    swarm, (early, late) = accounts.swarm, leases
    assert early.parent == NO_DIGEST
    assert hash_of(early) not in life.reached
    one = swarm.manifest.round.first_lease
    lease, both = life.due[late.roster.nonce], 2 * one
    assert lease < both
    # One by its change of head, one by its death; and perhaps one of the other's that was cut off.
    assert accounts.lost_leases() in ((both, []), (both + one, []))

    def said() -> list[str]:
        return accounts.lost_leases()[1]

    # Each of the two is held against one lease; and had it asked for both after it changed its head, both together.
    life.due = dict.fromkeys(life.due, one - 1)
    assert said() == 2 * [f"{name} lost leases of {one} units at once, one lease is {one - 1}"]
    life.due[late.roster.nonce], life.asked[early.roster.nonce] = lease, 1
    assert said() == [f"{name} lost leases of {both} units at once, one lease is {lease}"]
    del life.asked[early.roster.nonce]
    assert said() == [f"round {early.round}: {name} has a lease and never entered that call"]


def cut_off(seed: int) -> tuple[Life, str, Accounts, list[Body]]:
    """Who was cut off and died, and the commits of the final chain that lease samples to it."""
    swarm = build(5, seed=seed, budget={"rounds": 10**6})
    accounts, cuts, few = Accounts(swarm, None, inner_seconds(swarm)), list[Cut](), list[str]()

    def strike(name: str, event: str, fields: dict[str, Any]) -> None:
        if event == "seal" and not cuts:
            few.extend([other for other in swarm.hosts if other != name][-2:])
            cuts.append(swarm.network.cut(few, [other for other in swarm.hosts if other not in few]))

    swarm.hooks.append(strike)

    async def main() -> Life:
        await asyncio.sleep(20)
        cuts[0].heal()
        life = swarm.life(few[1])
        assert life.island is not None
        async with asyncio.timeout(60):
            while not (life.island.revokes and life.island.leased):
                await asyncio.sleep(0.01)
        swarm.crash(few[1])
        await asyncio.sleep(5)
        return life

    life, name = swarm.network.run(main()), few[1]
    swarm.check_samples()
    assert swarm.violations == []
    leases = [
        commit.body
        for commit in swarm.chain(swarm.best_head().id)
        if any(swarm.name_of(commit.body.roster.members[lease.member].peer) == name for lease in commit.body.leases)
    ]
    return life, name, accounts, leases


def test_a_request_for_more_than_one_lease_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """What a peer holds is not taken off what it asks for: a death then costs more than a lease."""
    enter = IslandControl.enter

    async def greedy(self: IslandControl, call: Invite) -> Member:
        member = await enter(self, call)
        return msgspec.structs.replace(member, want=member.want + self._flights.pending.counters.snapshot.leased)

    monkeypatch.setattr(IslandControl, "enter", greedy)
    with pytest.raises(AssertionError, match="it asks for"):
        run(build(3, seed=6, budget={"rounds": 3}))


@pytest.mark.parametrize(("seed", "overlap"), [(1, 0), (2, 10)])
def test_the_chaos_harness_sample_check_accepts_an_honest_swarm(seed: int, overlap: int) -> None:
    """It sees commits and event logs alone. Peers die, go on from what they had saved, and change their heads."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}, round={"overlap": overlap}), seed=seed, keep_every=0.7)
    logs: dict[str, dict[int, list[dict[str, Any]]]] = {}

    def note(name: str, event: str, fields: dict[str, Any]) -> None:
        logs.setdefault(name, {}).setdefault(len(swarm.lives[name]), []).append({"event": event, **fields})

    swarm.hooks.append(note)
    for index in range(5):
        swarm.add(f"p{index}")
    kinds = "crash", "power", "freeze", "cut", "one-way", "island", "split"
    Chaos(swarm, seed, every=4.0, back=(1.0, 8.0), down=2, kinds=kinds, split=(10.0, 20.0))
    swarm.network.run(asyncio.sleep(70))
    seen = {event["event"] for lives in logs.values() for told in lives.values() for event in told}
    assert ("restored" if overlap else "resync") in seen
    slots = []
    for name, lives in logs.items():
        peer = str(swarm.hosts[name].peer_id)
        processes: list[Any] = [SimpleNamespace(events=told, peer=peer, name=name) for told in lives.values()]
        slots.append(Slot(name, 1, Path(name), [field.Life(process) for process in processes]))
    commits = swarm.chain(swarm.best_head().id)
    # A simulated island counts samples, of 10 tokens.
    wrong, found = judge.samples(swarm.manifest, judge.Chain([], commits, []), 10, slots, whole=10)
    assert wrong == []
    assert found["ends"] > 5
    assert found["lost"] > 0


def test_a_wrong_count_of_inner_steps_is_detected(swarm: Swarm) -> None:
    commit_id, _ = averages(swarm)[0]
    key = "p1", swarm.commit_rosters[commit_id].hex()
    honest = swarm.contributions[key]
    swarm.contributions[key] = replace(honest, steps=honest.steps + 1)
    assert f"{honest.steps} steps stated, {honest.steps + 1} made" in judged(swarm, commit_id)


def test_a_commit_without_a_majority_is_detected(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    commit_id, commit = averages(swarm)[0]
    first = commit.votes[0]
    store = swarm.life("p0").peer.store
    twice, false = [first, first], [first, msgspec.structs.replace(commit.votes[1], signature=bytes(32))]
    for votes in (commit.votes[:1], twice, false):
        monkeypatch.setattr(store, "commit", lambda _, v=votes: msgspec.structs.replace(commit, votes=v))
        del swarm.commits[commit_id]
        swarm.violations.clear()
        swarm._committed("p0", {"id": commit_id.hex()})
        assert "valid votes of 1 of 3 members" in swarm.violations[0]


def test_differing_states_and_missing_digests_are_detected(swarm: Swarm) -> None:
    swarm.check_states()
    assert swarm.violations == []
    momentum = swarm.life("p1").peer.replica.state.momentum
    momentum[3] = np.nextafter(momentum[3], np.float32(1))
    swarm.check_states()
    assert "p1 and p0 hold different states" in swarm.violations[0]
    swarm.violations.clear()
    _, _, fields = swarm.named("commit")[-1]
    for _ in range(2):
        swarm._event("p0", "commit", fields)
    assert "p0 never told the digest of its state" in swarm.violations[0]


def test_failed_matchmaking_counts_as_one_aborted_round_for_all_its_peers(swarm: Swarm) -> None:
    accounts = Accounts(swarm, None, inner_seconds(swarm))
    assert accounts.voids == []
    for call in (b"\1", b"\2"):
        for name in swarm.hosts:
            swarm.life(name).called = call
            swarm._event(name, "void", {"round": 9, "roster": "", "reason": "no seal came"})
    assert len(accounts.voids) == 2


def test_a_wrong_round_deadline_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """By all alike, so that nobody refuses them."""
    for module in ("averaging.roster_builder", "rules.commits"):
        monkeypatch.setattr(f"atoll.protocol.{module}.deadline_seconds", lambda *_: 9.0)
    with pytest.raises(AssertionError, match=r"a deadline of 9\.0 s where 8\.0 follow"):
        run(build(3, budget={"rounds": 2}))


def test_progress_lost_without_a_cause_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever was not in a commit drops what it has, and says nothing."""
    args = churn.parse(["--unplanned", "--peers=4", "--rounds=12", "--step-time=0.5", "--faults=freeze"])
    assert churn.simulate(args, 1).violations == []
    prepare = IslandUpdate.prepare

    async def careless(self: IslandUpdate, body: Body, own_part: OwnPart) -> UpdatePlan:
        own_part.lost = True
        return await prepare(self, body, own_part)

    monkeypatch.setattr(IslandUpdate, "prepare", careless)
    assert any("units that were trained on are lost" in what for what in churn.simulate(args, 1).violations)


def test_progress_that_is_lost_with_a_trainer_is_no_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    """It dies while its parameters are moved by a commit that its peer was not in."""
    args = churn.parse(
        ["--unplanned", "--peers=4", "--max-group=2", "--rounds=12", "--step-time=0.5", "--overlap=5", "--faults="]
    )
    move, died = SimulatedIsland.move, list[int]()

    async def die(island: SimulatedIsland, *arguments: Any, spent: float, **options: Any) -> Snapshot:
        if not spent and island.progress().units and len(died) < 3:
            island.fail_next = True
            died.append(island.progress().units)
        return await move(island, *arguments, spent=spent, **options)

    monkeypatch.setattr(SimulatedIsland, "move", die)
    result = churn.simulate(args, 1)
    assert len(died) == 3
    assert result.lost_units == sum(died)
    assert result.violations == []


def test_overlapping_slow_link_faults_restore_the_original_bandwidth() -> None:
    """The first to begin ended first, and the second left the link as slow as the first had made it, for ever."""
    swarm = Swarm(manifest(), bandwidth=1e8)
    swarm.add("p0")
    host, rates = swarm.hosts["p0"], []
    Faults(swarm, [Planned(1.0, "slow", ("p0",), 2.0, seed=1), Planned(2.0, "slow", ("p0",), 2.0, seed=2)])
    for at in (1.5, 2.5, 3.5):
        swarm.network.at(at, lambda: rates.append(host.upload))
    swarm.network.run(asyncio.sleep(5))
    first, both, second = rates
    assert 1e8 / 50 <= both == min(first, second) < max(first, second) <= 1e8 / 10
    assert (host.upload, host.download) == (1e8, 1e8)


@pytest.mark.parametrize(("makers", "rounds"), [(1, 0), (3, 0), (6, 1), (9, 2)])
def test_the_stall_bound_allows_for_fewer_peers_producing_a_rounds_tokens(makers: int, rounds: int) -> None:
    """Seed 102328: a peer alone needed 20 s for what two make in a round, and was allowed the inner steps of one."""
    swarm = build(3, seed=5)
    accounts = Accounts(swarm, None, inner_seconds(swarm))
    run(swarm)
    accounts.fetches.clear()  # they have left
    end = max(swarm.commit_times()) + 1000
    plain = accounts.stalls(end)[0][0].allowed
    accounts.makers = makers
    assert accounts.stalls(end)[0][0].allowed == pytest.approx(plain + rounds * accounts.inner)
