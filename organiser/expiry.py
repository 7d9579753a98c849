"""Predicts a run's end from its recent commits, and finds out when its tickets and permissions expire."""

import asyncio
import contextlib
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from atoll.node.lookup.run_client import RunClient
from atoll.protocol.base.errors import NetworkError, TransportError
from atoll.protocol.chains.census import read_records
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.membership.admission import TicketAdmission
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.collector import ask_commits
from atoll.protocol.status.follower import Follower
from atoll.protocol.status.updates import CommitRow
from atoll.protocol.sync.anchor_gossip import BringDelegated, exchange
from atoll.protocol.wire.delegation import open_delegated
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId

DAY = 86400.0
SPARE = 30 * DAY
"""What a ticket lasts beyond twice the predicted time. Volunteers leave, and organisers pause."""
UNKNOWN_END = 365 * DAY
"""How long a ticket lasts if the end cannot be predicted, as before the first rounds."""
MAX_PREDICTED = 365 * DAY
"""The most time to the end for which a ticket or a delegation allows. Predictions rest on unsigned answers."""
ASKED = 5
"""The number of nodes whose median pace counts."""
COMMITS = 20
"""The number of recent commits for which they are asked."""


@dataclass(frozen=True)
class Pace:
    """A run that has reached ``outer_step``, and takes ``seconds`` for each further one."""

    outer_step: int
    seconds: float


@dataclass(frozen=True)
class Expiry:
    """A ticket, or a server's permission to anchor and pause, that ends at the Unix time ``expires``."""

    kind: Literal["ticket", "delegation"]
    id: str
    """The id of the ticket, or the peer id of the server."""
    expires: int
    label: str = ""
    used: int = 0
    """The number of identities that have joined with the ticket."""


async def ticket_lifetime(client: RunClient, timeout: float) -> float:
    """Return the seconds for which a new ticket lasts by default."""
    with contextlib.suppress(NetworkError):
        phase = (await client.phases(timeout)).newest
        pace = await measure_pace(client, phase)
        if pace is not None:
            seconds = max(phase.manifest.outer_steps - pace.outer_step, 0) * pace.seconds
            outlook = await client.outlook()  # Only the server knows of the standstills.
            if outlook is not None and outlook.phase == phase.number and outlook.end is not None:
                seconds = max(seconds, outlook.end - outlook.time)
            return 2 * min(seconds, MAX_PREDICTED) + SPARE
    return UNKNOWN_END


async def measure_pace(client: RunClient, phase: Phase) -> Pace | None:
    """Ask a phase's nodes when they made their last commits. Stages keep in step, so the first stands for all."""
    if phase.state != "running" or phase.error is not None:
        return None
    transport, chain = client.transport, phase.manifest.chains[0]
    follower = Follower(chain_transports(transport, phase.manifest)[0], chain, client.signer)
    records, _ = await read_records(transport, client.signer, chain.run_id)
    nodes = [record for record in records if record.tokens and record.state != "leaving"]
    nodes.sort(key=lambda record: (not record.reachable, -record.tokens))

    async def ask(record: Record) -> Pace | None:
        peer = PeerId(record.peer)
        transport.learn(peer, list(record.addresses))
        try:
            page = await ask_commits(transport, peer, max(record.head.height - COMMITS, 0), phase.manifest)
            return pace_of(await follower.rows_of(page))
        except TransportError:
            return None

    paces = [pace for pace in await asyncio.gather(*map(ask, nodes[:ASKED])) if pace is not None]
    if not paces:
        return None
    reached = statistics.median_low(pace.outer_step for pace in paces)
    return Pace(reached, statistics.median_high(pace.seconds for pace in paces))


def pace_of(commits: Sequence[CommitRow]) -> Pace | None:
    """Return the pace of one node's commits, oldest first. Those with which it only caught up have other times."""
    own = [commit for commit in commits if commit.seconds is not None]
    if not own or own[-1].outer_step <= own[0].outer_step or own[-1].time <= own[0].time:
        return None
    first, last = own[0], own[-1]
    return Pace(commits[-1].outer_step, (last.time - first.time) / (last.outer_step - first.outer_step))


async def expiries(client: RunClient, phase: Phase) -> list[Expiry]:
    """Return the tickets that are in force and the delegation of the run's newest anchor, the earliest end first."""
    found = await _delegations(client, phase.manifest)
    admission = client.transport.admission
    if isinstance(admission, TicketAdmission):
        for ticket_id, page in admission.book.pages.items():
            if page.ticket is not None and admission.book.why_ended(page.ticket, admission.now()) is None:
                label = page.issue.label if page.issue else ""
                found.append(Expiry("ticket", ticket_id, page.ticket.expires, label, len(page.badges)))
    return sorted(found, key=lambda expiry: expiry.expires)


async def _delegations(client: RunClient, manifest: Manifest) -> list[Expiry]:
    """Return the delegation that is in force, if any. Only the anchors that a server has signed with it reveal it."""
    transport, chain = chain_transports(client.transport, manifest)[0], manifest.chains[0]
    delegations = []

    async def ask(server: PeerId) -> None:
        with contextlib.suppress(TransportError):
            if signed := await exchange(transport, server, b"", kind=BringDelegated):
                opened = open_delegated(signed, client.signer, chain.run_id, chain.owner, server, chain.first.run_id)
                delegations.append(opened.delegation)

    await asyncio.gather(*map(ask, client.bootstrap))
    if not delegations:
        return []
    newest = max(delegations, key=lambda delegation: delegation.issued)
    return [Expiry("delegation", newest.delegate, newest.expires)]
