"""Exports the global weights of a running node to its ``checkpoints/`` folder."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from atoll.node.models import export as checkpoint
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.base.vectors import SMALL, Floats
from atoll.protocol.rules.position import Position

from .cadence import Cadence
from .contributors import audited, commit_of, credited, credits_at
from .data_history import with_data_history
from .session import Session

EXPORTS = 4
"""The maximum number of exports of a small model that wait to be written. On a slow disk the oldest are dropped. Of a
large model only the newest one waits."""
LEAVING = 3.0
"""Seconds that a stopping node waits for pending exports."""

Waiting = Callable[["asyncio.Future[None]", float], Coroutine[Any, Any, bool]]
"""Waits for a task without cancelling it, and returns whether it finished. A signal limits the wait to the given
seconds.
"""


class Exporter:
    """Exports the global weights as safetensors, every ``checkpoint_every`` outer steps and at the run's end."""

    def __init__(self, session: Session, folder: Path) -> None:
        self._session = session
        self._folder = folder
        self._waiting: dict[str, tuple[Position, Floats]] = {}
        self._digest = "", ""
        """The last commit whose digest is known, and the digest."""
        most = EXPORTS if session.manifest.state.parameters <= SMALL else 1
        self._due: deque[tuple[Position, Floats, str]] = deque(maxlen=most)
        self._cadence = Cadence()
        self._writing: asyncio.Task[None] | None = None
        self._contributors = checkpoint.newest_provenance(folder).contributors

    async def head(self, position: Position, params: Floats) -> None:
        """Copy ``params`` if this commit is due for export, because the next commit changes them in place."""
        manifest, step = self._session.manifest, position.head.outer_step
        is_due = self._cadence.is_due(step, manifest.state.checkpoint_every, may_skip=manifest.is_elastic)
        if step and (is_due or step >= manifest.outer_steps):
            try:
                # Copying a large model takes seconds, and must not block the event loop.
                copy = await asyncio.to_thread(self._session.store.vectors.copy, params)
            except REFUSED as error:
                self._session.event("warning", message=f"the weights were not exported: {error}")
                return
            self._waiting[position.head.id.hex()] = position, copy
            self.digest(*self._digest)

    def digest(self, commit: str, digest: str) -> None:
        """Record a commit's digest, and start the export that was waiting for it."""
        self._digest = commit, digest
        waiting = self._waiting.pop(commit, None)
        if waiting is not None:
            self._due.append((*waiting, digest))
            if self._writing is None or self._writing.done():
                self._writing = asyncio.create_task(self._write_all())

    async def _write_all(self) -> None:
        while self._due:
            await self.write(*self._due.popleft())

    async def write(self, position: Position, params: Floats, digest: str) -> None:
        """Export weights now, and warn if that fails."""
        session = self._session
        metadata = checkpoint.Metadata.at(session.manifest.first.chains[session.stage], position, digest)
        commit = commit_of(session.phase, session.stage, position)
        provenance = checkpoint.Provenance.of(session.manifest, commit, self._contributors)
        provenance = with_data_history(provenance, session.phase, position.head.outer_step)
        try:
            credits = await run_in_thread(partial(credits_at, session.folder, session.phase, {session.stage: position}))
            provenance = credited(provenance, credits)
            if session.audits is not None:
                provenance = audited(provenance, session.audits.records())
            path = await run_in_thread(partial(checkpoint.save, self._folder, params, metadata, provenance=provenance))
            session.event("checkpoint", round=position.head.round, outer_step=position.head.outer_step, path=str(path))
        except AtollError as error:
            session.event("warning", message=str(error))

    async def close(self, wait: Waiting) -> None:
        """Wait for pending exports. After a signal the wait is short, since the node can resume without them."""
        if self._writing is not None and not await wait(self._writing, LEAVING):
            self._writing.cancel()
            self._session.event(
                "warning", message="the disk is slow: the newest weights were not exported to checkpoints/"
            )
