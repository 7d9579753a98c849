"""The real scale of the simulated links, the ledger of time and the ideal, in cases that can be checked by hand."""

import asyncio
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from atoll.protocol.diloco.robust import Sizes, clip_centered
from atoll.protocol.wire.messages import encode, hash_of
from atoll.protocol.wire.ticket import make_badge, make_claim
from tests.sim.host import EPOCH

from ...churn import describe, parse, simulate
from ...churn.scenarios import SCENARIOS, world_of
from ...churn.scores import score
from ...churn.trial import prepare
from .. import fairness, ideal, merged
from ..bound import Fault
from ..real_scale import real_size
from ..swarm import Swarm, manifest
from ..tickets import BOOTSTRAP, SECOND
from ..time_ledger import HUNG, STANDING_BY, Look, TimeLedger, shares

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
    run = manifest(codec={"name": "float32"})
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
    # With some run ids, which order the coordinators, the ledger counts a second of c's pauses under other kinds.
    assert found["paused"] * lived == pytest.approx(swarm.life("c").island.idle, abs=1.5)
    assert (found["behind"] + found["lost"]) * lived == pytest.approx(6, abs=0.6)


@pytest.mark.long
def test_a_scenario_moves_the_bytes_of_its_real_model_and_of_real_rosters(monkeypatch):
    monkeypatch.setattr("atoll.protocol.membership.uplink_probe.TRIES", 0)  # Unmeasured members get no partitions.
    trial = prepare(parse(["--scenario", "qlora", "--rounds", "2", "--set", "codec.name=int8"]), 1)
    trial.run()
    seal = next(seal for seal in trial.swarm.seals.values() if seal.parts)
    run_id, member = trial.swarm.manifest.run_id, seal.members[0]
    claim = make_claim(run_id, trial.swarm.invitations["p0"], SECOND.peer_id)
    badge = encode(make_badge(run_id, BOOTSTRAP, claim, int(1000 * EPOCH)))
    real = msgspec.structs.replace(member, peer=SECOND.peer_id, nonce=bytes(16) + badge)
    assert real_size(encode(member)) == pytest.approx(len(encode(real)), abs=4)
    # The server reduces alone, so each member sends its update once: int8 has 33 bytes for 32 values.
    update = trial.machines.scale.factor * trial.manifest.layout.fragment(seal.fragment).parameters * 33 / 32
    assert {part.reducer for part in seal.parts} == {len(seal.members)}
    (commit_id,) = (key for key, roster in trial.swarm.commit_rosters.items() if roster == hash_of(seal))
    took = trial.swarm.committed_at[commit_id] - trial.swarm.sealed_at[hash_of(seal)]
    # The last chunk's way back and the votes come on top of the transfer.
    assert 1 <= took / (len(seal.members) * update / trial.world.server.relay) < 1.3


@pytest.mark.slow
def test_a_scenario_has_the_settings_of_its_plan():
    rules = world_of(SCENARIOS["150m"], 20).manifest.round
    assert (rules.nodes, rules.quorum, rules.silence) == (12, 4, 15)
    assert rules.robust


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
        wanted, magnified, _ = merged.clipped(rows.astype(np.float64), [1] * 3, 0.0, np.ones(3), False, False)
        rounding = np.abs(rows).max(axis=1).mean() * 6 * 2.0**-24
        worst = max(worst, np.abs(found - wanted.mean(axis=0)).max() / (magnified * rounding))
        assert magnified > 10 * merged.CANCELLATION
    assert 0 < worst < 1


def reached_in_split(steps, winners, dishonest=None, is_without_server=False):
    """Return the share of the ideal of a split between the first two peers and the others, or None if none is due."""
    volunteers = {f"p{number}": ideal.Volunteer(step) for number, step in enumerate(steps)}
    honest = [name for name in volunteers if name not in (dishonest or {})]
    looks = [Look(at, name, {"merged" if name in winners else "aborted": 1.0}) for at in range(200) for name in honest]
    best, split = ideal.Ideal(RUN, volunteers), Fault(0, 200, frozenset(["p0", "p1"]), True, is_without_server)
    ledger = SimpleNamespace(looks=looks, every=1.0)
    return ideal.Judge(ledger, volunteers, [split], lambda _: best, dishonest=dishonest).progress(200, 200, 200).whole


