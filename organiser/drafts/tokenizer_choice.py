"""Chooses the tokenizer of a large built-in model whose organiser has named none: a public one, or its own."""

import hashlib
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import atoll
from atoll.node.data.paths import absolute
from atoll.node.hub.access import cache_home, download_files, list_files, noted_digest
from atoll.node.models import files
from atoll.node.models.data_config import DataConfig
from atoll.node.models.presets import LICENCE, TOKENIZER
from atoll.organiser.data.estimation.text_sample import TextSampler
from atoll.organiser.data.learned_tokenizer import bytes_per_token, learn_tokenizer
from atoll.organiser.data.pinning import sharded_table
from atoll.organiser.data.token_ids import holds_token_ids
from atoll.protocol.base.errors import ConfigError, NetworkError
from atoll.protocol.base.filesystem import folder_digest
from atoll.protocol.base.private_files import make_private_folder

from .draft import Draft
from .draft_to_manifest import NAMED_DATA, data_fields, data_paths
from .summaries import Notes

REVISION = "93efa2f097d58c2a74874c7e644dbc9b0cee75a2"
"""The commit is fixed, so that the vocabulary and the licence cannot change between two runs."""
VOCABULARY = 49_152
LARGE_PRESETS = ("60m", "150m", "400m", "1b")
"""In a smaller preset, the embeddings of a subword vocabulary would be several times as large as all layers."""
PROBE_BYTES, SAMPLE_BYTES = 1 << 18, 1 << 25
"""The text on which tokenizers are compared, and that from which one is learned."""
SUITABLE_BYTES_PER_TOKEN = 3.0
"""From here on the default is kept without a comparison. It has 4 to 5 in English prose, and 1.2 in Korean."""
MIN_GAIN = 1.5
"""A learned tokenizer must hold so many times the text in a token. The default is known to other tools and models."""

SUBWORDS_NOTE = f"tokenizer: that of {{}} ({LICENCE}), which the run serves to its nodes; see --tokenizer"
BYTES_NOTE = (
    "tokenizer: none, so each token is one byte, and the model reads about a quarter of the text for its compute; "
    f"--tokenizer {TOKENIZER} gives it subwords"
)


def bytes_notes(draft: Draft) -> list[str]:
    """Return a note if a large model reads bytes although nobody has asked for that."""
    return [BYTES_NOTE] if _is_undecided(draft) else []


def with_tokenizer(draft: Draft) -> tuple[Draft, Notes]:
    """Return the settings of ``atoll plan`` and ``atoll host`` with their tokenizer, and what to say about it.

    Raises:
        DataError: The data is missing or unusable.
        NetworkError: The data is on the Hub, which cannot be reached.
    """
    if draft.wants_bytes:
        return draft, Notes(["tokenizer: none, so each token is one byte"])
    if not _is_undecided(draft):
        return draft, Notes()
    if data_paths(draft)[0] in NAMED_DATA:
        return draft, Notes.caution(BYTES_NOTE)
    data = DataConfig.from_table(data_fields(draft) | _data_table(draft))
    if holds_token_ids(data):
        # Another tokenizer would accept many of the ids, and the export would then decode them to other words.
        note = "tokenizer: none; the data holds token ids, so name their tokenizer with --tokenizer"
        return draft, Notes.caution(note)
    return _with_subwords(draft, data)


def takes_subwords(draft: Draft) -> bool:
    """Return whether ``plan`` and ``host`` give a model :data:`TOKENIZER`, unless its data holds token ids."""
    is_named = bool(draft.values.keys() & {"data.path", "data.source"}) and data_paths(draft)[0] in NAMED_DATA
    return _is_undecided(draft) and not is_named


def before_data(draft: Draft, *, is_drafted: bool) -> tuple[Draft, Notes]:
    """Like :func:`with_tokenizer` for settings without data, whose model is the one that it would be with text.

    Unless the run ``is_drafted``, only the size of the vocabulary matters, and nothing is downloaded.
    """
    if not takes_subwords(draft):
        return with_tokenizer(draft)
    if is_drafted:
        return _with_subwords(draft)
    assumed = {"model.vocab": VOCABULARY, "model.architecture": "qwen3"}
    return draft.with_defaults(assumed), Notes([SUBWORDS_NOTE.format(TOKENIZER)])


