"""Nodes of each release train together with current peers, whose JSON still has every field that the releases wrote."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from safetensors.numpy import load_file

from atoll.node.organiser.exports.saved_weights import read_weights
from atoll.protocol.rules.manifest import Manifest

from ..releases.driver import ROUNDS
from ..releases.json_fields import lost
from ..releases.record_outputs import BY_CHANCE
from ..releases.released import CURRENT, FIXTURES, extract, releases
from ..releases.runs import RUNS, runs_in
from .harness import disagreements

pytestmark = [
    pytest.mark.cold,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]
RECORDED = releases("0.1.0", "0.10.0")
"""The releases whose outputs are recorded."""


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """Return the ``PYTHONPATH`` of each release."""
    try:
        found = {version: extract(version, tmp_path_factory.mktemp("release")) for version in RECORDED}
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs git, and the released commits in this checkout")
    for path in found.values():
        # A release would compile its own kernels for 20 s. Its numpy kernels, the fallback, give the same bits.
        with (path / "atoll/protocol/codecs/kernels.py").open("a") as kernels:
            kernels.write("\n_compiled = lambda: NUMPY\n")
        command = [sys.executable, "-c", "import atoll; print(atoll.__file__)"]
        assert subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(path)}).startswith(bytes(path))
    return found


def lost_fields(run, outputs, maker=None):
    """Return what the releases printed in a run and the current code does not.

    Releases after the ``maker`` of the run do not count, because their own runs have features that this one lacks.
    """
    problems = []
    for version in releases(RUNS[run], maker or RECORDED[-1]):
        for label, released in json.loads((FIXTURES[version] / f"outputs/{run}.json").read_text()).items():
            if label.startswith(BY_CHANCE) and label not in outputs:
                continue
            found = lost(released, outputs[label], label) if label in outputs else [f"{label} is gone"]
            problems += [f"{version}: {problem}" for problem in found]
    return problems


def contributors(node, phase=None):
    """Return the peers whose work the commits of a phase have averaged, according to a node."""
    return {peer for event in node.all("commit", phase=phase) for peer, share in event["contributors"].items() if share}


@pytest.mark.parametrize(
    "versions", [pytest.param(["0.1.0"], id="oldest"), pytest.param(RECORDED, id="all", marks=pytest.mark.long)]
)
def test_released_nodes_and_a_current_node_reach_the_same_state(tmp_path, sources, versions):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.plain({"first": CURRENT} | {version: version for version in versions})
    assert disagreements(nodes) == []
    for node in nodes:
        assert {event["outer_step"] for event in node.all("digest")} == set(range(ROUNDS + 1))
        assert contributors(node) == {each.peer for each in nodes}
    assert lost_fields("plain", runs.outputs) == []


def assert_are_audited_and_agree(nodes):
    """Check that the nodes have heard only of passed audits, and that both have trained the same state."""
    assert [event for node in nodes for event in node.all("audited") if event["failures"]] == []
    assert [event for node in nodes for event in node.all("lie")] == []
    assert all(contributors(node) >= {each.peer for each in nodes} for node in nodes)
    first, second = ({event["commit"]: event["digest"] for event in node.all("digest")} for node in nodes)
    shared = first.keys() & second.keys()
    assert len(shared) > 1
    assert [commit for commit in shared if first[commit] != second[commit]] == []


@pytest.mark.parametrize("version", [pytest.param("0.9.0", marks=pytest.mark.long), "0.10.0"])
def test_a_released_node_and_a_current_node_pass_a_current_auditor_and_follow_a_change(tmp_path, sources, version):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.audited({"first": CURRENT, version: version}, maker=version)
    assert_are_audited_and_agree(nodes)
    assert [contributors(node, phase=1) for node in nodes] == [{each.peer for each in nodes}] * 2
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("audited", runs.outputs, version) == []


@pytest.mark.long
@pytest.mark.parametrize("server", [CURRENT, "0.9.0"])
def test_a_released_node_and_a_current_node_train_on_when_an_auditor_removes_a_third(tmp_path, sources, server):
    with runs_in(tmp_path, sources, server) as runs:
        *nodes, cheat = runs.cheated({"first": CURRENT, "0.9.0": "0.9.0"}, maker="0.9.0")
    assert_are_audited_and_agree(nodes)
    assert cheat.last("audited")["removed"]
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("cheated", runs.outputs, "0.9.0") == []


@pytest.mark.long
@pytest.mark.parametrize(("server", "stranger"), [(CURRENT, "0.9.0"), ("0.9.0", CURRENT)])
def test_a_stranger_earns_its_seat_at_a_server_of_another_version(tmp_path, sources, server, stranger):
    with runs_in(tmp_path, sources, server) as runs:
        nodes = runs.earned({"first": server, "second": stranger}, maker="0.9.0")
    assert_are_audited_and_agree(nodes)
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("earned", runs.outputs, "0.9.0") == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("version", "protocol", "codec"),
    [
        ("0.3.0", 4, None),
        ("0.4.0", 5, None),
        ("0.5.0", 6, None),
        ("0.6.0", 7, None),
        ("0.7.0", 8, None),
        ("0.8.0", 9, "int2"),
        ("0.9.0", 10, None),
        ("0.10.0", 10, None),
    ],
)
def test_a_released_node_and_a_current_node_follow_a_change_of_a_run_that_the_release_has_planned(
    tmp_path, sources, version, protocol, codec
):
    options = ["--codec", codec] if codec else []
    if version == "0.10.0":
        options.append("--audit")  # The outputs of 0.9.0 include audits, which it had by default on 127.0.0.1 too.
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.hosted({"first": CURRENT, version: version}, maker=version, options=options)
    manifest = Manifest.load(tmp_path / "host/run.toml")
    assert codec in (None, manifest.codec.name)
    rules = manifest.round
    assert (manifest.protocol, rules.check, rules.allowance, rules.pace) == (protocol, True, 1, "majority")
    for phase, last in ((None, ROUNDS), (1, 2 * ROUNDS)):
        assert len({node.all("digest", phase=phase, outer_step=last)[-1]["digest"] for node in nodes}) == 1
        assert [contributors(node, phase) for node in nodes] == [{each.peer for each in nodes}] * 2
    assert [event for node in nodes for event in node.all("lie") + node.all("refused")] == []
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("hosted", runs.outputs, version) == []


@pytest.mark.long
@pytest.mark.parametrize("version", ["0.3.0", "0.4.0", "0.5.0"])
def test_a_released_node_follows_a_pause_a_ban_and_a_rewind(tmp_path, sources, version):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.steered({version: version, "first": CURRENT, "banned": CURRENT}, maker=version)
    assert len({node.all("digest", outer_step=ROUNDS + 2)[-1]["digest"] for node in nodes}) == 1
    # From protocol 6 on, a commit may have skipped the step of the rewind.
    step = max(event["outer_step"] for event in nodes[1].all("digest") if event["outer_step"] <= ROUNDS + 1)
    assert nodes[0].last("digest")["digest"] == nodes[1].all("digest", outer_step=step)[0]["digest"]
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("steered", runs.outputs, version) == []


@pytest.mark.long
@pytest.mark.parametrize("version", ["0.2.0", "0.3.0", "0.4.0"])
def test_a_released_stage_and_a_current_stage_form_a_lane(tmp_path, sources, version):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.stages({"first": CURRENT, version: version})
    for node in nodes:
        assert len(node.last("lane")["members"]) == 2
        assert len(node.all("commit", took_part=True, averaged=True)) == ROUNDS
    assert runs.outputs["verify"][0]["ok"]
    assert runs.outputs["export"][0]["outer_step"] == ROUNDS
    assert lost_fields("stages", runs.outputs) == []


@pytest.mark.long
@pytest.mark.parametrize("version", ["0.3.0", "0.4.0"])
def test_a_released_box_and_a_current_box_hold_the_same_model(tmp_path, sources, version):
    with runs_in(tmp_path, sources) as runs:
        boxes = runs.boxes({"first": CURRENT, version: version}, maker=version)
    current, released = (read_weights(box.state).metadata for box in boxes)
    assert (current.outer_step, current.digest) == (ROUNDS, released.digest)
    assert lost_fields("boxes", runs.outputs, version) == []


@pytest.mark.long
@pytest.mark.parametrize(("version", "helper"), [("0.5.0", CURRENT), ("0.4.0", "0.4.0")])
def test_a_helper_averages_a_changing_mixture_for_released_and_current_nodes(tmp_path, sources, version, helper):
    with runs_in(tmp_path, sources) as runs:
        versions = {"first": CURRENT, "second": CURRENT, version: version}
        nodes, helping = runs.volunteers(versions, maker=version, helper=helper)
    peers = [*nodes, helping]
    for phase, last in ((None, ROUNDS), (1, 2 * ROUNDS)):
        assert len({peer.all("digest", phase=phase, outer_step=last)[-1]["digest"] for peer in peers}) == 1
        assert contributors(helping, phase) == {node.peer for node in nodes}
    assert [event for peer in peers for event in peer.all("lie")] == []
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("volunteers", runs.outputs, version) == []


@pytest.mark.long
def test_a_released_node_and_a_current_node_train_the_same_token_rows(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.tuned({"first": CURRENT, "0.4.0": "0.4.0"}, maker="0.4.0")
    assert Manifest.load(tmp_path / "run.toml").model["lora_tokens"] == "290,291,292"
    assert disagreements(nodes) == []
    assert [contributors(node) for node in nodes] == [{each.peer for each in nodes}] * 2
    assert lost_fields("tuned", runs.outputs, "0.4.0") == []


@pytest.mark.long
def test_a_released_node_and_a_current_node_skip_the_same_outer_steps(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.counted({"first": CURRENT, "0.5.0": "0.5.0"}, maker="0.5.0")
    assert disagreements(nodes) == []
    for node in nodes:
        outer_steps = {event["outer_step"] for event in node.all("digest")}
        assert len(outer_steps) < max(outer_steps)
        assert contributors(node) == {each.peer for each in nodes}
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("counted", runs.outputs, "0.5.0") == []


@pytest.mark.long
def test_a_released_node_follows_the_change_that_run_tune_signs(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.replanned({"first": CURRENT, "0.5.0": "0.5.0"}, maker="0.5.0")
    first_commits = [node.all("commit", phase=1, averaged=True)[0] for node in nodes]
    assert first_commits[0]["id"] == first_commits[1]["id"]
    digests = [node.all("digest", commit=first_commits[0]["id"])[0]["digest"] for node in nodes]
    assert digests[0] == digests[1]
    assert lost_fields("replanned", runs.outputs, "0.5.0") == []


@pytest.mark.long
@pytest.mark.parametrize("version", ["0.5.0", "0.6.0"])
def test_a_released_loop_and_a_current_loop_end_with_the_same_weights_and_buffers(tmp_path, sources, version):
    with runs_in(tmp_path, sources) as runs:
        loops = runs.loops({"first": CURRENT, version: version}, maker=version)
    current, released = (load_file(tmp_path / f"{loop.name}.safetensors") for loop in loops)
    for name in released.keys() - {"1.num_batches_tracked"}:  # Each loop counts its own batches.
        assert current[name].tobytes() == released[name].tobytes(), name
    assert [contributors(loop) for loop in loops] == [{each.peer for each in loops}] * 2
    assert lost_fields("loops", runs.outputs, version) == []


@pytest.mark.long
def test_a_released_node_follows_a_server_that_tunes_a_run_of_that_release(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.unattended({"first": CURRENT, "0.6.0": "0.6.0"}, maker="0.6.0")
    commit = nodes[0].all("commit", phase=1, averaged=True)[0]
    assert len({node.all("digest", commit=commit["id"])[0]["digest"] for node in nodes}) == 1
    assert runs.outputs["run history"][0]["phases"][1]["delegated"]
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("unattended", runs.outputs, "0.6.0") == []


@pytest.mark.long
def test_a_released_node_and_a_current_node_join_by_url_and_follow_a_signed_date(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.attended({"first": CURRENT, "0.7.0": "0.7.0"}, maker="0.7.0")
    commit = nodes[0].all("commit", phase=1, averaged=True)[0]
    assert len({node.all("digest", commit=commit["id"])[0]["digest"] for node in nodes}) == 1
    assert [contributors(node) for node in nodes] == [{each.peer for each in nodes}] * 2
    assert runs.outputs["run extend"][0]["until"]
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("attended", runs.outputs, "0.7.0") == []


@pytest.mark.long
def test_a_released_node_and_a_current_node_train_documents_that_the_release_has_converted(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.converted({"first": CURRENT, "0.8.0": "0.8.0"}, maker="0.8.0")
    assert disagreements(nodes) == []
    assert [contributors(node) for node in nodes] == [{each.peer for each in nodes}] * 2
    assert [event for node in nodes for event in node.all("lie")] == []
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("converted", runs.outputs, "0.8.0") == []


@pytest.mark.long
def test_a_released_node_and_a_current_node_rehearse_in_one_run(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.rehearsed({"first": CURRENT, "0.8.0": "0.8.0"}, maker="0.8.0")
    assert Manifest.load(tmp_path / "run.toml").data["rehearsal"] == 0.25
    assert disagreements(nodes) == []
    assert [contributors(node) for node in nodes] == [{each.peer for each in nodes}] * 2
    assert lost_fields("rehearsed", runs.outputs, "0.8.0") == []


@pytest.mark.long
def test_a_released_node_and_a_current_node_train_converted_mail_and_follow_to_the_next_run(tmp_path, sources):
    with runs_in(tmp_path, sources) as runs:
        nodes = runs.followed({"first": CURRENT, "0.10.0": "0.10.0"}, maker="0.10.0")
    assert Manifest.load(tmp_path / "host/run.toml").protocol == 11
    assert [len({event["run"] for event in node.all("start")}) for node in nodes] == [2, 2]
    assert [contributors(node) for node in nodes] == [{each.peer for each in nodes}] * 2
    assert runs.outputs["verify"][0]["ok"]
    assert lost_fields("followed", runs.outputs, "0.10.0") == []


@pytest.mark.long
def test_the_commands_without_a_run_keep_their_json_fields(tmp_path):
    with runs_in(tmp_path, {}) as runs:
        runs.tools()
    assert lost_fields("tools", runs.outputs) == []
