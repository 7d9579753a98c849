"""Keeps the anchor of each chain of a run, for a bootstrap peer."""

from pathlib import Path

from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId, Transport

from .anchors import AnchorKeeper


class ChainKeepers:
    """One anchor keeper for each chain, in the chain's part of the state folder.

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

    async def turn(self) -> dict[PeerId, Record]:
        """Exchange anchors with the peers of all chains, and return their records."""
        found = [await keeper.turn() for keeper in self._keepers]
        return {peer: record for records in found for peer, record in records.items()}
