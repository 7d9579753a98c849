"""The reasons for which a machine's owner pauses a node.

They are ``atoll pause``, ``--hours``, ``--max-traffic``, ``--give-way`` and ``--pause-for``.
"""

import asyncio
import contextlib
import time
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.rates import LINE_BYTES
from atoll.protocol.base.units import human_bytes
from atoll.protocol.status.attendance.hours import read_node_hours

if TYPE_CHECKING:
    from atoll.protocol.rules.manifest import Manifest

    from .options import NodeOptions
    from .own_pc.giving_way import GivingWay
    from .rest import Rest
    from .session import Session

PAUSE_FILE = "paused"
TRAFFIC_FILE = "traffic"
LOOK_EVERY = 0.5
SAVE_EVERY = 10.0
BY_OWNER = "its owner has run `atoll pause`; `atoll resume` continues"
GIVING_WAY = "giving way"
FOR_OWNER = "it gives way to its owner"
"""All that the run learns of why a node gives way."""
MONTHS_KEPT = 12

_read_hours = cache(read_node_hours)


class OwnerLimits:
    """Gives a node's :class:`.rest.Rest` the owner's reasons. The nodes of a box share the traffic cap equally."""

    def __init__(self, session: Session, options: NodeOptions, rest: Rest) -> None:
        self._session = session
        self._options = options
        self._rest = rest
        self._months = stored_traffic(session.folder)
        """The bytes of each month that the clock has shown, with the most recently shown one last."""
        self._counted = 0
        """The transport's bytes, in both directions, that have been added to a month."""
        self._busiest_round = 0.0
        """The most bytes that a roster has asked of this node in this month, in both directions together."""
        self._examined = b""
        """The id of the last commit that was read for it."""
        self._watch = _watch_of(options)
        if options.max_traffic and _reads_from_hub(session):
            session.event("warning", message="--max-traffic does not count this run's data, which comes from the Hub")

    def _count(self, month: str) -> int:
        """Add the new traffic to ``month``, and return its total. A month keeps its total if the clock leaves it."""
        transport = self._session.transport
        moved = transport.bytes_sent + transport.bytes_received
        previous = next(reversed(self._months), month)
        used = self._months.pop(month, 0) + round(LINE_BYTES * (moved - self._counted))
        if month < previous:  # The clock was ahead, so that traffic belongs to this month.
            used += self._months[previous]
        if month != previous:  # Otherwise a node whose rounds once outgrew the cap would never try again.
            self._busiest_round = 0.0
        self._months[month] = used
        self._counted = moved
        return used

    def _read_newest_round(self) -> None:
        """Learn this node's traffic in the newest round.

        It depends on the node's part in the averaging. With an open port among ten homes, it can be that of five nodes.
        """
        from atoll.protocol.status.compute.work import traffic_in

        for chain in self._session.chains:
            head = chain.store.seen.id
            if head == self._examined:
                continue
            self._examined = head
            with contextlib.suppress(AtollError, OSError):  # The peer itself reports a damaged store.
                commit = chain.store.commit(head)
                if commit is not None and commit.body.chunks:
                    traffic = traffic_in(commit.body.roster, chain.manifest).get(chain.transport.peer_id, 0.0)
                    self._busiest_round = max(self._busiest_round, traffic)

    def poll(self) -> None:
        """Count the traffic, and set or withdraw each reason."""
        session = self._session
        used = self._count(time.strftime("%Y-%m", time.localtime()))
        if self._options.max_traffic:
            self._read_newest_round()
        reasons = _reasons(self._options, session.manifest, session.folder, used, self._busiest_round)
        for cause, reason in reasons.items():
            self._rest.set(cause, reason)
        if self._watch is not None:
            need = self._watch.poll()
            self._rest.set(GIVING_WAY, FOR_OWNER if need else "", detail=need)
            self._watch.report_problems(lambda message: session.event("warning", message=message))

    def note_device(self, device: str) -> None:
        """Watch the load on the device that the trainer has chosen."""
        if self._watch is not None:
            self._watch.has_gpu = not device.startswith("cpu")

    async def run(self) -> None:
        """Keep looking until cancelled, and save the month's traffic."""
        from atoll.protocol.base.disk import replace_file

        while True:
            try:
                for _ in range(round(SAVE_EVERY / LOOK_EVERY)):
                    await asyncio.sleep(LOOK_EVERY)
                    self.poll()
            finally:
                lines = [f"{month} {used}\n" for month, used in self._months.items()][-MONTHS_KEPT:]
                with contextlib.suppress(OSError, AtollError):  # The store reports a full disk.
                    replace_file(self._session.folder / TRAFFIC_FILE, "".join(lines).encode())


def why_resting(options: NodeOptions, manifest: Manifest, folder: Path) -> str:
    """Return why a node that has not joined its run yet would rest now, or an empty string."""
    watch = _watch_of(options)
    if watch is not None and watch.poll():
        return FOR_OWNER
    used = stored_traffic(folder).get(time.strftime("%Y-%m", time.localtime()), 0)
    return next(filter(None, _reasons(options, manifest, folder, used).values()), "")


def _watch_of(options: NodeOptions) -> GivingWay | None:
    if not (options.give_way or options.pause_for):
        return None
    from .own_pc.giving_way import shared_watch

    return shared_watch(options.give_way, tuple(options.pause_for), options.device)


def _reasons(
    options: NodeOptions, manifest: Manifest, folder: Path, used: int, busiest_round: float = 0.0
) -> dict[str, str]:
    """Return the reason for each cause, which is empty if it does not hold. ``used`` is this month's traffic."""
    from .rest import TRAFFIC

    reasons = {"owner": BY_OWNER if (folder / PAUSE_FILE).exists() else "", "hours": _outside_hours(options)}
    if cap := options.max_traffic:
        reason = f"further rounds would exceed this month's --max-traffic of {human_bytes(cap)}"
        is_at_cap = used + _reserve(manifest, busiest_round) > cap / options.box_size
        reasons[TRAFFIC] = reason if is_at_cap else ""
    return reasons


def _reserve(manifest: Manifest, busiest_round: float) -> float:
    """Return the bytes of the round in flight, and of those that take the node's last work."""
    from atoll.protocol.status.service import round_bytes

    per_round = max(2 * round_bytes(manifest), busiest_round)
    return LINE_BYTES * per_round * (manifest.round.fragments + 1)


def _outside_hours(options: NodeOptions) -> str:
    """Return the reason to rest, or an empty string within the hours."""
    hours = _read_hours(options.hours)
    now = time.localtime()
    clock = now if hours.zone is None else datetime.now(hours.zone).timetuple()
    if hours.includes(clock.tm_wday, clock.tm_hour, clock.tm_min):
        return ""
    zone = f" {now.tm_zone}" if hours.zone is None else ""
    return f"it trains only during {hours.text}{zone}"


def stored_traffic(folder: Path) -> dict[str, int]:
    months = {}
    with contextlib.suppress(OSError, ValueError):
        for line in (folder / TRAFFIC_FILE).read_text().splitlines():
            month, used = line.split()
            months[month] = int(used)
    return months


def _reads_from_hub(session: Session) -> bool:
    from atoll.node.models.data_config import DataConfig

    return session.data.source == "hub" or "hf://" in (DataConfig.from_table(session.manifest.data).path or "")
