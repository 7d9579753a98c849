"""Finds the files that belong to a folder written by ``save_to_disk`` of the datasets library.

Such a folder also collects the results of later ``map`` calls, and the shards and splits of earlier saves.
"""

import json
import posixpath
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import printable

MAX_LISTING = 1 << 24


def leftovers(files: Mapping[str, Path | None]) -> dict[str, str]:
    """Return the files that ``load_from_disk`` would not read, each with the reason.

    Args:
        files: The local path of each file by its name, or None for a file on the Hub, which is judged by its name.

    Raises:
        DataError: A file or split of a saved data set is missing.
    """
    found: dict[str, str] = {}
    for name, path in files.items():
        folder, base = posixpath.split(name)
        if base not in ("state.json", "dataset_dict.json"):
            continue
        prefix = f"{folder}/" if folder else ""
        inside = {other: other.removeprefix(prefix) for other in files if other.startswith(prefix)}
        if path is None:
            found |= {other: "a cache file of datasets" for other, own in inside.items() if own.startswith("cache-")}
        elif (listed := _listed(path)) is not None:
            if missing := [entry for entry in listed if not (path.parent / entry).exists()]:
                raise DataError(f"{path} lists {printable(missing[0])}, which is missing; save the data set again")
            for other, own in inside.items():
                # A folder in a saved data set may hold another one, such as its validation data.
                is_nested = base == "state.json" and "/" in own and f"{posixpath.dirname(other)}/{base}" in files
                if own.partition("/")[0] not in listed and not is_nested:
                    found[other] = f"not listed in {base}"
    return found


def _listed(path: Path) -> list[str] | None:
    """Return the files that a state.json lists or the splits of a dataset_dict.json, or None for another file."""
    try:
        with path.open("rb") as file:
            content: Any = json.loads(file.read(MAX_LISTING))
        if path.name == "dataset_dict.json":
            return [str(split) for split in content["splits"]]
        return [str(entry["filename"]) for entry in content["_data_files"]]
    except OSError, ValueError, RecursionError, KeyError, TypeError:
        return None
