"""Reads from a Hub repository's commits which files atoll has written, because it may replace or delete no others.

Every release gives its commits the same form of title, so the proof needs no local record and survives a lost server.
"""

import functools
import itertools
import re
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.printable import printable

if TYPE_CHECKING:
    from huggingface_hub import HfApi

RECORD_FILE = "atoll.json"
RUN_DIGITS = 12
MANUAL = "Uploaded with atoll export."
"""The description of a commit that the owner has asked for, and whose weights ``--publish`` therefore keeps."""
WEIGHTS = re.compile(r"(adapter_)?model(-\d{5}-of-\d{5})?\.safetensors")
"""The names that an export gives its weights."""
_MODEL = re.compile(rf"{WEIGHTS.pattern}|model\.safetensors\.index\.json|atoll\.json")
_SETTINGS = re.compile(r"((adapter_|generation_|tokenizer_)?config|tokenizer)\.json|chat_template\.jinja")
_TITLE = re.compile(r"Outer step ([0-9]{1,18}) of run ([0-9a-f]{12})( \(part [0-9]+\))?")
"""Up to 0.6.0, the Hub's client could split an upload into several commits."""


class File(NamedTuple):
    """One version of a file."""

    path: str
    digest: str
    """The SHA-256 of a large file, or the Git object id of a small one."""


class Commit(NamedTuple):
    """A commit of the main branch."""

    id: str
    parent: str | None
    run: str | None
    """The first digits of the run's id, or None if the commit is not an upload by atoll."""
    outer_step: int
    description: str

    @property
    def is_manual(self) -> bool:
        return MANUAL in self.description


def title_of(run_id: str, outer_step: int) -> str:
    """Return the title of an upload's commit."""
    return f"Outer step {outer_step} of run {run_id[:RUN_DIGITS]}"


class History:
    """The main branch of the repository ``name`` at one moment, as the run ``run_id`` sees it."""

    def __init__(self, api: HfApi, name: str, run_id: str) -> None:
        self.api = api
        self.name = name
        self.run = run_id[:RUN_DIGITS]
        self.commits: list[Commit] = []
        """All commits, the newest first."""
        listed = api.list_repo_commits(name)
        for commit, parent in itertools.zip_longest(listed, [older.commit_id for older in listed[1:]]):
            title = _TITLE.fullmatch(commit.title)
            if title is None or parent is None:  # A squashed history is one commit with everybody's files.
                self.commits.append(Commit(commit.commit_id, parent, None, 0, ""))
            else:
                self.commits.append(Commit(commit.commit_id, parent, title[2], int(title[1]), commit.message))
        self.head = self.commits[0].id if self.commits else None
        self.uploads = [commit for commit in self.commits if commit.run == self.run]
        """The commits of this run, the newest first."""

    @property
    def is_of_run(self) -> bool:
        """Whether the newest upload is one of this run."""
        return next((commit.run for commit in self.commits if commit.run), None) == self.run

    def files(self, commit: str | None) -> frozenset[File]:
        """Return the files that the repository has at a commit."""
        return frozenset() if commit is None else _files(self.api.endpoint, self.name, commit)

    def weights_of(self, upload: Commit) -> set[str]:
        """Return the digests of the weights that an upload has added."""
        added = self.files(upload.id) - self.files(upload.parent)
        return {file.digest for file in added if WEIGHTS.fullmatch(file.path)}

    def foreign_files(self) -> dict[str, str]:
        """Return the digests, by path, of the present files whose content no upload by atoll has put there."""
        foreign = self.files(self.head)
        for is_upload, group in itertools.groupby(self.commits, lambda commit: commit.run is not None):
            if is_upload:
                series = list(group)
                foreign -= self.files(series[0].id) - self.files(series[-1].parent)
        return {file.path: file.digest for file in foreign}

    def refuse_another_model(self, foreign: Collection[str], needed: Collection[str] = ()) -> None:
        """Raise :class:`UsageError` if an upload would replace one of the ``foreign`` paths, or be loaded with it.

        The owner may edit the settings of this run's model. ``needed`` names further files that count as settings.
        """
        obstacles = {path for path in foreign if _MODEL.fullmatch(path)}
        if not self.is_of_run:
            obstacles |= {path for path in foreign if _SETTINGS.fullmatch(path) or path in needed}
        if obstacles:
            paths = printable(", ".join(sorted(obstacles)), 120)
            raise UsageError(
                f"{self.name} holds another model, or files that atoll has not uploaded ({paths}); "
                "specify a new repository, or move them into a folder there"
            )


@functools.lru_cache(maxsize=4096)  # A commit never changes, and the Hub limits the requests of each account.
def _files(endpoint: str, name: str, commit: str) -> frozenset[File]:
    from huggingface_hub import HfApi, RepoFile

    entries = HfApi(endpoint).list_repo_tree(name, recursive=True, revision=commit)
    files = (entry for entry in entries if isinstance(entry, RepoFile))
    return frozenset(File(file.path, file.lfs.sha256 if file.lfs else file.blob_id) for file in files)
