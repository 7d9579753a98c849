"""Tokenises documents into one stream, with an end-of-text token after each, and marks the tokens without loss."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.errors import DataError

from .documents import Chunk
from .tokenizer import PretrainedTokenizer, Tokenizer

NO_LOSS = 1 << 31
"""The bit that is set in a packed token whose prediction does not count towards the loss."""
BATCH = 1 << 18
"""Characters that are passed to the tokenizer at once."""

Packed = NDArray[np.uint32]


def pack(chunks: Iterable[Chunk], tokenizer: Tokenizer) -> Iterator[Packed]:
    """Yield the packed tokens of each chunk. A conversation that the chat template rejects yields no tokens.

    Raises:
        DataError: The data does not fit the tokenizer.
    """
    batch: list[Chunk] = []
    size = 0
    for chunk in chunks:
        batch.append(chunk)
        size += chunk.size
        if size >= BATCH:
            yield from _pack_batch(batch, tokenizer)
            batch, size = [], 0
    yield from _pack_batch(batch, tokenizer)


def check_ids(ids: bytes, tokenizer: Tokenizer) -> Packed:
    """Return the token ids of a pre-tokenised file, or raise :class:`DataError` if the tokenizer lacks one."""
    tokens = np.frombuffer(ids, "<u2")
    if (largest := int(tokens.max())) >= tokenizer.size:
        raise DataError(
            f"the tokenised data holds the token id {largest}, but the run's tokenizer has only {tokenizer.size} "
            "tokens; name the tokenizer that wrote it with --tokenizer (nanoGPT uses openai-community/gpt2)"
        )
    return tokens.astype(np.uint32)


def _pack_batch(chunks: list[Chunk], tokenizer: Tokenizer) -> Iterator[Packed]:
    texts = [chunk.text for chunk in chunks if chunk.text]
    encoded: Iterator[Any]
    if isinstance(tokenizer, PretrainedTokenizer) and texts:
        encoded = iter(tokenizer.backend(texts, add_special_tokens=False, verbose=False)["input_ids"])
    else:
        encoded = (np.frombuffer(text.encode(), np.uint8) for text in texts)
    end = np.array([tokenizer.end_of_text], np.uint32)
    for chunk in chunks:
        if chunk.ids:
            yield check_ids(chunk.ids, tokenizer)
        elif chunk.messages:
            yield _pack_conversation(chunk.messages, tokenizer)
        else:
            tokens = np.asarray(next(encoded), np.uint32)
            yield np.concatenate([tokens, end]) if chunk.is_last else tokens


def _pack_conversation(messages: list[dict[str, Any]], tokenizer: Tokenizer) -> Packed:
    if not isinstance(tokenizer, PretrainedTokenizer) or not tokenizer.backend.chat_template:
        raise DataError(
            "the data holds conversations, but the run's tokenizer has no chat template; choose an instruction-tuned "
            "model with --model or its tokenizer with --tokenizer, or another column with --text-field"
        )
    from jinja2 import TemplateError

    backend = tokenizer.backend
    try:
        if re.search(r"\{%-?\s*generation\s*-?%\}", backend.get_chat_template()):
            encoded = backend.apply_chat_template(messages, return_dict=True, return_assistant_tokens_mask=True)
            counts = np.array(encoded["assistant_masks"], bool)
        else:
            text, spans = _assistant_spans(messages, backend)
            encoded = backend(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
            starts, ends = np.array(encoded["offset_mapping"], np.int64).reshape(-1, 2).T
            counts = np.zeros(len(starts), bool)
            for start, end in spans:
                counts |= (ends > start) & (starts < end)
    except (TemplateError, TypeError):
        return np.empty(0, np.uint32)
    tokens = np.array(encoded["input_ids"], np.uint32)
    if tokenizer.end_of_text not in tokens[-1:]:
        tokens, counts = np.append(tokens, np.uint32(tokenizer.end_of_text)), np.append(counts, False)
    tokens[~counts] |= NO_LOSS
    return tokens


def _assistant_spans(messages: list[dict[str, Any]], backend: Any) -> tuple[str, list[tuple[int, int]]]:
    """Render a conversation, and find the characters of each assistant turn, including the marker that ends it."""

    def render(turns: list[dict[str, Any]], prompt: bool = False) -> str:
        return backend.apply_chat_template(turns, tokenize=False, add_generation_prompt=prompt) if turns else ""

    text, spans, cursor = render(messages), [], 0
    for at, turn in enumerate(messages):
        content = turn["content"].strip()
        if turn["role"] != "assistant":
            cursor = found + len(content) if (found := text.find(content, cursor)) >= 0 else cursor
            continue
        before, through = render(messages[:at], prompt=True), render(messages[: at + 1])
        if len(before) > len(render(messages[:at])) and text.startswith(through) and through.startswith(before):
            start, cursor = len(before), len(through.rstrip())
        else:
            # The template has no generation prompt, or renders a turn differently once others follow it.
            content = content if content in text[cursor:] else content.rpartition("</think>")[2].strip()
            if not content or (start := text.find(content, cursor)) < 0:
                continue
            cursor = start + len(content)
            rest = text[cursor:].lstrip()
            if marker := next((token for token in backend.all_special_tokens if rest.startswith(token)), None):
                cursor = len(text) - len(rest) + len(marker)
        spans.append((start, cursor))
    return text, spans
