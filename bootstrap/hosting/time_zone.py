"""Names this machine's time zone, so that stored hours mean the same in a service, a container or another shell."""

import contextlib
import os
import time
import zoneinfo
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.status.attendance.hours import ALWAYS, read_hours

ZONE_FILE = Path("/etc/localtime")
NAME_FILE = Path("/etc/timezone")


def local_zone() -> str | None:
    """Return a name such as ``Europe/Berlin`` for the zone of this process, or None if it has no such name."""
    known = zoneinfo.available_timezones()
    for name in _stated_names():
        if "/" in name and name in known and _agrees_with_clock(zoneinfo.ZoneInfo(name)):
            return name
    return None


def with_zone(text: str) -> str:
    """Return ``--expected-hours`` as they are stored, which is with their zone. Raises :class:`UsageError`."""
    hours = read_hours(text)
    if hours == ALWAYS or hours.zone is not None:
        return hours.text
    zone = local_zone()
    if zone is None:
        zone = time.strftime("UTC%z")
        if len({time.localtime(at).tm_gmtoff for at in _coming_year()}) > 1:
            print_warning(
                f"this machine's time zone has no name, so --expected-hours stay in {zone} when the clocks change; "
                "add a zone such as Europe/Berlin to them"
            )
    return read_hours(f"{hours.text} {zone}").text


def _stated_names() -> Iterator[str]:
    """Yield the names in the machine's settings. Some may be outdated, or overridden by ``TZ``."""
    stated = os.environ.get("TZ", str(ZONE_FILE)).removeprefix(":")
    yield stated
    for folder in zoneinfo.TZPATH or ("/",):  # A name such as Japan is a link there. An absolute path stays as it is.
        yield os.path.realpath(Path(folder, stated)).rpartition("/zoneinfo/")[2].removeprefix("posix/")
    with contextlib.suppress(OSError, ValueError):
        yield NAME_FILE.read_text("ascii").strip()


def _agrees_with_clock(zone: zoneinfo.ZoneInfo) -> bool:
    moments = (datetime.fromtimestamp(at, zone) for at in _coming_year())
    return all(moment.utcoffset() == moment.astimezone().utcoffset() for moment in moments)


def _coming_year() -> range:
    now = int(time.time())
    return range(now, now + 366 * 86400, 86400)
