"""Implements ``atoll verify``: finds a run's history in a folder or on the network, and reports on it."""

import os
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from atoll.node.lookup.run_client import PATIENCE, RunClient
from atoll.node.lookup.snapshot import Snapshot
from atoll.node.models.catalog import local_initial
from atoll.node.runtime.session import MANIFEST_FILE
from atoll.protocol.archive.folder import LocalHistory
from atoll.protocol.archive.phase_reports import PhaseReport, RunReport
from atoll.protocol.archive.reader import ReadOnlyDisk
from atoll.protocol.archive.restore_points import Segment, segments
from atoll.protocol.archive.transfer import RemoteHistory
from atoll.protocol.archive.verifier import START, LaterHead, OnProgress, Problem, Report, Verifier
from atoll.protocol.audit.book import AuditBook, auditor_of
from atoll.protocol.base.errors import AtollError, NetworkError, PeerMisbehaved, StateError, TransportError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import several
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.membership.names import fetch_names, read_names
from atoll.protocol.phases.disks import store_folder
from atoll.protocol.rules.counting.padding import fill_of
from atoll.protocol.rules.manifest import Manifest, StageManifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.audits import Audits, audits_of
from atoll.protocol.status.follower import Follower
from atoll.protocol.status.recruiting import unit_of
from atoll.protocol.status.suspects import Suspect, describe_suspects, suspects
from atoll.protocol.status.view.json_fields import audits_json
from atoll.protocol.status.view.sentences import describe_audits
from atoll.protocol.storage.anchor_proofs import ANCHOR_FILE, read_anchor
from atoll.protocol.watch.credit_keeper import ask_credits
from atoll.protocol.watch.credits import Credits, Ledger, Place, Tally, read_tallies
from atoll.protocol.watch.lies import earliest
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.anchor import Anchor
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, better
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId, Transport

from .exports.state_folders import is_state_folder, known_names, read_base, read_phases
from .proof_checks import Checked, check_audit_book, check_served, check_stored

FAILED = 9
"""The exit code if something does not verify."""
INCOMPLETE = 10
"""The exit code with ``--complete`` if all that is stored verifies, but commits are missing."""
ASKED = 4
"""The number of peers that are tried in turn."""
REPORT_EVERY = 2.0
"""Seconds between two lines of progress."""
LISTED = 20
"""The number of problems that the text report lists."""
PHASES = {"files": "checking files", "signatures": "checking signatures", "replay": "replaying rounds"}
NOT_SIGNED_YET = (
    "the organiser or the server has not signed it yet, which is no error; "
    "a server that has made the run, or has `atoll anchor delegate`'s permission, "
    "signs while it trains, by default within 10 minutes"
)
"""A server anchors a commit within two of its intervals, and begins anew in each phase."""


@dataclass
class Verified:
    """A report, and what it is about."""

    manifest: Manifest
    source: str
    report: Report
    names: dict[str, str] = field(default_factory=dict)
    """The display names of peers, which prove nothing."""
    tally: Tally | None = None
    """The contributions to the whole chain. If commits are missing, it may hold more than the report has checked."""
    liars: list[Suspect] = field(default_factory=list)
    """The peers against which a stored proof was verified."""
    audits: Audits = field(default_factory=Audits)
    """The auditor's records, whose signatures have been verified."""
    findings: list[Suspect] = field(default_factory=list)
    """The members that those records name, or that withhold evidence."""

    @property
    def credits(self) -> Credits:
        return Credits({} if self.tally is None else {self.manifest.index: self.tally}, self.names)

    def exit_code(self, *, complete: bool) -> int:
        return FAILED if self.report.problems else INCOMPLETE if complete and not self.report.is_complete else 0

    def to_json(self) -> dict[str, Any]:
        fields = self.report.to_json()
        for contributor in fields["contributors"]:
            contributor["name"] = self.names.get(contributor["peer"], "")
        manifest = self.manifest
        return (
            {
                "run_id": manifest.first.chains[manifest.index].run_id.hex(),
                "name": manifest.name,
                "owner": manifest.owner,
                "source": self.source,
                "liars": self.liars,
                "suspects": [*self.liars, *self.findings],
                "audits": audits_json(self.audits, self.names, time.time()),
            }
            | fields
            | _credit_fields(self.credits, self.audits)
        )


