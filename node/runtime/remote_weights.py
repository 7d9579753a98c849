"""Downloads the current global weights of a running run, as a peer that does not train."""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.export import Checkpoint
from atoll.protocol.base.disk import temporary_folder
from atoll.protocol.base.errors import NetworkError, TransportError
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.chains.census import LOADING, Census, read_records, take_census
from atoll.protocol.chains.whole import StageState, WholeModel
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.engine.plan_download import MAX_DONORS
from atoll.protocol.phases.base_choice import peers_to_ask
from atoll.protocol.phases.bases import replay
from atoll.protocol.phases.offers import ask_offers
from atoll.protocol.phases.pause_finder import PauseFinder
from atoll.protocol.phases.unconfirmed import open_claim
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.position import Position
from atoll.protocol.sync.log_reader import position_before
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.peer_records import Record
from atoll.protocol.wire.transport import PeerId, Transport

from .checks.preflight import prepare_kernels
from .contributors import whole_checkpoint
from .fetching.model_download import fetch_model
from .life import follow_run
from .model_follower import base_model
from .peer_runner import build_peer, run_peers
from .session import Session, open_chains
from .session_start import SessionOptions, start_session

LISTEN = ("/ip4/127.0.0.1/tcp/0",)
"""The peer only dials out, but libp2p has to listen somewhere."""
POLL = 0.5
"""Seconds between two checks of the download."""
PROGRESS = ("transfer", "commit", "resync", "digest")
"""The events that show that a download advances."""
RECONSIDER_AFTER = 5.0
"""Seconds without progress after which the records are read again, because the peer that was ahead may have gone."""
WITNESSES = 3
"""How many peers of each chain are asked whether the run has really taken no outer step."""
NEVER = 1 << 62
"""The cost of a checkpoint that a sync plan should not start from."""

Choose = Callable[[Session, Sequence[PeerId], Callable[[], Awaitable[Checkpoint]]], Awaitable[Checkpoint]]
"""Returns the wanted weights, given the session, the peers of the address, and a function that downloads the newest."""


def fetch_weights(
    address: str,
    state: Path | None = None,
    timeout: float = 60.0,
    on_event: Callable[[dict[str, Any]], None] = lambda event: None,
) -> Checkpoint:
    """Like :func:`download_weights`, but block.

    The download has its own thread and event loop, and leaves the caller's signal handlers alone. Without ``state``,
    it uses a temporary folder.
    """
    with temporary_folder("atoll-load-") as folder, ThreadPoolExecutor(1) as pool:
        runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        loop = runner.get_loop()
        task = loop.create_task(download_weights(address, state or folder, timeout, on_event))

        def run() -> Checkpoint:
            with runner:
                return loop.run_until_complete(task)

        try:
            return pool.submit(run).result()
        except KeyboardInterrupt:
            with contextlib.suppress(RuntimeError):  # The loop has just closed.
                loop.call_soon_threadsafe(task.cancel)
            raise


async def download_weights(
    address: str, state: Path, timeout: float, on_event: Callable[[dict[str, Any]], None], choose: Choose | None = None
) -> Checkpoint:
    """Follow the run at ``address`` up to the newest outer step that its peers advertise, and return its weights.

    Args:
        address: The run's address.
        state: A state folder for the download.
        timeout: Seconds without progress after which the download is given up.
        on_event: Receives the peer's events.
        choose: Returns other weights than the newest.

    Raises:
        NetworkError: No peer serves a trained state.
    """
    progressed_at = time.monotonic()

    def echo(event: dict[str, Any]) -> None:
        nonlocal progressed_at
        if event["event"] in (*PROGRESS, "phase", "download", "start"):
            progressed_at = time.monotonic()
        on_event(event)

    options = SessionOptions(
        address=address,
        state=state,
        prefix="export-",
        listen=LISTEN,
        client_mode=True,
        timeout=timeout,
        echo=echo,
        needs_data=False,
        role="guest",
        is_observer=True,
    )
    async with start_session(options) as session:
        await run_in_thread(partial(prepare_kernels, session.folder, manifest=session.manifest))
        bootstrap = RunAddress.parse(address).peer_ids
        progressed_at = time.monotonic()

        async def newest() -> Checkpoint:
            return await download_newest(session, bootstrap, timeout, lambda: time.monotonic() - progressed_at)

        return await (newest() if choose is None else choose(session, bootstrap, newest))


async def fetch_stage_files(session: Session, phase: Phase, bootstrap: Sequence[PeerId], timeout: float) -> None:
    """Download the model's files without opening a chain. Only the session of a run without stages has them already."""
    for stage in phase.manifest.stage_manifests:
        model = read_model_table(stage.model)
        await fetch_model(model, session.transport, bootstrap, session.folder, session.log, timeout, builds=False)


