"""Islands that encode on their own device, alone and beside islands that encode on the host, in simulation."""

import asyncio
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch

from atoll.node.islands.encoding.device_replica import DeviceReplica
from atoll.protocol.averaging.round import Round
from atoll.protocol.base.errors import RoundAborted
from atoll.protocol.codecs import get_codec
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.wire.messages import Commit
from tests.support.patching import override

from ...support.pairwise import every_pair
from ..faults import Chaos
from ..island import SimulatedIsland
from ..support.device_islands import ON_DEVICE, DeviceIsland, Floats, Hosts, Mixed, swarm_of
from ..support.leaping import leap
from ..support.plain_training import PLAIN, trained
from ..support.small_swarms import run
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow


def steps_stated(swarm: Swarm) -> list[tuple[int, list[tuple[str, int]]]]:
    """What decides about everything else: a pause may cost a simulated host the step under way, and a device none, so
    that with some seeds one of them makes a step more. Such a pair of runs compares nothing."""
    return [(seal.round, [(member.peer, member.steps) for member in seal.members]) for seal in swarm.seals.values()]


def device_of(swarm: Swarm, name: str) -> DeviceIsland:
    island = swarm.life(name).island
    assert isinstance(island, DeviceIsland)
    return island


CASES = [
    ("int8", {}), ("int4", {}), ("sparse", {}), ("float16", {}), ("float32", {}), ("sparse", {"overlap": 8}),
    ("int8", {"overlap": 8}), ("int4", {"overlap": 8}),
    ("int8", {"fragments": 3}), ("int8", {"fragments": 2, "overlap": 4}), ("int8", {"average": "radial"}),
    ("int8", {"stale": "drop", "max_group": 2}), ("int8", {"stale": "shorten", "max_group": 2}),
    ("int8", {"stale": "shorten", "max_group": 2, "overlap": 8}),
    ("int2", {"overlap": 8}),
    ("int4", {"stale": "discount", "max_group": 2, "overlap": 8}),
]  # fmt: skip


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("codec", "rules"), CASES)
def test_device_and_host_encoding_give_bit_identical_runs(codec: str, rules: dict[str, Any]) -> None:
    for seed in range(24):
        found, steps = both_ways(codec, rules, seed)
        if steps[0] == steps[1]:
            break
    assert steps[0] == steps[1]
    assert found[0] == found[1]


def both_ways(codec: str, rules: dict[str, Any], seed: int) -> tuple[list[Any], list[Any]]:
    """What came of a swarm of hosts, and of one with devices; and the steps that were stated in each."""
    found, steps = [], []
    for kind in (Hosts, Mixed):
        swarm = swarm_of(
            kind, seed=seed, codec={"name": codec, "error_feedback": 0.9}, round=rules, budget={"rounds": 6}
        )
        run(swarm)
        assert len(set(swarm.heads().values())) == 1
        found.append((swarm.heads(), [(at, name, fields["digest"]) for at, name, fields in swarm.named("digest")]))
        for at, name, fields in swarm.named("commit"):
            assert fields["contributors"] or at < 5, name
        seals = [(name, fields) for _, name, fields in swarm.named("seal") if "device_bytes" in fields]
        assert bool(seals) == (kind is Mixed)
        for name, fields in seals:
            assert name in ON_DEVICE
            part = swarm.layout.fragment(fields["fragment"])
            encoded = sum(get_codec(codec).encoded_size(part.size(i)) for i in range(part.count))
            assert encoded <= fields["device_bytes"] <= 1.05 * encoded
        steps.append(steps_stated(swarm))
    return found, steps


@pytest.mark.long
@pytest.mark.parametrize(("codec", "every", "rules"), [("float32", 12, {"fragments": 3}), ("int8", 14, {"overlap": 8})])
def test_a_fast_forward_keeps_local_progress_on_the_device(codec: str, every: int, rules: dict[str, Any]) -> None:
    swarm = swarm_of(
        Mixed, codec={"name": codec}, state={"checkpoint_every": every}, round=rules, budget={"rounds": 10**6}
    )
    ((was, now),) = leap(swarm, every)
    assert np.abs(was).max() > 1e-3
    np.testing.assert_allclose(now, was, atol=1e-6)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("overlap", [0, 5])