@dataclass
class VerifiedStages:
    """The reports on all stages of a run."""

    manifest: Manifest
    stages: list[Verified]

    @property
    def outer_step(self) -> int:
        """The newest outer step up to which every stage has a valid commit."""
        return min(stage.report.head.outer_step if stage.report.head else 0 for stage in self.stages)

    @property
    def digest(self) -> str | None:
        """The digest of the whole model, if the replay of every stage ends at :attr:`outer_step`."""
        reports, step = [stage.report for stage in self.stages], self.outer_step
        digests = [bytes.fromhex(r.digest) for r in reports if r.digest and r.head and r.head.outer_step == step]
        return self.manifest.whole_digest(step, digests).hex() if len(digests) == len(reports) else None

    @property
    def credits(self) -> Credits:
        tallies = {index: tally for stage in self.stages for index, tally in stage.credits.tallies.items()}
        return Credits(tallies, {peer: name for stage in self.stages for peer, name in stage.names.items()})

    def exit_code(self, *, complete: bool) -> int:
        codes = [stage.exit_code(complete=complete) for stage in self.stages]
        return FAILED if FAILED in codes else max(codes)

    def to_json(self) -> dict[str, Any]:
        manifest, stages = self.manifest, [stage.to_json() for stage in self.stages]
        return {
            "run_id": manifest.first.run_id.hex(),
            "name": manifest.name,
            "owner": manifest.owner,
            "ok": all(stage["ok"] for stage in stages),
            "complete": all(stage["complete"] for stage in stages),
            "outer_step": self.outer_step,
            "digest": self.digest,
            "tokens": stages[0]["tokens"],
            "stages": stages,
            "liars": [row for stage in self.stages for row in stage.liars],
            "suspects": [row for stage in stages for row in stage["suspects"]],
            "audits": stages[0]["audits"],
        } | _credit_fields(self.credits, self.stages[0].audits)


class _CreditRow(NamedTuple):
    peer: str
    name: str
    tokens: int
    """What the peer keeps after its audits."""
    counted_tokens: int
    passed_audits: int | None


def _credit_rows(credits: Credits, audits: Audits) -> list[_CreditRow]:
    """Return a row for each contributor, those with the most credit first."""
    rows = [
        _CreditRow(peer, credit.name, audits.credited(peer, credit.tokens), credit.tokens, audits.passed(peer))
        for peer, credit in credits.contributors().items()
    ]
    return sorted(rows, key=lambda row: (-row.tokens, row.peer))


def _credit_fields(credits: Credits, audits: Audits) -> dict[str, Any]:
    return {"credits": [row._asdict() for row in _credit_rows(credits, audits)], "uncredited": credits.missing}


def _checked_tally(parts: Sequence[PhaseReport], report: Report) -> Tally | None:
    """Return the contributions that were checked, as a tally at the newest valid commit."""
    for part in reversed(parts):
        if (head := part.report.head) is not None:
            counts = {peer: (tokens, 0) for peer, tokens in report.contributors.items() if tokens}
            return Tally(Place.of(part.segment.chain.run_id, head), head.outer_step, part.report.tokens, counts)
    return None


async def verify_folder(folder: Path, *, replay: bool, on_progress: OnProgress) -> Verified | VerifiedStages:
    """Verify the state folder of an archive or a node. The folder is not changed, and may be in use.

    Raises:
        StateError: The folder is no state folder.
        ManifestError: Its manifest is invalid.
    """
    manifest = _manifest_in(folder)
    log, damage = read_phases([folder], manifest)
    reports = []
    for chain in log.newest.manifest.chains:
        parts = []
        anchor, faults = _stored_anchor(folder, chain) if log.newest.state == "running" else (None, [])
        for segment in segments(log.newest, chain.index):
            verifier = Verifier(
                segment.chain,
                Ed25519Signer.generate(),
                LocalHistory.open(folder / segment.chain.subfolder, segment.chain),
                initial=_initial_of(segment.chain, folder),
                on_progress=on_progress,
            )
            found = await verifier.run(replay=replay, end=segment.end, anchor=None if segment.end else anchor)
            parts.append(PhaseReport(segment, found))
        report = _spanning(log.newest, parts)
        report.problems += faults + [Problem.at(START, "transition", message) for message in damage]
        if (tally := _checked_tally(parts, report)) is not None and tally.missing:
            kept = Ledger(folder, log.known.values()).move(tally, read_tallies(folder).get(chain.index))
            tally = min(tally, kept, key=lambda one: one.missing)
        source = str(folder / manifest.chains[chain.index].subfolder)
        reports.append(Verified(chain, source, report, known_names([folder], tally.counts if tally else ()), tally))
    names = read_names([folder])
    _add_proofs(reports, log.newest, check_stored(folder, log), names)
    book, forgeries = check_audit_book(AuditBook.read(folder), log)
    is_known = bool(book.all()) or not auditor_of(log.newest)
    _add_audits(reports, log.newest, audits_of(book, log.newest, is_known=is_known), names)
    reports[0].report.problems += [Problem.at(START, "audit", message) for message in forgeries]
    return _joined(log.newest.manifest, reports)


