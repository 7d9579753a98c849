"""A helper's side of a round: it reduces its partition, and neither contributes nor votes."""

from __future__ import annotations

import asyncio

from atoll.protocol.base.errors import RoundVoid
from atoll.protocol.wire.control_messages import Control, Reassign, Voided
from atoll.protocol.wire.messages import Commit, Part, Seal
from atoll.protocol.wire.transport import PeerId

from .round import Round
from .round_state import Surroundings


class HelperRound(Round):
    """A :class:`.round.Round` that lasts until its commit is known, or its members have given up.

    Args:
        rate: The most bytes per second of averages to send, or 0 for no limit.
    """

    def __init__(self, around: Surroundings, seal: Seal, signature: bytes, roster_id: bytes, rate: float) -> None:
        super().__init__(around, seal, signature, roster_id, None)
        self._rate, self._sent_by = rate, self.started
        self._throttle = self._keep_rate if rate else None

    async def _keep_rate(self, size: int) -> None:
        self._sent_by += size / self._rate
        await asyncio.sleep(max(self._sent_by - self.around.transport.now(), 0))

    def receive(self, peer: PeerId, message: Control) -> None:
        if isinstance(message, Reassign | Voided):
            super().receive(peer, message)

    def _take(self, part: Part) -> None:
        if part.reducer == self.me:
            super()._take(part)

    async def _lead(self) -> None:
        while not self.outcome.done():
            self._give_up_if_hopeless()
            await self._changed.wait(self.silence / 5)

    async def _screen_when_whole(self) -> None:
        """The members check the averages."""

    async def _complete(self, commit: Commit) -> None:
        """The peer fetches the other partitions as it follows the commit."""

    def end(self) -> None:
        """Leave the round, unless its outcome is known."""
        if not self.outcome.done():
            self.outcome.set_exception(RoundVoid("its helper has left"))
