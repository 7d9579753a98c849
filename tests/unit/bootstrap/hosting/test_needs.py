"""The server, the README and the node state one figure for a node's RAM."""

from dataclasses import replace
from pathlib import Path

import pytest

from atoll.bootstrap.hosting import needs
from atoll.node.islands.device_survey import Survey
from atoll.node.models.config import HFModelConfig
from atoll.node.runtime.checks.resources import assess_run
from atoll.node.runtime.options import NodeOptions, Offload
from atoll.node.sizing.shape import ModelShape
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.manifest import Manifest
from tests.support.manifests import new_manifest

SMOL_LM = {
    "hidden_size": 576, "num_hidden_layers": 30, "intermediate_size": 1536, "num_attention_heads": 9,
    "num_key_value_heads": 3, "vocab_size": 49152, "rms_norm_eps": 1e-5,
}  # fmt: skip
MEASURED = 2.86e9, 2.96e9
"""The peaks of the two nodes in ``python -m bench.finetune memory``."""


def stated_by_node(manifest, folder):
    return assess_run(manifest, NodeOptions("", device="cpu", offload=Offload.none), folder, Survey()).memory.total


@pytest.fixture
def readme_run(monkeypatch):
    """Return a manifest with what the README's run has of the settings that the RAM depends on."""
    shape = replace(ModelShape.from_hf_config(SMOL_LM, 1024).with_lora(8), trained=2_442_240)
    monkeypatch.setattr(ModelShape, "_of_model", lambda manifest: shape)
    monkeypatch.setattr(HFModelConfig, "pins", lambda config: {"weights": None})
    monkeypatch.setattr("atoll.node.runtime.checks.resources._missing_model_bytes", lambda *_: 0)
    monkeypatch.setattr(needs, "cost_of", lambda manifest: type("Cost", (), {"disk": 0}))
    tables = new_manifest("chats", optimizer="adamw", batch=2).model_dump(exclude={"signature"})
    tables["model"] = {"source": "hf", "name": "a/b", "context": 1024, "lora_rank": 8, "weights_hash": "00" * 32}
    tables["data"] = {"source": "private", "packing": "single", "fill": 0.0585, "rehearsal": 0.1}
    return Manifest.from_dict(tables)


def test_all_three_state_about_what_the_nodes_of_the_readme_take(readme_run, tmp_path):
    stated = stated_by_node(readme_run, tmp_path)
    assert all(stated == pytest.approx(peak, rel=0.15) for peak in MEASURED)
    assert f"({human_bytes(stated)} without a GPU)" in needs.node_hardware(readme_run)
    assert f"nodes needs about {human_bytes(stated)} of RAM" in (Path(__file__).parents[4] / "README.md").read_text()


def test_full_sequences_need_more_than_short_chats(readme_run, tmp_path):
    full = readme_run.replace(data={"fill": 1.0})
    assert stated_by_node(full, tmp_path) > 1.25 * stated_by_node(readme_run, tmp_path)


@pytest.mark.parametrize(("free", "status"), [(3.2e9, "warning"), (4e9, "ok")])
def test_a_node_warns_if_one_long_example_would_not_fit(readme_run, tmp_path, monkeypatch, free, status):
    monkeypatch.setattr("atoll.node.runtime.checks.resources.available_memory", lambda: free)
    findings = assess_run(readme_run, NodeOptions("", device="cpu"), tmp_path, Survey()).findings
    memory = next(finding for finding in findings if finding.check == "memory")
    assert (memory.status, "fills the context" in memory.message) == (status, status == "warning")


def test_the_server_and_the_node_agree_on_a_small_model_with_a_large_batch(tmp_path):
    manifest = new_manifest("small", batch=32)
    assert f"About {human_bytes(stated_by_node(manifest, tmp_path))} of RAM" in needs.node_hardware(manifest)
