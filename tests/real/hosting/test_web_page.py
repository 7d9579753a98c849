"""Watches a run of real processes through the web page, the API and TensorBoard."""

import json
import os
import signal
import socket
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from atoll.protocol.wire.identity import load_or_create_identity

from ...support.browser import CHROMIUM, chromium, fetch, open_page
from ...unit.bootstrap.monitor.runs import tensorboard_scalars
from ..harness import LEAVE, LOOPBACK, Process, lies_at, place, small_manifest, text_folder

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")

ROUNDS = 8
NAMES = ["<img src=x onerror=alert(1)>", "جزيرة المرجان"]


@pytest.mark.long
def test_a_run_with_an_access_list_is_watched_from_start_to_finish(tmp_path: Path) -> None:
    """The bootstrap peer is not on the list, and is polled by nobody, but may poll the others."""
    with place(tmp_path) as here:
        ids = []
        for name in ("a", "b", "observer"):
            (tmp_path / name).mkdir()
            ids.append(load_or_create_identity(tmp_path / name / "identity.key").peer_id)
        manifest = small_manifest(
            text_folder(tmp_path / "text"),
            budget={"rounds": ROUNDS},
            round={"quorum": 2, "inner_steps": 200},
            access={"admit": "list", "peers": ids},
        )
        (tmp_path / "run.toml").write_text(manifest.to_toml())

        def start(name, *arguments):
            return Process(here, name, [*arguments, "--state", str(tmp_path / name), "--listen", LOOPBACK])

        def start_bootstrap():
            process = start("bootstrap", "bootstrap", "-m", str(tmp_path / "run.toml"), "--http", "0", "--json")
            return process, json.loads(process.wait("the address", lambda: process.out.read_text().strip()))

        bootstrap, told = start_bootstrap()
        url, common = told["url"], [told["address"], "--device", "cpu", "--threads", "1", *lies_at(manifest)]
        assert urlsplit(url).hostname == "127.0.0.1"

        def run():
            return json.loads(fetch(url + "api/run", told["link"]))

        observer = start("observer", "observe", *common, "--tensorboard", str(tmp_path / "board"))
        first = start("a", "node", *common, "--name", NAMES[0], "--http", "127.0.0.1:0")
        bootstrap.wait("one node on the page", lambda: run()["nodes"] == 1)
        assert "needs 2 training nodes: 1 is ready" in run()["next_round"]
        bootstrap.wait("its needs on the page", lambda: "of RAM" in (run()["about"]["hardware"] or ""))
        own_url = first.wait_for("web")["url"]
        first.wait("its own page", lambda: NAMES[0] in fetch(own_url + "api/run"))

        # The monitor process is restarted after a crash. While the node's is frozen, rounds go on.
        def monitor_of(process):
            return next(pid for pid, command in process.below().items() if "monitor.process" in command)

        os.kill(monitor_of(bootstrap), signal.SIGKILL)
        bootstrap.wait_for("warning", source="monitor")
        frozen = monitor_of(first)
        os.kill(frozen, signal.SIGSTOP)
        with socket.create_connection(("127.0.0.1", urlsplit(url).port)) as slow_viewer:
            slow_viewer.sendall(b"GET /api/run HTTP/1.1\r\n")
            second = start("b", "node", *common, "--name", NAMES[1])
            first.wait_for("commit", outer_step=2)
            os.kill(frozen, signal.SIGCONT)
            assert [process.ended(180) for process in (first, second, observer)] == [0, 0, 0]
        bootstrap.wait("the end on the page", lambda: run()["state"] == "finished", 30)

        final, last = run(), first.all("commit")[-1]
        assert (final["outer_step"], final["tokens"], final["join"]) == (ROUNDS, last["tokens"], None)
        assert {row["name"] for row in final["leaderboard"]} == set(NAMES)
        assert sum(row["tokens"] for row in final["leaderboard"]) == last["tokens"]
        assert final["leaderboard_complete"]
        credited = first.all("progress")[-1]["credited"]
        assert 0 < credited <= next(row["tokens"] for row in final["leaderboard"] if row["name"] == NAMES[0])
        assert {peer["device"] for peer in final["peers"] if peer["name"] in NAMES} == {"CPU"}
        scored = {event["outer_step"]: event["val_loss"] for event in observer.all("evaluation")}
        assert final["validation_loss"] == pytest.approx(scored[ROUNDS], rel=1e-4)
        assert final["train_loss"] < scored[0]
        assert "127.0.0.1" not in fetch(url + "api/run", told["link"]) + fetch(url + "metrics", told["link"])
        written = tensorboard_scalars(tmp_path / "board")
        assert dict(written["loss/validation"]) == pytest.approx(scored)
        assert written["loss/train"][-1][0] == ROUNDS

        curve = fetch(url + "api/curve", told["link"])
        bootstrap.signal(signal.SIGTERM)
        assert bootstrap.ended(LEAVE) == 0
        bootstrap, told = start_bootstrap()
        url = told["url"]
        assert (run()["leaderboard"], fetch(url + "api/curve", told["link"])) == (final["leaderboard"], curve)

        if CHROMIUM is None:
            pytest.skip("the API passed, but checking the page needs chromium on the PATH")
        with chromium() as browser:
            page, problems = open_page(browser, told["link"])
            page.wait_for_selector("#chart polyline.validation")
            assert set(page.locator("#leaderboard bdi").all_text_contents()) == set(NAMES)
            assert page.inner_text("#steps").startswith("100 % done, ")
            assert page.inner_text("#join-title") == "About this run", "nobody is invited to a finished run"
            assert not page.is_visible("#join")
            assert problems == []
