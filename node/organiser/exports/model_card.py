"""Writes the model card of an export from its record."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import atoll
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig
from atoll.node.models.data_config import parse_weights
from atoll.node.models.module_config import is_module
from atoll.protocol.base.printable import printable
from atoll.protocol.sync.file_list import SCHEME, split_paths


def loader_of(record: Mapping[str, Any]) -> tuple[str, str]:
    """Return the package and the class that load an export of transformers or peft."""
    if record.get("loader"):
        return record["format"], record["loader"]
    if record["format"] == "peft":
        return "peft", "AutoPeftModel" if record["multimodal"] else "AutoPeftModelForCausalLM"
    return "transformers", "AutoModelForMultimodalLM" if record["multimodal"] else "AutoModelForCausalLM"


def unit_of(record: Mapping[str, Any]) -> str:
    """Return what the ``tokens`` of an export count. A user's own loop counts samples."""
    return "samples" if is_module(record["model"]) else "tokens"


def model_card(config: AnyModelConfig, record: Mapping[str, Any], location: str) -> str:
    """Return the card as Markdown. ``location`` is the folder or the repository from which its example loads."""
    header = [f"library_name: {record['format']}", "tags: [atoll, diloco]"]
    if record["format"] != "safetensors" and (record["loader"] or "CausalLM").endswith(("CausalLM", "LMHeadModel")):
        header.append("pipeline_tag: text-generation")
    if record["base_model"] is not None:
        header.append(f"base_model: {record['base_model']}")
    public = config.model_copy(update={"name": record["model"]["name"]}) if "name" in record["model"] else config
    facts = {
        "Model": _code(spec_of(public).summary),
        "Run id": _code(record["run"]),
        "Commit": _code(record["commit"]) if record["commit"] else "not recorded in this checkpoint",
        "Outer step": _code(record["outer_step"]),
        unit_of(record).title(): _code(f"{record['tokens']:,}"),
        "State digest": _code(record["digest"]),
        "Data": _describe_data(record["data"]),
    }
    paragraphs = [
        ["---", *header, "---"],
        [f"# {_code(record['name'])}"],
        [f"Peers trained this model together with atoll {atoll.__version__}, which implements DiLoCo."],
        ["| | |", "| --- | --- |", *(f"| {key} | {value} |" for key, value in facts.items())],
        _sources(record["data"]),
        ["## Use"],
        ["```python", *usage_of(record, location), "```"],
        ["## Contributors"],
        *_contributors(record),
    ]
    return "\n\n".join("\n".join(lines) for lines in paragraphs if lines) + "\n"


def usage_of(record: Mapping[str, Any], location: str) -> list[str]:
    """Return the lines of Python that load an export from ``location``."""
    if record["format"] == "safetensors":
        file = json.dumps(f"{location}/model.safetensors")
        return ["from safetensors.torch import load_file", "", f"model.load_state_dict(load_file({file}))"]
    package, loader = loader_of(record)
    usage = [f"from {package} import {loader}", "", f"model = {loader}.from_pretrained({json.dumps(location)})"]
    if package == "peft" and "generation_config.json" in record["files"]:  # peft takes that of the base.
        usage.insert(1, "from transformers import GenerationConfig")
        generation = f"GenerationConfig.from_pretrained({json.dumps(location)})"
        usage.append(f"model.get_base_model().generation_config = {generation}")
    return usage


def _sources(data: Mapping[str, Any]) -> list[str]:
    """Return a table of the data's sources, if it has several."""
    if not _has_sources(data):
        return []
    paths = split_paths(data.get("path"))
    uses = ["training"] * len(paths)
    if "weights" in data:
        weights = parse_weights(data["weights"])
        uses = [f"{weight / sum(weights):.1%} of the sequences" for weight in weights]
    rows = ["| Source | Use |", "| --- | --- |"]
    sources = list(zip(paths, uses, strict=False))
    sources += [(path, "validation") for path in split_paths(data.get("val_path"))]
    for path, use in sources:
        origin = "" if path.startswith(SCHEME) else " (the organiser's files)"
        rows.append(f"| {_code(path)}{origin} | {use} |")
    return rows


def _has_sources(data: Mapping[str, Any]) -> bool:
    return any(len(split_paths(data.get(key))) > 1 for key in ("path", "val_path"))


def _contributors(record: Mapping[str, Any]) -> list[list[str]]:
    """Return the paragraphs of that section: a table of the counted contributors, and a list of the others."""
    names, credits, unit = record["contributors"], record["credits"], unit_of(record)
    total = max(sum(credits.values()), 1)
    rows = [
        f"| {_code(names[peer]) if names.get(peer) else ''} | {_code(peer)} | {tokens:,} | {tokens / total:.1%} |"
        for peer, tokens in sorted(credits.items(), key=lambda item: (-item[1], item[0]))
    ]
    others = [
        f"- {_code(name) + ' ' if name else ''}{_code(peer)}" for peer, name in names.items() if peer not in credits
    ]
    notes = []
    if record["uncredited"]:
        notes.append(f"The source of this export does not know who contributed {record['uncredited']:,} of the {unit}.")
    if others:
        notes.append(f"These peers contributed an unknown number of {unit}:")
    if not (rows or notes) and record["tokens"]:
        notes.append("The source of this export does not record its contributors.")
    table = [f"| Name | Peer | {unit.title()} | Share |", "| --- | --- | ---: | ---: |", *rows] if rows else []
    return [table, notes, sorted(others)]


def _code(value: object) -> str:
    """Return text from a manifest or a peer as a Markdown code span, in which markup has no effect."""
    return "`" + printable(str(value), 200).replace("`", "'").replace("|", "/") + "`"


def _describe_data(data: dict[str, Any]) -> str:
    if not data:
        return "not recorded in this checkpoint"
    if data.get("source") == "private":
        return "private files of each contributor"
    hidden = ["unit", "chat_template", "positions"]
    if _has_sources(data):
        hidden += ["path", "val_path", "weights"]
    return ", ".join(_code(f"{key} = {value}") for key, value in data.items() if key not in hidden)
