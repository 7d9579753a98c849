"""Cutting models into stages, and the manifests of such runs."""

import itertools
import random

import numpy as np
import pytest
import torch
import transformers

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import ModelConfig, read_model_table, to_toml
from atoll.node.models.cuts import balanced_cuts, block_ranges
from atoll.node.models.export import Metadata, save
from atoll.node.models.staged import FAMILIES
from atoll.organiser.drafts.manifest_defaults import complete
from atoll.organiser.drafts.manifest_draft import draft_text
from atoll.organiser.drafts.manifest_verify import verify
from atoll.organiser.drafts.model_choice import ModelChoice
from atoll.organiser.drafts.stage_drafts import untying_notice
from atoll.protocol.base.errors import ConfigError, ManifestError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import read_toml
from atoll.protocol.rules.position import START
from tests.support.manifests import new_manifest

from ....support.tiny_models import write_corpus, write_model

SMALL = {"architecture": "qwen3", "width": 32, "layers": 4, "heads": 2, "ffn": 64, "context": 16}


@pytest.fixture
def data(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    return write_corpus(tmp_path / "text")


def test_no_other_cut_has_a_cheaper_costliest_stage():
    chance = random.Random(0)
    for _ in range(200):
        blocks = [chance.randint(1, 9) for _ in range(chance.randint(1, 7))]
        stages, before, after = chance.randint(1, len(blocks)), chance.randint(0, 30), chance.randint(0, 30)

        def worst(cuts, blocks=blocks, before=before, after=after):
            costs = [sum(blocks[number] for number in span) for span in block_ranges(cuts, len(blocks))]
            costs[0] += before
            costs[-1] += after
            return max(costs)

        cuts = balanced_cuts(blocks, stages, before=before, after=after)
        assert len(cuts) == stages - 1
        assert worst(cuts) == min(map(worst, itertools.combinations(range(1, len(blocks)), stages - 1)))


def test_the_stages_of_the_built_in_model_start_from_its_weights():
    whole, cut = (spec_of(ModelConfig.from_table(SMALL | more)) for more in ({}, {"cuts": "1,3"}))
    assert cut.tensors == whole.tensors
    assert b"".join(cut.stage(index).initial().tobytes() for index in range(3)) == whole.initial().tobytes()


@pytest.mark.parametrize("settings", [{}, {"fragments": 2, "average": "radial"}, {"codec": "lowrank"}])
def test_a_draft_with_stages_completes_to_a_manifest(data, settings):
    manifest = new_manifest(data=data, model=SMALL, stages={"count": 3}, **settings)
    assert Manifest.from_dict(complete(read_toml(draft_text(manifest)))) == Manifest.from_toml(to_toml(manifest))
    verify(manifest)
    assert len({manifest.run_id, *(stage.run_id for stage in manifest.stage_manifests)}) == 4
    for stage in manifest.stage_manifests:
        spec = spec_of(read_model_table(stage.model))
        assert stage.state.parameters == spec.parameters
        assert stage.state.layers in ((), spec.layer_sizes)
        assert stage.state.embeddings == (spec.embedding_numbers if "average" in settings else ())
        assert stage.state.columns == (spec.columns if "codec" in settings else ())


def test_one_stage_is_a_run_without_stages(data):
    plain = new_manifest(data=data, model=SMALL)
    assert new_manifest(data=data, model=SMALL, stages={"count": 1}) == plain
    assert "stages" not in plain.model_dump()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"stages": {"count": 5}}, "5 stages need at least 5 layers, but the model has 4"),
        ({"stages": {"count": "many"}}, "stages.count: expected a whole number"),
        ({"stages": {"activations": "float32"}}, "count = 1 is a run without stages"),
        ({"stages": {"count": 2}, "by": "time", "every": 5}, "cannot be combined with stages"),
        ({"stages": {"count": 2}, "model": SMALL | {"cuts": "1,2"}}, "model.cuts makes 3 stages"),
        ({"model": SMALL | {"cuts": "3,2"}}, "expected increasing layer numbers from 1 to 3"),
        ({"model": SMALL | {"cuts": "2", "stage": 1}}, "each node chooses its stage"),
        ({"model": SMALL | {"bottleneck": 8}}, "applies between stages"),
        ({"model": SMALL | {"cuts": "2", "bottleneck": 32}}, "must be less than width"),
    ],
)
def test_impossible_stages_are_refused_with_the_cause(data, settings, message):
    with pytest.raises(ManifestError, match=message):
        new_manifest(**{"data": data, "model": SMALL} | settings)


