"""Decides when a peer may measure its link, and with whom. The probes themselves are in ``membership``."""

import math
from collections.abc import Callable, Collection

from atoll.protocol.base import waits
from atoll.protocol.membership.bandwidth_probe import Prober
from atoll.protocol.membership.uplink_probe import PROTOCOL as UPLINK
from atoll.protocol.membership.uplink_probe import UplinkProbe
from atoll.protocol.wire.transport import PeerId

from .shared.context import Context
from .trigger.call_state import CallState
from .trigger.peer_progress import PeerProgress


class LinkProbes:
    """Runs this peer's probes between rounds, and answers those of the known peers that it ``admits``."""

    def __init__(
        self, context: Context, call_state: CallState, peer_progress: PeerProgress, admits: Callable[[PeerId], bool]
    ) -> None:
        self._context = context
        self._call_state = call_state
        self._peer_progress = peer_progress
        self.same_machine: Collection[PeerId] = ()
        """The peers that are no partners, because traffic with them does not use the link."""

        def is_known(peer: PeerId) -> bool:
            return admits(peer) and peer in context.directory.known

        self._prober = Prober(
            context.transport,
            context.rates,
            room=self._seconds_free,
            partners=self._partners,
            known=is_known,
            refused=context.refuse,
            events=context.events,
        )
        self._uplink_probe = UplinkProbe(
            context.transport, context.rates, is_idle=self._is_link_idle, partners=self._partners, known=is_known
        )

    async def start(self) -> None:
        """Answer probes from now on. A peer that trains also measures its own link."""
        context = self._context
        await self._prober.start()
        await context.transport.serve(UPLINK, self._uplink_probe.answer)
        if context.island is not None:
            context.tasks.spawn(self._prober.run())
            if context.manifest.round.pace == "majority":
                context.tasks.spawn(self._uplink_probe.run())

    def poke(self) -> None:
        """Look whether a probe is due, because a round has ended."""
        self._prober.poke()

    def _seconds_free(self) -> float:
        """Return the seconds for which no round is expected to need this peer's link, or 0 if one may need it now."""
        context = self._context
        is_in_matchmaking = self._call_state.coordinator is not None or self._call_state.invitation is not None
        if is_in_matchmaking or context.finished or context.flights.busy:
            return 0.0
        if context.state not in ("training", "waiting", "observing"):
            return 0.0
        return self._peer_progress.own().eta if context.island is not None else math.inf

    def _is_link_idle(self) -> bool:
        """Return whether neither a round nor a download uses this peer's link."""
        return self._context.state != "joining" and not any(
            flight.round.roster.parts for flight in self._context.flights
        )

    def _partners(self) -> list[PeerId]:
        """Return peers for a probe in random order, with reachable and recently heard peers first."""
        context = self._context
        peers = [peer for peer in context.directory.known if not context.messenger.failing(peer)]
        context.transport.random.shuffle(peers)

        def sort_key(peer: PeerId) -> tuple[bool, bool]:
            record = context.directory.known[peer].record
            is_behind_nat = record is not None and not record.reachable
            is_silent = context.messenger.silent_for(peer, -math.inf) > waits.IN_CONTACT(context.silence)
            return is_behind_nat, is_silent

        return [peer for peer in sorted(peers, key=sort_key) if peer not in self.same_machine]
