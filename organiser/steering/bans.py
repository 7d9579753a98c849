"""Implements ``atoll run ban`` and ``unban``: finds the peers that the organiser names, and what they have touched."""

import asyncio
import contextlib
from collections.abc import Collection, Mapping, Sequence
from functools import partial

from atoll.node.lookup.audit_state import named_peers
from atoll.organiser.verify import verify_chains
from atoll.protocol.archive.influence import Influence
from atoll.protocol.archive.restore_points import segments
from atoll.protocol.archive.verifier import Report
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.base.printable import is_printable, printable, repair_text
from atoll.protocol.base.units import several
from atoll.protocol.membership.admission import TicketAdmission, ticket_state
from atoll.protocol.membership.names import fetch_names
from atoll.protocol.rules.phases import Phase
from atoll.protocol.watch.lies import LieRow, ask_lies
from atoll.protocol.wire.identity import is_peer_id
from atoll.protocol.wire.ticket import Ticket
from atoll.protocol.wire.transition import MAX_MESSAGE

from .live_run import Steering
from .proposal import NothingLeft, Proposal, Withdrawal
from .upgrade import check_upgraded
from .withdrawal import withdrawal_of

SHORTEST = 6
"""The fewest characters of a peer id that name it. ``atoll status`` shows that many."""
LISTED = 5
KEY = "--key owner.key"
PATIENCE = 10.0
"""Seconds to wait for the names, and again for the history. A ban may be urgent, and needs neither."""


def find_peer(text: str, names: Mapping[str, str], hint: str) -> str:
    """Return the peer id that ``text`` stands for: a whole id, or a name or either end of an id among ``names``.

    Raises:
        UsageError: No peer fits, which ``hint`` explains, or several do.
    """
    text = repair_text(text).strip()
    if is_peer_id(text):  # Peers choose their names, so a name must not be able to make an id ambiguous.
        return text
    part = text.strip("….")

    def fits(peer: str) -> bool:
        is_part = len(part) >= SHORTEST and (peer.startswith(part) or peer.endswith(part))
        return is_part or (bool(text) and names[peer] == printable(text))

    found = sorted(filter(fits, names))
    if not found:
        raise UsageError(f"no node has the name or id {text[:64]!r}; {hint}")
    if len(found) > 1:
        listed = ", ".join(label_of(peer, names) for peer in found[:LISTED])
        if len(found) > LISTED:
            listed += ", …"
        raise UsageError(f"{text[:64]!r} fits {len(found)} nodes: {listed}; give the id of one")
    return found[0]


def label_of(peer: str, names: Mapping[str, str]) -> str:
    return f"{peer} ({name})" if (name := names.get(peer)) else peer


