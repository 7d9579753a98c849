"""Rounds that follow the faster majority: slow links delay nobody, and still contribute."""

import asyncio
import statistics

import numpy as np
import pytest

from atoll.protocol.averaging.reducer import Reducer
from atoll.protocol.averaging.reducing.partition_work import PartitionWork
from atoll.protocol.base.rates import Caps
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.rules.cost import Load
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.wire.messages import hash_of
from tests.support.patching import override

from ..island import SimulatedIsland
from ..lanes import StagedRun, staged_manifest
from ..steered import SteeredRun, steerable
from ..support.device_islands import Hosts, Mixed
from ..support.slow_links import LINK, shaped
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow


def capped(kind=Swarm, steps=None, **changes):
    """Return three peers of a tiny run, of which ``p0`` declares a cap that carries a contribution in a second."""
    run = manifest(**changes | {"round": {"pace": "majority", **changes.get("round", {})}})
    cap = Load.of(run.layout.wire(0), run.codec.format, []).contribution
    swarm = kind(run, steps=steps or {}, caps={"p0": Caps(float(cap))})
    for index in range(3):
        swarm.add(f"p{index}")
    return swarm


def play(swarm, seconds):
    swarm.network.run(asyncio.sleep(seconds))
    swarm.check_samples()
    assert swarm.violations == []
    return swarm


def commits(swarm, since=0.0):
    return [fields for at, name, fields in swarm.named("commit") if name == "a" and at > since and fields["averaged"]]


def averaging(swarm, since):
    return statistics.median(fields["seconds"] for fields in commits(swarm, since))


def link_of(swarm, name):
    return [fields for _, who, fields in swarm.named("link") if who == name][-1]


@pytest.fixture(scope="module")
def alone():
    return play(shaped(), 70)


def test_equal_links_keep_equal_partitions(alone):
    last = list(alone.commits.values())[-1].body.roster
    assert not any(commit.body.roster.slow for commit in alone.commits.values())
    assert [part.count for part in last.parts] == pytest.approx([32 / 3] * 3, abs=2)
    assert link_of(alone, "a")["share"] == 1


@pytest.mark.long_after(1)
@pytest.mark.parametrize("is_declared", [True, False], ids=["cap", "undeclared"])
def test_a_slow_uplink_delays_nobody_and_sends_a_rotating_portion(alone, is_declared):
    swarm = play(shaped((LINK / 8, LINK), is_declared=is_declared), 100)
    assert averaging(swarm, 40) < averaging(alone, 20) + 0.5
    peer, sent, credited = swarm.life("d").peer, [], 0
    for commit_id, commit in swarm.commits.items():
        body, me = commit.body, [member.peer for member in commit.body.roster.members].index(peer.transport.peer_id)
        mine = {index for index, entry in enumerate(body.chunks) if me in members_in(entry.contributors, 4)}
        if swarm.committed_at[commit_id] > 40:
            assert list(body.roster.slow) == [me]
            assert body.roster.members[me].steps <= 26
            sent.append(mine)
        if body.height <= peer.head.height:
            credited += body.roster.members[me].weight * len(mine) // 32
    assert all(2 <= len(mine) <= 8 for mine in sent)
    assert len(set().union(*sent)) > 0.7 * min(sum(map(len, sent)), 32)
    assert peer.contributed == credited
    told = link_of(swarm, "d")
    assert told["share"] == pytest.approx(statistics.fmean(map(len, sent)) / 32, abs=0.04)
    assert (told["slow"], told["behind"]) == (True, False)
    # The first measurement is rough, and stands while the portions arrive. They leave a tenth of their time for that.
    assert LINK / 16 < told["upload"] <= LINK / 8 * (1 if is_declared else 1.1)
    assert LINK / 3 < told["needed_upload"] < LINK
    assert told["pacer"] is None


@pytest.mark.long
def test_a_run_at_the_slowest_pace_waits_for_everything(alone):
    swarm = play(shaped((LINK / 8, LINK), is_declared=True, pace="slowest"), 55)
    assert averaging(swarm, 0) > 4 * averaging(alone, 20)
    assert swarm.name_of(link_of(swarm, "a")["pacer"]) == "d"


@pytest.mark.long
def test_the_vote_does_not_wait_for_a_slow_download_during_which_its_member_trains(alone):
    swarm = play(shaped((LINK, LINK / 4)), 80)
    assert averaging(swarm, 40) < averaging(alone, 20) + 0.6
    last = list(swarm.commits.values())[-1].body.roster
    (me,) = last.slow
    assert last.members[me].steps > 14
    assert link_of(swarm, "d")["share"] == 1
    assert not link_of(swarm, "d")["behind"]


@pytest.mark.long
def test_a_peer_that_cannot_download_the_averages_in_time_says_so(alone):
    swarm = play(shaped((LINK, LINK / 12)), 100)
    assert averaging(swarm, 50) < averaging(alone, 20) + 0.6
    told = link_of(swarm, "d")
    assert told["behind"]
    assert told["download"] < LINK / 10 < told["needed_download"]
    assert not link_of(swarm, "a")["behind"]


