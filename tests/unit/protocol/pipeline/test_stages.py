"""The placement of nodes, the joining of stages' states, and the separation of their records."""

from collections import Counter

import numpy as np
import pytest
from msgspec.structs import replace

from atoll.protocol.chains.census import Census
from atoll.protocol.chains.whole import Assembly, StageState, WholeModel
from atoll.protocol.pipeline.placement import Placement
from atoll.protocol.rules.position import START
from atoll.protocol.rules.stages import model_digest, stage_run_id
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import Record, RecordGate, bucket_of, dht_id, dht_key, sign_record

from ....simulated.lanes import staged_manifest

MANIFEST = staged_manifest(3, rounds=100)
KINDS = {"lane": {"step_time": 1.0}, "spare": {}, "new": {"state": "starting"}, "archive": {"state": "serving"}}


def census(*stages, outer_step=9):
    """Each stage is given as the kinds of its peers, separated by spaces."""

    def record(name, kind):
        head = GENESIS if kind == "new" else replace(GENESIS, outer_step=outer_step)
        return replace(Record(bytes(32), name, 0.0, 60.0, (), "training", head, reachable=True), **KINDS[kind])

    kinds = [enumerate(stage.split()) for stage in stages]
    return Census(MANIFEST, [[record(f"{k}{s}.{n}", k) for n, k in stage] for s, stage in enumerate(kinds)], 1.0)


def test_newcomers_that_all_chose_one_stage_spread_evenly():
    assert Counter(Placement(census("new " * 7, "", "", outer_step=0)).moves().values()) == {1: 2, 2: 2}


@pytest.mark.parametrize(
    ("stages", "movers"),
    [
        (("lane lane spare", "lane lane", "lane lane"), []),
        (("lane lane lane", "lane", "lane lane"), []),
        (("lane spare new", "lane", "lane lane"), ["new0.2"]),
        (("spare spare", "", "spare"), []),
        (("spare lane archive", "archive", "spare"), ["spare0.0"]),
    ],
)
def test_only_spares_move_and_never_one_of_the_last_two_holders(stages, movers):
    assert Placement(census(*stages)).moves() == dict.fromkeys(movers, 1)


def test_the_problems_name_the_stages():
    assert census("lane lane", "lane lane", "lane lane").problems() == []
    assert census("lane lane", "lane", "lane").problems()[0].startswith("stages 1 and 2 have fewer than 2 nodes")
    assert census("spare spare", "archive", "spare spare").problems() == [
        "stage 1 has no node, so nothing is trained: a spare node moves there, or the next one that joins"
    ]
    assert census("", "", "spare", outer_step=100).problems() != []
    assert census("archive", "archive", "archive", outer_step=100).problems() == []


def state(outer_step, value):
    position = replace(START, head=replace(GENESIS, outer_step=outer_step))
    return StageState(position, bytes([value]) * 32, np.float32([value]))


def test_the_whole_model_is_joined_only_from_one_outer_step_of_the_current_chains():
    assembly = Assembly(MANIFEST)
    added = [(0, 4, 1), (0, 5, 2), (1, 4, 3), (1, 5, 4), (1, 4, 5), (2, 5, 6)]  # Stage 1 abandons its step 5.
    assert [assembly.add(stage, state(step, value)) for stage, step, value in added] == [None] * 6
    whole = WholeModel.of(MANIFEST, assembly.add(1, state(5, 7)))
    assert whole.params.tolist() == [2, 7, 6]
    assert whole.digest == model_digest(MANIFEST.run_id, 5, [bytes([value]) * 32 for value in (2, 7, 6)])


def test_a_record_is_stored_only_under_the_keys_of_its_own_stage():
    signer, run = Ed25519Signer.from_seed(bytes(32)), bytes(32)
    runs = [run, *(stage_run_id(run, stage) for stage in range(3))]
    gate = RecordGate(run, signer)
    gate.add_run(runs[1])
    gate.add_run(runs[2])
    for own in runs:
        sealed = sign_record(Record(own, signer.peer_id, 1.0, 2.0, (), "training", GENESIS), signer)
        keys = {other: dht_id(dht_key(other, bucket_of(signer.peer_id))) for other in (own, *runs)}
        accepted = [other for other, key in keys.items() if gate.term(key, signer.peer_id, sealed)]
        assert accepted == ([own] if own != runs[3] else [])