def test_one_trainer_with_a_plain_outer_step_equals_local_training(overlap: int) -> None:
    """Beside a peer that brings nothing, so that rounds take time."""
    rules = manifest(round={"quorum": 1, "overlap": overlap}, budget={"rounds": 8}, **PLAIN)
    swarm = Mixed(rules, latency=0.2, steps={"p1": 3000.0})
    for name in ("p0", "p1"):
        swarm.add(name)
    run(swarm)
    assert [f for _, name, f in swarm.named("seal") if name == "p0" and "device_bytes" in f]
    assert device_of(swarm, "p0").count > 8 * 10 * 4
    off = swarm.life("p0").peer.replica.params - trained(device_of(swarm, "p0"))
    # The sum of some hundred float32 steps, each rounded to 6e-8 of a parameter of size 1 to 2.
    assert np.abs(off).max() < 1e-5


@pytest.mark.long_after(1)
@pytest.mark.parametrize("overlap", [0, 5])
def test_a_late_commit_of_an_aborted_round_is_identical_on_device_and_host(
    overlap: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for seed in range(6):
        found, steps = both_ways_with_a_void_round(overlap, seed, monkeypatch)
        if steps[0] == steps[1]:
            break
    assert steps[0] == steps[1]
    assert found[0] == found[1]


def both_ways_with_a_void_round(
    overlap: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> tuple[list[Any], list[Any]]:
    """As :func:`both_ways`; one peer learns of the commit of one round only when it has given that up."""
    found, steps = [], []
    for kind in (Hosts, Mixed):
        swarm = swarm_of(kind, seed=seed, round={"overlap": overlap}, budget={"rounds": 8})
        finish, missed = Round.run, []
        thetas: list[tuple[str, int, bytes]] = []

        def note(name: str, event: str, fields: dict[str, Any], swarm: Mixed = swarm, to: Any = thetas) -> None:
            island = swarm.life(name).island
            # After the last commit there is nothing to train for, and a device is not told of it.
            if event == "commit" and fields["outer_step"] < 8 and island is not None:
                to.append((name, fields["outer_step"], island.local.tobytes()))

        swarm.hooks.append(note)

        async def miss(current: Round, finish: Any = finish, missed: list[Round] = missed) -> Commit:
            commit: Commit = await finish(current)
            if current.services.transport.peer_id == "sim-p2" and current.roster.round == 4:
                missed.append(current)
                raise RoundAborted("as if the commit had not come")
            return commit

        with monkeypatch.context() as patch:
            patch.setattr(Round, "run", miss)
            run(swarm)
        assert len(missed) == 1
        swarm.check_samples()
        assert swarm.violations == []
        assert len(thetas) >= 3 * 8
        found.append((swarm.heads(), thetas))
        if kind is Mixed:
            assert not device_of(swarm, "p2").life
        steps.append(steps_stated(swarm))
    return found, steps


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("fragments", "for_good", "overlap"), every_pair([1, 3], [False, True], [0, 5]))
def test_a_trainer_crash_in_a_round_loses_only_progress_that_was_not_encoded(
    overlap: int, for_good: bool, fragments: int
) -> None:
    """The contribution is with the peer and is averaged, once; the island begins anew from the global parameters."""
    swarm = swarm_of(Mixed, round={"overlap": overlap, "fragments": fragments}, budget={"rounds": 8})
    died: list[int] = []

    def die(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == "p2" and event == "seal" and fields["round"] >= 4 and not died and not fields.get("leases"):
            died.append(fields["round"])
            loop = swarm.network.loop
            loop.kernel_at(loop.time() + 0.05, lambda: device_of(swarm, "p2").die(for_good=for_good))

    swarm.hooks.append(die)
    run(swarm)
    assert died
    swarm.check_samples()
    assert swarm.violations == []
    own = [f for _, name, f in swarm.named("commit") if name == "p0" and f["contributors"].get("sim-p2", 0) > 0]
    assert any(fields["round"] == died[0] for fields in own), "what it had encoded was averaged"
    assert any(fields["round"] > died[0] + 1 for fields in own), "and it contributes again"
    if for_good:
        assert swarm.life("p2").peer.replica.residual is not None
        assert swarm.life("p2").peer.replica.residual.any()


@pytest.mark.long
def test_progress_dropped_for_lack_of_memory_is_reported_with_that_cause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A late contribution, which training goes on ahead of. A void round was blamed that had never been."""
    copied = DeviceReplica._copied

    def full(replica: DeviceReplica, parts: Sequence[tuple[int, int]], place: Any = None) -> torch.Tensor:
        if place is not None:
            raise torch.OutOfMemoryError("out of memory")
        return copied(replica, parts)

    monkeypatch.setattr(DeviceReplica, "_copied", full)
    swarm = swarm_of(Mixed, round={"stale": "shorten", "max_group": 2, "overlap": 8}, budget={"rounds": 40})

    def told() -> list[str]:
        return [fields["message"] for _, name, fields in swarm.named("warning") if name in ON_DEVICE]

    async def main() -> None:
        while not told():
            await asyncio.sleep(0.05)

    swarm.network.run(main(), limit=600)
    assert told()[0].startswith("there was not enough memory to separate")


@pytest.mark.long
def test_stale_progress_is_dropped_on_the_device_during_overlap() -> None:
    rules = {"stale": "drop", "max_group": 2, "overlap": 8}
    swarm = swarm_of(Mixed, 5, seed=9, round=rules, budget={"rounds": 16})
    run(swarm)
    dropped = [name for _, name, fields in swarm.named("commit") if fields.get("stale_tokens")]
    assert set(dropped) & set(ON_DEVICE)


def test_a_trainer_that_dies_applying_a_commit_restarts_and_contributes() -> None:
    swarm = swarm_of(Mixed, budget={"rounds": 8})

    def die(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == "p2" and event == "seal" and fields["round"] == 4:
            encoder = device_of(swarm, "p2").encoder
            assert encoder is not None
            encoder.fail_next = True

    swarm.hooks.append(die)
    run(swarm)
    assert any("are lost" in fields["message"] for _, name, fields in swarm.named("warning") if name == "p2")
    swarm.check_samples()
    assert swarm.violations == []
    late = [f for _, name, f in swarm.named("commit") if name == "p2" and f["round"] > 6]
    assert late
    assert all(fields["contributors"].get("sim-p2") == 1 for fields in late)


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("overlap", "who", "value"), every_pair([0, 8], ["p1", "p2"], [np.nan, 1e30]))
def test_non_finite_weights_are_detected_before_anything_is_sent(who: str, value: float, overlap: int) -> None:
    """p1 encodes on its host, and p2 on its device."""
    swarm = swarm_of(Mixed, budget={"rounds": 8}, round={"overlap": overlap})
    spoiled: list[int] = []

    def spoil(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == who and event == "commit" and fields["round"] == 3 and not spoiled:
            spoiled.append(fields["round"])
            island().local[7] = value

    def island() -> SimulatedIsland:
        found = swarm.life(who).island
        assert found is not None
        return found

    swarm.hooks.append(spoil)
    run(swarm)
    warned = [name for _, name, fields in swarm.named("warning") if "not finite" in fields["message"]]
    assert warned == [who]
    assert swarm.named("refused") == []
    assert swarm.violations == []
    rounds = {commit.body.round: commit.body for commit in swarm.commits.values()}
    weights = {
        number: next((m.weight for m in body.roster.members if m.peer == f"sim-{who}"), 0)
        for number, body in rounds.items()
    }
    assert weights[min(number for number in rounds if number > 3)] == 0, "what it had trained is dropped"
    assert weights[max(rounds)] > 0, "it contributes again"
    assert np.isfinite(island().local).all()


@pytest.mark.long
@pytest.mark.parametrize("beta", [0.0, 1.0])
@pytest.mark.parametrize("codec", ["float16", "int8", "int4"])  # a manifest refuses sparse without error feedback
def test_without_error_feedback_there_is_no_residual(codec: str, beta: float) -> None:
    swarm = swarm_of(Mixed, budget={"rounds": 30}, codec={"name": codec, "error_feedback": beta})

    async def main() -> None:
        while any(swarm.life(name).peer.head.outer_step < 4 for name in swarm.hosts):
            await asyncio.sleep(0.05)
        assert await swarm.shut_down(10.0) == []

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    for name in swarm.hosts:
        residual = swarm.residual_of(swarm.life(name))
        kept = swarm.life(name).peer.store.load_residual(swarm.life(name).peer.head.id)
        assert (residual is None, kept is None) == (beta == 0, beta == 0)
        assert residual is None or residual.any()


def test_the_residual_is_saved_and_restored_with_its_commit() -> None:
    swarm = swarm_of(Mixed, round={"quorum": 2}, budget={"rounds": 30}, keep_every=5.0)
    seen: dict[str, bytes] = {}

    async def main() -> None:
        loop = swarm.network.loop
        while swarm.life("p2").peer.head.outer_step < 6:
            await asyncio.sleep(0.05)
        await asyncio.sleep(0.5)
        swarm.life("p2").peer.stop()
        while not swarm.life("p2").done:
            await asyncio.sleep(0.05)
        encoder = device_of(swarm, "p2").encoder
        assert encoder is not None
        assert encoder.replica.residual is not None
        seen["before"] = encoder.replica.residual.numpy().tobytes()
        seen["head"] = encoder.replica.head.encode()
        swarm.restart("p2")
        began = loop.time()
        while len(swarm.lives["p2"]) < 2 or swarm.life("p2").peer.state == "joining":
            assert loop.time() < began + 60
            await asyncio.sleep(0.001)
        found = device_of(swarm, "p2").encoder
        assert found is not None
        assert found.replica.residual is not None
        seen["after"] = found.replica.residual.numpy().tobytes()
        seen["resumed"] = found.replica.head.encode()
        while not all(swarm.life(name).done for name in swarm.hosts) and loop.time() < 600:
            await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert seen["before"] == seen["after"]
    assert np.frombuffer(seen["before"], np.float32).any()
    assert seen["head"] == seen["resumed"]
    assert any(name == "p2" for _, name, _ in swarm.named("restored")), "θ and the counters came back, too"
    swarm.check_samples()
    assert swarm.violations == []


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("back", "killed", "kind"), every_pair([0.25, 7.0], [True, False], [Hosts, Mixed]))
def test_a_saved_residual_is_dropped_on_restart_if_it_was_already_averaged(
    kind: type[Mixed], killed: bool, back: float
) -> None:
    """A peer is told to leave in a round, and finds the residual of its head on the disk; the others commit with what
    it had sent, and perhaps more before it is back. A peer that is killed has saved no residual. No inner steps were
    saved: that is done now and then, and never with several fragments."""
    # With some seeds it is back in time to be in the commit after all, which is no such case.
    found = next(found for seed in range(6) if (found := residuals_of_another_life(kind, killed, back, seed)))
    assert (True, False) in found
    assert found <= {(True, False), (False, not killed)}


def residuals_of_another_life(kind: type[Mixed], killed: bool, back: float, seed: int) -> set[tuple[bool, bool]]:
    """Whether a chunk had been averaged with what the earlier life had sent, and whether a residual is left of it."""
    rules = {"inner_steps": 60, "fragments": 1 if killed else 3, "first_lease": 480, "max_lease": 1920}
    often = {"checkpoint_every": 3}
    codec = {"name": "sparse"}
    swarm = swarm_of(kind, seed=seed, codec=codec, round=rules, state=often, budget={"rounds": 8}, keep_every=900.0)
    before: list[Floats] = []
    found: set[tuple[bool, bool]] = set()
    looked: list[int] = []

    def strike() -> None:
        life = swarm.life("p2")
        residual = swarm.residual_of(life)
        assert residual is not None
        before.append(residual.copy())
        if killed:
            swarm.crash("p2")
        else:
            life.peer.stop()

    def look(name: str, event: str, fields: dict[str, Any]) -> None:
        loop, life = swarm.network.loop, swarm.life("p2")
        if (name, event) == ("p2", "seal") and life.peer.head.outer_step == 3 and not before:
            loop.kernel_at(loop.time() + 0.25, strike)
            loop.kernel_at(loop.time() + 0.25 + back, swarm.restart, "p2")
        if (name, event) == ("p2", "commit") and fields["averaged"] and len(swarm.lives["p2"]) == 2 and not looked:
            looked.append(fields["outer_step"])
            body, residual = swarm.commits[bytes.fromhex(fields["id"])].body, swarm.residual_of(life)
            assert residual is not None
            if fields["took_part"]:
                return
            assert looked == [4]
            me = fields["members"].index(str(life.peer.transport.peer_id))
            for index, entry in enumerate(body.chunks):
                span = swarm.layout.fragment(body.fragment).span(index)
                sent = me in members_in(entry.contributors, len(body.roster.members))
                found.add((sent, bool(residual[span].any())))
                assert before[0][span].any()

    swarm.hooks.append(look)
    run(swarm)
    assert swarm.named("restored") == []
    return found


@pytest.mark.long
def test_the_residual_is_saved_as_on_the_host_after_a_lease_only_commit() -> None:
    """A newcomer's leases are a commit that an island is not told of, but no other state."""
    found = []
    for kind in (Hosts, Mixed):
        # Rounds so long that a newcomer is not let wait for the next one.
        swarm = swarm_of(kind, round={"inner_steps": 100, "first_lease": 640}, budget={"rounds": 30})

        async def main(swarm: Mixed = swarm) -> None:
            loop = swarm.network.loop
            while swarm.life("p2").peer.head.outer_step < 3:
                await asyncio.sleep(0.05)
            swarm.add("p3")
            peer = swarm.life("p2").peer
            step, height = peer.head.outer_step, peer.head.height
            while (peer.head.outer_step, peer.head.height) != (step, height + 1):
                step, height = peer.head.outer_step, peer.head.height
                assert loop.time() < 200
                await asyncio.sleep(0.01)
            residual = swarm.residual_of(swarm.life("p2"))
            assert residual is not None
            before, head = residual.tobytes(), peer.head.id
            peer.stop()
            while not swarm.life("p2").done:
                await asyncio.sleep(0.001)
            assert peer.head.id == head
            kept = peer.store.load_residual(head)
            assert kept is not None
            assert kept.any()
            assert kept.tobytes() == before
            found.append((head, before))

        swarm.network.run(main())
        assert swarm.violations == []
    assert found[0] == found[1]


def test_a_failed_device_read_skips_saving_and_the_peer_continues() -> None:
    swarm = swarm_of(Mixed, budget={"rounds": 12}, keep_every=1.0)
    saved: list[int] = []

    def fail(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == "p2" and event == "commit" and fields["outer_step"] == 3:
            encoder = device_of(swarm, "p2").encoder
            assert encoder is not None
            encoder.fail_reads = True
            save = swarm.life("p2").peer.store.save_progress

            def note(commit_id: bytes, theta: Floats, told: str) -> None:
                saved.append(1)
                save(commit_id, theta, told)

            override(swarm.life("p2").peer.store, "save_progress", note)

    swarm.hooks.append(fail)
    run(swarm)
    said = [fields["message"] for _, name, fields in swarm.named("warning") if name == "p2"]
    assert "the inner steps since the last commit were not saved: the device did not give it" in said
    assert not [message for message in said if "checkpoint" in message or "not hand over" in message]
    assert not saved
    late = [f for _, name, f in swarm.named("commit") if name == "p2" and f["outer_step"] > 4]
    assert late
    assert all(fields["contributors"].get("sim-p2") == 1 for fields in late)


def test_a_failed_device_read_at_exit_only_warns() -> None:
    swarm = swarm_of(Mixed, budget={"rounds": 30})

    async def main() -> None:
        while swarm.life("p2").peer.head.outer_step < 3:
            await asyncio.sleep(0.05)
        await asyncio.sleep(0.5)
        encoder = device_of(swarm, "p2").encoder
        assert encoder is not None
        encoder.fail_reads = True
        assert await swarm.shut_down(10.0) == []

    swarm.network.run(main())
    said = [fields["message"] for _, name, fields in swarm.named("warning") if name == "p2"]
    assert "the residual was not saved: the device did not give it" in said
    assert swarm.violations == []


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_invariants_hold_under_random_faults(seed: int) -> None:
    swarm = swarm_of(Mixed, 4, seed=seed, round={"overlap": 4 * (seed % 2), "quorum": 2}, budget={"rounds": 10})
    chaos = Chaos(swarm, seed, every=4.0)
    run(swarm, limit=900)
    assert len(swarm.commits) >= 10
    assert chaos.log
    for name in ON_DEVICE:
        assert np.isfinite(device_of(swarm, name).local).all()