async def download_newest(
    session: Session, bootstrap: Sequence[PeerId], timeout: float, stalled_for: Callable[[], float]
) -> Checkpoint:
    """Return the weights of the run's newest phase. For a paused or stopped run, they are its base.

    Args:
        session: The session of the whole run.
        bootstrap: The peers of the run's address.
        timeout: Seconds without progress after which the download is given up.
        stalled_for: Returns the seconds since the last progress.

    Raises:
        NetworkError: No peer serves a trained state.
    """
    follower, found = session.phase_context.follower, list[Checkpoint]()

    async def run_phase() -> None:
        found.append(await download_model(session, session.bootstrap(), timeout))
        follower.stop()

    async def on_idle(phase: Phase) -> None:
        if not phase.outer_step:
            raise NetworkError(f"the run was {phase.state} before its first outer step, so it has no trained weights")
        if (finder := await pause_finder(session, session.bootstrap())) is not None:
            await finder.check_named_state()
        whole = await base_model(session, phase)
        await fetch_stage_files(session, phase, bootstrap, timeout)
        found.append(await whole_checkpoint(session, phase, whole, session.bootstrap()))
        follower.stop()

    # The follower waits for a base for ever. A running chain notices a stall first, and knows more about its cause.
    following = asyncio.create_task(follow_run(session, run_phase, on_idle))
    try:
        while not (await asyncio.wait([following], timeout=POLL))[0]:
            if stalled_for() > timeout and not session.chains:
                raise NetworkError(
                    f"nobody has sent the state of outer step {session.phase.outer_step}, at which the run was last "
                    f"changed, for {timeout:.0f} s; export the state folder of a node or a server instead"
                )
        following.result()
    finally:
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)
    return found[-1]


async def pause_finder(session: Session, servers: Sequence[PeerId]) -> PauseFinder | None:
    """Return what checks the states of a run that is paused at a state which is only a claim, or None."""
    pause = open_claim(session.phase)
    if pause is None:
        return None
    records, _ = await read_records(session.transport, session.signer, session.phase.id)
    others = [PeerId(record.peer) for record in records if record.peer != session.transport.peer_id]
    asked = peers_to_ask(pause) * len(pause.bases)
    return PauseFinder(session.transport, session.signer, pause, servers, others[:asked])


async def download_model(session: Session, bootstrap: Sequence[PeerId], timeout: float) -> Checkpoint:
    """Return the weights at the newest outer step that the peers of all chains advertise, or at a later one.

    Raises:
        NetworkError: The run has taken no outer step yet, or nothing has arrived for ``timeout`` seconds.
    """
    transport, manifest = session.transport, session.manifest
    target: int | None = None  # It never rises, because the run may advance faster than it is read.
    # Records lag by seconds, but a catch-up leads to the donors' real head. So a head is reached only when that ends.
    heads, reached = [-1] * len(manifest.chains), [-1] * len(manifest.chains)
    progressed_at = asked_at = transport.now()

    def is_done() -> bool:
        return target is not None and min(reached) >= target

    async def on_head(stage: int, position: Position) -> None:
        heads[stage] = position.head.outer_step
        if peers[stage].state != "joining":
            reached[stage] = heads[stage]

    def on_event(chain: Session, event: str, /, **fields: Any) -> None:
        nonlocal progressed_at
        if event in PROGRESS:
            progressed_at = transport.now()
        if event == "state" and fields["state"] != "joining":
            reached[chain.stage] = heads[chain.stage]
        chain.event(event, **fields)

    async with open_chains(session, bootstrap, timeout) as chains:
        peers = []
        for chain in chains:
            config = PeerConfig(name="export", reachable=False, linger=math.inf, on_head=partial(on_head, chain.stage))
            peers.append(build_peer(chain, partial(on_event, chain), config=config))
        running = asyncio.create_task(run_peers(peers))
        progressed_at = transport.now()
        try:
            while not is_done():
                if target is None or transport.now() - max(progressed_at, asked_at) > RECONSIDER_AFTER:
                    census, asked_at = await take_census(transport, session.signer, manifest), transport.now()
                    # Whether a record is fresh depends on this machine's clock, so that is only the second resort.
                    records = census.records if target is None else [census.live(stage) for stage in census.stages]
                    step = _advertised_step(records, transport.peer_id)
                    if step >= 1:
                        target = step if target is None else min(target, step)
                    elif target is None and await _is_untrained(transport, census):
                        raise NetworkError(
                            "nothing is trained yet: no server or node that is online has finished a round of this "
                            "run; try again after the first one, for which `atoll status` shows what is missing"
                        )
                if (await asyncio.wait([running], timeout=POLL))[0]:
                    running.result()
                if not is_done() and (running.done() or transport.now() - progressed_at > timeout):
                    raise _stalled(census, peers, timeout)
        finally:
            for peer in peers:
                peer.stop()
            await asyncio.gather(running, return_exceptions=True)
        step = min(peer.head.outer_step for peer in peers)
        states = [await _state_at(step, chain, peer) for chain, peer in zip(chains, peers, strict=True)]
    return await whole_checkpoint(session, session.phase, WholeModel.of(manifest, states), bootstrap)


