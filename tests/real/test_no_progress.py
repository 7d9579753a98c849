"""Real nodes that make no progress say why."""

import json
import shutil
import socket
import sys

import pytest

from atoll.node.reporting.event_lines import describe
from atoll.node.reporting.health import check_health
from tests.support.manifests import new_manifest

from .harness import (
    LEAVE,
    MODEL,
    OWNER,
    START,
    STEPS,
    Process,
    Swarm,
    place,
    silence,
    small_manifest,
    text_folder,
)

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")]


def diverging(folder, rounds, steps, **inner):
    return new_manifest(
        "diverging",
        data=text_folder(folder / "text"),
        model=MODEL,
        inner={"batch": 2, "lr": 10.0, **inner},
        round={"inner_steps": steps, "silence": silence(), "quorum": 1},
        budget={"rounds": rounds},
        outer={"lr": 10.0},
    ).sign(OWNER)


@pytest.mark.long
def test_a_run_that_ends_with_a_loss_worse_than_chance_exits_with_3(tmp_path):
    with place(tmp_path) as here:
        node = Swarm(here, diverging(tmp_path, 8, 10, adamw_lr=1.0, final_lr=1.0, weight_decay=0.01)).start("a")
        assert node.ended(START + LEAVE) == 3
        assert node.last("diverged")["kind"] == "loss"
        assert "lower learning rates" in node.last("exit")["reason"]


@pytest.mark.long
def test_gradients_that_are_not_finite_fail_the_health_check_and_show_in_the_status(tmp_path, monkeypatch):
    with place(tmp_path) as here:
        swarm = Swarm(here, diverging(tmp_path, 1000, STEPS, warmup=0.0, weight_decay=1.0))
        node = swarm.start("جزيرة")
        node.wait_for("diverged", kind="not_finite")
        assert check_health(node.state, 300, as_json=True) == 1
        assert node.next("progress")["loss"] is None
        for name, value in {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}.items():
            monkeypatch.setenv(name, value)
        text, data = (Process(here, f"s{len(more)}", ["status", swarm.address, *more]) for more in ([], ["--json"]))
        assert (text.ended(START), data.ended(START)) == (0, 0)
        assert "training has diverged on 1 of the 1 node" in text.out.read_text()
        assert json.loads(data.out.read_text())["diverged"] is True


@pytest.mark.long
def test_an_unreachable_address_is_reported_and_a_copied_identity_is_refused(tmp_path):
    with place(tmp_path) as here, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        wrong = f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}"
        swarm = Swarm(here, small_manifest(text_folder(tmp_path / "text"), round={"quorum": 2}))
        first, second = swarm.start("a", "--announce", wrong), swarm.start("b", "--announce", wrong)
        event = first.wait_for("unreachable")
        assert (event["from"], event["name"]) == (second.peer, "b")
        assert [(report["address"], report["cause"]) for report in event["addresses"]] == [(wrong, "refused")]
        assert "announces the port" in describe(event)

        (tmp_path / "copy").mkdir()
        shutil.copy(first.state / "identity.key", tmp_path / "copy")
        copy = swarm.start("copy")
        assert copy.ended(START + LEAVE) == 6
        assert "has this node's identity" in copy.last("exit")["reason"]
        assert first.code is None
        status = Process(here, "status", ["status", swarm.address, "--json"])
        assert status.ended(START) == 0
        assert "leaving" not in [peer["state"] for peer in json.loads(status.out.read_text())["peers"]]
