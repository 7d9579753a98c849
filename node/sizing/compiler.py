"""Divides a card's memory between a trainer and the process that compiles its model meanwhile."""

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from atoll.node.models.spec import SHALLOW_VOCABULARY

from .device import LOGITS_AT_ONCE, DeviceMemory, Fit, Settings, device_memory, halvings
from .shape import ModelShape

TUNING = 256 << 20
"""The bytes with which Triton empties the card's cache while it times the variants of a kernel."""


class Division(NamedTuple):
    """How the two processes share the card until the code is compiled."""

    trainer: Settings
    compiler: Fit
    """Its capacity is all that the trainer leaves."""


def divide_memory(
    shape: ModelShape, settings: Settings, capacity: int, *, depth: int, sequences: range
) -> Division | None:
    """Return a division that fits, if there is one.

    The compiler's passes stay as large as they can, because the kernels are tuned for them and serve the whole run.
    The trainer is slower only for minutes.

    Args:
        shape: The model.
        settings: Those of the trainer.
        capacity: The bytes that both processes may take together.
        depth: The number of blocks in the compiler's model.
        sequences: The numbers of full sequences that the compiler's passes may have.
    """
    for size in reversed(sequences):
        wanted = replace(settings, micro_batch=size, optimizer="adamw", encoding_vectors=0, batch=None)
        memory = _compiler_memory(shape, wanted, depth)
        for frugal in _more_frugal(settings):
            room = capacity - device_memory(shape, frugal).total
            if room >= memory.total:
                return Division(frugal, Fit(wanted, memory, room))
    return None


def _more_frugal(settings: Settings) -> Iterator[Settings]:
    """Yield the settings that a trainer can take and leave again between two steps, the fastest first."""
    chunked = replace(settings, chunked_loss=True)
    for each in (settings, chunked, replace(chunked, checkpointing=True)):
        yield from halvings(each)


def _compiler_memory(shape: ModelShape, settings: Settings, depth: int) -> DeviceMemory:
    memory = device_memory(_shallow(shape, depth), settings)
    logits = settings.micro_batch * shape.context * shape.vocab
    if settings.chunked_loss:
        logits = min(logits, LOGITS_AT_ONCE)
    element = 4 if settings.precision == "float32" else 2  # The compiled loss needs nothing beyond the logits.
    temporaries = max(memory.temporaries, element * logits) + TUNING
    return replace(memory, optimizer=0, temporaries=temporaries)


def _shallow(shape: ModelShape, depth: int) -> ModelShape:
    """Return the shape of :func:`atoll.node.models.catalog.shallow_spec`."""
    tables = shape.embeddings * SHALLOW_VOCABULARY // shape.vocab

    def kept(parameters: int) -> int:
        return parameters * depth // shape.layers

    shallow = replace(shape, layers=depth, vocab=SHALLOW_VOCABULARY, embeddings=tables, experts=kept(shape.experts))
    if shape.frozen:
        return replace(shallow, trained=kept(shape.trained), frozen=tables + kept(shape.frozen - shape.embeddings))
    return replace(shallow, trained=tables + kept(shape.trained - shape.embeddings))
