"""Builds one index from several sources: weighted ones, several Hub data sets, or Hub data sets and local files."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import PurePosixPath

import msgspec

from atoll.node.models.data_config import DataConfig, parse_weights
from atoll.protocol.base.errors import DataError, UsageError
from atoll.protocol.sync.file_list import SCHEME, SEPARATOR, OnProgress, split_paths

from .formats.overlap import Overlap
from .hub import Location, survey_hub
from .index import Index
from .selection import Candidate, Selection
from .survey import Survey, survey_local
from .tokens.tokenizer import Tokenizer

NAME_LENGTH = 44
"""Characters of a source's name. It becomes part of the name of a metric."""


def split_weights(words: Sequence[str]) -> tuple[list[str], str | None]:
    """Return the paths in words of the form SOURCE:WEIGHT, and their ``data.weights``. An existing path has no weight.

    Raises:
        UsageError: A weight is invalid, or only some words have one.
    """
    paths, weights = [], []
    for word in words:
        path, colon, weight = word.rpartition(":")
        is_weight = re.fullmatch(r"[-+\d.,e% ]+", weight) or os.path.lexists(os.path.expanduser(path))
        has_weight = colon and is_weight and not os.path.lexists(os.path.expanduser(word))
        paths.append(path if has_weight else word)
        weights += [weight.strip().removesuffix("%")] if has_weight else []
    if weights and len(weights) < len(paths):
        bare = next(word for word in words if word in paths)
        raise UsageError(f"{bare} has no weight, and another source has one; write each as SOURCE:WEIGHT")
    try:
        if weights and len(parse_weights(",".join(weights))) > len(paths):
            raise ValueError("a weight has a comma; write 0.5 for a half")
    except ValueError as error:
        raise UsageError(f"SOURCE:WEIGHT: {error}") from None
    return paths, ",".join(weights) or None


def pin_name(path: str) -> str:
    """Return the name under which ``data.revisions`` holds the commit for a Hub path."""
    return ":".join(filter(None, Location.parse(path)[:2]))


def _by_origin(paths: Sequence[str]) -> list[list[str]]:
    """Group paths into the local ones and those of each Hub data set."""
    groups: dict[object, list[str]] = {}
    for path in paths:
        groups.setdefault(Location.parse(path)[:2] if path.startswith(SCHEME) else None, []).append(path)
    return list(groups.values())


def has_sources(config: DataConfig) -> bool:
    """Return whether the index of ``config`` is made of several."""
    return bool(config.weights) or len(_by_origin(split_paths(config.path) + split_paths(config.val_path))) > 1


def survey_sources(config: DataConfig, tokenizer: Tokenizer | None, on_progress: OnProgress) -> Survey:
    """Survey each source as if it were a run's only data, and join the results. Raises as the surveys do."""
    paths, weights = split_paths(config.path), parse_weights(config.weights) if config.weights else []
    if not config.reader or config.revision:
        raise DataError(
            "several Hub data sets, or one with local files, need protocol 5 and data.reader = 2, and take their "
            "revisions as hf://OWNER/NAME@REVISION; correct that, or download them and use local files"
        )
    if weights and len(weights) != len(paths):
        raise DataError(f"data.weights has {len(weights)} weights for {len(paths)} sources; give one for each --data")
    groups = [[path] for path in paths] if weights else _by_origin(paths)
    held, trained = _by_origin(split_paths(config.val_path)), len(groups)
    whole = Survey(Selection(), Index(1, [], []), {}, overlap=Overlap())
    pins = dict(entry.split("@") for entry in split_paths(config.revisions))
    owners: dict[str, int] = {}
    parts: dict[int, Survey] = {}
    for at, group in [*enumerate(held, trained), *enumerate(groups)]:

        def adjust(files: list[Candidate], is_held: bool = at >= trained) -> list[Candidate]:
            """Give the files of --val-data to it alone, and have them all read, whatever their names."""
            kept = [file for file in files if owners.get(file.identity, 0) < trained]
            return [replace(file, split="train") for file in kept] if is_held else kept

        own = config.of_source(min(at, trained) if weights else 0)
        own = own.model_copy(update={"path": SEPARATOR.join(group), "val_path": None})
        if group[0].startswith(SCHEME):
            name = pin_name(group[0])
            part = survey_hub(own.model_copy(update={"revision": pins.get(name)}), tokenizer, adjust)
            whole.revisions[name] = pins[name] = str(part.revision)
            part.origin = f"{SCHEME}{Location.parse(group[0]).repository}@{part.revision}/"
        else:
            part = survey_local(own, tokenizer, on_progress, adjust, whole.overlap, is_validation=at >= trained)
        for file in part.selection.files:
            if (other := owners.setdefault(file.identity, at)) != at:
                raise DataError(f"{file.name} is in both {groups[other][0]} and {group[0]}; give each file one source")
        parts[at] = part
    names = _names([group[0] for group in groups + held])
    for at, name in enumerate(names):
        _append(whole, parts[at], name, min(at, trained) if weights else 0, is_validation=at >= trained)
    if weights:
        whole.index = msgspec.structs.replace(whole.index, sources=names[:trained] + [""] * bool(held))
    return whole


def _names(paths: Sequence[str]) -> list[str]:
    """Name each source by the end of its path, so that the names differ and reveal no more of a local path."""
    names = [re.sub(r"^hf://|@[^/]*", "", p) if p.startswith(SCHEME) else PurePosixPath(p).name for p in paths]
    longer = ["/".join(PurePosixPath(path).parts[-2:]).lstrip("/") for path in paths]
    names = [(long if names.count(name) > 1 else name)[-NAME_LENGTH:] for name, long in zip(names, longer, strict=True)]
    return [f"{name}-{at + 1}" if names.count(name) > 1 or not name else name for at, name in enumerate(names)]


def _append(whole: Survey, part: Survey, name: str, source: int, *, is_validation: bool) -> None:
    """Add the files and shards of a source, whose name becomes the folder of its files."""

    def renamed(file: str) -> str:
        return name if f"/{name}".endswith(f"/{file}") else f"{name}/{file}"

    part.first_shard = len(whole.index.shards)
    for file, listed in zip(part.selection.files, part.index.files, strict=True):
        split = "validation" if is_validation else file.split
        whole.selection.files.append(replace(file, name=renamed(file.name), split=split))  # type: ignore[arg-type]
        origin = part.origin and part.origin + file.name
        whole.index.files.append(msgspec.structs.replace(listed, name=renamed(file.name), origin=origin))
    for shard in part.index.shards:
        is_held = is_validation or shard.is_validation
        whole.index.shards.append(msgspec.structs.replace(shard, source=source, is_validation=is_held))
    whole.selection.skipped |= {renamed(file): reason for file, reason in part.selection.skipped.items()}
    whole.broken |= {renamed(file): rows for file, rows in part.broken.items()}
    if whole.documents is None or part.documents is None:
        whole.documents = None
    else:
        whole.documents |= {renamed(file): rows for file, rows in part.documents.items()}
    whole.first = whole.first or (None if is_validation else part.first)
    whole.report.add(part.report)
    whole.parts.append(part)
