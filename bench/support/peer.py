"""A benchmark peer that uses the real transport, Round, Reducer and Replica, with a fixed roster and no training.

It runs in its own process and executes commands from :class:`~bench.support.common.Crew`.
"""

import asyncio
import cProfile
import gc
import os
import socket
import tempfile
import time
import weakref
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
from tests.support.unsigned_manifest import unsigned_manifest

from .common import cpu, gaussian, release_freed_memory, verdict
from .network import enter
from .push import BARE, STREAMS, Pusher, bare_transport, receive_tcp, send_tcp, tcp_listener


def main(connection: Connection, index: int, options: dict[str, Any]) -> None:
    """Entry of the process. options: peers, params, codec, chunk (0: as suggested), hosts (address of each peer),
    namespaces (of each peer, or none), silence (seconds), profile (folder or none), round (further fields of the
    manifest's table)."""
    if options.get("namespaces"):
        enter(options["namespaces"][index])  # before any thread is started
    asyncio.run(_serve(connection, index, options))


async def _serve(connection: Connection, index: int, options: dict[str, Any]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        peer = BenchPeer(index, options)
        try:
            connection.send((True, await peer.start(Path(folder))))
            while True:
                order, *arguments = await asyncio.to_thread(connection.recv)
                connection.send((True, await getattr(peer, order)(*arguments)))
        finally:
            await peer.close()


class BenchPeer:
    """See :func:`main`. Public coroutines are orders."""

    def __init__(self, index: int, options: dict[str, Any]) -> None:
        self.index = index
        self.options = options
        self.current: Any = None
        self.began = asyncio.Event()
        self.early: list[tuple[Any, Any]] = []
        self.book: list[tuple[str, list[str]]] = []
        self.commit: Any = None
        self.is_robust = False
        """Whether the last round was merged robustly."""
        self.sent_before = 0
        self.quiet = True
        """Whether no round is in flight: then links may be measured."""
        self.listener: socket.socket | None = None

    async def start(self, folder: Path) -> Any:
        """Start the transport; answers (peer id, addresses, pid of the daemon)."""
        from atoll.protocol.averaging.all_reduce import PROTOCOL as REDUCE
        from atoll.protocol.averaging.checks import Checks
        from atoll.protocol.averaging.evidence import PROTOCOL as EVIDENCE
        from atoll.protocol.averaging.replica import Replica
        from atoll.protocol.base.disk import MemoryDisk
        from atoll.protocol.base.host_limits import cores
        from atoll.protocol.base.process_limits import keep_freed_memory
        from atoll.protocol.codecs import averages_codec, get_codec, kernels
        from atoll.protocol.diloco.global_state import GlobalState
        from atoll.protocol.diloco.layout import ChunkLayout
        from atoll.protocol.membership.bandwidth import Rates
        from atoll.protocol.membership.bandwidth_probe import Prober
        from atoll.protocol.membership.messenger import Messenger, message_limit
        from atoll.protocol.rules.tables.defaults import suggested_chunk
        from atoll.protocol.storage.store import Store
        from atoll.protocol.sync.server import StateServer
        from atoll.protocol.wire.identity import load_or_create_identity
        from atoll.protocol.wire.transport import PeerId

        keep_freed_memory()
        kernels.warm_up()
        options = self.options
        count, size = options["peers"], options["params"]
        self.signer = load_or_create_identity(folder / "key")
        layout = self.layout = ChunkLayout(size, options.get("chunk") or suggested_chunk(size))
        self.codec, self.averages = get_codec(options["codec"]), averages_codec(options["codec"])
        # Touched, so that the pages are there before the round: np.zeros would only promise them.
        self.theta, momentum = np.ones(size, np.float32), np.ones(size, np.float32)
        momentum[:] = 0
        params = np.ones(size, np.float32)
        params[:] = 0
        residual = None
        if not self.codec.lossless:
            residual = np.ones(size, np.float32)
            residual[:] = 0
        state = GlobalState(layout, params, momentum)
        gaussian(self.index, 0, self.theta)
        np.negative(self.theta, out=self.theta)
        rules = {"silence": options.get("silence", 5.0), "max_group": max(count, 2), "quorum": count}
        variants: list[dict[str, Any]] = [options.get("round", {}), {}]
        self.manifest, self.plain = (
            unsigned_manifest(
                "benchmark",
                parameters=size,
                theta0=state.digest().hex(),
                round=rules | more,
                codec={"name": self.codec.name, "error_feedback": 1.0},
                state={"chunk": layout.chunk},
                outer={"optimizer": "nesterov", "lr": 1.0, "momentum": 0.0},
            )
            for more in variants
        )
        self.replica = Replica(self.manifest, layout, self.codec, state, residual=residual)
        self.transport = await bare_transport().create(
            identity_path=folder / "key",
            run_id=self.manifest.run_id,
            seeds=[],
            validator=lambda key, peer, value, expires: True,
            listen=[f"/ip4/{options['hosts'][self.index]}/tcp/0"],
        )
        self.transport.use_threads(min(cores() // count, 2))  # as a node does with its share of the cores
        await self.replica.digest(self.transport)
        self.messenger = Messenger(
            self.transport,
            self._receive,
            silence=self.manifest.round.silence,
            admits=lambda peer: True,
            refused=self._refused,
            limit=message_limit(layout.count),
        )
        await self.messenger.start()
        await self.transport.serve(REDUCE, self._serve_reduce)
        self.checks = Checks(self.transport, self._events, folder, size)
        await self.transport.serve(EVIDENCE, self.checks.evidence.serve)
        self.pusher = Pusher(self.transport)
        await self.transport.serve(STREAMS, self.pusher.serve)
        await self.transport.serve(BARE, self.pusher.serve)
        donor = StateServer(self.transport, Store(MemoryDisk(), self.manifest.run_id, layout), recent=self._recent)
        await donor.start()
        self.rates = Rates(self.transport.now())
        self.prober = Prober(
            self.transport,
            self.rates,
            room=lambda: 60.0 if self.quiet else 0.0,
            partners=lambda: [PeerId(peer) for peer, _ in self.book if peer != self.transport.peer_id],
            known=lambda peer: True,
            refused=self._refused,
            events=self._events,
        )
        await self.prober.start()
        return self.transport.peer_id, self.transport.addresses(), self.transport.daemon_pid

    async def close(self) -> None:
        if hasattr(self, "messenger"):
            await self.messenger.close()
        if hasattr(self, "transport"):
            await self.transport.close()

    async def meet(self, book: list[tuple[str, list[str], int]]) -> tuple[int, int, int]:
        """Learn everyone's addresses; answers the encoded bytes of the fragment as a contribution and as averages (with
        ``sparse`` the most that they can be), and the elements of a chunk."""
        from atoll.protocol.wire.transport import PeerId

        self.book = [(peer, addresses) for peer, addresses, _ in book]
        for peer, addresses in self.book:
            self.transport.learn(PeerId(peer), addresses)
        for peer, _ in self.book[self.index + 1 :]:
            await self._greet(peer)
        sizes = [self.layout.size(i) for i in range(self.layout.count)]
        contribution = sum(map(self.codec.encoded_size, sizes))
        averages = sum(self.averages.average_size(size, len(book)) for size in sizes)
        release_freed_memory()
        return contribution, averages, self.layout.chunk

    async def _greet(self, peer: Any) -> None:
        """Have a connection. The daemons look for one another too, and dials of theirs that cross end in a pause."""
        from atoll.protocol.base.errors import PeerUnreachable

        for left in range(20, -1, -1):
            try:
                await self.pusher.push(peer, STREAMS, 0)
                break
            except PeerUnreachable:
                if not left:
                    raise
                await asyncio.sleep(1)

    # --- as many bytes alone

    async def push(self, size: int, over: str) -> tuple[float, float]:
        """Push ``size`` bytes to each other peer and take as many from each, on one stream a pair and direction of
        opening, as a reduction does. over: ``BARE`` or ``STREAMS``. Answers (start, end)."""
        began = time.monotonic()
        others = [peer for peer, _ in self.book if peer != self.transport.peer_id]
        await asyncio.gather(*(self.pusher.push(peer, over, size) for peer in others))
        return began, time.monotonic()

    async def listen(self) -> int:
        """Be ready for plain TCP connections; answers the port."""
        self.listener = tcp_listener(self.options["hosts"][self.index])
        return int(self.listener.getsockname()[1])

    async def push_tcp(self, size: int, ports: list[int]) -> tuple[float, float]:
        """The same over plain TCP, one connection a pair, as libp2p has: 2 x ``size`` bytes each way."""
        assert self.listener is not None
        began = time.monotonic()
        ends = list(zip(self.options["hosts"], ports, strict=True))
        accepted = receive_tcp(self.listener, self.index, 2 * size)
        await asyncio.gather(accepted, *(send_tcp(end, 2 * size) for end in ends[self.index + 1 :]))
        return began, time.monotonic()

    # --- a round

    def _refused(self, peer: Any, reason: str, fault: Any = None) -> None:
        print(f"peer {self.index}: refused {peer}: {reason}", flush=True)

    def _events(self, event: str, /, **fields: Any) -> None:
        if event in ("refused", "warning", "reassign", "probe"):
            print(f"peer {self.index}: {event} {fields}", flush=True)

    def _receive(self, peer: Any, message: Any) -> None:
        from atoll.protocol.wire.control_messages import Committed
        from atoll.protocol.wire.messages import hash_of

        if isinstance(message, Committed):
            roster = hash_of(message.commit.body.roster)
            if self.current is not None and self.current.roster_id == roster:
                self.current.committed(message.commit)
        elif self.current is not None and getattr(message, "roster", None) == self.current.roster_id:
            self.current.receive(peer, message)
        else:
            self.early.append((peer, message))

    async def _serve_reduce(self, stream: Any) -> None:
        from atoll.protocol.averaging.all_reduce import HELLO_LIMIT, Hello
        from atoll.protocol.wire.messages import decode, hash_of

        hello = decode(await stream.receive(HELLO_LIMIT), Hello, stream.peer)
        roster = hash_of(hello.roster)
        while self.current is None or self.current.roster_id != roster:
            await self.began.wait()
        await self.current.serve(stream, hello)

    def _recent(self, digest: bytes) -> bytes | None:
        return None if self.current is None else self.current.state.averages.held.get(digest)

    async def probe(self) -> None:
        """Measure the own link, as a peer does between rounds."""
        await self.prober.measure(lenient=True)

    async def stated(self) -> tuple[float, float]:
        """What this peer would state of its link, up and down."""
        return self.rates.upload, self.rates.download

    async def round(
        self, number: int, rates: list[tuple[float, float]] | None = None, learn: bool = False, is_mean: bool = False
    ) -> dict[str, Any]:
        """One round with everyone, to its commit. The roster of a number is the same at every peer.

        rates: bytes per second of each peer's link, up and down, as the roster states them; unknown, and equal parts,
        without. learn: whether the peer takes what it sees of this round into account in what it states. is_mean:
        whether to take the plain mean, whatever the options say."""
        from atoll.protocol.averaging.roster_builder import Calling, JoinBallots, make_roster
        from atoll.protocol.averaging.round import Round
        from atoll.protocol.averaging.round_state import RoundServices
        from atoll.protocol.sync.fetcher import Fetcher
        from atoll.protocol.wire.messages import GENESIS, Member, hash_of
        from atoll.protocol.wire.transport import PeerId

        rates = rates or [(0.0, 0.0)] * len(self.book)
        members = [
            Member(peer, bytes([number] * 16), 1000, 50, 100, up, down, True)
            for (peer, _), (up, down) in zip(self.book, rates, strict=True)
        ]
        manifest = self.plain if is_mean else self.manifest
        self.is_robust = manifest.round.robust
        fetcher = Fetcher(self.transport, manifest, self.layout, self.signer, report=self._refused)
        calling = Calling(
            bytes([number] * 16), number, GENESIS, set(), seen=JoinBallots(manifest, self.layout, self.signer)
        )
        calling.entered = {PeerId(member.peer): member for member in members[1:]}
        seal = make_roster(
            calling, members[0], coordinator=PeerId(members[0].peer), manifest=manifest, layout=self.layout
        )
        services = RoundServices(
            self.transport,
            self.messenger,
            self.signer,
            manifest,
            self.replica,
            self._events,
            fetch=fetcher.chunks,
            everyone=lambda: [PeerId(m.peer) for m in members],
            obsolete=lambda: False,
            checks=self.checks,
        )

        profile = cProfile.Profile() if self.options.get("profile") and self.index == 1 else None
        self.sent_before = self.transport.bytes_sent
        used = cpu(os.getpid()), cpu(self.transport.daemon_pid or 0)
        began, loop = time.monotonic(), time.thread_time()
        current = Round(services, seal, bytes(64), hash_of(seal), self.theta)
        self.current = current
        self.began.set()
        self.began = asyncio.Event()
        early, self.early = self.early, []
        for peer, message in early:
            self._receive(peer, message)
        if profile is not None:
            profile.enable()
        self.quiet = False
        commit = await current.run()
        self.quiet = True
        if learn:
            self.rates.round(current.account(), self.transport.now())
        if profile is not None:
            profile.disable()
            profile.dump_stats(self.options["profile"])
        committed = time.monotonic()
        state = current.state
        whole = committed if state.reducing else began + state.averages.whole_since - state.started
        self.commit = commit
        return {
            "parts": [(self._place(seal.members[part.reducer].peer), part.count) for part in seal.parts],
            # Who fetched the last averages from others than their reducers has had them since the commit.
            "began": began,
            "whole": whole,
            "committed": committed,
            "commit": hash_of(commit.body).hex(),
            "contributors": len(commit.votes),
            "loop_cpu": time.thread_time() - loop,
            "cpu": cpu(os.getpid()) - used[0],
            "daemon_cpu": cpu(self.transport.daemon_pid or 0) - used[1],
        }

    async def sent(self) -> int:
        """Bytes that this peer has sent for the last round. To be asked when everyone has ended it: a majority makes
        the commit, and its members may still be sending averages to the others."""
        return self.transport.bytes_sent - self.sent_before

    def _place(self, peer: str) -> int:
        return next(index for index, (known, _) in enumerate(self.book) if known == peer)

    async def let_go(self) -> None:
        """Wait until nothing of an earlier round is left: its averages stay for T, for whoever still reads them."""
        before = None if self.current is None else weakref.ref(self.current)
        self.current = self.commit = None
        deadline = time.monotonic() + 2 * self.manifest.round.silence
        while before is not None and before() is not None and time.monotonic() < deadline:
            await asyncio.sleep(0.1)
            gc.collect()

    async def decode(self) -> tuple[float, float]:
        """Decode the last round's averages, with which averaging tensors in place ends; answers (start, end)."""
        from atoll.protocol.diloco.global_state import spread
        from atoll.protocol.rules.averaged_chunk import unpack

        chunks, params = self.current.averaged(self.commit), self.replica.params

        def one(index: int) -> None:
            into = params[self.layout.span(index)]
            payload = unpack(chunks[index], robust=self.is_robust).payload
            self.averages.decode(payload, into.size, into, is_valid=True)  # It was validated on arrival.

        began = time.monotonic()
        await self.transport.offload(spread, one, range(self.layout.count), 4 * self.layout.chunk)  # As in apply.
        return began, time.monotonic()

    async def reset(self) -> None:
        """Undo :meth:`decode`. This is a separate order, because it would slow down the peers that still decode."""
        self.replica.params[:] = 0

    async def apply(self) -> dict[str, Any]:
        """Apply the last round's commit, as a peer that has paused since the freeze does."""
        from atoll.protocol.wire.messages import hash_of

        chunks = self.current.averaged(self.commit)
        began = time.monotonic()
        share = await self.transport.offload(
            self.replica.apply,
            self.commit.body,
            hash_of(self.commit.body),
            chunks,
            me=self.current.me,
            frozen=self.theta,
            local=self.theta,
        )
        return {"seconds": time.monotonic() - began, "share": share}

    async def judge(self) -> dict[str, Any]:
        """After :meth:`apply` with learning rate 1 on parameters 0, the parameters are minus the mean."""
        self.current = self.commit = None
        np.negative(self.replica.params, out=self.replica.params)
        return verdict(self.index, self.options["peers"], self.replica.params)
