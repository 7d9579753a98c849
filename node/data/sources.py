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
from .index import Index, IndexedFile, Shard
from .selection import Candidate, Selection
from .survey import Survey, survey_local
from .tokens.tokenizer import Tokenizer


def split_weights(words: Sequence[str]) -> tuple[list[str], str | None]:
    """Return the paths in words such as SOURCE:WEIGHT, and their ``data.weights``. Raises :class:`UsageError`."""
    paths, weights = [], []
    for word in words:
        path, colon, weight = word.rpartition(":")
        is_weight = re.fullmatch(r"[-+\d.,e% ]+", weight) or os.path.lexists(os.path.expanduser(path))
        has_weight = colon and is_weight and not os.path.lexists(os.path.expanduser(word))
        paths.append(path if has_weight else word)
        weights += [weight.strip().removesuffix("%").replace(",", ";")] if has_weight else []
    if weights and len(weights) < len(paths):
        bare = next(word for word in words if word in paths)
        raise UsageError(f"{bare} has no weight, and another source has one; write each as SOURCE:WEIGHT")
    return paths, ",".join(weights) or None


def _by_origin(paths: Sequence[str]) -> list[list[str]]:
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
    if not config.reader:
        raise DataError("several Hub data sets, or one with local files, need protocol 5; download them instead")
    if config.revision:
        raise DataError("data.revision does not say which source it means; write hf://OWNER/NAME@REVISION")
    if weights and len(weights) != len(paths):
        raise DataError(f"data.weights has {len(weights)} weights for {len(paths)} sources; give one for each --data")
    groups = [[path] for path in paths] if weights else _by_origin(paths)
    held, trained = _by_origin(split_paths(config.val_path)), len(groups)
    whole = Survey(Selection(), Index(1, [], []), {}, overlap=(seen := Overlap()))
    owners: dict[str, int] = {}
    parts: dict[int, Survey] = {}
    for at, group in [*enumerate(held, trained), *enumerate(groups)]:

        def adjust(files: list[Candidate], is_held: bool = at >= trained) -> list[Candidate]:
            """Give the files of --val-data to it alone, and have them all read, whatever their names."""
            kept = [file for file in files if owners.get(file.digest or os.path.realpath(str(file.path)), 0) < trained]
            return [replace(file, split="train") for file in kept] if is_held else kept

        own = config.of_source(min(at, trained) if weights else 0)
        own = own.model_copy(update={"path": SEPARATOR.join(group), "val_path": None})
        if group[0].startswith(SCHEME):
            part = survey_hub(own, tokenizer, adjust)
            part.origin = f"{SCHEME}{Location.parse(group[0]).repository}@{part.revision}/"
        else:
            rows = Overlap(seen.validation, seen.validation) if at >= trained else seen
            part = survey_local(own, tokenizer, on_progress, adjust, rows)
        for file in part.selection.files:
            if (other := owners.setdefault(file.digest or os.path.realpath(str(file.path)), at)) != at:
                raise DataError(f"{file.name} is in both {groups[other][0]} and {group[0]}; give each file one source")
        parts[at] = part
    names = _names([group[0] for group in groups + held])
    for at, name in enumerate(names):
        _append(whole, parts[at], name, min(at, trained) if weights else 0, is_held=at >= trained)
    if weights:
        whole.index = msgspec.structs.replace(whole.index, sources=names[:trained] + [""] * bool(held))
    return whole


def _names(paths: Sequence[str]) -> list[str]:
    """Name each source by the end of its path, so that the names differ and fit into the name of a metric."""
    names = [re.sub(r"^hf://|@[^/]*", "", p) if p.startswith(SCHEME) else PurePosixPath(p).name for p in paths]
    longer = ["/".join(PurePosixPath(path).parts[-2:]).lstrip("/") for path in paths]
    names = [(long if names.count(name) > 1 else name)[-44:] for name, long in zip(names, longer, strict=True)]
    return [f"{name}-{at + 1}" if names.count(name) > 1 or not name else name for at, name in enumerate(names)]


def _append(whole: Survey, part: Survey, name: str, source: int, *, is_held: bool) -> None:
    """Add the files and shards of a source, whose name becomes the folder of its files."""

    def renamed(file: str) -> str:
        return name if f"/{name}".endswith(f"/{file}") else f"{name}/{file}"

    part.first_shard = len(whole.index.shards)
    for file, old in zip(part.selection.files, part.index.files, strict=True):
        new = renamed(file.name)
        whole.selection.files.append(replace(file, name=new, split="validation" if is_held else file.split))
        whole.index.files.append(IndexedFile(new, old.pieces, old.column, part.origin and part.origin + file.name))
    for one in part.index.shards:
        whole.index.shards.append(Shard(one.pieces, one.tokens, one.parts, is_held or one.is_validation, (), source))
    whole.selection.skipped |= {renamed(file): reason for file, reason in part.selection.skipped.items()}
    whole.broken |= {renamed(file): rows for file, rows in part.broken.items()}
    counted = {renamed(file): rows for file, rows in (part.documents or {}).items()}
    whole.documents = None if whole.documents is None or part.origin else whole.documents | counted
    whole.first = whole.first or (None if is_held else part.first)
    whole.report.add(part.report)
    whole.parts.append(part)
