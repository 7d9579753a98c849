"""Writes a run's weights as a folder that transformers or peft loads, with a tokenizer and a model card."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Any

import atoll
from atoll.node.data.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import HFModelConfig, ModelConfig
from atoll.node.models.export import Checkpoint
from atoll.node.models.hub import check_space
from atoll.node.models.lora import ADAPTER_CONFIG, LoraSpec
from atoll.node.models.module_config import ModuleConfig
from atoll.protocol.base.errors import ResourceError, UsageError
from atoll.protocol.base.printable import printable

RECORD_FILE = "atoll.json"
"""The facts of the model card as JSON. It also marks a folder as an export that ``--force`` may replace."""


def check_target(folder: Path, *, force: bool = False) -> None:
    """Raise :class:`UsageError` unless an export may be written to ``folder``."""
    if not os.path.lexists(folder) or (os.path.isdir(folder) and not os.listdir(folder)):
        return
    if not os.path.isfile(folder / RECORD_FILE):
        raise UsageError(f"{folder} exists and is not an exported model; name a new or empty folder with -o")
    if not force:
        raise UsageError(f"{folder} holds an exported model; name another folder with -o, or replace it with --force")


def export_model(checkpoint: Checkpoint, folder: Path, *, merge: bool = False, force: bool = False) -> dict[str, Any]:
    """Write the export and return its record. Nothing in ``folder`` changes until all files have been written.

    Args:
        checkpoint: The weights and where they come from.
        folder: A new or empty folder.
        merge: Whether LoRA adapters are merged into their base. It has no effect on other models.
        force: Whether the files of an earlier export in ``folder`` are replaced. Other files there are kept.
    """
    check_target(folder, force=force)
    spec = spec_of(checkpoint.model)
    is_adapter = isinstance(spec, LoraSpec) and not merge
    check_space(folder, 4 * (spec.parameters if is_adapter else spec.total_parameters), "the exported model", "-o")
    try:
        folder.absolute().parent.mkdir(parents=True, exist_ok=True)
        parent = folder if folder.is_dir() else folder.absolute().parent
        with tempfile.TemporaryDirectory(dir=parent, prefix=".export-") as temporary:
            record = _write(checkpoint, Path(temporary), folder.absolute(), is_adapter)
            _remove_earlier_export(folder)
            folder.mkdir(exist_ok=True)
            for name in record["files"]:
                os.replace(Path(temporary, name), folder / name)
    except OSError as error:
        raise ResourceError(f"cannot write {folder}: {error.strerror or error}; name another folder with -o") from None
    return record


def _write(checkpoint: Checkpoint, temporary: Path, final: Path, is_adapter: bool) -> dict[str, Any]:
    config, spec = checkpoint.model, spec_of(checkpoint.model)
    spec.export(checkpoint.params, temporary, merge=not is_adapter)
    tokenizer = load_tokenizer(spec.tokenizer_folder())
    is_state_dict = isinstance(config, ModuleConfig)
    if not is_state_dict:
        tokenizer.save(temporary)
    if isinstance(config, ModelConfig):
        _update_json(temporary / "config.json", eos_token_id=tokenizer.end_of_text)
    elif is_adapter and isinstance(spec, LoraSpec) and spec.config.revision is None:
        # The base is not on the Hub, and the organiser's folder may not exist on this machine.
        shutil.copytree(spec.weights_folder(), temporary / "base")
        tokenizer.save(temporary / "base")
        _update_json(temporary / ADAPTER_CONFIG, base_model_name_or_path=str(final / "base"))
    metadata, provenance = checkpoint.metadata, checkpoint.provenance
    kind = "safetensors" if is_state_dict else "peft" if is_adapter else "transformers"
    record = asdict(metadata) | asdict(provenance) | {"format": kind}
    record["model"], record["data"] = _without_folders(record["model"]), _without_folders(record["data"])
    record["files"] = sorted({*os.listdir(temporary), "README.md", RECORD_FILE})
    (temporary / "README.md").write_text(_model_card(checkpoint, record, final.name), "utf-8")
    (temporary / RECORD_FILE).write_text(json.dumps(record, indent=2) + "\n", "utf-8")
    return record


def _remove_earlier_export(folder: Path) -> None:
    try:
        names = set(json.loads((folder / RECORD_FILE).read_bytes())["files"])
    except (FileNotFoundError, ValueError, KeyError, TypeError):
        return
    for path in [path for path in folder.iterdir() if path.name in names]:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()


def _update_json(path: Path, **values: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_bytes()) | values, indent=2) + "\n", "utf-8")


def _without_folders(table: dict[str, Any]) -> dict[str, Any]:
    """Shorten the organiser's absolute paths to their last part, because exports get published."""
    return {
        k: "|".join(Path(part).name for part in v.split("|")) if isinstance(v, str) and v.startswith("/") else v
        for k, v in table.items()
    }


def _code(value: object) -> str:
    """Return text from a manifest or a peer as a Markdown code span, in which markup has no effect."""
    return "`" + printable(str(value), 200).replace("`", "'").replace("|", "/") + "`"


def _describe_data(data: dict[str, Any]) -> str:
    if not data:
        return "not recorded in this checkpoint"
    if data.get("source") == "private":
        return "private files of each contributor"
    return ", ".join(_code(f"{key} = {value}") for key, value in data.items() if key != "unit")


def _model_card(checkpoint: Checkpoint, record: dict[str, Any], folder_name: str) -> str:
    config, is_adapter = checkpoint.model, record["format"] == "peft"
    header = [f"library_name: {record['format']}", "pipeline_tag: text-generation", "tags: [atoll, diloco]"]
    if isinstance(config, HFModelConfig) and config.revision is not None and not config.from_scratch:
        header.append(f"base_model: {config.name}")
    public = config.model_copy(update={"name": record["model"]["name"]}) if "name" in record["model"] else config
    facts = {
        "Model": _code(spec_of(public).summary),
        "Run id": _code(record["run"]),
        "Commit": _code(record["commit"]) if record["commit"] else "not recorded in this checkpoint",
        "Outer step": _code(record["outer_step"]),
        "Tokens": _code(f"{record['tokens']:,}"),
        "State digest": _code(record["digest"]),
        "Data": _describe_data(record["data"]),
    }
    people = [f"- {_code(name) + ' ' if name else ''}{_code(peer)}" for peer, name in record["contributors"].items()]
    package, loader = ("peft", "AutoPeftModelForCausalLM") if is_adapter else ("transformers", "AutoModelForCausalLM")
    usage = [f"from {package} import {loader}", "", f"model = {loader}.from_pretrained({json.dumps(folder_name)})"]
    if isinstance(config, ModuleConfig):
        header.remove("pipeline_tag: text-generation")
        file = json.dumps(f"{folder_name}/model.safetensors")
        usage = ["from safetensors.torch import load_file", "", f"model.load_state_dict(load_file({file}))"]
    lines = [
        "---", *header, "---", "",
        f"# {_code(record['name'])}", "",
        f"Peers trained this model together with atoll {atoll.__version__}, which implements DiLoCo.", "",
        "| | |", "| --- | --- |", *(f"| {key} | {value} |" for key, value in facts.items()), "",
        "## Use", "",
        "```python", *usage, "```", "",
        "## Contributors", "",
        "These peers contributed to the commits that the source of this export has seen." if people else
        "The source of this export does not record its contributors.", "",
        *sorted(people),
    ]  # fmt: skip
    return "\n".join(lines).rstrip() + "\n"
