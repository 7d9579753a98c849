"""The reasons for which a machine's owner lets a node rest: ``atoll pause``, ``--hours`` and ``--max-traffic``."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import AtollError, UsageError
from atoll.protocol.base.units import human_bytes

if TYPE_CHECKING:
    from .options import NodeOptions
    from .rest import Rest
    from .session import Session

PAUSE_FILE, TRAFFIC_FILE = "paused", "traffic"
LOOK_EVERY, SAVE_EVERY = 0.5, 10.0
BY_OWNER = "its owner has run `atoll pause`; `atoll resume` continues"
MONTHS_KEPT = 12
DAY = 24 * 60
OVERHEAD = 1.1
"""The bytes on the line for each byte of a stream, which allows for headers and the DHT."""


def minutes_of(hours: str) -> set[int]:
    """Return the minutes of a day that ranges such as ``22:00-07:00,12-13`` cover. Raises :class:`UsageError`."""
    minutes: set[int] = set()
    for part in hours.replace(" ", "").split(","):
        found = re.fullmatch("-".join([r"(\d\d?)(?::([0-5]\d))?"] * 2), part, re.ASCII)
        start, stop = (60 * int(found[at]) + int(found[at + 1] or 0) if found else 0 for at in (1, 3))
        if start == stop or start >= DAY or stop > DAY:
            raise UsageError(f"--hours takes two different times of day, such as 22:00-07:00, not {part[:40]!r}")
        minutes.update(at % DAY for at in range(start, stop + DAY * (stop < start)))
    return minutes


class OwnerLimits:
    """Gives a node's :class:`.rest.Rest` the owner's reasons. The nodes of a box share the traffic cap equally."""

    def __init__(self, session: Session, options: NodeOptions, rest: Rest) -> None:
        self._session, self._options, self._rest = session, options, rest
        self._minutes = minutes_of(options.hours or "0-24")
        self._months: dict[str, int] = {}
        """The bytes of each month that the clock has shown, with the most recently shown one last."""
        self._counted = 0
        self._busiest_round = 0.0
        """The most bytes that a roster has asked of this node in this month, in both directions together."""
        self._examined = b""
        """The id of the last commit that was read for it."""
        if options.max_traffic and (session.data.source == "hub" or "hf://" in str(session.manifest.data.get("path"))):
            session.event("warning", message="--max-traffic does not count this run's data, which comes from the Hub")
        with contextlib.suppress(OSError, ValueError):
            for line in (session.folder / TRAFFIC_FILE).read_text().splitlines():
                month, used = line.split()
                self._months[month] = int(used)

    def _count(self, month: str) -> int:
        """Add the new traffic to ``month``, and return its total. A month keeps its total if the clock leaves it."""
        transport = self._session.transport
        moved = transport.bytes_sent + transport.bytes_received
        previous = next(reversed(self._months), month)
        used = self._months.pop(month, 0) + round(OVERHEAD * (moved - self._counted))
        if month < previous:  # The clock was ahead, so that traffic belongs to this month.
            used += self._months[previous]
        if month != previous:  # Otherwise a node whose rounds once outgrew the cap would never try again.
            self._busiest_round = 0.0
        self._months[month] = used
        self._counted = moved
        return used

    def _read_newest_round(self) -> None:
        """Learn this node's part in the averaging. With an open port among ten homes, it can be that of five nodes."""
        from atoll.protocol.watch.compute.work import traffic_in

        for chain in self._session.chains:
            if (head := chain.store.seen.id) == self._examined:
                continue
            self._examined = head
            with contextlib.suppress(AtollError, OSError):  # The peer itself reports a damaged store.
                if (commit := chain.store.commit(head)) is not None and commit.body.chunks:
                    traffic = traffic_in(commit.body.seal, chain.manifest).get(chain.transport.peer_id, 0.0)
                    self._busiest_round = max(self._busiest_round, traffic)

    def _reserve(self) -> float:
        """Return the bytes of the round in flight, and of those that take the node's last work."""
        from atoll.protocol.watch.service import _round_bytes

        manifest = self._session.manifest
        self._read_newest_round()
        each = max(2 * _round_bytes(manifest), self._busiest_round)
        return OVERHEAD * each * (manifest.round.fragments + 1)

    def look(self) -> None:
        """Count the traffic, and set or withdraw each reason."""
        from .rest import TRAFFIC

        session, options, now = self._session, self._options, time.localtime()
        used = self._count(time.strftime("%Y-%m", now))
        is_paused, is_due = (session.folder / PAUSE_FILE).exists(), 60 * now.tm_hour + now.tm_min in self._minutes
        self._rest.set("owner", BY_OWNER if is_paused else "")
        self._rest.set("hours", "" if is_due else f"it trains only during {options.hours} {now.tm_zone}")
        if cap := options.max_traffic:
            reason = f"further rounds would exceed this month's --max-traffic of {human_bytes(cap)}"
            self._rest.set(TRAFFIC, reason if used + self._reserve() > cap / options.box_size else "")

    async def run(self) -> None:
        """Keep looking until cancelled, and save the month's traffic."""
        from atoll.protocol.base.disk import replace_file

        while True:
            try:
                for _ in range(round(SAVE_EVERY / LOOK_EVERY)):
                    await asyncio.sleep(LOOK_EVERY)
                    self.look()
            finally:
                lines = [f"{month} {used}\n" for month, used in self._months.items()][-MONTHS_KEPT:]
                with contextlib.suppress(OSError, AtollError):  # The store reports a full disk.
                    replace_file(self._session.folder / TRAFFIC_FILE, "".join(lines).encode())
