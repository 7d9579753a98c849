"""What a peer has once it has joined a run, and the one sequence of steps that gets it there."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Literal

from atoll.protocol.audit.keeper import AuditKeeper
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.membership.admission import TicketAdmission, open_admission
from atoll.protocol.phases.disks import Disks
from atoll.protocol.phases.gossip import PhaseGossip, fetch_phases
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import check_not_banned
from atoll.protocol.watch.credit_keeper import CreditKeeper
from atoll.protocol.watch.proof_keeper import ProofKeeper
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.ticket import Invitation, is_public
from atoll.protocol.wire.transport import PeerId, Transport

if TYPE_CHECKING:
    from atoll.protocol.engine.peer import Peer

NEWS_WITHIN = 5.0
"""Seconds for which a peer waits for a server before it shows its ticket, or goes on with the changes that it knows."""
REFRESH_WITHIN = 10.0
"""Seconds for which it then waits for its peers to tell it of changes to the run."""
SERVERS_WITHIN = 15.0
"""Seconds for which a starting server waits to learn which run the other servers serve."""
SERVER_REFRESH_WITHIN = 3.0

Role = Literal["member", "observer", "guest", "bootstrap", "archive"]
"""The roles of :data:`atoll.protocol.membership.admission.Role`, and a bootstrap peer that keeps an archive."""


@dataclass(frozen=True)
class Application:
    """How a peer asks to be admitted to a run with tickets. The callbacks get the run's newest manifest."""

    invitation: Invitation | None = None
    """A member needs none if its badge is stored."""
    timeout: float = 60.0
    """Seconds to wait for a server."""
    check_stranger: Callable[[Manifest], Awaitable[None]] | None = None
    """Raises if a stranger could not train, before it waits for a seat in vain."""
    why_resting: Callable[[Manifest], str] = lambda manifest: ""
    """A stranger stays out of the line while this returns a reason."""
    awaits_extension: bool = False
    """Whether it stays in line when the run has finished."""
    is_returning: bool = False
    """Whether it has started from a saved manifest. It has then passed ``check_stranger``, and heard from nobody."""


class JoinedRun:
    """A peer's admission, the run's phases, and the keepers of audits and proofs. :func:`join_run` makes and starts it.

    A command that only looks at a run serves nothing. It calls the constructor, and then only the steps that it needs.

    Args:
        transport: The network.
        signer: This peer's identity.
        phases: The run's first manifest, and the changes that this peer knows.
        role: What this peer does in the run.
        servers: The bootstrap peers of the run address, or the other ones that a server was given.
        disks: The state folder, or None to store nothing. Credits and proofs are kept only if it has a path.
        events: Receives the events of all parts.
    """

    def __init__(
        self,
        transport: Transport,
        signer: Signer,
        phases: PhaseLog,
        role: Role,
        servers: Sequence[PeerId] = (),
        disks: Disks | None = None,
        events: Events = lambda event, /, **fields: None,
    ) -> None:
        self.transport = transport
        self.signer = signer
        self.phases = phases
        self.role = role
        self.servers = servers
        self.disks = disks
        self.folder = None if disks is None else disks.path
        self.events = events
        self.is_server = role in ("bootstrap", "archive")
        self.gossip = PhaseGossip(
            transport, phases, disks, bootstrap=servers, events=events, takes_any_ending=role == "bootstrap"
        )
        self.audits = AuditKeeper(self.gossip, signer, disks, is_bootstrap=self.is_server)
        self.proofs: ProofKeeper | None = None
        if self.folder is not None:
            self.proofs = ProofKeeper(self.gossip, signer, self.folder, is_bootstrap=self.is_server)

    def admits(self, peer: str) -> bool:
        """Return whether the newest phase's access list and bans leave a peer free to take part."""
        return self.phases.admits(peer, self.transport.passes)

    async def show_ticket(self, application: Application) -> None:
        """Install the run's access rule in the transport. With tickets, this returns once the peer is admitted."""
        first, newest = self.phases.first, self.phases.newest
        invitation = application.invitation
        is_stranger = invitation is not None and is_public(invitation.ticket, first.run_id)
        may_train = newest.error is None and newest.state != "stopped"
        if application.check_stranger is not None and is_stranger and may_train and not application.is_returning:
            await application.check_stranger(newest.manifest)
        await open_admission(
            self.transport,
            self.signer,
            first,
            "bootstrap" if self.role == "archive" else self.role,
            self.servers,
            invitation=invitation,
            file=None if self.disks is None else self.disks.ticket_file(first.run_id),
            events=self.events,
            timeout=application.timeout,
            awaits_extension=application.awaits_extension,
            why_resting=partial(application.why_resting, newest.manifest),
        )

    @contextlib.asynccontextmanager
    async def attending(self, peer: Peer) -> AsyncIterator[None]:
        """Wrap ``peer.run()``, so that the peer hears of liars and of audits, and its proofs are kept."""
        proofs = contextlib.nullcontext() if self.proofs is None else self.proofs.attending(peer)
        async with proofs, self.audits.attending(peer):
            yield


