"""Spreads the organiser's newest anchor between peers, and uses it to judge the heads that they claim.

An anchor travels in peer records, in the response to ``heads?`` (:mod:`.server`) and over ``anchor/1``, where any peer
may push one and receive the newest. It is signed, so the sender does not matter. A peer that learns a newer anchor
forwards it to a few others at once. An anchor of the owner's delegate travels over ``delegated-anchor/1`` only.

A claim that a head descends from the anchor is verified like any other claim (:mod:`.planner`). An anchor never blocks
a peer: if no peer claims to descend from it, there is no other chain to switch to.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import ClassVar

import msgspec

from atoll.protocol.base.aio import Wakeup
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.membership.backoff import Backoff
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import phase_of
from atoll.protocol.storage.anchor_proofs import keep_quietly
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.anchor import Anchor, SignedAnchor, could_hold, newer, open_anchor, peek
from atoll.protocol.wire.delegation import MAX_DELEGATED, Delegated, SignedDelegated, open_delegated, peek_delegated
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Head, better, encode
from atoll.protocol.wire.requests import answer_over, ask
from atoll.protocol.wire.transport import PeerId, Stream, Transport

PROTOCOL = "anchor/1"
DELEGATED_PROTOCOL = "delegated-anchor/1"
FRAME_LIMIT = 512
"""Maximum frame size in bytes, in either direction."""
SPREAD = 8
"""Number of peers to which a new anchor is forwarded."""
PATIENCE = 10.0
"""Timeout in seconds for one exchange."""


class Bring(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="anchor"):
    """Carries an anchor, or is empty to ask for one. The response has the same form and holds the newest anchor.

    A peer that has taken the anchor but failed to store it responds with none.
    """

    protocol: ClassVar[str] = PROTOCOL
    limit: ClassVar[int] = FRAME_LIMIT
    signed: SignedAnchor


class BringDelegated(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="delegated"):
    """Like :class:`Bring`, for delegated anchors."""

    protocol: ClassVar[str] = DELEGATED_PROTOCOL
    limit: ClassVar[int] = MAX_DELEGATED + 32
    signed: SignedDelegated


Kind = type[Bring] | type[BringDelegated]


class Anchors:
    """Holds the newest anchor that this process knows, and exchanges it with other peers.

    Args:
        transport: The network.
        signer: Verifies the anchors' signatures.
        manifest: The run's manifest, which names the owner.
        adopted: Called with :attr:`newest` and :attr:`signed` after each change, so that the caller can save the
            anchors and re-evaluate heads.
        refused: Called with a peer that sent an invalid anchor, and the reason.
    """

    def __init__(
        self,
        transport: Transport,
        signer: Signer,
        manifest: Manifest,
        *,
        adopted: Callable[[Anchor, bytes], None],
        refused: Callable[[PeerId, str], None],
    ) -> None:
        self._transport = transport
        self._signer = signer
        self._manifest = manifest
        self._adopted = adopted
        self._refused = refused
        self.newest: Anchor | None = None
        """The anchor in force: the newer of the owner's and the delegated one."""
        self.signed = b""
        """The owner's newest anchor in wire format."""
        self.delegated = b""
        """The newest delegated anchor in wire format."""
        self._owners: Anchor | None = None
        self._delegates: Delegated | None = None
        self._began = transport.now()

    @property
    def is_delegated(self) -> bool:
        """Whether the anchor in force was signed by a delegate."""
        return self.newest is not self._owners

    def _choose(self) -> Anchor:
        other = self._delegates.anchor if self._delegates is not None else None
        self.newest = other if other is not None and newer(other, self._owners) else self._owners
        assert self.newest is not None
        return self.newest

    def restore(self, signed: bytes) -> bool:
        """Restore a saved anchor. Returns False if it was not signed by this run's owner for this run."""
        try:
            self._owners, self.signed = self._open(signed, None), signed
        except PeerMisbehaved:
            return False
        self._choose()
        return True

    def restore_delegated(self, signed: bytes) -> bool:
        """Like :meth:`restore`, for a delegated anchor. It stays in force after its delegation has expired."""
        try:
            self._delegates, self.delegated = self._open_delegated(signed, None), signed
        except PeerMisbehaved:
            return False
        self._choose()
        return True

    def _open_delegated(self, signed: bytes, sender: str | None) -> Delegated:
        manifest = self._manifest
        return open_delegated(signed, self._signer, manifest.run_id, manifest.owner, sender, manifest.first.run_id)

    def _open(self, signed: bytes, sender: str | None) -> Anchor:
        return open_anchor(signed, self._signer, self._manifest.run_id, self._manifest.owner, sender)

    def learn(self, signed: bytes, sender: PeerId) -> bool:
        """Adopt a received anchor if it is valid and newer, and return whether it was adopted. Empty bytes are not."""
        if not signed or signed == self.signed:
            return False
        try:
            # Compare first, so that an old anchor costs no signature check.
            if not newer(peek(signed, sender), self._owners):
                return False
            anchor = self._open(signed, sender)
        except PeerMisbehaved as error:
            self._refused(sender, str(error))
            return False
        self._owners, self.signed = anchor, signed
        self._adopted(self._choose(), signed)
        return True

    def learn_delegated(self, signed: bytes, sender: PeerId) -> bool:
        """Like :meth:`learn`, for a delegated anchor. It is ignored if it is late or has been replaced."""
        if not signed or signed == self.delegated:
            return False
        try:
            claimed = peek_delegated(signed, sender)
            if not claimed.replaces(self._delegates) or not self._is_in_time(claimed, sender):
                return False
            self._delegates, self.delegated = self._open_delegated(signed, sender), signed
        except PeerMisbehaved as error:
            self._refused(sender, str(error))
            return False
        self._adopted(self._choose(), self.signed)
        return True

    def _is_in_time(self, claimed: Delegated, sender: PeerId) -> bool:
        """Return whether a delegated anchor may be adopted now.

        Nothing shows whether an anchor was signed before its delegation expired. A peer that started afterwards
        therefore takes one, and only from a bootstrap peer, on which its view of the run depends anyway.
        """
        transport, expires = self._transport, claimed.delegation.expires
        if (now := transport.wall()) <= expires:
            return claimed.is_current(now)
        is_newcomer = self._delegates is None and now - (transport.now() - self._began) > expires
        if not (is_newcomer and transport.admission.is_bootstrap(sender)):
            return False
        transition = phase_of(self._manifest).transition
        return transition is None or transition.time <= expires

    def _take(self, kind: Kind, signed: bytes, sender: PeerId) -> None:
        (self.learn if kind is Bring else self.learn_delegated)(signed, sender)

    def _held(self, kind: Kind) -> bytes:
        return self.signed if kind is Bring else self.delegated

    async def start(self, store: Callable[[], Awaitable[bool]]) -> None:
        """Start serving anchor exchanges. ``store`` saves the anchors if needed, and returns whether they are saved."""
        await self._transport.serve(PROTOCOL, partial(self._serve, kind=Bring, store=store))
        await self._transport.serve(DELEGATED_PROTOCOL, partial(self._serve, kind=BringDelegated, store=store))

    async def _serve(self, stream: Stream, kind: Kind, store: Callable[[], Awaitable[bool]]) -> None:
        async def reply(peer: PeerId, request: Bring | BringDelegated) -> bytes:
            self._take(kind, request.signed, peer)
            is_confirming = request.signed and request.signed == self._held(kind)
            if is_confirming and not await store():
                return encode(kind(b""))  # The sender must not count on an anchor that a restart would lose.
            return encode(kind(self._held(kind)))

        try:
            await answer_over(stream, kind, reply, limit=kind.limit, timeout=PATIENCE)
        except PeerMisbehaved as error:
            self._refused(stream.peer, str(error))

    async def spread(self, peers: Sequence[PeerId]) -> int:
        """Send the newest anchor to a random sample of ``peers``, and return how many of them have it afterwards."""
        chosen = list(peers)
        if len(chosen) > SPREAD:
            chosen = self._transport.random.sample(chosen, SPREAD)
        answers = await asyncio.gather(*(self._bring(peer) for peer in chosen))
        return sum(answers)

    async def _bring(self, peer: PeerId) -> bool:
        # A peer may know only the owner's anchors, so the owner's is sent even if a delegated one is in force.
        done = await self.bring(peer, Bring) if self.signed or not self.delegated else False
        return await self.bring(peer, BringDelegated) if self.delegated else done

    async def bring(self, peer: PeerId, kind: Kind) -> bool:
        """Exchange one kind of anchor with a peer, and return whether both hold the same one afterwards."""
        try:
            answer = await exchange(self._transport, peer, self._held(kind), kind=kind)
        except TransportError:
            return False  # the anchor also spreads through records and other peers
        self._take(kind, answer, peer)
        return answer == self._held(kind)


