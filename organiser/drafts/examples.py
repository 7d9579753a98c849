"""The size of a data set of examples, such as conversations, by which a fine-tuning run is sized."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from atoll.node.data.index import Shard
from atoll.node.data.mixture import Epoch
from atoll.node.data.sequences import Tally
from atoll.node.models.data_config import parse_weights
from atoll.organiser.data.survey import Survey

from . import scaling
from .data_checks import tokens_for

MOSTLY = 0.5


@dataclass(frozen=True)
class Examples:
    """The training examples of one epoch. Each sequence of any plain text beside them counts as one.

    Args:
        count: Their number.
        sequences: The sequences that they fill.
        longest: The tokens of the longest.
        context: The tokens of a sequence.
        fill: The share of the sequences that is not padding.
        system_share: The share of the conversations that have their own system prompt.
        is_text: Whether this is a source of a mixture that has only plain text.
        text_share: The share of the sequences that are plain text.
        sources: Each source of a mixture, with its share of the sequences. An epoch ends with the first of them.
    """

    count: int
    sequences: int
    longest: int
    context: int
    fill: float = 1.0
    is_text: bool = False
    sources: Sequence[tuple[float, Examples]] = ()
    system_share: float = 0.0
    text_share: float = 0.0

    @classmethod
    def of(cls, survey: Survey | None, weights: object = None) -> Examples | None:
        """Return those of a data set with this ``data.weights``, or None if it is plain text or was not counted."""
        if survey is None or survey.index.context is None:
            return None
        tally = survey.tally
        if tally is None or not tally.examples or not tally.sequences:
            return None
        index = survey.index
        context = survey.index.context
        if not weights:
            counted = cls._counted(tally, index.shards, context)
            return replace(counted, fill=survey.fill())._with_totals(survey)
        numbers = parse_weights(str(weights))
        sources = []
        for source, (weight, part) in enumerate(zip(numbers, survey.parts, strict=False)):
            shards = [shard for shard in index.shards if shard.source == source]
            counted = cls._counted(part.tally or Tally(), shards, context)
            if weight:
                sources.append((weight / sum(numbers), replace(counted, is_text=not part.example_shards)))
        return replace(cls._mixed(sources), fill=survey.fill(str(weights)))._with_totals(survey)

    @classmethod
    def dominant(cls, survey: Survey | None, weights: object = None) -> Examples | None:
        """Like :meth:`of`, but None if most of the data is plain text, and estimated if only a sample was read."""
        examples = cls.of(survey, weights)
        if examples is None and survey is not None and not weights:
            examples = cls._estimated(survey)
        return examples if examples is not None and examples.text_share <= MOSTLY else None

    @classmethod
    def _estimated(cls, survey: Survey) -> Examples | None:
        if survey.sample is None:
            return None
        tally, context = survey.sample
        sequences = max(sum(shard.tokens for shard in survey.index.shards if not shard.is_validation) // context, 1)
        count = max(sequences * tally.examples // max(tally.sequences, 1), sequences)
        return cls(count, sequences, tally.longest, context)

    def _with_totals(self, survey: Survey) -> Examples:
        return replace(self, system_share=survey.system_share())

    @classmethod
    def _counted(cls, tally: Tally, shards: Sequence[Shard], context: int) -> Examples:
        text = sum(shard.tokens for shard in shards if not (shard.sequences or shard.is_validation))
        windows = text // context
        count = max(tally.examples - tally.held_out_examples, tally.sequences) + windows
        sequences = tally.sequences + windows
        sequences = max(sequences, 1)
        return cls(max(count, 1), sequences, tally.longest, context, text_share=windows / sequences)

    @classmethod
    def _mixed(cls, sources: Sequence[tuple[float, Examples]]) -> Examples:
        sequences = min(source.sequences / share for share, source in sources)
        # The part of each source that an epoch of the mixture uses.
        used = [(sequences * share / source.sequences, source) for share, source in sources]
        return cls(
            count=round(sum(part * source.count for part, source in used)),
            sequences=round(sequences),
            longest=max(source.longest for _, source in sources),
            context=sources[0][1].context,
            sources=sources,
            text_share=sum(share for share, source in sources if source.is_text),
        )

    def unpacked(self) -> Examples:
        """Return these examples with a sequence for each. The weights of a mixture are then shares of the examples.

        Only the counts and the epochs of the result are valid.
        """
        if self.sources:
            return self._mixed([(share, source.unpacked()) for share, source in self.sources])
        return replace(self, sequences=self.count)

    @property
    def per_sequence(self) -> float:
        return self.count / self.sequences

    @property
    def mean_tokens(self) -> float:
        return self.fill * self.context / self.per_sequence

    @property
    def has_weighted_text(self) -> bool:
        return any(source.is_text for _, source in self.sources)

    @property
    def usual_epochs(self) -> float:
        """The epochs of a run that is given no length. In a mixture, the source with the largest weight decides."""
        if not self.sources:
            return scaling.tuning_epochs(self.count)
        share, main = max(self.sources, key=lambda source: source[0])
        sequences = min(source.sequences / own_share for own_share, source in self.sources)
        passes = share * sequences / main.sequences  # Over the main source, in an epoch of the mixture.
        if main.count <= scaling.NARROW_EXAMPLES and not main.is_text:
            return scaling.tuning_epochs(main.count) / passes
        # Whole epochs of a large source would repeat a small one hundreds of times.
        return scaling.tuning_epochs(passes * main.count)

    @property
    def most_epochs(self) -> float:
        """:func:`.data_checks.epoch_limit` for a run that fine-tunes on these examples."""
        return scaling.most_epochs(self.sequences * max((share for share, _ in self.sources), default=1.0))

    def trained(self, tokens: float | None, epochs: float | None) -> float:
        """Return the examples that a run of this length trains. Without a length, it has the usual epochs."""
        if tokens is None:
            epoch = Epoch(self.sequences * self.context)
            tokens = tokens_for(self.usual_epochs if epochs is None else epochs, epoch)
        return tokens * self.count / (self.sequences * self.context)
