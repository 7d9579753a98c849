"""Builds one index from several sources: weighted ones, several Hub data sets, or Hub data sets and local files."""

import os
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import PurePosixPath

import msgspec

from atoll.node.data.formats.overlap import Overlap
from atoll.node.data.hub import Location
from atoll.node.data.index import Index, IndexedFile, Shard, numbered_name
from atoll.node.data.tokens.tokenizer import Tokenizer
from atoll.node.models.data_config import DataConfig, parse_weights
from atoll.protocol.base.errors import DataError, UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.sync.file_list import OnProgress, split_paths
from atoll.protocol.sync.locations import SCHEME, SEPARATOR

from .hub_survey import survey_hub
from .preparation import prepare
from .selecting.candidates import Candidate, Prepared, Selection
from .survey import Survey, select_local, survey_local


def split_weights(words: Sequence[str]) -> tuple[list[str], str | None]:
    """Return the paths in words such as SOURCE:WEIGHT, and their ``data.weights``. Raises :class:`UsageError`."""
    paths = []
    weights = []
    for word in words:
        if _has_weight(word):
            path, _, weight = word.rpartition(":")
            paths.append(path)
            # A decimal comma must not read as the comma between two weights.
            weights.append(weight.strip().removesuffix("%").replace(",", ";"))
        else:
            paths.append(word)
    if weights and len(weights) < len(paths):
        bare = next(word for word in words if word in paths)
        raise UsageError(f"{bare} has no weight, and another source has one; write each as SOURCE:WEIGHT")
    return paths, ",".join(weights) or None


def _has_weight(word: str) -> bool:
    """Return whether a word is meant as SOURCE:WEIGHT, even with an invalid weight, and is not itself a path."""
    path, colon, weight = word.rpartition(":")
    if not colon or os.path.lexists(os.path.expanduser(word)):
        return False
    looks_like_number = re.fullmatch(r"[-+\d.,e% ]+", weight) is not None
    return looks_like_number or os.path.lexists(os.path.expanduser(path))


def _by_origin(paths: Sequence[str]) -> list[list[str]]:
    """Group paths by their Hub repository and revision. The local paths form one group."""
    groups: dict[object, list[str]] = {}
    for path in paths:
        origin = Location.parse(path)[:2] if path.startswith(SCHEME) else None
        groups.setdefault(origin, []).append(path)
    return list(groups.values())


def has_sources(config: DataConfig) -> bool:
    """Return whether the index of ``config`` is joined from those of several sources."""
    return bool(config.weights) or len(_by_origin(split_paths(config.path) + split_paths(config.val_path))) > 1


def survey_sources(
    config: DataConfig,
    tokenizer: Tokenizer | None,
    on_progress: OnProgress,
    survey_files: Callable[..., Survey] = survey_local,
) -> Survey:
    """Survey each source as if it were a run's only data, and join the results. Raises as the surveys do."""
    paths = split_paths(config.path)
    weights = parse_weights(config.weights) if config.weights else []
    if config.revision:
        raise DataError("data.revision does not say which source it means; write hf://OWNER/NAME@REVISION")
    if weights and len(weights) != len(paths):
        raise DataError(f"data.weights has {len(weights)} weights for {len(paths)} sources; give one for each --data")

    # Each group of paths gets one survey. The groups of --val-data are numbered after those for training.
    train_groups = [[path] for path in paths] if weights else _by_origin(paths)
    held_groups = _by_origin(split_paths(config.val_path))
    first_held = len(train_groups)
    groups = train_groups + held_groups
    overlap = Overlap() if any(group[0].startswith(SCHEME) for group in groups) else None
    owners: dict[str, int] = {}  # The group of each file so far.
    parts: dict[int, Survey] = {}

    def source_number(group_number: int) -> int:
        """Return a group's position in ``Index.sources``. All of --val-data is one source."""
        return min(group_number, first_held) if weights else 0

    def config_of(number: int) -> DataConfig:
        paths = {"path": SEPARATOR.join(groups[number]), "val_path": None}
        return config.of_source(source_number(number)).model_copy(update=paths)

    validation: list[Prepared] = []  # No source trains on a row of these files.
    # --val-data comes first, so that its files can be left out of the other groups.
    for number, group in [*enumerate(held_groups, first_held), *enumerate(train_groups)]:
        is_held = number >= first_held

        def adjust(files: list[Candidate], is_held: bool = is_held) -> list[Candidate]:
            """Give the files of --val-data to it alone, and have them all read, whatever their names."""
            kept = [file for file in files if owners.get(_identity(file), 0) < first_held]
            return [replace(file, split="train") for file in kept] if is_held else kept

        if number == 0 and survey_files is survey_local:
            local = [at for at, paths in enumerate(train_groups) if not paths[0].startswith(SCHEME)]
            for at in local if len(local) > 1 else ():
                validation += _validation_files(config_of(at), tokenizer, on_progress)
        group_config = config_of(number)
        if group[0].startswith(SCHEME):
            part = survey_hub(group_config, tokenizer, adjust)
            part.origin = f"{SCHEME}{Location.parse(group[0]).repository}@{part.revision}/"
        else:
            # The files of --val-data are read as training files, but their rows must count as validation rows.
            rows = Overlap(overlap.validation, overlap.validation) if overlap and is_held else overlap
            part = survey_files(group_config, tokenizer, on_progress, adjust, rows, () if is_held else validation)
            if is_held:
                validation += [file.prepared for file in part.selection.files if file.prepared]
        if is_held or (held_groups and not weights):  # Nothing is held out of these files, so repeats do no harm.
            part.warnings.clear()
        for file in part.selection.files:
            owner = owners.setdefault(_identity(file), number)
            if owner != number:
                other = train_groups[owner][0]
                raise DataError(f"{file.name} is in both {other} and {group[0]}; give each file one source")
        parts[number] = part

    whole = Survey(Selection(), Index(1, [], []), {}, overlap=overlap)
    names = _names([group[0] for group in groups])
    for number, name in enumerate(names):
        _append(whole, parts[number], name, source_number(number), is_held=number >= first_held)
    _number_local_files(whole)
    if weights:
        source_names = names[:first_held]
        if held_groups:
            source_names.append("")
        whole.index = msgspec.structs.replace(whole.index, sources=source_names)
    return whole


