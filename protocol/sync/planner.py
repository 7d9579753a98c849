"""Finds a sync plan: a verified chain of commits from a state that we can obtain to the best head on offer.

The planner asks several peers for their heads and downloads the log that leads to the best one. It checks that every
commit is signed by a majority of its roster and follows from its parent. It then picks the starting point that costs
the fewest bytes: a state that this peer can restore itself, or a checkpoint whose digest the next commit attests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate

from atoll.protocol.base.errors import (
    Fault,
    NetworkDown,
    PeerMisbehaved,
    PeerSlow,
    PeerUnreachable,
    TransportError,
    fault_of,
)
from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.commits import (
    START,
    Position,
    averaged_tokens,
    check_body,
    check_child,
    parent_of,
    position_of,
    rank_before,
    verify_commit,
)
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.anchor_proofs import MAX_LINEAGE, MAX_LINEAGE_BYTES
from atoll.protocol.storage.checkpoints import digest_of
from atoll.protocol.wire.anchor import Anchor, could_hold
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import (
    MAX_MEMBERS,
    NO_DIGEST,
    Body,
    Commit,
    Head,
    better,
    decode,
    encode,
    hash_of,
    head_of,
)
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from .anchor_gossip import AnchorTracker
from .client import SLOWEST, Declined, ask, expect, receive_response, send_request
from .messages import (
    PAGE_BYTES,
    PAGE_COMMITS,
    PROTOCOL,
    Bodies,
    Chain,
    Data,
    GetChain,
    GetHashes,
    GetHeads,
    GetLineage,
    Heads,
)

MAX_LOG = 1 << 14
"""Commits that one donor may make us look at."""
WAY = 20
"""What one donor may take for the whole log that it shows, beside the time of one answer: so often its patience."""
LINEAGE_RATE = 256e3
"""Bytes per second of a long lineage, below which another donor is asked: there may be 64 MiB of it."""
_HASH = 32


class Differs(PeerMisbehaved):
    """A donor's checkpoint is not the one that a commit attests. Either may be false, so the donor is asked for other
    things again: else one false commit would cut a newcomer off from all who are honest."""


@dataclass(frozen=True)
class Step:
    """A verified commit on the way, and where it leads."""

    commit: Commit
    position: Position


@dataclass(frozen=True)
class Start:
    """A checkpoint to begin from: attested by the signed commit after it."""

    position: Position
    digest: bytes
    hashes: bytes
    """Of all blobs, 32 bytes each; they make the digest."""
    donors: list[PeerId]


@dataclass(frozen=True)
class Plan:
    """A verified way to a better head."""

    head: Head
    base: Head
    """Where the state is had: at :attr:`checkpoint`, or, when that is None, at a state that the caller can restore."""
    checkpoint: Start | None
    steps: list[Step]
    """The commits from ``base`` to ``head``; their chunks come with :meth:`Fetcher.replay`."""
    donors: list[PeerId]
    anchored: bytes = b""
    """The anchored commit, when it was shown to be behind ``head``."""
    lineage: Sequence[bytes] = ()
    """The bodies from there to ``base``, which show it, as far as the caller does not have them."""
    path: Sequence[Head] = ()
    """The verified commits below ``head`` that were looked at, whether the way leads through them or not."""
    leapt: Sequence[Step] = ()
    """The verified commits below ``base`` that a way from a checkpoint leaves out, as far as the log was looked at."""
    offered: Mapping[PeerId, Head] = field(default_factory=dict)
    """The best head that each donor says it has."""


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
        guide: AnchorTracker | None,
        joins: Callable[[], bool],
    ) -> None:
        self._transport = transport
        self._manifest = manifest
        self._layout = layout
        self._signer = signer
        self._codec = get_codec(manifest.codec.name)
        self._report = report
        self._guide = guide
        self._joins = joins
        self._silence = manifest.round.silence
        self._patience = 2 * self._silence
        """Seconds without a byte from a donor that nobody else can stand in for; where another can, it is T."""
        self._liars: dict[PeerId, None] = {}
        """Donors that broke the protocol: not asked again by this fetcher."""
        self.vain: dict[PeerId, None] = {}
        """Whose way to the head that it claims was not to be had, the last time, or was false."""
        self.mute: dict[PeerId, None] = {}
        """Donors of the last plan that gave no answer when they were asked what head they have."""
        self.shown: dict[PeerId, Head] = {}
        """Of each donor, the head with an outer step whose commits were verified while the caller had no head."""
        count = layout.count
        # A commit names every chunk (hash and contributors) and every member, besides fixed fields.
        self._commit_limit = count * (_HASH + MAX_MEMBERS // 8 + 8) + MAX_MEMBERS * 512 + 4096

    async def plan(
        self,
        donors: Sequence[PeerId],
        current: Head,
        starts: Mapping[bytes, Head],
        missing: Callable[[bytes], int] | None = None,
    ) -> Plan | None:
        """Find a verified way to the best head that the donors offer.

        current: the caller's own head; None comes back when nobody offers a better one. starts: what the caller can
        restore itself (:meth:`Store.restorable`), θ₀ under :data:`NO_DIGEST` included. missing: the bytes that it lacks
        of a commit's checkpoint (:meth:`Store.bytes_missing`); None: all of them. Called off the event loop.
        Raises :class:`TransportError` when a better head is offered and no way to it could be verified, or when
        nobody answers; :class:`NetworkDown` when it is this machine that reaches nobody.
        """
        self.mute, self.vain = {}, {}
        asked = _Asked(self._trusted(donors), self._offer, lambda offer: better(offer.best, current) or offer.anchored)
        try:
            # Who does not answer must not hold up what the others say: meanwhile the run goes on, and a way that is
            # found late leads to a head of the past, where nobody is any more.
            await asked.first(self._patience / 10)
            failed: TransportError | None = None
            if not asked.complete:
                try:
                    plan = await self._choose(asked, current, starts, missing)
                    if plan is not None and (plan.anchored or self._guide is None or self._guide.newest is None):
                        return plan
                except TransportError as error:
                    failed = error  # one of the others may still have it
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
        asked: _Asked,
        current: Head,
        starts: Mapping[bytes, Head],
        missing: Callable[[bytes], int] | None,
    ) -> Plan | None:
        """A verified way by what the donors have said so far; as :meth:`plan`."""
        offers = asked.offers()
        if not offers:
            if asked.down is not None:
                raise asked.down
            raise PeerUnreachable(f"none of {len(asked.donors)} peers says what head it has")
        anchor, claims = self._anchored(offers)
        mine = anchor is not None and self._guide is not None and self._guide.holds(current.id)
        unshown: Plan | None = None
        failed = False
        tried: set[PeerId] = set()
        for peer in sorted(offers, key=lambda peer: (peer not in claims, _rank(offers[peer].best))):
            head = offers[peer].best
            if not better(head, current) if (peer in claims) == mine else mine:
                # A claim that could not be verified is no head.
                return unshown
            try:
                tried.add(peer)
                others = not asked.complete or any(
                    other not in tried and better(offer.best, current) and (other in claims) == (peer in claims)
                    for other, offer in offers.items()
                )
                plan = await self._way(
                    peer, head, offers, starts, missing, anchor, ask=peer in claims,
                    patience=self._silence if others else self._patience,
                )  # fmt: skip
                plan = replace(plan, offered={donor: offer.best for donor, offer in offers.items()})
                self.vain.pop(peer, None)
            except TransportError as error:
                failed = True
                self._drop(peer, error)
                if not isinstance(error, Declined) and fault_of(error) in (Fault.SLOW, Fault.HOSTILE):
                    self.vain[peer] = None
                if not asked.complete and fault_of(error) in (Fault.GONE, Fault.SLOW):
                    continue  # if nobody else offers anything, it gets the time that it has then
                if not isinstance(error, Declined):
                    asked.forget(peer)
                    del offers[peer]
                continue
            if plan.anchored or anchor is None:
                return plan
            # Nobody may be able to show any more what is behind a chain that is right all the same.
            if not mine and better(head, current) and (unshown is None or better(head, unshown.head)):
                unshown = plan
            if peer not in claims:
                return unshown
        if unshown is None and failed:
            raise TransportError("peers offer a better head, and no way to it could be verified")
        return unshown

    def _anchored(self, offers: Mapping[PeerId, Heads]) -> tuple[Anchor | None, set[PeerId]]:
        """The organiser's newest anchor, those of the donors included, and who claims to have it behind its head."""
        if self._guide is None:
            return None, set()
        for peer, offer in offers.items():
            self._guide.told(peer, offer.anchor, offer.anchored)
        anchor = self._guide.newest
        if anchor is None:
            return None, set()
        return anchor, {
            peer for peer, offer in offers.items() if self._guide.claims(peer) and could_hold(anchor, offer.best)
        }

    def refuted(self, head: Head) -> None:
        """The way to a head that was shown has a false commit: nobody has its state."""
        self.shown = {peer: other for peer, other in self.shown.items() if other != head}

    async def log(self, peer: PeerId, head: Head, first: int = 0) -> list[Step]:
        """The commits from height ``first``, or as low as its log reaches, up to a head that a peer claims, every one
        verified. Raises :class:`TransportError`."""
        return await self._chain(peer, head, first, self._patience)

    async def _offer(self, peer: PeerId) -> Heads | NetworkDown | None:
        try:
            # One limit for all of it: who answers "wait" for ever must not hold up what the others say.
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
        """A verified way to a donor's head. anchor: what may be behind it; where the way itself does not show that, the
        donor is asked to, if ``ask``. patience: seconds without a byte from it."""
        own = max((start.height for start in starts.values() if start.height < head.height), default=0)
        if head.id in starts:
            if head != starts[head.id]:
                raise PeerMisbehaved("a head that is not what its commit says", peer)
            below = await self._lineage(peer, [head], starts, anchor, ask, patience)
            return Plan(head, head, None, [], list(offers), *_shown(anchor, below, [], head))
        steps = await self._chain(peer, head, own + 1, patience)
        if steps[0].position.head.height == own + 1 > 1 and steps[0].commit.body.parent not in starts:
            # Another fork: begin as low as they can.
            steps = await self._chain(peer, head, 0, patience)
        ids = [step.commit.body.parent for step in steps]
        # Where the log begins, a body says itself what came before; of what is here that is known better.
        lowest = self._parent_of(steps[0].commit.body)
        if lowest != starts.get(lowest.id, lowest):
            raise PeerMisbehaved("a log whose beginning is not what its commit says", peer)
        if self._joins() and head.outer_step:
            self.shown[peer] = head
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
            raise Declined(f"nobody offers a state from which {peer}'s head can be reached")
        base = self._parent_of(steps[mine].commit.body)
        return Plan(head, base, None, steps[mine:], donors, *_shown(anchor, below, steps, base), path)

    async def _cheaper(
        self,
        steps: Sequence[Step],
        mine: int | None,
        held: Mapping[bytes, object],
        missing: Callable[[bytes], int] | None,
    ) -> list[int]:
        """The steps before which there is a held checkpoint that costs fewer bytes, with the averages from there on,
        than those from step ``mine`` on; the cheapest first, of equal ones the newest."""
        above = list(accumulate((self._cost([step]) for step in reversed(steps)), initial=0))[:0:-1]
        ids = [step.commit.body.parent for step in steps]
        places = [
            at for at in reversed(range(len(ids)))
            if ids[at] in held and ids[at] != NO_DIGEST and (mine is None or above[at] < above[mine])
        ]  # fmt: skip
        whole = 8 * self._layout.parameters
        if missing is None or not places:
            lacks = [whole] * len(places)
        else:
            lacks = await self._transport.offload(lambda: [missing(ids[at]) for at in places])
        cost = {at: lack + above[at] for at, lack in zip(places, lacks, strict=True)}
        return [at for at in sorted(cost, key=cost.__getitem__) if mine is None or cost[at] < above[mine]]

    async def _lineage(
        self, peer: PeerId, path: Sequence[Head], starts: Mapping[bytes, Head], anchor: Anchor | None, ask: bool,
        patience: float,
    ) -> list[bytes] | None:  # fmt: skip
        """The bodies between an anchor and a path of verified commits, newest first; none are needed where the path
        reaches the anchor, or what is here and known to stand on it.

        Each must be sound, be the one that the commit above it names, and stand where that says in all respects, down
        to the anchored commit as its owner signed it. So nobody can invent the weight between the two.
        None when the donor cannot show that the anchor is behind the path. Raises :class:`PeerMisbehaved` for bodies
        that are not those asked for.
        """
        if anchor is None or self._guide is None:
            return None
        for head in path:
            if head.id == anchor.head.id:
                return [] if head == anchor.head else None
            if head.id in starts and self._guide.holds(head.id):
                return [] if head == starts[head.id] else None
        if not ask:
            return None
        limit = PAGE_BYTES + self._commit_limit + 4096
        stream = await self._transport.open(peer, PROTOCOL, timeout=patience)
        try:
            async with asyncio.timeout(WAY * patience + limit / SLOWEST) as end:
                return await self._bodies(stream, path[-1], anchor, limit, patience, end)
        except Declined:
            return None
        except TimeoutError:
            raise PeerSlow(f"{peer} takes too long to show that the anchor is behind its head", peer) from None
        finally:
            await stream.close()

    async def _bodies(
        self, stream: Stream, wanted: Head, anchor: Anchor, limit: int, patience: float, end: asyncio.Timeout
    ) -> list[bytes] | None:
        """The same, over a stream. limit: bytes of an answer. end: what is put off by each page, for as long as a link
        of :data:`LINEAGE_RATE` would take for it."""
        peer, size = stream.peer, 0
        bodies: list[bytes] = []
        while wanted.height > anchor.head.height:
            if size > MAX_LINEAGE_BYTES or len(bodies) > MAX_LINEAGE:
                return None
            await send_request(stream, GetLineage(wanted.id, anchor.head.height), patience)
            page = expect(await receive_response(self._transport, stream, limit, patience), Bodies, peer)
            before = size
            for data in page.bodies:
                if wanted.height <= anchor.head.height:
                    raise PeerMisbehaved("bodies below what was asked for", peer)
                wanted = await self._transport.offload(self._base_in, data, wanted, peer)
                size += len(data)
            bodies += page.bodies
            # A page ends before its bounds only where this donor knows no more: small ones could go on for days.
            if wanted.height > anchor.head.height and len(page.bodies) < PAGE_COMMITS and size - before <= PAGE_BYTES:
                return None
            end.reschedule((end.when() or 0.0) + (size - before) / LINEAGE_RATE)
        return bodies if wanted == anchor.head else None

    def _base_in(self, data: bytes, wanted: Head, peer: PeerId) -> Head:
        """What a body stands on; it must be sound, and the one wanted. Raises :class:`PeerMisbehaved`."""
        body = decode(data, Body, peer)
        if encode(body) != data or head_of(body, hash_of(body)) != wanted:
            raise PeerMisbehaved("a body that is not the one asked for", peer)
        try:
            check_body(body, self._manifest, self._layout)
        except PeerMisbehaved as error:
            raise PeerMisbehaved(f"a lineage with {error}", peer) from None
        return self._parent_of(body)

    def _cost(self, steps: Sequence[Step]) -> int:
        """Bytes of the chunks to be fetched."""
        kind = averages_codec(self._codec.name)
        chunks = [self._layout.wire(f).chunk for f in range(self._layout.fragments)]
        bodies = [step.commit.body for step in steps]
        return sum(
            kind.average_size(chunks[body.fragment], len(body.seal.members)) * len(body.chunks) for body in bodies
        )

    async def _chain(self, peer: PeerId, head: Head, first: int, patience: float) -> list[Step]:
        """The commits from ``first``, or as low as the donor's log reaches, up to a head; every one verified."""
        limit = PAGE_BYTES + self._commit_limit + 4096
        longest = WAY * patience + limit / SLOWEST
        stream = await self._transport.open(peer, PROTOCOL, timeout=patience)
        try:
            async with asyncio.timeout(longest):
                return await self._pages(stream, head, first, limit, patience)
        except TimeoutError:
            raise PeerSlow(f"{peer} has not shown the way to its head within {longest:.0f} s") from None
        finally:
            await stream.close()

    async def _pages(self, stream: Stream, head: Head, first: int, limit: int, patience: float) -> list[Step]:
        """The same, over a stream. limit: bytes of an answer."""
        peer = stream.peer
        steps: list[Step] = []
        while not steps or steps[-1].position.head.id != head.id:
            after = first if not steps else steps[-1].position.head.height + 1
            if len(steps) > MAX_LOG or after > head.height:
                raise PeerMisbehaved(f"a log of {len(steps)} commits that does not end in the head it claims", peer)
            await send_request(stream, GetChain(head.id, after), patience)
            page = expect(await receive_response(self._transport, stream, limit, patience), Chain, peer)
            if not page.commits:
                raise PeerMisbehaved("an empty page of commits", peer)
            if steps and decode(page.commits[0], Commit, peer).body.height > after:
                raise PeerSlow(f"{peer} has let go of what comes next in its log meanwhile")
            steps += await self._transport.offload(self._verify, page.commits, steps[-1:], peer)
            reached = steps[-1].position.head
            if reached.height > head.height:
                raise PeerMisbehaved("a log that goes past the head it claims", peer)
            # A page ends before its bounds only where a commit is damaged at the donor; small ones could go on for days
            if reached.id != head.id and len(page.commits) < PAGE_COMMITS and sum(map(len, page.commits)) <= PAGE_BYTES:
                raise PeerSlow(f"{peer} has its log up to round {reached.round} only, and claims round {head.round}")
        if steps[-1].position.head != head:
            raise PeerMisbehaved("a head that is not what its commit says", peer)
        return steps

    def _verify(self, commits: Sequence[bytes], before: Sequence[Step], peer: PeerId) -> list[Step]:
        parent = before[0].position if before else None
        steps = []
        try:
            for data in commits:
                commit = decode(data, Commit, peer)
                if encode(commit) != data:
                    raise PeerMisbehaved("a commit that is not in its canonical form", peer)
                commit_id = verify_commit(commit, self._manifest, self._layout, self._signer)
                check_child(commit.body, parent or self._base_of(commit.body), self._manifest, self._layout)
                parent = position_of(commit.body, commit_id)
                steps.append(Step(commit, parent))
        except PeerMisbehaved as error:
            # Whoever made a wrong commit, it is the donor that passed it on unchecked.
            raise PeerMisbehaved(f"a log with {error}", peer) from None
        return steps

    def _base_of(self, body: Body) -> Position:
        """Where the chain stood before a body: all of it follows from the body."""
        if body.parent == NO_DIGEST:
            if body.state != bytes.fromhex(self._manifest.state.theta0):
                raise PeerMisbehaved("a first commit on another θ₀ than the manifest's")
            return START
        cursor = body.cursor - sum(lease.span.count for lease in body.leases)
        tokens = body.tokens - averaged_tokens(body.seal, body.chunks, self._layout)
        if cursor < 0 or tokens < 0:
            raise PeerMisbehaved("a body whose cursor or tokens are less than its own share")
        return Position(self._parent_of(body), cursor, tokens, rank_before(body.seal, self._manifest))

    def _parent_of(self, body: Body) -> Head:
        return parent_of(body, self._manifest, self._layout)

    async def _start(self, child: Body, donors: Sequence[PeerId], spent: dict[PeerId, float]) -> Start | None:
        """The hashes of a checkpoint, from the first donor whose hashes make the digest that the child attests.

        spent: seconds that each donor has let wait for nothing on this way. It may claim many checkpoints, and is asked
        for no more of them when that is as long as one answer may take.
        """
        honest = list(donors)
        limit = 2 * self._layout.count * _HASH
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
                    raise Differs("hashes of a checkpoint that do not make the attested digest", peer)
                return Start(self._base_of(child), child.state, found.data, honest)
            except TransportError as error:
                if not isinstance(error, Declined):
                    self._drop(peer, error)
                honest.remove(peer)
                spent[peer] = spent.get(peer, 0.0) + self._transport.now() - began
        return None

    def _trusted(self, donors: Sequence[PeerId]) -> list[PeerId]:
        return [peer for peer in donors if peer not in self._liars and peer != self._transport.peer_id]

    def _drop(self, peer: PeerId, error: TransportError | TimeoutError) -> None:
        """Go on without a donor. Raises :class:`NetworkDown` again: then it is not the donor."""
        if isinstance(error, NetworkDown):
            raise error
        if isinstance(error, PeerMisbehaved) and not isinstance(error, Differs):
            self._liars[peer] = None
        self._report(peer, str(error) or "it does not answer in time", fault_of(error))