async def propose_ban(
    steering: Steering, wanted: Sequence[str], *, reason: str = "", to: int | None = None, closes: bool = False
) -> Proposal:
    """Propose to ban peers or their boxes. It raises like :class:`Steering`.

    Args:
        steering: The run.
        wanted: The names or ids of the peers.
        reason: A remark for the run's history.
        to: The outer step to rewind to, if any.
        closes: Whether their tickets admit nobody new from now on.
    """
    reason = " ".join(repair_text(reason).split())
    if len(reason) > MAX_MESSAGE or not is_printable(reason):
        raise UsageError(f"--reason has at most {MAX_MESSAGE} printable characters; shorten or retype it")
    phase, transport, bootstrap = await steering.look(), steering.client.transport, steering.bootstrap()
    check_upgraded(phase)
    remembered, lies = await asyncio.gather(fetch_names(transport, bootstrap, PATIENCE), ask_lies(transport, bootstrap))
    present = {record.peer: printable(record.name) for record in steering.records}
    banned = phase.manifest.access.banned
    failing = named_peers(await steering.audit_book() or AuditBook(), phase)
    names = dict.fromkeys([*banned, *failing, *phase.manifest.access.peers, *(lie.peer for lie in lies)], "")
    names |= remembered | present
    named = [find_peer(text, names, "`atoll status` shows the run's nodes") for text in wanted]
    reports = await _reports(steering)
    boxes = {peer: box for report in reports for peer, box in report.boxes.items()}
    peers = list(dict.fromkeys(boxes.get(peer) or phase.manifest.box_of(peer, transport.passes) for peer in named))
    for peer in peers:
        if peer in bootstrap or peer == phase.first.owner:
            raise UsageError(
                f"{label_of(peer, names)} is the organiser or a server of the run, and cannot be banned; `atoll run "
                "set --peer` replaces servers"
            )
    tickets = _open_tickets(steering, peers)
    closed = list(tickets) if closes else []
    peers = [peer for peer in peers if peer not in banned]
    if not peers and not closed:
        raise UsageError("every node that you specify is banned already; `atoll run bans` lists them")
    steps = sorted(((step, peer) for one in reports for peer, step in one.first_steps.items()), reverse=True)
    first_steps = {peer: step for step, peer in steps if peer in peers}
    influence = Influence.of_all(report.influence for report in reports)
    proposal = await steering.set_bans([*banned, *peers, *(ticket.key for ticket in closed)], to)
    proposal.reason = reason
    proposal.notes += [f"ban {label_of(peer, names)}" for peer in peers]
    proposal.notes += [f"close invitation {ticket.id}; its other users stay" for ticket in closed]
    for peer in peers:
        if peer not in names and peer not in first_steps:
            proposal.warnings.append(f"no node of the run is known to have the id {peer}")
    ways_back = _ways_back(phase, {} if closes else tickets, names)
    proposal.warnings += ways_back
    lie_steps = _lie_steps(phase, lies)
    proposal.fields = {
        "action": "ban",
        "peers": [
            {"peer": p, "name": names.get(p, ""), "first_step": first_steps.get(p), "lie_step": lie_steps.get(p)}
            for p in peers
        ],
        "merged_share": influence.merged_share(peers),
        "model_share": influence.model_share(peers),
        "can_return": bool(ways_back),
        "rewind_to": None,
    }
    lied = min((lie_steps[peer] for peer in peers if peer in lie_steps), default=None)
    is_complete = bool(reports) and all(report.is_complete for report in reports)
    await _advise(steering, proposal, influence.first_step(peers), lied, is_complete)
    return proposal


async def propose_unban(steering: Steering, wanted: Sequence[str]) -> Proposal:
    """Propose to lift bans, and to pardon members that audits have cost credit. It raises like :class:`Steering`."""
    phase = await steering.look()
    check_upgraded(phase)
    banned = phase.manifest.access.banned
    book = await steering.audit_book()
    records = (book or AuditBook()).records(phase)
    named = [peer for peer, record in records.items() if record.can_be_pardoned]
    remembered = await fetch_names(steering.client.transport, steering.bootstrap(), PATIENCE)
    names = {peer: remembered.get(peer, "") for peer in (*banned, *named)}
    hint = "`atoll run bans` lists the banned nodes"
    if book is None:
        hint += ". No server has told whom the auditor has flagged; check that the server is up"
    peers = list(dict.fromkeys(find_peer(text, names, hint) for text in wanted))
    if strangers := [peer for peer in peers if peer not in names]:
        raise UsageError(f"{strangers[0]} is not banned; {hint}")

    kept = [peer for peer in banned if peer not in peers]
    pardoned = _with_pardons(phase, [peer for peer in peers if peer in named])
    proposal: Proposal
    try:
        proposal = await steering.set_bans(kept, pardoned=pardoned)
    except NothingLeft:
        if not pardoned:
            raise
        # A pardon restores credit, which matters after the end too.
        tables = {"access": {"banned": kept}, "audit": {"pardoned": pardoned}}
        proposal = await withdrawal_of(steering, tables, banned, partial(_unban_after_end, steering, wanted))
    for peer in peers:
        if peer in banned:
            proposal.notes.append(f"lift the ban of {label_of(peer, names)}; its volunteer can start it again")
        if peer in named:
            returns = ", and can take part again" if records[peer].is_named else ""
            proposal.notes.append(f"pardon {label_of(peer, names)}; it regains its credit{returns}")
    rows = [{"peer": peer, "name": names[peer], "pardoned": peer in named} for peer in peers]
    proposal.fields = {"action": "unban", "peers": rows}
    return proposal


async def _unban_after_end(steering: Steering, wanted: Sequence[str]) -> Withdrawal:
    proposal = await propose_unban(steering, wanted)
    if not isinstance(proposal, Withdrawal):
        raise UsageError("the run has been changed meanwhile, so nothing was signed; try again")
    return proposal