def test_edited_cuts_and_digests_are_noticed(data):
    manifest = new_manifest(data=data, model=SMALL, stages={"count": 2})
    with pytest.raises(ManifestError, match="not the sizes of the stages"):
        verify(manifest.replace(model={"cuts": "1"}))
    with pytest.raises(ManifestError, match="not the digests of the stages"):
        verify(manifest.replace(model={"seed": 1}))


def test_a_tied_built_in_model_is_untied_with_a_notice(data):
    manifest = new_manifest(data=data, model=SMALL | {"tied": True}, stages={"count": 2})
    assert manifest.model["tied"] is False
    assert "no longer tied" in untying_notice({"tied": True}, manifest)[0]
    assert untying_notice({}, manifest) == []


def test_a_model_with_a_bottleneck_is_not_exported(tmp_path):
    spec = spec_of(ModelConfig.from_table(SMALL | {"cuts": "2", "bottleneck": 8}))
    with pytest.raises(ConfigError, match="no class in transformers"):
        spec.export(spec.initial(), tmp_path)


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES[:7])
def test_the_stages_compute_and_export_a_hugging_face_model(tmp_path, data, family):
    is_tied = FAMILIES.index(family) % 2 == 0
    folder = write_model(tmp_path / "model", family, tied=is_tied)
    table = {"source": "hf", "name": str(folder), "context": 16}
    manifest = new_manifest(data=data, model=table, stages={"count": 2})
    assert bool(untying_notice(table, manifest)) == is_tied
    assert "layer_hashes" in manifest.model
    assert_computes_and_exports(manifest, folder, tmp_path / "export")


@pytest.mark.slow
def test_the_stages_compute_and_export_continued_weights(tmp_path, data):
    table = {"source": "hf", "name": str(write_model(tmp_path / "model", "llama", tied=False)), "context": 16}
    earlier = new_manifest(data=data, model=table)
    spec = spec_of(read_model_table(earlier.model))
    weights = spec.initial() * np.float32(1.5)  # Stages that loaded the base model would differ.
    saved = save(tmp_path / "checkpoint", weights, Metadata.at(earlier, START, "0" * 64))
    spec.export(weights, tmp_path / "trained")
    manifest = new_manifest(data=data, model=ModelChoice(init_from=saved, stages=2).table(), stages={"count": 2})
    assert "layer_hashes" not in manifest.model
    assert len(manifest.model["stage_hashes"].split(",")) == 2
    assert_computes_and_exports(manifest, tmp_path / "trained", tmp_path / "export")


def assert_computes_and_exports(manifest, folder, export):
    """Check a run's stages and their export against the logits of the model in ``folder``."""
    spec = spec_of(read_model_table(manifest.model))
    weights, tokens = spec.initial(), torch.arange(16).view(2, 8)
    original = transformers.AutoModelForCausalLM.from_pretrained(folder)
    torch.testing.assert_close(spec.build(torch.from_numpy(weights)).eval()(tokens), original(tokens).logits)
    spec.unflatten(weights)["lm_head.weight"][:] *= np.float32(2)
    spec.export(weights, export)
    exported = transformers.AutoModelForCausalLM.from_pretrained(export)
    torch.testing.assert_close(exported(tokens).logits, 2 * original(tokens).logits)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "more", "message"),
    [
        ("gpt2", {}, "the architecture 'gpt2' cannot be cut"),
        ("llama", {"lora_rank": 2, "lora_targets": "layers.0.mlp.up_proj"}, "gives stage 1 no adapter"),
    ],
)
def test_a_hugging_face_model_that_cannot_be_cut_is_refused(tmp_path, data, family, more, message):
    table = {"source": "hf", "name": str(write_model(tmp_path / "model", family))} | more
    with pytest.raises(ManifestError, match=message):
        new_manifest(data=data, model=table, stages={"count": 2})
