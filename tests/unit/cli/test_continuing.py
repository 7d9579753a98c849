"""What ``--init-from`` keeps of the old run, and the options of ``export`` and ``generate``."""

import json
import shutil

import pytest

from atoll.__main__ import run
from atoll.node.models import export as checkpoints
from atoll.organiser.drafts.model_continued import continued_settings
from atoll.protocol.rules.manifest import Manifest
from tests.support import tiny_models

from .signed_runs import finish, initial, sign

pytestmark = pytest.mark.slow

__all__ = ["sign"]


def training(manifest):
    return [manifest.inner[key] for key in ("optimizer", "batch", "lr")]


@pytest.mark.long_after(1)
@pytest.mark.parametrize("source", ["state/checkpoints", "state/checkpoints/step-00000002.safetensors", "state", "out"])
def test_a_continued_run_keeps_the_optimizer_and_the_batch(sign, source, tmp_path):
    first = sign("--batch", "2", "--lr", "0.011")
    finish(first, tmp_path / "state/checkpoints")
    assert run(["export", "state/checkpoints", "-o", "out"]) == 0
    if source == "state":
        (tmp_path / "state/checkpoints").rename(tmp_path / "state/checkpoint")
        shutil.copy("run.toml", "state/manifest.toml")
    second = sign("--init-from", source, "--tokens", "1M", name="second")  # A longer run would get a lower rate.
    assert training(second) == ["muon", 2, 0.011]
    assert (second.model["context"], second.model["seed"]) == (first.model["context"], first.model["seed"] + 1)


def test_options_replace_what_a_continued_run_keeps(sign, tmp_path, capsys):
    finish(sign("--batch", "2", "--lr", "0.011"), tmp_path / "old")
    assert training(sign("--init-from", "old", "--lr", "0.005", "--batch", "3", name="a")) == ["muon", 3, 0.005]
    other = sign("--init-from", "old", "--optimizer", "adamw", name="b").inner
    assert (other["optimizer"], other["batch"], other["adamw_lr"]) == ("adamw", 2, 3e-4)
    assert sign("--init-from", "old", "--lora", "2", "--rounds", "60", name="c").inner["adamw_lr"] == 2e-4
    assert "inner." not in capsys.readouterr().err


def test_a_continued_run_keeps_the_chat_template(sign, tmp_path):
    manifest = sign()
    metadata = checkpoints.Metadata(manifest.run_id.hex(), "run", dict(manifest.model), 3, 2, 99, "0" * 64)
    provenance = checkpoints.Provenance(data={"chat_template": "{{ messages }}"}, inner=dict(manifest.inner))
    checkpoints.save(tmp_path / "old", initial(manifest), metadata, provenance=provenance)
    assert continued_settings({"model.init_from": "old"}, None)["data.chat_template"] == "{{ messages }}"


def test_a_checkpoint_of_an_earlier_release_takes_the_settings_from_its_manifest_or_warns(sign, tmp_path, capsys):
    first = sign("--batch", "2", "--lr", "0.011")
    metadata = checkpoints.Metadata(first.run_id.hex(), "run", dict(first.model), 3, 2, 99, "0" * 64)
    checkpoints.save(tmp_path / "state/checkpoints", initial(first), metadata)
    sign("--init-from", "state/checkpoints", name="alone")
    assert "does not record its run's optimizer" in capsys.readouterr().err
    shutil.copy("run.toml", "state/manifest.toml")
    assert training(sign("--init-from", "state/checkpoints", name="beside")) == training(Manifest.load("run.toml"))


def test_the_export_of_a_users_module_is_refused_with_the_way_to_continue_it(tmp_path, capsys):
    (tmp_path / "atoll.json").write_text(json.dumps({"model": {"source": "module"}, "inner": {"batch": 1}}))
    assert run(["manifest", "new", "-o", str(tmp_path / "run.toml"), "--init-from", str(tmp_path)]) == 2
    assert "atoll.create_run" in capsys.readouterr().err


def test_dtype_and_chat_are_checked(sign, tmp_path, capsys):
    finish(sign(), tmp_path / "old")
    assert run(["export", "old", "-o", "out", "--dtype", "int8"]) == 2
    assert run(["export", "old", "-o", "out", "--dtype", "BFloat16"]) == 0
    assert json.loads((tmp_path / "out/config.json").read_text())["dtype"] == "bfloat16"
    assert run(["generate", "old", "--chat"]) == run(["generate", "old", "--system", "Be brief."]) == 2
    capsys.readouterr()
    assert run(["generate", "old", "--chat", "-p", "Hello"]) != 0
    assert "template" in capsys.readouterr().err


def test_a_new_run_balances_its_experts(sign, tmp_path):
    experts = tiny_models.write_model(tmp_path / "experts", "qwen3_moe")
    assert sign("--model", experts).model["router_aux_loss_coef"] == 0.001


@pytest.mark.slow
def test_a_trained_mixture_of_experts_continues_in_stages(sign, tmp_path):
    first = sign("--model", tiny_models.write_model(tmp_path / "experts", "qwen3_moe"))
    finish(first, tmp_path / "checkpoint")
    second = sign("--init-from", "checkpoint", "--stages", "2", name="second")
    assert second.model["stage_hashes"].count(",") == 1
    assert run(["manifest", "check", "second.toml"]) == 0
