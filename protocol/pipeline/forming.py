"""Finds a lane member's neighbours, and replaces them when a link ends (docs/spec/stages.md, Forming a lane)."""

import asyncio
import contextlib
import math
from collections.abc import Callable
from functools import partial

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.errors import NetworkDown, PeerMisbehaved, StreamClosed, TransportError
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.base.retry import retry_delay
from atoll.protocol.chains.census import COMPUTING, Census, is_apart
from atoll.protocol.membership.backoff import Backoff
from atoll.protocol.rules.manifest import StageManifest
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.messages import decode, encode
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from .box import Box, neighbour_in_box
from .frames import GREETING_LIMIT, PROTOCOL, Decline, Greeting, Hello, frame_limit
from .lane import Side
from .link import LaneStream
from .member import LaneMember
from .placement import Placement

DIALLED = 3
"""The number of candidates that are dialled at once. The first to answer, which is the nearest, is asked first."""
LAPSE = 6
"""Failure timeouts after which the end of an incomplete lane lets another node of its stage try."""
REST = 2
"""Failure timeouts for which it then accepts no earlier stage."""
HOSTILE_PAUSE = 60
"""Failure timeouts for which a neighbour that has violated the protocol is avoided."""
BOX_PATIENCE = 300.0
"""Seconds for which a node waits for the next stage of its own box, before it takes any node of that stage."""


