"""Names what a manifest without ``examples`` or the newest ``reader`` trains wrongly. Such a run keeps its tokens."""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterable, Iterator

from atoll.node.models.data_config import NEWEST_READER, DataConfig
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import printable
from atoll.protocol.sync.file_list import split_paths

from .candidates import Candidate
from .formats.columns import NAMES, is_examples
from .formats.documents import SAMPLE_ROWS, Chunk, Reader, find_column, find_columns, format_of
from .formats.examples import PREFERENCE, UNPAIRED
from .formats.streams import Source
from .index import Index
from .selection import assign_splits, local_candidates, mark_titles
from .tokens.packing import Encoder
from .tokens.templates import template_of
from .tokens.tokenizer import Tokenizer

MAX_FILES = 4
"""The most files that are looked into."""
COMPARED_ROWS = 1000
"""The first rows of a file that are read both as the run does and as a new run would."""
RENDERED_ROWS = 20
"""The first conversations among them that are also tokenised in both ways."""
REMEDY = "The run keeps its tokens. A new manifest from `atoll manifest new` has none of these faults."
CUT = (
    "conversations are cut at the end of each sequence and attend to each other, and the loss can miss an answer or "
    "its end-of-turn token"
)
JOINED = "prompts and answers are joined with a newline as plain text, and the prompts are trained too"
MISREAD = "rows of {} are misread, as happens to NaN, empty, masked or nested answers, choices and other formats"
TEMPLATE = "the chat template drops reasoning or rows with tools, or the header that it appends is trained"
NO_BOS = "documents lack the BOS token that the tokenizer puts before a text"


def find_faults(
    config: DataConfig, tokenizer: Tokenizer | None, columns: Iterable[str | None] = (), sources: Iterable[Source] = ()
) -> list[str]:
    """Return a sentence for each known fault in how a run reads its data.

    Args:
        config: The run's data.
        tokenizer: The run's tokenizer, if it is at hand.
        columns: The column of each file in the index.
        sources: The beginnings of data files that are on this machine. They reveal more than the index.
    """
    sources = list(itertools.islice((source for source in sources if source.is_first), MAX_FILES))
    if config.examples:
        if config.has_third_reader:
            return []
        differences = [_difference_to_new_run(config, tokenizer, source) for source in sources]
        return [fault for fault in differences if fault][:1]
    keys = list(dict.fromkeys(column for column in (*columns, config.text_field) if column))
    faults: list[str] = []
    kinds = set()
    for source in sources:
        kinds.add(format_of(source.name))
        with contextlib.suppress(DataError):
            keys.append(column := find_column(source, config.text_field))
            faults += _of_file(config, source, column)
    is_chat = CUT in faults or any(key in NAMES["messages"] for key in keys)
    if is_chat:
        faults = [CUT, *faults]
    elif any("," in key for key in keys):
        faults = [JOINED, *faults]
    if tokenizer is not None and tokenizer.start and not is_chat and kinds != {"tokens"}:
        faults.append(NO_BOS)
    return list(dict.fromkeys(faults))


def held_out_faults(config: DataConfig, index: Index) -> list[str]:
    """Return a sentence if the run trains on files that a new run would hold out."""
    has_card = any(os.path.isfile(os.path.join(path, "README.md")) for path in split_paths(config.path))
    if config.reader and (config.weights or not has_card):  # The second reader differs only in how it reads cards.
        return []
    held_out: set[str] = set()
    for shard, members in zip(index.shards, index.members(), strict=True):
        if shard.is_validation:
            held_out |= {member.file.name for member in members}
    trained = {file.name for file in index.files} - held_out
    files = [Candidate(file.name, file.size) for file in index.files]
    with contextlib.suppress(DataError):  # Only the files themselves have a card beside them.
        files = local_candidates(split_paths(config.path), split_paths(config.val_path)) or files
    mark_titles([file for file in files if file.path is not None])
    with contextlib.suppress(DataError):
        skipped = assign_splits(files)
        not_for_training = [file.name for file in files if file.split != "train" or file.name in skipped]
        if names := [name for name in not_for_training if name in trained]:
            return [f"it trains on {printable(', '.join(names[:3]))}, which is not in the data set's training split"]
    return []


def _difference_to_new_run(config: DataConfig, tokenizer: Tokenizer | None, source: Source) -> str | None:
    """Return how the first rows of a file differ from what a new run makes of them."""
    if format_of(source.name) in ("text", "tokens"):
        return None
    if config.weights and "|" in (config.columns or ""):  # Each source has its own columns.
        return None
    newest = config.model_copy(update={"reader": NEWEST_READER})
    try:
        chunks = _first_chunks(config, source)
        if chunks != _first_chunks(newest, source):
            return MISREAD.format(printable(source.name))
        chats = [chunk for chunk in chunks if chunk.example and chunk.example.messages][:RENDERED_ROWS]
        if config.reader or tokenizer is None or template_of(tokenizer, config) is None:
            return None
        if _token_ids(config, tokenizer, chats) != _token_ids(newest, tokenizer, chats):
            return TEMPLATE
    except DataError as error:
        return f"a new run would refuse this data: {error}"
    return None


def _first_chunks(config: DataConfig, source: Source) -> list[Chunk]:
    chunks = Reader(config).read(source, find_columns(source, config))
    return list(itertools.islice(chunks, COMPARED_ROWS))


def _token_ids(config: DataConfig, tokenizer: Tokenizer, chunks: list[Chunk]) -> list[list[int]]:
    return [tokens.tolist() for tokens, _ in Encoder(tokenizer, config).encode(chunks)]


def _words(chunks: list[Chunk]) -> list[list[str]]:
    return [chunk.text.split() for chunk in chunks]


def _of_file(config: DataConfig, source: Source, old_column: str) -> Iterator[str]:
    """Compare the first rows of a file as the run reads them with the same rows as a new run would."""
    new_config = config.model_copy(update={"examples": True})
    try:
        column = find_columns(source, new_config)
    except DataError as error:
        yield f"a new run would refuse this data: {error}"
        return
    if format_of(source.name) == "tokens":
        if column:
            yield f"token ids of the type {column} are read as 16-bit ids"
        return
    if format_of(source.name) == "text":
        return
    reader = Reader(new_config)
    old = list(itertools.islice(Reader().read(source, old_column), SAMPLE_ROWS))
    new = list(itertools.islice(reader.read(source, column), SAMPLE_ROWS))
    is_chat = any(chunk.messages for chunk in old)
    if is_chat:
        yield CUT
    if PREFERENCE in reader.report.notes:
        yield "the chosen answers of preference data are not trained"
    elif is_examples(column) and not is_chat and "," not in old_column:
        yield f"only the column {old_column} is trained, although the rows are examples ({column})"
    elif not is_examples(column) and not is_chat and _words(old) != _words(new):
        yield "rows or columns of the table are lost, as happens to a CSV file without a header"
    if UNPAIRED in reader.report.notes:
        yield "answers that are labelled as bad are trained"
    examples = [chunk.example for chunk in new if chunk.example is not None]
    keys = {key for example in examples for turn in example.messages for key in turn}
    if "tool_calls" in keys or any("tools" in example.variables for example in examples):
        yield "the definitions of tools are left out, and tool calls may be lost or not trained"
    if "reasoning_content" in keys:
        yield "the reasoning of answers is left out"
    if "weight" in keys:
        yield "answers with the weight 0 are trained"
    if any(example.is_instruction and len(example.messages) > 2 for example in examples):
        yield "the columns system and history are left out"
