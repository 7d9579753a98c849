"""Keeps proofs of lies, brings them to the bootstrap peers, and learns of others there (docs/spec/archive.md)."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, cast

import msgspec

from atoll.protocol.base.aio import Tasks, Wakeup
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import PeerMisbehaved, StreamClosed, TransportError
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.phases.gossip import PhaseGossip
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import decode, encode
from atoll.protocol.wire.transport import PeerId, Stream

from . import lies
from .credits import Credits, read_tallies
from .lies import GetLies, GetProof, LieRow, OfferProof, Request, proof_path

if TYPE_CHECKING:
    from atoll.protocol.engine.peer import Peer

IDLE_ASKS_EVERY = 600.0
"""The most seconds between two requests for the list of liars."""
RETRY = 30.0
"""Seconds until a proof is offered again to a bootstrap peer that has not answered."""
TRANSFERS = 4
"""The most proofs that are sent or received at a time. A peer may have one of them."""


class ProofKeeper:
    """Keeps the earliest proof against each liar, within the limits of :mod:`.lies`. Use it with ``async with``.

    Args:
        gossip: The run's open gossip, which also gives the transport, the bootstrap peers and the events.
        signer: Verifies signatures.
        folder: The peer's state folder.
        is_bootstrap: Whether to accept and serve proofs.
    """

    def __init__(self, gossip: PhaseGossip, signer: Signer, folder: Path, *, is_bootstrap: bool = False) -> None:
        self._gossip, self._signer, self._folder, self._is_bootstrap = gossip, signer, folder, is_bootstrap
        self._log, self._transport = gossip.log, gossip.transport
        self._lies: dict[str, LieRow] = {}
        self._listed: set[str] = set()
        """The liars that the bootstrap peers have named."""
        self._offered: set[tuple[PeerId, LieRow]] = set()
        self._transferring: set[PeerId] = set()
        self._storing = asyncio.Lock()
        self._news = Wakeup()
        self._tasks = Tasks()

    async def __aenter__(self) -> Self:
        self._lies = {lie.peer: lie for lie in lies.read_lies(self._folder)}
        if self._is_bootstrap:
            await self._transport.serve(lies.PROTOCOL, self._handle)
        self._tasks.spawn(self._pass_on(), name="proofs")
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._tasks.end()

    def add(self, chain: Manifest, proof: bytes) -> None:
        """Keep a proof that this peer has made or verified in ``chain``, and pass it on."""
        self._tasks.spawn(self._add(chain, proof), name="proof")

    async def _add(self, chain: Manifest, proof: bytes) -> None:
        with contextlib.suppress(PeerMisbehaved):
            await self._keep(chain, proof)

    @contextlib.asynccontextmanager
    async def attending(self, peer: Peer) -> AsyncIterator[None]:
        """Wrap ``peer.run()``: keep the proofs that the peer makes, and tell it of the liars that others have found."""
        peer.on_proof = partial(self.add, peer.manifest)
        informing = self._tasks.spawn(self._inform(peer), name="liars")
        try:
            yield
        finally:
            informing.cancel()

    async def _inform(self, peer: Peer) -> None:
        """Ask for the liars at the start and around the peer's rounds, and then ever more rarely."""
        now = self._transport.now
        tick = peer.manifest.round.silence / 2
        ask_at = now()
        delay = RetryDelay(tick, IDLE_ASKS_EVERY)
        last_activity: tuple[int, bool] | None = None
        while peer.island is not None and peer.manifest.round.robust:
            activity = (peer.contributed, peer.state == "averaging")
            # The next coordinator chooses the reducers, and need not have been in the round that had the lie.
            if activity != last_activity or peer.may_coordinate:
                last_activity = activity
                ask_at = now()
                delay.reset()
            if now() >= ask_at:
                listed = await lies.ask_lies(self._transport, self._gossip.bootstrap)
                self._listed |= {lie.peer for lie in listed}
                ask_at = now() + delay.next()
            liars = {*self._listed, *self._lies}
            if liars:  # The peer is told again and again, because a box can gain nodes at any time.
                peer.exclude(sorted(liars))
            await asyncio.sleep(tick)

    # --- storing

    async def _keep(self, chain: Manifest, proof: bytes) -> bool:
        """Verify and store a proof. Returns False if the disk fails, and raises like :func:`.lies.judge`."""
        offload = self._transport.offload_writing  # Rounds do not wait for these threads.
        async with self._storing:
            lie = await offload(lies.judge, proof, chain, self._signer)
            if not self._is_news(lie):
                return True
            try:
                kept = await offload(self._write, lie, proof)
            except OSError as error:
                self._gossip.events("warning", message=f"the proof against {lie.peer} was not saved: {error}")
                return False
            self._lies = {one.peer: one for one in kept}
            self._offered = {(peer, one) for peer, one in self._offered if one in kept}
        if lie in kept:
            self._news.set()
            if self._is_bootstrap:
                message = f"{lie.peer} has signed a false average; `atoll status` says what to do"
                self._gossip.events("warning", message=message)
        elif not self._is_bootstrap:
            message = f"there is no room for the proof against {lie.peer}; tell the organiser that this peer has lied"
            self._gossip.events("warning", message=message)
        return True

    def _is_news(self, lie: LieRow) -> bool:
        return lie.peer not in self._lies or lie.order < self._lies[lie.peer].order

    def _write(self, lie: LieRow, proof: bytes) -> list[LieRow]:
        """Store a proof if there is room, and return the rows of all that are kept.

        New identities can prove lies against themselves. So that they cannot crowd out a real liar, proofs against the
        peers with the most averaged tokens stay. Those against banned peers go first.
        """
        folder, data = self._folder, msgspec.json.encode(lie) + b"\n" + proof
        rows = {row.peer: row for row in (*lies.read_lies(folder), lie)}
        tokens = {peer: credit.tokens for peer, credit in Credits(read_tallies(folder)).contributors().items()}

        def precedence(peer: str) -> tuple[bool, int, bool]:
            """Put admitted peers first, then those with the most tokens, then the proofs that are stored already."""
            is_admitted = self._log.admits(peer, self._transport.passes)
            return not is_admitted, -tokens.get(peer, 0), peer == lie.peer

        kept: list[LieRow] = []
        room = lies.MAX_BYTES
        for peer in sorted(rows, key=precedence):
            size = len(data) if peer == lie.peer else proof_path(folder, peer).stat().st_size
            if size <= room and len(kept) < lies.MAX_PROOFS:
                kept.append(rows[peer])
                room -= size
        if lie not in kept:
            return lies.read_lies(folder)
        paths = {proof_path(folder, row.peer) for row in kept}
        for path in set(lies.proof_paths(folder)) - paths:
            path.unlink()
        (folder / lies.FOLDER).mkdir(exist_ok=True)
        replace_file(proof_path(folder, lie.peer), data, durable=True)
        return kept

    async def _read(self, peer: str) -> bytes:
        return (await self._transport.offload_writing(lies.read_proof, proof_path(self._folder, peer)))[1]

    # --- passing on

    async def _pass_on(self) -> None:
        while True:
            self._news.clear()
            await asyncio.gather(*map(self._offer_all, self._gossip.bootstrap if self._lies else ()))
            await self._news.wait(RETRY)

    async def _offer_all(self, peer: PeerId) -> None:
        for lie in [lie for lie in self._lies.values() if (peer, lie) not in self._offered]:
            with contextlib.suppress(TransportError, TimeoutError, OSError):
                if await self._offer(peer, lie):
                    self._offered.add((peer, lie))

    async def _offer(self, peer: PeerId, lie: LieRow) -> bool:
        """Offer a proof, and return whether the peer is done with it."""
        async with lies.requesting(self._transport, peer, OfferProof(lie)) as stream:
            if not await _answer(stream, lies.PATIENCE):
                return True
            await lies.send_proof(stream, await self._read(lie.peer))
            return await _answer(stream, lies.PIECE_WITHIN)

    # --- serving

    async def _handle(self, stream: Stream) -> None:
        peer = stream.peer
        with contextlib.suppress(TimeoutError, StreamClosed, PeerMisbehaved, OSError):
            async with asyncio.timeout(lies.PATIENCE):
                request: Request = decode(await stream.receive(lies.ROW_LIMIT), cast(Any, Request), peer)
                if isinstance(request, GetLies):
                    await stream.send(encode(list(self._lies.values())))
            if not isinstance(request, GetLies):
                # A proof contains contributions, so only the list is public.
                is_admitted = self._log.admits(peer, self._transport.passes) or peer in self._gossip.bootstrap
                if not is_admitted or peer in self._transferring or len(self._transferring) >= TRANSFERS:
                    return
                self._transferring.add(peer)
                try:
                    await self._transfer(stream, request)
                finally:
                    self._transferring.discard(peer)
            async with asyncio.timeout(lies.PIECE_WITHIN):
                await stream.receive(0)  # Wait for the other side to close, or the response could be lost.

    async def _transfer(self, stream: Stream, request: GetProof | OfferProof) -> None:
        if isinstance(request, GetProof):
            if request.peer not in self._lies:
                raise StreamClosed("no such proof")
            await lies.send_proof(stream, await self._read(request.peer))
            return
        if (chain := lies.chains_of(self._log.known.values()).get(request.lie.chain)) is None:
            raise StreamClosed("a proof of an unknown phase")  # It is offered again when the transition has arrived.
        await stream.send(encode(is_wanted := self._is_news(request.lie)))
        if is_wanted:
            try:
                is_done = await self._keep(chain, await lies.receive_proof(stream, chain))
            except PeerMisbehaved as error:
                self._gossip.events.refuse(stream.peer, f"a false accusation: {error}", error.fault)
                is_done = True
            await stream.send(encode(is_done))


async def _answer(stream: Stream, seconds: float) -> bool:
    async with asyncio.timeout(seconds):
        return decode(await stream.receive(1), bool, stream.peer)
