"""Finds the states that an archive's commits prove. Its server may be stolen, so nothing else that it says counts."""

import contextlib
from collections.abc import Callable, Sequence

from atoll.protocol.archive.restore_points import segments
from atoll.protocol.base.errors import TransportError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import NO_DIGEST
from atoll.protocol.wire.transition import Base
from atoll.protocol.wire.transport import PeerId, Transport

from .attested import AttestedStates, start_of, state_after
from .replayed import Replayer


class ArchivedStates:
    """Reads the commits that lead to a phase from the run's bootstrap peers.

    Args:
        transport: The run's transport.
        verifier: Verifies the signatures of commits.
        phase: The phase.
        on_download: Receives the size of a state that is about to be downloaded.
    """

    def __init__(
        self, transport: Transport, verifier: Signer, phase: Phase, on_download: Callable[[int], None]
    ) -> None:
        self._transport = transport
        self._verifier = verifier
        self._phase = phase
        self._on_download = on_download
        self._is_archive: dict[PeerId, bool] = {}
        """Whether a bootstrap peer has served a history or only a node's log. An address may name a node."""
        self._replayers: dict[bytes, Replayer] = {}
        self._found: dict[tuple[bytes, int], Base] = {}
        """The attested states, by chain and by the outer step that was asked for."""

    def source(self, peer: PeerId, chain: Manifest) -> AttestedStates:
        """Return the reader of a bootstrap peer's commits."""
        is_archive = self._is_archive.get(peer, True)
        return AttestedStates(self._transport, self._verifier, chain, peer, is_archive=is_archive)

    async def tips(self, peer: PeerId) -> list[Base] | None:
        """Return where the peer's last signed commit of each chain leads, without a digest, or None if it has none."""
        for is_archive in True, False:
            with contextlib.suppress(TransportError):
                tips = [await self._tip(peer, chain, is_archive) for chain in self._phase.manifest.chains]
                self._is_archive[peer] = is_archive
                return tips if any(tip.head.height for tip in tips) else None
        return None

    async def _tip(self, peer: PeerId, chain: Manifest, is_archive: bool) -> Base:
        body = await AttestedStates(self._transport, self._verifier, chain, peer, is_archive=is_archive).last_body()
        return start_of(chain) if body is None else state_after(chain, body, NO_DIGEST)

    async def newest(self, peer: PeerId, tips: Sequence[Base]) -> list[Base] | None:
        """Return the states at the last outer step that all :meth:`tips` have reached, or else at the one before."""
        chains = self._phase.manifest.chains
        reached = min(tip.head.outer_step for tip in tips)
        for step in reached, reached - 1:
            found = []
            for chain, tip in zip(chains, tips, strict=True):
                base = await self._at(peer, chain, tip, step, may_replay=True)
                if base is None:
                    break
                found.append(base)
            else:
                return found
        return None

    async def instead_of(
        self, peer: PeerId, claims: Sequence[Base], outer_step: int, tips: Sequence[Base] | None, *, may_replay: bool
    ) -> list[Base] | None:
        """Return the proven states at an outer step in the chains that an archive names for it, or None.

        ``tips`` names the last commits of the phase, if that is a running one.
        """
        if len(claims) != self._phase.first.stages.count:
            return None
        found = []
        for index, claim in enumerate(claims):
            base = None
            for chain, end in segments(self._phase, index):
                if chain.run_id != claim.chain:
                    continue
                if end is not None and outer_step >= end.head.outer_step:
                    base = end if outer_step == end.head.outer_step else None
                else:
                    tip = end or (tips[index] if tips else start_of(chain))
                    base = await self._at(peer, chain, tip, outer_step, may_replay=may_replay)
            if base is None:
                return None
            found.append(base)
        return found

    async def _at(self, peer: PeerId, chain: Manifest, tip: Base, outer_step: int, *, may_replay: bool) -> Base | None:
        """Return the state at an outer step up to a tip's, or the one before it if a long round has skipped it."""
        start, source = start_of(chain), self.source(peer, chain)
        if outer_step <= start.head.outer_step:
            return start if outer_step == start.head.outer_step else None
        if outer_step >= tip.head.outer_step:
            if outer_step > tip.head.outer_step or not may_replay:
                return None
            replayer = self._replayers.setdefault(chain.run_id, Replayer(self._transport, chain, self._on_download))
            return await replayer.after(source, tip.head)
        key = chain.run_id, outer_step
        if key not in self._found and (base := await source.at_step(tip.head, outer_step)) is not None:
            self._found[key] = base
        return self._found.get(key)
