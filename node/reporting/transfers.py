"""Follows a node's downloads and its link, and decides which of their events are worth a console line."""

from collections import deque
from collections.abc import Mapping
from typing import Any

from atoll.protocol.base.units import format_duration, format_rate, human_bytes

DOWNLOADS = ("download", "transfer", "verifying")
"""The events that have the fields ``done`` and ``total``."""
EVERY, IN_BACKGROUND = 5.0, 60.0
"""Seconds between two lines about a download that the node waits for, and about one that it does not."""
WINDOW = 30
"""The number of recent events from which a download's rate is estimated."""
MAX_FOLLOWED = 64
LINK_EVERY = 600.0
"""Seconds after which the line about a slow link is repeated."""
LINK_SETTLES = 30.0
"""The minimum seconds between two lines about the link."""
SHARE_CHANGE = 0.2
"""The change in the averaged share of a slow node's work that is worth a new line."""


class Downloads:
    """Adds ``rate`` to download events, and thins them out."""

    def __init__(self) -> None:
        self._seen: dict[tuple[str, Any], deque[tuple[float, float]]] = {}
        self._shown: dict[tuple[str, Any], float] = {}

    def note(self, event: Mapping[str, Any], now: float) -> dict[str, Any] | None:
        """Return the event with its recent bytes per second, or None if a line about it was shown a moment ago."""
        key, done = (event["event"], event.get("file")), event.get("done") or 0
        if len(self._seen) > MAX_FOLLOWED:
            self._seen.clear()
            self._shown.clear()
        seen = self._seen.setdefault(key, deque(maxlen=WINDOW))
        if seen and done < seen[-1][1]:  # It has started again.
            seen.clear()
        seen.append((now, done))
        rate = (done - seen[0][1]) / (now - seen[0][0]) if now - seen[0][0] >= 1 else None
        if 0 < (event.get("total") or 0) <= done:
            del self._seen[key]
            self._shown.pop(key, None)
        elif key not in self._shown or now - self._shown[key] >= (IN_BACKGROUND if event.get("background") else EVERY):
            self._shown[key] = now
        else:
            return None
        return {**event, "rate": rate}


def describe_download(event: Mapping[str, Any]) -> str:
    """Describe one of :data:`DOWNLOADS`, with the remaining time if the event has a total and a ``rate``."""
    done, total, rate = (event.get(name) or 0 for name in ("done", "total", "rate"))
    what = {"transfer": "downloading the run's state", "verifying": "checking the data"}.get(event["event"])
    if what is None:
        what = f"downloading {event.get('file')}"
        if event.get("background"):
            what += " ahead of time"
    parts = [f"{what}: {human_bytes(done)}" + (f" of {human_bytes(total)}" if total else "")]
    if rate and done != total:
        parts.append(f"{human_bytes(rate)}/s")
        if total > done:
            parts.append(f"about {format_duration(max(round((total - done) / rate), 1))} left")
    return ", ".join(parts)


def _rates(event: Mapping[str, Any], direction: str, way: str) -> list[str]:
    has, needs = event.get(direction) or 0, event.get(f"needed_{direction}") or 0
    if needs <= has:
        return []
    return [f"{format_rate(needs)} {way}" + (f" (it has {format_rate(has)})" if has else "")]


def _loses_work(event: Mapping[str, Any]) -> bool:
    """Return whether a slow link costs work. A member that is not waited for may still deliver all of it."""
    return bool(event.get("slow")) and event.get("share", 1.0) < 0.995


def describe_link(event: Mapping[str, Any], who: str = "this node") -> str | None:
    """Say how a slow link affects a node and which rates would suffice, or return None if the link keeps up.

    Args:
        event: A ``link`` event. Its ``peer`` is the node.
        who: What to call the node.
    """
    share, found = event.get("share", 1.0), []
    if event.get("behind"):
        found.append(f"{who} cannot download the averages as fast as they are made, so it falls behind")
    if _loses_work(event):
        part = f"only {100 * share:.0f} %" if share >= 0.01 else "less than 1 %"
        found.append(f"{who} has a slow link, so {part} of its work is averaged")
    if found and (needed := _rates(event, "upload", "up") + _rates(event, "download", "down")):
        found.append(f"{' and '.join(needed)} would suffice")
    # The needed rates follow the pace of the rounds, so they tell nothing to the node that sets it.
    if event.get("pacer") and event["pacer"] == event.get("peer"):
        found.append(f"the link of {who} sets the pace, so the others wait for it")
    return "; ".join(found) or None


class LinkLines:
    """Picks the ``link`` events to show: a change at once, and a lasting problem now and then."""

    def __init__(self) -> None:
        self._told: tuple[bool, ...] = False, False, False
        self._told_at, self._told_share = float("-inf"), 1.0
        self.is_at_head = True
        """Whether the node took part in the last commit that it applied. While it catches up, its link shows little."""

    def note(self, event: Mapping[str, Any], now: float) -> str | None:
        """Return the line for an event, or None if it would only repeat the last one."""
        is_pacer = event.get("pacer") is not None and event["pacer"] == event.get("peer")
        state = _loses_work(event), bool(event.get("behind")), is_pacer
        share = event.get("share", 1.0)
        has_changed = state != self._told or (state[0] and abs(share - self._told_share) > SHARE_CHANGE)
        if now - self._told_at < (LINK_SETTLES if has_changed else LINK_EVERY) or not any(state + self._told):
            return None
        # A new phase forgets that a link was slow, so the rates have to agree too.
        lacks_rate = bool(_rates(event, "upload", "up") or _rates(event, "download", "down"))
        if not any(state) and (lacks_rate or not self.is_at_head):
            return None
        self._told, self._told_at, self._told_share = state, now, share
        return describe_link(event) or "this node's link keeps up again"
