"""The public classes of 0.1.0 and 0.2.0 keep their instance attributes, and those that have moved show live values."""

from __future__ import annotations

import ast
import json
import pkgutil
from unittest.mock import Mock

import numpy as np
import pytest

from atoll import _old_attributes
from atoll._moved import CLASSES
from atoll.node.compare.scenario import Scenario
from atoll.node.compare.simulate import Simulation
from atoll.node.compare.timetable import Timetable
from atoll.node.islands import shared_memory
from atoll.node.islands.trainer import watchdog
from atoll.node.islands.trainer.worker import Worker
from atoll.node.organiser.drafts.manifest_draft import new_manifest
from atoll.protocol.averaging.round import Round
from atoll.protocol.base.errors import RoundAborted
from atoll.protocol.engine.shared.penalties import Penalties, Role
from atoll.protocol.engine.trigger.leader_election import BUSY, LeaderElection
from atoll.protocol.engine.trigger.round_trigger import RoundTrigger
from atoll.protocol.wire.messages import Partition

from ...releases import record_api, record_names
from ...releases.record_attributes import definitions, instance_attributes
from ...releases.released import FIXTURES
from ..protocol.averaging.bare_round import SILENCE, member, run_with, seal_of, simulated
from ..protocol.engine.contexts import context_at

ROLES = {
    "reluctant": Role.CANDIDATE,
    "hasty": Role.COORDINATOR,
    "sealless": Role.COORDINATOR,
    "misleading": Role.MEMBER,
    "deaf": Role.MEMBER,
}


@pytest.mark.parametrize("version", ["0.1.0", "0.2.0"])
def test_every_class_keeps_its_instance_attributes(version):
    lost = []
    for name, attributes in json.loads((FIXTURES[version] / "attributes.json").read_text()).items():
        kind = pkgutil.resolve_name(name)
        present = {*instance_attributes(kind), *dir(kind), *getattr(kind, "__dataclass_fields__", ())}
        lost += [f"{name}.{attribute}" for attribute in attributes if attribute not in present]
    assert lost == []


def test_a_renamed_field_keeps_its_old_name_also_in_the_constructor():
    counters = shared_memory.Counters(in_vain=2)
    counters.in_vain += 1
    assert counters == shared_memory.Counters(consecutive_skips=3)
    seen = watchdog.Seen(1, ought=True, stepping=2.0, took=3.0)
    assert (seen.ought, seen) == (True, (1, True, 2.0, 3.0))
    assert watchdog.Share(used=1.0, wants=True).is_runnable


def test_the_recorder_sees_assignments_in_every_method():
    source = """
class Example:
    def __init__(self, other):
        self.first, self._private = other.foreign = self.only_read
    async def start(self):
        self.later: int = 0
"""
    assert record_api.assigned(ast.parse(source).body[0]) == ["first", "later"]


@pytest.mark.parametrize(("module", "name"), [(module, name) for module in CLASSES for name in CLASSES[module].split()])
def test_no_old_attribute_hides_a_current_one(module, name):
    kind = pkgutil.resolve_name(f"atoll.{module}:{name}")
    members = {entry.partition("(")[0] for entry in record_names.names(definitions(kind.__module__)[name].body)}
    assert not (members | instance_attributes(kind)) & vars(getattr(_old_attributes, name)).keys()


@simulated
async def test_a_round_shows_its_averages_and_votes(round_of):
    run = run_with(quorum=1)
    bare = round_of(seal_of([member(0)], [Partition(0, 0, 8)], limit=20.0, run=run), 0, run)
    theta = np.ones(run.layout.parameters, np.float32)
    current = Round(bare.around, bare.seal, b"s" * 64, bare.roster_id, theta)
    assert current.theta is theta
    assert current.signature == b"s" * 64
    assert current.silence == SILENCE
    assert current.started == bare.around.transport.now() < current.ends
    assert current.signed is None

    commit = await current.run()
    assert current.chunks == current.state.chunks == [entry.hash for entry in commit.body.chunks]
    assert [current.held[digest] for digest in current.chunks] == current.averaged(commit)
    assert current.held is current.state.held
    assert current.proposals[current.signed].body == commit.body
    assert current.failed_reducers is current.state.failed_reducers is current.state.faults.failed
    assert current.faulty is current.state.faults.observed

    current.release()
    assert current.theta is None


