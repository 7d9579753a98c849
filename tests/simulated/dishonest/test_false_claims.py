"""One of four admitted peers makes false claims. The other three continue, agree and finish the run."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

import msgspec
import pytest

from atoll.protocol.engine.peer import Peer
from atoll.protocol.engine.trigger.who_calls import Due
from atoll.protocol.rules.averaged_chunk import hash_chunk
from atoll.protocol.rules.commits import make_body
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.rules.leader_order import rank
from atoll.protocol.sync.messages import PROTOCOL as SYNC
from atoll.protocol.sync.messages import Wait
from atoll.protocol.wire.control_messages import (
    Aborted,
    Ballot,
    Busy,
    Committed,
    Heard,
    Invite,
    Reassign,
    Release,
    Report,
    SignedRoster,
)
from atoll.protocol.wire.messages import (
    MAX_ROUND_GAP,
    ChunkEntry,
    Commit,
    Head,
    Member,
    Partition,
    Roster,
    Vote,
    encode,
    hash_of,
    roster_signing_bytes,
    vote_bytes,
)
from atoll.protocol.wire.transport import PeerId, Stream
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..support.dishonesty import HONEST, OTHERS, take_no_part
from ..swarm import Swarm, manifest, round_of

pytestmark = pytest.mark.slow

Lie = Callable[[Swarm, Peer], Any]
LIMIT = 120.0
"""Virtual seconds for 12 rounds; without a liar they take 28."""
T = manifest().round.silence
STEP = 0.1
"""Virtual seconds of an inner step."""
WINDOW = 40.0
"""Virtual seconds in which the commits of short rounds are counted."""


CALLS: Counter[str] = Counter()
"""How often the liar has used each function that was replaced, and how many messages it has made up."""


def lie_in(owner: Any, name: str, function: Callable[..., Any]) -> None:
    """Replace a function of the liar, and count its calls."""

    def counted(*arguments: Any) -> Any:
        CALLS[name] += 1
        return function(*arguments)

    override(owner, name, counted)
    CALLS[name] += 0


def say(peer: Peer, message: Any) -> None:
    CALLS["made-up message"] += 1
    peer.messenger.post_all(OTHERS, message)


@contextlib.contextmanager
def telling() -> Iterator[None]:
    """Fail unless the lie was told: the liar has used every replaced function, or made up a message."""
    CALLS.clear()
    yield
    assert CALLS, "the liar has done nothing"
    assert [name for name, calls in CALLS.items() if not calls] == []


async def lie_about_rounds(swarm: Swarm, peer: Peer) -> None:
    for _ in range(40):
        say(peer, Report(peer.head, 0, 0, 0, False, 0.0, 0.0, 2**63 - 1))
        say(peer, Heard(peer.head, 2**63 - 1))
        await asyncio.sleep(0.1)


async def claim_a_better_head(swarm: Swarm, peer: Peer) -> None:
    claimed = Head(b"\1" * 32, 99, 2**62, 99, 99)
    for _ in range(100):
        say(peer, Report(claimed, 0, 0, 0, False, 0.0, 0.0, 0))
        await asyncio.sleep(0.2)


async def be_slow_beyond_reason(swarm: Swarm, peer: Peer) -> None:
    lie_in(peer._loop.member, "on_invite", lambda *_: None)
    for step_time in (float("inf"), 3600.0):
        for _ in range(20):
            say(peer, Report(peer.head, 0, 0, 100, False, 0.0, step_time, 0))
            await asyncio.sleep(0.2)


async def enter_with(swarm: Swarm, peer: Peer, **fields: Any) -> None:
    enter = peer._island_control.enter

    async def lying(call: Invite) -> Any:
        member = await enter(call)
        return msgspec.structs.replace(member, **fields)

    lie_in(peer._island_control, "enter", lying)


async def enter_with_endless_bandwidth(swarm: Swarm, peer: Peer) -> None:
    await enter_with(swarm, peer, upload=float("inf"), download=float("inf"))


async def enter_with_no_bandwidth(swarm: Swarm, peer: Peer) -> None:
    await enter_with(swarm, peer, upload=5e-324, download=1e-9)


async def enter_with_a_hundred_times_the_weight(swarm: Swarm, peer: Peer) -> None:
    await enter_with(swarm, peer, weight=1_000_000)


async def want_all_samples(swarm: Swarm, peer: Peer) -> None:
    await enter_with(swarm, peer, want=2**62)


def own_commit(peer: Peer, salt: int, *, state: bytes | None = None, junk: bytes | None = None) -> Commit:
    """A commit of this peer alone on its head: valid in itself, false in what it says."""
    position, me = peer.replica.position, peer.transport.peer_id
    member = Member(me, bytes(16), 100 if junk is not None else 0, 1, salt, 0.0, 0.0, True)
    count = peer.layout.count
    rules = peer.manifest
    deadline = deadline_seconds([member], peer.layout, rules.codec.name, rules.round.silence)
    parts = [Partition(0, 0, count)] if junk is not None else []
    seal = Roster(
        rules.run_id, position.head.round + 1, 0, position.head, me, bytes(16), [member], parts, False, deadline
    )
    chunks = [ChunkEntry(hash_chunk(junk), bitmap([0], 1))] * count if junk is not None else []
    body = make_body(seal, hash_of(seal), position, state or bytes(32), chunks, rules, peer.layout)
    return Commit(body, [Vote(0, peer.signer.sign(vote_bytes(hash_of(body))))])


async def commit_garbage(swarm: Swarm, peer: Peer) -> None:
    junk = b"no averaged chunk"
    recent = peer._flights.recent
    lie_in(peer.state_server, "_recent", lambda digest: junk if digest == hash_chunk(junk) else recent(digest))
    digest = await peer.replica.digest(peer.transport)
    say(peer, Committed(own_commit(peer, 1, state=digest, junk=junk)))


async def commit_false_states(swarm: Swarm, peer: Peer) -> None:
    for number in range(8):
        say(peer, Committed(own_commit(peer, number + 1)))
        await asyncio.sleep(1.0)


async def meddle_with_rounds(swarm: Swarm, peer: Peer) -> None:
    """Reassign everything, propose a wrong bitmap, release and void others, whenever a round is sealed."""

    def hook(name: str, event: str, fields: dict[str, Any]) -> None:
        if name != "p3" or event != "seal":
            return
        roster, count = bytes.fromhex(fields["roster"]), peer.layout.count
        every = [Partition(0, index, 1) for index in range(count)]
        say(peer, Reassign(roster, 2**63 - 1, every))
        say(peer, Reassign(roster, 1, [*every, *every]))
        say(peer, Aborted(b"\7" * 32, "nonsense"))
        say(peer, Release(bytes(16)))
        current = round_of(peer)
        for limbo in current.voter.proposals.values() if current is not None else []:
            chunks = [ChunkEntry(entry.hash, bytes(1)) for entry in limbo.body.chunks]
            forged = msgspec.structs.replace(limbo.body, chunks=chunks)
            say(peer, Ballot(roster, forged, []))

    swarm.hooks.append(hook)


async def enter_leases_with_weight(swarm: Swarm, peer: Peer) -> None:
    """A call for leases alone freezes nobody: a weight in it would make an outer step of one peer's numbers."""
    await enter_with(swarm, peer, weight=500)
    await say_that_there_are_no_samples(swarm, peer)


