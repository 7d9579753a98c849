"""Finds the states from which a run continues after a pause whose own state is only a claim.

Peers accept any base in a server's pause. A stolen server could name other weights, an old commit or false counters.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from atoll.protocol.archive.restore_points import RestorePoints, segments
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.phases.unconfirmed import interrupted_by
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .attested import AttestedStates, start_of
from .base_choice import BaseFinder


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
        super().__init__(transport, interrupted_by(pause), [], self._nodes)
        self._archives = servers
        self._verifier = verifier
        self._pause = pause

    async def newest(self) -> list[Base]:
        """Return the newest states that most nodes offer, or else those that the newest commits attest."""
        offered: list[Base] = []
        with contextlib.suppress(NetworkError):
            offered = await super().newest()
        # A node that has restarted offers only the start of the chain.
        has_commits = any(base.head.height for base in offered)
        if has_commits and tuple(offered) == self._pause.bases:
            return offered
        chains = self._phase.manifest.chains
        attested = [base for chain in chains if (base := await self._newest_attested(chain))]
        if has_commits:
            self._check_not_behind(offered, attested)
            return offered
        if len(attested) == len(chains):
            return attested
        raise NetworkError(
            f"the pause names a state at outer step {self._pause.outer_step}, and no node or commit shows where the "
            "run really stands; start a node that was training then, or choose a step with `atoll run rewind`"
        )

    def _check_not_behind(self, offered: Sequence[Base], attested: Sequence[Base]) -> None:
        """Raise :class:`NetworkError` if the nodes that answer have missed rounds, whose work would be lost."""
        if len(attested) != len(offered):
            return
        missed = min(one.head.height - other.head.height for one, other in zip(attested, offered, strict=True))
        if missed > 1 + self._phase.manifest.round.in_flight:
            raise NetworkError(
                f"the nodes that answer offer outer step {offered[0].head.outer_step}, although signed commits lead to "
                f"{attested[0].head.outer_step}; choose one of the two with `atoll run rewind`"
            )

    def _attested_by(self, peer: PeerId, chain: Manifest) -> AttestedStates:
        return AttestedStates(self._transport, self._verifier, chain, peer, is_archive=peer in self._archives)

    async def _newest_attested(self, chain: Manifest) -> Base | None:
        named = self._pause.bases[chain.index].head
        found = await asyncio.gather(
            *(self._attested_by(peer, chain).newest() for peer in self._nodes if peer not in self._silent),
            *(self._attested_by(peer, chain).below(named, named.height - 1) for peer in self._archives),
        )
        return max(filter(None, found), key=lambda base: (base.head.weight, base.head.height), default=None)

    async def _points(self, peer: PeerId, outer_step: int | None = None) -> RestorePoints:
        """Return the attested part of an archive's answer. Even an honest archive repeats the state of the pause."""
        found = await super()._points(peer, outer_step)
        top = self._pause.outer_step - 1
        ranges = [(first, min(last, top)) for first, last in found.ranges if first <= top]
        if outer_step is None or len(found.bases) != len(self._pause.bases):
            return RestorePoints(ranges, [])
        bases = []
        for index, claimed in enumerate(found.bases):
            base = await self._attested(peer, index, claimed)
            if base is None or base.head.outer_step > outer_step:
                return RestorePoints(ranges, [])
            bases.append(base)
        return RestorePoints(ranges, bases)

    async def _attested(self, peer: PeerId, index: int, claimed: Base) -> Base | None:
        """Return the state that the commits give for the chain and the height of a claimed one."""
        for chain, end in segments(self._phase, index):
            if chain.run_id != claimed.chain:
                continue
            if not claimed.head.height:
                return start_of(chain)
            if end is not None and end.head == claimed.head:
                return end
            tip = end or self._pause.bases[index]
            return await self._attested_by(peer, chain).below(tip.head, claimed.head.height)
        return None