class _Asked:
    """Donors that are asked at once what head they have, and what they have said so far.

    offer: asks one of them. promising: whether an answer is one that was hoped for.
    """

    def __init__(
        self,
        donors: Sequence[PeerId],
        offer: Callable[[PeerId], Awaitable[Heads | NetworkDown | None]],
        promising: Callable[[Heads], bool],
    ) -> None:
        self.donors = donors
        self.down: NetworkDown | None = None
        """Why nobody can be reached at all, if that is so."""
        self._offer = offer
        self._promising = promising
        self._said: dict[PeerId, Heads] = {}
        self._hoped = asyncio.Event()
        loop = asyncio.get_running_loop()
        self._tasks = [loop.create_task(self._ask(peer), name=f"the head of {peer}") for peer in donors]

    @property
    def complete(self) -> bool:
        """Whether all have answered, or failed to."""
        return all(task.done() for task in self._tasks)

    def offers(self) -> dict[PeerId, Heads]:
        """The answers, in the order in which the donors were named."""
        return {peer: self._said[peer] for peer in self.donors if peer in self._said}

    def forget(self, peer: PeerId) -> None:
        """What a donor said is of no use."""
        self._said.pop(peer, None)

    async def first(self, more: float) -> None:
        """Wait for a promising answer, and for ``more`` seconds after it for the others; at most until all have."""
        while not self.complete:
            self._hoped.clear()
            if any(self._promising(offer) for offer in self._said.values()):
                await asyncio.wait(self._tasks, timeout=more)
                return
            await self._hoped.wait()

    async def all(self) -> None:
        """Wait until all have answered. Each is given up on after a while."""
        await asyncio.gather(*self._tasks)

    async def close(self) -> None:
        """Wait for nobody any more."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _ask(self, peer: PeerId) -> None:
        try:
            answer = await self._offer(peer)
            if isinstance(answer, Heads):
                self._said[peer] = answer
            elif answer is not None:
                self.down = self.down or answer
        finally:
            asyncio.get_running_loop().call_soon(self._hoped.set)  # when this task is done


def _shown(
    anchor: Anchor | None, below: Sequence[bytes] | None, steps: Sequence[Step], base: Head
) -> tuple[bytes, list[bytes]]:
    """What a plan says of the anchor: its commit, and the bodies that show it up to ``base``."""
    if anchor is None or below is None:
        return b"", []
    inside = [
        encode(step.commit.body) for step in steps if anchor.head.height < step.position.head.height <= base.height
    ]
    return anchor.head.id, [*below, *inside]


def _rank(head: Head) -> tuple[int, int, bytes]:
    """Sorts the best head first, as :func:`~atoll.protocol.wire.messages.better` compares."""
    return -head.weight, -head.height, head.id
