"""The daemon's side of :mod:`atoll.node.data.worker`."""

import asyncio
import contextlib
import re
from functools import partial

from atoll.node.data.cache import ShardCache, disk_errors, write_atomically
from atoll.node.data.schedule import Part
from atoll.node.data.worker import Reply, Setup
from atoll.node.models.catalog import spec_of
from atoll.protocol.base.child_process import ChildProcess, exit_text
from atoll.protocol.base.errors import ResourceError, error_named
from atoll.protocol.base.shutdown import run_in_thread

from ..session import Session

EXIT_WITHIN = 5.0
"""Seconds in which a worker that has closed its channel may still write its last output."""


class DataWorker:
    """A process that prepares data. It is started when it is needed, and again if it has died.

    Args:
        session: The node's session.
        cache: The node's cache.
        is_fetching: Whether it only downloads and unpacks shards, beside a worker that has verified the data.
    """

    def __init__(self, session: Session, cache: ShardCache, *, is_fetching: bool = False) -> None:
        self._session, self._cache, self._is_fetching = session, cache, is_fetching
        self._log = cache.folder / ("fetcher.log" if is_fetching else "worker.log")
        self._process: ChildProcess | None = None
        self._said: set[str] = set()

    async def ask(self, part: Part | None) -> Reply:
        """Start the worker if necessary, which verifies the data and stores the index, and have it prepare ``part``."""
        if self._process is None:
            folder = await run_in_thread(spec_of(self._session.model).tokenizer_folder)
            await run_in_thread(partial(write_atomically, self._log, []))
            env = {"HF_HUB_DISABLE_PROGRESS_BARS": "1", "PYTHONIOENCODING": "utf-8"}
            with disk_errors(self._log):
                self._process = await ChildProcess.start("atoll.node.data.worker", env=env, log=self._log)
            try:
                table, context = self._session.data.to_table(), self._session.model.context
                tokenizer, cache = str(folder) if folder else None, str(self._cache.folder)
                await self._send(Setup(table, tokenizer, cache, context, self._is_fetching))
            except BaseException:
                await self.close()
                raise
        return Reply() if part is None else await self._send(part)

    async def _send(self, request: Setup | Part) -> Reply:
        process = self._process
        assert process is not None
        process.send(request)
        while (reply := await process.receive(Reply)) is not None:
            if reply.error is not None:
                raise error_named(*reply.error)
            for warning in reply.warnings:
                # Each shard has its own numbers, and one warning of a kind is enough.
                if (kind := re.sub(r"\d[\d,]*", "", warning)) not in self._said:
                    self._said.add(kind)
                    where = "" if isinstance(request, Setup) else "in a shard of the data: "
                    self._session.event("warning", message=where + warning)
            if reply.progress is None:
                return reply
            self._session.event("verifying", done=reply.progress[0], total=reply.progress[1])
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), EXIT_WITHIN)
        await self.close()
        cause = exit_text(*await process.wait())
        raise ResourceError(f"the process that reads the data {cause} (all of its output is in {self._log})")

    async def close(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            await process.close()