async def say_that_there_are_no_samples(swarm: Swarm, peer: Peer) -> None:
    report = peer._coordination.peer_progress.own
    lie_in(
        peer._coordination.peer_progress,
        "own",
        lambda: msgspec.structs.replace(report(), leased=0, tokens=0, steps=0, ready=False, eta=0.0),
    )


async def flood_with_bodies(swarm: Swarm, peer: Peer) -> None:
    """Eight bodies that are sound in themselves, right after every seal."""

    def hook(name: str, event: str, fields: dict[str, Any]) -> None:
        current = round_of(peer)
        if name != "p3" or event != "seal" or current is None or not current.roster.parts:
            return
        entries = [ChunkEntry(bytes([number]) * 32, bytes(1)) for number in range(8)]
        for entry in entries:
            chunks = [entry] * peer.layout.count
            body = make_body(
                current.roster, current.roster_id, peer.replica.position, bytes(32), chunks, peer.manifest, peer.layout
            )
            say(peer, Ballot(current.roster_id, body, []))

    def later(name: str, event: str, fields: dict[str, Any]) -> None:
        # The round object exists once the event's caller has gone on.
        asyncio.get_running_loop().call_soon(hook, name, event, fields)

    swarm.hooks.append(later)


async def claim_heads_and_let_wait(swarm: Swarm, peer: Peer) -> None:
    """Claims the best head, and answers every question about it with "wait"."""
    claimed = Head(b"\1" * 32, 99, 2**62, 99, 99)
    report = peer._coordination.peer_progress.own
    lie_in(peer._coordination.peer_progress, "own", lambda: msgspec.structs.replace(report(), head=claimed))

    async def wait_for_ever(stream: Stream) -> None:
        while True:
            await stream.send(encode(Wait()))
            await asyncio.sleep(1.0)

    await peer.transport.serve(SYNC, wait_for_ever)