@pytest.mark.long
def test_a_link_that_carries_no_chunk_in_a_round_is_waited_for_now_and_then(alone):
    swarm = play(shaped((LINK / 40, LINK), is_declared=True), 110)
    assert statistics.fmean(fields["seconds"] for fields in commits(swarm, 20)) < averaging(alone, 20) + 0.6
    assert swarm.life("d").peer.contributed > 0


@pytest.mark.long
def test_members_that_restart_in_a_long_round_are_not_waited_for():
    swarm = shaped((LINK / 8, LINK), is_declared=True, pace="slowest")

    async def main():
        while not (swarm.best.outer_step and swarm.life("a").peer._flights and swarm.life("d").peer._flights):
            await asyncio.sleep(0.1)
        await asyncio.sleep(1)
        for name in "bc":
            swarm.crash(name)
            swarm.restart(name)
        await asyncio.sleep(2 * swarm.manifest.round.silence)

    swarm.network.run(main(), limit=300)
    assert swarm.violations == []
    assert {name for _, name, _ in swarm.named("void")} == {"a", "d"}


def test_false_receipts_do_not_choose_the_rates_that_others_state(monkeypatch):
    swarm, acknowledge = shaped((LINK, LINK)), PartitionWork._acknowledge

    def overstate(self, member, size):
        acknowledge(self, member, 2**62 if swarm.name_of(self._state.services.transport.peer_id) == "d" else size)

    monkeypatch.setattr(PartitionWork, "_acknowledge", overstate)
    play(swarm, 45)
    assert all(link_of(swarm, name)["upload"] < 4 * LINK for name in "abc")
    assert list(commits(swarm, 30)[-1]["contributors"].values()) == [1] * 4
    assert swarm.named("refused") == []


@pytest.mark.long
def test_a_member_is_slow_only_while_its_link_is():
    swarm = shaped((LINK, LINK))

    async def main():
        await asyncio.sleep(25)
        swarm.hosts["d"].bandwidth(upload=LINK / 8)
        await asyncio.sleep(55)
        assert commits(swarm)[-1]["slow"] == [swarm.hosts["d"].peer_id]
        swarm.hosts["d"].bandwidth(upload=LINK)
        await asyncio.sleep(100)

    swarm.network.run(main())
    assert swarm.violations == []
    assert "slow" not in commits(swarm)[-1]
    assert set(commits(swarm)[-1]["contributors"].values()) == {1}


def lengths_of_portions(monkeypatch, swarm, seconds):
    """Return the length of each chunk that ``p0`` has sent as a slow member, as a multiple of its stated steps."""

    def train(island, first):
        island.local -= np.float32(1)

    monkeypatch.setattr(SimulatedIsland, "_train", train)
    lengths = []
    for commit_id, commit in play(swarm, seconds).commits.items():
        body, roster = commit.body, swarm.commit_rosters[commit_id].hex()
        for me in body.roster.slow:
            x = swarm.contributions["p0", roster].x
            mine = [index for index, entry in enumerate(body.chunks) if me in members_in(entry.contributors, 3)]
            lengths += [x[swarm.layout.span(index)].mean() / body.roster.members[me].steps for index in mine]
    return lengths


@pytest.mark.long_after(1)
@pytest.mark.parametrize("stale", ["keep", "shorten", "drop"])
def test_a_portion_holds_only_the_steps_that_it_states(monkeypatch, stale):
    swarm = capped(codec={"name": "float32"}, round={"stale": stale}, budget={"rounds": 20})
    lengths = lengths_of_portions(monkeypatch, swarm, 40)
    assert (min(lengths), max(lengths)) == pytest.approx((1, 1), abs=1e-3)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("kind", [Hosts, Mixed])
def test_a_reducer_cannot_erase_the_work_of_fast_members_with_an_empty_chunk(monkeypatch, kind):
    swarm, finish = kind(manifest(codec={"name": "float32"}, round={"pace": "majority"})), Reducer._finish

    def train(island, first):
        island.local -= np.float32(1)

    async def finish_empty(reducer, index):
        if swarm.best.outer_step == 2 and reducer._course.chunk(index) == 0:
            reducer._contributors.pop(index)
        await finish(reducer, index)

    monkeypatch.setattr(SimulatedIsland, "_train", train)
    monkeypatch.setattr(Reducer, "_finish", finish_empty)
    for index in range(3):
        swarm.add(f"p{index}")
    play(swarm, 16)
    emptied, after = (commit.body for commit in swarm.chain(swarm.best.id) if commit.body.outer_step in (3, 4))
    assert not any(emptied.chunks[0].contributors)
    for first, second in zip(emptied.roster.members, after.roster.members, strict=True):
        x = swarm.contributions[swarm.name_of(second.peer), hash_of(after.roster).hex()].x
        lengths = [x[swarm.layout.span(index)].mean() for index in (0, 1)]
        assert lengths == pytest.approx([first.steps + second.steps, second.steps], rel=1e-3)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("kind", [Hosts, Mixed])
