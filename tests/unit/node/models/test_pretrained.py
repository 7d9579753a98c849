"""A run that ``atoll.create_run`` has made from a transformers or peft model exports what that model computes."""

import json
import sys

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file

import atoll
from atoll.__main__ import run
from atoll.node.api.model_check import check_base
from atoll.node.api.tensors import ModuleTensors
from atoll.node.models import export as checkpoints
from atoll.node.models import files
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from tests.support import tiny_models

from .model_hub import COMMIT, NAME, hub, move_to  # noqa: F401

pytestmark = pytest.mark.slow

TOKENS = torch.arange(1, 25).reshape(2, 12) * 7 % 250
ADAPTERS = {
    "lora": lambda: peft.LoraConfig(task_type="CAUSAL_LM", r=2, target_modules="all-linear"),
    "dora": lambda: peft.LoraConfig(r=2, target_modules=["q_proj"], use_dora=True, modules_to_save=["norm"]),
    "pissa": lambda: peft.LoraConfig(task_type="CAUSAL_LM", r=2, init_lora_weights="pissa"),
    "embedding": lambda: peft.LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["embed_tokens"]),
    "ia3": lambda: peft.IA3Config(task_type="CAUSAL_LM"),
}


class Run:
    """Creates a run, changes the model as training would, and exports a checkpoint of the result."""

    def __init__(self, folder, capsys):
        self.folder, self.out, self.capsys = folder, folder / "out", capsys

    def create(self, model, **options):
        manifest = atoll.create_run(model, self.folder / "run.toml", key=self.folder / "key", **options)
        self.config = read_model_table(manifest.model)
        torch.manual_seed(0)
        with torch.no_grad():
            for parameter in model.parameters():
                parameter += 0.05 * torch.randn_like(parameter) * parameter.requires_grad
            self.expected = model.eval()(input_ids=TOKENS).logits
        spec, state = spec_of(self.config), model.state_dict()
        self.params = spec.flatten({tensor.name: state[tensor.name].float().numpy() for tensor in spec.tensors})
        self.save()

    def save(self):
        metadata = checkpoints.Metadata("ab" * 32, "reef", self.config.to_table(), 1, 1, 0, "cd" * 32)
        self.path = checkpoints.save(self.folder / "checkpoints", self.params, metadata)

    def export(self, *options):
        self.capsys.readouterr()
        code = run(["export", str(self.path), "-o", str(self.out), "--force", "--json", *map(str, options)])
        printed, self.messages = self.capsys.readouterr()
        return json.loads(printed) if code == 0 else None

    def check(self, *options):
        record = self.export(*options)
        assert record is not None, self.messages
        assert "warning" not in self.messages
        model = getattr(sys.modules[record["format"]], record["loader"]).from_pretrained(self.out)
        torch.testing.assert_close(model.eval()(input_ids=TOKENS).logits, self.expected, atol=2e-5, rtol=1e-4)
        return record

    def change_settings(self, name, **values):
        """Pin other settings, as an organiser with another tool could."""
        pin = self.config.pins()["pretrained"]
        paths = {file.name: files.stored(file.sha256) for file in files.listing(pin)}
        (self.folder / name).write_text(json.dumps(json.loads(paths[name].read_text()) | values))
        self.config = self.config.model_copy(
            update={"pretrained_hash": files.add_part(paths | {name: self.folder / name})}
        )
        self.save()


@pytest.fixture
def made(tmp_path, capsys):
    return Run(tmp_path, capsys)


def load(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("family", ["llama", "gpt2", "gpt_neox", "qwen3_moe"])
def test_a_transformers_model_loads_with_its_tokenizer_and_as_a_state_dict(made, tmp_path, family):
    folder = tiny_models.write_model(tmp_path / "model", family, tied=family != "gpt_neox")
    model, tokenizer = load(folder), transformers.AutoTokenizer.from_pretrained(folder)
    model.generation_config.max_new_tokens = 7
    made.create(model, tokenizer=tokenizer)
    assert made.check()["loader"] == type(model).__name__
    assert load(made.out).generation_config.max_new_tokens == 7
    assert "| Samples |" in (made.out / "README.md").read_text()
    assert transformers.AutoTokenizer.from_pretrained(made.out)("the reef") == tokenizer("the reef")
    model.load_state_dict(load_file(made.out / "model.safetensors"))
    files = [path for path in (tmp_path / "run.files").rglob("*") if path.is_file()]
    assert not any(str(folder).encode() in path.read_bytes() for path in files)


def test_frozen_layers_that_the_run_does_not_share_come_from_the_base(made, llama):
    model = load(llama)
    model.model.layers[0].requires_grad_(False)
    made.create(model, share_frozen=False)
    assert (made.export()["format"], "--base" in made.messages) == ("safetensors", True)
    assert not (made.out / "config.json").exists()
    made.check("--base", llama)


@pytest.mark.long_after(1)
@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
@pytest.mark.parametrize("kind", ADAPTERS)
@pytest.mark.parametrize("is_shared", [True, False])
def test_an_adapter_equals_that_of_peft_and_can_be_merged(made, llama, tmp_path, kind, is_shared):
    model = peft.get_peft_model(load(llama), ADAPTERS[kind]())
    made.create(model, share_frozen=is_shared)
    options = () if is_shared else ("--base", llama)
    assert made.check(*options)["format"] == "peft"
    ours, theirs = (
        load_file(made.out / "adapter_model.safetensors"),
        peft.get_peft_model_state_dict(model, save_embedding_layers=False),
    )
    torch.testing.assert_close(ours, theirs, atol=0, rtol=0)
    assert made.check("--merge", *options)["format"] == "transformers"


def test_a_prompt_is_exported_but_not_merged(made, llama):
    made.create(peft.get_peft_model(load(llama), peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3)))
    made.check()
    assert (made.export("--merge"), "cannot merge" in made.messages) == (None, True)


