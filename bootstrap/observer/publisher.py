"""Implements ``--publish``: uploads the observed model to the Hub regularly, and at the end of the run."""

import json
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from atoll.bootstrap.monitor.publication import Publication, read_publication, write_publication
from atoll.node.hub.repository import Upload, claim_repository, make_room, newest_upload, prune, tag_newest
from atoll.node.hub.writing import NO_ROOM
from atoll.node.models.config import HFModelConfig, read_model_table
from atoll.node.runtime.obstacles import redact_paths
from atoll.protocol.base.child_process import ChildFailed
from atoll.protocol.base.errors import AtollError, NetworkError, ResourceError, StateError
from atoll.protocol.base.shutdown import ending, run_in_thread
from atoll.protocol.base.units import human_bytes
from atoll.protocol.watch.messages import public_reason

from .job import Losses, ModelJob, remove, tail_of

if TYPE_CHECKING:
    from atoll.node.runtime.session import Session
    from atoll.protocol.chains.whole import WholeModel
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.rules.phases import Phase

KEEP = 8
"""The default number of uploads that a repository keeps."""
RETRY_AFTER = 600.0
"""The seconds after a failure from which the next outer step is due."""
UPLOAD_WITHIN = 12 * 3600.0
"""The seconds after which an export and its upload count as hung."""


@dataclass(frozen=True)
class PublishOptions:
    """Where to upload the model, and when."""

    repository: str
    every: float
    """The seconds between two uploads."""
    keep: int
    """The number of uploads that the repository keeps."""
    is_private: bool = True
    license: str | None = None
    """The value of ``atoll export --license``."""


def _is_merged(manifest: Manifest) -> bool:
    # Nobody could load an adapter whose base is only on the organiser's machine.
    model = read_model_table(manifest.model)
    return isinstance(model, HFModelConfig) and model.lora_rank is not None and model.revision is None


def describe_storage(manifest: Manifest, keep: int) -> str:
    """Say how much of the account's storage the weights need in float32, which is the largest type of an export."""
    from atoll.node.sizing.shape import ModelShape

    parameters = manifest.state.parameters
    if _is_merged(manifest):
        try:
            parameters = ModelShape.from_manifest(manifest).total
        except AtollError:  # The base's configuration has yet to be fetched.
            return f"--publish needs room for {keep + 1} copies of the base model on the Hub; see --publish-keep"
    size = 4 * parameters
    return (
        f"--publish needs up to {human_bytes((keep + 1) * size)} on the Hub: {human_bytes(size)} for each upload, "
        f"of which it keeps {keep} (--publish-keep) while the next one arrives"
    )


def resumed(folder: Path, options: PublishOptions) -> Publication:
    """Return the state of the uploads in an observer's folder, for these options."""
    now = time.time()
    state = read_publication(folder)
    if state is None or state.repository != options.repository:
        state = Publication(options.repository, options.every, due=now)
    due = min(state.due, now + options.every)
    if state.is_private != options.is_private:  # If the repository does not suit it, the owner learns that soon.
        due = min(due, now)
    return replace(state, every=options.every, due=due, is_private=options.is_private)


class Publisher(ModelJob):
    """Uploads the first outer step that it sees, then one in each interval, and the last. See :class:`ModelJob`."""

    needs_loss = True

    def __init__(self, session: Session, options: PublishOptions) -> None:
        super().__init__(session, "publish")
        self._options = options
        self._state = resumed(session.folder, options)
        self._offered = self._state.outer_step, self._state.rewind
        self._due = self._state.due
        """When the next model is taken. Unlike that of the stored state, it moves on while an upload is under way."""
        self._run_id = session.manifest.first.run_id.hex()
        self._note = ""
        """What the last upload has said about the owner's files."""
        self._store()

    def _store(self, **changes: Any) -> None:
        self._state = replace(self._state, **changes)
        write_publication(self._session.folder, self._state)

    def _is_time(self, outer_step: int, last: int) -> bool:
        return outer_step > last and time.time() >= self._due

    def offer(self, whole: WholeModel, losses: Losses | None = None) -> None:
        self._due = time.time() + self._options.every
        super().offer(whole, losses)

    async def _work(self, outer_step: int, phase: Phase) -> None:
        options = self._options
        claim = partial(claim_repository, options.repository, self._run_id, is_private=options.is_private)
        name = await run_in_thread(claim)
        upload = Upload(phase.last_rewind, outer_step)
        newest = await run_in_thread(partial(newest_upload, name, self._run_id))
        if newest > upload:  # This server may have been restored from a backup, and the Hub may hold the only copy.
            raise StateError(
                f"{name} holds outer step {newest.outer_step}, and this observer has yet to catch up with it"
            )
        url = await self._upload_making_room(name, phase.manifest)
        commit = await run_in_thread(partial(tag_newest, name, self._run_id, upload))
        self._store(url=url, outer_step=outer_step, rewind=phase.last_rewind, due=self._due, error="")
        self._session.event("published", outer_step=outer_step, url=url)
        note = commit.description.strip()
        if note and note != self._note and not commit.is_manual:
            self._warn(f"has {note}")
        self._note = note
        try:
            await run_in_thread(partial(prune, name, self._run_id, options.keep))
        except AtollError as error:
            self._warn(f"has uploaded outer step {outer_step}, but could not delete older uploads: {error}")

    async def _upload_making_room(self, name: str, manifest: Manifest) -> str:
        """Upload the saved model, and delete older uploads one by one while the Hub has no room for it."""
        deleted: set[str] = set()
        while True:
            try:
                return await self._upload(name, manifest)
            except ChildFailed:
                _, is_full, rest = tail_of(self._folder / "export.err", 2000).rpartition(NO_ROOM)
                if not is_full:
                    raise
            refusal = NO_ROOM + rest.partition("\n")[0]
            try:
                freed = await run_in_thread(partial(make_room, name, self._run_id))
            except AtollError as error:
                self._warn(f"could not delete older uploads: {error}")
                raise ResourceError(refusal) from None
            if freed <= deleted:  # The Hub may go on listing a deleted file.
                raise ResourceError(refusal)
            deleted |= freed
            self._warn(f"has deleted its oldest upload, because {refusal}")

    async def _upload(self, name: str, manifest: Manifest) -> str:
        """Export and upload the saved model, and return the repository's URL."""
        words = ["--json", f"--push-to-hub={name}"]
        if not self._options.is_private:
            words.append("--public")
        if _is_merged(manifest):
            words.append("--merge")
        if self._options.license:
            words.append(f"--license={self._options.license}")
        try:
            await self._export(*words, timeout=UPLOAD_WITHIN)
        except TimeoutError:
            raise ChildFailed(f"the upload has not finished within {UPLOAD_WITHIN / 3600:g} hours") from None
        finally:
            await remove(self._folder / "model")
        return str(json.loads((self._folder / "export.out").read_bytes().splitlines()[-1])["url"])

    def on_failure(self, outer_step: int, cause: str) -> None:
        super().on_failure(outer_step, cause)
        self._due = min(self._due, time.time() + RETRY_AFTER)
        self._store(error=public_reason(redact_paths(cause.partition("; its messages are in ")[0])))

    async def finish(self) -> None:
        """Wait for the last upload. Raises :class:`NetworkError` if it has failed, so that a service tries again."""
        await super().finish()
        if self._state.error and ending().signal is None:
            raise NetworkError(f"the last model was not uploaded: {self._state.error}")
