import asyncio
import gc
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.base.errors import (
    DiskFull,
    Fault,
    ManifestError,
    NetworkDown,
    NetworkError,
    PeerMisbehaved,
    PeerUnreachable,
    ResourceError,
    SignatureError,
    StreamClosed,
    TransportError,
    WrongRun,
)
from atoll.protocol.rules.position import START
from atoll.protocol.storage.checkpoints import blob_span
from atoll.protocol.storage.store import Store
from atoll.protocol.sync.client import Declined, ask, fetch_manifest, receive_response, wait_for_manifest
from atoll.protocol.sync.download import RETRIES, DownloadItem
from atoll.protocol.sync.fetcher import Fetcher
from atoll.protocol.sync.messages import (
    PROTOCOL,
    Chain,
    Data,
    GetBlob,
    GetChain,
    GetChunk,
    GetHashes,
    GetHeads,
    GetLineage,
    Heads,
    Missing,
    Request,
    Response,
    Wait,
)
from atoll.protocol.sync.plan import Plan
from atoll.protocol.sync.server import Limits, StateServer, manifest_handler
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, NO_DIGEST, Commit, Head, Vote, encode
from atoll.protocol.wire.transport import PeerId, Stream, Transport
from tests.sim.host import SimTransport
from tests.sim.network import SimNetwork
from tests.support.patching import override

from .stores import CHAIN, POSITIONS, RUN, TIP, filled


def empty() -> Store:
    return Store(MemoryDisk(), RUN.run_id, RUN.layout)


Make = Callable[[Transport], Any]


class World:
    """Donors on a simulated network, and one peer that fetches from them."""

    def __init__(self, **donors: Make | Store) -> None:
        self.network = SimNetwork(seed=1, latency=0.02)
        self.reports: dict[str, str] = {}
        self.faults: dict[str, Fault] = {}
        self.progress: list[tuple[int, int]] = []
        self.names: dict[PeerId, str] = {}
        self.donors: dict[str, Any] = {}
        self._makes = donors

    def run(self, program: Callable[[Transport, Fetcher, list[PeerId]], Awaitable[Any]]) -> Any:
        async def main() -> Any:
            for name, make in self._makes.items():
                host = self.network.host(name)
                self.names[host.peer_id] = name
                await host.run(lambda transport, name=name, make=make: self._serve(transport, name, make))
            return await self.network.host("joiner").run(self._join(program))

        return self.network.run(main())

    async def _serve(self, transport: SimTransport, name: str, make: Make | Store) -> None:
        donor = StateServer(transport, make) if isinstance(make, Store) else make(transport)
        self.donors[name] = donor
        await donor.start()

    def _report(self, peer: PeerId, reason: str, fault: Fault) -> None:
        self.reports.setdefault(self.names[peer], reason)
        self.faults.setdefault(self.names[peer], fault)

    def _join(self, program: Callable[..., Awaitable[Any]]) -> Callable[[SimTransport], Any]:
        async def join(transport: SimTransport) -> Any:
            fetcher = Fetcher(
                transport,
                RUN.manifest,
                RUN.layout,
                RUN.verifier,
                report=self._report,
                progress=lambda done, total: self.progress.append((done, total)),
            )
            return await program(transport, fetcher, list(self.names))

        return join

    def fetch(self, store: Store, current: Head = GENESIS) -> Plan | None:
        async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> Plan | None:
            return await fetcher.fetch_into(store, donors, current)

        plan: Plan | None = self.run(program)
        return plan


def arrived(store: Store, head: Head = TIP) -> None:
    """The store leads to the head, over states and chunks that are the run's own."""
    loaded = store.load(head.id)
    assert loaded is not None
    assert loaded.head == head
    assert loaded.position == RUN.positions[loaded.position.head.id]
    if loaded.state is not None:
        assert loaded.state.digest() == RUN.states[loaded.position.head.id].digest()
    parent = loaded.position.head.id
    for entry in loaded.replay:
        assert entry.parent == parent
        assert len(store.chunks(entry.id)) == RUN.layout.count
        parent = entry.id


# --- honest donors


def test_a_joiner_of_a_young_run_takes_the_log_alone() -> None:
    store = empty()
    plan = World(a=filled(3, ()), b=filled(2, ())).fetch(store)
    assert plan is not None
    assert plan.checkpoint is None
    assert plan.base == GENESIS
    arrived(store, POSITIONS[2].head)


def test_a_joiner_takes_the_newest_attested_checkpoint_and_the_commits_above() -> None:
    store, world = empty(), World(a=filled(), b=filled(), c=filled(12, (8, 12)))
    plan = world.fetch(store)
    assert plan is not None
    assert plan.checkpoint is not None
    # The one at the head itself is attested by nobody yet.
    assert plan.checkpoint.position == POSITIONS[7]
    assert len(plan.steps) == 4
    arrived(store)
    assert world.progress[-1][0] == world.progress[-1][1]
    assert world.reports == {}
    given = [donor.bytes_given for donor in world.donors.values()]
    assert all(given), "each donor does its share"


def test_what_is_here_already_is_not_fetched_again() -> None:
    store, world = filled(9), World(a=filled())
    plan = world.fetch(store, POSITIONS[8].head)
    assert plan is not None
    assert plan.base == POSITIONS[8].head
    assert plan.checkpoint is None
    assert [step.position for step in plan.steps] == POSITIONS[9:]
    arrived(store)
    assert World(a=filled()).fetch(store, TIP) is None
    assert World(a=filled(5)).fetch(store, TIP) is None


def test_one_commit_costs_less_than_a_checkpoint() -> None:
    store = filled(6, ())
    plan = World(a=filled(8, (3, 7))).fetch(store, POSITIONS[5].head)
    assert plan is not None
    assert plan.checkpoint is None
    arrived(store, POSITIONS[7].head)


def test_a_peer_on_another_fork_fetches_the_other_branch_only() -> None:
    store = filled(6, (4,))
    branch = RUN.chain(3, POSITIONS[5], salt=1)
    for commit, chunks, _ in branch[:2]:
        store.append(commit, chunks)
    plan = World(a=filled(12, (2, 4))).fetch(store, branch[1][2].head)
    assert plan is not None
    assert plan.base == POSITIONS[5].head
    arrived(store)
    assert store.load(branch[1][2].head.id) is not None


