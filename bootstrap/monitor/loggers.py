"""Writes the scalars of a run to TensorBoard and to Weights & Biases."""

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from queue import Full, Queue

import msgspec

from atoll.protocol.status.updates import Notice, Settings

from .board import Scalars
from .proxy_gate import changed_variables, gated_proxies

BACKLOG = 100_000
"""The most entries that wait for a logger. Further ones are dropped."""
_NOT_UPLOADED = ("join", "address", "listener", "succession", "about", "export", "tune")
"""The facts that can hold the run's address or an invitation."""

Notify = Callable[[Notice], None]


class Loggers:
    """Runs each configured logger in a thread of its own, so that a slow or failing one affects nothing else.

    Args:
        settings: Says which loggers to run.
        notify: Receives warnings, and the URL of the Weights & Biases run.
    """

    def __init__(self, settings: Settings, notify: Notify) -> None:
        self._notify = notify
        self._queues: list[Queue[tuple[int, dict[str, float]] | None]] = []
        self._threads: list[threading.Thread] = []
        if settings.tensorboard:
            self._start("TensorBoard", _tensorboard(os.fsdecode(settings.tensorboard)))
        if settings.wandb:
            self._start("Weights & Biases", _wandb(settings, notify))

    def _start(self, name: str, logger: AbstractContextManager[Scalars]) -> None:
        queue: Queue[tuple[int, dict[str, float]] | None] = Queue(BACKLOG)

        def work() -> None:
            try:
                with logger as write:
                    while (entry := queue.get()) is not None:
                        write(*entry)
            except Exception as error:  # These libraries raise errors of many kinds, and none may stop the page.
                self._notify(Notice("warning", {"message": f"logging to {name} has stopped: {error}"}))

        self._queues.append(queue)
        self._threads.append(threading.Thread(target=work, name=name, daemon=True))
        self._threads[-1].start()

    def write(self, outer_step: int, values: dict[str, float]) -> None:
        """Queue values for all loggers without blocking."""
        self._put((outer_step, values))

    def _put(self, entry: tuple[int, dict[str, float]] | None) -> None:
        for queue in self._queues:
            with suppress(Full):
                queue.put_nowait(entry)

    def close(self, seconds: float) -> None:
        """Write what is queued, waiting at most ``seconds`` for each logger."""
        self._put(None)
        for thread in self._threads:
            thread.join(seconds)


@contextmanager
def _tensorboard(folder: str) -> Iterator[Scalars]:
    from tensorboardX.event_file_writer import EventsWriter
    from tensorboardX.proto.event_pb2 import Event
    from tensorboardX.proto.summary_pb2 import Summary

    os.makedirs(folder, exist_ok=True)
    # SummaryWriter would start another thread and a multiprocessing queue, which a killed process leaves behind.
    writer = EventsWriter(os.path.join(folder, "events"))

    def write(outer_step: int, values: dict[str, float]) -> None:
        for name, value in values.items():
            summary = Summary(value=[Summary.Value(tag=name, simple_value=value)])
            writer.write_event(Event(wall_time=time.time(), step=outer_step, summary=summary))
        writer.flush()

    try:
        yield write
    finally:
        writer.close()


@contextmanager
def _wandb(settings: Settings, notify: Notify) -> Iterator[Scalars]:
    os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
    os.environ.setdefault("WANDB_DIR", os.fsdecode(settings.folder))
    import wandb

    def warn(refusal: str) -> None:
        notify(Notice("warning", {"message": f"Weights & Biases cannot be reached: {refusal}"}))

    with gated_proxies(warn) as variables:
        if variables:
            with changed_variables(variables):
                wandb.setup()  # This starts the program that uploads.
        with _wandb_run(settings, notify) as write:
            yield write


@contextmanager
def _wandb_run(settings: Settings, notify: Notify) -> Iterator[Scalars]:
    import wandb

    info = settings.run
    config = {key: value for key, value in msgspec.structs.asdict(info).items() if key not in _NOT_UPLOADED}
    # The id is fixed, so that a restarted peer continues its run. Nothing about this machine is uploaded.
    run = wandb.init(
        project=settings.wandb,
        name=info.name,
        id=f"{info.run_id[:12]}-{settings.peer[-8:]}",
        resume="allow",
        config=config,
        settings=wandb.Settings(console="off", disable_git=True, x_disable_meta=True, x_disable_stats=True),
    )
    try:
        # Validation losses arrive late, and the step counter of wandb cannot go back.
        run.define_metric("outer_step")
        run.define_metric("*", step_metric="outer_step")
        if not run.offline and run.url:
            notify(Notice("web", {"url": run.url}))
        yield lambda outer_step, values: run.log({"outer_step": outer_step, **values})
    finally:
        run.finish()
