"""Signs what the organiser has confirmed, gives it to the run's peers, and watches the nodes follow."""

import asyncio
from collections.abc import Callable, Sequence, Set
from pathlib import Path
from typing import Any

from atoll.node.lookup.snapshot import OVERDUE
from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import NetworkError, ResourceError, UsageError
from atoll.protocol.base.units import several
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transition import Announcement, Base, sign_transition
from atoll.protocol.wire.transport import PeerId

from .data_handover import hand_over
from .proposal import Message, Proposal, Upload, Withdrawal
from .run_view import Chains, RunView, Say, nodes_in

POLL_EVERY = 1.0


class Delivery:
    """Carries out a proposal for ``run``. ``copy`` says where new data is, if not where its settings say."""

    def __init__(self, run: RunView, owner: Signer, copy: Sequence[Path]) -> None:
        self._run = run
        self._owner = owner
        self._copy = copy

    async def carry_out(self, proposal: Proposal | Message | Upload, wait: float, say: Say) -> dict[str, Any]:
        """Sign and publish a proposal, wait up to ``wait`` seconds for the nodes, and return the fields of ``--json``.

        Raises:
            UsageError: The run has entered another phase since the proposal was made.
            NetworkError: No peer has accepted the record.
            ResourceError: None of those that have accepted it could store it.
        """
        if isinstance(proposal, Message):
            return await self._tell(proposal, say)
        if isinstance(proposal, Upload):
            peers = self._run.bootstrap()
            await hand_over(self._run.transport, self._owner, proposal.settings, peers, self._run.folder / "files", say)
            return {"signed": False}
        if proposal.settings is not None and proposal.has_new_data:
            peers = self._run.bootstrap(proposal.bootstrap)
            folder = self._run.folder / "files"
            await hand_over(self._run.transport, self._owner, proposal.settings, peers, folder, say, self._copy)
        await self._run.client.phases(self._run.timeout)
        phase = self._run.phase
        if isinstance(proposal, Withdrawal) and phase.owners is proposal.phase.owners:
            proposal = await self._renewed(proposal, say)
        if phase is not proposal.phase:
            raise UsageError("the run has been changed meanwhile, so nothing was signed; try again")
        now = self._run.transport.wall()
        find_nodes = self._waiting_peers if phase.needs_upgrade or proposal.is_other_python else nodes_in
        present = await self._run.present(phase)
        nodes = find_nodes([record for record in records if now - record.issued <= OVERDUE] for records in present)
        if not isinstance(proposal, Withdrawal):
            await self._renew_bases(proposal, say)
        if phase.needs_upgrade and phase.state == "running" and proposal.kind in ("set", "extend"):
            await self._run.await_archive(proposal.bases, say)
            now = self._run.transport.wall()
        fields = proposal.to_json()
        self._run.log.add(sign_transition(proposal.transition(now), self._owner))
        if self._run.phase.state != proposal.status:
            self._run.log.add(sign_transition(proposal.halt(self._run.phase, now), self._owner))
        phase = self._run.phase
        try:
            await self._secure(phase.bases)
        except NetworkError:
            if not isinstance(proposal, Withdrawal):  # The only holder may be the server that loses its powers.
                raise
        given = await self._publish()
        if self._run.phase.owners is not phase:
            raise UsageError("another change was signed at the same time, and has won; see `atoll run history`")
        takers = several(len(given), "participant")
        say(f"signed change {phase.number} at outer step {phase.outer_step}; {takers} took it")
        nodes = frozenset(peer for peer in nodes if phase.manifest.admits(peer, self._run.transport.passes))
        # Observers join a phase too.
        observers = {record.peer for record in self._run.records if record.state == "observing"}
        followed = await self._wait_for(nodes, phase, wait, find_nodes) - (observers - nodes)
        rest = "; the others follow when they hear of it, and `atoll status` shows them" if nodes - followed else ""
        if nodes | followed:
            say(f"{len(followed)} of {several(len(nodes | followed), 'node')} followed{rest}")
        elif phase.state == "running" and proposal.is_after_end:
            say("nodes exited when the run ended, unless they have --follow; ask their volunteers to start them again")
        else:
            say("no node is present; nodes follow when they start")
        return fields | {"given_to": len(given), "nodes": len(nodes | followed), "followed": len(followed)}

    async def _renewed(self, shown: Withdrawal, say: Say) -> Withdrawal:
        """Propose a withdrawal again, or a server could prevent it by changing the run while the organiser reads."""
        withdrawal = await shown.propose_again()
        for warning in withdrawal.warnings:
            if warning not in shown.warnings:
                say(f"the run has changed meanwhile: {warning}")
        return withdrawal

    async def _renew_bases(self, proposal: Proposal, say: Say) -> None:
        """Take the newest states again. A server could silence the nodes only after a harmless preview."""
        confirmed, shown = proposal.outer_step, self._run.state_warnings()
        was_proven = self._run.finder.is_proven
        proposal.move_to(*await self._run.bases(confirmed if proposal.kind == "rewind" else None))
        if proposal.outer_step < confirmed:
            raise NetworkError(f"outer step {confirmed} is no longer on offer, so nothing was signed; try again")
        if was_proven and not self._run.finder.is_proven:
            raise NetworkError(
                "only the server still vouches for the run's state, unlike in the preview, so nothing was signed; "
                "try again"
            )
        current = self._run.state_warnings()
        proposal.warnings = [warning for warning in proposal.warnings if warning not in shown] + current
        for warning in current:
            if warning not in shown:
                say(f"since the preview: {warning}")

    async def _tell(self, message: Message, say: Say) -> dict[str, Any]:
        time = max([int(self._run.transport.wall()), *(told.time + 1 for told in self._run.log.announcements)])
        announcement = Announcement(self._run.address.run_id, time, message.text, message.min_version)
        self._run.log.add(sign_transition(announcement, self._owner))
        given = await self._publish()
        nodes = nodes_in(self._run.records_by_chain)
        followed = nodes.intersection(given)
        rest = "; the others get it from them" if nodes - followed else ""
        takers = several(len(given), "participant")
        say(f"{takers} took it, among them {len(followed)} of {several(len(nodes), 'node')}{rest}")
        return {"given_to": len(given), "nodes": len(nodes), "followed": len(followed)}

    async def _secure(self, bases: Sequence[Base]) -> None:
        """Give the transition first to peers that have its bases. The others would leave their chain and then wait."""
        for base in bases:
            holders = self._run.holders(base)
            if holders and not await self._run.exchange_phases(holders):
                raise NetworkError(
                    f"nobody who has the state of outer step {base.head.outer_step} has confirmed the change; look at "
                    "`atoll run history` before you try again"
                )

    async def _publish(self) -> list[PeerId]:
        """Give the new records to the peers, and return those that have stored them."""
        held = await self._run.exchange_phases([*self._run.bootstrap(), *self._run.others()])
        reached = [peer for peer, summary in held.items() if summary.phase == self._run.phase.id]
        if not reached:
            raise NetworkError(
                "nobody has confirmed the record; check that the server is up, and look at `atoll run history` before "
                "you try again"
            )
        stored = [peer for peer in reached if held[peer].is_stored]
        if not stored:
            raise ResourceError(
                "nobody could store the change, so a restart of the server would undo it; make room on the disk of "
                "its state folder, and it stores the change by itself. Look at `atoll run history` before you try again"
            )
        for server in self._run.bootstrap():
            if server in reached and server not in stored:
                print_warning(f"the server {server} cannot store the change; make room on its disk")
        return stored

    async def _wait_for(
        self, nodes: Set[str], phase: Phase, wait: float, find_nodes: Callable[[Chains], Set[str]]
    ) -> Set[str]:
        deadline, followed = self._run.transport.now() + wait, find_nodes(await self._run.present(phase))
        while nodes - followed and self._run.transport.now() < deadline:
            await asyncio.sleep(POLL_EVERY)
            followed |= find_nodes(await self._run.present(phase))
        return followed

    def _waiting_peers(self, chains: Chains) -> frozenset[str]:
        """Return all peers but the servers. A node that waits for an upgrade only serves, like an observer."""
        return frozenset(record.peer for records in chains for record in records).difference(self._run.bootstrap())
