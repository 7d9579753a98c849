"""The main process of a node or an observer. It opens the session, starts the work and logs how that ends."""

from __future__ import annotations

import asyncio
import gc
import math
import os
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack, closing, nullcontext
from dataclasses import replace
from functools import cache, partial
from typing import Any

from atoll.monitoring.curves import METRIC
from atoll.monitoring.results.answers import write_prompts
from atoll.monitoring.results.drift import DRIFT
from atoll.monitoring.results.epochs import write_epoch
from atoll.node.data.cache import FOLDER as DATA_FOLDER
from atoll.node.data.loader import open_samples
from atoll.node.data.mixture import Mixture
from atoll.node.data.samples import ArraySamples, Samples
from atoll.node.data.shards import ShardSamples
from atoll.node.islands.device_survey import survey_devices
from atoll.node.islands.ranks.local_ranks import offered_devices, sharding_devices
from atoll.node.islands.ranks.world import World, open_world
from atoll.node.models.catalog import spec_of
from atoll.node.monitor.console import ConsoleEcho, several
from atoll.node.monitor.watch import NodeWatch
from atoll.node.training.fallbacks import NO_PEER_TO_PEER
from atoll.protocol.archive.results import VALIDATION
from atoll.protocol.base.errors import AtollError, Lack, ResourceError, RunOver, TicketRefused, UsageError
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.shutdown import aside, ending, on_signals
from atoll.protocol.base.state_folder import folder_error
from atoll.protocol.base.vectors import Floats
from atoll.protocol.pipeline.whole import WholeModel
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.address import RunAddress

