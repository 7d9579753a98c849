"""The public corpus of English text that a plan suggests, and assumes until it is given data."""

from dataclasses import dataclass

from atoll.node.data.schedule import MANY_EPOCHS
from atoll.node.models.data_config import MIX_MB
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.data.hub_survey import BYTES_PER_TOKEN, TEXT_SHARE
from atoll.organiser.data.traffic import DataCost
from atoll.protocol.base.units import format_count

from .units import LARGEST_BYTE_VOCABULARY

CORPUS = "hf://karpathy/fineweb-edu-100b-shuffle"
"""The sample of 100B tokens from FineWeb-Edu, shuffled and cut into files that are small enough to mix."""
FILES, FILE_BYTES = 1823, 94_000_000
SIZE = FILES * FILE_BYTES
ESTIMATED_TOKENS = SIZE * TEXT_SHARE["parquet"] / BYTES_PER_TOKEN
"""The subword tokens that signing sees in it. Its files are compressed better than most, so it has more."""
TOKENS_PER_BYTE = 0.55
"""A little less than it really has, because too high a figure pads sequences."""
FULL_CORPUS = "hf://HuggingFaceFW/fineweb-edu"
FULL_FOLDERS = {"sample/350BT": 350e9, "data": 1.3e12}
"""The larger parts of FineWeb-Edu, with their subword tokens."""


@dataclass(frozen=True)
class Suggestion:
    """A public corpus, the epochs that a run makes of it, and the ``data.tokens_per_byte`` that it needs, if any."""

    source: str
    epochs: float
    tokens_per_byte: float | None = None

    @property
    def words(self) -> list[str]:
        """The options that choose it."""
        if self.tokens_per_byte is None:
            return ["--data", self.source]
        return ["--data", self.source, "--set", f"data.tokens_per_byte={self.tokens_per_byte:g}"]

    def describe(self) -> str:
        text = " ".join(self.words)
        epochs = f"{self.epochs:.2g}" if self.epochs >= 0.01 else "less than 0.01"
        text += " (1 epoch)" if epochs == "1" else f" ({epochs} epochs)"
        return text if self.source == CORPUS else f"{text}, whose large files cost more disk and traffic"


def suggest(tokens: float, shape: ModelShape) -> Suggestion | None:
    """Return the smallest corpus that suffices for a pre-training run of so many tokens, if there is one."""
    tokens_per_subword = BYTES_PER_TOKEN if shape.vocab <= LARGEST_BYTE_VOCABULARY else 1
    subwords = tokens / tokens_per_subword
    choices = (
        Suggestion(CORPUS, subwords / ESTIMATED_TOKENS),
        Suggestion(CORPUS, subwords / (TOKENS_PER_BYTE * SIZE), TOKENS_PER_BYTE * tokens_per_subword),
        *(Suggestion(f"{FULL_CORPUS}/{folder}", subwords / size) for folder, size in FULL_FOLDERS.items()),
    )
    return next((choice for choice in choices if choice.epochs <= MANY_EPOCHS), None)


def data_for(tokens: float, shape: ModelShape) -> str:
    """Say how much data a pre-training run of so many tokens needs, and name a public corpus that is large enough."""
    amount = f"--data with {format_count(tokens / MANY_EPOCHS)} tokens"
    suggestion = suggest(tokens, shape)
    return amount if suggestion is None else f"{amount}, such as {suggestion.describe()}"


def assumed_cost(shape: ModelShape) -> DataCost:
    """Return what :data:`CORPUS` costs a node. A model that reads bytes is taken to be a trial on little data."""
    if shape.vocab <= LARGEST_BYTE_VOCABULARY:
        return DataCost()
    return DataCost(
        size=SIZE,
        bytes_per_token=SIZE / ESTIMATED_TOKENS,
        epoch_tokens=ESTIMATED_TOKENS,
        window=MIX_MB * 1_000_000,
        least_window=FILE_BYTES,
        file=FILE_BYTES,
    )