def test_a_stale_peer_whose_state_is_below_everyones_log_starts_from_a_checkpoint() -> None:
    store = filled(3, ())
    plan = World(a=filled()).fetch(store, POSITIONS[2].head)
    assert plan is not None
    assert plan.checkpoint is not None
    arrived(store)


def test_a_download_goes_on_where_it_broke_off() -> None:
    donor = filled()
    store = empty()

    class Stops(StateServer):
        async def _respond(self, client: Any, request: Request) -> Response:
            if isinstance(request, GetBlob) and request.index == 4:
                raise StreamClosed("gone")
            return await super()._respond(client, request)

    with pytest.raises(TransportError, match="pieces could not be fetched"):
        World(a=lambda transport: Stops(transport, donor)).fetch(store)
    asked: list[int] = []

    class Counts(StateServer):
        async def _respond(self, client: Any, request: Request) -> Response:
            if isinstance(request, GetBlob):
                asked.append(request.index)
            return await super()._respond(client, request)

    World(a=lambda transport: Counts(transport, donor)).fetch(store)
    assert asked == [4, 5]
    arrived(store)


@pytest.mark.parametrize("newer", [False, True])
def test_who_restarts_with_a_damaged_blob_fetches_that_alone(newer: bool, tmp_path: Path) -> None:
    """And the commits above, even where the donors have a newer checkpoint as well: all of that would be more bytes."""
    store = Store.open(tmp_path, RUN.run_id, RUN.layout)
    World(a=filled(9)).fetch(store)
    (held,) = store.checkpoints.all()
    store.close()
    with (tmp_path / held.name).open("r+b") as file:
        file.seek(held.data_at + blob_span(RUN.layout, 4)[0])
        byte = file.read(1)[0]
        file.seek(-1, 1)
        file.write(bytes([byte ^ 0x10]))
    store = Store.open(tmp_path, RUN.run_id, RUN.layout)
    assert store.load() is None, "of what it had it can restore nothing"
    asked: list[tuple[bytes, int]] = []

    class Counts(StateServer):
        async def _respond(self, client: Any, request: Request) -> Response:
            if isinstance(request, GetBlob):
                asked.append((request.checkpoint, request.index))
            return await super()._respond(client, request)

    donor = filled(12, (8, 11) if newer else (4, 8))
    plan = World(a=lambda transport: Counts(transport, donor)).fetch(store)
    assert plan is not None
    assert asked == [(held.id, 4)]
    arrived(store)
    store.close()


def test_commits_that_appear_meanwhile_are_followed() -> None:
    donor, store = filled(9), empty()

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> int:
        current, passes = GENESIS, 0
        while (plan := await fetcher.fetch_into(store, donors, current)) is not None:
            current, passes = plan.head, passes + 1
            if passes < 4:
                donor.append(*CHAIN[8 + passes][:2])
        return passes

    assert World(a=donor).run(program) == 4
    arrived(store)


def test_chunks_of_a_round_come_by_hash_from_whoever_has_them() -> None:
    commit, chunks, _ = CHAIN[11]
    recent = {entry.hash: chunk for entry, chunk in zip(commit.body.chunks, chunks, strict=True)}

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        assert await fetcher.chunk(commit.body.chunks[1].hash, donors) == chunks[1]
        assert await fetcher.chunks(commit.body, donors) == chunks
        with pytest.raises(TransportError, match="1 of 1 pieces"):
            await fetcher.chunk(bytes(32), donors)
        with pytest.raises(TransportError):
            await fetcher.chunk(commit.body.chunks[1].hash, [])

    World(a=filled(5), b=lambda transport: StateServer(transport, empty(), recent=recent.get)).run(program)


def test_a_second_attempt_fetches_only_the_averages_that_the_first_did_not_get() -> None:
    commit, chunks, _ = CHAIN[11]
    *first, last = ((entry.hash, chunk) for entry, chunk in zip(commit.body.chunks, chunks, strict=True))
    served = dict(first)

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        with pytest.raises(TransportError):
            await fetcher.chunks(commit.body, donors)
        served.clear()
        served.update([last])
        assert await fetcher.chunks(commit.body, donors) == chunks
        assert fetcher.unfinished == {}

    World(a=lambda transport: StateServer(transport, empty(), recent=served.get)).run(program)


def test_a_batch_of_commits_that_breaks_off_gives_those_before_the_gap() -> None:
    bodies, chunks = [commit.body for commit, _, _ in CHAIN[2:8]], [chunks for _, chunks, _ in CHAIN[2:8]]

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        assert await fetcher.chunks_of(bodies, donors, lambda _: None) == chunks[:3]
        with pytest.raises(TransportError):
            await fetcher.chunks_of(bodies[3:], donors, lambda _: None)

    World(a=filled(5)).run(program)


def test_nobody_answers() -> None:
    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        with pytest.raises(PeerUnreachable):
            await fetcher.plan([PeerId("nobody")], GENESIS, {NO_DIGEST: GENESIS})

    world = World()
    world.names[PeerId("nobody")] = "nobody"
    world.run(program)


def test_a_full_disk_reaches_the_caller_and_stops_the_transfer() -> None:
    store = Store(MemoryDisk(2000), RUN.run_id, RUN.layout)
    with pytest.raises(DiskFull):
        World(a=filled(), b=filled()).fetch(store)


# --- others


class Late(StateServer):
    """Takes its time to say what head it has."""

    def __init__(self, transport: Transport, source: Store, seconds: float) -> None:
        super().__init__(transport, source)
        self._seconds = seconds

    async def _respond(self, client: Any, request: Request) -> Response:
        if isinstance(request, GetHeads):
            await asyncio.sleep(self._seconds)
        return await super()._respond(client, request)


class Liar(StateServer):
    """Answers as ``twist`` says."""

    def __init__(self, transport: Transport, source: Store, twist: Callable[[Request, Response], Response]) -> None:
        super().__init__(transport, source)
        self._twist = twist

    async def _respond(self, client: Any, request: Request) -> Response:
        return self._twist(request, await super()._respond(client, request))


class Wedged(StateServer):
    """Takes requests of one kind and never answers."""

    def __init__(self, transport: Transport, source: Store, kind: type) -> None:
        super().__init__(transport, source)
        self._kind = kind

    async def _respond(self, client: Any, request: Request) -> Response:
        if isinstance(request, self._kind):
            await asyncio.sleep(1e6)
        return await super()._respond(client, request)


