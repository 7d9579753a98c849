"""Tells the organiser in time that the server's disk will not hold the run."""

import asyncio
import contextlib
import shutil
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from atoll.protocol.archive.disk_needs import RunSize, server_disk, written_bytes
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.base.state_folder import OBSERVER_FOLDER
from atoll.protocol.base.units import human_bytes
from atoll.protocol.membership.server_disks import Forecast, describe_forecast, describe_full_disk, space_if_full
from atoll.protocol.phases.gossip import PhaseGossip
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.service import round_bytes

from ..server import Server

FIRST_LOOK = 10.0
"""Seconds after the start. Measuring a large folder would slow down the first answers to the peers that are waiting."""
LOOK_EVERY = 600.0
"""Seconds between two measurements. A change of the run causes one more."""
WARN_BEFORE = 86_400.0
"""How many seconds before the disk would be full the warning begins. It is repeated as often."""
WINDOW = 6 * 3600.0
"""The seconds over which the server's own growth is averaged, because a large model has hours between checkpoints."""
STEADY = 1800.0
"""Other files count as growing only if they have grown in both of the last two periods of this many seconds."""


async def watch_disk(server: Server) -> None:
    archive = server.options.archive
    disk = DiskWatch(server.run.gossip, server.folder, None if archive is None else archive.budget, server.warn)
    server.keep(disk.run())
    server.sources.disk_forecast = lambda: disk.forecast


class Sample(NamedTuple):
    time: float
    free: int
    written: int
    """The bytes that the server holds of its stated size."""


def seconds_until_full(samples: Sequence[Sample], needed: int) -> float | None:
    """Return when the disk will be full, if that is within :data:`WARN_BEFORE` seconds of the last sample.

    The server's files grow until they reach the ``needed`` bytes, and all other files grow without end. With 10 GB
    free, a server that writes 1 GB an hour causes a warning if it has 12 GB left to write, and none if it has 8 GB.
    """
    last = samples[-1]
    middle = _before(samples, last)
    if middle is None:
        return None
    first = _before(samples, middle)
    if first is None:
        return None
    oldest = samples[0]
    own_rate = max(last.written - oldest.written, 0) / (last.time - oldest.time)
    other_rate = max(min(_other_rate(first, middle), _other_rate(middle, last)), 0.0)
    unwritten = max(needed - last.written, 0)

    own_growth = min(own_rate * WARN_BEFORE, unwritten)
    if own_growth + other_rate * WARN_BEFORE <= last.free:
        return None
    seconds = last.free / (own_rate + other_rate)
    if own_rate * seconds > unwritten:
        return (last.free - unwritten) / other_rate
    return seconds


def _before(samples: Sequence[Sample], later: Sample) -> Sample | None:
    return next((sample for sample in reversed(samples) if sample.time <= later.time - STEADY), None)


def _other_rate(earlier: Sample, later: Sample) -> float:
    """Return the bytes per second by which the free space fell, beyond what the server wrote."""
    fall = earlier.free - later.free
    return (fall - (later.written - earlier.written)) / (later.time - earlier.time)


class DiskWatch:
    """Measures the disk of a bootstrap peer, and compares it with what the run still needs.

    Args:
        gossip: The run's open gossip.
        folder: The state folder.
        archive_size: The bytes of ``--archive-size``, or None if the peer has no archive.
        warn: Tells the organiser.
    """

    def __init__(
        self, gossip: PhaseGossip, folder: Path, archive_size: int | None, warn: Callable[[str], None]
    ) -> None:
        self._gossip = gossip
        self._folder = folder
        self._archive_size = archive_size
        self._warn = warn
        self._samples: deque[Sample] = deque()
        self._checked = gossip.log.first
        """The settings whose size was last compared with the disk. ``atoll host`` does that for the first ones."""
        self._warned_at: dict[str, float] = {}
        self.forecast: Forecast | None = None
        """It is set while the disk would be full within a day."""

    async def run(self) -> None:
        """Watch the disk. It never returns."""
        await asyncio.sleep(FIRST_LOOK)
        while True:
            phase = self._gossip.log.newest
            with contextlib.suppress(OSError):  # Whatever writes to a broken disk reports it.
                await self._look(phase.manifest)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_EVERY):
                    await self._gossip.changed(phase)

    def _needed(self, manifest: Manifest) -> int:
        if self._archive_size is None:
            return 0
        has_observer = (self._folder / OBSERVER_FOLDER).is_dir()
        return server_disk(RunSize.from_manifest(manifest), self._archive_size, has_observer=has_observer).total

    async def _look(self, manifest: Manifest) -> None:
        transport = self._gossip.transport
        needed = self._needed(manifest)
        written = await run_in_thread(lambda: written_bytes(self._folder))
        sample = Sample(transport.now(), shutil.disk_usage(self._folder).free, min(written, needed))
        self._samples.append(sample)
        while self._samples[0].time < sample.time - WINDOW:
            self._samples.popleft()

        unwritten = needed - sample.written
        has_grown = needed > self._needed(self._checked) or manifest.data != self._checked.data  # Data is uploaded.
        if has_grown and unwritten > sample.free:
            self._warn(
                f"since its last change, the run needs {human_bytes(unwritten)} more on the disk of {self._folder}, "
                f"and {human_bytes(sample.free)} are free; free some space, or undo the change"
            )
        self._checked = manifest

        seconds = seconds_until_full(self._samples, needed)
        self.forecast = None if seconds is None else Forecast(sample.free, round(seconds))
        if space_if_full(self._folder, round_bytes(manifest)) is not None:
            self._warn_daily("full", describe_full_disk(transport.peer_id, sample.free))
        elif self.forecast is not None:
            self._warn_daily("forecast", describe_forecast(transport.peer_id, self.forecast))

    def _warn_daily(self, kind: str, message: str) -> None:
        now = self._gossip.transport.now()
        if kind not in self._warned_at or now - self._warned_at[kind] >= WARN_BEFORE:
            self._warned_at[kind] = now
            self._warn(message)
