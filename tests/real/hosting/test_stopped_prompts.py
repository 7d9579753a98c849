"""A server whose run was stopped still shows the answers to new prompts."""

import json
import signal
import sys

import pytest

from tests.support.browser import fetch
from tests.support.hosting import free_port
from tests.support.tiny_chat import FACTS, write_chat_model, write_conversations

from ..harness import LEAVE, Process, place
from .owner_commands import atoll

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]


@pytest.mark.timeout(600)
def test_new_prompts_are_answered_after_a_stop(tmp_path):
    def steer(command, *more):
        done = atoll(here, "run", command, served["address"], "--key", served["key"], *more)
        assert done.returncode == 0, done.stderr

    def api(route):
        return json.loads(fetch(f"{served['url']}api/{route}", served["link"]))

    model, data = write_chat_model(tmp_path / "model"), write_conversations(tmp_path / "corpus")
    prompts = tmp_path / "prompts.txt"
    prompts.write_text("\n".join(FACTS))
    words = ["host", "--model", str(model), "--data", str(data), "--json", "--gpu", "cpu", "--nodes", "2"]
    words += ["--observer", "--no-audit", "--state", str(tmp_path / "host")]
    words += ["--public-name", "127.0.0.1", "--listen", f"127.0.0.1:{free_port()}", "--http", "127.0.0.1:0"]
    with place(tmp_path) as here:
        host = Process(here, "host", words)
        served = json.loads(host.wait("its address", host.out.read_text, 300))
        host.wait("the first loss", lambda: api("curve")["validation"], 180)
        steer("stop", "--yes")
        events = host.state / "observer" / "events.jsonl"
        host.wait("the observer's end", lambda: '"exit"' in events.read_text())

        steer("prompts", str(prompts))
        answers = host.wait("the answers", lambda: api("run").get("answers"), 120)
        assert len(answers["rows"]) == len(FACTS)
        host.signal(signal.SIGTERM)
        assert host.ended(LEAVE) == 0
