"""The main process of a node or an observer. It opens the session, starts the work and logs how that ends."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from dataclasses import replace
from functools import cache, partial
from typing import Any

from atoll.monitoring.results.answers import write_prompts
from atoll.node.islands.device_survey import survey_devices
from atoll.node.islands.ranks.local_ranks import offered_devices, sharding_devices
from atoll.node.islands.ranks.world import World, open_world
from atoll.node.monitor.console import ConsoleEcho, several
from atoll.node.monitor.watch import NodeWatch
from atoll.node.training.fallbacks import NO_PEER_TO_PEER
from atoll.protocol.base.errors import ResourceError, RunOver, TicketRefused
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.shutdown import aside, ending, on_signals
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.address import RunAddress

from .checkpoint_command import CheckpointCommand, CommandOptions
from .checks.arrangement import arrange, cards_of, is_open, link_finding
from .checks.resources import check_before_waiting, check_resources
from .duties.progress import IDLE, PROGRESS_EVERY, UseOfTime
from .exporter import EXPORTS, LEAVING, MAX_CONTRIBUTORS, Waiting
from .member import run_member
from .model_jobs.job import ModelJob
from .model_jobs.publisher import Publisher, PublishOptions, describe_storage
from .names import public_name
from .observer import observe
from .options import Finish, NodeOptions, ObserverOptions
from .owner_limits import why_resting
from .peer_runner import CUT_OFF, IN_ORDER, run_peer, saving_every
from .removal import until_removed
from .session import Session, log_exit, saying_farewell, telling_failure
from .session_start import SessionOptions, start_session

__all__ = [
    "CUT_OFF", "EXPORTS", "IDLE", "IN_ORDER", "LEAVING", "MAX_CONTRIBUTORS", "PROGRESS_EVERY", "UseOfTime", "Waiting",
    "run_node", "run_observer", "run_peer", "saving_every",
]  # fmt: skip


async def run_node(options: NodeOptions) -> int:
    """Take part in a run until it ends or a signal arrives, and return the exit code. Raises AtollError."""
    with closing(ConsoleEcho(options.log, is_verbose=options.is_verbose)) as echo, ExitStack() as at_exit:
        echo.tell_waits("devices")
        offered, left_out = await offered_devices(options.device, options.world)
        is_undecided = is_open(options) and len(offered) + left_out > 1
        arranged: list[str] = []  # The cards that the first check chooses. The node holds this very list.

        @cache
        def ranks() -> list[str]:
            """Return the devices of a node that is no box. On a single machine, only the manifest tells."""
            return sharding_devices(
                offered, options.device, options.world, is_single=options.encode == "device",
                on_warning=lambda message: echo({"t": time.time(), "event": "warning", "message": message}),
            )  # fmt: skip

        async def check(manifest: Manifest, store: Store, log: EventLog, **more: Any) -> Any:
            nonlocal is_undecided
            if is_undecided and not manifest.stage_manifests:  # Only now is the size of any model known.
                arranged[:] = await _arranged(manifest, options, log)
                is_undecided = False
            checked = replace(options, device=arranged[0]) if len(arranged) == 1 else options
            processes = len(arranged or ranks())
            return await check_resources(checked, manifest, store, log, processes=processes, machines=machines, **more)

        async def train(session: Session, name: str) -> None:
            at_exit.pop_all()  # A node that has queued again says farewell only once.
            at_exit.enter_context(saying_farewell(session, options.address, echo))
            is_box = session.manifest.has_boxes and machines == 1
            if is_box and left_out:
                message = f"this box leaves out {several(left_out, 'GPU')} with less memory or another precision"
                session.event("warning", message=f"{message}; --gpus {len(offered) + left_out} uses all")
            devices = offered if is_box else (arranged or ranks())
            node_world: World | None = None
            if machines > 1:
                node_world = world
            elif len(devices) > 1:
                node_world = World(devices)
            await _train(
                session,
                name,
                options=replace(options, device=devices[0]),
                world=node_world,
                check=check,
                echo=echo,
                arranged=arranged,
            )

        if options.world.is_member:
            echo.tell_waits()  # Machine 0 runs the peer, and a member words its own waits.
            return await run_member(options, ranks(), echo)
        machines, run = options.world.machines, RunAddress.parse(options.address).run_id.hex()
        async with open_world(options.world, run, ranks()) if machines > 1 else nullcontext() as world:
            attempt = partial(take_part, options, echo, train, check=check)
            return await (attempt() if machines > 1 else _queueing_again(attempt, echo))


async def _queueing_again(attempt: Callable[[], Awaitable[int]], echo: ConsoleEcho) -> int:
    """Return the exit code of ``attempt``, which starts again whenever the node has lost a stranger's seat."""
    task = asyncio.current_task()
    assert task is not None
    signals: AbstractContextManager[None] = nullcontext()
    while True:
        try:
            with signals:
                return await attempt()
        except TicketRefused as error:
            if error.reason != "lapsed" or ending().signal is not None:
                raise
            echo({"t": time.time(), "event": "warning", "message": f"{error}. Starting again"})
        signals = on_signals(task.cancel)  # type: ignore[arg-type]  # The first attempt has left signals ignored.


