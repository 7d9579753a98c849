"""The real scale of the simulated links, the ledger of time and the ideal, in cases that can be checked by hand."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from atoll.protocol.diloco.robust import Sizes, clip_centered
from atoll.protocol.sim.host import EPOCH
from atoll.protocol.wire.messages import encode, hash_of
from atoll.protocol.wire.ticket import make_badge, make_claim

from ...churn import describe, parse, simulate
from ...churn.scenarios import SCENARIOS, world_of
from ...churn.trial import prepare
from .. import ideal, merged
from ..bound import Fault
from ..real_scale import real_size
from ..swarm import Swarm, manifest
from ..tickets import BOOTSTRAP, SECOND
from ..time_ledger import STANDING_BY, Look, TimeLedger, shares

RUN = manifest(round={"grace": 0.0, "inner_steps": 10}, codec={"name": "float32"})
"""With steps of a second, a round takes 10 s. An update has 4,000 bytes."""
NAMES = ["p0", "p1", "p2"]


def judged(parts_at, faults=(), run=RUN, **links):
    """Judge 200 s in which ``parts_at(name, second)`` says where each peer's time goes."""
    volunteers = {name: ideal.Volunteer(1.0, *links.get(name, ())) for name in NAMES}
    looks = [Look(at, name, parts_at(name, at)) for at in range(200) for name in NAMES]
    best = ideal.Ideal(run, volunteers)
    judge = ideal.Judge(SimpleNamespace(looks=looks, every=1.0), volunteers, faults, lambda _: best)
    return judge.progress(max((fault.until for fault in faults), default=0), 200, 200)


def test_early_work_does_not_excuse_a_later_stall():
    assert judged(lambda name, at: {"merged": 1.0}).shortfalls(ideal.NEW_RUN) == []
    assert judged(lambda name, at: {"merged" if at < 140 else "lost": 1.0}).worst_period == pytest.approx(0)


def test_only_the_loss_of_the_quorum_excuses_a_stall():
    def parts_at(name, at):
        return {"lost" if 60 <= at < 130 else "merged": 1.0}

    assert judged(parts_at, [Fault(60, 130, frozenset(["p0", "p1"]))]).worst_period == pytest.approx(1)
    assert judged(parts_at, [Fault(60, 130, frozenset(["p0"]))]).worst_period == pytest.approx(0)


def test_a_peer_is_judged_by_what_its_link_can_carry():
    def parts_at(name, at):
        return {"merged": 0.1, "partial": 0.9} if name == "p2" else {"merged": 1.0}

    assert judged(parts_at, p2=(40, 1e6)).peers["p2"] == pytest.approx(1)  # 400 of 4,000 bytes in a round
    assert judged(parts_at, p2=(200, 1e6)).shortfalls(ideal.Limits(0, 0, 0.5)) == [
        "without faults p2 reaches 20% of its ideal; the least is 50%"
    ]
    assert "p2" not in judged(parts_at, p2=(1e6, 390)).peers  # It cannot download the averages.


@pytest.mark.parametrize(("seats", "reached"), [(2, 1), (3, 2 / 3)])
def test_standing_by_is_a_loss_only_while_a_seat_is_free(seats, reached):
    run = RUN.replace(round={"nodes": 2, "max_group": seats}, inner={"batch": 4})
    progress = judged(lambda name, at: {STANDING_BY if name == "p2" else "merged": 1.0}, run=run)
    assert progress.whole == pytest.approx(reached)
    assert progress.standing_by == pytest.approx(1 / 3)


def test_the_ledger_finds_the_pauses_and_the_work_that_a_crash_loses():
    run = manifest(codec={"name": "float32"}, budget={"rounds": 100})
    swarm = Swarm(run, steps=dict.fromkeys("abc", 0.5), bandwidth=4000, log=False)
    for name in swarm.steps:
        swarm.add(name)
    ledger = TimeLedger(swarm, "abc", 0.0731)

    async def main():
        while swarm.best.outer_step < 4:
            await asyncio.sleep(0.1)
        await asyncio.sleep(6)
        swarm.crash("c")
        await asyncio.sleep(40)
        ledger.close()

    swarm.network.run(main())
    looks = [look for look in ledger.looks if look.name == "c"]
    lived, found = looks[-1].at, shares(looks, {"c": 1.0})
    assert found["merged"] * lived == pytest.approx(4 * 10, abs=1.5)
    assert found["paused"] * lived == pytest.approx(swarm.life("c").island.idle, abs=0.5)
    assert (found["behind"] + found["lost"]) * lived == pytest.approx(6, abs=0.6)


