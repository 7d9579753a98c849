"""The asking side of ``watch/1``: collects peer records, status reports and verified commits."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NoReturn, TypeVar

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved, TransportError
from atoll.protocol.base.printable import printable
from atoll.protocol.membership.backoff import Backoff
from atoll.protocol.membership.directory import Directory
from atoll.protocol.membership.messenger import message_limit
from atoll.protocol.rules.commits import averaged_of, verify_commit
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.offenders import judged_of
from atoll.protocol.wire.connection import has_relay
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import GENESIS, Commit, Head, better, decode, encode, head_of
from atoll.protocol.wire.transport import PeerId, Transport

from . import messages
from .feed import Feed
from .messages import Commits, GetCommits, GetStatus, Loss, Request, Status, public_reason
from .updates import CommitRow, FailureRow, LossRow, PeerRow, Update

EVERY = 1.5
"""Seconds between two polls."""
ASKED = 16
"""The most requests in flight. In a larger run, peers are asked in turn."""
BACKOFF = (3.0, 30.0)
"""Minimum and maximum seconds before a peer that did not answer is asked again."""
STATUS_LASTS = 15.0
"""Seconds for which a status counts as current, in addition to the time that asking all peers takes."""

T = TypeVar("T")


@dataclass
class _Polled:
    asked: float = -math.inf
    answered: float = -math.inf
    status: Status | None = None


class Poller:
    """Polls the peers of a run.

    Args:
        transport: The network.
        signer: Verifies records and commits.
        manifest: The run's manifest.
        feed: This peer's own feed, or None for a bootstrap peer.
    """

    def __init__(self, transport: Transport, signer: Signer, manifest: Manifest, feed: Feed | None = None) -> None:
        self._transport = transport
        self._signer = signer
        self._manifest = manifest
        self._feed = feed
        self._directory = Directory(
            transport, signer, manifest, record=_no_record, refused=lambda peer, reason: None, changed=lambda: None,
            told=lambda peer, record: None, forgotten=lambda peer: None,
        )  # fmt: skip
        self._polled: dict[PeerId, _Polled] = {}
        self._asking: dict[PeerId, asyncio.Task[None]] = {}
        self._backoff = Backoff(transport.now, *BACKOFF)
        self._tip = GENESIS
        """The best commit that has been verified."""
        self._members: list[PeerId] = []
        """The roster of that commit. Its members are polled even before their records have been read."""
        self._fetching = asyncio.Lock()
        self._update = Update()

    async def run(self, on_update: Callable[[Update], None]) -> None:
        """Poll until cancelled, and pass each update to ``on_update``."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._directory.read())
            while True:
                for peer in self._due():
                    self._asking[peer] = group.create_task(self._poll(peer))
                    self._asking[peer].add_done_callback(self._on_polled)
                await asyncio.sleep(EVERY / 3)  # Most responses arrive in this time.
                on_update(self._take())
                await asyncio.sleep(2 * EVERY / 3)

    def _on_polled(self, task: asyncio.Task[None]) -> None:
        self._asking = {peer: other for peer, other in self._asking.items() if other is not task}

    async def last_update(self, seconds: float) -> Update:
        """Poll once more for at most ``seconds``, after :meth:`run` has been cancelled."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await asyncio.gather(*(self._poll(peer, is_last=True) for peer in self._due()))
        return self._take()

    def _contacts(self) -> list[PeerId]:
        """Return some peers to poll even before their records have been read."""
        return self._transport.contacts()[:ASKED]

    def _due(self) -> list[PeerId]:
        """Update the set of polled peers, and return those to ask now."""
        own, known = self._transport.peer_id, self._directory.known
        found = [*known, *self._members, *self._contacts()]
        peers = dict.fromkeys(peer for peer in found if peer != own and self._manifest.admits(peer))
        if self._feed is not None:
            peers[own] = None
        for peer in self._polled.keys() - peers.keys():
            self._backoff.discard(peer)
        self._polled = {peer: self._polled.get(peer) or _Polled() for peer in peers}

        def is_due(peer: PeerId) -> bool:
            record = known[peer].record if peer in known else None
            is_bootstrap = record is not None and record.state == "serving"
            return not is_bootstrap and peer not in self._asking and peer not in self._backoff

        def turn(peer: PeerId) -> tuple[bool, float]:
            polled = self._polled[peer]
            # Observers are the only source of the validation loss, so they are asked more often.
            is_observer = polled.status is not None and polled.status.state == "observing"
            return peer != own, polled.asked - is_observer * EVERY * len(peers) / (2 * ASKED)

        return sorted(filter(is_due, peers), key=turn)[: max(ASKED - len(self._asking), 0)]

    async def _poll(self, peer: PeerId, *, is_last: bool = False) -> None:
        polled = self._polled.setdefault(peer, _Polled())
        polled.asked = self._transport.now()
        request = GetStatus() if polled.status is None else GetStatus(polled.status.session, polled.status.count)
        try:
            if self._feed is not None and peer == self._transport.peer_id:
                status = self._feed.status(request)
            else:
                status = await ask(self._transport, peer, request, Status, messages.STATUS_LIMIT)
            self._take_notes(peer, status)
            # Only members know how long a round took, so they get one poll's time to deliver a commit first.
            is_new = polled.status is None or not better(polled.status.head, self._tip)
            defers = status.state == "observing" and is_new and not is_last
            polled.status, polled.answered = msgspec.structs.replace(status, notes=[]), self._transport.now()
            if better(status.head, self._tip) and not defers and not self._fetching.locked():
                async with self._fetching:
                    await self._fetch_commits(peer, status.head)
        except (TransportError, TimeoutError):
            if peer != self._transport.peer_id:
                self._backoff.add(peer)
        else:
            self._backoff.discard(peer)

    def _take_notes(self, peer: PeerId, status: Status) -> None:
        for note in status.notes:
            if not isinstance(note, Loss):
                at = self._transport.wall() - note.age
                self._update.failures.append(FailureRow(note.round, max(at, 0.0), public_reason(note.reason)))
            elif note.outer_step <= min(status.head.outer_step, self._manifest.outer_steps):
                self._update.losses.append(LossRow(peer, note.outer_step, note.is_validation, note.value))

    async def _fetch_commits(self, peer: PeerId, claimed: Head) -> None:
        """Fetch the commits that lead to a better head.

        Raises:
            PeerMisbehaved: The commits are invalid, or do not lead to a better head.
        """
        chain, head = await self._page(peer, self._tip.height if claimed.height > self._tip.height else 0)
        if chain and chain[0].height == self._tip.height + 1 > 1 and chain[0].parent != self._tip.id.hex():
            chain, head = await self._page(peer, 0)  # The peer is on another fork, which begins further down.
        if not better(head, self._tip):
            raise PeerMisbehaved("no commits for the head that it claims", peer)
        self._tip, self._members = head, [PeerId(member) for member in chain[-1].members]
        self._update.chains.append(chain)

    async def _page(self, peer: PeerId, above: int) -> tuple[list[CommitRow], Head]:
        if self._feed is not None and peer == self._transport.peer_id:
            page = await self._feed.commits(above)
        else:
            limit = messages.PAGE_BYTES + message_limit(self._manifest.layout.count)
            page = await ask(self._transport, peer, GetCommits(above), Commits, limit)
        return await asyncio.to_thread(self._verify, page, self._transport.wall())

    def _verify(self, page: Commits, now: float) -> tuple[list[CommitRow], Head]:
        chain: list[CommitRow] = []
        head, layout = GENESIS, self._manifest.layout
        for timed in page.commits:
            commit = decode(timed.commit, Commit)
            commit_id, body = verify_commit(commit, self._manifest, layout, self._signer), commit.body
            if chain and (body.parent, body.height) != (head.id, head.height + 1):
                raise PeerMisbehaved("commits that do not form a chain")
            head = head_of(body, commit_id)
            tokens = averaged_of(body.seal, body.chunks, layout)
            chain.append(
                CommitRow(
                    body.height, commit_id.hex(), body.parent.hex(), body.seal.round, body.outer_step, body.tokens,
                    body.weight, max(now - (timed.age or 0.0), 0.0), timed.seconds,
                    {member.peer: count for member, count in zip(body.seal.members, tokens, strict=True)},
                    judged_of(body, self._manifest.round.inner_steps),
                )
            )  # fmt: skip
        return chain, head

    def _take(self) -> Update:
        update, self._update = self._update, Update()
        update.peers = [row for peer, polled in self._polled.items() if (row := self._row(peer, polled)) is not None]
        return update

    def _row(self, peer: PeerId, polled: _Polled) -> PeerRow | None:
        known = self._directory.known.get(peer)
        record = known.record if known is not None else None
        if record is not None and record.expires < self._transport.wall():
            record = None
        tokens, version = (record.tokens, record.version) if record is not None else (0, None)
        is_relayed = record is not None and has_relay(record.addresses)
        status, lasts = polled.status, STATUS_LASTS + 2 * EVERY * len(self._polled) / ASKED
        if status is not None and self._transport.now() - polled.answered <= lasts:
            return PeerRow(
                peer, printable(status.name), status.state, status.reachable, status.head.outer_step,
                status.head.weight, tokens, version, printable(status.device), public_reason(status.reason),
                status.steps, status.loss, status.tokens_per_second, status.is_finite, public_reason(status.divergence),
                is_relayed=is_relayed,
            )  # fmt: skip
        if record is None:
            return None
        head = record.head
        return PeerRow(
            peer, record.name, record.state, record.reachable, head.outer_step, head.weight, tokens, version,
            is_relayed=is_relayed,
        )  # fmt: skip


async def ask(transport: Transport, peer: PeerId, request: Request, kind: type[T], limit: int) -> T:
    """Send one request, and return the response, which must be a ``kind`` of at most ``limit`` bytes.

    Raises:
        TransportError: The peer is unreachable, does not serve ``watch/1`` or sent an invalid response.
        TimeoutError: The peer did not answer in time.
    """
    stream = await transport.open(peer, messages.PROTOCOL, timeout=messages.TIMEOUT)
    try:
        async with asyncio.timeout(messages.TIMEOUT):
            await stream.send(encode(request))
            return decode(await stream.receive(limit), kind, peer)
    finally:
        await stream.close()


def _no_record(expires: float) -> NoReturn:
    raise AssertionError("the poller's directory only reads records")
