"""Finds connections that libp2p still considers open but that deliver nothing, and closes them."""

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

from atoll.protocol.base.errors import TransportError
from atoll.protocol.wire.transport import PeerId

from ..daemon.p2pd import Silence
from ..daemon.supervisor import Supervisor
from ..streams.frames import FrameStream
from .discovery import SEED_EVERY

log = logging.getLogger(__name__)

_PING = "/ipfs/ping/1.0.0"
"""libp2p's built-in ping protocol, which echoes 32 bytes."""
_PONG_TIMEOUT = 5.0
"""Seconds to wait for the echo before treating the connection as dead."""
_PONG_TIMEOUT_MOVED = 2.0
"""The timeout for a peer that has already connected from a new address. It is shorter because closing the old
connection also ends the streams that the peer has opened on the new one.
"""


@dataclass(eq=False)
class Liveness:
    """Pings doubtful connections.

    Args:
        supervisor: Provides the p2p daemon.
        streams: A live view of the transport's open streams.
        clock: Returns monotonic time in seconds.
        spawn: Starts a named task that is cancelled when the transport closes.
        relayed_at: Returns the time at which a peer last delivered data as a relay.
    """

    supervisor: Supervisor
    streams: Collection[FrameStream]
    _: KW_ONLY
    clock: Callable[[], float]
    spawn: Callable[[Coroutine[Any, Any, None], str], object]
    relayed_at: Callable[[PeerId], float]
    _doubted: set[PeerId] = field(default_factory=set, init=False)

    def speaks(self, peer: PeerId) -> bool:
        """Return whether any stream from ``peer`` has delivered data recently.

        A late ping reply may be queued behind a round's data, or delayed by a process stall. That is no reason to close
        a connection, and the round's streams with it. The result is meaningful only while a connection exists, because
        streams are tracked until they are closed.
        """
        since = self.clock() - SEED_EVERY
        if self.relayed_at(peer) > since:
            return True
        return any(s.peer == peer and s.bytes_received and s.last_heard > since for s in self.streams)

    def doubt_all(self) -> None:
        """Check the connection to every peer that has a stream with us."""
        for peer in {stream.peer for stream in self.streams}:
            self.doubt(peer)

    def doubt(self, peer: PeerId, *, moved: bool = False) -> None:
        """Check in the background whether the connection to ``peer`` is alive, and close it if not.

        When either side or its router changes address, libp2p keeps the dead connection for 40 s and opens streams on
        it that deliver nothing. Closing the connection ends those streams, and the next stream dials again.
        """
        if peer not in self._doubted:
            self._doubted.add(peer)
            before = {stream for stream in self.streams if stream.peer == peer}
            self.spawn(self._ping(peer, before, moved), f"ping {peer}")

    async def _ping(self, peer: PeerId, before: set[FrameStream], moved: bool) -> None:
        """Run the check for :meth:`doubt`. The remote daemon answers the ping even if its process is busy or stalled.

        Args:
            peer: The peer to ping.
            before: The peer's streams at the time when the check was requested.
            moved: Whether the peer has connected from a new address.
        """
        asked, timeout = self.clock(), _PONG_TIMEOUT_MOVED if moved else _PONG_TIMEOUT
        try:
            daemon = self.supervisor.current()
            if peer not in await daemon.peers():
                return
            try:
                async with asyncio.timeout(timeout):
                    pipe = await daemon.open(peer, _PING, 2 * timeout)
                    try:
                        await pipe.write(memoryview(bytes(32)))
                        await pipe.read_exactly(32)
                    finally:
                        pipe.close()
            except TimeoutError:
                # The timeout may also mean that this process stalled, or that the reply is queued on a slow link.
                stood_still = self.clock() - asked > timeout + Silence.LATE
                # A new incoming stream may use another connection, but a stream that we opened does not.
                here = {s for s in self.streams if s.peer == peer and not s.where and not moved}
                heard = (s.acknowledged > asked or (s.bytes_received and s.last_heard > asked) for s in before | here)
                if not stood_still and not any(heard) and self.relayed_at(peer) <= asked:
                    log.info("closing the connection to %s, which no longer responds", peer)
                    await daemon.disconnect(peer)
        except TransportError as error:
            log.debug("could not ping %s: %s", peer, error)
        finally:
            self._doubted.discard(peer)