@pytest.mark.slow
def test_a_scenario_moves_the_bytes_of_its_real_model_and_of_real_rosters(monkeypatch):
    monkeypatch.setattr("atoll.protocol.membership.uplink_probe.TRIES", 0)  # Unmeasured members get no partitions.
    trial = prepare(parse(["--scenario", "qlora", "--rounds", "2"]), 1)
    trial.run()
    seal = next(seal for seal in trial.swarm.seals.values() if seal.parts)
    run_id, member = trial.swarm.manifest.run_id, seal.members[0]
    claim = make_claim(run_id, trial.swarm.invitations["p0"], SECOND.peer_id)
    badge = encode(make_badge(run_id, BOOTSTRAP, claim, int(1000 * EPOCH)))
    real = msgspec.structs.replace(member, peer=SECOND.peer_id, nonce=bytes(16) + badge)
    assert real_size(encode(member)) == pytest.approx(len(encode(real)), abs=4)
    # The server reduces alone, so each member sends its update once: int8 has 33 bytes for 32 values.
    update = trial.machines.scale.factor * trial.manifest.state.parameters * 33 / 32
    assert {part.reducer for part in seal.parts} == {len(seal.members)}
    (commit_id,) = (key for key, roster in trial.swarm.commit_rosters.items() if roster == hash_of(seal))
    took = trial.swarm.committed_at[commit_id] - trial.swarm.sealed_at[hash_of(seal)]
    # The last chunk's way back and the votes come on top of the transfer.
    assert 1 <= took / (len(seal.members) * update / trial.world.server.relay) < 1.3


@pytest.mark.slow
def test_a_scenario_has_the_settings_of_its_plan():
    rules = world_of(SCENARIOS["150m"], 20).manifest.round
    assert (rules.nodes, rules.quorum, rules.silence) == (12, 4, 15)
    assert rules.is_checked


@pytest.mark.slow
def test_a_seed_without_a_quorum_is_unchecked():
    result = simulate(parse(["--peers", "2", "--planned", "9", "--rounds", "2", "--faults="]), 1)
    assert result.violations == []
    assert "UNCHECKED" in describe(result)


def test_the_tolerance_of_the_mean_covers_the_clipping_of_nearly_equal_contributions():
    rng, worst = np.random.default_rng(203), 0.0
    for _ in range(50):
        common = rng.standard_normal(1024)
        rows = np.array([common + size * rng.standard_normal(1024) for size in (0.002, 0.002, 0.03)], np.float32)
        sizes = Sizes.of([1] * 3, [1] * 3, [1] * 3, 1)
        found = clip_centered((rows @ rows.T).astype(np.float64), sizes).coefficients @ rows
        wanted, magnified = merged.clipped(rows.astype(np.float64), [1] * 3, [1] * 3, np.ones(3), False, False)
        rounding = np.abs(rows).max(axis=1).mean() * 6 * 2.0**-24
        worst = max(worst, np.abs(found - wanted.mean(axis=0)).max() / (magnified * rounding))
        assert magnified > 10 * merged.CANCELLATION
    assert 0 < worst < 1


def test_either_side_of_a_split_may_stay_unless_the_other_has_twice_its_speed():
    def reached(steps, winners):
        volunteers = {f"p{number}": ideal.Volunteer(step) for number, step in enumerate(steps)}
        looks = [
            Look(at, name, {"merged" if name in winners else "aborted": 1.0})
            for at in range(200)
            for name in volunteers
        ]
        best, split = ideal.Ideal(RUN, volunteers), Fault(0, 200, frozenset(["p0", "p1"]), apart=True)
        judge = ideal.Judge(SimpleNamespace(looks=looks, every=1.0), volunteers, [split], lambda _: best)
        return judge.progress(200, 200, 200).whole

    assert reached([1, 1, 1.5, 1.5], ["p0", "p1"]) == reached([1, 1, 1.5, 1.5], ["p2", "p3"]) == 1
    assert reached([1, 1, 3, 3], ["p2", "p3"]) == reached([1, 1, 1, 1], []) == 0
