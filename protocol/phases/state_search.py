"""Gets a peer that lacks a phase's base into that phase with the fewest bytes.

There are three ways: the averages that lead from a state on its disk to the base, the base itself, and a later
checkpoint of the phase's chain. See docs/spec/phases.md, Following a transition.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import TransportError
from atoll.protocol.chains.census import read_records
from atoll.protocol.rules.phases import Phase
from atoll.protocol.sync.messages import Heads
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.transport import PeerId

from .gossip import PhaseGossip
from .handover import MAX_DONORS, Handover
from .late_start import LateStart
from .missed_commits import MissedCommits
from .polling import poll


@dataclass(frozen=True)
class _Holdings:
    """What one peer offers."""

    base_hashes: bytes | None
    heads: Heads | None


class StateSearch:
    """One search for a state of one chain.

    Args:
        gossip: The open gossip of the run.
        signer: Verifies records.
        handover: The chain's bases and former stores.
        phase: The phase, which the handover has entered.
        late_start: Fetches a checkpoint in place of the base. Without it, only the base will do.
        prefers_base: Whether a checkpoint is the last resort, as for an archive, whose history would have a gap.
    """

    def __init__(
        self,
        gossip: PhaseGossip,
        signer: Signer,
        handover: Handover,
        phase: Phase,
        late_start: LateStart | None = None,
        *,
        prefers_base: bool = False,
    ) -> None:
        self._gossip = gossip
        self._signer = signer
        self._handover = handover
        self._phase = phase
        self._late_start = late_start
        self._prefers_base = prefers_base
        self._transport = gossip.transport
        self._bases = handover.bases
        self._base = phase.bases[handover.index]
        self._silence = phase.manifest.round.silence
        self._began = self._transport.now()
        self._has_checkpoint = False
        self._has_base_failed = False
        self._tries_averages = True

    @property
    def _is_overdue(self) -> bool:
        return self._transport.now() - self._began > 2 * self._silence

    @property
    def _is_base_lost(self) -> bool:
        return self._has_base_failed and self._is_overdue

    @property
    def _may_skip_base(self) -> bool:
        return self._is_base_lost or not self._prefers_base

    @property
    def _is_done(self) -> bool:
        if self._bases.has(self._base.digest):
            return True
        return self._has_checkpoint and self._may_skip_base

    async def run(self) -> None:
        """Wait until this peer has the base or a checkpoint."""
        if not self._is_done:
            await self._handover.build_initial(self._phase)
        if not self._is_done and self._late_start is not None:
            self._has_checkpoint = await self._transport.offload(self._late_start.is_stored)
        pause = 0.0
        has_warned = not self._base.head.outer_step  # The initial weights cannot be lost, since every node builds them.
        while not self._is_done:
            try:
                await self._attempt(pause / 2)
            except (TransportError, *REFUSED) as error:
                if self._is_overdue and not (has_warned or self._is_done):
                    has_warned = True
                    self._warn(error)
                pause = min(max(2 * pause, self._silence / 10), self._silence)
                await asyncio.sleep(pause / 2)
                await self._handover.retry_saving(self._phase)
        await self._handover.end_download()

    def _warn(self, error: Exception) -> None:
        message = (
            f"waiting for the state of outer step {self._base.head.outer_step}, from which the run continues: "
            f"{error}. If it is lost, the organiser can choose another with `atoll run rewind`"
        )
        self._gossip.events("warning", message=message)

    async def _attempt(self, wait: float) -> None:
        """Take the cheapest way that is on offer now. A peer that cannot be dialled has ``wait`` seconds to call."""
        peers = self._gossip.peers(MAX_DONORS)
        base_cost = await self._transport.offload(self._bases.bytes_missing, self._base.digest)
        route = await self._handover.find_route(self._phase, peers, base_cost) if self._tries_averages else []
        if route:
            base_cost = sum(missed.size for missed in route)
        else:
            present = await self._present()
            visitor = await self._gossip.visitor(wait) if wait else []
            peers = list(dict.fromkeys([*visitor, *peers, *present]))
        has_choice = not route or self._late_start is not None
        holdings = await poll(peers, self._holdings_of, self._silence) if has_choice else {}
        if await self._start_late(holdings, base_cost):
            return
        if route:
            await self._replay(route)
        else:
            await self._download_base(holdings)

    async def _present(self) -> list[PeerId]:
        """Return some peers that have published a record in this chain of the phase."""
        transport = self._transport
        run_id = self._phase.chain_ids[self._handover.index if self._phase.state == "running" else 0]
        records, _ = await read_records(transport, self._signer, run_id)
        peers = [PeerId(record.peer) for record in records if record.peer != transport.peer_id]
        return transport.random.sample(peers, min(MAX_DONORS, len(peers)))

    async def _holdings_of(self, peer: PeerId) -> _Holdings | None:
        asking = self._bases.hashes_from(peer, self._base.digest, self._silence)
        if self._late_start is None:
            holdings = _Holdings(await asking, None)
        else:
            holdings = _Holdings(*await asyncio.gather(asking, self._late_start.heads_of(peer)))
        has_checkpoint = holdings.heads is not None and bool(holdings.heads.checkpoints)
        # Peers without the base must not cut short the wait for one that has it.
        is_useful = has_checkpoint and self._may_skip_base
        return holdings if holdings.base_hashes or is_useful else None

    async def _start_late(self, holdings: dict[PeerId, _Holdings], base_cost: int) -> bool:
        """Download a checkpoint if that is allowed and cheaper than the base, and return whether it was."""
        claims = {peer: held.heads for peer, held in holdings.items() if held.heads is not None}
        is_offered = any(heads.checkpoints for heads in claims.values())
        if self._late_start is None or not is_offered or not self._may_skip_base:
            return False
        if self._has_base_failed and not any(held.base_hashes for held in holdings.values()):
            base_cost = self._bases.size  # What has arrived of the base is worth nothing without the rest.
        plan = await self._late_start.plan(list(claims), base_cost)
        if plan is None:
            return False
        await self._late_start.download(plan)
        self._has_checkpoint = True
        return True

    async def _replay(self, route: Sequence[MissedCommits]) -> None:
        total = sum(missed.size for missed in route)
        done = 0

        def on_commit(size: int) -> None:
            nonlocal done
            done += size
            self._tries_averages = True
            self._bases.on_progress(min(done, total), total)

        # The averages are tried again only after an interruption, and only if some have arrived.
        self._tries_averages = False
        await self._handover.follow_route(route, on_commit)
        self._tries_averages = False
        self._bases.on_progress(total, total)

    async def _download_base(self, holdings: dict[PeerId, _Holdings]) -> None:
        offered = {peer: held.base_hashes for peer, held in holdings.items() if held.base_hashes}
        try:
            await self._bases.download(self._base.digest, offered)
        except TransportError:
            self._has_base_failed = True
            if self._late_start is not None:
                self._late_start.forgive()
            raise
