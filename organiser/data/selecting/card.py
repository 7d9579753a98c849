"""Reads which files belong to which split from the ``configs`` in the card of a data set, its README.md."""

import contextlib
import fnmatch
import posixpath
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Any

from atoll.node.data.formats.streams import plain_name
from atoll.node.data.text import is_clutter
from atoll.protocol.base.errors import DataError

from .candidates import Candidate
from .layout import is_corpus


def read_card(path: Path, keys: Sequence[str]) -> Any:
    """Return the metadata of a README that has one of ``keys``, or else None. Raises :class:`DataError`."""
    if not path.is_file():
        return None
    from huggingface_hub import DatasetCard

    try:
        with path.open(encoding="utf-8-sig", errors="replace") as file:
            text = file.read(1 << 22).lstrip()
        front_matter = text.partition("\n---")[0]
        if not text.startswith("---") or not any(key in front_matter for key in keys):
            return None
        return DatasetCard(text, ignore_metadata_errors=True).data
    except Exception as error:  # The YAML parser has its own types.
        raise DataError(f"the card {path} cannot be read ({type(error).__name__}); correct or remove it") from None


def is_readme(name: str) -> bool:
    return plain_name(name).startswith("readme") and is_clutter(name) != is_clutter(name, descriptions=False)


def descriptions(files: Sequence[Candidate]) -> set[str]:
    """Return the READMEs that describe a data set. Among notes, or in a folder without data, a README is a chapter."""
    readmes = {file.name: file for file in files if is_readme(file.name) and not file.is_named}
    corpus: Counter[tuple[str, PurePosixPath]] = Counter()  # The bytes of tables and plain text below each folder.
    notes: Counter[str] = Counter()
    for file in files if readmes else ():
        if plain_name(file.name).endswith((".md", ".rst", ".html")):
            notes[file.root] += file.size if file.name not in readmes or "/" in file.within else 0
        elif is_corpus(file.name) and not is_clutter(file.name):
            corpus.update({(file.root, folder): file.size for folder in PurePosixPath(file.within).parents})

    def describes(file: Candidate) -> bool:
        is_top = "/" not in file.within
        if file.path is None or (is_top and read_card(file.path, ["configs:", "dataset_info:"])):
            return True
        is_among_notes = notes[file.root] > corpus[file.root, PurePosixPath()]
        return not is_among_notes and (is_top or corpus[file.root, PurePosixPath(file.within).parent] > file.size)

    return {name for name, file in readmes.items() if describes(file)}


def _defaults(configs: list[Any]) -> list[Any]:
    return [config for config in configs if config.get("default") or config.get("config_name") == "default"]


@dataclass
class Configuration:
    """The files that a configuration of a card gives ``load_dataset``."""

    name: str
    splits: dict[str, list[str]] = field(default_factory=dict)
    """The files of each split that ``data_files`` names."""
    unsplit: dict[str, str] = field(default_factory=dict)
    """Without ``data_files``, the path of each file in ``data_dir``. These paths decide the splits."""


def configurations(card: Any, names: Sequence[str]) -> list[Configuration]:
    """Return the default configuration if it has one of these files, and otherwise all that have one."""
    with contextlib.suppress(KeyError, TypeError, AttributeError):
        configs = list(card["configs"])
        for chosen in (_defaults(configs), configs):
            resolved = [_resolved(config, names) for config in chosen]
            with_files = [config for config in resolved if config.unsplit or any(config.splits.values())]
            if with_files:
                return with_files
    return []


def _resolved(config: Any, names: Sequence[str]) -> Configuration:
    """Return the files among ``names`` that an entry of a card's ``configs`` selects."""
    configuration = Configuration(str(config.get("config_name", "default")))
    if not config.get("data_files"):
        folder = posixpath.normpath(config.get("data_dir") or "") + "/"
        inside = [name for name in names if folder == "./" or name.startswith(folder)]
        configuration.unsplit = {name: name.removeprefix(folder) for name in inside}
        return configuration
    for split, pattern in _patterns(config):
        parts = pattern.split("/")
        special_folders = _special_folders(parts)
        files = configuration.splits.setdefault(split or "train", [])
        for name in names:
            path = name.split("/")
            if _matches(path, parts) and _special_folders(path) == special_folders:
                files.append(name)
    return configuration


def _special_folders(path: Sequence[str]) -> int:
    """Count folders such as __MACOSX, which a pattern only enters if it names them."""
    return sum(part.startswith("__") for part in path[:-1])


def _matches(path: Sequence[str], pattern: Sequence[str]) -> bool:
    """Return whether a path matches a pattern, in which a part ``**`` stands for any number of folders."""
    reached = {0}  # The numbers of the path's leading parts that the pattern can have matched so far.
    for at, part in enumerate(pattern, 1):
        if part == "**":
            fewest = min(reached)
            if at == len(pattern):  # A final ** must at least match the file's name.
                fewest += 1
            reached = set(range(fewest, len(path) + 1))
        else:
            reached = {count + 1 for count in reached if count < len(path) and fnmatch.fnmatchcase(path[count], part)}
        if not reached:
            return False
    return len(path) in reached


def _patterns(config: Any) -> Iterator[tuple[str, str]]:
    """Yield the split, or "" for none, and the pattern of each entry in a configuration's ``data_files``."""
    entries = config["data_files"]
    if isinstance(entries, str):
        entries = [entries]
    elif isinstance(entries, dict):
        entries = [{"split": split, "path": path} for split, path in entries.items()]
    for entry in entries:
        if isinstance(entry, str):
            entry = {"split": "", "path": entry}
        split = str(entry["split"])
        paths = entry["path"]
        if isinstance(paths, str):
            paths = [paths]
        for path in paths:
            yield split, posixpath.normpath(posixpath.join(config.get("data_dir") or "", path))