class Slow(Wedged):
    """Takes its time to answer requests of one kind."""

    async def _respond(self, client: Any, request: Request) -> Response:
        if isinstance(request, self._kind):
            await asyncio.sleep(1.5 * SILENCE)
        return await StateServer._respond(self, client, request)


class Truncating(StateServer):
    """Ends the stream after two pieces, silently."""

    async def _respond(self, client: Any, request: Request) -> Response:
        self.pieces = getattr(self, "pieces", 0) + isinstance(request, GetBlob | GetChunk)
        if self.pieces > 2:
            raise StreamClosed("gone")
        return await super()._respond(client, request)


def flipped(request: Request, response: Response) -> Response:
    if isinstance(response, Data) and isinstance(request, GetBlob | GetChunk):
        return Data(bytes([response.data[0] ^ 1]) + response.data[1:])
    return response


def shortened(request: Request, response: Response) -> Response:
    return Data(response.data[:-1]) if isinstance(response, Data) else response


def too_long(request: Request, response: Response) -> Response:
    return Data(response.data + bytes(5000)) if isinstance(response, Data) else response


def of_another_kind(request: Request, response: Response) -> Response:
    return Heads(TIP, [], b"", False) if isinstance(response, Data) else response


def wrong_hashes(request: Request, response: Response) -> Response:
    return (
        Data(bytes(len(response.data))) if isinstance(request, GetHashes) and isinstance(response, Data) else response
    )


def missing(request: Request, response: Response) -> Response:
    return Missing() if isinstance(response, Data) else response


def boasting(request: Request, response: Response) -> Response:
    if isinstance(response, Heads):
        return msgspec.structs.replace(response, best=msgspec.structs.replace(response.best, weight=1 << 62))
    return response


def inventing(request: Request, response: Response) -> Response:
    return Heads(Head(b"x" * 32, 1 << 60, 1 << 60, 1, 1), [], b"", False) if isinstance(response, Heads) else response


def tampered(request: Request, response: Response) -> Response:
    """A commit whose body was changed, under the old votes."""
    if isinstance(response, Chain) and response.commits:
        commit = msgspec.msgpack.decode(response.commits[-1], type=Commit)
        body = msgspec.structs.replace(commit.body, state=b"s" * 32)
        return Chain([*response.commits[:-1], encode(Commit(body, commit.votes))])
    return response


def outvoted(request: Request, response: Response) -> Response:
    """A commit with one vote of three."""
    if isinstance(response, Chain) and response.commits:
        commit = msgspec.msgpack.decode(response.commits[0], type=Commit)
        return Chain([encode(Commit(commit.body, commit.votes[:1])), *response.commits[1:]])
    return response


def unsigned(request: Request, response: Response) -> Response:
    if isinstance(response, Chain) and response.commits:
        commit = msgspec.msgpack.decode(response.commits[0], type=Commit)
        votes = [Vote(vote.member, bytes(32)) for vote in commit.votes]
        return Chain([encode(Commit(commit.body, votes)), *response.commits[1:]])
    return response


def with_a_gap(request: Request, response: Response) -> Response:
    return Chain([*response.commits[:1], *response.commits[2:]]) if isinstance(response, Chain) else response


def cut_off(request: Request, response: Response) -> Response:
    return Chain(response.commits[:1]) if isinstance(response, Chain) else response


def repeating(request: Request, response: Response) -> Response:
    return Chain(response.commits[:1] * 3) if isinstance(response, Chain) else response


def no_commits(request: Request, response: Response) -> Response:
    return Chain([]) if isinstance(response, Chain) else response


LIES = [
    flipped, shortened, too_long, of_another_kind, wrong_hashes, boasting, inventing, tampered, outvoted, unsigned,
    with_a_gap, repeating, no_commits,
]  # fmt: skip


@pytest.mark.parametrize("twist", LIES)
def test_a_liar_among_honest_donors_is_found_and_named(twist: Callable[[Request, Response], Response]) -> None:
    honest, store = filled(11), empty()
    # The liar has the best head, so it is asked first, and alone has the last commit's chunks.
    world = World(liar=lambda transport: Liar(transport, filled(), twist), a=honest, b=honest)

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> Plan | None:
        for _ in range(2):
            try:
                return await fetcher.fetch_into(store, donors, GENESIS)
            except TransportError:
                # What was good has arrived, and the liar is not asked again.
                assert store.best().height >= 8
        return None

    plan = world.run(program)
    assert plan is not None
    # Where hashes do not fit a commit, that may be what is false: of such a donor the rest is taken.
    assert plan.head == (TIP if twist is wrong_hashes else POSITIONS[10].head)
    arrived(store, plan.head)
    assert list(world.reports) == ["liar"]


@pytest.mark.parametrize("twist", LIES)
def test_liars_alone_bring_nothing_in(twist: Callable[[Request, Response], Response]) -> None:
    store = empty()
    world = World(liar=lambda transport: Liar(transport, filled(), twist))
    with pytest.raises(TransportError):
        world.fetch(store)
    assert store.load() is None
    assert "liar" in world.reports


@pytest.mark.parametrize(
    "twist", [flipped, shortened, too_long, of_another_kind, wrong_hashes, missing], ids=lambda twist: twist.__name__
)
@pytest.mark.parametrize("liars", [1, 3])
def test_pieces_come_from_the_honest_in_the_end(twist: Callable[[Request, Response], Response], liars: int) -> None:
    store = empty()
    makes: dict[str, Make | Store] = {
        f"liar{i}": lambda transport: Liar(transport, filled(), twist) for i in range(liars)
    }
    world = World(**makes, honest=filled())
    plan = world.fetch(store)
    assert plan is not None
    assert plan.head == TIP
    arrived(store)
    assert "honest" not in world.reports


def test_who_has_a_damaged_commit_is_no_liar_and_not_followed() -> None:
    """A page ends before its bounds only there."""
    store = empty()
    world = World(a=lambda transport: Liar(transport, filled(), cut_off), b=filled(11))
    plan = world.fetch(store)
    assert plan is not None
    arrived(store, POSITIONS[10].head)
    assert world.faults == {"a": Fault.SLOW}