class Forming:
    """Links one member to peers of the neighbouring stages. Either side may dial, directly or through a relay.

    Args:
        transport: The run's transport.
        manifest: The manifest of the member's stage.
        member: The lane member.
        census: Returns the latest census.
        is_ready: Returns whether the member has its stage's current weights.
        events: Receives ``lane_broken`` events.
        refused: Called with a neighbour that has violated the protocol, and the reason.
        box: The member's box, whose nodes displace any other neighbour.
    """

    def __init__(
        self,
        transport: Transport,
        manifest: StageManifest,
        member: LaneMember,
        *,
        census: Callable[[], Census],
        is_ready: Callable[[], bool],
        events: Events,
        refused: Callable[[PeerId, str], None],
        box: Box | None = None,
    ) -> None:
        self._transport, self._manifest, self._member, self._lane = transport, manifest, member, member.lane
        self._census, self._is_ready, self._events, self._refused = census, is_ready, events, refused
        self._silence = manifest.round.silence
        self._failed = Backoff(transport.now, self._silence, 4 * self._silence)
        self._hostile = Backoff(transport.now, HOSTILE_PAUSE * self._silence, 16 * HOSTILE_PAUSE * self._silence)
        self._errors: dict[PeerId, str] = {}
        """Why the current candidates could not be dialled."""
        self._asking: Side | None = None
        """The side for which a request is unanswered. No other link is accepted there meanwhile."""
        self._box = box = box or Box([transport.peer_id], 0)
        beside = partial(neighbour_in_box, box.index, len(box.peers), self._lane.stage, self._lane.count)
        self._own = {side: box.peers[index] for side in Side if (index := beside(side)) is not None}
        """The neighbours in the box."""
        self._insists_until: float | None = None
        """Until when only the box's own later neighbour will do. It is None until that one is missed."""
        self._rests_until = float("-inf")
        self._is_running = False
        self._wake = Wakeup()

    async def run(self) -> None:
        """Keep the member linked until cancelled."""
        await self._transport.serve(PROTOCOL, self._answer)
        self._is_running = True
        try:
            async with asyncio.TaskGroup() as group:
                await self._seek(group)
        finally:
            self._is_running = False
            for link in list(self._lane.links.values()):
                link.end(StreamClosed("this peer has left"))

    def look_again(self) -> None:
        """Try the candidates now, because they have changed."""
        self._wake.set()

    def problem(self) -> str:
        """Return why none of the next stage's nodes can be dialled, or an empty string."""
        stage = self._lane.stage + 1
        if self._lane.needs(Side.LATER) and self._insists(Side.LATER):
            return f"this node waits for stage {stage} of its own box"
        nodes = self._nodes(Side.LATER) if self._lane.needs(Side.LATER) else []
        if not nodes or any(record.peer not in self._errors for record in nodes):
            return ""
        return (
            f"this node cannot connect to any node of stage {stage} ({self._errors[PeerId(nodes[0].peer)]}), and none "
            "of them has connected to it; unless they have stopped, open the port of one of the two sides in its "
            "firewall or router"
        )

    def _wanted(self) -> Side | None:
        if not (self._is_running and self._is_ready()):
            return None
        if self._lane.needs(Side.EARLIER):
            return Side.EARLIER if self._transport.now() >= self._rests_until else None
        return Side.LATER if self._lane.needs(Side.LATER) else None

    def _insists(self, side: Side) -> bool:
        """Return whether only the neighbour in the box is acceptable on a side that lacks a link."""
        if side is Side.EARLIER or side not in self._own:
            return False
        if self._insists_until is None:
            self._insists_until = self._transport.now() + BOX_PATIENCE
        return self._transport.now() < self._insists_until

    def _accepts(self, side: Side, peer: PeerId) -> bool:
        """Return whether to link to a peer that asks for it."""
        if peer != self._own.get(side):
            return side is self._wanted() and not self._insists(side)
        return side is self._wanted() or (side in self._lane.links and self._lane.links[side].peer != peer)

    def _is_stuck(self) -> bool:
        """Return whether a lane from another machine enters at this node, and ends on this machine too early."""
        lane, earlier = self._lane, self._lane.links.get(Side.EARLIER)
        if earlier is None or earlier.peer in self._box.peers or lane.is_complete or not self._is_ready():
            return False
        return lane.members[-1].peer in self._box.peers

    async def _seek(self, group: asyncio.TaskGroup) -> None:
        side, since, attempts = None, math.inf, 0
        while True:
            self._wake.clear()
            if (wanted := self._wanted()) is not side:
                side, attempts = wanted, 0
            since = min(since, self._transport.now()) if self._is_stuck() else math.inf
            if self._transport.now() > since + LAPSE * self._silence:
                since, earlier = self._transport.now(), self._lane.links[Side.EARLIER]
                if len(self._census().nodes(self._lane.stage)) > 1:
                    self._rests_until = since + REST * self._silence
                    earlier.end(StreamClosed("no later stage was found"))
            elif side is not None and (stream := await self._dial(side)) is not None:
                group.create_task(self._keep(side, self._attach(side, stream)))
                continue
            attempts = 0 if side is None else attempts + 1
            # The random part keeps two peers from declining each other again and again.
            pause = retry_delay(self._silence / 10, self._silence, attempts) if side else self._silence / 5
            await self._wake.wait(pause * self._transport.random.uniform(0.5, 1.0))

    def _nodes(self, side: Side) -> list[Record]:
        nodes = self._census().nodes(self._lane.stage + side)
        return [record for record in nodes if record.state in COMPUTING and can_connect(record)]

    def _candidates(self, side: Side) -> list[PeerId]:
        """Return the neighbour in the box and a few other nodes, preferring those that seem free."""
        nodes = [] if self._insists(side) else self._nodes(side)
        places = Placement(self._census())
        self._errors = {PeerId(r.peer): self._errors[PeerId(r.peer)] for r in nodes if r.peer in self._errors}
        nodes = [r for r in nodes if PeerId(r.peer) not in self._failed and PeerId(r.peer) not in self._hostile]
        nodes = [record for record in nodes if record.peer != self._own.get(side)]
        self._transport.random.shuffle(nodes)
        stage = self._lane.stage + side
        nodes.sort(key=lambda r: (r.step_time > 0, places.has_own_neighbour(r, stage, Side(-side)), not r.reachable))
        # Records lag behind, so one place goes to a node that claims to be in a lane.
        chosen = [PeerId(r.peer) for r in (nodes if len(nodes) <= DIALLED else [*nodes[: DIALLED - 1], nodes[-1]])]
        if side not in self._own:
            return chosen
        if addresses := self._box.addresses.get(self._box.index + side):
            self._transport.learn(self._own[side], addresses)  # Its record may name only the router or a relay.
        return [self._own[side], *chosen]

    async def _dial(self, side: Side) -> Stream | None:
        """Ask the candidates, and return the stream to the first that accepts."""
        opened: asyncio.Queue[Stream | None] = asyncio.Queue()
        dials = [asyncio.ensure_future(self._open(peer, opened)) for peer in self._candidates(side)]
        try:
            for _ in dials:
                if (stream := await opened.get()) is not None and await self._ask(side, stream):
                    return stream
                if self._wanted() is not side:
                    break
            return None
        finally:
            for dial in dials:
                dial.cancel()
            while not opened.empty():
                if (unused := opened.get_nowait()) is not None:
                    await unused.close()

    async def _open(self, peer: PeerId, opened: asyncio.Queue[Stream | None]) -> None:
        stream = None
        try:
            stream = await self._transport.open(peer, PROTOCOL, timeout=self._silence)
            self._errors.pop(peer, None)
        except NetworkDown:
            pass
        except TransportError as error:
            self._errors[peer] = str(error)
            self._failed.add(peer)
        opened.put_nowait(stream)

    async def _ask(self, side: Side, stream: Stream) -> bool:
        """Request a link. The stream is closed unless the request is accepted."""
        is_accepted = False
        try:
            if self._wanted() is side:
                self._asking = side
                async with asyncio.timeout(self._silence):
                    await stream.send(encode(self._hello()))
                    answer = decode(await stream.receive(GREETING_LIMIT), Greeting, stream.peer)  # type: ignore[arg-type,var-annotated]
                is_accepted = isinstance(answer, Hello) and self._side_of(answer) is side is self._wanted()
        except TransportError, TimeoutError:
            self._failed.add(stream.peer)
        finally:
            self._asking = None
            if not is_accepted:
                await stream.close()
        return is_accepted

    async def _answer(self, stream: Stream) -> None:
        if not self._manifest.admits(stream.peer, self._transport.passes) or stream.peer in self._hostile:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * self._silence):
                hello = decode(await stream.receive(GREETING_LIMIT), Hello, stream.peer)
                side = self._side_of(hello)
                if side is None or not self._accepts(side, stream.peer) or side is self._asking:
                    await stream.send(encode(Decline()))
                    return
                self._asking = side
                try:
                    await stream.send(encode(self._hello()))
                finally:
                    self._asking = None
            if self._accepts(side, stream.peer):
                await self._keep(side, self._attach(side, stream))

    def _hello(self) -> Hello:
        return Hello(self._lane.stage, self._lane.own.outer_step)

    def _side_of(self, hello: Hello) -> Side | None:
        """Return on which side the sender belongs, or None if it cannot be a neighbour."""
        if abs(hello.stage - self._lane.stage) != 1:
            return None
        if is_apart(self._manifest, hello.outer_step, self._lane.own.outer_step):
            return None
        return Side(hello.stage - self._lane.stage)

    def _attach(self, side: Side, stream: Stream) -> LaneStream:
        stages = self._manifest.whole.stages
        limit = frame_limit(stages.activations, self._member.compute.shape)
        link = LaneStream(stream, silence=self._silence, limit=limit, backlog=8 * stages.in_flight + 32)
        self._failed.discard(stream.peer)
        if (displaced := self._lane.links.get(side)) is not None:
            displaced.end(StreamClosed("a node of the same box has taken its place"))
            self._lane.detach(side, displaced)
        if side is Side.LATER and stream.peer == self._own.get(side):
            self._insists_until = None
        self._lane.attach(side, link)
        self._wake.set()
        return link

    async def _keep(self, side: Side, link: LaneStream) -> None:
        """Run a link until it ends."""
        try:
            error = await link.run(partial(self._member.receive, side, link))
            if isinstance(error, PeerMisbehaved):
                self._refused(link.peer, f"in a lane: {error}")
                self._hostile.add(link.peer)
            if self._lane.is_complete and self._is_running:
                self._events("lane_broken", peer=link.peer, reason=str(error))
        finally:
            self._lane.detach(side, link)
            self._wake.set()
