"""Chooses the tokenizer of a large built-in model whose organiser has named none."""

from __future__ import annotations

from pathlib import Path

from atoll.node.data.pinning import sharded_table
from atoll.node.data.token_ids import holds_token_ids
from atoll.node.hub.access import cache_home, download_files, list_files, noted_digest
from atoll.node.models import files
from atoll.node.models.data_config import DataConfig
from atoll.node.models.presets import LICENCE, TOKENIZER
from atoll.protocol.base.errors import ConfigError, NetworkError
from atoll.protocol.base.filesystem import folder_digest

from .run_settings import NAMED_DATA, RunSettings
from .summaries import Notes

REVISION = "93efa2f097d58c2a74874c7e644dbc9b0cee75a2"
"""The commit is fixed, so that the vocabulary and the licence cannot change between two runs."""
VOCABULARY = 49_152
LARGE_PRESETS = ("60m", "150m", "400m", "1b")
"""In a smaller preset, the embeddings of a subword vocabulary would be several times as large as all layers."""

SUBWORDS_NOTE = f"tokenizer: that of {{}} ({LICENCE}), which the run serves to its nodes; see --tokenizer"
BYTES_NOTE = (
    "tokenizer: none, so each token is one byte, and the model reads about a quarter of the text for its compute; "
    f"--tokenizer {TOKENIZER} gives it subwords"
)


def bytes_notes(given: RunSettings) -> list[str]:
    """Return a note if a large model reads bytes although nobody has asked for that."""
    return [BYTES_NOTE] if _is_undecided(given) else []


def with_tokenizer(given: RunSettings) -> tuple[RunSettings, Notes]:
    """Return the settings of ``atoll plan`` and ``atoll host`` with their tokenizer, and what to say about it.

    Raises:
        DataError: The data is missing or unusable.
        NetworkError: The data is on the Hub, which cannot be reached.
    """
    if given.wants_bytes:
        return given, Notes(["tokenizer: none, so each token is one byte"])
    if not _is_undecided(given):
        return given, Notes()
    if given.data[0] in NAMED_DATA:
        return given, Notes.caution(BYTES_NOTE)
    if _is_tokenised(given):
        # Another tokenizer would accept many of the ids, and the export would then decode them to other words.
        note = "tokenizer: none; the data holds token ids, so name their tokenizer with --tokenizer"
        return given, Notes.caution(note)
    return _with_subwords(given)


def takes_subwords(given: RunSettings) -> bool:
    """Return whether ``plan`` and ``host`` give a model :data:`TOKENIZER`, unless its data holds token ids."""
    is_named = bool(given.values.keys() & {"data.path", "data.source"}) and given.data[0] in NAMED_DATA
    return _is_undecided(given) and not is_named


def before_data(given: RunSettings, *, is_drafted: bool) -> tuple[RunSettings, Notes]:
    """Like :func:`with_tokenizer` for settings without data, whose model is the one that it would be with text.

    Unless the run ``is_drafted``, only the size of the vocabulary matters, and nothing is downloaded.
    """
    if not takes_subwords(given):
        return with_tokenizer(given)
    if is_drafted:
        return _with_subwords(given)
    return given.with_defaults({"model.vocab": VOCABULARY}), Notes([SUBWORDS_NOTE.format(TOKENIZER)])


def _with_subwords(given: RunSettings) -> tuple[RunSettings, Notes]:
    try:
        folder = _local_copy()
    except (NetworkError, ConfigError) as error:
        warning = (
            "the model will read single bytes, about a quarter of the text for its compute, because the tokenizer "
            f"{TOKENIZER} is not available: {error}. Give --tokenizer DIR to use a copy, or --tokenizer bytes to "
            "accept this"
        )
        return given, Notes(["tokenizer: none, so each token is one byte"], [warning])
    return given.with_defaults({"model.tokenizer": str(folder)}), Notes([SUBWORDS_NOTE.format(TOKENIZER)])


def _is_undecided(given: RunSettings) -> bool:
    """Return whether the model is a large preset for which no option implies a vocabulary."""
    is_decided = given.wants_bytes or given.values.keys() & {"model.tokenizer", "model.vocab"}
    return given.model.preset in LARGE_PRESETS and not is_decided


def _is_tokenised(given: RunSettings) -> bool:
    table = sharded_table(given.data, None, given.values.get("data.text_field"))
    return holds_token_ids(DataConfig.from_table(given.data_fields() | table))


def _local_copy() -> Path:
    """Return a folder with the tokenizer. A run serves the files of a folder itself, so its nodes need no Hub."""
    # Exports show only the last part of the path, so that part names the tokenizer.
    folder = cache_home() / "tokenizers" / REVISION / TOKENIZER.replace("/", "--")
    complete = folder.with_name(f"{folder.name}.complete")
    with files.cache_errors():
        if folder.is_dir() and noted_digest(complete) == folder_digest(folder):
            return folder
    try:
        sizes = list_files(TOKENIZER, REVISION, "tokenizer").sizes
    except NetworkError:
        if folder.is_dir() and complete.exists() and complete.stat().st_size == 0:  # 0.7.0 cached it with no digest.
            return folder
        raise
    wanted = {name: sizes[name] for name in files.select("tokenizer", sizes)}
    paths = download_files(TOKENIZER, REVISION, wanted)
    with files.cache_errors():
        for name, path in paths.items():
            files.link(path, folder / name, copy=True)
        complete.write_text(folder_digest(folder))
    return folder
