"""Shows a draft without the slow work of signing: computing initial weights, reading data or downloading a model."""

import os
from collections.abc import Mapping
from typing import Any

from atoll.node.data.corpus import size
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import HFModelConfig, ModelConfig
from atoll.node.models.module_config import ModuleConfig
from atoll.node.models.table import validated
from atoll.protocol.base.errors import DataError, ManifestError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import AUTO, automatic
from atoll.protocol.sync.file_list import split_paths
from atoll.protocol.wire.messages import NO_DIGEST

from .draft import Draft
from .manifest_defaults import derived, pinned, with_rules, with_usual_values
from .tables import Tables

QUICK_PARAMETERS = 5_000_000
QUICK_BYTES = 20_000_000
"""A draft whose model and text are within these limits is cheap enough to complete in full."""


def preview(raw: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return all fields of an unsigned draft, with "auto" for those that are slow to compute.

    Returns:
        The fields, as in ``Manifest.model_dump()``. None means that the manifest should be read in full, because it is
        signed, has no "auto" values, or is small.

    Raises:
        ManifestError: A field is invalid.
    """
    if raw.get("signature") or not automatic(raw):
        return None
    draft = Draft.from_tables(raw)
    is_builtin = isinstance(draft.model, ModelConfig) and not draft.model.unpinned()
    if is_builtin and _is_small(draft.node_tables):
        return None
    if is_builtin:
        unread = draft.with_defaults({"data.files": NO_DIGEST.hex()})
        fields = Manifest.from_dict(derived(with_usual_values(pinned(unread)), digest=False)).model_dump()
    else:
        fields = _without_model(draft)
    pending = [("state", "theta0")] if fields["state"]["theta0"] == NO_DIGEST.hex() else []
    pending += [("stages", "theta0")] if pending and "stages" in fields else []
    pending += [("data", "files")] if draft.data.files is None else []
    pending += [("model", key) for key in draft.model.unpinned()]
    pending += [(name, key) for name, key in automatic(raw) if name in ("model", "data") and key not in fields[name]]
    for name, key in pending:
        fields[name] = {**fields[name], key: AUTO}
    return fields


def missing_inputs(raw: Mapping[str, Any]) -> list[str]:
    """Return the Hub names and the paths that completing a draft would read, and that are not on this machine."""
    draft = Draft.from_tables(raw)
    model, data = draft.model, draft.data
    names = [model.name] if isinstance(model, HFModelConfig) else []
    if not isinstance(model, ModuleConfig):
        names += [name for name in (model.tokenizer, model.init_from) if name is not None]
    for paths in filter(None, (data.path, data.val_path) if data.files is None else ()):
        names += [paths] if data.source == "text" else split_paths(paths)
    return [name for name in names if not os.path.exists(os.path.expanduser(name))]


def _is_small(tables: Tables) -> bool:
    data = tables.data
    try:
        is_quick = data.files is not None or (data.source not in ("files", "hub") and size(data) <= QUICK_BYTES)
    except DataError:
        return False
    return is_quick and spec_of(tables.model).parameters <= QUICK_PARAMETERS


def _without_model(draft: Draft) -> dict[str, Any]:
    """Return the fields of a draft whose model files are not here. Each table is validated on its own."""
    full = with_rules(with_usual_values(draft))
    if "name" not in full:
        raise ManifestError("name: missing; expected the name of the run")
    lacks_rank = draft.codec.kind.has_factors and not draft.codec.rank
    fields: dict[str, Any] = {}
    for name, field in Manifest.model_fields.items():
        if name == "stages":  # Most of this table depends on the model's tensors.
            fields |= {name: dict.fromkeys(("parameters", "theta0"), AUTO) | full[name]} if name in full else {}
            continue
        if name == "tuning" and name not in full:
            continue
        value: Any = full.get(name, field.default)
        section: Any = field.annotation
        if hasattr(section, "model_fields"):
            if name == "state" or (name == "codec" and lacks_rank):
                # These tables depend on the shapes of the model's tensors.
                defaults = {key: item.default for key, item in section.model_fields.items() if name != "state"}
                value = dict.fromkeys(section.model_fields, AUTO) | defaults | dict(value)
                value |= {"rank": AUTO} if name == "codec" else {}
            else:
                value = validated(section, value, name).model_dump()
        fields[name] = value
    return fields