def _add_proofs(reports: Sequence[Verified], phase: Phase, checked: Checked, names: dict[str, str]) -> None:
    """Add each liar to the report of its stage. An invalid proof is a problem, because it accuses a peer."""
    banned = phase.manifest.access.banned
    for stage, one in enumerate(reports):
        own = [lie for lie in earliest(checked.lies) if lie.stage == stage]
        one.liars = suspects(own, {}, (), names={**names, **one.names}, banned=banned)
    reports[0].report.problems += [Problem.at(START, "proof", message) for message in checked.faults]


def _add_audits(reports: Sequence[Verified], phase: Phase, audits: Audits, names: dict[str, str]) -> None:
    banned = phase.manifest.access.banned
    for verified in reports:
        verified.audits = audits
        verified.names = names | verified.names
        verified.findings = suspects((), {}, (), names=verified.names, banned=banned, audits=audits)


def _stored_anchor(folder: Path, chain: Manifest) -> tuple[Anchor | None, list[Problem]]:
    disk = ReadOnlyDisk(folder / store_folder(chain))
    try:
        return read_anchor(disk, Ed25519Signer.generate(), chain), []
    except (OSError, PeerMisbehaved) as error:
        return None, [Problem.at(START, "anchor", f"{disk}/{ANCHOR_FILE} is invalid: {error}")]


def _spanning(newest: Phase, parts: Sequence[PhaseReport]) -> Report:
    return RunReport.of(parts) if newest.number else parts[0].report


def _joined(manifest: Manifest, reports: list[Verified]) -> Verified | VerifiedStages:
    return VerifiedStages(manifest, reports) if len(reports) > 1 else reports[0]


def _manifest_in(folder: Path) -> Manifest:
    if not is_state_folder(folder):
        what = "is not a state folder that you may read" if os.path.lexists(folder) else "does not exist"
        raise StateError(f"{folder} {what}; give a run address, or the state folder of a server or a node")
    manifest = Manifest.load(folder / MANIFEST_FILE)
    manifest.check_signature(folder / MANIFEST_FILE)
    return manifest


async def verify_address(
    text: str, folder: Path, *, replay: bool, timeout: float, on_progress: OnProgress
) -> Verified | VerifiedStages:
    """Verify the history that a run's archive serves, or else the log of one of its nodes.

    Args:
        text: The run address.
        folder: A folder for this process's peer identity.
        replay: Whether averages and checkpoints are downloaded and replayed.
        timeout: Seconds to wait for the run to answer.
        on_progress: Receives the progress.

    Raises:
        NetworkError: No peer serves a history.
    """
    address = RunAddress.parse(text)
    client = await RunClient.open(address, folder, timeout)
    try:
        reports = await verify_chains(client, timeout, replay=replay, on_progress=on_progress)
        log = await client.phases(timeout)
        checked = await check_served(client.transport, client.bootstrap, log)
        audits = client.audits(log.newest)
        names = await fetch_names(client.transport, client.bootstrap) if checked.lies or audits.is_used else {}
        _add_proofs(reports, log.newest, checked, names)
        _add_audits(reports, log.newest, audits, names)
        return _joined(reports[0].manifest.whole, reports)
    finally:
        await client.close()