async def claim_heads_in_all_it_says_and_take_no_part(swarm: Swarm, peer: Peer) -> None:
    claimed = Head(b"\1" * 32, 99, 2**62, 99, 99)
    send, send_all = peer.messenger.post, peer.messenger.post_all

    def lie(message: Any) -> Any:
        return msgspec.structs.replace(message, head=claimed) if isinstance(message, Report | Heard) else message

    lie_in(peer.messenger, "post", lambda to, message: send(to, lie(message)))
    lie_in(peer.messenger, "post_all", lambda to, message: send_all(to, lie(message)))
    await take_no_part(swarm, peer)
    await claim_heads_and_let_wait(swarm, peer)


async def say_that_a_round_goes_on(swarm: Swarm, peer: Peer) -> None:
    """It leads and does not call, and keeps others from standing in for it by a round of which nobody else knows, over
    the slowest of links."""
    await take_no_part(swarm, peer)
    peer._context.rates._up.stated = peer._context.rates._down.stated = 1.0

    async def tell() -> None:
        while not peer.finished:
            say(peer, Heard(peer.head, peer.head.round + 1))
            await asyncio.sleep(0.1)

    peer._tasks.spawn(tell())


async def say_that_somebody_else_has_called(swarm: Swarm, peer: Peer) -> None:
    """Whoever calls is told of another's call that comes before its own: of somebody who does not exist."""

    def called(coordinator: PeerId, call: Invite) -> None:
        names = (PeerId(f"nobody {number}") for number in range(1000))
        first = min(names, key=lambda name: rank(peer.manifest.run_id, call.base.id, name))
        peer.messenger.post(coordinator, Busy(call.call, first))

    lie_in(peer._loop.member, "on_invite", called)
    lie_in(peer._coordination.trigger, "due", lambda: None)


async def say_that_an_earlier_one_has_called(swarm: Swarm, peer: Peer) -> None:
    """The same, of any peer of the run that stands before who calls."""

    def called(coordinator: PeerId, call: Invite) -> None:
        first = min([*OTHERS, peer.transport.peer_id], key=lambda p: rank(peer.manifest.run_id, call.base.id, p))
        peer.messenger.post(coordinator, Busy(call.call, first))

    lie_in(peer._loop.member, "on_invite", called)
    lie_in(peer._coordination.trigger, "due", lambda: None)


async def call_and_give_up_again_and_again(swarm: Swarm, peer: Peer) -> None:
    """It holds all who enter its calls for nearly as long as they wait for a seal."""
    lie_in(peer._coordination.trigger, "due", lambda: None)
    lie_in(peer._loop.member, "on_invite", lambda *_: None)
    lie_in(peer._loop.coordinator, "on_answer", lambda *_: None)
    silence = peer.manifest.round.silence

    async def hold() -> None:
        while not peer.finished:
            nonce, head = peer.transport.nonce(), peer.head
            say(peer, Invite(nonce, head.round + 1, 0, head, False))
            for _ in range(39):
                await asyncio.sleep(silence / 10)
                say(peer, Heard(peer.head, 0))
            say(peer, Release(nonce))

    peer._tasks.spawn(hold())


def _call_at_any_moment(peer: Peer) -> None:
    lie_in(
        peer._coordination.trigger,
        "due",
        lambda: Due.ROUND if len(peer._coordination.peer_progress.live()) > 1 else None,
    )