def test_either_side_of_a_split_may_stay_unless_the_other_has_twice_its_speed():
    assert reached_in_split([1, 1, 1.5, 1.5], ["p0", "p1"]) == reached_in_split([1, 1, 1.5, 1.5], ["p2", "p3"]) == 1
    assert reached_in_split([1, 1, 3, 3], ["p2", "p3"]) == reached_in_split([1, 1, 1, 1], []) == 0


def test_a_side_without_the_server_need_not_win():
    assert reached_in_split([1, 1, 3, 3], ["p2", "p3"], is_without_server=True) == 1
    assert reached_in_split([3, 3, 1, 1], ["p0", "p1"], is_without_server=True) == 0


@pytest.mark.parametrize(("is_working", "reached"), [(True, 1), (False, 0)])
def test_the_real_work_of_a_dishonest_member_counts_for_its_side(is_working, reached):
    steps = [0.5, 0.5, 2, 2, 2, 0.25]  # The first side makes 4 steps a second, and the other 1.5 without p5.
    assert reached_in_split(steps, ["p2", "p3", "p4"], {"p5": is_working}) == reached


def test_a_side_that_is_more_than_a_quarter_dishonest_may_win_or_lose():
    assert reached_in_split([0.5, 0.5, 2, 2, 2], ["p2", "p3"], {"p4": False}) is None
    assert reached_in_split([2, 2, 0.5, 0.5, 0.5], ["p0", "p1"], {"p4": True}) == 1


def test_poor_rounds_are_slow_and_a_run_that_stays_idle_has_failed():
    def parts_at(until):
        return lambda name, at: {"lost" if 20 <= at < until else "merged": 1.0}

    fault = [Fault(20, 30, frozenset(["p0"]))]
    poor, idle = judged(parts_at(110), fault), judged(parts_at(200), fault)
    assert poor.shortfalls(ideal.NEW_RUN)
    assert poor.failures() == []
    assert idle.failures() == ["the run does not train: without faults it reaches 0% of the ideal"]


@pytest.mark.parametrize(("rounds", "violations", "remarks"), [(10.2, 0, 0), (10.9, 0, 1), (8.9, 1, 0), (11.1, 1, 0)])
def test_only_a_budget_that_is_missed_by_more_than_a_round_is_a_violation(rounds, violations, remarks, monkeypatch):
    run = RUN.replace(round={"by": "tokens", "every": 800, "nodes": 2}, inner={"batch": 4}, budget={"rounds": 10})
    swarm = SimpleNamespace(manifest=run, hosts={}, best_head=lambda: SimpleNamespace(outer_step=run.outer_steps))
    monkeypatch.setattr(fairness, "averaged_tokens", lambda *_: rounds * 800)
    share, *found = fairness.check_budget(swarm)
    assert share == pytest.approx(rounds / 10)
    assert list(map(len, found)) == [violations, remarks]


def test_the_score_excuses_neither_standing_by_nor_a_hung_trainer():
    kinds = {"p0": "merged", "p1": STANDING_BY, "p2": HUNG}
    looks = [Look(at, name, {kind if at < 10 else "lost": 1.0}) for at in range(20) for name, kind in kinds.items()]
    scores = score(SimpleNamespace(looks=looks), {"p0": 1.0, "p1": 0.5, "p2": 1.0}, seconds=10, fewest_seconds=4)
    assert {kind: share for kind, share in scores.present.items() if share} == {
        "merged": 0.25,
        STANDING_BY: 0.5,
        HUNG: 0.25,
    }


@pytest.mark.long
def test_the_two_scores_agree_if_no_peer_is_ever_away():
    options = "--peers 3 --planned 3 --rounds 6 --step-time 0.5 --faults= --score"
    result = simulate(parse(options.split()), 1)
    scores = result.scores
    assert result.violations == []
    counted = scores.present["merged"] + scores.present["clipped"]
    # The budget is finished a fraction of a round after its last step.
    assert 0 < scores.seconds - scores.fewest_seconds / counted < 10