async def newest_anchor(
    transport: Transport, signer: Signer, manifest: Manifest, peers: Sequence[PeerId], known: Anchor | None = None
) -> Anchor | None:
    """Ask peers for their anchors of both kinds, and return the newest valid one, or ``known`` if that is newer."""
    anchors = Anchors(transport, signer, manifest, adopted=lambda *_: None, refused=lambda *_: None)

    async def learn_from(peer: PeerId) -> None:
        with contextlib.suppress(TransportError):
            anchors.learn(await exchange(transport, peer, b""), peer)
            anchors.learn_delegated(await exchange(transport, peer, b"", kind=BringDelegated), peer)

    await asyncio.gather(*map(learn_from, peers))
    return anchors.newest if anchors.newest is not None and newer(anchors.newest, known) else known


async def exchange(
    transport: Transport, peer: PeerId, signed: bytes, *, timeout: float = PATIENCE, kind: Kind = Bring
) -> bytes:
    """Send an anchor to a peer, and return the newest one that it then knows, unverified. Empty means none.

    Raises:
        TransportError: The peer does not answer, or its answer is malformed.
    """
    request = encode(kind(signed))
    answer: Bring | BringDelegated = await ask(
        transport, peer, kind.protocol, request, kind, limit=kind.limit, timeout=timeout
    )
    return answer.signed


