"""Real runs still print every recorded field of ``--json``, of events, of the web routes and of the metrics."""

import itertools
import json
import sys

import pytest

from atoll.organiser.exports.saved_weights import read_weights

from ..releases.driver import ROUNDS
from ..releases.json_fields import lost
from ..releases.record_outputs import BY_CHANCE
from ..releases.released import INTERFACE
from ..releases.runs import RUNS, runs_in
from .harness import disagreements

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]
REMOVED = ()
"""The recorded fields that are gone, each as ``.FIELD is gone``. CHANGELOG.md has an upgrade step for each."""
ONLY_IF_ANY = ("host.warnings is gone", "host --after.warnings is gone")
"""The recorded servers warned of their loopback name, which a trial's summary now states. No warning means no list."""
CHECKED_APART = ("plain", "boxes", "stages", "steered", "cheated")


def perform(name, folder):
    """Perform a run, check that its output has the recorded fields and that it verifies, and return its nodes."""
    with runs_in(folder) as runs:
        nodes = getattr(runs, name)()
    problems = []
    for label, recorded in json.loads((INTERFACE / f"outputs/{name}.json").read_text()).items():
        if label in runs.outputs:
            problems += lost(recorded, runs.outputs[label], label)
        elif not label.startswith(BY_CHANCE):
            problems.append(f"{label} is gone")
    assert [problem for problem in problems if not problem.endswith(REMOVED + ONLY_IF_ANY)] == []
    assert all(verified["ok"] for verified in runs.outputs["verify"])
    return nodes


def assert_have_equal_digests(nodes):
    """Check that all nodes share a commit after their initial state, and agree on the state after each commit."""
    logs = [{event["commit"]: event["digest"] for event in node.all("digest")} for node in nodes]
    for first, second in itertools.combinations(logs, 2):
        shared = first.keys() & second.keys()
        assert len(shared) > 1
        assert [commit for commit in shared if first[commit] != second[commit]] == []


def test_an_open_run_keeps_its_fields(tmp_path):
    nodes = perform("plain", tmp_path)
    assert disagreements(nodes) == []
    for node in nodes:
        assert {event["outer_step"] for event in node.all("digest")} == set(range(ROUNDS + 1))


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in RUNS if name not in CHECKED_APART])
def test_a_run_keeps_its_fields(name, tmp_path):
    nodes = perform(name, tmp_path)
    if nodes is None:
        return
    assert [event for node in nodes for event in node.all("lie")] == []
    assert_have_equal_digests(nodes)


@pytest.mark.long
def test_stages_keep_their_fields(tmp_path):
    # Each stage has a chain of its own, so the two nodes share no commit.
    for node in perform("stages", tmp_path):
        assert (node.last("digest")["outer_step"], node.all("lie")) == (ROUNDS, [])


@pytest.mark.long
def test_boxes_keep_their_fields_and_hold_the_same_model(tmp_path):
    first, second = (read_weights(box.state).metadata for box in perform("boxes", tmp_path))
    assert (first.outer_step, first.digest) == (ROUNDS, second.digest)


@pytest.mark.long
def test_a_pause_a_ban_and_a_rewind_keep_their_fields(tmp_path):
    nodes = perform("steered", tmp_path)
    assert len({node.all("digest", outer_step=ROUNDS + 2)[-1]["digest"] for node in nodes}) == 1
    # A commit may have skipped the step of the rewind.
    step = max(event["outer_step"] for event in nodes[1].all("digest") if event["outer_step"] <= ROUNDS + 1)
    assert nodes[0].last("digest")["digest"] == nodes[1].all("digest", outer_step=step)[0]["digest"]


@pytest.mark.long
def test_the_removal_of_a_cheat_keeps_its_fields(tmp_path):
    *nodes, cheat = perform("cheated", tmp_path)
    assert cheat.last("audited")["removed"]
    assert [event for node in nodes for event in node.all("audited") if event["failures"]] == []
