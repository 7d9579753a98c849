"""Narrows the session of a run with stages to one stage, which then looks like a run of its own."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, cast

from atoll.node.models.config import read_model_table
from atoll.node.models.files import served_digests, stored
from atoll.node.sizing.host import HostSettings
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.pipeline.network import StageNetwork
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.stages import stage_folder
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.transport import PeerId

from .model_download import fetch_model
from .session import Session

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport


@dataclass
class StageSession(Session):
    """A session whose manifest, model, transport and store are one stage's. Its events name that stage."""

    stage: int = 0

    def event(self, event: str, /, **fields: Any) -> None:
        super().event(event, **{"stage": self.stage, **fields})


@contextlib.asynccontextmanager
async def open_stage(
    session: Session, network: StageNetwork, stage: int, bootstrap: Sequence[PeerId], timeout: float,
    check: Callable[[Manifest, Store, EventLog], Awaitable[HostSettings]] | None = None,
) -> AsyncIterator[StageSession]:  # fmt: skip
    """Download a stage's initial weights, and open its store.

    Args:
        session: The session of the whole run.
        network: The stages of this process.
        stage: The number of the stage.
        bootstrap: The peers of the run's address.
        timeout: Seconds without progress after which a file counts as unavailable.
        check: Compares the machine with the stage's needs before its weights are downloaded.
    """
    manifest, transport = session.manifest.stage_manifests[stage], network.stage(stage)
    model = read_model_table(manifest.model)
    async with contextlib.AsyncExitStack() as stack:
        store = session.store
        if stage:
            store = Store.open(
                session.folder / stage_folder(stage) / "store", manifest.run_id, manifest.layout,
                warn=lambda text: session.event("warning", stage=stage, message=text),
            )  # fmt: skip
            stack.callback(store.close)
        stack.push_async_callback(transport.close)
        host = None

        async def check_host() -> None:
            nonlocal host
            host = await check(manifest, store, session.log) if check is not None else None

        await fetch_model(model, session.transport, bootstrap, session.folder, session.log, timeout, check_host)
        if session.files is not None:
            for digest in served_digests(model.pins().values()):
                session.files.add(digest, stored(digest))
        own = {
            "run_id": manifest.run_id, "manifest": manifest, "model": model, "store": store, "stage": stage,
            "transport": cast("HivemindTransport", transport), "host": host,
        }  # fmt: skip
        yield StageSession(**{field.name: getattr(session, field.name) for field in fields(session)} | own)
