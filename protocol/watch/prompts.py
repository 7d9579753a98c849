"""The prompts that an organiser gives an observer. The command line imports this, so it loads nothing heavy."""

from typing import Annotated

import msgspec

MAX_PROMPTS = 8
MAX_TURNS = 16
MAX_TEXT = 2000
"""The most characters in a prompt's text, in each of its turns, and in its reference."""
MAX_EXAMPLE = 40_000
MAX_BYTES = 1 << 21

_Text = Annotated[str, msgspec.Meta(max_length=MAX_TEXT)]


class Turn(msgspec.Struct, frozen=True):
    role: Annotated[str, msgspec.Meta(max_length=32)]
    content: _Text


class Prompt(msgspec.Struct, frozen=True):
    """A text or a conversation, and the answer that the organiser expects."""

    content: _Text | Annotated[tuple[Turn, ...], msgspec.Meta(min_length=1, max_length=MAX_TURNS)]
    reference: _Text | None = None
    example: Annotated[str, msgspec.Meta(max_length=MAX_EXAMPLE)] | msgspec.UnsetType = msgspec.UNSET
    """The prompt as training has it, in JSON, if ``content`` does not tell all: it has no tools, for example."""


Prompts = Annotated[list[Prompt], msgspec.Meta(max_length=MAX_PROMPTS)]
