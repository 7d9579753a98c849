"""Routes control messages and reduce streams to their rounds. Both can arrive before the signed roster does."""

import asyncio
from collections import deque

from atoll.protocol.averaging.all_reduce import HELLO_LIMIT, Hello
from atoll.protocol.averaging.round import Round
from atoll.protocol.base import waits
from atoll.protocol.base.errors import Fault, PeerMisbehaved, PeerSlow
from atoll.protocol.engine.commits.commit_inbox import CommitInbox
from atoll.protocol.engine.commits.recent_commits import RecentCommits
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.trigger.call_state import CallState
from atoll.protocol.rules.commits import check_roster
from atoll.protocol.wire.control_messages import Aborted, Ballot, Doubt, Ping, Reassign, Receipt, SignedRoster
from atoll.protocol.wire.messages import decode, hash_of, roster_signing_bytes
from atoll.protocol.wire.transport import PeerId, Stream

from .helping import Helping

RoundMessage = Ping | Receipt | Reassign | Doubt | Ballot | Aborted

EARLY_LIMIT = 256
"""The most messages that are buffered for rosters that this peer does not know yet."""
EARLY_EACH = 8
"""The most such messages from one peer."""


class RoundRouting:
    """The part of :class:`.round_runner.RoundRunner` that finds the round for a message or a stream."""

    helping: Helping

    def __init__(
        self, context: Context, call_state: CallState, inbox: CommitInbox, recent_commits: RecentCommits
    ) -> None:
        self._context = context
        self._call_state = call_state
        self._inbox = inbox
        self._recent_commits = recent_commits
        self._transport = context.transport
        self._me = context.me
        self._signer = context.signer
        self._manifest = context.manifest
        self._layout = context.layout
        self._island = context.island
        self._flights = context.flights
        self._silence = context.silence
        self._refuse = context.refuse
        self._round_began = asyncio.Event()
        """Set and replaced whenever a round starts. Streams that arrive before their round wait for it."""
        self._pinged: dict[PeerId, bytes] = {}
        """The unknown roster for which each peer has last sent a ping, until that is answered."""
        self._early: deque[tuple[float, PeerId, RoundMessage]] = deque(maxlen=EARLY_LIMIT)
        """Buffered messages for unknown rosters, each with its arrival time and sender."""

    def receive(self, peer: PeerId, message: RoundMessage) -> None:
        """Route a message to its round, which may be running, finished or not yet signed here."""
        current = self._round_of(message.roster)
        if current is not None:
            current.receive(peer, message)
            return
        if message.roster in self._recent_commits:
            if isinstance(message, Ping):
                self._recent_commits.tell(peer, message.roster)
            return
        if isinstance(message, Ballot) and self._flights.in_doubt_of(message.roster) is not None:
            self._inbox.merge(message)
            return
        if isinstance(message, Ping) and self._answers_pings():
            self._pinged[peer] = message.roster
            if not self._awaits_roster():  # Otherwise the ping may have overtaken that roster.
                self._leave_earlier_rosters()
        self._keep_early(self._transport.now(), peer, message)

    def _answers_pings(self) -> bool:
        """Return whether this peer trains, or helps and has made no offer. A helper is not told of a failed call."""
        if self.helping.is_offered:
            return not self.helping.has_answered
        return self._island is not None

    def _awaits_roster(self) -> bool:
        call = self._call_state.awaited
        if call is None:
            return False
        running = {
            (roster.coordinator, roster.nonce, roster.round) for roster in (each.round.roster for each in self._flights)
        }
        return (self._call_state.coordinator, call.call, call.round) not in running

    def _leave_earlier_rosters(self) -> None:
        """Answer the pings for rosters that this peer has left, has never joined, or joined before a restart.

        Its first notice may have been lost. It is not silent, so the members of those rosters would wait for it.
        """
        for peer, roster_id in self._pinged.items():
            if self._round_of(roster_id) is None:
                self._context.messenger.post(peer, Aborted(roster_id, "this peer is not in the round"))
        self._pinged.clear()

    def _round_of(self, roster_id: bytes) -> Round | None:
        flight = self._flights.of(roster_id)
        return flight.round if flight is not None else self._flights.helped.get(roster_id)

    def offer_roster(self, peer: PeerId, signed: SignedRoster) -> None:
        """Take a signed roster as a member or as a helper. Raises :class:`PeerMisbehaved` if it is invalid."""
        if self.helping.is_offered:
            self.helping.offer_roster(signed)
        else:
            self._call_state.offer_roster(peer, signed)

    def _keep_early(self, arrived_at: float, peer: PeerId, message: RoundMessage) -> None:
        """Buffer a message until its signed roster arrives, for a limited time."""
        now = self._transport.now()
        max_age = waits.ROSTER(self._silence)
        while self._early and now - self._early[0][0] > max_age:
            self._early.popleft()
        if now - arrived_at > max_age or not self._is_worth_keeping(peer, message):
            return
        if sum(sender == peer for _, sender, _ in self._early) < EARLY_EACH:
            self._early.append((arrived_at, peer, message))

    def _is_worth_keeping(self, peer: PeerId, message: RoundMessage) -> bool:
        """Return whether a message could matter to a round of ours, and is no larger than a valid one."""
        if isinstance(message, Ballot):
            members = {member.peer for member in message.body.roster.members}
            return peer in members and self._me in members and len(message.body.chunks) <= self._layout.count
        if isinstance(message, Reassign):
            return len(message.parts) <= self._layout.count
        return not isinstance(message, Ping | Receipt)

    def _announce(self, current: Round) -> None:
        """Pass a round that has just started the messages and streams that have waited for it."""
        self._round_began.set()
        self._round_began = asyncio.Event()
        self._leave_earlier_rosters()
        self._deliver_early(current)

    def _deliver_early(self, current: Round) -> None:
        """Give a new round the messages that have arrived before its roster."""
        early = list(self._early)
        self._early.clear()
        for arrived_at, peer, message in early:
            if message.roster != current.roster_id:
                self._keep_early(arrived_at, peer, message)
                continue
            try:
                current.receive(peer, message)
            except PeerMisbehaved as error:
                self._refuse(peer, str(error))

    async def serve(self, stream: Stream) -> None:
        """Serve an incoming reduce stream. Its first frame carries the roster, so it need not wait for that."""
        peer = stream.peer
        # The pass of a box's node may come only with the roster, which :meth:`_check_hello` validates.
        if not (self._manifest.has_boxes or self._manifest.admits(peer)):
            self._refuse(peer, "the manifest does not admit this peer")
            return
        allowed = waits.EXCHANGE(self._silence)
        try:
            try:
                async with asyncio.timeout(allowed):
                    hello = decode(await stream.receive(HELLO_LIMIT), Hello, peer)
            except TimeoutError:
                self._refuse(peer, f"a reduce stream without a hello in {allowed:.1f} s", Fault.SLOW)
                return
            roster_id = hash_of(hello.roster)
            self._check_hello(peer, hello, roster_id)
            if self._round_of(roster_id) is None:
                self.offer_roster(peer, SignedRoster(hello.roster, hello.signature))
            try:
                async with asyncio.timeout(self._silence):
                    while (current := self._round_of(roster_id)) is None:
                        await self._round_began.wait()
            except TimeoutError:
                return  # The round has already ended here, or never started.
            await current.serve(stream, hello)
        except (PeerMisbehaved, PeerSlow) as error:
            self._refuse(peer, str(error), error.fault)

    def _check_hello(self, peer: PeerId, hello: Hello, roster_id: bytes) -> None:
        """Raise :class:`PeerMisbehaved` unless both peers are in the roster and its coordinator signed it."""
        roster = hello.roster
        # Only members contribute, whereas this peer may also reduce as a helper.
        is_from_member = any(member.peer == peer for member in roster.members)
        if not is_from_member or self._me not in roster.peers:
            raise PeerMisbehaved("a reduce stream for a roster that does not list both peers")
        if self._round_of(roster_id) is not None:
            return
        if not self._signer.verify(PeerId(roster.coordinator), roster_signing_bytes(roster_id), hello.signature):
            raise PeerMisbehaved("a reduce stream for a roster that its coordinator did not sign")
        check_roster(roster, self._manifest, self._layout)

    def forget(self, peer: PeerId) -> None:
        self._pinged.pop(peer, None)