@simulated
async def test_a_round_obeys_an_assigned_end(round_of):
    current = round_of(seal_of([member(0), member(1)], [Partition(1, 0, 8)]), 0)
    current.ends = current.started + 0.25
    with pytest.raises(RoundAborted, match="no commit within"):
        await current.run()
    assert current.state.now() == pytest.approx(current.started + 0.25)


class Engine:
    """An election and a trigger whose rounds last 60 s, with their released backoffs by name."""

    def __init__(self):
        self.now = 0.0
        self.penalties = Penalties(lambda: self.now, lambda: 60.0)
        context = context_at(0.0)
        context.penalties = self.penalties
        self.election = LeaderElection(context, Mock())
        trigger = RoundTrigger(context, Mock(), self.election, Mock(), Mock())
        self.backoffs = {kind: getattr(trigger if kind == "deaf" else self.election, kind) for kind in ROLES}


def test_each_backoff_shows_and_clears_only_its_own_fault():
    engine = Engine()
    engine.election.pass_over(["reluctant"])
    engine.election.sealed("hasty", due=False)
    engine.election.neglected("sealless", 1.0)
    engine.penalties.miss("misleading", Role.MEMBER, BUSY)
    engine.penalties.miss("deaf", Role.MEMBER, "it has ignored an invitation")
    for kind, backoff in engine.backoffs.items():
        assert [peer for peer in ROLES if peer in backoff] == [kind]
    for kind, backoff in engine.backoffs.items():
        assert backoff.members() == [kind]
        backoff.clear()
        assert not engine.penalties.has(kind, ROLES[kind])


@pytest.mark.parametrize(("kind", "role"), ROLES.items())
def test_a_backoff_changes_the_penalties(kind, role):
    engine = Engine()
    backoff = engine.backoffs[kind]

    def added(**arguments):
        backoff.add("peer", **arguments)
        assert "peer" in backoff
        return engine.penalties.imposed["peer", role].until

    first = added()
    assert added(longer=False) == first
    backoff.lift("peer")
    assert not engine.penalties.has("peer", role)
    assert added() == 2 * first
    backoff.discard("peer")
    assert added(least=5000.0) == 5000.0
    engine.now = 5000.0
    assert "peer" not in backoff


def test_a_worker_tells_whether_it_has_stepped():
    worker = Worker.__new__(Worker)
    worker.steps_taken = 3
    assert worker.stepped is True
    worker.stepped = False
    assert worker.steps_taken == 0
    assert worker.stepped is False


def small_run(codec):
    model = {"width": 16, "layers": 1, "heads": 2, "kv_heads": 2, "ffn": 32, "context": 32}
    text = str(FIXTURES["0.1.0"] / "text.txt")
    return new_manifest("old", data=text, model=model, rounds=2, codec=codec, state={"chunk": 4096})


def test_a_simulation_shows_its_chunks_and_factors():
    manifest = small_run("lowrank")
    simulation = Simulation(manifest, Scenario(peers=2), 0, print)
    assert simulation.places[manifest.layout.span(1).start] == 1
    wire = manifest.layout.wire(0, 0).span(1)
    assert simulation.factors.size(1) == wire.stop - wire.start
    simulation.factors = None
    assert simulation.factors is None


def test_a_timetable_is_a_simulation_without_parameters():
    manifest = small_run("int8")
    timetable = Timetable(manifest, Scenario(peers=2), 0, 2)
    timetable.go()
    assert timetable.chunks == [[manifest.layout.span(place) for place in range(manifest.layout.count)]]
    assert sum(spec.size for spec in timetable.specs) == manifest.layout.parameters
    assert timetable.params.size == timetable.momentum.size == timetable.tokens == 0
    assert timetable.factors is None
    assert timetable.curve == []