def _validation_files(config: DataConfig, tokenizer: Tokenizer | None, on_progress: OnProgress) -> list[Prepared]:
    """Prepare the files of a local source that are named for validation."""
    selection = Selection([file for file in select_local(config).files if file.split == "validation"])
    prepare(selection, config, tokenizer, on_progress)
    return [file.prepared for file in selection.files if file.prepared]


def _number_local_files(whole: Survey) -> None:
    local = [(at, file.prepared) for at, file in enumerate(whole.selection.files) if file.prepared]
    for number, (at, prepared) in enumerate(local):
        name = numbered_name(number, len(local), prepared.suffix)
        whole.index.files[at] = msgspec.structs.replace(whole.index.files[at], name=name)


def _identity(file: Candidate) -> str:
    """Return what a file is recognised by in several sources: its hash on the Hub, or its real path."""
    return file.digest or os.path.realpath(str(file.found_at))


def _names(paths: Sequence[str]) -> list[str]:
    """Name each source by the end of its path, so that the names differ and fit into the name of a metric."""
    short_names = [_short_name(path) for path in paths]
    names = []
    for path, name in zip(paths, short_names, strict=True):
        # "en/train" and "de/train" need their folders. Local ones are numbered instead, because the index is served.
        if short_names.count(name) > 1 and path.startswith(SCHEME):
            name = "/".join(PurePosixPath(path).parts[-2:]).lstrip("/")
        names.append(name[-44:])
    return [f"{name}-{at + 1}" if names.count(name) > 1 or not name else name for at, name in enumerate(names)]


def _short_name(path: str) -> str:
    """Return a Hub name without its scheme and revision, or the last part of a local path."""
    if path.startswith(SCHEME):
        return re.sub(r"^hf://|@[^/]*", "", path)
    return PurePosixPath(path).name


def _append(whole: Survey, part: Survey, name: str, source: int, *, is_held: bool) -> None:
    """Add the files and shards of a source, whose name becomes the folder of its files."""

    def renamed(file: str) -> str:
        is_whole_source = f"/{name}".endswith(f"/{file}")
        return name if is_whole_source else f"{name}/{file}"

    part.first_shard = len(whole.index.shards)
    for file, indexed in zip(part.selection.files, part.index.files, strict=True):
        new_name = renamed(file.name)
        origin = part.origin + file.name if part.origin else None
        whole.selection.files.append(replace(file, name=new_name, split="validation" if is_held else file.split))
        whole.index.files.append(IndexedFile(new_name, indexed.pieces, indexed.column, origin))
    for shard in part.index.shards:
        is_validation = is_held or shard.is_validation
        whole.index.shards.append(Shard(shard.pieces, shard.tokens, shard.parts, is_validation, (), source))
    whole.selection.skipped |= {renamed(file): reason for file, reason in part.selection.skipped.items()}
    whole.broken |= {renamed(file): rows for file, rows in part.broken.items()}
    if part.origin:  # The files of a Hub data set have not been read, so the total is unknown.
        whole.documents = None
    elif whole.documents is not None:
        whole.documents |= {renamed(file): rows for file, rows in (part.documents or {}).items()}
    if not whole.first:
        whole.first = None if is_held else part.first
    whole.report.add(part.report)
    whole.warnings += [f"{printable(name)}: {warning}" for warning in part.warnings]
    whole.selection.warnings += part.selection.warnings
    whole.parts.append(part)
