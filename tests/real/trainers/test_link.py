"""The test of the link between devices, with real ranks on the CPU, and a node that follows its arrangement."""

import asyncio
import os

import pytest

from atoll.node.islands.ranks import link

from ..harness import START, Swarm, place, small_manifest, text_folder

pytestmark = pytest.mark.long
BROKEN_COPIES = """
import os, time, torch.distributed
plain = torch.distributed.all_gather_single

def broken(gathered, mine):
    return {effect} if {always} or "NCCL_P2P_DISABLE" not in os.environ else plain(gathered, mine)

torch.distributed.all_gather_single = broken
"""
ARRANGED = """
import sys
if "node" in sys.orig_argv:
    from atoll.node.runtime import machine
    from atoll.node.runtime.checks.arrangement import Arrangement
    from atoll.node.islands.ranks.link import RankConnection

    async def offered(*_):
        return {offered}, 1

    async def arrange(*_):
        return Arrangement({chosen}, "chosen for a test", RankConnection(1e9))

    stubs = dict(offered_devices=offered, arrange=arrange, survey_devices=list, cards_of=lambda *_: "ab")
    stubs |= dict(may_choose_cards=lambda _: True)
    assert stubs.keys() <= vars(machine).keys()
    vars(machine).update(stubs)
"""


def at_startup(monkeypatch, folder, code):
    (folder / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    monkeypatch.delenv("NCCL_P2P_DISABLE", raising=False)


def test_a_working_link_has_a_speed():
    found = asyncio.run(link.measure_link(["cpu", "cpu"]))
    assert (found.speed > 0, found.problem) == (True, "")


@pytest.mark.parametrize(
    ("effect", "always", "words"),
    [("time.sleep(1000)", False, "did not end within"), ("gathered.zero_()", True, "wrong values")],
)
def test_a_broken_link_is_tried_again_without_peer_to_peer(tmp_path, monkeypatch, effect, always, words):
    at_startup(monkeypatch, tmp_path, BROKEN_COPIES.format(effect=effect, always=always))
    monkeypatch.setattr(link, "TIMEOUT", 15.0)
    found = asyncio.run(link.measure_link(["cpu", "cpu"]))
    assert words in found.problem
    assert (found.speed == 0) is always


@pytest.mark.parametrize(("offered", "chosen"), [(2, 1), (1, 2)])
def test_a_node_trains_on_the_devices_that_were_arranged(tmp_path, monkeypatch, offered, chosen):
    """The choice comes only when the node has already been set up for the offered devices."""
    manifest = small_manifest(text_folder(tmp_path / "text"), round={"quorum": 1})
    with place(tmp_path) as here:
        swarm = Swarm(here, manifest)
        at_startup(monkeypatch, tmp_path, ARRANGED.format(offered=["cpu"] * offered, chosen=("cpu",) * chosen))
        node = swarm.start("node")
        node.wait_for("commit", START, averaged=True)
        assert node.all("island")[0]["message"] == "chosen for a test"
        assert [trainer.get("ranks", 1) for trainer in node.all("trainer")] == [chosen]
