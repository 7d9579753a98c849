"""Lists the peers that have lied, ride for free or are clipped, for ``atoll status``, ``verify`` and the web page."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Mapping
from typing import Any, TypedDict

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.offenders import Riding
from atoll.protocol.watch.lies import LieRow

_IDLE = {"zero": "zeros", "average": "the previous average", "copy": "a copy of another member's contribution"}


class Suspect(TypedDict):
    """A row of the JSON field ``suspects``, which docs/reference/monitoring.md describes."""

    peer: str
    name: str
    kind: str
    finding: str
    outer_step: int | None
    banned: bool
    command: str | None


def removal_of(manifest: Manifest) -> str | None:
    """Return the command that removes the peer whose id is appended to it, or None if the run allows none."""
    if manifest.access.steerable:
        return "atoll run ban ADDRESS --key owner.key"
    return "atoll ticket revoke ADDRESS --key owner.key" if manifest.access.admit == "ticket" else None


def suspects(
    lies: Iterable[LieRow],
    riders: Mapping[str, Riding],
    offenders: Iterable[Mapping[str, Any]],
    *,
    names: Mapping[str, str],
    banned: Collection[str],
    removal: str | None,
) -> list[Suspect]:
    """Return a row for each finding, the gravest first.

    Args:
        lies: The proven lies.
        riders: The free riders by peer id.
        offenders: The rows of :func:`atoll.protocol.rules.offenders.offenders`.
        names: The names that are known, by peer id.
        banned: The peers that are banned already.
        removal: The result of :func:`removal_of`.
    """

    def row(peer: str, kind: str, finding: str, outer_step: int | None = None) -> Suspect:
        return {
            "peer": peer,
            "name": names.get(peer, ""),
            "kind": kind,
            "finding": finding,
            "outer_step": outer_step,
            "banned": peer in banned,
            "command": None if peer in banned or removal is None else f"{removal} {shlex.quote(peer)}",
        }

    found = []
    for lie in lies:
        finding = f"signed a false average after outer step {lie.outer_step}, as a stored proof shows"
        found.append(row(lie.peer, "liar", finding, lie.outer_step))
    for peer, one in sorted(riders.items()):
        finding = f"sent {_IDLE.get(one.kind, 'no work')} in {one.idle_rounds} of its last {one.rounds} rounds"
        found.append(row(peer, "free rider", finding))
    for clipped in offenders:
        finding = "was clipped heavily in {heavy_rounds} of its last {rounds} rounds".format(**clipped)
        found.append(row(clipped["peer"], "clipped", finding))
    return found


def describe_suspects(rows: Iterable[Suspect]) -> list[str]:
    """Return the lines about liars and free riders, and then the command that removes each suspect."""
    lines, commands = list[str](), dict[str, None]()
    for row in rows:
        if row["kind"] != "clipped":  # Those have a section of their own, because they may be honest.
            name = f" ({row['name']})" if row["name"] else ""
            ban = "; it is banned" if row["banned"] else ""
            lines.append(f"{row['kind']}: {row['peer']}{name} {row['finding']}{ban}")
        if row["command"]:
            commands[row["command"]] = None
    return [*lines, "the organiser can remove such a peer with:", *commands] if commands else lines