async def _arranged(manifest: Manifest, options: NodeOptions, log: EventLog) -> Sequence[str]:
    """Choose among several cards, say why, and return them. Without a choice, the default cards apply."""
    try:
        cards = cards_of(await aside(survey_devices), options.device)
    except ResourceError:  # The trainer reports a broken device, with more detail.
        return ()
    if len(cards) < 2:
        return ()
    arrangement = await arrange(manifest, options, cards, lambda message: log.write("warning", message=message))
    link = arrangement.link
    if len(arrangement.devices) > 1 and link is not None and link.problem:
        os.environ[NO_PEER_TO_PEER] = "1"  # The ranks inherit it.
        log.write("warning", message=str(link_finding(link)))
    log.write("island", message=arrangement.reason)
    return arrangement.devices


async def take_part(
    options: NodeOptions, echo: Callable[[dict[str, Any]], None],
    train: Callable[[Session, str], Coroutine[Any, Any, None]], *,
    check: Callable[..., Awaitable[Any]] | None = None, box_pass: bytes = b"",
) -> int:  # fmt: skip
    """Open a node's session, await ``train`` with it and the node's name, and return the exit code.

    The other arguments are those of :class:`.session_start.SessionOptions`.
    """
    watch = NodeWatch(options.watch, echo, is_data_shared=options.data is None)
    opening = SessionOptions(
        address=options.address, state=options.state, listen=options.listen, announce=options.announce,
        client_mode=options.client_mode, seed=options.seed, timeout=options.timeout, data=options.data,
        val_data=options.val_data, echo=watch.on_event, caps=options.caps, check=check, name=options.name,
        box_pass=box_pass, upnp=options.upnp, check_stranger=partial(check_before_waiting, options),
        awaits_extension=options.finish is Finish.stay, why_resting=partial(why_resting, options),
    )  # fmt: skip
    try:
        async with watch, start_session(opening) as session:
            name = options.name if options.name is not None else public_name(session.signer.peer_id)
            work = watch.during(
                train(session, name), session, options.address, reachable=not options.client_mode, phases=session.phases
            )
            return await _logged(session, until_removed(session, work))
    except RunOver:  # The session has logged the end.
        return 0


async def run_observer(
    options: ObserverOptions, on_checkpoint: CommandOptions | None = None, publish: PublishOptions | None = None
) -> int:
    """Evaluate a run's commits until it ends or a signal arrives, and return the exit code. Raises AtollError.

    Args:
        options: The observer's options. With ``every`` at 0, it reads no data and computes no loss.
        on_checkpoint: A command to run on exports of the model.
        publish: Where to upload the model.
    """
    with closing(ConsoleEcho(options.log, is_verbose=options.is_verbose, is_for_organiser=True)) as echo:
        echo.tell_waits()
        watch = NodeWatch(options.watch, echo, is_data_shared=options.data is None, is_observer=True)
        opening = SessionOptions(
            address=options.address, state=options.state, prefix="observer-", listen=options.listen,
            announce=options.announce, seed=options.seed, timeout=options.timeout, data=options.data,
            val_data=options.val_data, echo=watch.on_event, caps=options.caps, name=options.name, upnp=options.upnp,
            needs_data=options.every > 0, defers_model=True, is_observer=True,
        )  # fmt: skip
        async with watch, start_session(opening) as session:
            bootstrap = RunAddress.parse(options.address).peer_ids
            prompts = options.prompts if options.read_prompts is None else options.read_prompts(session.manifest)
            if prompts is not None:
                try:
                    write_prompts(session.folder, prompts)
                except OSError as error:
                    raise folder_error(session.folder, error) from None
            jobs: list[ModelJob] = []
            if on_checkpoint is not None:
                jobs.append(CheckpointCommand(session, on_checkpoint, bootstrap))
            if publish is not None:
                jobs.append(Publisher(session, publish, bootstrap))
                if options.log != "json":  # A server, which reads its observer's events, has said it already.
                    print(await aside(partial(describe_storage, session.manifest, publish.keep)), file=sys.stderr)
            work = observe(session, options, *jobs)
            return await _logged(session, watch.during(work, session, options.address, phases=session.phases))


async def _logged(session: Session, work: Coroutine[Any, Any, None]) -> int:
    """Await ``work``, log an ``exit`` event however it ends, and return the exit code."""
    with telling_failure(session.log):
        await work
    log_exit(session)
    return ending().code


async def _train(
    session: Session,
    name: str,
    *,
    options: NodeOptions,
    world: World | None,
    check: Callable[..., Awaitable[Any]],
    echo: Callable[[dict[str, Any]], None],
    arranged: Sequence[str] = (),
) -> None:
    from .stages.stage_box import StageBox
    from .stages.stage_node import StageNode
    from .training_node import TrainingNode

    if session.manifest.has_boxes and world is not None and world.machines == 1:
        await StageBox(session, options, name, world.devices, echo).run()
    elif session.manifest.stage_manifests:
        await StageNode(session, options, name, world).run()
    else:
        await TrainingNode(session, options, name, world, check=check, arranged=arranged).run()
