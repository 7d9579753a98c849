"""Finds the states from which a run continues after a pause whose own state is only a claim.

Peers accept any base in a server's pause. A stolen server could name other weights, an old commit or false counters.
"""

import asyncio
from collections.abc import Mapping, Sequence

from atoll.protocol.archive.restore_points import RestorePoints
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .base_choice import BaseFinder, Candidates, common_steps, rewind_command
from .unconfirmed import interrupted_by


class PauseFinder(BaseFinder):
    """Finds states of the phase that a pause has interrupted, without taking the word of the pause or its signer.

    Args:
        transport: The run's transport.
        verifier: Verifies the signatures of commits.
        pause: A result of :func:`unconfirmed_pause`.
        servers: The bootstrap peers. They only supply commits.
        others: Further peers to ask.
    """

    def __init__(
        self, transport: Transport, verifier: Signer, pause: Phase, servers: Sequence[PeerId], others: Sequence[PeerId]
    ) -> None:
        self._nodes = [peer for peer in others if peer != pause.delegate and peer not in servers]
        super().__init__(transport, interrupted_by(pause), [], self._nodes, verifier)
        self._archives = servers
        self._pause = pause

    async def newest(self, *, needs_digests: bool = True) -> list[Base]:
        """Return the newest states that a quorum of nodes offers, or else those that the newest commits attest."""
        self.warning = ""
        offered = await self._offered_by_quorum()
        chains = self._phase.manifest.chains
        proofs = [await self._proofs(chain) for chain in chains]
        attested = [max(proven.values(), key=_progress) for proven in proofs if proven]
        if offered:
            self._check_not_behind(offered, attested)
            self._compare_with_pause(offered, "the nodes confirm")
            return offered
        if len(attested) < len(chains):
            raise NetworkError(
                f"the pause claims a state at outer step {self._pause.outer_step}, and no node or signed round shows "
                "where the run really stands; start a node that was training then, or choose a step with "
                f"{rewind_command(self._phase)}"
            )
        for base, proven in zip(attested, proofs, strict=True):
            self._check_not_withheld(base, proven)
        self._compare_with_pause(attested, "signed rounds attest")
        if not any(peer in self._nodes for proven in proofs for peer in proven):
            remark = "no node has answered, so only the server says that there are no later rounds"
            self.warning = f"{self.warning}; {remark}" if self.warning else remark
        return attested

    async def check_named_state(self) -> None:
        """Raise :class:`NetworkError` unless a quorum of nodes confirms the state that the pause names."""
        bases = await self.newest()
        # An old commit attests a true state too, so commits alone would let the server choose among all of them.
        if tuple(bases) != self._pause.bases or not all(map(self._has_quorum, bases)):
            raise NetworkError(
                f"the run is paused at outer step {self._pause.outer_step}, and too few nodes confirm that state; "
                f"start {self.quorum_in_words()} that trained it, export the state folder of a node or of your server, "
                "or choose an earlier step with --step"
            )

    async def _offered_by_quorum(self) -> list[Base]:
        """Return the newest trained states that most nodes and a quorum offer, or none.

        A node that has restarted offers only the start of the chain, so a single liar can be most of the others.
        """
        chains = await self._agreed()
        for step in sorted(common_steps(chains), reverse=True):
            bases = [offered[step][0] for offered in chains]
            if any(base.head.height for base in bases) and all(map(self._has_quorum, bases)):
                return bases
        return []

    async def _proofs(self, chain: Manifest) -> dict[PeerId, Base]:
        """Return the newest state that each peer proves with a signed commit."""
        named = self._pause.bases[chain.index].head
        nodes = [peer for peer in self._nodes if peer not in self._silent]
        found = await asyncio.gather(
            *(self._attested_by(peer, chain).newest() for peer in nodes),
            *(self._attested_by(peer, chain).below(named, named.height - 1) for peer in self._archives),
        )
        self._attested.update(filter(None, found))
        return {peer: base for peer, base in zip([*nodes, *self._archives], found, strict=True) if base is not None}

    async def _along_line(self, index: int) -> Candidates:
        """Add the states that nodes prove with their last commits. One that has restarted offers none."""
        found = await super()._along_line(index)
        for base in (await self._proofs(self._phase.manifest.chains[index])).values():
            found[base.head.outer_step].append(base)
        return found

    def _check_not_behind(self, offered: Sequence[Base], attested: Sequence[Base]) -> None:
        """Raise :class:`NetworkError` if the nodes that answer have missed rounds, whose work would be lost."""
        if len(attested) == len(offered) and all(map(self._is_rounds_behind, offered, attested, strict=False)):
            raise NetworkError(
                f"the nodes that answer offer outer step {offered[0].head.outer_step}, although signed rounds lead to "
                f"{attested[0].head.outer_step}; choose one of the two with {rewind_command(self._phase)}"
            )

    def _check_not_withheld(self, attested: Base, proven: Mapping[PeerId, Base]) -> None:
        """Raise :class:`NetworkError` if fewer than a quorum of nodes say that the run is behind its pause.

        An old commit is as valid as the last one, so a liar that hides the later ones could rewind the run.
        """
        witnesses = sum(peer in self._nodes and base.head.height > 0 for peer, base in proven.items())
        is_behind = self._is_rounds_behind(attested, self._pause.bases[self._chain_of(attested).index])
        if is_behind and witnesses < self._phase.manifest.round.quorum:
            step = attested.head.outer_step
            raise NetworkError(
                f"the pause claims outer step {self._pause.outer_step}, and those that answer prove only {step}; "
                f"start the server, or {self.quorum_in_words()} that were training then, or give up the later steps "
                f"with {rewind_command(self._phase, step)}"
            )

    def _compare_with_pause(self, bases: Sequence[Base], source: str) -> None:
        """Warn if the run continues from other states than a server's pause names."""
        if not self._pause.delegate or tuple(bases) == self._pause.bases:
            return
        self.warning = (
            f"too few nodes confirm the state of the pause at outer step {self._pause.outer_step}, so it is not used. "
            f"The run continues from the newest one that {source}, at outer step {bases[0].head.outer_step}"
        )

    async def points(self, peer: PeerId, outer_step: int | None = None) -> RestorePoints:
        """Return the attested part of an archive's answer. Even an honest archive repeats the state of the pause."""
        found = await super().points(peer, outer_step)
        top = self._pause.outer_step - 1
        ranges = [(first, min(last, top)) for first, last in found.ranges if first <= top]
        if outer_step is None:
            return RestorePoints(ranges, [])
        bases = await self._archived.instead_of(peer, found.bases, outer_step, self._pause.bases, may_replay=False)
        return RestorePoints(ranges, bases or [])

    async def _tips(self, peer: PeerId) -> Sequence[Base]:
        return self._pause.bases


def _progress(base: Base) -> tuple[int, int]:
    return base.head.weight, base.head.height