@contextlib.asynccontextmanager
async def join_run(
    transport: Transport,
    signer: Signer,
    phases: PhaseLog,
    role: Role,
    servers: Sequence[PeerId] = (),
    disks: Disks | None = None,
    events: Events = lambda event, /, **fields: None,
    application: Application = Application(),
) -> AsyncIterator[JoinedRun]:
    """Get admitted to a run, and follow its phases, audits, credits and proofs during the block.

    Serve no protocol before this. The arguments are those of :class:`JoinedRun` and :meth:`JoinedRun.show_ticket`.

    Raises:
        AtollError: The peer is refused, banned, removed or too old, or no server has checked its ticket.
    """
    run = JoinedRun(transport, signer, phases, role, servers, disks, events)
    await fetch_phases(transport, phases, ())  # This dials the servers that the owner has added, who may grant badges.
    async with contextlib.AsyncExitStack() as stack:
        if run.is_server:
            await _enter_as_server(run, stack)
        else:
            await _enter(run, stack, application)
        await stack.enter_async_context(run.audits)
        if run.folder is not None and role != "bootstrap":  # Without an archive, a server sees no commits.
            await stack.enter_async_context(CreditKeeper(run.gossip, signer, run.folder, is_archive=run.is_server))
        if run.proofs is not None:
            await stack.enter_async_context(run.proofs)
        yield run


async def _enter(run: JoinedRun, stack: contextlib.AsyncExitStack, application: Application) -> None:
    transport, phases = run.transport, run.phases
    if application.is_returning:
        # The saved changes may end with a lifted ban, and a server can be asked only once it is dialled.
        await transport.first_answers(run.gossip.bootstrap, NEWS_WITHIN)
    if phases.first.access.has_tickets:
        await fetch_phases(transport, phases, run.gossip.bootstrap, NEWS_WITHIN)
    await run.show_ticket(application)
    await stack.enter_async_context(run.gossip)
    await run.gossip.refresh(REFRESH_WITHIN)
    if phases.newest.error is not None:
        raise phases.newest.error
    check_not_banned(phases.newest.manifest, run.signer.peer_id, transport.passes)


async def _enter_as_server(run: JoinedRun, stack: contextlib.AsyncExitStack) -> None:
    """A server applies the access rule before it waits for anything. It passes on phases that it cannot read."""
    await run.show_ticket(Application())
    await run.transport.first_answers(run.servers, SERVERS_WITHIN)
    await stack.enter_async_context(run.gossip)
    await run.gossip.refresh(SERVER_REFRESH_WITHIN)
    if isinstance(run.transport.admission, TicketAdmission):
        await run.transport.admission.exchange(SERVER_REFRESH_WITHIN)  # This shows whether the others accept it.
