"""Lists the peers that lie, fail audits, ride for free or are clipped, for ``status``, ``verify`` and the page."""

import shlex
from collections.abc import Collection, Iterable, Mapping
from typing import Any, TypedDict

from atoll.protocol.audit.records import ShortRecord, TrackRecord, UnconfirmedRecord
from atoll.protocol.base.units import several
from atoll.protocol.rules.offenders import Riding
from atoll.protocol.watch.lies import LieRow

from .audits import Audits

FAILED_AUDITS = "failed audits"
PARTIAL_WORK = "partial work"
NO_EVIDENCE = "no evidence"
"""The kind of a reducer that does not deliver to the auditor. It is no accusation, because a bad link does the same."""
UNCONFIRMED = "unconfirmed claim"
"""The kind of a member whose large claim the audits have not found. It has failed no audit by that."""
NOT_ACCUSED = UNCONFIRMED, NO_EVIDENCE
_IDLE = {"zero": "zeros", "average": "the previous average", "copy": "a copy of another member's contribution"}


class Suspect(TypedDict):
    """A row of the JSON field ``suspects``, which docs/reference/monitoring.md describes."""

    peer: str
    name: str
    kind: str
    finding: str
    outer_step: int | None
    banned: bool
    removed: bool
    command: str | None
    pardon: str | None
    extension: str | None


def ban_of(peer: str) -> str:
    """Return the command that removes a peer."""
    return f"atoll run ban ADDRESS --key owner.key {shlex.quote(peer)}"


def pardon_of(peer: str) -> str:
    """Return the command that voids a member's failed audits."""
    return f"atoll run unban ADDRESS --key owner.key {shlex.quote(peer)}"


def extension_by(tokens: int) -> str:
    """Return the command that gives a run back so many tokens of its budget."""
    return f"atoll run extend ADDRESS --key owner.key --tokens {tokens}"


def describe_failures(record: TrackRecord) -> str:
    """Return what a named member has done, with the figures, as the rest of a sentence."""
    return f"failed {several(len(record.failed), 'audit')}: {'; '.join(map(str, record.failed))}"


def suspects(
    lies: Iterable[LieRow],
    riders: Mapping[str, Riding],
    offenders: Iterable[Mapping[str, Any]],
    *,
    names: Mapping[str, str],
    banned: Collection[str],
    audits: Audits | None = None,
) -> list[Suspect]:
    """Return a row for each finding, the gravest first. A removed member is less urgent than one that takes part.

    Args:
        lies: The proven lies.
        riders: The free riders by peer id.
        offenders: The rows of :func:`atoll.protocol.rules.offenders.offenders`.
        names: The names that are known, by peer id.
        banned: The peers that are banned already.
        audits: The auditor's records.
    """
    records = {} if audits is None else audits.records
    removed = frozenset() if audits is None else audits.removed

    def row(peer: str, kind: str, finding: str, outer_step: int | None = None, spent: int = 0) -> Suspect:
        needs_removal = peer not in banned and peer not in removed and kind != NO_EVIDENCE
        can_pardon = kind in (FAILED_AUDITS, PARTIAL_WORK, UNCONFIRMED)
        return {
            "peer": peer,
            "name": names.get(peer, ""),
            "kind": kind,
            "finding": finding,
            "outer_step": outer_step,
            "banned": peer in banned,
            "removed": peer in removed,
            "command": ban_of(peer) if needs_removal else None,
            "pardon": pardon_of(peer) if can_pardon else None,
            "extension": extension_by(spent) if spent else None,
        }

    found = []
    for lie in lies:
        finding = f"signed a false average after outer step {lie.outer_step}, as a stored proof shows"
        found.append(row(lie.peer, "liar", finding, lie.outer_step))
    for peer, record in reversed(records.items()):  # The newest comes first.
        if record.is_named:
            found.append(row(peer, FAILED_AUDITS, describe_failures(record), record.checked_step))
        elif isinstance(record, ShortRecord):
            found.append(row(peer, PARTIAL_WORK, record.describe()))
    for peer, one in sorted(riders.items()):
        finding = f"sent {_IDLE.get(one.kind, 'no work')} in {one.idle_rounds} of its last {one.rounds} rounds"
        found.append(row(peer, "free rider", finding))
    for clipped in offenders:
        finding = "was clipped heavily in {heavy_rounds} of its last {rounds} rounds".format(**clipped)
        found.append(row(clipped["peer"], "clipped", finding))
    for peer, record in records.items():
        if isinstance(record, UnconfirmedRecord):
            found.append(row(peer, UNCONFIRMED, record.describe(), spent=record.tokens))
        if record.is_withholding:
            finding = (
                f"has not sent the auditor what it averaged in {record.withheld} audits in a row, so it averages no "
                "more for others. A poor link can cause that, and it keeps its credit"
            )
            found.append(row(peer, NO_EVIDENCE, finding))
    return sorted(found, key=lambda suspect: (suspect["kind"] == NO_EVIDENCE, suspect["removed"]))


def describe_suspects(rows: Iterable[Suspect]) -> list[str]:
    """Return the lines about the suspects, and then the commands that remove or pardon them."""
    lines: list[str] = []
    commands: dict[str, None] = {}
    pardons = []
    extensions = []
    for row in rows:
        if row["kind"] != "clipped":  # Those have a section of their own, because they may be honest.
            name = f" ({row['name']})" if row["name"] else ""
            removal = "; it was removed" if row["removed"] else ""
            ban = "; it is banned" if row["banned"] else ""
            lines.append(f"{row['kind']}: {row['peer']}{name} {row['finding']}{removal}{ban}")
        if row["command"]:
            commands[row["command"]] = None
        if row["pardon"]:
            pardons.append(row["pardon"])
        if row["extension"]:
            extensions.append(row["extension"])
    if commands:
        lines += ["the organiser can remove such a node with:", *commands]
    if pardons:
        lines += ["the organiser can restore a node's credit with:", *pardons]
    if extensions:
        lines += ["an unconfirmed claim uses up the run's budget; unless that is made up for, run:", *extensions]
    return lines
