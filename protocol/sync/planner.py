"""Finds a sync plan: a verified chain of commits from a state that we can obtain to the best head on offer.

The planner asks several peers for their heads (:mod:`.head_poll`), and reads the log that leads to the best one
(:mod:`.log_reader`). It then picks the starting point that costs the fewest bytes: a state that this peer can restore
itself, or a checkpoint whose digest the next commit attests.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate

from atoll.protocol.base.errors import Fault, NetworkDown, PeerMisbehaved, PeerUnreachable, TransportError, fault_of
from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.commits import parent_of
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.checkpoints import digest_of
from atoll.protocol.wire.anchor import Anchor, could_hold
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import NO_DIGEST, Body, Head, better, encode
from atoll.protocol.wire.transport import PeerId, Transport

from .anchor_gossip import AnchorTracker
from .client import Declined, ask
from .head_poll import HeadPoll
from .log_reader import HASH_BYTES, LogReader, position_before
from .messages import Data, GetHashes, GetHeads, Heads
from .plan import Plan, Start, Step


class Differs(PeerMisbehaved):
    """A peer's checkpoint does not match the digest that a commit attests.

    Either of the two may be false, so the peer is not banned. Otherwise one false commit would cut a new peer off from
    all honest peers.
    """


class Planner:
    """Finds verified sync plans, and tracks which serving peers can be trusted.

    This is the base class of :class:`~.fetcher.Fetcher`, which documents the arguments.
    """

    def __init__(
        self,
        transport: Transport,
        manifest: Manifest,
        layout: ChunkLayout,
        signer: Signer,
        *,
        report: Callable[[PeerId, str, Fault], None],
        anchor_tracker: AnchorTracker | None,
        joins: Callable[[], bool],
    ) -> None:
        self._transport = transport
        self._manifest = manifest
        self._layout = layout
        self._signer = signer
        self._codec = get_codec(manifest.codec.format)
        self._report = report
        self._anchor_tracker = anchor_tracker
        self._joins = joins
        self._silence = manifest.round.silence
        self._patience = 2 * self._silence
        """Seconds to wait for a byte from a peer that has no substitute. Other peers get one failure timeout."""
        self._liars: dict[PeerId, None] = {}
        """Peers that violated the protocol. They are not asked again."""
        self.vain: dict[PeerId, None] = {}
        """Peers that, during the last plan, were too slow to prove their claimed head or sent a false proof."""
        self.mute: dict[PeerId, None] = {}
        """Peers that, during the last plan, did not answer the request for their head."""
        self.shown: dict[PeerId, Head] = {}
        """Each peer's head, if it has an outer step and its commits were verified while the caller had no state."""
        self.needs_start = False
        """Set when a better head could be reached only from the chain's start, which the caller lacks."""
        self._has_genuine_log = False
        self._reader = LogReader(transport, manifest, layout, signer)

    async def plan(
        self,
        donors: Sequence[PeerId],
        current: Head,
        starts: Mapping[bytes, Head],
        missing: Callable[[bytes], int] | None = None,
    ) -> Plan | None:
        """Find a verified sync plan that leads to the best head that the peers offer.

        Args:
            donors: The peers to ask.
            current: The caller's own head.
            starts: The heads that the caller can restore itself (:meth:`Store.restorable`), including the initial state
                under :data:`NO_DIGEST`.
            missing: Returns how many bytes of a commit's checkpoint the caller lacks (:meth:`Store.bytes_missing`). It
                is called in a worker thread. By default, whole checkpoints count as missing.

        Returns:
            The plan, or None if no peer offers a better head.

        Raises:
            TransportError: No peer answers, or a better head is offered but cannot be verified.
            NetworkDown: This machine cannot reach the network.
        """
        self.mute, self.vain = {}, {}
        asked = HeadPoll(
            self._trusted(donors), self._offer, lambda offer: better(offer.best, current) or offer.anchored
        )
        try:
            # Do not wait for silent peers. The run continues meanwhile, so a late plan would lead to a head that
            # everyone has already left.
            await asked.first(self._patience / 10)
            failed: TransportError | None = None
            if not asked.complete:
                try:
                    plan = await self._choose(asked, current, starts, missing)
                    if plan is not None and (
                        plan.anchored or self._anchor_tracker is None or self._anchor_tracker.newest is None
                    ):
                        return plan
                except TransportError as error:
                    failed = error  # a peer that has not answered yet may still succeed
            await asked.all()
            if failed is None or asked.offers():
                plan = await self._choose(asked, current, starts, missing)
                if plan is not None or failed is None:
                    return plan
            raise failed
        finally:
            await asked.close()

    async def _choose(
        self,
        asked: HeadPoll,
        current: Head,
        starts: Mapping[bytes, Head],
        missing: Callable[[bytes], int] | None,
    ) -> Plan | None:
        """Like :meth:`plan`, but use only the offers that have arrived so far."""
        offers = asked.offers()
        if not offers:
            if asked.down is not None:
                raise asked.down
            raise PeerUnreachable(f"none of {len(asked.donors)} peers reported its newest commit")
        anchor, claims = self._anchored(offers)
        is_ours_anchored = (
            anchor is not None and self._anchor_tracker is not None and self._anchor_tracker.holds(current.id)
        )
        unshown: Plan | None = None
        failed = False
        tried: set[PeerId] = set()
        for peer in sorted(offers, key=lambda peer: (peer not in claims, _rank(offers[peer].best))):
            head = offers[peer].best
            # Descent from the anchor outranks any weight, so heads are compared only if both or neither have it.
            is_offer_anchored = peer in claims
            is_better = better(head, current) if is_offer_anchored == is_ours_anchored else is_offer_anchored
            if not is_better:
                # The remaining offers are no better than our head, and unverified claims do not count.
                return unshown
            try:
                tried.add(peer)
                has_substitute = not asked.complete or any(
                    other not in tried and better(offer.best, current) and (other in claims) == (peer in claims)
                    for other, offer in offers.items()
                )
                plan = await self._way(
                    peer,
                    head,
                    offers,
                    starts,
                    missing,
                    anchor,
                    ask=peer in claims,
                    patience=self._silence if has_substitute else self._patience,
                )
                plan = replace(plan, offered={donor: offer.best for donor, offer in offers.items()})
                self.vain.pop(peer, None)
            except TransportError as error:
                failed = True
                self._drop(peer, error)
                if not isinstance(error, Declined) and fault_of(error) in (Fault.SLOW, Fault.HOSTILE):
                    self.vain[peer] = None
                if not asked.complete and fault_of(error) in (Fault.GONE, Fault.SLOW):
                    continue  # if no other peer has an offer, this one is retried with the full timeout
                if not isinstance(error, Declined):
                    asked.forget(peer)
                    del offers[peer]
                continue
            if plan.anchored or anchor is None:
                return plan
            # Keep this as a fallback: a chain can be right even if no peer still has its anchor proof.
            if not is_ours_anchored and better(head, current) and (unshown is None or better(head, unshown.head)):
                unshown = plan
            if peer not in claims:
                return unshown
        if unshown is None and failed:
            raise TransportError("peers offer a better chain, but it could not be verified")
        return unshown

    def _anchored(self, offers: Mapping[PeerId, Heads]) -> tuple[Anchor | None, set[PeerId]]:
        """Learn the anchors in the offers, and return the newest with the peers that claim to descend from it."""
        if self._anchor_tracker is None:
            return None, set()
        for peer, offer in offers.items():
            self._anchor_tracker.told(peer, offer.anchor, offer.anchored)
        anchor = self._anchor_tracker.newest
        if anchor is None:
            return None, set()
        return anchor, {
            peer
            for peer, offer in offers.items()
            if self._anchor_tracker.claims(peer) and could_hold(anchor, offer.best)
        }

    @property
    def is_progress_proven(self) -> bool:
        """Whether something that no stranger can forge shows that the run has taken an outer step."""
        anchor = self._anchor_tracker.newest if self._anchor_tracker is not None else None
        is_anchored = anchor is not None and anchor.head.outer_step > self._manifest.start.head.outer_step
        return is_anchored or self._has_genuine_log

    def _is_genuine(self, peer: PeerId, steps: Sequence[Step]) -> bool:
        """Return whether a verified log from ``peer`` has an outer step that a stranger cannot have made up."""
        # With tickets or an access list, only the commits of admitted members pass verification.
        if self._manifest.access.admit not in ("open", "earned") or self._transport.admission.is_bootstrap(peer):
            return True
        # A peer that has lost its disk but not its key recognises its own signature.
        for step in steps:
            has_outer_step = step.position.head.outer_step > self._manifest.start.head.outer_step
            members = step.commit.body.roster.members
            if has_outer_step and any(
                members[vote.member].peer == self._transport.peer_id for vote in step.commit.votes
            ):
                return True
        return False

    def inherit(self, earlier: Planner) -> None:
        """Take over the proven progress that another planner of this chain was shown."""
        if earlier.is_progress_proven:
            self.shown |= earlier.shown
            self._has_genuine_log = True

    def refuted(self, head: Head) -> None:
        """Remove a head from :attr:`shown`, because its chain has a false commit and no peer can have its state."""
        self.shown = {peer: other for peer, other in self.shown.items() if other != head}

    async def log(self, peer: PeerId, head: Head, first: int = 0) -> list[Step]:
        """Fetch and verify a peer's commits up to ``head``, from height ``first`` or as low as its log reaches.

        Raises:
            TransportError: The peer fails or sends an invalid log.
        """
        return await self._reader.commits(peer, head, first, self._patience)

    async def _offer(self, peer: PeerId) -> Heads | NetworkDown | None:
        try:
            # Use one overall timeout, so that a peer that answers "wait" forever cannot block the others.
            async with asyncio.timeout(self._patience):
                offer = await ask(self._transport, peer, GetHeads(), Heads, limit=1 << 16, patience=self._patience)
        except NetworkDown as error:
            return error
        except (TransportError, TimeoutError) as error:
            if fault_of(error) in (Fault.GONE, Fault.SLOW):
                self.mute[peer] = None
            self._drop(peer, error)
            return None
        return offer

    async def _way(
        self,
        peer: PeerId,
        head: Head,
        offers: Mapping[PeerId, Heads],
        starts: Mapping[bytes, Head],
        missing: Callable[[bytes], int] | None,
        anchor: Anchor | None,
        *,
        ask: bool,
        patience: float,
    ) -> Plan:
        """Build a verified sync plan for one peer's head.

        Args:
            peer: The peer whose log is used.
            head: The head that it claims.
            offers: The offers of all peers.
            starts: As in :meth:`plan`.
            missing: As in :meth:`plan`.
            anchor: The anchor from which the head may descend.
            ask: Whether to request an anchor proof if the log itself does not provide one.
            patience: Seconds to wait for a byte from the peer.
        """
        own = max((start.height for start in starts.values() if start.height < head.height), default=0)
        if head.id in starts:
            if head != starts[head.id]:
                raise PeerMisbehaved("a summary that does not match its commit", peer)
            below = await self._lineage(peer, [head], starts, anchor, ask, patience)
            return Plan(head, head, None, [], list(offers), *_shown(anchor, below, [], head))
        steps = await self._reader.commits(peer, head, own + 1, patience)
        if steps[0].position.head.height == own + 1 > 1 and steps[0].commit.body.parent not in starts:
            # The peer is on another fork, so fetch its log from as low as it reaches.
            steps = await self._reader.commits(peer, head, 0, patience)
        ids = [step.commit.body.parent for step in steps]
        # The first body describes its own parent. If we have that parent, the description must match.
        lowest = self._parent_of(steps[0].commit.body)
        if lowest != starts.get(lowest.id, lowest):
            raise PeerMisbehaved("a log whose first parent does not match our copy of that commit", peer)
        if self._joins() and head.outer_step > self._manifest.start.head.outer_step:
            self.shown[peer] = head
            self._has_genuine_log |= self._is_genuine(peer, steps)
        path = [*(step.position.head for step in reversed(steps)), lowest]
        below = await self._lineage(peer, path, starts, anchor, ask, patience)
        mine = next((at for at in reversed(range(len(ids))) if ids[at] in starts), None)
        held: dict[bytes, list[PeerId]] = {}
        for other, heads in offers.items():
            for checkpoint in heads.checkpoints:
                held.setdefault(checkpoint.id, []).append(other)
        donors = [other for other in offers if not better(head, offers[other].best)]
        donors += [other for other in offers if other not in donors]
        spent: dict[PeerId, float] = {}
        for at in await self._cheaper(steps, mine, held, missing):
            start = await self._start(steps[at].commit.body, held[ids[at]], spent)
            if start is not None:
                base = start.position.head
                shown = _shown(anchor, below, steps, base)
                return Plan(head, base, start, steps[at:], donors, *shown, path, leapt=steps[:at])
        if mine is None:
            self.needs_start |= ids[0] == NO_DIGEST
            raise Declined(f"nobody offers a state from which {peer}'s newest commit can be reached")
        base = self._parent_of(steps[mine].commit.body)
        return Plan(head, base, None, steps[mine:], donors, *_shown(anchor, below, steps, base), path)

    async def _cheaper(
        self,
        steps: Sequence[Step],
        mine: int | None,
        held: Mapping[bytes, object],
        missing: Callable[[bytes], int] | None,
    ) -> list[int]:
        """Return the indices of the steps at whose parent it pays to start from a checkpoint in ``held``.

        A checkpoint qualifies if it and the averages after it take fewer bytes than replaying from step ``mine``. The
        cheapest comes first, and the newest wins a tie.
        """
        sizes = [self.averages_size([step.commit.body]) for step in reversed(steps)]
        above = list(accumulate(sizes, initial=0))[:0:-1]
        ids = [step.commit.body.parent for step in steps]
        offered = [at for at in reversed(range(len(ids))) if ids[at] in held and ids[at] != NO_DIGEST]
        places = [at for at in offered if mine is None or above[at] < above[mine]]
        whole = 8 * self._layout.parameters
        if missing is None or not places:
            lacks = [whole] * len(places)
        else:
            lacks = await self._transport.offload(lambda: [missing(ids[at]) for at in places])
        cost = {at: lack + above[at] for at, lack in zip(places, lacks, strict=True)}
        return [at for at in sorted(cost, key=cost.__getitem__) if mine is None or cost[at] < above[mine]]

    async def _lineage(
        self,
        peer: PeerId,
        path: Sequence[Head],
        starts: Mapping[bytes, Head],
        anchor: Anchor | None,
        ask: bool,
        patience: float,
    ) -> list[bytes] | None:
        """Return the bodies between the anchor and a path of verified commits, newest first.

        They are fetched only if ``ask`` is set, and neither the path nor this peer's own commits prove the descent.

        Returns:
            The bodies, or None if the peer cannot prove that the path descends from the anchor. The list is empty if
            the path includes the anchor, or a local commit that is known to descend from it.

        Raises:
            PeerMisbehaved: The peer sent other bodies than those requested.
        """
        if anchor is None or self._anchor_tracker is None:
            return None
        for head in path:
            if head.id == anchor.head.id:
                return [] if head == anchor.head else None
            if head.id in starts and self._anchor_tracker.holds(head.id):
                return [] if head == starts[head.id] else None
        if not ask:
            return None
        return await self._reader.lineage(peer, path[-1], anchor, patience)

    def _parent_of(self, body: Body) -> Head:
        return parent_of(body, self._manifest, self._layout)

    def averages_size(self, bodies: Sequence[Body]) -> int:
        """Estimate the bytes of averaged chunks that replaying these commits would fetch."""
        kind = averages_codec(self._codec.name)
        longest = [self._layout.wire(f).longest(kind) for f in range(self._layout.fragments)]

        def chunk_bytes(body: Body) -> int:
            return max(codec.average_size(size, len(body.roster.members)) for codec, size in longest[body.fragment])

        return sum(chunk_bytes(body) * len(body.chunks) for body in bodies)

    async def _start(self, child: Body, donors: Sequence[PeerId], spent: dict[PeerId, float]) -> Start | None:
        """Fetch a checkpoint's blob hashes from the first peer whose hashes match the digest that ``child`` attests.

        Args:
            child: The body of the commit after the checkpoint.
            donors: The peers that claim to hold the checkpoint.
            spent: Seconds that each peer has wasted during this plan, updated in place. A peer can claim many
                checkpoints, so it is skipped once this exceeds the time limit of one response.
        """
        honest = list(donors)
        limit = 2 * self._layout.count * HASH_BYTES
        for peer in donors:
            patience = self._silence if peer != donors[-1] else self._patience
            if spent.get(peer, 0.0) > 4 * patience:
                honest.remove(peer)
                continue
            began = self._transport.now()
            try:
                request = GetHashes(child.parent)
                found = await ask(self._transport, peer, request, Data, limit=limit, patience=patience)
                if digest_of(self._layout, found.data) != child.state:
                    raise Differs("checkpoint hashes that do not match the attested digest", peer)
                position = position_before(child, self._manifest, self._layout)
                return Start(position, child.state, found.data, honest)
            except TransportError as error:
                if not isinstance(error, Declined):
                    self._drop(peer, error)
                honest.remove(peer)
                spent[peer] = spent.get(peer, 0.0) + self._transport.now() - began
        return None

    def _trusted(self, donors: Sequence[PeerId]) -> list[PeerId]:
        return [peer for peer in donors if peer not in self._liars and peer != self._transport.peer_id]

    def _drop(self, peer: PeerId, error: TransportError | TimeoutError) -> None:
        """Report a failed peer, and ban it if it lied. :class:`NetworkDown` is not its fault and is raised again."""
        if isinstance(error, NetworkDown):
            raise error
        if isinstance(error, PeerMisbehaved) and not isinstance(error, Differs):
            self._liars[peer] = None
        self._report(peer, str(error) or "it does not answer in time", fault_of(error))


def _shown(
    anchor: Anchor | None, below: Sequence[bytes] | None, steps: Sequence[Step], base: Head
) -> tuple[bytes, list[bytes]]:
    """Return a plan's ``anchored`` and ``lineage`` fields: the anchored commit, and the proof up to ``base``."""
    if anchor is None or below is None:
        return b"", []
    inside = [
        encode(step.commit.body) for step in steps if anchor.head.height < step.position.head.height <= base.height
    ]
    return anchor.head.id, [*below, *inside]


def _rank(head: Head) -> tuple[int, int, bytes]:
    """Sort key that puts the best head first, in the order of :func:`~atoll.protocol.wire.messages.better`."""
    return -head.weight, -head.height, head.id
