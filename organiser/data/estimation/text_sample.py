"""Draws text from all over the training data. Of a data set on the Hub, it downloads only a few megabytes more."""

import itertools
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import cast

from atoll.node.data.formats.documents import Chunk, Reader, find_columns
from atoll.node.data.formats.streams import Source
from atoll.node.data.hub import address_of
from atoll.node.data.index import Member
from atoll.node.data.shards import source_of
from atoll.node.models.data_config import DataConfig, parse_weights
from atoll.protocol.base.errors import DataError, DataUnavailable

from ..pinning import survey_files
from .remote_file import RemoteFile

LOCAL_PLACES, HUB_PLACES = 32, 4
"""A source is read at so many places. Each one on the Hub costs a few requests and megabytes."""
HUB_FILES_PER_PLACE = 16


class TextSampler:
    """The training text of a ``[data]`` table. Of local files it sees the prepared form, as volunteers do.

    Raises:
        DataError: A source is missing or has no usable files.
        NetworkError: The Hub cannot be reached.
    """

    def __init__(self, config: DataConfig) -> None:
        survey = survey_files(config, None)
        self._config = config.model_copy(update={"revision": survey.revision})
        self._paths = [file.trained_path for file in survey.selection.files]
        self._sources: dict[int, list[Member]] = defaultdict(list)
        for shard, members in zip(survey.index.shards, survey.index.members(), strict=True):
            if not shard.is_validation:
                self._sources[shard.source] += members
        self.size = sum(map(_size, self._sources.values()))
        """The bytes in which the data is stored."""

    def draw(self, size: int) -> list[str]:
        """Return about ``size`` bytes of text, or all of it. Each source has its share, and every call the same."""
        weights = parse_weights(self._config.weights or "1")
        texts: list[str] = []
        for number, members in self._sources.items():
            text_per_byte = size * weights[number] / sum(weights) / max(_size(members), 1)
            for neighbours in self._places(members):
                texts += self._first_texts(neighbours, number, round(text_per_byte * _size(neighbours)))
        return texts

    def _places(self, members: Sequence[Member]) -> Iterator[list[Member]]:
        """Divide the pieces of a source into stretches of about equal bytes."""
        count = LOCAL_PLACES if all(self._paths[member.number] for member in members) else HUB_PLACES
        starts = itertools.accumulate((member.piece.size for member in members), initial=0)
        total = max(_size(members), 1)
        for _, placed in itertools.groupby(zip(starts, members, strict=False), lambda pair: pair[0] * count // total):
            yield [member for _, member in placed]

    def _first_texts(self, members: Sequence[Member], source_number: int, size: int) -> Iterator[str]:
        """Yield the first ``size`` bytes of the text of some pieces."""
        usable = [one for at, one in enumerate(members) if self._paths[one.number] or at < HUB_FILES_PER_PLACE]
        for chunk in itertools.chain.from_iterable(self._read(member, source_number) for member in usable):
            data = (chunk.text if chunk.example is None else chunk.example.preview()).encode(errors="ignore")
            yield data[:size].decode(errors="ignore")
            size -= len(data)
            if size <= 0:
                return

    def _read(self, member: Member, source_number: int) -> Iterator[Chunk]:
        config = self._config.of_source(source_number)
        if path := self._paths[member.number]:
            yield from Reader(config).read(source_of(member, path), member.file.column or "")
            return
        remote = RemoteFile(*address_of(self._config, member.file), member.piece.size)
        source = Source(member.file.name, cast(Path, remote))
        try:
            yield from Reader(config).read(source, find_columns(source, config))
        except DataUnavailable:
            raise
        except DataError:  # Damage is reported when the data is pinned or trained.
            return


def _size(members: Sequence[Member]) -> int:
    return sum(member.piece.size for member in members)
