"""Sends and receives control messages, over one outgoing stream per peer that is opened on demand."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache

from atoll.protocol.base import waits
from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.errors import Fault, NetworkDown, PeerMisbehaved, PeerSlow, PeerUnreachable, TransportError
from atoll.protocol.wire.control_messages import Control
from atoll.protocol.wire.messages import MAX_MEMBERS, decode, encode
from atoll.protocol.wire.transport import PeerId, Stream, Transport

PROTOCOL = "control/1"
MAX_HEARD = 8192
"""Maximum number of peers whose last-heard time is kept. It exceeds the directory's limit, and bounds memory."""
_CACHED_FROM = 512
_CACHED_UP_TO = 1 << 15
"""Size range in bytes of messages whose decoding is cached. Smaller ones gain nothing, and larger ones cost memory."""
QUEUE_LIMIT = 256
"""Maximum queued messages per peer. Beyond it the oldest are dropped, because newer messages supersede them."""

BEGUN = 60.0
"""Seconds in which a partly received message must be complete, since it holds memory meanwhile. The largest message
takes twenty seconds at half a Mbit/s."""

SPOKEN = 2
"""Maximum concurrent control streams from one peer. A peer uses one stream, and opens another only after losing it.
Without a limit, idle streams under many identities could crowd out active peers."""

_NEVER = float("-inf")


def _read(data: bytes, peer: PeerId) -> Control:
    """Decode and validate a message. Raises :class:`PeerMisbehaved`, attributed to ``peer``."""
    if not _CACHED_FROM < len(data) <= _CACHED_UP_TO:
        return decode(data, Control, peer)  # type: ignore[arg-type]
    try:
        return _read_cached(data)
    except PeerMisbehaved as error:
        raise PeerMisbehaved(str(error), peer) from None


@lru_cache(maxsize=128)
def _read_cached(data: bytes) -> Control:
    """Decode a message through a cache.

    Messages that list a whole roster arrive several times with identical bytes: a commit comes from every peer that
    announces it, and in a simulation all peers receive each broadcast in one process.
    """
    return decode(data, Control)  # type: ignore[arg-type]


