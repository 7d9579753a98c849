"""Builds the index of a data set on the Hugging Face Hub from its listing."""

import functools
import re
from collections.abc import Sequence
from typing import Any

from atoll.installation import hf
from atoll.node.data.formats.columns import NAMES
from atoll.node.data.formats.documents import check_features, format_of, needs_rows
from atoll.node.data.formats.report import Report
from atoll.node.data.formats.rows import column_key
from atoll.node.data.formats.streams import compression_of
from atoll.node.data.hub import Location, check_access, repository_of
from atoll.node.data.index import Index, IndexedFile, Shard, group, shard_size
from atoll.node.data.tokens.tokenizer import Tokenizer
from atoll.node.hub.access import hub_errors, retried
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import DataError, DataUnavailable
from atoll.protocol.base.printable import printable
from atoll.protocol.sync.file_list import FilePiece, split_paths

from .selecting.candidates import Candidate
from .selecting.selection import Adjust, select
from .survey import Survey

TEXT_SHARE = {"text": 1.0, "json": 0.8, "csv": 0.8, "arrow": 0.8, "parquet": 1.5}
"""The assumed bytes of text for each byte of an uncompressed file. Parquet compresses its columns itself."""
COMPRESSION_RATIO = 2.5
BYTES_PER_TOKEN = 4.5
FILES_PER_SHARD = 16


def survey_hub(config: DataConfig, tokenizer: Tokenizer | None, adjust: Adjust = list) -> Survey:
    """Build the index of a Hub data set from its file listing, without downloading any file.

    Raises:
        DataError: The data set is unknown or gated, or has no usable files.
        NetworkError: The Hub cannot be reached.
    """
    from huggingface_hub import HfApi, RepoFile

    name, revision, _ = repository_of(config)
    train = [Location.parse(text) for text in split_paths(config.path)]
    validation = [Location.parse(text) for text in split_paths(config.val_path)]
    candidates: dict[str, Candidate] = {}
    with hub_errors(name, "data set", DataUnavailable):
        api = HfApi()
        info = retried(lambda: api.dataset_info(name, revision=config.revision or revision, timeout=30))

        def list_folder(folder: str) -> list[Any]:
            return list(
                api.list_repo_tree(name, folder or None, recursive=True, revision=info.sha, repo_type="dataset")
            )

        for folder in sorted({_folder_to_list(place.path) for place in train + validation}):
            for entry in retried(functools.partial(list_folder, folder)):
                is_validation = any(place.holds(entry.path) for place in validation)
                is_wanted = is_validation or any(place.holds(entry.path) for place in train)
                if isinstance(entry, RepoFile) and is_wanted and "/." not in f"/{entry.path}":
                    candidates[entry.path] = Candidate(
                        entry.path,
                        entry.size,
                        digest=entry.lfs.sha256 if entry.lfs else entry.blob_id,
                        is_named=any(place.path == entry.path for place in train + validation),
                        split="validation" if is_validation else None,
                        root=next((place.path for place in train if place.holds(entry.path)), ""),
                    )
    listed = adjust([candidates[path] for path in sorted(candidates)])
    selection = select(listed, config.text_field, str(config.path), config, info.card_data)
    if validation and not any(file.split == "validation" for file in selection.files):
        raise DataError(f"{config.val_path} has no data files; correct --val-data")
    _check_listing(config.model_copy(update={"revision": info.sha}), selection.files, is_gated=bool(info.gated))
    has_answers = _check_card(name, info.card_data, config)
    files = [IndexedFile(file.name, [FilePiece(file.size, file.digest)]) for file in selection.files]
    size = shard_size(sum(file.size for file in files))
    train_files = sum(file.split == "train" for file in selection.files)
    shards = []
    for members, is_validation in group(files, train_files, size, FILES_PER_SHARD):
        tokens = sum(
            m.piece.size * (config.tokens_per_byte or _tokens_per_byte(m.file.name, tokenizer)) for m in members
        )
        stored = sum(member.piece.size for member in members)
        parts = 2 * stored // size if stored > 2 * size else 1
        shards.append(Shard(len(members), max(int(tokens), 2), parts, is_validation))
    may_hold_examples = config.columns or (has_answers and not config.text_field)
    example_shards = list(range(len(shards))) if may_hold_examples else []
    report = Report(notes=selection.notes)
    survey = Survey(selection, Index(1, files, shards), revision=info.sha, report=report, example_shards=example_shards)
    survey.listed_columns = _listed_columns(info.card_data) or frozenset()
    return survey


def _check_listing(config: DataConfig, files: Sequence[Candidate], *, is_gated: bool) -> None:
    """Refuse a listing without real hashes. Anybody can list a gated data set, but the Hub may then mask them."""
    masked = next((file for file in files if not re.fullmatch("[0-9a-f]{40}|[0-9a-f]{64}", file.digest or "")), None)
    if is_gated or masked is not None:
        check_access(config, (masked or files[0]).name)
    if masked is not None:
        raise DataError(
            f"the Hub does not reveal the hash of {printable(masked.name)} in {repository_of(config).repository}, so "
            f"the data cannot be pinned; if it is gated, accept its terms and log in with {hf('auth login')}, and "
            "otherwise check the mirror in HF_ENDPOINT"
        )


def _folder_to_list(path: str) -> str:
    """Return a folder that contains everything that ``path`` can match."""
    components = path.split("/")
    stop = next((at for at, text in enumerate(components) if re.search(r"[*?\[.]", text)), len(components))
    return "/".join(components[:stop])


def _listed_columns(card: Any) -> frozenset[str] | None:
    """Return the columns in a data set's card, or None if it has no such list."""
    try:
        return frozenset(column_key(feature["name"]) for feature in card["dataset_info"]["features"])
    except KeyError, TypeError:
        return None


def _check_card(name: str, card: Any, config: DataConfig) -> bool:
    """Return whether the data set's card lists answers, or raise :class:`DataError` if its columns cannot be used."""
    columns = _listed_columns(card)
    if columns is None:
        return False
    features = card["dataset_info"]["features"]
    check_features(name, features, config)
    answers = {name for role in ("messages", "output", "chosen") for name in NAMES[role]}
    return bool(answers & columns) or needs_rows(features, config)


def _tokens_per_byte(name: str, tokenizer: Tokenizer | None) -> float:
    expansion = COMPRESSION_RATIO if compression_of(name) else 1.0
    if (kind := format_of(name)) == "tokens":
        return expansion / 2
    bytes_per_token = 1.0 if tokenizer is None else tokenizer.bytes_per_token or BYTES_PER_TOKEN
    return expansion * TEXT_SHARE[kind] / bytes_per_token
