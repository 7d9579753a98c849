"""What a bootstrap peer does for each chain of a run: it keeps the chain's anchor, or is its archive."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.pipeline.network import chain_transports
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId, Transport

from .anchors import AnchorKeeper
from .archive import ArchiveOptions, describe_archive, open_archive

if TYPE_CHECKING:
    from atoll.protocol.archive.archive import Archive


class ChainKeepers:
    """One anchor keeper or one archive for each chain, in the chain's part of the state folder.

    Args:
        transport: The run's transport.
        signer: The bootstrap peer's identity.
        manifest: The run's manifest.
        folder: The state folder.
        own: The started keeper of the whole run, if there is one. It reads the records of other bootstrap peers.
    """

    def __init__(
        self, transport: Transport, signer: Signer, manifest: Manifest, folder: Path, own: AnchorKeeper | None
    ) -> None:
        self._chains = list(zip(manifest.chains, chain_transports(transport, manifest), strict=True))
        self._signer, self._folder = signer, folder
        self._keepers = [] if own is None else [own]
        self._archives: list[Archive] = []

    async def keep_anchors(self, log: EventLog) -> str:
        """Start accepting and serving the anchors of all stages, and return a line for the organiser, if any."""
        if len(self._chains) == 1:
            return ""  # The run's own keeper has this chain's anchor.
        for chain, transport in self._chains:
            folder = self._folder / chain.subfolder
            try:
                folder.mkdir(exist_ok=True)
            except OSError as error:
                raise folder_error(folder, error) from error
            self._keepers.append(AnchorKeeper(transport, self._signer, chain, folder, log))
            await self._keepers[-1].start()
        return "a stage is lost for good when its last node leaves; add --archive to keep the state of all stages here"

    async def archive(
        self, options: ArchiveOptions, events: Events, stack: contextlib.AsyncExitStack, files: Path | None = None
    ) -> str:
        """Start the archives, which ``stack`` closes, and describe them. ``files`` holds the run's pinned files."""
        share = replace(options, budget=options.budget // len(self._chains))
        for chain, transport in self._chains:
            archive = open_archive(
                transport,
                self._signer,
                chain,
                self._folder,
                share,
                files=files,
                events=partial(events, **chain.event_fields),
                subfolder=chain.subfolder,
            )
            stack.push_async_callback(archive.close)
            self._archives.append(archive)
            await archive.start()
        return describe_archive(min(self._archives, key=lambda one: one.head.outer_step), options, self._folder)

    @property
    def duties(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        """The functions to run as tasks."""
        return [archive.run for archive in self._archives]

    async def turn(self) -> dict[PeerId, Record]:
        """Exchange anchors with the peers of all chains, and return their records."""
        found = [archive.records for archive in self._archives] + [await keeper.turn() for keeper in self._keepers]
        return {peer: record for records in found for peer, record in records.items()}