async def verify_chains(client: RunClient, timeout: float, *, replay: bool, on_progress: OnProgress) -> list[Verified]:
    """Like :func:`verify_address`, with an open client. Returns a report for each chain."""
    snapshot = await client.read(timeout)
    phase = snapshot.phase or (await client.phases(timeout, snapshot.records)).newest
    if phase.error is not None:
        raise phase.error
    reports = []
    for chain in phase.manifest.chains:
        seen = snapshot.stages[chain.index] if snapshot.stages else snapshot
        reports.append(await _verify_peers(client.transport, phase, chain.index, seen, replay, on_progress))
    return reports


def _candidates(snapshot: Snapshot, segment: Segment) -> list[tuple[Record, bool]]:
    """Return the peers to ask for a segment, in order, and whether each is an archive."""
    # After a change, a peer without a commit in the newest phase may still have what is asked for.
    is_later = bool(segment.chain.phase) or segment.end is not None
    present = [record for record in snapshot.records if record.state != "leaving"]
    records = [r for r in present if r.head.height or r.name == "archive" or (is_later and r.state != "serving")]

    def is_archive(record: Record) -> bool:
        return record.state == "serving" or (record.name == "archive" and not record.head.height)

    # Archives come first, and among them those that the organiser has put in the address. A record can be seconds old,
    # so an archive may have commits that it does not show yet.
    listed = snapshot.address.peer_ids
    records.sort(
        key=lambda r: (
            not (is_later or r.head.height),
            not is_archive(r),
            r.peer not in listed,
            not r.reachable,
            -r.head.height,
        )
    )
    return [(record, is_archive(record)) for record in records[:ASKED]]


async def _verify_peers(
    transport: Transport, phase: Phase, index: int, snapshot: Snapshot, replay: bool, on_progress: OnProgress
) -> Verified:
    """Verify each segment of one chain as the first peer in ``snapshot`` that answers serves it."""
    parts, sources, reasons = [], [], []
    for segment in segments(phase, index):
        chain, end = segment
        own = chain_transports(transport, chain.whole)[index]
        report = Report(missing=[[1, end.head.height]] if end is not None and end.head.height else [])
        for record, is_archive in _candidates(snapshot, segment):
            history = RemoteHistory(own, chain, PeerId(record.peer), is_archive=is_archive)
            transport.learn(history.peer, list(record.addresses))
            if end is not None:
                history.note(end.head.height, end.head.id)
            verifier = Verifier(
                chain,
                Ed25519Signer.generate(),
                history,
                initial=_initial_of(chain),
                offload=transport.offload,
                on_progress=on_progress,
            )
            try:
                report = await verifier.run(replay=replay, end=end, anchor=None if end else snapshot.anchor)
                if end is None:
                    await _look_beyond(own, chain, history, snapshot.records, report)
            except TransportError as error:
                reasons.append(str(error))
            else:
                sources.append(f"{'archive' if is_archive else 'node'} {history.peer}")
                break
        else:
            if end is None:  # Without the running phase, an older head would pass for the newest.
                sources.clear()
        parts.append(PhaseReport(segment, report))
    if sources:
        report = _spanning(phase, parts)
        checked = Credits({} if (tally := _checked_tally(parts, report)) is None else {index: tally})
        found = await ask_credits(
            transport, Ledger(None, phase.line), checked, snapshot.address.peer_ids, snapshot.records
        )
        names = {other.peer: other.name for other in snapshot.records} | found.names
        source = ", ".join(dict.fromkeys(sources))
        return Verified(phase.manifest.chains[index], source, report, names, found.tallies.get(index))
    if not reasons:
        raise NetworkError("nobody in the run has a signed round; wait for the first one, or give a state folder")
    is_admitted = phase.manifest.admits(transport.peer_id)
    hint = "" if is_admitted else "; give the state folder of an admitted node with --state"
    raise NetworkError(f"nobody sent its history: {'; '.join(dict.fromkeys(reasons))}{hint}")


