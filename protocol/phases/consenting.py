"""Gives and collects the members' consent to a server's tuning. docs/spec/tuning.md specifies ``consent/1``.

A peer takes up a proposal only if it starts from one of its own newest states. It then answers with its signature, and
collects those of the others: the server at once, and a member only if the transition has not arrived soon afterwards.
A stolen server can therefore not keep the signatures until the base has become old, which would be a rewind.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Annotated, Any

import msgspec

from atoll.protocol.base.aio import Tasks
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import ManifestError, PeerMisbehaved, TransportError
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.commits import votes_needed
from atoll.protocol.rules.permission.consent import consent_bytes, is_consent
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.delegation import SLACK
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Body, Commit, Vote, encode
from atoll.protocol.wire.requests import anybody, ask, serve_requests
from atoll.protocol.wire.transition import MAX_MESSAGE, MAX_SIGNED, Base, Message, Tuned, open_signed, with_consent
from atoll.protocol.wire.transport import PeerId, Transport

from .gossip import PhaseGossip
from .offers import OfferServer

PROTOCOL = "consent/1"
TIMEOUT = 30.0
"""Seconds for one request, which may wait for the base commit, and for the digest of a large model."""
STALE_ROUNDS = 2
"""The most rounds that a member may have committed after the base. They are lost, like the round in flight."""
POLL_EVERY = 0.2


class Answer(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A peer's consent, or else why it gives none."""

    signature: Annotated[bytes, msgspec.Meta(max_length=64)] = b""
    refusal: Message = ""


class _Refused(Exception):
    """This peer does not take up a proposal. The message says why."""


async def ask_consent(transport: Transport, peer: PeerId, proposal: bytes) -> Answer:
    """Give a peer a server's signed transition that lacks consent. Raises :class:`TransportError`."""
    return await ask(transport, peer, PROTOCOL, proposal, Answer, limit=128 + 4 * MAX_MESSAGE, timeout=TIMEOUT)