def test_a_new_head_is_merged_into_a_base_from_the_hub(made, hub, move_to):  # noqa: F811
    files.download_files(NAME, COMMIT, dict.fromkeys(("config.json", "model.safetensors"), 1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        base = transformers.AutoModelForSequenceClassification.from_pretrained(
            NAME, revision=COMMIT, num_labels=3, pad_token_id=0
        )
    made.create(peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", r=2), "tides"), share_frozen=False)
    move_to("volunteer")
    assert made.export()["base_model"] == NAME
    settings = peft.PeftConfig.from_pretrained(made.out)
    assert (settings.base_model_name_or_path, settings.revision) == (NAME, COMMIT)
    assert made.check("--merge")["loader"] == "LlamaForSequenceClassification"
    assert hub.requested == {"config.json", "model.safetensors"}


def test_another_base_is_refused(made, llama, tmp_path):
    made.create(peft.get_peft_model(load(llama), ADAPTERS["lora"]()), share_frozen=False)
    assert (made.export("--merge"), "--base" in made.messages) == (None, True)
    other = load(llama)
    other.model.norm.weight.data *= 2
    other.save_pretrained(tmp_path / "other")
    assert (made.export("--merge", "--base", tmp_path / "other"), "other weights" in made.messages) == (None, True)


def test_a_model_that_differs_from_its_configuration_exports_its_state_dict_with_a_warning(made, llama):
    model = load(llama)
    model.lm_head = torch.nn.Linear(64, 5)
    made.create(model)
    assert (made.export()["format"], "lm_head.weight does not fit" in made.messages) == ("safetensors", True)
    model.load_state_dict(load_file(made.out / "model.safetensors"))


def test_pinned_settings_name_no_code_that_the_export_or_its_user_would_run(made, llama, tmp_path, monkeypatch):
    (tmp_path / "planted.py").write_text("raise SystemExit('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    made.create(peft.get_peft_model(load(llama), ADAPTERS["dora"]()))
    made.change_settings("config.json", auto_map={"AutoModel": "planted.Model"}, _attn_implementation="planted/kernel")
    made.change_settings(
        "adapter_config.json",
        megatron_config={"a": 1},
        megatron_core="planted",
        auto_mapping={"parent_library": "planted", "base_model_class": "Model"},
        base_model_name_or_path="planted/model",
    )
    for options in ((), ("--merge",)):
        made.check(*options)
        assert not any("planted" in path.read_text() for path in made.out.rglob("*.json"))
    made.change_settings("origin.json", architecture="pipeline")
    assert (made.export("--merge"), "not part of transformers" in made.messages) == (None, True)


def test_an_adapter_cannot_make_the_export_load_another_model(made, llama, monkeypatch):
    loaded = []
    monkeypatch.setattr(transformers.AutoModel, "from_pretrained", lambda name, **options: loaded.append(name))
    made.create(peft.get_peft_model(load(llama), ADAPTERS["lora"]()))
    made.change_settings("adapter_config.json", peft_type="SHADOW", shadow_model=str(llama))
    assert (made.export()["format"], "loads a further model" in made.messages) == ("safetensors", True)
    assert loaded == []


def test_a_peer_whose_new_head_starts_from_other_random_values_has_the_same_base(made, llama):
    def classifier():
        base = transformers.AutoModelForSequenceClassification.from_pretrained(llama, pad_token_id=0)
        return peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", r=2))

    made.create(classifier(), share_frozen=False)
    inventory = spec_of(made.config).inventory
    assert inventory.fingerprints
    check_base(ModuleTensors(classifier()), inventory)


def test_a_configuration_that_cannot_be_saved_does_not_prevent_the_run(made, llama):
    model = load(llama)
    model.config.schedule = object()
    with pytest.warns(RuntimeWarning, match="only the state dict") as caught:
        made.create(model)
    assert caught[0].filename == __file__
    assert made.export()["format"] == "safetensors"