def _with_pardons(phase: Phase, peers: Sequence[str]) -> list[str]:
    """Return the ``audit.pardoned`` with which the next phase pardons ``peers``, or nothing if there are none."""
    if not peers:
        return []
    pardons = phase.manifest.audit.pardons | dict.fromkeys(peers, phase.number + 1)
    return [f"{peer}@{number}" for peer, number in pardons.items()]


def _open_tickets(steering: Steering, peers: Collection[str]) -> dict[Ticket, tuple[list[str], int]]:
    """Return the tickets of ``peers`` that still admit newcomers, each with those holders and the uses left."""
    admission = steering.client.transport.admission
    tickets: dict[Ticket, tuple[list[str], int]] = {}
    if isinstance(admission, TicketAdmission):
        for page in admission.book.pages.values():
            holders = [peer for peer in peers if page.badge_of(peer) is not None]
            if holders and page.ticket is not None and ticket_state(admission, page.ticket) == "valid":
                tickets[page.ticket] = holders, page.ticket.uses - len(page.badges)
    return tickets


def _ways_back(phase: Phase, tickets: Mapping[Ticket, tuple[list[str], int]], names: Mapping[str, str]) -> list[str]:
    """Return a warning for each way in which the banned volunteers can return under new identities."""
    if phase.manifest.access.admit == "open":
        return [
            "anybody can join this run, so a banned volunteer can return under a new identity. Only an access list "
            f"(`atoll run set ADDRESS {KEY} access.admit=list access.peers=…`) or a run with invitations prevents that"
        ]
    return [
        f"the invitation of {', '.join(label_of(peer, names) for peer in holders)} has {several(left, 'use')} left, so "
        f"its holder can return under a new identity. `atoll ticket revoke ADDRESS {ticket.id} {KEY}` prevents that, "
        "but removes everybody who has used it; --close prevents it too, and keeps the others"
        for ticket, (holders, left) in tickets.items()
    ]


async def _reports(steering: Steering) -> list[Report]:
    """Return the report on each chain's commits, or none if they cannot be read in time."""
    with contextlib.suppress(NetworkError, TimeoutError):
        async with asyncio.timeout(PATIENCE):
            chains = await verify_chains(steering.client, PATIENCE, replay=False, on_progress=lambda *_: None)
        return [chain.report for chain in chains]
    return []


def _lie_steps(phase: Phase, lies: Sequence[LieRow]) -> dict[str, int]:
    """Return the outer step before each peer's proven lie, unless a rewind has abandoned that part of the run."""
    ends = {
        chain.run_id.hex(): chain.outer_steps if end is None else end.head.outer_step
        for index in range(phase.first.stages.count)
        for chain, end in segments(phase, index)
    }
    return {lie.peer: lie.outer_step for lie in lies if lie.outer_step < ends.get(lie.chain, 0)}


async def _advise(
    steering: Steering, proposal: Proposal, first: int | None, lied: int | None, is_complete: bool
) -> None:
    """Tell the organiser how to undo what the peers have done, given the steps before their first effect and lie."""
    reached, notes = proposal.outer_step, proposal.notes
    if not reached or not proposal.fields["peers"]:
        return
    older = "" if is_complete else ", as far as the rounds that could be fetched show"
    merged, of_model = proposal.fields["merged_share"], proposal.fields["model_share"]
    if merged is not None and (first is None or first < reached):
        notes.append(f"{merged:.1%} of the banned work has passed clipping, and is {of_model:.1%} of the model's work")
    if first is not None and first < reached:
        step = proposal.fields["rewind_to"] = await steering.restorable(first)
        notes.append(f"the model contains banned work from outer step {first + 1} on{older}. To undo it, run")
        nearest = " (the nearest step that is stored)" if step < first else ""
        notes.append(f"  atoll run rewind ADDRESS {KEY} --to {step}{nearest}")
    elif merged is not None and first is None:
        notes.append(f"every banned update was rejected{older}, so they are no reason to rewind")
    elif is_complete:
        notes.append(f"the model contains no banned work up to outer step {reached}, so there is nothing to undo")
        return
    else:
        notes.append("banned work may be in rounds that could not be fetched; `atoll verify --json` shows first_step")
    if lied is not None and lied < reached and (first is None or lied > first):
        step = await steering.restorable(lied)
        notes.append(
            f"the first proven lie came after outer step {lied}. `atoll run rewind ADDRESS {KEY} --to {step}` undoes "
            "everything since, but earlier lies may have gone unnoticed"
        )
        if first is None:
            proposal.fields["rewind_to"] = step
