"""Finds out who has contributed to a run, for its model card."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.node.models.config import read_model_table
from atoll.node.models.export import Checkpoint, Metadata, Provenance
from atoll.node.reporting.events import read_events
from atoll.protocol.archive.results import ask_results, validated_since
from atoll.protocol.archive.stated_license import ask_license
from atoll.protocol.audit.book import auditor_of
from atoll.protocol.audit.records import TrackRecord
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.chains.whole import WholeModel
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.position import Position
from atoll.protocol.watch.credit_keeper import ask_credits, records_of
from atoll.protocol.watch.credits import Credits, Ledger, Tally, read_credits
from atoll.protocol.wire.messages import NO_DIGEST
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId

from .data_history import with_data_history

if TYPE_CHECKING:  # Commands that only read a state folder need no engine.
    from atoll.protocol.engine.peer import Peer

    from .session import Session

UNKNOWN_AUDITS = "the auditor's records are not available, so the model card may credit work that failed its audits"


def credits_at(folder: Path, phase: Phase, positions: Mapping[int, Position]) -> Credits:
    """Return what a state folder knows of the contributions up to a position of each given stage. This blocks.

    Args:
        folder: The state folder.
        phase: The phase that the positions belong to. If it is not running, they are its bases.
        positions: The positions by the number of their stage.
    """
    saved, ledger, tallies = read_credits(folder), Ledger(folder, phase.line), {}
    for stage, position in positions.items():
        chain = phase.manifest.whole.chains[stage].run_id if phase.state == "running" else phase.bases[stage].chain
        tallies[stage] = ledger.count(Tally.at(chain, position.head, position.tokens), saved.tallies.get(stage))
    return Credits(tallies, saved.names)


def credited(provenance: Provenance, credits: Credits) -> Provenance:
    """Return ``provenance`` with ``credits``. Its own contributors stay only if some tokens are unaccounted for."""
    found, known = credits.contributors(), provenance.contributors
    names = {peer: credit.name or known.get(peer, "") for peer, credit in found.items()}
    return replace(
        provenance,
        contributors=known | names if credits.missing else names,
        credits={peer: credit.tokens for peer, credit in found.items()},
        uncredited=credits.missing,
    )


def audited(provenance: Provenance, records: Mapping[str, TrackRecord]) -> Provenance:
    """Return ``provenance`` without the credit that named members lose. A pardoned member gets its credit back."""
    credits = dict(provenance.credits)
    revoked = dict(provenance.revoked)
    for peer in sorted(records.keys() & {*credits, *revoked, *provenance.contributors}):
        record = records[peer]
        counted = credits.pop(peer, 0) + revoked.pop(peer, 0)
        kept = record.credited(counted)
        if kept:
            credits[peer] = kept
        has_no_credit = record.is_named and not record.checked_tokens  # That holds even if its tokens are unknown.
        if kept < counted or has_no_credit:
            revoked[peer] = counted - kept
    return replace(provenance, credits=credits, revoked=revoked)


def commit_of(phase: Phase, stage: int, position: Position) -> str:
    """Return the hex id of the commit that has made a stage's state at a position of ``phase``.

    Each phase starts its chains from a head without an id. The commit is then that of the base, in an earlier phase.
    """
    head = position.head
    holder: Phase | None = phase
    while head.id == NO_DIGEST and holder is not None and holder.bases:
        base = holder.bases[stage]
        head = base.head
        holder = holder.holding(base)
    return head.id.hex()


def commits_of(phase: Phase, whole: WholeModel) -> str:
    """Return :func:`commit_of` for each stage of a model, separated by commas."""
    commits = [commit_of(phase, stage, position) for stage, position in enumerate(whole.positions)]
    return ",".join(commits) or whole.commits


async def whole_checkpoint(
    session: Session, phase: Phase, whole: WholeModel, bootstrap: Sequence[PeerId]
) -> Checkpoint:
    """Return a model of ``phase`` as a checkpoint, and ask peers for its results and for unknown contributors."""
    transport, manifest, records = session.transport, phase.manifest, list[Record]()
    credits = await transport.offload_writing(credits_at, session.folder, phase, dict(enumerate(whole.positions)))
    if credits.missing or credits.unnamed:
        records = await records_of(transport, session.signer, phase)
        credits = await ask_credits(transport, Ledger(session.folder, phase.line), credits, bootstrap, records)
    present = {record.peer: record.name for record in records if record.tokens}
    provenance = credited(Provenance.of(manifest, commits_of(phase, whole), present), credits)
    if session.audits is not None:
        provenance = audited(provenance, session.audits.records())
        if auditor_of(session.phase) and not (session.audits.has_asked or session.audits.book.all()):
            session.event("warning", message=UNKNOWN_AUDITS)
    outer_step = whole.position.head.outer_step
    results, stated = await asyncio.gather(
        ask_results(transport, bootstrap, validated_since(phase, outer_step), outer_step),
        ask_license(transport, bootstrap),
    )
    provenance = replace(with_data_history(provenance, phase, outer_step), results=results, license=stated)
    metadata = Metadata.at(manifest.first, whole.position, whole.digest.hex())
    return Checkpoint(whole.params, read_model_table(manifest.model), metadata, provenance)


def names_of(peer: Peer) -> dict[str, str]:
    """Return the public names that ``peer`` knows, by peer id."""
    names: dict[str, str] = {key: known.record.name for key, known in peer.directory.known.items() if known.record}
    return names | {peer.signer.peer_id: peer.config.name}


def contributors_of(commit: Mapping[str, Any], names: Mapping[str, str]) -> dict[str, str]:
    """Return the names, by peer id, of the peers whose work is in the average of a ``commit`` event."""
    shares = commit.get("contributors")
    return {peer: names.get(peer, "") for peer, share in shares.items() if share} if isinstance(shares, dict) else {}


def logged_contributors(folders: Iterable[Path]) -> dict[str, str]:
    """Return the contributors in the event logs of these state folders."""
    names: dict[str, str] = {}
    found: dict[str, str] = {}
    for folder in folders:
        for event in read_events(folder / EVENT_FILE):
            if event.get("event") == "start":
                names[str(event.get("peer"))] = str(event.get("name") or "")
            elif event.get("event") == "commit":
                found |= contributors_of(event, {})
    return {peer: names.get(peer, "") for peer in found}
