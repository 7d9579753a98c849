"""No command takes the files of its own first start for a user's."""

import signal

import pytest

from .harness import LOOPBACK, Process, Swarm, lies_at, place, small_manifest, text_folder

pytestmark = [pytest.mark.real, pytest.mark.long]


def test_two_starts_of_every_peer_set_nothing_aside(tmp_path):
    rules = {"helpers": True, "quorum": 1}
    manifest = small_manifest(text_folder(tmp_path / "text"), round=rules, rounds=10_000)
    (tmp_path / "prompts.txt").write_text("Once\n")
    with place(tmp_path) as here:
        swarm = Swarm(here, manifest)

        def start(command, *words):
            common = [swarm.address, "--state", str(tmp_path / command), "--listen", LOOPBACK]
            return Process(here, command, [command, *common, *words])

        for is_second in (False, True):
            if is_second:
                swarm.start_bootstrap()
            node = swarm.start("node")
            observer = start("observe", *lies_at(manifest), "--every", "1", "--prompts", str(tmp_path / "prompts.txt"))
            helper = start("helper")
            helper.wait_for("start")
            node.wait_for("commit")
            observer.wait_for("evaluation")
            for process in (helper, observer, node, swarm.bootstrap):
                process.signal(signal.SIGTERM)
                assert process.ended(60) == 0, process.story()
    assert (tmp_path / "observe" / "epoch.json").exists()
    assert not list(tmp_path.rglob("*kept-*"))
