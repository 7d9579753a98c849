"""Downloads the files of a data set on the Hugging Face Hub."""

import fnmatch
import re
from pathlib import Path
from typing import NamedTuple

from atoll.node.hub.access import REPOSITORY, REVISION, download_checked, hub_errors, retried
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import DataError, DataUnavailable
from atoll.protocol.base.printable import printable
from atoll.protocol.sync.file_list import FilePiece, split_paths
from atoll.protocol.sync.locations import SCHEME

from .index import Index, IndexedFile


class Location(NamedTuple):
    """The parts of ``hf://OWNER/NAME@REVISION/PATH``. The path is a folder, a file or a pattern, and may be empty."""

    repository: str
    revision: str | None
    path: str

    @classmethod
    def parse(cls, text: str) -> Location:
        match = re.fullmatch(r"hf://(?:datasets/)?([^/@]+(?:/[^/@]+)?)(?:@([^/]+))?(?:/(.*))?", text)
        if match is None or not re.fullmatch(REPOSITORY, match[1]):
            raise DataError(f"{printable(text)} does not specify a Hub data set; write hf://OWNER/NAME")
        return cls(match[1], match[2], (match[3] or "").strip("/"))

    def holds(self, name: str) -> bool:
        return not self.path or name.startswith(f"{self.path}/") or fnmatch.fnmatchcase(name, self.path)


def repository_of(config: DataConfig) -> Location:
    """Return the first location of ``config``, after checking that all are in the same repository and revision."""
    first, *others = map(Location.parse, (split_paths(config.path) or [""]) + split_paths(config.val_path))
    if any(other[:2] != first[:2] for other in others):
        raise DataError("the paths specify several Hub data sets where only one can be read; give each its own --data")
    return first


def address_of(config: DataConfig, file: IndexedFile) -> tuple[DataConfig, str]:
    """Return the table and the name with which a Hub file of an index is downloaded."""
    if file.origin is None:
        return config, file.name
    repository, revision, name = Location.parse(file.origin)
    commit = revision if re.fullmatch(REVISION, revision or "") else None
    return config.model_copy(update={"path": SCHEME + repository, "val_path": None, "revision": commit}), name


def check_access(config: DataConfig, name: str) -> None:
    """Ask the Hub whether this user may download the file ``name``. Raises as :func:`download` does."""
    from huggingface_hub import get_hf_file_metadata

    with hub_errors(repository_of(config).repository, "data set", DataUnavailable):
        retried(lambda: get_hf_file_metadata(file_url(config, name), retry_on_errors=True))


def check_sources(config: DataConfig, index: Index) -> None:
    """Do :func:`check_access` for each Hub data set of an index."""
    first_files: dict[str, IndexedFile] = {}  # One file is enough to check its repository.
    for file in reversed(index.files):
        if file.origin or config.source == "hub":
            repository = (file.origin or "").partition("@")[0]
            first_files[repository] = file
    for file in first_files.values():
        check_access(*address_of(config, file))


def download(config: DataConfig, name: str, piece: FilePiece, target: Path) -> None:
    """Download a file to ``target`` and verify it. An interrupted download is resumed from ``target`` + ``.part``.

    Raises:
        NetworkError: The download failed, or the content does not have the pinned hash.
        DataUnavailable: The data set is gone or gated.
    """
    repository = repository_of(config).repository
    partial = target.with_name(f"{target.name}.part")
    with hub_errors(repository, "data set", DataUnavailable):
        download_checked(
            file_url(config, name), partial, piece.size, piece.digest, f"{printable(name)} from {repository}"
        )
    partial.replace(target)


def file_url(config: DataConfig, name: str) -> str:
    """Return the address of a file of the data set at its pinned revision."""
    from huggingface_hub import hf_hub_url

    if config.revision is None or ".." in name.split("/"):
        raise DataError(
            "the manifest does not pin a revision and files of its data set; ask the organiser to sign again"
        )
    return hf_hub_url(repository_of(config).repository, name, repo_type="dataset", revision=config.revision)