class Dawdling(StateServer):
    """Lets wait for answers to questions of one kind, almost too long, and says so every second."""

    kind: type = GetChain
    asked = 0

    async def _answer(self, client: Any, frame: bytes, request: Request) -> None:
        if isinstance(request, self.kind):
            self.asked += 1
            for _ in range(int(4 * SILENCE)):
                await client.stream.send(encode(Wait()))
                await asyncio.sleep(1.0)
        await super()._answer(client, frame, request)


@pytest.mark.parametrize("full", [False, True])
def test_a_log_in_many_pages_keeps_nobody_out_for_long(full: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """At a commit a page the twelve took 12 times 8 s, and a longer one days; also where that is all that a page may
    have."""
    if full:
        monkeypatch.setattr("atoll.protocol.sync.server.PAGE_COMMITS", 1)
        monkeypatch.setattr("atoll.protocol.sync.log_reader.PAGE_COMMITS", 1)
        monkeypatch.setattr("atoll.protocol.sync.log_reader.SLOWEST", 1e9)
        monkeypatch.setattr("atoll.protocol.sync.log_reader.WAY", 15)

    class Paging(Dawdling):
        async def _respond(self, client: Any, request: Request) -> Response:
            return cut_off(request, await super()._respond(client, request))

    store = empty()
    world = World(a=lambda transport: Paging(transport, filled(12, ())), b=filled(11))
    world.fetch(store)
    arrived(store, POSITIONS[10].head)
    assert world.faults == {"a": Fault.SLOW}
    assert world.network.loop.clock < (17 if full else 6) * SILENCE


def test_who_has_let_go_of_a_part_of_its_log_meanwhile_is_no_liar(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("atoll.protocol.sync.server.PAGE_COMMITS", 2)
    monkeypatch.setattr("atoll.protocol.sync.log_reader.PAGE_COMMITS", 2)

    class Tidying(StateServer):
        async def _respond(self, client: Any, request: Request) -> Response:
            response = await super()._respond(client, request)
            if isinstance(request, GetChain) and request.first == 3 and not self.tidied:
                self.tidied = True
                return msgspec.structs.replace(response, commits=response.commits[1:])
            return response

        tidied = False

    store = empty()

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        with pytest.raises(TransportError):
            await fetcher.fetch_into(store, donors, GENESIS)
        await fetcher.fetch_into(store, donors, GENESIS)

    world = World(a=lambda transport: Tidying(transport, filled(12, ())))
    world.run(program)
    arrived(store)
    assert world.faults == {"a": Fault.SLOW}


def test_who_claims_many_checkpoints_keeps_nobody_waiting_for_each(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Fetcher, "averages_size", lambda self, bodies: 10_000 * len(bodies))

    class Boasting(Dawdling):
        kind = GetHashes

        async def _respond(self, client: Any, request: Request) -> Response:
            response = await super()._respond(client, request)
            if isinstance(response, Heads):
                return msgspec.structs.replace(response, checkpoints=[position.head for position in POSITIONS])
            return response

    store = empty()
    world = World(a=lambda transport: Boasting(transport, filled(12, ())), b=filled(12, (1, 2)))
    world.fetch(store)
    arrived(store)
    assert world.donors["a"].asked <= 3
    assert world.network.loop.clock < 14 * SILENCE


@pytest.mark.parametrize("kind", [GetHeads, GetChain, GetHashes, GetBlob, GetChunk, GetLineage])
def test_a_donor_that_stops_is_replaced(kind: type) -> None:
    store = empty()
    world = World(wedged=lambda transport: Wedged(transport, filled(), kind), a=filled())
    world.fetch(store)
    arrived(store)
    assert world.network.loop.clock < 40 * RUN.manifest.round.silence
    assert set(world.reports) <= {"wedged"}


SILENCE = RUN.manifest.round.silence


@pytest.mark.parametrize(("kind", "late"), [(GetChain, 0.0), (GetChain, 0.5 * SILENCE), (GetHashes, 0.0)])
def test_a_donor_that_dies_after_its_offer_costs_t_where_another_can_stand_in(kind: type, late: float) -> None:
    """It cost 2T: longer than a round. Who cannot be done without still has 2T."""

    def planned(**donors: Callable[[Transport], StateServer]) -> tuple[float, World]:
        took: list[float] = []

        async def program(transport: Transport, fetcher: Fetcher, peers: list[PeerId]) -> Plan | None:
            began = transport.now()
            plan = await fetcher.plan(peers, GENESIS, empty().restorable())
            took.append(transport.now() - began)
            return plan

        world = World(**donors)
        plan = world.run(program)
        assert plan is not None
        assert plan.head == TIP
        return took[0], world

    took, world = planned(
        wedged=lambda transport: Wedged(transport, filled(), kind),
        other=lambda transport: Late(transport, filled(), late),
    )
    assert SILENCE <= took < 1.6 * SILENCE
    assert set(world.reports) == {"wedged"}
    took, world = planned(slow=lambda transport: Slow(transport, filled(), kind))
    assert took > 1.5 * SILENCE
    assert world.reports == {}


def test_who_does_not_say_what_head_it_has_holds_up_nobody() -> None:
    """Waiting for it took 2T: longer than a round, so that who was behind came to a head of the past, again and again
    (seeds 6046 and 5024 of tests.churn: peers behind NAT that cannot reach one another)."""
    took: list[float] = []

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> Plan | None:
        began = transport.now()
        plan = await fetcher.plan(donors, GENESIS, empty().restorable())
        took.append(transport.now() - began)
        return plan

    world = World(
        mute=lambda transport: Wedged(transport, filled(), GetHeads),
        late=lambda transport: Late(transport, filled(), 0.1 * SILENCE),
        a=filled(11),
    )
    plan = world.run(program)
    assert plan is not None
    assert plan.head == TIP, "others have a moment longer than the first"
    # T/5, and eight ways of 0.02 s: to ask, for the log, for the hashes of a checkpoint.
    assert took[0] < 0.5 * SILENCE
    assert world.reports == {}


@pytest.mark.parametrize("twist", [inventing, missing], ids=lambda twist: twist.__name__)
def test_a_liar_that_is_first_to_answer_does_not_keep_the_late_from_being_heard(
    twist: Callable[[Request, Response], Response],
) -> None:
    def lying(transport: Transport) -> StateServer:
        return Liar(transport, filled(), twist)

    store = empty()
    world = World(
        liar=lying,
        mute=lambda transport: Wedged(transport, filled(), GetHeads),
        late=lambda transport: Late(transport, filled(), SILENCE),
    )
    plan = world.fetch(store)
    assert plan is not None
    assert plan.head == TIP
    arrived(store)
    assert "late" not in world.reports
    alone = World(liar=lambda transport: Liar(transport, filled(), inventing), late=lambda t: Late(t, empty(), SILENCE))
    with pytest.raises(TransportError, match="better chain, but it could not be verified"):
        alone.fetch(empty())


def test_who_is_first_and_has_nothing_better_is_not_the_last_word() -> None:
    store = filled(8)
    world = World(a=filled(8), b=filled(3), late=lambda transport: Late(transport, filled(), SILENCE))
    plan = world.fetch(store, POSITIONS[7].head)
    assert plan is not None
    assert plan.head == TIP


def test_donors_that_end_the_stream_are_replaced() -> None:
    store = empty()
    world = World(one=lambda transport: Truncating(transport, filled()), two=filled())
    world.fetch(store)
    arrived(store)
    assert set(world.reports) <= {"one"}


class LateLiar(StateServer):
    """Gives two sound pieces, then false ones."""

    async def _respond(self, client: Any, request: Request) -> Response:
        response = await super()._respond(client, request)
        self.pieces = getattr(self, "pieces", 0) + isinstance(request, GetBlob | GetChunk)
        return response if self.pieces <= 2 else flipped(request, response)


@pytest.mark.parametrize(("kind", "fault"), [(LateLiar, Fault.HOSTILE), (Truncating, Fault.GONE), (Wedged, Fault.SLOW)])
def test_a_donor_that_fails_in_the_middle_is_named_replaced_and_what_it_gave_is_kept(
    kind: type[StateServer], fault: Fault
) -> None:
    store = empty()
    more = (GetHashes,) if kind is Wedged else ()
    world = World(bad=lambda transport: kind(transport, filled(), *more), good=filled())
    world.fetch(store)
    arrived(store)
    assert world.faults == {"bad": fault}
    if kind is not Wedged:
        alone = World(good=filled())
        alone.fetch(empty())
        assert world.donors["good"].bytes_given < alone.donors["good"].bytes_given


class FailingDisk(MemoryDisk):
    """Reads no averaged chunk any more."""

    error: BaseException | None = None

    def read(self, name: str, offset: int = 0, length: int = 1 << 62) -> bytes:
        if self.error is not None and offset:
            raise self.error
        return super().read(name, offset, length)


@pytest.mark.parametrize("error", [OSError(5, "input/output error"), MemoryError(), ResourceError("too many files")])
def test_a_donor_whose_own_disk_or_memory_fails_is_no_liar_and_blames_nobody(error: BaseException) -> None:
    disk, warned, refused = FailingDisk(), list[str](), list[str]()
    sick = filled(disk=disk)
    disk.error = error

    def make(transport: Transport) -> StateServer:
        return StateServer(transport, sick, warn=warned.append, refused=lambda peer, reason: refused.append(reason))

    store = empty()
    world = World(sick=make, well=filled())
    world.fetch(store)
    arrived(store)
    assert refused == []
    assert Fault.HOSTILE not in world.faults.values()
    # What the store cannot read it drops from its log, with a warning of its own.
    assert bool(warned) != isinstance(error, OSError)


def test_a_network_that_is_down_here_says_nothing_about_donors() -> None:
    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        opening = transport.open
        starts = empty().restorable()

        async def down(*_: Any, **__: Any) -> Stream:
            raise NetworkDown("the own p2p daemon is restarting")

        override(transport, "open", down)
        with pytest.raises(NetworkDown):
            await fetcher.plan(donors, GENESIS, starts)
        override(transport, "open", opening)
        plan = await fetcher.plan(donors, GENESIS, starts)
        assert plan is not None
        override(transport, "open", down)
        with pytest.raises(NetworkDown):
            await fetcher.chunks(plan.steps[-1].commit.body, donors)
        override(transport, "open", opening)
        assert await fetcher.chunks(plan.steps[-1].commit.body, donors)

    world = World(a=filled(), b=filled())
    world.run(program)
    assert world.reports == {}


def test_a_slow_donor_does_not_hold_up_the_others() -> None:
    store = empty()
    slow = Limits(rate=3000.0, burst=100.0, request_cost=0.0)
    world = World(slow=lambda transport: StateServer(transport, filled(), limits=slow), a=filled(), b=filled())
    world.fetch(store)
    arrived(store)
    alone = World(slow=lambda transport: StateServer(transport, filled(), limits=slow))
    store = empty()
    alone.fetch(store)
    arrived(store)
    assert alone.reports == {}
    assert world.network.loop.clock < alone.network.loop.clock


def test_a_slow_downlink_gets_no_piece_twice() -> None:
    blobs = [bytes([number]) * 10_000 for number in range(13)]
    held = {blake3(blob).digest(): blob for blob in blobs}
    pieces = [DownloadItem(index, name, GetChunk(name), 10_000) for index, name in enumerate(held)]

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        world.network.hosts["joiner"].bandwidth(upload=1e6, download=20_000)
        await fetcher._downloader.collect(pieces, donors, lambda index, data: None)

    def serve(name: bytes) -> bytes:
        asked.append(name)
        return held[name]

    asked: list[bytes] = []
    donors = {name: lambda transport: StateServer(transport, empty(), recent=serve) for name in "abcd"}
    world = World(**donors)
    world.run(program)
    assert sorted(asked) == sorted(held)


@settings(max_examples=40, deadline=None)
@given(st.binary(max_size=200))
def test_no_request_harms_a_donor(frame: bytes) -> None:
    donor = filled()

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        stream = await transport.open(donors[0], PROTOCOL, timeout=5)
        await stream.send(frame)
        with pytest.raises(StreamClosed):
            await stream.receive()
        await stream.close()
        assert (await ask(transport, donors[0], GetHeads(), Heads, limit=4096, patience=5)).best == TIP

    World(a=donor).run(program)


def test_requests_for_what_is_not_there() -> None:
    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        checkpoint = POSITIONS[7].head.id
        for request in (
            GetChain(bytes(32), 0),
            GetChain(TIP.id, 13),
            GetHashes(bytes(32)),
            GetBlob(bytes(32), 0),
            GetBlob(checkpoint, 6),
            GetBlob(checkpoint, 1 << 60),
            GetChunk(bytes(32)),
        ):
            with pytest.raises(TransportError, match="does not have it"):
                await ask(transport, donors[0], request, Data, limit=4096, patience=5)

    World(a=filled()).run(program)


def test_a_donor_keeps_its_limits() -> None:
    limits = Limits(streams=3, streams_per_peer=2, rate=1000.0, burst=1.0, busy_share=0.25, request_cost=0.0)
    busy = False

    def make(transport: Transport) -> StateServer:
        return StateServer(transport, filled(), limits=limits, busy=lambda: busy)

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        nonlocal busy
        open_streams: list[Stream] = [await transport.open(donors[0], PROTOCOL, timeout=5) for _ in range(2)]
        for stream in open_streams:
            await stream.send(encode(GetHeads()))
            await stream.receive()
        with pytest.raises(TransportError, match="refuses: you have 2 streams already"):
            await ask(transport, donors[0], GetHeads(), Heads, limit=4096, patience=5)
        for stream in open_streams:
            await stream.close()
        await asyncio.sleep(1)
        request = GetBlob(POSITIONS[7].head.id, 0)

        async def seconds() -> float:
            began = transport.now()
            await ask(transport, donors[0], request, Data, limit=4096, patience=5)
            await ask(transport, donors[0], request, Data, limit=4096, patience=5)
            return transport.now() - began

        free = await seconds()
        assert 0.9 < free < 2.5
        await asyncio.sleep(10)
        busy = True
        slow = await seconds()
        assert 3 * free < slow < 5 * free

    world = World(a=make)
    world.run(program)
    assert world.donors["a"].in_use() == ({POSITIONS[7].head.id}, None)


def test_who_asks_and_leaves_takes_nobodys_turn() -> None:
    """What was never sent was counted as given: a few who asked for much and left kept all others waiting."""
    limits = Limits(rate=1000.0, burst=1.0, request_cost=0.0)

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        request = GetBlob(POSITIONS[7].head.id, 0)
        for _ in range(100):
            stream = await transport.open(donors[0], PROTOCOL, timeout=5)
            await stream.send(encode(request))
            await asyncio.sleep(0.1)
            await stream.close()
        await asyncio.sleep(2)
        began = transport.now()
        await ask(transport, donors[0], request, Data, limit=4096, patience=60)
        assert transport.now() - began < 5

    World(a=lambda transport: StateServer(transport, filled(), limits=limits)).run(program)


def test_a_client_keeps_what_it_still_needs_and_no_more() -> None:
    """Many minutes after the checkpoint, the commits above it are still there; those that it has go, and so does
    everything once it is gone."""
    limits = Limits(hold=120.0)
    store = filled(12, (4,))

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        donor = world.donors["a"]

        async def get(request: Any, kind: Any = Data) -> None:
            await ask(transport, donors[0], request, kind, limit=1 << 16, patience=5)

        await get(GetChain(TIP.id, 1), Chain)
        assert donor.in_use() == (set(), None), "it has nothing that it could go on from"
        await get(GetBlob(POSITIONS[3].head.id, 0))
        assert donor.in_use() == ({POSITIONS[3].head.id}, None)
        for height in range(5, 9):
            await asyncio.sleep(100)
            await get(GetChunk(CHAIN[height - 1][0].body.chunks[0].hash))
        assert donor.in_use() == (set(), 7), "the one before was asked for less than 120 s ago"
        assert donor.in_use(POSITIONS[7].head.outer_step) == (set(), 8)
        assert donor.in_use(POSITIONS[7].head.outer_step + 1) == (set(), None), "too old for anybody"
        await asyncio.sleep(100)
        await get(GetChain(TIP.id, 9), Chain)
        assert donor.in_use() == (set(), 8)
        await asyncio.sleep(119)
        assert donor.in_use() == (set(), 9)
        await asyncio.sleep(2)
        assert donor.in_use() == (set(), None)

    world = World(a=lambda transport: StateServer(transport, store, limits=limits))
    world.run(program)


def test_what_is_being_given_stays_however_long_that_takes() -> None:
    limits = Limits(rate=4.0, burst=1.0, request_cost=0.0, hold=5.0)
    chunk = CHAIN[5][0].body.chunks[0].hash

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        await ask(transport, donors[0], GetHeads(), Heads, limit=4096, patience=5)  # the next answer waits its turn
        given = asyncio.create_task(ask(transport, donors[0], GetChunk(chunk), Data, limit=1 << 16, patience=60))
        await asyncio.sleep(20)
        assert not given.done()
        assert world.donors["a"].in_use() == (set(), 6)
        await given
        await asyncio.sleep(6)
        assert world.donors["a"].in_use() == (set(), None)

    world = World(a=lambda transport: StateServer(transport, filled(), limits=limits))
    world.run(program)


def test_a_request_waits_once_for_the_thread_that_reads() -> None:
    """It waited twice: to note what the client uses, and for the answer. An old chunk was looked for twice, too."""
    requests: list[tuple[Any, type]] = [
        (GetHeads(), Heads),
        (GetChain(TIP.id, 9), Chain),
        (GetHashes(POSITIONS[7].head.id), Data),
        (GetBlob(POSITIONS[7].head.id, 0), Data),
        (GetChunk(CHAIN[8][0].body.chunks[0].hash), Data),
    ]

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        world.network.offload_seconds = lambda *_: 1.0
        for request, kind in requests:
            began = transport.now()
            await ask(transport, donors[0], request, kind, limit=1 << 16, patience=5)
            assert 1.0 < transport.now() - began < 1.5, request

    world = World(a=filled())
    world.run(program)


def test_members_of_a_round_have_places_and_chunks_at_once_and_joiners_the_rest() -> None:
    """All places are taken by joiners with long answers outstanding: a member still gets a chunk of the round at
    once, and no joiner less than its share of the rate."""
    chunk = b"averaged" * 100
    limits = Limits(streams=2, rate=1000.0, burst=1.0, busy_share=0.25, request_cost=0.0)

    def make(transport: Transport) -> StateServer:
        return StateServer(
            transport,
            filled(),
            limits=limits,
            busy=lambda: True,
            member=lambda peer: peer == "sim-joiner",
            recent={b"c" * 32: chunk}.get,
        )

    blob = GetBlob(POSITIONS[7].head.id, 0)
    world = World(a=make)
    seconds: dict[str, float] = {}

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        async def join(other: SimTransport) -> None:
            began = other.now()
            stream = await other.open(donors[0], PROTOCOL, timeout=5)
            for _ in range(2):
                await stream.send(encode(blob))
            for _ in range(2):
                await receive_response(other, stream, 4096, 60)
            seconds[str(other.peer_id)] = other.now() - began
            await stream.close()

        tasks = [world.network.host(f"other{i}").run(join) for i in range(2)]
        await asyncio.sleep(0.5)
        with pytest.raises(Declined, match="all places are taken"):
            await world.network.host("late").run(lambda t: ask(t, donors[0], blob, Data, limit=4096, patience=60))
        began = transport.now()
        given = await ask(transport, donors[0], GetChunk(b"c" * 32), Data, limit=4096, patience=5)
        assert given.data == chunk
        assert transport.now() - began < 0.5
        # Once; who asks for the same again waits like everyone.
        await ask(transport, donors[0], GetChunk(b"c" * 32), Data, limit=4096, patience=60)
        assert transport.now() - began > 2.0
        await asyncio.gather(*tasks)

    world.run(program)
    # Four blobs of 1 kB and one chunk of 0.8 kB, at 250 bytes per second.
    assert all(seconds_ < 5 * 1100 / 250 for seconds_ in seconds.values())


@pytest.mark.parametrize(
    ("limits", "request_", "refusal"),
    [
        (Limits(streams=2, spare=10.0), GetBlob(POSITIONS[7].head.id, 0), "all places are taken"),
        (Limits(asking=2, spare=10.0), GetHeads(), "too many others ask"),
    ],
    ids=["fetching", "asking"],
)
def test_who_asks_for_nothing_loses_its_place_to_who_finds_none(limits: Limits, request_: Any, refusal: str) -> None:
    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        idle = [await transport.open(donors[0], PROTOCOL, timeout=5) for _ in range(2)]
        for stream in idle:
            await stream.send(encode(request_))
            await stream.receive()

        async def join(other: SimTransport) -> None:
            await ask(other, donors[0], request_, Data | Heads, limit=4096, patience=5)  # type: ignore[arg-type]

        async def look(other: SimTransport) -> Heads:
            return await ask(other, donors[0], GetHeads(), Heads, limit=4096, patience=5)

        joiner = world.network.host("other")
        await asyncio.sleep(5)
        with pytest.raises(Declined, match=refusal):
            await joiner.run(join)
        if limits.asking > 2:
            assert (await joiner.run(look)).best == TIP, "it may see that the run lives all the same"
        await asyncio.sleep(6)
        await idle[1].send(encode(request_))
        await idle[1].receive()
        await joiner.run(join)
        with pytest.raises(StreamClosed):
            await idle[0].receive()
        await idle[1].send(encode(request_))
        await idle[1].receive()

    world = World(a=lambda transport: StateServer(transport, filled(), limits=limits))
    world.run(program)


def test_a_place_is_kept_for_a_moment_between_two_streams_of_a_client() -> None:
    """A state comes commit by commit, each on a stream of its own; others must not take the place in between."""
    blob = GetBlob(POSITIONS[7].head.id, 0)

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> None:
        async def fetch(other: Transport) -> Data:
            return await ask(other, donors[0], blob, Data, limit=4096, patience=5)

        rival = world.network.host("rival")
        for _ in range(3):
            await fetch(transport)
            await asyncio.sleep(0.5)
            with pytest.raises(Declined, match="all places are taken"):
                await rival.run(fetch)
        await asyncio.sleep(1)
        await rival.run(fetch)
        with pytest.raises(Declined, match="all places are taken"):
            await fetch(transport)

    world = World(a=lambda transport: StateServer(transport, filled(), limits=Limits(streams=1)))
    world.run(program)


def test_strangers_are_refused() -> None:
    refused: list[str] = []

    def make(transport: Transport) -> StateServer:
        return StateServer(
            transport, filled(), admits=lambda peer: False, refused=lambda peer, reason: refused.append(reason)
        )

    with pytest.raises(PeerUnreachable):
        World(a=make).fetch(empty())
    assert refused


# --- the manifest


def serve_and_fetch(toml: bytes, run_id: bytes) -> bytes:
    class Serves:
        def __init__(self, transport: Transport) -> None:
            self.transport = transport

        async def start(self) -> None:
            await self.transport.serve("manifest/1", manifest_handler(toml))

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> bytes:
        return await fetch_manifest(transport, donors[0], run_id)

    found: bytes = World(a=Serves).run(program)
    return found


def test_the_manifest_comes_from_its_address_alone() -> None:
    signed = RUN.manifest.sign(Ed25519Signer.from_seed(b"o" * 32))
    toml = signed.to_toml().encode()
    assert serve_and_fetch(toml, signed.run_id) == toml
    with pytest.raises(WrongRun, match="current address"):
        serve_and_fetch(toml, b"r" * 32)
    with pytest.raises(SignatureError):
        serve_and_fetch(RUN.manifest.to_toml().encode(), RUN.run_id)
    with pytest.raises(ManifestError):
        serve_and_fetch(b"not = a manifest", RUN.run_id)
    with pytest.raises(PeerMisbehaved):
        serve_and_fetch(toml + b"#" * (1 << 19), signed.run_id)


def test_the_manifest_is_asked_for_again_until_the_time_is_up() -> None:
    signed = RUN.manifest.sign(Ed25519Signer.from_seed(b"o" * 32))
    answer = manifest_handler(signed.to_toml().encode())

    def fetch(run_id: bytes, drops: int) -> tuple[bytes | type, int]:
        requests: list[Stream] = []

        class Flaky:
            def __init__(self, transport: Transport) -> None:
                self.transport = transport

            async def start(self) -> None:
                await self.transport.serve("manifest/1", self.handle)

            async def handle(self, stream: Stream) -> None:
                requests.append(stream)
                await (answer(stream) if len(requests) > drops else stream.close())

        async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> bytes | type:
            address: Any = SimpleNamespace(run_id=run_id, peer_ids=donors)
            try:
                return (await wait_for_manifest(transport, address, 60.0)).run_id
            except NetworkError as error:
                return type(error)

        return World(a=Flaky).run(program), len(requests)

    assert fetch(signed.run_id, drops=2) == (signed.run_id, 3)
    assert fetch(signed.run_id, drops=1000)[0] is NetworkError
    assert fetch(b"r" * 32, drops=0) == (WrongRun, 1)


def test_genesis_is_no_head_to_fetch() -> None:
    assert START.head == GENESIS
    assert World(a=empty()).fetch(empty()) is None


# --- the network's own faults


def on_slow_links(world: World, fault: Callable[[World], None], at: float) -> tuple[Plan | None, Store, str]:
    """Fetch with 4 kB/s for each donor, so that the transfer takes seconds; ``fault`` strikes on the way."""
    store = empty()

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> Plan | None:
        world.network.at(transport.now() + at, lambda: fault(world))
        return await fetcher.fetch_into(store, donors, GENESIS)

    plan = world.run(program)
    return plan, store, world.network.trace.hexdigest()


def crash(world: World) -> None:
    world.network.hosts["a"].crash(power_cut=True)


def kill(world: World) -> None:
    world.network.hosts["a"].crash()


def freeze(world: World) -> None:
    world.network.hosts["a"].freeze()


@pytest.mark.parametrize("fault", [crash, kill, freeze])
@pytest.mark.parametrize("at", [0.01, 0.1, 0.3, 0.6, 1.0])
def test_a_donor_that_dies_at_any_moment(fault: Callable[[World], None], at: float) -> None:
    def make() -> World:
        slow = Limits(rate=4000.0, burst=100.0)
        return World(
            a=lambda transport: StateServer(transport, filled(), limits=slow),
            b=lambda transport: StateServer(transport, filled(), limits=slow),
        )

    world = make()
    plan, store, trace = on_slow_links(world, fault, at)
    assert plan is not None
    arrived(store)
    assert set(world.reports) <= {"a"}
    assert on_slow_links(make(), fault, at)[2] == trace, "one seed, one run"


def download(world: World, fault: Callable[[World], None], *times: float) -> tuple[float, bool]:
    """A checkpoint is fetched, and ``fault`` strikes so many seconds after the beginning: how long it took, and whether
    it is there."""

    async def program(transport: Transport, fetcher: Fetcher, donors: list[PeerId]) -> tuple[float, bool]:
        store = empty()
        plan = await fetcher.plan(donors, GENESIS, store.restorable())
        assert plan is not None
        assert plan.checkpoint is not None
        began = transport.now()
        for at in times:
            world.network.at(began + at, lambda: fault(world))
        with suppress(TransportError):
            await fetcher.download(plan.checkpoint, store)
        return transport.now() - began, store.load(plan.base.id) is not None

    result: tuple[float, bool] = world.run(program)
    return result


def slowly(rate: float) -> Make:
    return lambda transport: StateServer(transport, filled(), limits=Limits(rate=rate, burst=100.0, request_cost=0.0))


def reset(world: World) -> None:
    """All streams of the donor break, and that is all."""
    for wire in list(world.network.hosts["a"].transport.nic.wires.values()):
        wire.reset("a moment without a network")


def test_a_donor_whose_stream_breaks_is_asked_again() -> None:
    """It was lost for the whole transfer, which may take hours."""

    def world() -> World:
        return World(a=slowly(1000.0), slow=slowly(300.0))

    whole, _ = download(world(), reset)
    took, there = download(world(), reset, 2.0)
    assert there
    assert took < whole + SILENCE
    # Whoever has given something since has as many chances as before.
    assert download(World(a=slowly(300.0)), reset, *range(4, 4 * (RETRIES + 3), 4))[1]


def test_a_donor_that_returns_after_many_retries_is_asked_again_while_a_slow_one_delivers() -> None:
    def restart(world: World) -> None:
        host = world.network.hosts["a"]
        host.crash()
        host.program = partial(world._serve, name="a", make=filled())
        world.network.at(world.network.loop.clock + 5 * SILENCE, host.restart)

    def world() -> World:
        return World(a=slowly(1000.0), slow=slowly(100.0))

    assert download(world(), restart, 1.0)[0] < 8 * SILENCE < download(world(), kill, 1.0)[0]


def test_who_was_silent_for_long_is_asked_again_while_others_give() -> None:
    def pause(world: World) -> None:
        freeze(world)
        world.network.at(world.network.loop.clock + 3 * SILENCE, world.network.hosts["a"].thaw)

    def world() -> World:
        return World(a=slowly(1000.0), slow=slowly(300.0))

    assert download(world(), pause, 2.0)[0] < download(world(), freeze, 2.0)[0]


@pytest.mark.parametrize("fault", [crash, kill, freeze])
def test_where_all_donors_are_gone_the_transfer_ends_soon(fault: Callable[[World], None]) -> None:
    """Others have to be found."""
    took, there = download(World(a=slowly(1000.0)), fault, 2.0)
    assert not there
    assert took < 2.0 + 2 * SILENCE


def test_who_gives_what_is_false_is_not_asked_again() -> None:
    world = World(a=lambda transport: LateLiar(transport, filled()))
    assert not download(world, reset)[1]
    assert world.donors["a"].pieces <= 2 + 4, "what was asked for before"


def test_a_stream_that_breaks_as_its_reader_is_cancelled_leaves_no_failure_unseen() -> None:
    """Seed 20085 of tests.churn (744ada0): such a failure counts as a defect of the program."""
    unseen: list[dict[str, Any]] = []

    class Breaking:
        peer, last_heard = PeerId("donor"), 0.0

        def __init__(self) -> None:
            self.broken = asyncio.get_running_loop().create_future()

        async def receive(self, limit: int) -> bytes:
            await self.broken
            raise StreamClosed("it broke")

    class Still:
        def now(self) -> float:
            return 0.0

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: unseen.append(context))
        stream = Breaking()
        asking = asyncio.create_task(receive_response(Still(), stream, 4096, 60))  # type: ignore[arg-type]
        await asyncio.sleep(0.01)
        stream.broken.set_result(None)
        await asyncio.sleep(0)  # the stream has broken, and who waits for it has not been told
        asking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asking
        gc.collect()

    asyncio.run(main())
    assert unseen == []