def test_no_work_piles_up_in_chunks_that_nobody_has_sent(monkeypatch, kind):
    swarm = capped(kind, codec={"name": "float32"}, round={"by": "tokens", "every": 600, "grace": 0.0})

    prepare = IslandControl._prepare_contribution

    async def only_the_slow_member_contributes(control, call):
        snapshot, weight = await prepare(control, call)
        holds_back = swarm.best.outer_step >= 2 and control._context.me != "sim-p0"
        return snapshot, 0 if holds_back else weight

    monkeypatch.setattr(IslandControl, "_prepare_contribution", only_the_slow_member_contributes)
    lengths = lengths_of_portions(monkeypatch, swarm, 10)
    assert any(not any(entry.contributors) for entry in swarm.commits[swarm.best.id].body.chunks)
    assert (min(lengths), max(lengths)) == pytest.approx((1, 1), abs=1e-3)


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    "changes",
    [
        *({"codec": {"name": name}} for name in ("float16", "int4", "int2", "sparse", "lowrank")),
        {"codec": {"name": "lowrank", "window": 2, "kept": 0.8}},
        {"round": {"robust": True}, "outer": {"group_scaling": True}},
        {"round": {"average": "radial", "robust": True}},
        # 20 steps of two members, and the eighth of the slow member's that arrives.
        {"round": {"by": "tokens", "every": 1700, "grace": 0.0}},
        {"round": {"overlap": 2, "merge": "eager"}},
        {"round": {"overlap": 2, "fragments": 2}},
        {"round": {"overlap": 12, "fragments": 2}},
    ],
    ids=str,
)
def test_slow_members_work_with_other_features(changes):
    swarm = play(capped(**changes), 45)
    assert len(set(swarm.heads().values())) == 1
    assert swarm.life("p0").peer.finished
    partial = [fields for _, _, fields in swarm.named("commit") if fields.get("slow")]
    assert any(0 < fields["contributors"][fields["slow"][0]] < 1 for fields in partial)
    assert all(member.steps <= 30 for commit in swarm.commits.values() for member in commit.body.roster.members)
    assert swarm.named("refused") == swarm.named("void") == []


def test_a_slow_member_does_not_wait_for_a_reducer_that_has_left_the_round():
    swarm = play(capped(round={"overlap": 2, "fragments": 2}), 12)
    own = [fields for _, name, fields in swarm.named("commit") if name == "p0"]
    assert sum(bool(fields.get("slow")) for fields in own) >= 8
    assert all(fields["took_part"] and fields["seconds"] < 0.5 for fields in own)


@pytest.mark.long
@pytest.mark.parametrize(
    ("rules", "step_time"),
    [
        ({"inner_steps": 4}, 0.5),  # A step outlasts the call of a round, so that nobody takes a fifth.
        ({"overlap": 2, "fragments": 2}, 0.1),
    ],
    ids=str,
)
def test_a_slow_member_that_encodes_on_its_device_gives_the_same_bits(rules, step_time):
    steps = dict.fromkeys(("p0", "p1", "p2"), step_time)
    hosts, mixed = (play(capped(kind, steps, round=rules, budget={"rounds": 5}), 25) for kind in (Hosts, Mixed))
    assert mixed.life("p0").island.encoder is not None
    # Encoding elsewhere shifts a round by moments, so sooner or later a peer has taken one inner step more.
    pairs = zip(hosts.commits.values(), mixed.commits.values(), strict=False)
    alike = [(one.body, other.body) for one, other in pairs if one.body.roster.members == other.body.roster.members]
    assert sum(bool(body.roster.slow) for body, _ in alike) >= 2
    assert all(one.chunks == other.chunks for one, other in alike if one.parent == other.parent)
    assert sum(one.parent == other.parent for one, other in alike) >= 3


@pytest.mark.long
def test_a_stage_has_slow_members_of_its_own():
    run = StagedRun(staged_manifest(2, pace="majority"))
    arguments = run._arguments

    def declaring(name, transport, stage):
        transport.caps = Caps(100.0) if name == "c1" else Caps()
        return arguments(name, transport, stage)

    override(run, "_arguments", declaring)
    run.add_lanes(3)
    run.network.run(run.until(lambda: len(run.done) == 6, 200))
    assert (len(run.done), run.violations) == (6, [])
    assert {event.stage for event in run.events if event.kind == "commit" and "slow" in event.fields} == {1}


@pytest.mark.long
def test_the_owner_can_change_the_pace_of_a_live_run():
    run = SteeredRun(steerable(manifest(budget={"rounds": 100}, codec={"name": "float32"})))
    run.add("a")
    run.add("b")
    run.add("c", upload=2500.0)

    async def main():
        assert await run.until(lambda: not run.stragglers(2), 120)
        await run.change("set", round={"pace": "majority"})
        assert await run.until(lambda: not run.stragglers(8), 120)
        run.check()

    run.network.run(main())
    assert run.violations == []
    assert any(kind == "commit" and "slow" in fields for _, _, kind, fields in run.events)
