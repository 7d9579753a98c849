"""A short run of real nodes tunes itself, survives a restart of its server, and ends on time."""

import json
import signal
import sys
import time

import pytest

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.node.models.config import InnerConfig
from atoll.node.training.schedule import rate
from tests.support.browser import fetch
from tests.support.hosting import corpus, free_port
from tests.support.receiver import receiver

from ..harness import LEAVE, MODEL, START, Process, place
from .owner_commands import atoll
from .paced_steps import pace_steps

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

SECONDS = 240


@pytest.mark.timeout(900)
def test_a_short_run_tunes_itself_survives_a_restart_and_ends_on_time(tmp_path, monkeypatch):
    def start_server(name):
        server = Process(here, name, words)
        return server, json.loads(server.wait("its address", server.out.read_text))

    def changes_told():
        return [message for message in hook.messages if message["title"].endswith("has tuned the run")]

    folder = HostFolder(tmp_path / "server")
    pace = pace_steps(tmp_path, monkeypatch, 0.12)  # That is half of the planned speed.
    with receiver() as hook, place(tmp_path) as here:
        words = ["host", "--preset", "demo", "--gpu", "cpu", "--nodes", "2", "--batch", "4", "--tokenizer", "bytes"]
        words += [f"--set=model.{name}={value}" for name, value in MODEL.items()]
        words += ["--step-time", "60ms", "--days", f"{SECONDS}s", "--inner-steps", "20", "--admit", "ticket"]
        words += ["--data", corpus(tmp_path / "text"), "--notify", hook.url, "--no-observer", "--json"]
        words += ["--public-name", "127.0.0.1", "--listen", f"127.0.0.1:{free_port()}", "--http", "0"]
        words += ["--state", str(folder.path)]
        host, served = start_server("host")
        assert served["tunes_itself"]
        key = (folder.path / "owner.key").rename(tmp_path / "owner.key")
        issued = atoll(here, "ticket", "issue", served["address"], "--key", str(key), "--uses", "2", "--json")
        entry = json.loads(issued.stdout)["invitation"]
        joining = ["node", entry, "--device", "cpu", "--threads", "1", "--state"]
        nodes = [Process(here, name, [*joining, str(tmp_path / name)]) for name in "ab"]

        host.wait("the first change", changes_told, SECONDS)
        host.wait("its line", lambda: "Change 1: tuned" in host.err.read_text())
        host.signal(signal.SIGTERM)
        assert host.ended(LEAVE) == 0
        restarted_at = time.time()
        pace.write_text("0.08")  # The run would now end too early.
        host, served = start_server("restarted")
        assert (served["tunes_itself"], served["key"]) == (True, None)

        assert [node.ended(SECONDS + START) for node in nodes] == [0, 0]
        settings = folder.load()
        ended_at = nodes[0].last("commit")["t"]
        history = json.loads(atoll(here, "run", "history", entry, "--json").stdout)["phases"]
        print([(round(phase["time"] - settings.since), phase["reason"]) for phase in history[1:]])
        print(f"restart at {restarted_at - settings.since:.0f} s, end at {ended_at - settings.since:.1f} s")
        # A run aims to end early, and its budget counts whole rounds, which are longer on a busy machine.
        last_round = ended_at - nodes[0].all("commit")[-2]["t"]
        assert -0.05 * SECONDS - last_round <= ended_at - settings.until <= 0.05 * SECONDS
        assert nodes[0].last("digest")["digest"] == nodes[1].last("digest")["digest"]

        assert all(phase["delegated"] and phase["signer"] == served["peer"] for phase in history[1:])
        assert history[-1]["time"] > restarted_at
        assert not any("round.inner_steps" in phase["changes"] for phase in history)
        host.wait("a message for each change", lambda: len(changes_told()) >= len(history) - 1)
        assert len(changes_told()) == len(history) - 1
        page = json.loads(fetch(f"{served['url']}api/run", served.get("link", "")))
        assert [phase["tuned"] for phase in page["phases"]] == [True] * (len(history) - 1)
        host.signal(signal.SIGTERM)
        assert host.ended(LEAVE) == 0

        last = folder.newest_phase()
        inner = InnerConfig.from_table(last.manifest.inner)
        assert rate(inner, last.outer_step / last.manifest.regular_steps) > rate(inner, 1.0) == inner.final_lr
        verified = atoll(here, "verify", str(folder.path))
        assert verified.returncode == 0, verified.stdout + verified.stderr