def with_stand_in(draft: Draft) -> tuple[Draft, Notes]:
    """Like :func:`with_tokenizer` for a model of which only the size is known, and which is taken to read subwords."""
    if draft.wants_bytes or "model.tokenizer" in draft.values or data_paths(draft)[0] == "private":
        return with_tokenizer(draft)
    try:
        folder = _local_copy()
    except (NetworkError, ConfigError) as error:
        raise type(error)(
            f"the data is counted with the tokenizer {TOKENIZER}, which is not available: {error}. Give "
            "--tokenizer DIR to use another"
        ) from None
    note = f"tokens: counted with the tokenizer of {TOKENIZER}; see --tokenizer"
    return draft.with_defaults({"model.tokenizer": str(folder)}), Notes.caution(note)


def _with_subwords(draft: Draft, data: DataConfig | None = None) -> tuple[Draft, Notes]:
    try:
        folder = _local_copy()
    except (NetworkError, ConfigError) as error:
        warning = (
            "the model will read single bytes, about a quarter of the text for its compute, because the tokenizer "
            f"{TOKENIZER} is not available: {error}. Give --tokenizer DIR to use a copy, or --tokenizer bytes to "
            "accept this"
        )
        return draft, Notes(["tokenizer: none, so each token is one byte"], [warning])
    notes = Notes([SUBWORDS_NOTE.format(TOKENIZER)])
    if data is not None:
        folder, notes = _better_than(folder, data) or (folder, notes)
    return draft.with_defaults({"model.tokenizer": str(folder)}), notes


def _better_than(default: Path, data: DataConfig) -> tuple[Path, Notes] | None:
    """Return a tokenizer that is learned from the data and what to say about it, if ``default`` suits it badly."""
    sampler = TextSampler(data)
    if sampler.size < PROBE_BYTES:  # So little text says little about its language.
        return None
    probe = sampler.draw(PROBE_BYTES)
    usual = bytes_per_token(default, probe)
    if not 0 < usual < SUITABLE_BYTES_PER_TOKEN:
        return None
    learned = _learned(sampler.draw(SAMPLE_BYTES))
    own = bytes_per_token(learned, probe)
    if own < MIN_GAIN * usual:
        return None
    note = (
        f"tokenizer: learned from the data, of which a token holds {own:.1f} bytes instead of {usual:.1f}; its "
        f"vocabulary lists the data's common words, also in exports; --tokenizer {TOKENIZER} keeps the usual one"
    )
    return learned, Notes.caution(note)


def _learned(texts: Sequence[str]) -> Path:
    """Return a folder with the tokenizer of these texts. It is learned once, so a plan and its run have the same."""
    key = hashlib.sha256(repr((atoll.__version__, VOCABULARY, texts)).encode()).hexdigest()[:32]
    folder = cache_home() / "tokenizers" / key / "learned-from-the-data"
    complete = folder.with_name(f"{folder.name}.complete")
    with files.cache_errors():
        if folder.is_dir() and noted_digest(complete) == folder_digest(folder):
            return folder
        print(
            f"learning a tokenizer from a sample of the data, to compare it with that of {TOKENIZER}", file=sys.stderr
        )
        make_private_folder(folder.parent)
        with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
            learn_tokenizer(texts, VOCABULARY, Path(temporary))
            for path in Path(temporary).iterdir():
                with files.new_file(folder / path.name) as new:
                    path.rename(new)
        complete.write_text(folder_digest(folder))
    return folder


def _is_undecided(draft: Draft) -> bool:
    """Return whether the model is a large preset for which no option implies a vocabulary."""
    is_decided = draft.wants_bytes or draft.values.keys() & {"model.tokenizer", "model.vocab"}
    return draft.model_choice.preset in LARGE_PRESETS and not is_decided


def _data_table(draft: Draft) -> dict[str, Any]:
    return sharded_table(
        data_paths(draft), absolute(draft.values.get("data.val_path")), draft.values.get("data.text_field")
    )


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
