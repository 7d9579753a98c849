"""Prepares and indexes data on a node. This is the only part of the organiser's tools that a node may call."""

from dataclasses import dataclass
from pathlib import Path

from atoll.node.data.index import Index
from atoll.node.data.tokens.tokenizer import Tokenizer
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import several

from .pinning import survey_of
from .selecting.candidates import LISTED


@dataclass(frozen=True)
class OwnIndex:
    index: Index
    paths: list[Path]
    """Where each local file of the index is."""
    warnings: list[str]
    """What has been left out of the files, which their shards no longer show."""


def own_index(config: DataConfig, tokenizer: Tokenizer | None, context: int | None) -> OwnIndex:
    """Index the data of ``config`` as its organiser would."""
    survey = survey_of(config, tokenizer, context)
    broken = [f"skipped {several(rows, 'broken row')} in {printable(name)}" for name, rows in survey.broken.items()]
    return OwnIndex(survey.index, survey.paths(), [*survey.warnings, *survey.report.lines(), *broken[:LISTED]])