async def _look_beyond(
    transport: Transport, chain: Manifest, history: RemoteHistory, records: Sequence[Record], report: Report
) -> None:
    """Note in ``report`` if a peer has newer commits, which the source of the history lacks or withholds."""
    head = report.head or GENESIS
    ahead = [r for r in records if r.head.height > head.height and better(r.head, head) and r.peer != history.peer]
    if not ahead:
        return
    reached = (await history.index())[0].height  # In a live run, the source may just have been a moment behind.
    ahead = sorted((r for r in ahead if r.head.height > reached), key=lambda r: (not can_connect(r), -r.head.height))
    for record in ahead[:ASKED]:
        if await Follower(transport, chain, Ed25519Signer.generate()).sync([record], PATIENCE, 1):
            report.later = LaterHead(record.head, record.peer, is_confirmed=True)
            report.miss_up_to(record.head.height)
            return
    if ahead:
        report.later = LaterHead(ahead[0].head, ahead[0].peer, is_confirmed=False)


def _initial_of(manifest: Manifest, folder: Path | None = None) -> Callable[[], GlobalState | None]:
    """Return a function that builds the initial state, if this machine can do that without a download."""

    def build() -> GlobalState | None:
        if not manifest.phase:
            return local_initial(manifest)
        try:
            return None if folder is None else read_base(folder, manifest, bytes.fromhex(manifest.state.theta0))
        except AtollError, OSError, ValueError:
            return None

    return build