async def _state_at(outer_step: int, chain: Session, peer: Peer) -> StageState:
    """Return a chain's state at an outer step. ``peer`` has stopped, and is past that step if its stage is ahead."""
    offload, store = chain.transport.offload, chain.store

    def initial() -> GlobalState:
        found = spec_of(chain.model).initial() if chain.base is None else chain.base()
        return found if isinstance(found, GlobalState) else GlobalState.fresh(store.layout, found)

    def stored() -> Position | None:
        entries, restorable = store.chain(peer.head.id, 0), store.restorable()
        after = next((entry for entry in entries if entry.head.outer_step > outer_step), None)
        commit = store.commit(after.id) if after is not None and after.parent in restorable else None
        before = None if commit is None else position_before(commit.body, chain.manifest, store.layout)
        return before if before is not None and before.head.outer_step == outer_step else None

    position, state = peer.replica.position, peer.replica.state
    if position.head.outer_step > outer_step:
        if await offload(stored) is None:
            with contextlib.suppress(TransportError):
                await _fetch_from(outer_step, peer)
        if await offload(stored) is None and not store.has_start:
            await chain.phase_context.follower.fetch_start(peer)  # That step precedes the phase's checkpoints.
            with contextlib.suppress(TransportError):
                await _fetch_from(outer_step, peer)
        earlier = await offload(stored)
        if earlier is None or (rebuilt := await offload(replay, store, chain.manifest, earlier.head, initial)) is None:
            raise NetworkError(
                f"stage {chain.stage} is at outer step {position.head.outer_step} and another at {outer_step}, and "
                "nobody has sent both at one step; try again after the next round, or export a server's state folder"
            )
        position, state = earlier, rebuilt
    return StageState(position, await offload(state.digest), state.params)


async def _fetch_from(outer_step: int, peer: Peer) -> None:
    """Store a checkpoint from no later than ``outer_step``, and the commits from there to the peer's head."""
    store, fetcher, start = peer.store, peer.fetcher, peer.manifest.start.head
    records = [known.record for known in peer.directory.known.values() if known.record is not None]
    donors = [PeerId(record.peer) for record in records if record.head.outer_step >= outer_step][:MAX_DONORS]
    starts = {key: head for key, head in store.restorable().items() if head.outer_step <= outer_step}
    # The first plan only shows which checkpoints are too new. The second avoids them.
    if (plan := await fetcher.plan(donors, start, starts)) is not None:
        early = {head.id for head in plan.path if head.outer_step <= outer_step}
        plan = await fetcher.plan(
            donors, start, starts, lambda key: store.bytes_missing(key) if key in early else NEVER
        )
    if plan is not None and plan.base.outer_step <= outer_step:
        if plan.checkpoint is not None:
            await fetcher.download(plan.checkpoint, store)
        async for commit, chunks in fetcher.replay(plan, store.chunk):
            await peer.transport.offload(store.append, commit, chunks)


def _advertised_step(chains: Sequence[Sequence[Record]], own: PeerId) -> int:
    """Return the newest outer step that other peers advertise in the records of every chain, or -1 if one has none."""
    steps = ([r.head.outer_step for r in records if r.peer != own and r.state != "leaving"] for records in chains)
    return min(max(found, default=-1) for found in steps)


async def _is_untrained(transport: Transport, census: Census) -> bool:
    """Return whether the peers of every chain confirm that it has taken no outer step.

    They are asked, because their records lag by seconds. A peer that is still loading may not know its own head.
    """
    if any(map(census.outer_step, census.stages)):
        return False
    for stage, chain in enumerate(census.manifest.chains):
        ready = [record for record in census.live(stage) if record.state not in LOADING]
        others = [record for record in ready if record.peer != transport.peer_id]
        others.sort(key=lambda record: (record.state != "serving", not record.reachable))
        asking = (_offered_steps(transport, PeerId(record.peer), chain.run_id) for record in others[:WITNESSES])
        steps = [step for offered in await asyncio.gather(*asking) for step in offered]
        if not steps or any(steps):
            return False
    return True


async def _offered_steps(transport: Transport, peer: PeerId, chain: bytes) -> list[int]:
    try:
        return [base.head.outer_step for base in await ask_offers(transport, peer, chain, RECONSIDER_AFTER)]
    except TransportError:
        return []


def _stalled(census: Census, peers: Sequence[Peer], timeout: float) -> NetworkError:
    cause = "check that the run's server or one of its nodes is online, or give a state folder in place of the address"
    if len(peers) > 1:
        steps = f"the stages are at the outer steps {', '.join(str(peer.head.outer_step) for peer in peers)}"
        advice = "Try again after the next round, or export a server's state folder"
        cause = f"{'; '.join([steps, *census.problems()])}. {advice}"
    return NetworkError(f"nobody has sent trained weights for {timeout:.0f} s; {cause}")
