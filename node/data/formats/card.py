"""Reads which files belong to which split from the ``configs`` in the card of a data set, its README.md."""

from __future__ import annotations

import contextlib
import fnmatch
import posixpath
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import DataError


def read_card(path: Path) -> Any:
    """Return the metadata of a README that lists data files, or else None. Raises :class:`DataError`."""
    if not path.is_file():
        return None
    from huggingface_hub import DatasetCard

    try:
        with path.open(encoding="utf-8-sig", errors="replace") as file:
            text = file.read(1 << 22).lstrip()
        is_card = text.startswith("---") and "data_files" in text.partition("\n---")[0]
        return DatasetCard(text, ignore_metadata_errors=True).data if is_card else None
    except Exception as error:  # The YAML parser has its own types.
        raise DataError(f"the card {path} cannot be read ({type(error).__name__}); correct or remove it") from None


def card_splits(card: Any, names: Sequence[str]) -> dict[str, list[str]]:
    """Return the splits of each listed file, "" for none: in the default configuration, or else in all."""
    with contextlib.suppress(KeyError, TypeError, AttributeError):
        configs = list(card["configs"])
        default = [one for one in configs if one.get("default") or one.get("config_name") == "default"]
        for chosen in (default, configs):
            found: dict[str, list[str]] = {}
            for split, pattern in (entry for config in chosen for entry in _patterns(config)):
                for name in fnmatch.filter(names, pattern.replace("**/", "*")):
                    if "**" in pattern or name.count("/") == pattern.count("/"):  # Only ** crosses folders.
                        found.setdefault(name, []).append(split)
            if found:
                return found
    return {}


def _patterns(config: Any) -> Iterator[tuple[str, str]]:
    entries = config.get("data_files") or ("**" if config.get("data_dir") else [])
    if isinstance(entries, dict):
        entries = [{"split": split, "path": path} for split, path in entries.items()]
    for entry in [entries] if isinstance(entries, str) else entries:
        split, paths = ("", entry) if isinstance(entry, str) else (str(entry["split"]), entry["path"])
        for path in [paths] if isinstance(paths, str) else paths:
            yield split, posixpath.normpath(posixpath.join(config.get("data_dir") or "", path))