from .auditing.duty import ObserverDuty
from .cadence import Cadence
from .checkpoint_command import CheckpointCommand, CommandOptions
from .checks.arrangement import arrange, cards_of, is_open, link_finding
from .checks.preflight import prepare
from .checks.resources import check_before_waiting, check_resources
from .exporter import EXPORTS, LEAVING, MAX_CONTRIBUTORS, Waiting
from .member import run_member
from .model_follower import ModelFollower, base_model
from .model_jobs.answering import Answering, has_unanswered_prompts
from .model_jobs.job import LOSS_WITHIN, Losses, ModelJob
from .model_jobs.publisher import Publisher, PublishOptions, describe_storage
from .model_jobs.side_work import SideWork
from .names import public_name
from .obstacles import Obstacle, keep_trying, obstacle_of, outlasting
from .options import Finish, NodeOptions, ObserverOptions
from .owner_limits import why_resting
from .peer_runner import CUT_OFF, IDLE, IN_ORDER, PROGRESS_EVERY, UseOfTime, divergence_detector, run_peer, saving_every
from .removal import until_removed
from .rest import Rest
from .session import (
    Session,
    check_helping,
    fetch_model_files,
    log_exit,
    open_chains,
    open_session,
    saying_farewell,
    started,
    telling_failure,
)
from .session_phases import ALIVE_EVERY, FINAL_TIMEOUTS, follow, open_data, show_alive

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

    The other arguments are those of :func:`.session.open_session`.
    """
    watch = NodeWatch(options.watch, echo, is_data_shared=options.data is None)
    opening = open_session(
        address=options.address, state=options.state, prefix="", listen=options.listen, announce=options.announce,
        client_mode=options.client_mode, seed=options.seed, timeout=options.timeout, data=options.data,
        val_data=options.val_data, echo=watch.on_event, caps=options.caps, check=check, name=options.name,
        box_pass=box_pass, upnp=options.upnp, check_stranger=partial(check_before_waiting, options),
        awaits_extension=options.finish is Finish.stay, why_resting=partial(why_resting, options),
    )  # fmt: skip
    try:
        async with watch, opening as session:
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
        async with (
            watch,
            open_session(
                address=options.address,
                state=options.state,
                prefix="observer-",
                listen=options.listen,
                announce=options.announce,
                client_mode=False,
                seed=options.seed,
                timeout=options.timeout,
                data=options.data,
                echo=watch.on_event,
                val_data=options.val_data,
                caps=options.caps,
                name=options.name,
                needs_data=options.every > 0,
                defers_model=True,
                is_observer=True,
                upnp=options.upnp,
            ) as session,
        ):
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
            work = _fetch_and_observe(session, options, *jobs)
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


async def _fetch_and_observe(session: Session, options: ObserverOptions, *jobs: ModelJob) -> None:
    evaluator: Any = None
    evaluated: object = None  # The [data] table that the evaluator scores on.
    is_first = True
    rest = Rest(session)
    duty = ObserverDuty(session, options)
    session.auditing = duty.attending

    def waiting_for(fetching: Lack) -> AbstractContextManager[None]:
        return outlasting(session, fetching, has_worked=not is_first and session.steering is not None)

    def on_data_fault(error: AtollError | None) -> None:
        rest.block(None if error is None else obstacle_of(error, session, Lack.DATA))

    async def attempt() -> None:
        nonlocal evaluator, evaluated, is_first
        try:
            check_helping(session.manifest, options.caps)
        except UsageError as error:  # Only a later phase gets here, and the next may take helpers again.
            raise Obstacle(Lack.OTHER, error) from None
        bootstrap = session.bootstrap(RunAddress.parse(options.address).peer_ids)
        async with AsyncExitStack() as stack:
            with waiting_for(Lack.MODEL):
                await stack.enter_async_context(open_chains(session, bootstrap, options.timeout))
            if is_first and not options.every:
                await aside(partial(prepare, session.folder, session.manifest.state.parameters))
                started(session, options.name, "cpu")
            elif options.every and session.manifest.data != evaluated:
                evaluator = evaluated = None
                with waiting_for(Lack.DATA):
                    async with open_data(session, bootstrap, options.data_cache) as feed:
                        if feed is not None:
                            feed.on_fault = None if session.steering is None else on_data_fault
                            await feed.prepare_validation()
                    evaluator = await _start_evaluator(session, options, is_first)
                evaluated = session.manifest.data
            is_first = False
            rest.block(None)
            await _observe(session, options, evaluator, jobs)

    async def wait_out(obstacle: Obstacle, seconds: float) -> bool:
        rest.block(obstacle)
        async with duty.absent(rest):
            for _ in range(math.ceil(seconds / ALIVE_EVERY)):
                show_alive(session, obstacle.lack.value, session.store.seen)
                await asyncio.sleep(min(seconds, ALIVE_EVERY))
        return session.phases is None or not all(map(session.phases.has_ended, session.manifest.chains))

    async def on_idle(phase: Phase) -> None:
        nonlocal evaluator, evaluated
        if evaluator is not None and options.device != "cpu":
            from atoll.node.training.device import choose_device, release_cache

            evaluator = evaluated = None
            gc.collect()
            release_cache(choose_device(options.device))
        due = [job for job in jobs if phase.state == "stopped" and job.is_due(phase.outer_step, is_last=True)]
        # An observer that has seen the run train may still be evaluating. Its server starts it again for the prompts.
        is_asked = phase.state == "stopped" and is_first and options.every and has_unanswered_prompts(session.folder)
        if due or is_asked:
            if not session.manifest.stage_manifests:  # This process may have seen no running phase.
                await fetch_model_files(session, RunAddress.parse(options.address).peer_ids, options.timeout)
            try:
                async with asyncio.timeout(FINAL_TIMEOUTS * session.manifest.round.silence):
                    whole = await base_model(session, phase)
            except TimeoutError:
                reason = "no peer has sent the run's last state in time"
                for job in due:
                    job.on_failure(phase.outer_step, reason)
                if is_asked:
                    session.event("warning", message=f"the prompts were not answered: {reason}")
            else:
                losses = Losses()
                for job in due:
                    job.offer(whole, losses)
                if not options.every or not any(job.needs_loss for job in due):
                    losses.cancel()
                try:
                    if is_asked or not losses.done():
                        evaluator = evaluated = None  # Its thread may still be busy, so a new one takes its place.
                        await _evaluate_after_stop(
                            session, options, whole, losses, is_asked=bool(is_asked), is_first=is_first
                        )
                finally:
                    losses.cancel()

    try:
        await follow(session, partial(keep_trying, session, attempt, wait_out), on_idle)
        for job in jobs:
            await job.finish()
    finally:
        for job in jobs:
            await job.close()


async def _evaluate_after_stop(
    session: Session, options: ObserverOptions, whole: WholeModel, losses: Losses, *, is_asked: bool, is_first: bool
) -> None:
    """Measure the last model of a stopped run if ``losses`` are awaited, and let it answer prompts if ``is_asked``."""
    bootstrap = session.bootstrap(RunAddress.parse(options.address).peer_ids)
    try:
        async with asyncio.timeout(LOSS_WITHIN), open_data(session, bootstrap, options.data_cache) as feed:
            if feed is not None:
                await feed.prepare_validation()
        evaluator = await _start_evaluator(session, options, is_first)
        if not losses.done():
            loss = await aside(partial(evaluator.loss, whole.params))
            metrics = await _metrics_of(evaluator, whole.params, _drift_work(session), is_needed=True)
            if not losses.done():
                losses.set_result(_results_of(loss, metrics))
    except (AtollError, TimeoutError) as error:
        missed = "the prompts were not answered" if is_asked else "the last model was not evaluated"
        session.event("warning", message=f"{missed}: {str(error) or 'the data has not arrived in time'}")
        return
    if is_asked:
        step = whole.position.head.outer_step
        await aside(partial(_answering(session).answer, evaluator, whole.params, step, is_last=True))


async def _metrics_of(evaluator: Any, params: Floats, drift_work: SideWork, *, is_needed: bool) -> dict[str, float]:
    """Return the metrics of the weights that have just been scored: each source's loss, and the drift if it is due."""
    metrics = dict(getattr(evaluator, "source_losses", None) or {})
    drift = await aside(partial(drift_work.attempt, partial(evaluator.drift, params), is_needed=is_needed))
    if drift is not None and math.isfinite(drift):
        metrics[DRIFT] = drift
    return metrics


def _results_of(loss: float, metrics: dict[str, float]) -> dict[str, float]:
    """Return an evaluation under the names that a model card uses."""
    results = {VALIDATION: loss} | {METRIC + name: value for name, value in metrics.items()}
    return {name: value for name, value in results.items() if math.isfinite(value)}


