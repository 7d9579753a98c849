"""Reads a run's audits for ``atoll run``: who audits, what it has found, and whom it has named."""

from collections.abc import Mapping, Sequence
from typing import Any

from atoll.protocol.audit.book import AuditBook, auditor_of
from atoll.protocol.audit.keeper import fetch_audits
from atoll.protocol.audit.records import ShareRecord, UnconfirmedRecord
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.suspects import extension_by
from atoll.protocol.wire.transport import PeerId

from .run_client import PATIENCE, RunClient


async def fetch_book(client: RunClient, phase: Phase, servers: Sequence[PeerId]) -> AuditBook | None:
    """Return the auditor's records, or None if no server answers."""
    book = AuditBook()
    has_answer = await fetch_audits(client.transport, book, phase, client.signer, servers, timeout=PATIENCE)
    return book if has_answer or book.serial_of(auditor_of(phase)) else None


def named_peers(book: AuditBook, phase: Phase) -> list[str]:
    """Return the members that have kept failing their audits, and are not pardoned."""
    return [peer for peer, record in book.records(phase).items() if record.is_named]


def named_rows(book: AuditBook, phase: Phase, names: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return those members as the field ``named`` of ``--json``."""
    records = book.records(phase)
    removed = book.removed(phase)
    return [
        {
            "peer": peer,
            "name": names.get(peer, ""),
            "removed": peer in removed,
            "passed": records[peer].passed,
            "checked_step": records[peer].checked_step,
            "failures": list(map(str, records[peer].failed)),
        }
        for peer in named_peers(book, phase)
    ]


def short_rows(book: AuditBook, phase: Phase, names: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return the members that are credited with a share, and not flagged, as the field ``short`` of ``--json``."""
    return [
        {
            "peer": peer,
            "name": names.get(peer, ""),
            "share": record.share,
            "checked_step": record.checked_step,
            "finding": record.describe(),
            "extension": extension_by(record.tokens) if isinstance(record, UnconfirmedRecord) else None,
        }
        for peer, record in book.records(phase).items()
        if isinstance(record, ShareRecord) and not record.is_named
    ]


def describe_short(rows: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the result of :func:`short_rows` as lines of text."""
    lines = []
    for row in rows:
        lines.append("  ".join(filter(None, (row["peer"], row["name"], row["finding"]))))
        if row["extension"]:
            lines.append(f"    the claim uses up the run's budget; to make up for it, run `{row['extension']}` once")
    return lines


def describe_named(rows: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the result of :func:`named_rows` as lines of text."""
    lines = []
    for row in rows:
        outcome = f"{'removed' if row['removed'] else 'flagged'} for failed audits, after {row['passed']} passed"
        lines.append("  ".join(filter(None, (row["peer"], row["name"], outcome))))
        lines += [f"    {failure}" for failure in row["failures"]]
    return lines
