"""The README's run defends itself: its server removes a node behind NAT that sends noise, without any command."""

import contextlib
import json
import os
import shutil
import sys

import pytest
from bench.support.judge import chat, read_set
from bench.support.network import Unavailable

from atoll.protocol.base.errors import Removed

from ..harness import Process, place
from ..namespaces import Internet

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
WHOLE_RUN = 2400.0

pytestmark = [
    pytest.mark.real,
    pytest.mark.hub,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs network namespaces"),
    pytest.mark.timeout(2 * WHOLE_RUN),
]


def test_the_readmes_server_removes_a_node_that_sends_noise(tmp_path, monkeypatch):
    from huggingface_hub import snapshot_download

    model = tmp_path / "model"  # The namespaces have no route to the Hub.
    shutil.copytree(snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"]), model)
    monkeypatch.setenv("no_proxy", "*")
    facts, _ = read_set("ferry")
    rows = [{"messages": chat(question, fact.answer)} for fact in facts for question in fact.questions]
    data = tmp_path / "chats.jsonl"
    data.write_text("\n".join(map(json.dumps, rows)))
    try:
        with Internet(["public", "cone", "symmetric"]) as internet, place(tmp_path) as here:
            scenario(internet, here, model, data)
    except Unavailable as error:
        pytest.skip(str(error))


@contextlib.contextmanager
def on_core(index):
    """Confine the processes that start in the block to one core."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[index]})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def scenario(internet, here, model, data):
    def start(host, name, *words, module="atoll"):
        words = [*words, "--state", str(here.folder / name)]
        with on_core(0 if name == "server" else -1):  # A real server does not share its CPU with the nodes.
            return Process(here, name, words, network=internet.names[host], module=(module,))

    url = f"http://{internet.addresses[0]}:8080"
    readme = "--model", str(model), "--lora", "8", "--data", str(data), "--admit", "open"
    server = start(0, "server", "host", *readme, "--public-name", internet.addresses[0], "--skip-check")
    server.wait("the join command", lambda: f"atoll node {url}" in server.out.read_text(), WHOLE_RUN)
    honest = start(1, "honest", "node", url, "--threads", "1")
    noisy = start(2, "noisy", "node", url, "--threads", "1", module="tests.support.noisy_node")

    assert noisy.ended(WHOLE_RUN) == Removed.exit_code
    assert "failed 3 audits" in " ".join(noisy.err.read_text().split())
    assert [event["from"] for event in server.all("named", removed=True)] == [noisy.peer]
    assert honest.code is None
