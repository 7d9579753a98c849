"""Gets a run's model onto this machine, from the Hub or from peers, without importing torch."""

import asyncio
import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from atoll.node.hub.access import OnProgress, cache_home, check_space
from atoll.node.models.cached_weights import note_user
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig, HFModelConfig
from atoll.node.models.files import MissingFile, Pin, cache_errors, link, obtain, stored
from atoll.protocol.base.child_process import ChildFailed, call
from atoll.protocol.base.errors import ManifestError, NetworkError, ResourceError
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.sync.files import fetch_file
from atoll.protocol.wire.transport import PeerId, Transport

from .download_progress import DownloadProgress

RETRY_DELAY = 2.0
"""Seconds before the peers are asked for a file again."""


async def fetch_model(
    model: AnyModelConfig,
    transport: Transport,
    bootstrap: Sequence[PeerId],
    folder: Path,
    log: EventLog,
    timeout: float,
    *,
    builds: bool = True,
) -> None:
    """Download and verify every file that ``model`` pins, and prepare its tensor list and initial weights.

    Args:
        model: The ``[model]`` table.
        transport: The transport on which peers are asked.
        bootstrap: The peers of the run's address.
        folder: The state folder, which holds unfinished downloads.
        log: Receives ``download`` and ``state`` events.
        timeout: Seconds without progress after which a file counts as unavailable.
        builds: Whether this process will compute with the model. If not, a stage's frozen layers stay on the Hub.
    """
    await fetch_config(model, transport, bootstrap, folder, log, timeout, builds=builds)
    is_frozen = isinstance(model, HFModelConfig) and model.lora_rank is not None
    for part, pin in model.pins().items():
        stays_on_hub = not builds and is_frozen and pin.span is not None and pin.repository is not None
        if part != "config" and not stays_on_hub:
            await _fetch_pin(pin, transport, bootstrap, folder, log, timeout)
    if not spec_of(model).is_prepared:
        log.write("state", state="starting", reason="it is preparing the model, which happens once on each machine")
        try:
            await run_in_thread(partial(call, "atoll.node.models.prepare", json.dumps(model.to_table()), kind=object))
        except ChildFailed as error:
            raise ResourceError(f"the process that prepares the model {error}") from None


async def fetch_config(
    model: AnyModelConfig,
    transport: Transport,
    bootstrap: Sequence[PeerId],
    folder: Path,
    log: EventLog,
    timeout: float,
    *,
    builds: bool = True,
) -> None:
    """Like :func:`fetch_model`, but download only the model's configuration."""
    if missing := model.unpinned():
        raise ManifestError(f"model.{missing[0]} is missing, so nodes could train different models; sign the run again")
    if builds:
        await run_in_thread(partial(note_user, folder))
    if (pin := model.pins().get("config")) is not None:
        await _fetch_pin(pin, transport, bootstrap, folder, log, timeout)


async def _fetch_pin(
    pin: Pin, transport: Transport, bootstrap: Sequence[PeerId], folder: Path, log: EventLog, timeout: float
) -> None:
    on_progress = DownloadProgress(lambda event, **fields: log.write(event, **fields), every_end=True).report
    while (file := await run_in_thread(partial(_first_missing, pin, on_progress))) is not None:
        await _fetch_from_peers(file, transport, bootstrap, folder / "downloads", on_progress, timeout)


def _first_missing(pin: Pin, on_progress: OnProgress) -> MissingFile | None:
    try:
        obtain(pin, on_progress=on_progress)
    except MissingFile as file:
        return file
    return None


async def _fetch_from_peers(
    file: MissingFile,
    transport: Transport,
    bootstrap: Sequence[PeerId],
    downloads: Path,
    on_progress: OnProgress,
    timeout: float,
) -> None:
    check_space(cache_home(), file.limit, file.name)
    target, deadline, most = downloads / file.digest, transport.now() + timeout, 0

    def on_bytes(done: int, total: int) -> None:
        nonlocal deadline, most
        if done > most:
            deadline, most = transport.now() + timeout, done
        on_progress(file.name, done, total)

    while True:
        # A random order spreads the load over the nodes that have the file already.
        peers = list(dict.fromkeys([*bootstrap, *transport.contacts()]))
        transport.random.shuffle(peers)
        try:
            await fetch_file(transport, peers, file.digest, target, limit=file.limit, on_progress=on_bytes)
            break
        except NetworkError as error:
            if transport.now() >= deadline:
                raise NetworkError(
                    f"nobody sent {file.name} ({error}); ask the organiser to keep the manifest's .files folder next "
                    "to the manifest that the server serves"
                ) from None
            await asyncio.sleep(RETRY_DELAY)
    with cache_errors():
        await run_in_thread(partial(link, target, stored(file.digest)))
        await run_in_thread(target.unlink)