async def lead_and_never_sign(swarm: Swarm, peer: Peer, *, proposes: bool = False) -> None:
    """It calls at any moment, reduces what is its part, pings, and neither proposes nor signs anything."""
    _call_at_any_moment(peer)

    async def nothing(*_: Any) -> None:
        return

    def hook(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == "p3" and event == "seal":
            asyncio.get_running_loop().call_soon(stall)

    def stall() -> None:
        if (current := round_of(peer)) is not None:
            lie_in(current.voter, "_consider", nothing)
            if not proposes:
                lie_in(current.voter, "propose", nothing)

    swarm.hooks.append(hook)


async def lead_one_alone_and_only_propose(swarm: Swarm, peer: Peer) -> None:
    """The one other signs what it is shown, and waits for the second vote."""
    await lead_one_alone_and_never_sign(swarm, peer, proposes=True)


async def lead_one_alone_and_never_sign(swarm: Swarm, peer: Peer, *, proposes: bool = False) -> None:
    """The same, of rosters with one other at a time: there is no majority without it."""
    live, turn = peer._coordination.peer_progress.live, [0]

    def one() -> dict[PeerId, Report]:
        turn[0] += 1
        found, wanted = live(), OTHERS[turn[0] // 50 % 3]
        return {p: report for p, report in found.items() if p in (wanted, peer.transport.peer_id)}

    lie_in(peer._coordination.peer_progress, "live", one)
    lie_in(peer.directory, "candidates", list)
    await lead_and_never_sign(swarm, peer, proposes=proposes)


async def call_at_any_moment(swarm: Swarm, peer: Peer) -> None:
    _call_at_any_moment(peer)


async def seal_another_roster_for_each_with_the_last_number(swarm: Swarm, peer: Peer) -> None:
    """All of them come to nothing, and no higher number is left for a call on this base."""
    _call_at_any_moment(peer)
    due, send_all = peer._coordination.trigger.due, peer.messenger.post_all

    def call() -> Due | None:
        peer._context.last_round = peer.head.round + MAX_ROUND_GAP - 1
        return due()

    def lie(to: Any, message: Any) -> None:
        if not isinstance(message, SignedRoster):
            send_all(to, message)
            return
        for number, other in enumerate([other for other in to if other != peer.transport.peer_id]):
            seal = msgspec.structs.replace(message.roster, limit=message.roster.deadline * (1 + (number + 1) / 1000))
            peer.messenger.post(other, SignedRoster(seal, peer.signer.sign(roster_signing_bytes(hash_of(seal)))))

    lie_in(peer._coordination.trigger, "due", call)
    lie_in(peer.messenger, "post_all", lie)


LIES = [
    call_and_give_up_again_and_again,
    lead_and_never_sign,
    lead_one_alone_and_never_sign,
    lead_one_alone_and_only_propose,
    call_at_any_moment,
    seal_another_roster_for_each_with_the_last_number,
    say_that_somebody_else_has_called,
    say_that_an_earlier_one_has_called,
    enter_leases_with_weight,
    say_that_there_are_no_samples,
    flood_with_bodies,
    claim_heads_and_let_wait,
    lie_about_rounds,
    say_that_a_round_goes_on,
    claim_a_better_head,
    be_slow_beyond_reason,
    enter_with_endless_bandwidth,
    enter_with_no_bandwidth,
    enter_with_a_hundred_times_the_weight,
    want_all_samples,
    commit_garbage,
    commit_false_states,
    meddle_with_rounds,
]


@pytest.mark.long_after(1)
@pytest.mark.parametrize("lie", LIES, ids=lambda lie: lie.__name__)
def test_honest_peers_finish_on_one_head_despite_false_claims(lie: Lie) -> None:
    """With quorum 1 the liar's commits of its own are valid in themselves, so that the deeper checks are reached."""
    swarm = Swarm(manifest(budget={"rounds": 12}, round={"quorum": 1}), seed=1)
    for name in [*HONEST, "p3"]:
        swarm.add(name)
    swarm.ignored.add("p3")

    async def main() -> None:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        await lie(swarm, swarm.life("p3").peer)
        while not all(swarm.life(name).done for name in HONEST) and swarm.network.loop.time() < LIMIT:
            await asyncio.sleep(0.5)

    with telling():
        swarm.network.run(main())
    assert [swarm.life(name).error for name in HONEST] == [None] * 3
    assert all(swarm.life(name).done for name in HONEST), {n: swarm.life(n).peer.head for n in HONEST}
    assert len({swarm.life(name).peer.head for name in HONEST}) == 1
    assert swarm.violations == []


@lru_cache(maxsize=1)
def commits_without_a_liar() -> int:
    return commits_of_short_rounds(None)


def commits_of_short_rounds(lie: Lie | None) -> int:
    """Commits of four peers in ``WINDOW``, with rounds of T/4, so that every wait shows; p3 tells the lie."""
    swarm = Swarm(manifest(budget={"rounds": 1000}, round={"quorum": 1, "inner_steps": 5}), seed=1)
    for name in [*HONEST, "p3"]:
        swarm.add(name)
    swarm.ignored.add("p3")

    async def main() -> int:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        if lie is not None:
            await lie(swarm, swarm.life("p3").peer)
        await asyncio.sleep(20)
        before = len(swarm.commits)
        await asyncio.sleep(WINDOW)
        return len(swarm.commits) - before

    with telling() if lie not in (None, take_no_part) else contextlib.nullcontext():
        count = swarm.network.run(main())
    assert swarm.violations == []
    return count


@pytest.mark.long
@pytest.mark.parametrize(
    ("lie", "share"),
    [
        (lead_and_never_sign, 0.35),
        (lead_one_alone_and_never_sign, 0.2),
        (lead_one_alone_and_only_propose, 0.2),
    ],
)
def test_backoff_limits_the_rounds_lost_to_an_uncooperative_peer(lie: Lie, share: float) -> None:
    """It stands first in a quarter of the rounds. Waiting for it costs T, or 3T and grace, and twice as long passes
    each time before it is waited for again."""
    assert commits_of_short_rounds(lie) >= share * commits_without_a_liar()


def commits_despite(*, wait_per_call: float, other_waits: float) -> float:
    """The commits that fit into ``WINDOW`` beside these seconds of waiting."""
    usual_round = WINDOW / commits_without_a_liar()
    return (WINDOW - other_waits) / (usual_round + wait_per_call)


@pytest.mark.long
@pytest.mark.parametrize(
    "lie",
    [take_no_part, say_that_somebody_else_has_called, say_that_an_earlier_one_has_called, say_that_a_round_goes_on],
)
def test_backoff_shortens_the_wait_for_a_peer_that_joins_no_call(lie: Lie) -> None:
    """A call waits T/2 and a step for a penalised member, and checks that every T/10.

    The bound allows each penalty to run out once. The peer's turn then costs 3T, and one call of each honest peer
    takes T/2 longer.
    """
    least = commits_despite(wait_per_call=T / 2 + STEP + T / 10, other_waits=3 * T + len(HONEST) * T / 2)
    assert commits_of_short_rounds(lie) >= least


@pytest.mark.long
def test_backoff_limits_the_waits_for_a_peer_that_calls_and_gives_up() -> None:
    """It costs as much as a peer that joins no call. Once in the window, it also holds the others twice for 4T."""
    other_waits = 3 * T + len(HONEST) * T / 2 + 2 * 4 * T
    least = commits_despite(wait_per_call=T / 2 + STEP + T / 10, other_waits=other_waits)
    assert commits_of_short_rounds(call_and_give_up_again_and_again) >= least


@pytest.mark.long
def test_backoff_limits_the_calls_that_examine_a_false_head() -> None:
    """A call waits T/5 for a peer at another head, and T/2 more to examine that head unless it is distrusted.

    The distrust doubles, so each honest peer examines the head at most three times in the window.
    """
    least = commits_despite(wait_per_call=T / 5, other_waits=3 * len(HONEST) * T / 2)
    assert commits_of_short_rounds(claim_heads_in_all_it_says_and_take_no_part) >= least


def trained_until_the_end(lie: Lie | None) -> int:
    """Tokens in all averages of a run of 12 rounds, with rounds of 8 s."""
    swarm = Swarm(manifest(budget={"rounds": 12}, round={"inner_steps": 80, "first_lease": 640, "max_lease": 2560}))
    for name in [*HONEST, "p3"]:
        swarm.add(name)
    swarm.ignored.add("p3")

    async def main() -> int:
        while len(swarm.commits) < 2:
            await asyncio.sleep(0.1)
        if lie is not None:
            await lie(swarm, swarm.life("p3").peer)
        while not all(swarm.life(name).done for name in HONEST) and swarm.network.loop.time() < 400:
            await asyncio.sleep(0.5)
        assert all(swarm.life(name).done for name in HONEST)
        return swarm.life("p0").peer.replica.position.tokens

    with telling() if lie else contextlib.nullcontext():
        return swarm.network.run(main())


@pytest.mark.long
def test_a_peer_that_starts_rounds_early_cannot_use_up_the_round_budget() -> None:
    assert trained_until_the_end(call_at_any_moment) >= 0.6 * trained_until_the_end(None)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("names", [1, 1000])
@pytest.mark.parametrize("false", ["", "cursor", "leases", "chunks", "names"])
def test_unavailable_or_false_commits_of_two_colluding_peers_do_not_stop_the_run(names: int, false: str) -> None:
    """A commit on the head ends the rounds in flight, and is waited for; not again and again, whatever the second one
    is called, for names cost nothing."""
    swarm = Swarm(manifest(budget={"rounds": 12}), seed=1)
    for name in [*HONEST, "p3"]:
        swarm.add(name)
    swarm.ignored.add("p3")

    async def wait_for_ever(stream: Stream) -> None:
        while True:
            await stream.send(encode(Wait()))
            await asyncio.sleep(1.0)

    async def main() -> None:
        while len(swarm.commits) < 4:
            await asyncio.sleep(0.1)
        peer, told = swarm.life("p3").peer, 0
        await take_no_part(swarm, peer)
        junk, recent = b"no averaged chunk", peer._flights.recent
        if false == "chunks":
            lie_in(peer.state_server, "_recent", lambda digest: junk if digest == hash_chunk(junk) else recent(digest))
        else:
            await peer.transport.serve(SYNC, wait_for_ever)
        while not all(swarm.life(name).done for name in HONEST) and swarm.network.loop.time() < LIMIT:
            told += 1
            second = PeerId(f"sim-x{told % names}")
            digest = await peer.replica.digest(peer.transport)
            commit = joint_commit(peer, second, digest, told, false, junk if false == "chunks" else None)
            say(peer, Committed(commit))
            await asyncio.sleep(0.2)

    with telling():
        swarm.network.run(main())
    assert all(swarm.life(name).done for name in HONEST), {n: swarm.life(n).peer.head for n in HONEST}
    assert swarm.violations == []


def joint_commit(
    first: Peer, second: PeerId, state: bytes, salt: int = 0, false: str = "", junk: bytes | None = None
) -> Commit:
    """A commit of a peer and somebody else on its head, of averages that nobody has, or of junk; false: what else is
    wrong with it. With another salt it is another one."""
    position, rules, count = first.replica.position, first.manifest, first.layout.count
    ids = sorted([PeerId(f"sim-y{salt}") if false == "names" else first.transport.peer_id, second])
    leases = false == "leases"
    members = [Member(member, bytes(16), 0 if leases else 100, 1, salt, 0.0, 0.0, True) for member in ids]
    deadline = deadline_seconds(members, first.layout, rules.codec.name, rules.round.silence)
    seal = Roster(
        rules.run_id,
        position.head.round + 1,
        0,
        position.head,
        ids[0],
        bytes(16),
        members,
        [] if leases else [Partition(0, 0, count)],
        leases,
        deadline,
    )
    hashes = [bytes([index]) * 32 if junk is None else hash_chunk(junk) for index in range(0 if leases else count)]
    chunks = [ChunkEntry(digest, bitmap([0, 1], 2)) for digest in hashes]
    body = make_body(seal, hash_of(seal), position, state, chunks, rules, first.layout)
    if false in ("cursor", "leases"):
        body = msgspec.structs.replace(body, cursor=body.cursor + 1)
    message = vote_bytes(hash_of(body))
    return Commit(body, [Vote(number, FastSigner(member).sign(message)) for number, member in enumerate(ids)])
