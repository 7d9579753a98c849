"""Refuses manifests with models or data sources that ``atoll compare`` cannot train."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from atoll.node.data.text import matching_list
from atoll.node.models.data_config import DataConfig
from atoll.organiser.drafts.manifest_draft import naming, read_template
from atoll.organiser.drafts.spellings import normalised
from atoll.protocol.base.errors import ManifestError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import AUTO, read_manifest_file, read_toml
from atoll.protocol.rules.retired_choices import retired_choices

UNSUPPORTED_MODEL_KEYS = ("source", "tokenizer", "lora_rank", "init_from", "initial_hash", "tokenizer_hash")
"""Keys of ``[model]`` that select a pretrained model, a tokenizer, LoRA or initial weights from a file."""
DATA_SOURCES = ("stdlib", "text")


def check_supported(tables: Mapping[str, Any], prefix: str = "") -> None:
    """Check that a manifest uses the built-in byte-level model and plain text.

    Args:
        tables: A manifest, or changes to one, as nested tables. Malformed tables are left to the manifest's own checks.
        prefix: Text to put in front of the error message.

    Raises:
        ManifestError: The model or the data source is not supported.
    """
    model, data = tables.get("model"), tables.get("data")
    if isinstance(model, Mapping) and (keys := [f"model.{key}" for key in UNSUPPORTED_MODEL_KEYS if key in model]):
        raise ManifestError(
            f"{prefix}atoll compare trains only the built-in byte-level models, but the manifest sets "
            f"{', '.join(keys)}; compare with a model preset instead"
        )
    if tables.get("stages") or (isinstance(model, Mapping) and "cuts" in model):
        raise ManifestError(
            f"{prefix}atoll compare trains whole models, but the manifest has [stages]; compare without that table, "
            "since a lane learns what a whole-model peer learns"
        )
    if isinstance(data, Mapping) and (source := data.get("source", "auto")) not in (*DATA_SOURCES, "auto"):
        raise ManifestError(
            f'{prefix}atoll compare reads only data.source = "stdlib" or "text", but the manifest sets {source!r}; '
            "compare on text files instead"
        )


def read_manifest(path: Path) -> Manifest:
    """Read a manifest or a draft for a comparison. An outdated one is upgraded.

    The check for support comes first, because completing a draft may download its model or read all of its data.

    Raises:
        ConfigError: The file is unreadable, invalid or not supported.
    """
    with naming(path):
        written = normalised(read_toml(read_manifest_file(path)))
        check_supported(written)
    manifest = under_todays_rules(read_template(path))
    if retired_choices(written):  # Reading has replaced them, so the row would get the results of another one.
        manifest = from_tables(manifest.model_dump(exclude={"owner", "signature"}), written)
    # Stored results are found by the pin, and a new run would pin the same text under numbered names.
    pin = written.get("data", {}).get("files")
    data = DataConfig.from_table(manifest.data)
    if pin not in (AUTO, data.files) and matching_list(data.path, pin) is not None:
        return manifest.replace(data={"files": pin})
    return manifest


def under_todays_rules(manifest: Manifest) -> Manifest:
    """Return an unsigned copy of an outdated manifest, upgraded but for its retired choices, and any other as it is."""
    if not manifest.is_outdated:
        return manifest
    from atoll.protocol.rules import history

    tables = manifest.model_dump(exclude={"owner", "signature"})
    return from_tables(history.upgraded(tables), tables)


def from_tables(tables: Mapping[str, Any], source: Mapping[str, Any]) -> Manifest:
    """Return a row's manifest. If ``source`` has retired choices, it is an outdated one that keeps them.

    Such a manifest is never trained (:meth:`.rows.Row.check_trainable`), and only finds its stored results.
    """
    if not retired_choices(source):
        return Manifest.from_dict(tables)
    from atoll.protocol.rules import history

    return Manifest.from_dict(history.with_retired_choices(tables, source))
