"""The training settings that a new run takes over from the run whose weights ``--init-from`` names."""

import contextlib
import os
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from atoll.node.models.config import read_model_table
from atoll.node.models.data_config import MAX_REHEARSAL
from atoll.node.models.export import newest_provenance
from atoll.node.models.files import read_settings
from atoll.node.runtime.session import MANIFEST_FILE
from atoll.node.sizing.shape import ModelShape
from atoll.protocol.base.errors import AtollError
from atoll.protocol.rules.inner_optimizers import inner_optimizer
from atoll.protocol.rules.manifest import Manifest

from . import scaling
from .draft import Draft
from .recipe import FALLING_KEYS, Outline, derive
from .unused_settings import warn

_ADAMW = ("adamw_lr", "beta1", "beta2", "weight_decay", "grad_clip")


def with_continued(draft: Draft) -> Draft:
    """Return the draft with what it keeps of the run that ``--init-from`` names, such as its optimizer."""
    return draft.with_defaults(continued_settings(draft.values, draft.lr))


def continued_settings(values: Mapping[str, Any], lr: float | None) -> dict[str, Any]:
    """Return the defaults by key of a command line with ``--init-from``.

    They are the old run's optimizer, batch and chat template, and a new seed. The optimizer's rates and constants are
    included unless the new run has another optimizer, or changes between training adapters and training all weights.

    Args:
        values: The values that the command line sets, by key.
        lr: The value of ``--lr``.
    """
    if "model.init_from" not in values:
        return {}
    from atoll.organiser.exports.model_export import RECORD_FILE

    path = Path(os.path.expanduser(values["model.init_from"])).absolute()
    old = _old_tables(path)
    model, inner, data = (_table(old, name) for name in ("model", "inner", "data"))
    kept: dict[str, Any] = {}
    if isinstance(model.get("seed"), int):  # The same seed would begin with the samples that were trained already.
        kept["model.seed"] = (model["seed"] + 1) % 2**53
    if _is_export_of_pretraining(path, model):
        kept["model.continues_pretraining"] = True
    if "chat_template" in data and not os.path.isfile(path / RECORD_FILE):  # Exports contain it.
        kept["data.chat_template"] = data["chat_template"]
    if not {"optimizer", "batch"} <= inner.keys():
        if model and not {"inner.optimizer", "inner.batch"} <= values.keys():
            warn([f"{path} does not record its run's optimizer and batch; give --optimizer and --batch to keep them"])
        return kept
    keys = ["optimizer", "batch"]
    optimizer = values.get("inner.optimizer", inner["optimizer"])
    has_adapters = "model.lora_rank" in values or ("lora_rank" in model and not os.path.isfile(path / "config.json"))
    if optimizer == inner["optimizer"] and has_adapters == ("lora_rank" in model):
        spec = inner_optimizer(optimizer)
        keys += dict.fromkeys((*_ADAMW, spec.rate, spec.momentum))
        if lr is not None:
            keys.remove(spec.rate)
    return kept | {f"inner.{key}": inner[key] for key in keys if key in inner}


def _is_export_of_pretraining(path: Path, model: Mapping[str, Any]) -> bool:
    """Return whether ``path`` exports such a run. It would otherwise pass for any other pretrained model."""
    was_random = "preset" in model or model.get("from_scratch") or model.get("continues_pretraining")
    return bool(was_random) and "lora_rank" not in model and os.path.isfile(path / "config.json")