def _warn_from_thread(session: Session) -> Callable[[str], object]:
    loop = asyncio.get_running_loop()
    return lambda message: loop.call_soon_threadsafe(partial(session.event, "warning", message=message))


def _drift_work(session: Session) -> SideWork:
    return SideWork("the drift from the base was not measured", _warn_from_thread(session))


def _answering(session: Session) -> Answering:
    return Answering(
        session.folder, session.manifest, lambda: spec_of(session.model).initial(), _warn_from_thread(session)
    )


async def _start_evaluator(session: Session, options: ObserverOptions, is_first: bool = True) -> Any:
    session.event("preparing", task="evaluator")
    await aside(partial(prepare, session.folder, session.manifest.state.parameters))
    evaluator = await aside(partial(_evaluator, session, options))
    if is_first:
        started(session, options.name, options.device)
    session.event("ngrams", **await aside(evaluator.ngrams))
    return evaluator


async def _observe(
    session: Session, options: ObserverOptions, evaluator: Any = None, jobs: Sequence[ModelJob] = ()
) -> None:
    """Follow and evaluate the open chains of one phase."""
    if evaluator is None and options.every:
        evaluator = await _start_evaluator(session, options, is_first=False)
    rounds, every = session.manifest.outer_steps, options.every * session.manifest.round.fragments
    due: asyncio.Queue[WholeModel | None] = asyncio.Queue()
    awaited: dict[int, Losses] = {}  # The evaluations that a job waits for, by outer step.
    divergence = await divergence_detector(session)
    cadence = Cadence()
    answering = _answering(session)
    drift_work = _drift_work(session)

    def is_scored(step: int) -> bool:
        if every <= 0:
            return False
        return cadence.is_due(step, every, may_skip=session.manifest.is_elastic) or step >= rounds

    def is_wanted(step: int) -> bool:
        return is_scored(step) or any(job.is_due(step) for job in jobs)

    def tell_jobs(step: int, results: dict[str, float]) -> None:
        if step in awaited:
            awaited.pop(step).set_result(results)

    async def on_model(whole: WholeModel) -> None:
        step = whole.position.head.outer_step
        for job in jobs:
            if job.is_due(step):
                if job.needs_loss and every > 0:
                    awaited.setdefault(step, Losses())
                job.offer(whole, awaited.get(step))
        if is_scored(step) or step in awaited:
            # Evaluation can lag behind a fast swarm, so drop the oldest entries to bound the queue.
            while due.qsize() > 2:
                dropped = due.get_nowait()
                if dropped is not None:
                    tell_jobs(dropped.position.head.outer_step, {})
            due.put_nowait(whole)

    async def score() -> None:
        scored = -1
        while (whole := await due.get()) is not None:
            position = whole.position
            if position.head.outer_step == scored and scored not in awaited:
                continue
            scored = position.head.outer_step
            loss = await aside(partial(evaluator.loss, whole.params))
            session.event(
                "evaluation", round=position.head.round, outer_step=scored, tokens=position.tokens, val_loss=loss
            )
            divergence.on_evaluation(scored, loss)
            is_needed = scored >= rounds or scored in awaited
            metrics = await _metrics_of(evaluator, whole.params, drift_work, is_needed=is_needed)
            if metrics:
                session.event("metrics", outer_step=scored, values=metrics)
            tell_jobs(scored, _results_of(loss, metrics))
            await aside(partial(answering.answer, evaluator, whole.params, scored, is_last=scored >= rounds))

    async def rest(wait: Waiting) -> None:
        due.put_nowait(None)
        if await wait(scoring, 0.0):
            await scoring

    follower = ModelFollower(session, session.chains, is_wanted, on_model)
    scoring = asyncio.create_task(score())
    try:
        await follower.observe(run_peer, _ends(scoring), afterwards=rest, name=options.name)
    finally:
        scoring.cancel()
        for step in list(awaited):
            tell_jobs(step, {})
        await asyncio.gather(scoring, return_exceptions=True)
    if ending().signal is None:
        divergence.check()


async def _ends(task: asyncio.Task[None]) -> None:
    """Wait for ``task``, which keeps running if the wait is cancelled."""
    await asyncio.shield(task)


def _epoch_tokens(samples: Samples) -> int:
    if isinstance(samples, ArraySamples):
        return len(samples.train)
    if not isinstance(samples, ShardSamples):
        return 0
    schedule = samples.schedule
    return schedule.epoch().tokens if isinstance(schedule, Mixture) else schedule.units * schedule.context


def _evaluator(session: Session, options: ObserverOptions) -> Any:
    import torch

    from atoll.node.training.evaluate import Evaluator

    torch.set_num_threads(max(options.threads, 1))
    samples = open_samples(session.data, spec_of(session.model), session.folder / DATA_FOLDER, is_fed=True)
    write_epoch(session.folder, session.manifest, _epoch_tokens(samples) if session.data.source != "private" else 0)
    return Evaluator(session.model, session.data, options.device, samples=samples, max_tokens=options.max_tokens)