class Consenter:
    """Answers the proposals of a server, and publishes those to which enough members consent.

    Args:
        gossip: The open gossip of the run.
        signer: This peer's identity.
        offers: Knows the states that this peer holds.
        peers: Returns the peers that this process runs.
    """

    def __init__(
        self, gossip: PhaseGossip, signer: Signer, offers: OfferServer, peers: Callable[[], Iterable[Peer]]
    ) -> None:
        self._gossip = gossip
        self._log = gossip.log
        self._transport = gossip.transport
        self._signer = signer
        self._offers = offers
        self._peers = peers
        self._open: bytes | None = None
        """The id of the proposal for which this peer collects. With two at once, one could be kept for later."""
        self._judging = asyncio.Lock()
        self._tasks = Tasks()

    async def start(self) -> None:
        # The server's command asks under an identity that no access list names. Its signature is in the request.
        await serve_requests(
            self._transport, PROTOCOL, bytes, self._reply, admits=anybody, limit=MAX_SIGNED, timeout=TIMEOUT
        )

    async def close(self) -> None:
        await self._tasks.end()

    async def _reply(self, sender: PeerId, proposal: bytes) -> bytes:
        first = self._log.first
        try:
            key, content, _ = open_signed(proposal, self._signer, first.run_id, first.owner, sender)
            if not isinstance(content, Tuned) or content.server != self._log.newest.manifest.tuning.server:
                raise _Refused("its signer has no permission to tune the run")
            async with self._judging:
                if key != self._open:
                    await self._take_up(key, content, proposal)
        except (_Refused, ManifestError, PeerMisbehaved) as error:
            return encode(Answer(refusal=str(error)[:MAX_MESSAGE]))
        return encode(Answer(self._signer.sign(consent_bytes(key))))

    async def _take_up(self, key: bytes, tuned: Tuned, proposal: bytes) -> None:
        """Start collecting for a proposal. Raises :class:`_Refused` or :class:`ManifestError` instead."""
        phase = self._log.newest
        transition = tuned.transition
        if self._open is not None:
            raise _Refused("an earlier change is still open")
        phase.followed_by(transition, key, tuned.server)
        if abs(transition.time - self._transport.wall()) > SLACK:
            raise _Refused("it is not dated now; check the server's clock")
        peer = next((peer for peer in self._peers() if peer.manifest.run_id == phase.id), None)
        if peer is None:
            raise _Refused("this peer does not follow the run now")
        body = await self._body_of(transition.bases[0], peer)
        if self._log.newest is not phase:
            raise _Refused("the run has entered another phase")
        self._open = key
        self._tasks.spawn(self._collect(key, proposal, phase, peer, body), name="consent")

    async def _body_of(self, base: Base, peer: Peer) -> Body:
        """Return the commit of a base that is one of this peer's newest states, or raise :class:`_Refused`."""
        ends = self._transport.now() + min(peer.manifest.round.silence, TIMEOUT / 2)
        while peer.head.height < base.head.height and self._transport.now() < ends:  # noqa: ASYNC110
            await asyncio.sleep(POLL_EVERY)
        if base not in await self._offers.offers(base.chain):
            raise _Refused(f"this peer does not have that state of outer step {base.head.outer_step}")
        if _is_stale(base.head.height, peer) or peer.finished:
            raise _Refused(f"it starts at outer step {base.head.outer_step}, and the run is at {peer.head.outer_step}")
        with contextlib.suppress(*REFUSED):
            if (commit := await self._transport.offload(peer.store.commit, base.head.id)) is not None:
                return commit.body
        raise _Refused(f"this peer cannot read the commit of outer step {base.head.outer_step}")

    async def _collect(self, key: bytes, proposal: bytes, phase: Phase, peer: Peer, body: Body) -> None:
        """Ask the members until the transition is complete, the phase has ended, or the base is old."""
        silence = phase.manifest.round.silence
        needed = votes_needed(body.roster, phase.manifest)
        votes: dict[int, Vote] = {}
        is_complete = asyncio.Event()

        async def ask_member(number: int) -> None:
            member = PeerId(body.roster.members[number].peer)
            with contextlib.suppress(TransportError):
                if member == self._transport.peer_id:
                    signature = self._signer.sign(consent_bytes(key))
                else:
                    signature = (await ask_consent(self._transport, member, proposal)).signature
                if is_consent(Vote(number, signature), body, key, self._signer):
                    votes[number] = Vote(number, signature)
            if len(votes) >= needed:
                is_complete.set()

        async def ask_members() -> None:
            await asyncio.gather(*(ask_member(n) for n in range(len(body.roster.members)) if n not in votes))

        try:
            if self._transport.peer_id != phase.manifest.tuning.server:
                await asyncio.sleep(self._transport.random.uniform(silence, 2 * silence))
            # A member that cannot reach the others goes on asking. Once commits show that it can, it asks once more.
            is_last = False
            while self._log.newest is phase and not is_last:
                is_last = _is_stale(body.height, peer) or peer not in self._peers()
                await _until_either(ask_members, is_complete)
                if is_complete.is_set() and self._log.newest is phase:
                    consent = Commit(body, [votes[number] for number in sorted(votes)])
                    with contextlib.suppress(PeerMisbehaved):  # Only a body of nearly a megabyte makes it invalid.
                        await self._gossip.publish(with_consent(proposal, consent))
                    return
                await asyncio.sleep(silence)
        finally:
            self._open = None


def _is_stale(height: int, peer: Peer) -> bool:
    return peer.head.height - height > STALE_ROUNDS * peer.manifest.round.fragments


async def _until_either(work: Callable[[], Awaitable[None]], event: asyncio.Event) -> None:
    """Do ``work``, and cancel it when the event is set. Members that have gone must not delay a change."""
    tasks: list[asyncio.Future[Any]] = [asyncio.ensure_future(work()), asyncio.ensure_future(event.wait())]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