def continued_recipe(
    manifest: Manifest, inherited: Mapping[str, Any], own: Mapping[str, Any], lr: float | None
) -> dict[str, Any]:
    """Return the recipe of a new run's own budget by key, or nothing unless the run continues pre-training.

    The old run's rates and weight decay remain as upper limits. After a long run, those of a short one would make the
    model forget. ``inherited`` has the values that ``--init-from`` has brought, and ``own`` those of the owner.
    """
    model = read_model_table(manifest.model)
    if scaling.is_pretraining(model) or not (scaling.pretrains(model, manifest.data) and manifest.round_tokens):
        return {}
    keys = set(own)
    if lr is not None:
        keys.add(f"inner.{inner_optimizer(str(manifest.inner['optimizer'])).rate}")
    run = Outline.of(manifest, manifest.budget.rounds, keys)
    values = derive(ModelShape.from_manifest(manifest), run)
    values = {key: value for key, value in values.items() if key not in own}
    for key in values.keys() & FALLING_KEYS:
        # An old run that has not recorded its settings may have been long.
        usual = 0.0 if key == "inner.weight_decay" else scaling.inner_defaults(model)[key.removeprefix("inner.")]
        values[key] = min(values[key], inherited.get(key, usual))
    return values


def lowered_rates(values: Mapping[str, Any], lr: float | None) -> dict[str, Any]:
    """Return what replaces the rates of :func:`continued_settings`, by key, if the new run trains on examples.

    Rates that suited pre-training would undo much of it in the small steps of fine-tuning.
    """
    if "model.init_from" not in values:
        return {}
    path = Path(os.path.expanduser(values["model.init_from"])).absolute()
    old = _old_tables(path)
    model, inner, data = (_table(old, name) for name in ("model", "inner", "data"))
    if not {"optimizer", "batch"} <= inner.keys() or not scaling.trains_on_text(model, data):
        return {}
    kept = continued_settings(values, lr).keys() - values.keys()
    rates = {key: value for key, value in inner.items() if f"inner.{key}" in kept and isinstance(value, float)}
    return {f"inner.{key}": value for key, value in scaling.tuning_rates(rates).items()}


def earlier_rehearsal(values: Mapping[str, Any]) -> float | None:
    """Return the ``data.rehearsal`` of the run whose adapters ``--init-from`` continues, or None if there is none.

    Adapters that have not rehearsed, such as those of peft, get 0. Rehearsal would undo what they have learnt.
    """
    if "model.init_from" not in values:
        return None
    path = Path(os.path.expanduser(values["model.init_from"])).absolute()
    old = _old_tables(path)
    model, data = (_table(old, name) for name in ("model", "data"))
    has_adapters = "lora_rank" in model or os.path.isfile(path / "adapter_config.json")
    if not has_adapters or os.path.isfile(path / "config.json"):  # A merged export is a new base.
        return None
    share = data.get("rehearsal")
    return share if isinstance(share, float) and 0 < share <= MAX_REHEARSAL else 0.0


def _table(tables: Mapping[str, Any], name: str) -> dict[str, Any]:
    table = tables.get(name)
    return table if isinstance(table, dict) else {}


def _old_tables(path: Path) -> dict[str, Any]:
    """Return the tables of the old run's manifest as far as they are recorded. No weights are read."""
    from atoll.organiser.exports.model_export import RECORD_FILE, read_record

    record: dict[str, Any] = {}
    if os.path.isfile(path / RECORD_FILE):
        record = read_record(path)
    else:
        with contextlib.suppress(AtollError, OSError, ValueError):  # Reading the weights reports what is wrong.
            files = [*path.glob("step-*.json"), *path.glob("checkpoint*/step-*.json")] if path.is_dir() else [path]
            newest = max(files, key=lambda file: file.name)
            record = read_settings(newest.with_suffix(".json"), newest.name) | asdict(newest_provenance(newest))
    if record.get("inner"):
        return record
    # The checkpoints and exports of earlier releases lack [inner], but their run's manifest is often nearby.
    for file in (*(folder / MANIFEST_FILE for folder in (path, *path.parents[:2])), *path.glob(f"*/{MANIFEST_FILE}")):
        with contextlib.suppress(AtollError):
            manifest = Manifest.load(file)
            if record["run"] == manifest.run_id.hex() if "run" in record else file.is_relative_to(path):
                return manifest.model_dump()
    return record
