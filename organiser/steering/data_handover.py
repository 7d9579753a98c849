"""Gives the bootstrap peers a run's new data before the change is signed, so that nodes can get it."""

import math
from collections.abc import Callable, Sequence
from pathlib import Path

from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.pinning import publish
from atoll.protocol.archive.upload import ask_terms, upload
from atoll.protocol.base.errors import NetworkError, TransportError
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transport import PeerId, Transport

LOCAL = ("text", "files")
REPORT_EVERY = 5.0


async def check_sharing(transport: Transport, owner: Signer, settings: Manifest, peers: Sequence[PeerId]) -> list[str]:
    """Return warnings about handing over the data of ``settings``. Nothing is sent."""
    warnings, is_shared = [], False
    for peer in peers:
        try:
            is_shared |= (await ask_terms(transport, owner, settings, peer)).is_sharing
        except TransportError as error:
            warnings.append(f"the server {peer} cannot be given the new data: {error}")
    if DataConfig.from_table(settings.data).source in LOCAL and not is_shared:
        warnings.append(
            "no server shares data, so a node can follow only if its own copy holds the new files; first restart the "
            "server with `atoll bootstrap --share-data`"
        )
    return warnings


async def hand_over(
    transport: Transport,
    owner: Signer,
    settings: Manifest,
    peers: Sequence[PeerId],
    folder: Path,
    say: Callable[[str], None],
    copy: Sequence[Path] = (),
) -> None:
    """Upload the list of files to each bootstrap peer, and the data to those that share it.

    Args:
        transport: The run's transport.
        owner: The owner's key.
        settings: The next phase's settings.
        peers: The bootstrap peers.
        folder: A temporary folder for the list.
        say: Receives the progress.
        copy: Where the data is, if not where ``settings`` say.

    Raises:
        NetworkError: No peer took the files.
        ResourceError: A peer has no room.
        DataError: The local files have changed.
    """
    config, due = DataConfig.from_table(settings.data).located(), -math.inf
    if config.source not in (*LOCAL, "hub"):
        return
    await transport.offload(publish, config, folder)

    def on_progress(done: int, total: int) -> None:
        nonlocal due
        if transport.now() >= due:
            due = transport.now() + REPORT_EVERY
            say(f"uploading the data: {human_bytes(done)} of {human_bytes(total)}")

    failures = []
    for peer in peers:
        try:
            if await upload(transport, owner, settings, peer, folder, copy, on_progress):
                say(f"the server {peer} shares the new data")
        except TransportError as error:
            failures.append(str(error))
    if len(failures) == len(peers):
        raise NetworkError(f"nothing was signed, because no server took the new data: {'; '.join(failures)}")
