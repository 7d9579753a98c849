"""Hugging Face models with real processes: served weights, and export from every source."""

import json
import shutil
import signal
import sys
from pathlib import Path

import pytest
import torch

from atoll.node.models import export as checkpoints
from atoll.node.models.catalog import spec_of
from atoll.node.models.files import publish
from atoll.organiser.drafts.tables import Tables
from tests.support import tiny_models
from tests.support.manifests import new_manifest

from ...forks.client import cold_starts
from ..harness import LEAVE, OWNER, START, Process, Swarm, disagreements, place, silence

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")]


def assert_same_logits(exported, checkpoint):
    from transformers import AutoModelForCausalLM

    found = checkpoints.load(checkpoint)
    network, tokens = spec_of(found.model).build(torch.from_numpy(found.params)), torch.arange(5, 25)[None]
    network.eval()
    expected = AutoModelForCausalLM.from_pretrained(exported)(tokens).logits
    torch.testing.assert_close(network(tokens), expected, rtol=0, atol=1e-3)


@pytest.mark.early
def test_peers_serve_a_local_model_and_every_source_exports_the_same_weights(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "organiser"))
    model = {"source": "hf", "name": str(tiny_models.write_model(tmp_path / "model", "gpt2")), "context": 16}
    corpus, rules = tiny_models.write_corpus(tmp_path / "text"), {"inner_steps": 10, "silence": silence()}
    manifest = new_manifest("local", data=corpus, model=model, rounds=3, round=rules).sign(OWNER)
    publish(list(Tables.of(manifest.model_dump()).model.pins().values()), tmp_path / "run.files")
    shutil.rmtree(tmp_path / "model")
    with place(tmp_path) as here:
        environment = here.environment

        def on_machine(name):
            here.environment = lambda: environment() | {"ATOLL_CACHE": str(tmp_path / f"cache-{name}")}

        swarm = Swarm(here, manifest)
        on_machine("first")
        with cold_starts():  # A fork would have torch mapped.
            first = swarm.start("first", "--finish", "stay")
        first.wait_for("trainer")
        assert "model.safetensors" in " ".join(event["file"] for event in first.all("download"))
        assert "libtorch" not in Path(f"/proc/{first.pid}/maps").read_text()
        # From now on only the first node has the files.
        shutil.rmtree(tmp_path / "run.files")
        on_machine("second")
        second = swarm.start("second")
        assert second.ended(START) == 0, second.story()
        assert disagreements([first, second]) == []
        first.wait_for("checkpoint", outer_step=3)
        sources = {"address": swarm.address, "state": str(second.state)}
        exports = [
            Process(here, name, ["export", source, "-o", str(tmp_path / f"from-{name}"), "--json"])
            for name, source in sources.items()
        ]
        for export in exports:
            assert export.ended(START) == 0, export.story()
            record = json.loads(export.out.read_text())
            assert (record["commit"], record["digest"]) == first.digests()[first.round]
            assert (record["outer_step"], record["contributors"][first.peer]) == (3, "first")
            assert_same_logits(record["path"], first.state / "checkpoints")
        first.signal(signal.SIGTERM)
        assert first.ended(LEAVE) == 0