class AnchorTracker:
    """Stores and gossips the newest anchor, and filters claimed heads by it.

    Args:
        transport: The network.
        signer: Verifies the anchors' signatures.
        manifest: The run's manifest.
        store: The peer's store, in which the anchor is saved.
        events: The event log.
        others: Returns the peers to gossip to.
        changed: Called when the claimed heads need to be re-evaluated.
        found: Called with a head on our own disk that descends from a new anchor.
        publish: Called when our peer record needs to be republished.
        refused: Called with a peer that sent an invalid anchor, and the reason.
    """

    def __init__(
        self,
        transport: Transport,
        signer: Signer,
        manifest: Manifest,
        store: Store,
        *,
        events: Events,
        others: Callable[[], list[PeerId]],
        changed: Callable[[], None],
        found: Callable[[Head], None],
        publish: Callable[[], None],
        refused: Callable[[PeerId, str], None],
    ) -> None:
        self.anchors = Anchors(transport, signer, manifest, adopted=self._adopt, refused=refused)
        self._transport = transport
        self._store = store
        self._events = events
        self._others = others
        self._changed = changed
        self._found = found
        self._publish = publish
        self._news = Wakeup()
        self._saved = b"", b""
        """The owner's and the delegated anchor that are on the disk."""
        self._saving = asyncio.Lock()
        self._told: tuple[bytes, bool] | None = None
        self._claims: dict[PeerId, Anchor] = {}
        """For each peer, the anchor from which it claims that its head descends."""
        self._doubts = Backoff(transport.now, manifest.round.silence, 60 * manifest.round.silence)
        """Peers that could not prove their claim. They are ignored for one failure timeout, doubling up to 60."""

    # --- the anchor itself

    @property
    def newest(self) -> Anchor | None:
        return self.anchors.newest

    def restore(self) -> None:
        """Restore the anchor that is saved in the store."""
        signed, delegated = self._store.lineage.signed, self._store.lineage.delegated
        if (signed and not self.anchors.restore(signed)) or (
            delegated and not self.anchors.restore_delegated(delegated)
        ):
            self._store.lineage.forget()
            self._events(
                "warning", message="the anchor on disk was not signed by this run's owner; continuing without it"
            )
        else:
            self._saved = signed, delegated

    async def start(self) -> None:
        """Start serving anchor exchanges."""
        await self.anchors.start(self._try_to_save)

    async def _save(self) -> None:
        """Write the anchors unless they are on the disk. Raises one of :data:`REFUSED`."""
        async with self._saving:
            held = self.anchors.signed, self.anchors.delegated
            if held != self._saved:
                await self._transport.offload(self._store.lineage.save)
                self._saved = held

    async def _try_to_save(self) -> bool:
        try:
            await self._save()
        except REFUSED:
            return False  # keep() warns of it.
        return True

    def _adopt(self, anchor: Anchor, signed: bytes) -> None:
        self._store.lineage.adopt(anchor, signed, self.anchors.delegated)
        self._doubts.clear()
        self._news.set()
        self._changed()

    async def keep(self) -> None:
        """Save and forward each new anchor. Runs until cancelled."""
        while True:
            if not await self._news.wait(3600.0):
                continue
            self._news.clear()
            try:
                await self._save()
            except REFUSED as error:
                self._events("warning", message=f"the anchor was not saved: {error}")
            # A chain that we left for a heavier one may still be on disk, and may be the anchored one.
            best = await self._transport.offload(self._store.best)
            if self.holds(best.id):
                self._found(best)
            await self.anchors.spread(self._others())

    def say(self, own: Head) -> None:
        """Emit an event and republish our record if the anchor, or whether ``own`` descends from it, has changed."""
        anchor = self.newest
        if anchor is None:
            return
        now = self.anchors.signed + self.anchors.delegated, self.holds(own.id)
        if now != self._told:
            self._told = now
            self._publish()
            self._events(
                "anchor",
                number=anchor.number,
                commit=anchor.head.id.hex(),
                round=anchor.head.round,
                outer_step=anchor.head.outer_step,
                height=anchor.head.height,
                held=now[1],
            )

    # --- heads

    def holds(self, commit_id: bytes) -> bool:
        """Return whether a commit is known to descend from the newest anchor."""
        return self._store.lineage.holds(commit_id)

    async def take(self, bodies: Sequence[bytes]) -> None:
        """Store bodies that prove descent from the anchor (see ``Lineage.keep``)."""
        if bodies:
            await self._transport.offload(keep_quietly, self._store.lineage, bodies)

    def told(self, peer: PeerId, signed: bytes, anchored: bool) -> None:
        """Record a peer's anchor, and whether the peer claims that its head descends from it."""
        self.anchors.learn(signed, peer)
        self._claims.pop(peer, None)
        if anchored and signed:
            with contextlib.suppress(PeerMisbehaved):  # learn() reports invalid anchors
                self._claims[peer] = peek(signed)

    def forget(self, peer: PeerId) -> None:
        """Drop all state about a peer that has been gone for a long time."""
        self._claims.pop(peer, None)
        self._doubts.discard(peer)

    def claims(self, peer: PeerId) -> bool:
        """Return whether a peer claims that its head descends from the newest anchor, and is not in doubt.

        Records cannot name a delegated anchor, so every peer is taken to claim one until it fails to prove that.
        """
        if self.anchors.is_delegated:
            return peer not in self._doubts
        said = self._claims.get(peer)
        return said is not None and said == self.newest and peer not in self._doubts

    def doubt(self, peer: PeerId) -> None:
        """Ignore a peer's claim for a while, because the peer could not prove it."""
        self._doubts.add(peer)

    def worth(self, peer: PeerId, head: Head, own: Head) -> bool:
        """Return whether the head that a peer claims is worth verifying, given our own head."""
        anchor = self.anchors.newest
        if anchor is None:
            return better(head, own)
        if self.holds(own.id):
            return better(head, own) and could_hold(anchor, head)
        return better(head, own) or (self.claims(peer) and could_hold(anchor, head))

    def surpasses(self, head: Head, anchored: bytes, own: Head) -> bool:
        """Return whether to switch from our own head to a verified one.

        Args:
            head: The verified head.
            anchored: The id of the anchored commit from which ``head`` was shown to descend, or empty.
            own: Our own head.
        """
        anchor = self.newest
        theirs = anchor is not None and (anchored == anchor.head.id or self.holds(head.id))
        mine = self.holds(own.id)
        return theirs if theirs != mine else better(head, own)
