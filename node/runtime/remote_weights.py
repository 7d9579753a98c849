"""Downloads the current global weights of a running run, as a peer that does not train."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import atoll
from atoll.node.models.catalog import spec_of
from atoll.node.models.export import Checkpoint, Metadata, Provenance
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.base.shutdown import aside
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.commits import Position
from atoll.protocol.wire.address import RunAddress

from .contributors import contributors_of, names_of
from .preflight import prepare
from .session import Session, open_session
from .stage_download import download_stages

LISTEN = ("/ip4/127.0.0.1/tcp/0",)
"""The peer only dials out, but libp2p has to listen somewhere."""


async def download_weights(
    address: str, state: Path, timeout: float, on_event: Callable[[dict[str, Any]], None]
) -> Checkpoint:
    """Follow the run at ``address`` up to the newest outer step that its peers advertise, and return its weights.

    Args:
        address: The run's address.
        state: A state folder for the download.
        timeout: Seconds without progress after which the download is given up.
        on_event: Receives the peer's events.

    Raises:
        NetworkError: No peer serves a trained state.
    """
    async with open_session(
        address=address, state=state, prefix="export-", listen=LISTEN, announce=(), client_mode=True, seed=None,
        timeout=timeout, data=None, echo=on_event, needs_data=False, role="guest",
    ) as session:  # fmt: skip
        await aside(prepare)
        if session.manifest.stage_manifests:
            return await download_stages(session, RunAddress.parse(address).peer_ids, timeout)
        return await _Follower(session, timeout).run()


class _Follower:
    def __init__(self, session: Session, timeout: float) -> None:
        self._session, self._timeout = session, timeout
        self._contributors: dict[str, str] = {}
        self._target = 0
        """The outer step to reach. It is fixed once it is known, because the run may advance faster than it is read."""
        self._progressed_at = session.transport.now()
        self._result: asyncio.Future[Checkpoint] = asyncio.get_running_loop().create_future()
        self._peer = Peer(
            transport=session.transport, signer=session.signer, manifest=session.manifest, store=session.store,
            theta0=spec_of(session.model).initial, events=self._on_event, name="export", version=atoll.__version__,
            reachable=False, on_head=self._on_head,
        )  # fmt: skip

    async def run(self) -> Checkpoint:
        running = asyncio.create_task(self._peer.run())
        try:
            while not self._result.done():
                either: list[asyncio.Future[Any]] = [running, self._result]
                await asyncio.wait(either, timeout=1.0, return_when=asyncio.FIRST_COMPLETED)
                if running.done():
                    running.result()
                is_late = self._session.transport.now() - self._progressed_at > self._timeout
                if not self._result.done() and (is_late or running.done()):
                    raise NetworkError(
                        f"no peer has sent trained weights for {self._timeout:.0f} s; the run has taken no outer step "
                        "yet, or its nodes have left. Export a node's state folder instead"
                    )
            return self._result.result()
        finally:
            self._peer.stop()
            await asyncio.gather(running, return_exceptions=True)

    def _on_event(self, event: str, /, **fields: Any) -> None:
        if event in ("transfer", "commit", "resync"):
            self._progressed_at = self._session.transport.now()
        if event == "commit":
            self._contributors |= contributors_of(fields, {})
        self._session.event(event, **fields)

    async def _on_head(self, position: Position) -> None:
        self._progressed_at = self._session.transport.now()
        if self._result.done() or not position.head.outer_step:
            return
        records = [known.record for known in self._peer.directory.known.values() if known.record]
        self._target = self._target or max((record.head.outer_step for record in records), default=0)
        if position.head.outer_step < self._target:
            return
        session, replica = self._session, self._peer.replica
        digest = await replica.digest(session.transport)
        names = names_of(self._peer)
        contributors = {peer: names.get(peer, "") for peer in self._contributors}
        contributors |= {record.peer: record.name for record in records if record.tokens}
        provenance = Provenance(position.head.id.hex(), dict(session.manifest.data), contributors)
        metadata = Metadata.at(session.manifest, position, digest.hex())
        params = await asyncio.to_thread(replica.params.copy)
        self._result.set_result(Checkpoint(params, session.model, metadata, provenance))
