"""Finds the size of a live run's data."""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path

from atoll.node.data.index import Index
from atoll.node.data.mixture import Mixture
from atoll.node.data.pinning import read_pinned
from atoll.node.data.shards import schedule_for
from atoll.node.models.config import read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.models.module_config import is_module
from atoll.protocol.base.errors import AtollError, UsageError
from atoll.protocol.base.shutdown import aside
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.sync.file_list import MAX_LIST
from atoll.protocol.sync.files import fetch_file
from atoll.protocol.wire.transport import PeerId, Transport

from ..drafts.data_checks import epoch_of
from ..drafts.manifest_draft import reads_bytes


async def epoch_tokens(settings: Manifest, transport: Transport, servers: list[PeerId], folder: Path) -> int:
    """Return the tokens of an epoch. The organiser's computer may lack the data, so its index comes from a server."""
    data = DataConfig.from_table(settings.data)
    if not is_module(settings.model) and data.source != "private":
        context = read_model_table(settings.model).context
        with contextlib.suppress(AtollError):
            if not data.is_sharded:
                if (epoch := await aside(partial(epoch_of, settings))) is not None:
                    return epoch.tokens
            elif (content := await _index_of(data, transport, servers, folder)) is not None:
                schedule = schedule_for(data, Index.decode(content), context, is_bytes=reads_bytes(settings.model))
                return schedule.epoch().tokens if isinstance(schedule, Mixture) else schedule.units * context
    raise UsageError(
        "--epochs needs the size of the data, which neither this machine nor a server knows; give --tokens or --rounds"
    )


async def _index_of(data: DataConfig, transport: Transport, servers: list[PeerId], folder: Path) -> bytes | None:
    if (content := read_pinned(data)) is not None:
        return content
    file = folder / "index"
    await fetch_file(transport, servers, str(data.files), file, limit=MAX_LIST)
    return read_pinned(data, file)
