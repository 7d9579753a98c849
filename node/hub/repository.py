"""Looks after the Hub repository of ``--publish``: checks that it is the run's, tags the steps, and bounds its size.

The functions raise like :func:`.writing.writing`.
"""

import re
from collections.abc import Collection
from typing import TYPE_CHECKING, NamedTuple

from atoll.protocol.base.errors import NetworkError, UsageError

from .history import RECORD_FILE, Commit, History
from .writing import open_repository, writing

if TYPE_CHECKING:
    from huggingface_hub import HfApi
    from huggingface_hub.hf_api import LFSFileInfo


class Upload(NamedTuple):
    """A point in a run, which compares as later after each outer step and each rewind."""

    rewind: int
    """The number of the last phase that was a rewind, or 0."""
    outer_step: int


class _Tags:
    """The tags that ``--publish`` has given a run's uploads. All others are the owner's, whatever their names."""

    def __init__(self, api: HfApi, name: str, run_id: str) -> None:
        self._api = api
        self._name = name
        self.history = History(api, name, run_id)
        refs = api.list_repo_refs(name, include_pull_requests=True)
        self._taken = {tag.name for tag in refs.tags}
        self._pinned = {ref.target_commit for ref in (*refs.branches, *refs.converts, *(refs.pull_requests or ()))}
        """The commits whose files stay, whichever of atoll's tags go."""
        self._pinned.update(upload.id for upload in self.history.uploads[:1])
        self._pinned.update(upload.id for upload in self.history.uploads if upload.is_manual)
        self.rewind = 0
        uploads = {upload.id: upload for upload in self.history.uploads if not upload.is_manual}
        steps = {}
        for tag in refs.tags:
            found = re.fullmatch(rf"(step|rewind)-(0|[1-9][0-9]{{0,17}})(-{self.history.run})?", tag.name)
            commit = self._commit_of(tag.name, tag.target_commit)
            upload = uploads.get(commit)
            if found and upload and found[1] == "rewind":
                self.rewind = max(self.rewind, int(found[2]))
            elif found and upload and upload.outer_step == int(found[2]):
                steps[tag.name] = upload
            else:
                self._pinned.add(commit)
        self.steps = dict(sorted(steps.items(), key=lambda item: self.history.uploads.index(item[1])))
        """The upload of each tag of a step, the newest first."""

    def _commit_of(self, tag: str, target: str) -> str:
        if any(commit.id == target for commit in self.history.commits):
            return target
        return self._api.model_info(self._name, revision=tag).sha or target  # It may be annotated.

    def add(self, tag: str, upload: Commit) -> None:
        """Tag an upload. If the owner uses that name, the run's id is appended."""
        if tag in self._taken:
            tag = f"{tag}-{self.history.run}"
        self._api.create_tag(self._name, tag=tag, revision=upload.id, exist_ok=True)

    def remove(self, tag: str) -> None:
        """Remove one of :attr:`steps`."""
        self._api.delete_tag(self._name, tag=tag)
        self._taken.remove(tag)
        del self.steps[tag]

    def unused_weights(self, dropped: Collection[str]) -> list[LFSFileInfo]:
        """Return the stored weights that this run has uploaded, and that no branch or tag but ``dropped`` has."""
        kept = self._pinned | {upload.id for tag, upload in self.steps.items() if tag not in dropped}
        used = {file.digest for commit in kept for file in self.history.files(commit)}
        unproven = {file.file_oid: file for file in self._api.list_lfs_files(self._name) if file.file_oid not in used}
        proven = []
        for upload in self.history.uploads:
            if not unproven:
                break
            proven += [unproven.pop(digest) for digest in self.history.weights_of(upload) if digest in unproven]
        return proven

    def delete(self, tags: Collection[str], weights: list[LFSFileInfo]) -> None:
        """Remove tags, and free the storage of weights, which the Hub counts for as long as any commit has them."""
        for tag in tags:
            self.remove(tag)
        # A rewrite would change the kept commits.
        self._api.permanently_delete_lfs_files(self._name, weights, rewrite_history=False)


def claim_repository(name: str, run_id: str, *, is_private: bool) -> str:
    """Create the repository if necessary, and return its full name.

    Raises:
        UsageError: Its main branch holds another model, or it is public and must not be.
    """
    with writing(name) as api:
        name = open_repository(api, name, is_private=is_private, public_flag="--publish-public").repo_id
        history = History(api, name, run_id)
        history.refuse_another_model(history.foreign_files())
        if not history.is_of_run and any(file.path == RECORD_FILE for file in history.files(history.head)):
            raise UsageError(f"{name} holds another model, which --publish would replace; specify a new repository")
    return name


def newest_upload(name: str, run_id: str) -> Upload:
    """Return how far the run had come at its last upload."""
    with writing(name) as api:
        tags = _Tags(api, name, run_id)
    return Upload(tags.rewind, next((upload.outer_step for upload in tags.steps.values()), 0))


def tag_newest(name: str, run_id: str, upload: Upload) -> Commit:
    """Tag the upload that has just been made, and return its commit."""
    with writing(name) as api:
        tags = _Tags(api, name, run_id)
        commit = next((commit for commit in tags.history.uploads if commit.outer_step == upload.outer_step), None)
        if commit is None:
            raise NetworkError(f"{name} does not list the upload of outer step {upload.outer_step}")
        for tag, earlier in list(tags.steps.items()):
            if earlier.outer_step == upload.outer_step:
                tags.remove(tag)
        tags.add(f"step-{upload.outer_step}", commit)
        if upload.rewind > tags.rewind:
            tags.add(f"rewind-{upload.rewind}", commit)
    return commit


def prune(name: str, run_id: str, keep: int) -> None:
    """Delete the run's uploads but for the newest ``keep`` that no rewind has abandoned."""
    with writing(name) as api:
        tags = _Tags(api, name, run_id)
        kept: list[int] = []
        dropped = []
        for tag, upload in tags.steps.items():
            if kept and (len(kept) >= keep or upload.outer_step >= kept[-1]):
                dropped.append(tag)
            else:
                kept.append(upload.outer_step)
        tags.delete(dropped, tags.unused_weights(dropped))


def make_room(name: str, run_id: str) -> set[str]:
    """Delete what a failed pruning has left, or else the oldest upload, but never the newest. Return the digests."""
    with writing(name) as api:
        tags = _Tags(api, name, run_id)
        older = list(tags.steps)[1:]
        for dropped in ([], *([tag] for tag in reversed(older))):
            weights = tags.unused_weights(dropped)
            if weights:
                tags.delete(dropped, weights)
                return {file.file_oid for file in weights}
    return set()
