"""Nodes of each release train together with current peers, whose JSON still has every field that the releases wrote."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from ..releases.json_fields import lost
from ..releases.released import COMMITS, CURRENT, FIXTURES, ROUNDS, extract, runs_in
from .harness import disagreements

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")]


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """Return the ``PYTHONPATH`` of each release."""
    try:
        found = {version: extract(version, tmp_path_factory.mktemp("release")) for version in COMMITS}
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs git, and the released commits in this checkout")
    for path in found.values():
        command = [sys.executable, "-c", "import atoll; print(atoll.__file__)"]
        assert subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(path)}).startswith(bytes(path))
    return found


def lost_fields(run, outputs):
    """Return what the releases printed in a run and the current code does not."""
    problems = []
    for version, folder in FIXTURES.items():
        if (version, run) == ("0.1.0", "stages"):
            continue
        for label, released in json.loads((folder / f"outputs/{run}.json").read_text()).items():
            found = lost(released, outputs[label], label) if label in outputs else [f"{label} is gone"]
            problems += [f"{version}: {problem}" for problem in found]
    return problems


def test_a_node_of_each_release_and_a_current_node_reach_the_same_state(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.plain({"first": CURRENT, "0.1.0": "0.1.0", "0.2.0": "0.2.0"})
    assert disagreements(nodes) == []
    for node in nodes:
        assert {event["outer_step"] for event in node.all("digest")} == set(range(ROUNDS + 1))
        shares = [pair for event in node.all("commit") for pair in event["contributors"].items()]
        assert {peer for peer, share in shares if share > 0} == {each.peer for each in nodes}
    assert lost_fields("plain", runs.outputs) == []


def test_a_released_stage_and_a_current_stage_form_a_lane(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.stages({"first": CURRENT, "0.2.0": "0.2.0"})
    for node in nodes:
        assert len(node.last("lane")["members"]) == 2
        assert len(node.all("commit", took_part=True, averaged=True)) == ROUNDS
    assert runs.outputs["verify"][0]["ok"]
    assert runs.outputs["export"][0]["outer_step"] == ROUNDS
    assert lost_fields("stages", runs.outputs) == []


def test_the_commands_without_a_run_keep_their_json_fields(tmp_path):
    with runs_in(tmp_path, {}) as runs:
        runs.tools()
    assert lost_fields("tools", runs.outputs) == []
