"""Says what the validation set costs to download, and when files are too large to mix."""

import math

from atoll.node.models.data_config import MIX_MB, DataConfig
from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import human_bytes

from ..index import Index
from ..mixture import Mixture
from ..schedule import GROUP, Schedule
from .interleaving import FEWEST_OPEN

NOTABLE_DOWNLOAD = 100_000_000
"""The bytes from which the download for the validation set is mentioned."""


def validation_lines(index: Index, schedule: Schedule | Mixture) -> list[str]:
    """Return a line that says what an observer reads for the validation set, if that is much."""
    members = index.members()
    read = [member for shard in {part.shard for part in schedule.validation} for member in members[shard]]
    size = sum(member.piece.size for member in read)
    if size < NOTABLE_DOWNLOAD:
        return []
    files = len({member.number for member in read})
    return [f"validation: from {files:,} of the files, for which an observer downloads {human_bytes(size)}"]


def mixing_remedy(data: DataConfig) -> str:
    size = math.ceil((data.mix_mb or MIX_MB) / GROUP)
    return (
        f"If they differ, as by language or source, shuffle the rows across them, split them into files of {size:,} MB "
        "or less, or use local, uncompressed JSON Lines"
    )


def validation_warnings(index: Index, schedule: Schedule | Mixture) -> list[str]:
    """Return a warning for each source of whose files the validation loss can cover only a few."""
    warnings = []
    for number, (name, source) in enumerate(zip(schedule.names, schedule.sources, strict=True)):
        is_in_total = not name or "" not in schedule.names  # With --val-data, only that counts.
        kinds = [shard.is_validation for shard in index.shards if shard.source == number and shard.parts > 1]
        files = kinds.count(source.has_validation_files)
        used = len({part.shard for part in source.validation})
        if is_in_total and used < min(files, FEWEST_OPEN):
            warnings.append(
                f"the validation set of {printable(name) or 'the data'} comes from only {used} of {files:,} large "
                "files; if they differ, give a small sample of all with --val-data"
            )
    return warnings


def mixing_warnings(
    data: DataConfig, index: Index, schedule: Schedule | Mixture, tokens: float | None, nodes: int
) -> list[str]:
    """Return a warning for each source whose files are too large to mix. ``tokens`` is the budget, if it is known."""
    weights = schedule.weights if isinstance(schedule, Mixture) else [1]
    warnings = []
    for number, weight in enumerate(weights):
        source = schedule.sources[number]
        if not weight or not source.interleaving.is_coarse:
            continue
        size = source.interleaving.usual_size
        at_once = max(source.interleaving.window / size, 1)
        files = sum(shard.source == number and not shard.is_validation for shard in index.shards)
        facts = [f"a node reads about {at_once:.0f} of {files:,} at a time"]
        if tokens is not None:
            epochs = tokens * weight / sum(weights) / (source.units * source.context)
            starts = nodes if data.epoch_units else 1
            facts.append(f"the whole run about {min(epochs * files + starts * at_once, files):,.0f}")
        name = printable(schedule.names[number]) or "the data"
        warnings.append(
            f"the files of {name} are too large to mix ({human_bytes(size)} each): {', and '.join(facts)}. "
            f"{mixing_remedy(data)}. Or mix more with data.mix_mb={math.ceil(GROUP * size / 1e6)} "
            "(after --set in a new run), which costs the nodes more downloads and disk space"
        )
    return warnings