def message_limit(chunks: int) -> int:
    """Return the size in bytes of a run's largest control message.

    A join message carries up to eight commit bodies. Each body lists all members, and the hash and contributors of
    every chunk.
    """
    body = chunks * (32 + MAX_MEMBERS // 8 + 8) + MAX_MEMBERS * 512 + 4096
    return 9 * body


@dataclass
class _Outbox:
    """The outgoing stream to one peer, and the messages that wait for it."""

    queue: deque[bytes] = field(default_factory=deque)
    wake: Wakeup = field(default_factory=Wakeup)
    task: asyncio.Task[None] | None = None
    stream: Stream | None = None
    opened_at: float = 0.0
    is_stale: bool = False
    """Whether the next message should go over a new stream (:meth:`Messenger.renew`)."""
    is_blocked: bool = False
    """Whether the last attempt to renew the stream has failed."""
    awaits_echo: bool = False
    """Whether we have renewed the stream, and the peer has not yet renewed its own in response."""
    used: bool = False
    """Whether anything was sent since the sender task last checked."""

    async def close_stream(self) -> None:
        stream = self.stream
        self.stream = None
        self.is_stale = False
        self.is_blocked = False
        if stream is not None:
            await stream.close()


class Messenger:
    """Sends and receives control messages, and tracks when each peer was last heard.

    Args:
        transport: The network.
        handler: Called with the peer and the message, in order for each stream. It must not block.
        silence: The failure timeout in seconds.
        admits: Returns whether a peer may take part in the run.
        refused: Called with a peer that was refused, the reason and the kind of fault.
        limit: Maximum message size in bytes.
        lost: Called whenever a peer turns out to be unreachable (see :meth:`failing`).
        idle: Seconds after which an unused outgoing stream is closed.
    """

    def __init__(
        self,
        transport: Transport,
        handler: Callable[[PeerId, Control], None],
        *,
        silence: float,
        admits: Callable[[PeerId], bool],
        refused: Callable[[PeerId, str, Fault], None],
        limit: int,
        lost: Callable[[], None] = lambda: None,
        idle: float = 120.0,
    ) -> None:
        self._transport = transport
        self._handler = handler
        self._silence = silence
        self._admits = admits
        self._refused = refused
        self._limit = limit
        self._lost = lost
        self._idle = idle
        self._closed = False
        self._links: dict[PeerId, _Outbox] = {}
        self._streams: dict[PeerId, dict[int, Stream]] = {}
        self._incoming: dict[PeerId, list[Stream]] = {}
        """Each peer's incoming control streams, newest last."""
        self._last_heard: dict[PeerId, float] = {}
        self._failed: dict[PeerId, float] = {}
        """When the last attempt to reach each peer failed. A success removes the entry."""
        self._given_up: dict[PeerId, float] = {}
        """When each peer was last given up."""
        self.epoch = float("-inf")
        """When :meth:`forgive` last reset the failure detectors."""

    async def start(self) -> None:
        """Start receiving messages."""
        await self._transport.serve(PROTOCOL, self._receive)

    async def close(self) -> None:
        """Close all outgoing streams. Queued messages, and any that are posted later, are dropped."""
        self._closed = True
        links = self._links
        self._links = {}
        self._failed.clear()
        for link in links.values():
            if link.task is not None:
                link.task.cancel()
        for link in links.values():
            if link.task is not None:
                await asyncio.gather(link.task, return_exceptions=True)

    # --- failure detection

    def watch(self, stream: Stream) -> None:
        """Count bytes on another protocol's stream as signs of life, until :meth:`unwatch` is called."""
        self._streams.setdefault(stream.peer, {})[id(stream)] = stream

    def unwatch(self, stream: Stream) -> None:
        streams = self._streams.get(stream.peer, {})
        if streams.pop(id(stream), None) is not None:
            self._note(stream.peer, stream.last_heard)
        if not streams:
            self._streams.pop(stream.peer, None)

    def heard(self, peer: PeerId) -> float:
        """Return the ``Transport.now()`` of the last byte from a peer, or minus infinity if there was none."""
        last = self._last_heard.get(peer, _NEVER)
        streams = self._streams.get(peer)
        if streams is not None:
            for stream in streams.values():
                heard = stream.last_heard
                if heard > last:
                    last = heard
        return last

    def silent_for(self, peer: PeerId, since: float) -> float:
        """Return the seconds for which a peer has been silent, counted from ``since`` at the earliest.

        The count also restarts after a stall of this process (see :meth:`forgive`).
        """
        return self._transport.now() - max(self.heard(peer), since, self.epoch)

    def forgive(self) -> None:
        """Reset all failure detectors. Call this after a process stall, when silence says nothing about others."""
        self.epoch = self._transport.now()

    def failing(self, peer: PeerId) -> bool:
        """Return whether a peer has not been heard since the last attempt to reach it failed, or it was given up."""
        at = self._given_up.get(peer)
        return self.has_failed(peer) or (at is not None and self.heard(peer) < at)

    def has_failed(self, peer: PeerId) -> bool:
        """Like :meth:`failing`, but only a failed attempt counts. Other peers are likelier to see the same."""
        at = self._failed.get(peer)
        return at is not None and self.heard(peer) < at

    def is_undialable(self, peer: PeerId) -> bool:
        """Return whether the last attempt to reach a peer or renew its stream has failed, even if it is heard."""
        return peer in self._failed or (peer in self._links and self._links[peer].is_blocked)

    def give_up(self, peer: PeerId) -> None:
        """Count a silent peer as unreachable until it is heard again, so that nobody waits for it a second time.

        A peer that has lost its power or its network breaks no stream, so sending to it fails only much later.
        """
        self._given_up[peer] = self._transport.now()
        self.renew(peer)

    def renew(self, peer: PeerId) -> None:
        """Send further messages to a peer over a new stream, unless the current one is younger than a failure timeout.

        TCP doubles its pause after each lost packet, so a stream stays stuck for up to as long again as an outage has
        lasted. Opening a stream makes the transport check the connection, and replace it if it is stuck. Messages
        that are still on their way over the old stream may arrive out of order, or not at all.
        """
        link = self._links.get(peer)
        if link is not None and link.stream is not None and self._transport.now() > link.opened_at + self._silence:
            link.is_stale = True

    def unreachable(self) -> list[PeerId]:
        """Return the peers for which :meth:`failing` is true."""
        return [peer for peer in self._failed | self._given_up if self.failing(peer)]

    def forget(self, peer: PeerId) -> None:
        """Drop all state about a peer that has been gone for a long time."""
        self._last_heard.pop(peer, None)
        self._failed.pop(peer, None)
        self._given_up.pop(peer, None)
        link = self._links.pop(peer, None)
        if link is not None and link.task is not None:
            link.task.cancel()

    def _note(self, peer: PeerId, at: float) -> None:
        if at > self._last_heard.get(peer, float("-inf")):
            self._last_heard.pop(peer, None)  # Move it to the end, because the first entry is dropped when full.
            self._last_heard[peer] = at
            if len(self._last_heard) > MAX_HEARD:
                del self._last_heard[next(iter(self._last_heard))]

    # --- sending

    def post(self, peer: PeerId, message: Control) -> None:
        """Queue a message for a peer. Never blocks or raises, and the message is lost if the peer is unreachable."""
        self._enqueue(peer, encode(message))

    def post_all(self, peers: Iterable[PeerId], message: Control) -> None:
        """:meth:`post` a message to several peers, encoding it once. This peer itself is skipped."""
        data = encode(message)
        for peer in peers:
            if peer != self._transport.peer_id:
                self._enqueue(peer, data)

    def _enqueue(self, peer: PeerId, data: bytes) -> None:
        if self._closed:
            return  # incoming streams are served until the transport closes, so handlers may still post replies
        link = self._links.get(peer)
        if link is None:
            link = self._links[peer] = _Outbox()
        if len(link.queue) >= QUEUE_LIMIT:
            link.queue.popleft()
        if link.stream is not None and not (link.queue or link.is_stale) and link.stream.offer(data):
            link.used = True
            return
        link.queue.append(data)
        link.wake.set()
        if link.task is None or link.task.done():
            link.task = asyncio.get_running_loop().create_task(self._send(peer, link), name=f"control to {peer}")

    async def _send(self, peer: PeerId, link: _Outbox) -> None:
        """Send one peer's queued messages. The task ends after the idle timeout."""
        is_redial = False
        try:
            while True:
                link.wake.clear()
                if link.is_stale and link.queue:
                    await self._replace_stream(peer, link)
                while link.queue:
                    data = link.queue[0]
                    began = self._transport.now()
                    try:
                        if link.stream is None:
                            link.stream = await self._transport.open(peer, PROTOCOL, timeout=self._silence)
                            link.opened_at = self._transport.now()
                        async with asyncio.timeout(waits.EXCHANGE(self._silence)):
                            await link.stream.send(data)
                    except NetworkDown:
                        # Our own network is down. That is not the peer's fault, and its messages could not reach us
                        # either.
                        self.forgive()
                        await asyncio.sleep(waits.POLL(self._silence))
                        continue
                    except PeerUnreachable:
                        # If the peer has reached us from behind NAT meanwhile, retry once over that new connection.
                        if not is_redial and self.heard(peer) > began:
                            is_redial = True
                            continue
                        is_redial = False
                        self._failed[peer] = self._transport.now()
                        link.queue.clear()
                        self._lost()
                        # Each later post costs one attempt, so that we do not keep dialling a dead peer.
                        await asyncio.sleep(waits.POLL(self._silence))
                        continue
                    except TransportError, TimeoutError:
                        await link.close_stream()
                        # A stream breaks when the peer restarts, so resend the message once over a new stream.
                        if peer in self._failed:
                            link.queue.clear()
                        self._failed[peer] = self._transport.now()
                        self._lost()
                        continue
                    self._failed.pop(peer, None)
                    is_redial = False
                    if link.queue and link.queue[0] is data:  # A full queue may have dropped it meanwhile.
                        link.queue.popleft()
                link.used = False
                is_woken = await link.wake.wait(self._idle)
                if not (is_woken or link.queue or link.used):
                    return
        finally:
            await link.close_stream()

    async def _replace_stream(self, peer: PeerId, link: _Outbox) -> None:
        """Renew a stream. If no other can be opened, the old one stays, and the next message tries again."""
        try:
            stream = await self._transport.open(peer, PROTOCOL, timeout=self._silence)
        except TransportError:
            link.is_blocked = True
            return
        await link.close_stream()
        link.stream = stream
        link.opened_at = self._transport.now()
        link.awaits_echo = True

    # --- receiving

    async def _receive(self, stream: Stream) -> None:
        peer = stream.peer
        if not self._admits(peer):
            self._refused(peer, "the manifest does not admit this peer", Fault.HOSTILE)
            return

        def take(data: bytes) -> None:
            self._handler(peer, _read(data, peer))

        now = self._transport.now()
        self.watch(stream)
        self._note(peer, now)
        link = self._links.get(peer)
        if link is not None and link.awaits_echo:
            link.awaits_echo = False  # Otherwise two peers could renew their streams in turn for ever.
        else:
            self.renew(peer)  # The peer has restarted or has lost touch with us, so our stream may not reach it.
        incoming = self._incoming.setdefault(peer, [])
        for stuck in [older for older in incoming if now > older.last_heard + self._silence]:
            incoming.remove(stuck)
            stuck.abort()  # Its outdated messages would arrive after those of the new stream.
        incoming.append(stream)
        if len(incoming) > SPOKEN:
            incoming.pop(0).abort()  # a graceful close would hold its stream slot for a while
        try:
            await stream.each(take, self._limit, within=BEGUN)
        except (PeerMisbehaved, PeerSlow) as error:
            self._refused(peer, str(error), error.fault)
        finally:
            self.unwatch(stream)
            if stream in incoming:
                incoming.remove(stream)
            if not incoming and self._incoming.get(peer) is incoming:
                del self._incoming[peer]
