"""The part of ``atoll data show`` that needs a model: examples with their trained tokens, and the numbers of tokens."""

import itertools
from typing import Any

import typer

from atoll.node.data.sequences import Tally
from atoll.node.data.shards import schedule_for
from atoll.node.data.tokens.packing import NO_LOSS, Packed
from atoll.node.data.tokens.tokenizer import ByteTokenizer, Tokenizer
from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.counting import first_documents
from atoll.organiser.data.survey import Survey
from atoll.protocol.base.printable import readable

OPEN, CLOSE = "⟦", "⟧"
"""The marks around trained tokens, which also show without colour."""


def view(survey: Survey, config: DataConfig, tokenizer: Tokenizer, context: int, count: int) -> dict[str, Any]:
    """Return the JSON fields that describe all of the data once, and the first ``count`` examples of each source."""
    index, tally = survey.index, survey.tally or Tally()
    schedule = schedule_for(config, index, context, is_bytes=isinstance(tokenizer, ByteTokenizer))
    units = sum(source.units for source in schedule.sources)
    uncounted = [shard for shard in index.shards if not shard.is_validation and not shard.sequences]
    counted = sum(sum(shard.sequences) for shard in index.shards)
    # A sequence of plain text shares one token with the next, and all others are trained.
    text = min((units - counted) * context, sum(shard.tokens for shard in uncounted))
    tokens = text + tally.tokens
    room = units * context + counted
    counts = {
        "trained_tokens": text + tally.trained,
        "padding_tokens": room - tokens,
        "padding": (room - tokens) / room,
        "truncated_examples": tally.truncated,
        "dropped_examples": tally.dropped + tally.rejected,
    }
    starts = [part.first_shard for name, part in zip(index.sources, survey.parts, strict=False) if name] or [0]
    by_source = [first_documents(survey, config, tokenizer, context, max(count, 1), shard) for shard in starts]
    has_examples = tally.has_examples or any(is_example for documents in by_source for _, is_example in documents)
    return {
        "context": context,
        "packing": config.packing if has_examples else None,
        "is_estimated": bool(uncounted),
        "sequences": units,
        "tokens": tokens,
        "unknown_share": survey.report.unknown_share,
        **(dict.fromkeys(counts) if has_examples and survey.tally is None else counts),
        "examples": [_example(ids, tokenizer) for documents in by_source for ids, _ in documents[:count]],
    }


def _example(packed: Packed, tokenizer: Tokenizer) -> dict[str, Any]:
    ids = (packed % NO_LOSS).tolist()
    mask = [at > 0 and token < NO_LOSS for at, token in enumerate(packed.tolist())]
    spans, end, shown = [], 0, 0
    for is_trained, run in itertools.groupby(mask):
        end += len(list(run))
        # A token's text can depend on those before it, and a character can span two tokens.
        text = tokenizer.decode(ids[:end]).rstrip("\ufffd" if end < len(ids) else "")
        spans.append({"text": text[shown:], "trained": is_trained})
        shown = len(text)
    return {"ids": ids, "trained": mask, "spans": spans}


def print_view(found: dict[str, Any], *, is_mixture: bool = False) -> None:
    """Print the result of :func:`view`, with the ``epoch_tokens`` that budgets count."""
    for number, example in enumerate(found["examples"], 1):
        counts = f"{len(example['ids']):,} tokens, {sum(example['trained']):,} of them {OPEN}trained{CLOSE}"
        typer.echo(f"\nexample {number}: {counts}")
        for span in example["spans"]:
            text = readable(span["text"])
            typer.echo(typer.style(OPEN + text + CLOSE, fg="green") if span["trained"] else text, nl=False)
        typer.echo()
    about = "about " if found["is_estimated"] else ""
    how = {"best-fit": ", packed by best fit", "single": ", one example each"}.get(found["packing"], "")
    sequences = f"{about}{found['sequences']:,} sequences at a context of {found['context']:,}{how}"
    epoch = f"{about}{found['epoch_tokens']:,} tokens with prompts and padding"
    if is_mixture:
        typer.echo(f"\none epoch: {epoch}, until a source is used up\nevery source once: {sequences}")
    else:
        typer.echo(f"\none epoch: {sequences}\nin a budget: {epoch}")
    typer.echo(f"unknown tokens: {found['unknown_share']:.1%}")
    if found["trained_tokens"] is None:
        typer.echo("the examples of this Hub data set are not counted; specify one of its files to see their numbers")
        return
    typer.echo(f"tokens: {about}{found['tokens']:,}, of which {found['trained_tokens']:,} are trained")
    typer.echo(f"padding: {found['padding']:.1%}")
    typer.echo(f"truncated examples: {found['truncated_examples']:,}; left out: {found['dropped_examples']:,}")