def progress_printer() -> OnProgress:
    """Return a function that prints the progress on standard error at most every :data:`REPORT_EVERY` seconds."""
    due = time.monotonic() + REPORT_EVERY

    def on_progress(phase: str, done: int, total: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + REPORT_EVERY
            print(f"{PHASES[phase]}: {done:,} of {total:,}", file=sys.stderr, flush=True)

    return on_progress


def render(verified: Verified | VerifiedStages, *, replay: bool) -> str:
    """Return the report as text."""
    fill = fill_of(verified.manifest.data)
    unit = unit_of(verified.manifest)
    if isinstance(verified, VerifiedStages):
        whole = f"OK: all stages are valid up to outer step {verified.outer_step}"
        whole += f", and make the model {verified.digest[:16]}" if verified.digest else ""
        if failed := [str(n) for n, stage in enumerate(verified.stages) if stage.report.problems]:
            whole = f"FAILED: there are problems in stage {', '.join(failed)}"
        elif empty := [str(n) for n, stage in enumerate(verified.stages) if stage.report.head is None]:
            whole = f"OK: the stored rounds are valid, but none is stored of stage {', '.join(empty)}"
        first = verified.stages[0]
        table = _credit_table(verified.credits, first.audits, fill, unit)
        together = "\n".join(["all stages together", *table, _auditing(first)])
        return "\n\n".join([*(render(stage, replay=replay) for stage in verified.stages), together, whole])
    report, manifest = verified.report, verified.manifest
    part = f"stage {manifest.index} of " if isinstance(manifest, StageManifest) else ""
    lines = [f"{part}run {manifest.first.run_id.hex()[:12]} ({manifest.name}), read from {printable(verified.source)}"]
    if (head := report.head) is not None:
        tokens = round(report.tokens * fill)
        checked = round(report.contributors.total() * fill)
        rows = {
            "newest": f"outer step {head.outer_step} (id {head.id.hex()[:16]})",
            "signed": _count_rounds(report.signed),
            "by hash": report.unsigned and f"{_count_rounds(report.unsigned)}, whose votes are not stored",
            "unchecked": report.missing and f"{_count_rounds(report.missing)}, missing or invalid; --json says which",
            "replayed": _replayed(report) if replay else "nothing, because of --no-replay",
            "checkpoints": report.checkpoints and f"{len(report.checkpoints):,} verified",
            unit: f"{tokens:,}, of which the checked rounds have {checked:,}",
        }
        if isinstance(report, RunReport):
            rows = {"newest": rows["newest"], **dict(map(_phase_row, report.phases)), unit: rows[unit]}
        lines += [f"{name:<12} {text}" for name, text in (rows | _newest_rows(report)).items() if text]
        lines += ["", *_credit_table(verified.credits, verified.audits, fill, unit)]
        if sum(credit.tokens for credit in verified.credits.contributors().values()) != report.contributors.total():
            lines.append(
                f"the {unit} of the unchecked rounds are taken from the source's own count, which is not signed"
            )
    if not isinstance(manifest, StageManifest):
        lines.append(_auditing(verified))
    lines += ["", *map(printable, describe_suspects([*verified.liars, *verified.findings]))]
    lines += map(_describe_problem, report.problems[:LISTED])
    return "\n".join([*lines, _verdict(report)])


def _describe_problem(problem: Problem) -> str:
    fault = f"{problem.part}: {printable(problem.message)}"
    if not problem.height:  # It concerns no round, as with the initial weights or an audit's record.
        return fault
    if problem.outer_step is None:
        return f"round with id {problem.commit}, {fault}"
    return f"round at outer step {problem.outer_step} (id {problem.commit}), {fault}"


def _newest_rows(report: Report) -> dict[str, str]:
    """Return the rows about the anchor and about a later head."""
    rows = {"history": NOT_SIGNED_YET}
    if any(problem.part == "anchor" for problem in report.problems):
        rows["history"] = "its stored signature is invalid or cannot be read"
    elif isinstance(report, RunReport) and report.phases[-1].segment.end is not None:
        is_confirmed = report.is_complete and not report.problems
        agreement = "and this copy agrees" if is_confirmed else "but this copy does not confirm all of it"
        rows["history"] = f"signed by the change that has paused or stopped the run, {agreement}"
    if report.anchor is not None:
        head, is_held = report.anchor.anchor.head, report.anchor.is_held
        verdict = {
            True: "and this copy agrees",
            False: "and this copy does NOT agree",
            None: "which cannot be checked: rounds are missing",
        }
        rows["history"] = f"signed up to outer step {head.outer_step} (id {head.id.hex()[:16]}), {verdict[is_held]}"
    if (later := report.later) is not None:
        has = "has" if later.is_confirmed else "claims, but has not shown,"
        rows["later"] = f"{later.peer} {has} a later round, at outer step {later.head.outer_step}"
    return rows


def _auditing(verified: Verified) -> str:
    return printable(describe_audits(verified.audits, verified.names, time.time()))


def _credit_table(credits: Credits, audits: Audits, fill: float, unit: str) -> list[str]:
    """Return a table of the contributors. With audits, it has both their counted and their credited tokens."""
    rows = _credit_rows(credits, audits)
    total = max(sum(row.tokens for row in rows), 1)
    heading = f"{unit:>15}  {'share':>6}"
    if audits.is_used:
        heading = f"{'counted ' + unit:>15}  {'credited':>15}  {'share':>6}  audits passed"
    lines = [f"{heading}  contributor"]
    for row in rows:
        figures = f"{round(row.tokens * fill):>15,}  {row.tokens / total:>6.1%}"
        if audits.is_used:
            figures = f"{round(row.counted_tokens * fill):>15,}  {figures}  {row.passed_audits:>13,}"
        lines.append(f"{figures}  {printable(f'{row.peer} {row.name}')}")
    return lines


def _phase_row(phase: PhaseReport) -> tuple[str, str]:
    (chain, end), report = phase.segment, phase.report
    parts = {
        "signed": report.signed and _count_rounds(report.signed),
        "by hash": report.unsigned and _count_rounds(report.unsigned),
        "unchecked": report.missing and _count_rounds(report.missing),
        "replayed": report.replayed and _replayed(report),
    }
    steps = f"from outer step {chain.start.head.outer_step}" + ("" if end is None else f" to {end.head.outer_step}")
    found = "; ".join(f"{name} {text}" for name, text in parts.items() if text)
    return f"change {chain.phase}" if chain.phase else "start", f"{steps}: {found or 'no rounds'}"


def _verdict(report: Report) -> str:
    if count := len(report.problems):
        return f"FAILED: {several(count, 'problem')}" + ("; --json lists all" if count > LISTED else "")
    if report.head is None:
        return "nothing to verify: no round is stored"
    if report.is_complete:
        return "OK: every round from the first is valid"
    if report.missing and report.missing[-1][1] > report.head.height:
        return "OK: the stored rounds are valid, but the newest rounds are missing"
    return "OK: the stored rounds are valid, but the history is incomplete"


def _replayed(report: Report) -> str:
    if not report.replayed:
        return "nothing, because no stored state is followed by stored averages"
    return _count_rounds(report.replayed) + (f", to the state {report.digest[:16]}" if report.digest else "")


def _count_rounds(ranges: list[list[int]]) -> str:
    """Count the commits in ranges of heights. The text shows no heights, which a reader would take for outer steps."""
    return several(sum(high - low + 1 for low, high in ranges), "round") if ranges else "none"
