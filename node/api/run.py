""":class:`Run`, with which a user's training loop takes part in a run. :func:`.joining.join` makes one."""

import contextlib
import gc
import math
import os
import sys
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping, Sized
from pathlib import Path
from types import TracebackType
from typing import Self, SupportsFloat

from blake3 import blake3

from atoll.node.islands.loop_channel import (
    NODE_SOCKET,
    Attach,
    Draw,
    Drawn,
    Note,
    Open,
    Opened,
    Proceed,
    ReadGlobal,
    Reply,
    Sync,
)
from atoll.node.models.config import InnerConfig
from atoll.node.reporting.console import LogStyle
from atoll.node.reporting.wording.exit_summary import loop_exit_summary
from atoll.node.training.schedule import schedule_progress
from atoll.protocol.base.errors import StateLocked, UsageError
from atoll.protocol.rules.manifest import Manifest

from .arguments import console_echo
from .batches import BatchHashes
from .computation import check_computation
from .copies import Copies, Pairs
from .copy_check import CopyCheck
from .early_end import EarlyEnd
from .final_weights import FinalWeights
from .link import Link, NodeLink, PeerLink
from .metrics import Metrics
from .model_check import ModelCheck, check_base
from .notices import Change, Commit, event_handler
from .sampler import LeaseSampler
from .schedule import Position
from .step_counter import StepCounter, as_count
from .tensors import ModuleTensors
from .weights import Weights
from .world import World

DRAWS_PER_LEASE = 16
"""The sampler takes a first lease in this many pieces, since the peer counts a piece as used once it is taken."""
MAX_DRAW = 1 << 16

_runs: weakref.WeakValueDictionary[str, Run] = weakref.WeakValueDictionary()
"""The runs of this process, by their state folders."""


def _is_failure(error: BaseException | None) -> bool:
    return error is not None and not (isinstance(error, SystemExit) and not error.code)


def _release(folder: str) -> None:
    """Close this process's run in a state folder if that has ended, and otherwise raise :class:`StateLocked`."""
    if folder in _runs:
        gc.collect()  # A run that nothing refers to any more may still be part of a cycle.
    if (run := _runs.get(folder)) is None or run._is_closed:
        return
    run._peer.poll()
    if not (run.finished or run._peer.has_failed):
        error = StateLocked(
            f"this process has already joined the run with the state folder {folder}; call close() on the Run or the "
            "callback that holds it, or pass another state= for a second node. If you no longer have that object, it "
            "is this error's attribute `run`: sys.last_value.run.close()"
        )
        error.run = run  # type: ignore[attr-defined]
        raise error
    run.close(quiet=True)


class Run:
    """A training loop's membership in a run. :func:`join` returns it.

    Use it as a context manager or call :meth:`close`, from one thread at a time. Its properties change only in
    :meth:`step`, and are the same on all ranks.
    """

    def __init__(
        self,
        tensors: ModuleTensors,
        world: World,
        request: Callable[[], Open],
        log: LogStyle,
        *,
        differs_on_purpose: bool,
    ) -> None:
        self._tensors, self._world = tensors, world
        self._link: Link | None = None
        self._echo = console_echo(log)
        self._is_json = log is LogStyle.json
        self._commits: list[Commit] = []
        self._callbacks: list[Callable[[Commit], object]] = []
        self._change_callbacks: list[Callable[[Change], object]] = []
        self._sampler: LeaseSampler | None = None
        self._steps = StepCounter()
        self._sync_at = self._head_at = 0
        """The loop's total steps at which the next exchange is due, and at which the last outer step arrived."""
        self._revoked_until = 0, 0
        """The loop's total samples and steps up to which batches may stem from a revoked lease."""
        self._is_closed = self._holds_global = self._is_interrupted = False
        self._tokens, self._metrics = 0, Metrics()
        self._hooks = contextlib.ExitStack()
        self._warnings: list[str] = []
        """What :meth:`step` has to warn of when its work is done, since a warning may be raised as an error."""
        self._copies, self._final = Copies(tensors), FinalWeights(tensors)
        self._early_end = EarlyEnd()
        weakref.finalize(self, self._early_end.warn)
        try:
            opened = world.on_leader(lambda: self._open(request()), Opened)
            self._use_manifest(opened.manifest)
            self._peer_id, self._run_id = opened.peer, opened.run_id or self._manifest.run_id
            self._averaged = list(opened.inventory.averaged)
            self._weights = Weights(tensors, opened.inventory, world, self._link.memory.array if self._link else None)
            check_base(tensors, opened.inventory)
            if not differs_on_purpose:
                check_computation(tensors, opened.inventory.computations)
            if opened.frozen_file is not None:
                self._weights.load_frozen(opened.frozen_file)
            self._status = world.on_leader(lambda: self._peer.ask(Attach(), Proceed), Proceed)
            self._use_manifest(self._status.manifest)
            self._copy_check = CopyCheck(tensors, list(opened.inventory.parameters))
            self._load(self._status, is_joining=True)
            self._model_check = self._hooks.enter_context(contextlib.closing(ModelCheck(tensors, opened.inventory)))
            self._batches = self._hooks.enter_context(contextlib.closing(BatchHashes(tensors.wrapped)))
        except BaseException:
            self._leave(is_finished=False)
            raise
        self._commits.clear()
        self._seed = int.from_bytes(blake3(f"{self._peer_id} {self.outer_step}".encode()).digest(4), "little") >> 1
        self._steps.begin()

    # --- what the loop can read

    @property
    def finished(self) -> bool:
        """Whether the run has taken all its outer steps or was stopped. The model then holds the final weights."""
        return self._status.finished

    @property
    def outer_step(self) -> int:
        """The number of outer steps that the run has taken."""
        return self._status.outer_step

    @property
    def outer_steps(self) -> int:
        """The number of outer steps in the whole run."""
        return self._manifest.outer_steps

    @property
    def progress(self) -> float:
        """How far the run is, from 0 to 1, for learning-rate schedules.

        It also advances between outer steps. When the run is extended, it goes back to the share of the longer budget
        that is done.
        """
        return self._position.progress

    @property
    def _position(self) -> Position:
        steps = self._manifest.round.inner_steps / self._manifest.round.fragments
        done = self.outer_step * steps + min(self._steps.totals.steps - self._head_at, steps)
        total = self._manifest.regular_steps * steps
        return Position(done, total, schedule_progress(self._schedule, done / total))

    @property
    def peer_id(self) -> str:
        """The id of this peer."""
        return self._peer_id

    @property
    def seed(self) -> int:
        """A seed below 2**31 for the data order. It differs between peers, and when a peer rejoins at a later step.

        The ranks of one peer have the same seed, as ``DistributedSampler`` needs. Add the rank where each draws its
        own batches.
        """
        return self._seed

    @property
    def peers(self) -> Mapping[str, str]:
        """The public names of the other training peers, by peer id."""
        return dict(self._status.peers)

    @property
    def batch_size(self) -> int:
        """The samples that each rank should take in the next step: its share of the run's batch, by this peer's speed.

        It changes after a commit. A loop that ignores it still works, but if it is fast, less of its work counts.
        """
        return max(round(self._status.batch / self._world.size), 1)

    @property
    def manifest(self) -> Manifest:
        """The manifest of the run's current phase."""
        return self._manifest

    # --- what the loop can do

    def step(self, samples: int = 1, *, loss: SupportsFloat | None = None, tokens: int | None = None) -> None:
        """Count one optimizer step, and exchange weights with the run when a round needs that.

        The call waits while a round without overlap is running, while the run is paused, and when this peer has trained
        about two rounds ahead because too few peers are present. After the end of the run it only restores the final
        weights.

        If the weights have become non-finite, it drops the steps since the last exchange, reloads the weights and
        issues a ``RuntimeWarning``. It also warns of changes to the model that are not averaged, of steps that undo an
        average, and of batches that another peer trains on too.

        Args:
            samples: The number of samples in the step, on this rank. It determines this peer's weight in the average.
            loss: The step's loss, for the log and the run's page. Reading a GPU tensor waits for the device.
            tokens: The number of tokens in the step, on this rank, for the run's page.

        Raises:
            AtollError: The peer has failed, the model no longer fits the run, or the call is not allowed here.
            SystemExit: The ``atoll node`` that has started the script pauses or ends. The code is 0.
        """
        self._check_usable("step()")
        counts = as_count("samples", samples), 0 if tokens is None else as_count("tokens", tokens)
        if self._link is not None:
            self._link.poll()
        count, tokens, is_wanted = self._world.add_up(*counts, self._link is not None and self._link.is_wanted)
        self._tokens += tokens
        is_revoked = self._is_revoked()
        self._count(count, loss)
        self._warnings += self._copy_check.end_step()
        commits, before = [], self._status
        if is_wanted or is_revoked or self._is_interrupted or self._steps.totals.steps >= self._sync_at:
            commits = self._exchange(discard=is_revoked)
        self._steps.begin()
        if self._status.phase != before.phase and not self.finished:
            self._tell_change(Change(self._status.phase, self.outer_step, self._status.is_rewound))
        for commit in commits:
            for callback in self._callbacks:
                callback(commit)
        while self._warnings:
            self._warn(self._warnings.pop(0))

    def log(self, /, **metrics: SupportsFloat) -> None:
        """Report metrics, as in ``run.log(reward=0.7)``. The run's page shows their means at each outer step.

        Under ``torch.distributed``, the values of rank 0 count, and the other ranks need not make the call.

        Raises:
            UsageError: A value is not one number, a name is invalid, or the run has more than 64 names.
        """
        if self._is_closed:
            raise UsageError("log() cannot be used after leaving the run; call it inside the `with` block")
        if self._metrics.add(self.outer_step, metrics):
            self._tell(self._metrics.take())  # An evaluation shows at once, and not only after the next round.

    def on_commit(self, callback: Callable[[Commit], object]) -> Callable[[Commit], object]:
        """Call ``callback`` at the end of :meth:`step` once for each new outer step. This also works as a decorator.

        The callback runs on every rank and may use :meth:`global_weights`. Outer steps that the peer skips by
        downloading a checkpoint are not reported.
        """
        self._callbacks.append(callback)
        return callback

    def on_change(self, callback: Callable[[Change], object]) -> Callable[[Change], object]:
        """Call ``callback`` at the end of :meth:`step` when the organiser has changed, resumed or rewound the run.

        :attr:`manifest` then has the new settings. This also works as a decorator, and runs on every rank.
        """
        self._change_callbacks.append(callback)
        return callback

    def keep_in_step(self, copies: Pairs | Callable[[], Pairs]) -> None:
        """Move copies of the parameters whenever the run moves the model, so that no step undoes an average.

        The copies are first set to the model's weights. Use it for float32 master weights, or those of Lookahead.

        Args:
            copies: Pairs of a parameter and its copy, such as ``zip(model.parameters(), masters)``. If an optimizer
                makes or replaces them later, pass a function that returns the pairs.

        Raises:
            UsageError: A parameter is not the model's, or its copy has another shape.
        """
        self._check_usable("keep_in_step()")
        self._copies.add(copies)

    def on_load(self, callback: Callable[[], object]) -> Callable[[], object]:
        """Call ``callback`` now, and whenever :meth:`step` has put new weights into the model.

        Use it for copies that :meth:`keep_in_step` cannot take, such as flat or quantised ones. It runs on every rank
        and without gradients. This also works as a decorator.
        """
        self._check_usable("on_load()")
        self._copies.add_callback(callback)
        return callback

    @contextlib.contextmanager
    def global_weights(self) -> Iterator[None]:
        """Hold the run's newest global weights in the model within the block, and then restore the local ones exactly.

        Use it to evaluate or save the model that all peers share. It also works after leaving a finished run.
        """
        if self._holds_global:
            yield
            return
        if self._is_closed and self.finished:
            with self._final.held():
                yield
            return
        self._check_usable("global_weights()")
        self._warnings += self._model_check.check()
        saved = self._tensors.save(self._averaged)
        self._holds_global = True
        try:
            self._world.on_leader(lambda: self._peer.ask(ReadGlobal(), Reply), Reply)
            self._weights.load(is_base=False)
            yield
        finally:
            self._tensors.restore(saved)
            self._holds_global = False

    def sampler(self, dataset: Sized, *, epochs: bool | None = None) -> LeaseSampler:
        """Return a sampler with which no two peers train on the same sample within an epoch.

        Every peer must have the same data set in the same order. The sampler's length is that of the data set,
        divided among the ranks of ``torch.distributed``, where it replaces ``DistributedSampler``. It yields nothing
        once the run has finished.

        Args:
            dataset: A map-style data set, of which only the length is used.
            epochs: Whether a pass ends after the sampler's length, and the next one goes on from there. Otherwise one
                pass lasts for the whole run.
        """
        if not isinstance(dataset, Sized) or len(dataset) == 0:
            raise UsageError("sampler() needs a map-style data set that has a length and is not empty")
        if self._sampler is not None:
            raise UsageError("this run already has a sampler; reuse it, since a run divides only one data set")
        seed = int.from_bytes(self._run_id[:8], "little")
        self._sampler = LeaseSampler(len(dataset), seed, self._world, self._draw, lambda: self.finished, epochs)
        return self._sampler

    def close(self, *, quiet: bool = False) -> None:
        """Leave the run and stop the peer process. The model keeps its weights. Further calls do nothing.

        Args:
            quiet: Leave without a ``RuntimeWarning`` if the model does not hold the run's final weights.
        """
        self._leave(is_finished=self.finished, is_quiet=quiet or _is_failure(sys.exception()))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._leave(is_finished=self.finished and not isinstance(error, KeyboardInterrupt), is_quiet=_is_failure(error))

    # --- the peer process

    @property
    def _peer(self) -> Link:
        assert self._link is not None
        return self._link

    def _open(self, request: Open) -> Opened:
        node = os.environ.get(NODE_SOCKET)
        folder = node or os.path.realpath(request.state)
        _release(folder)
        on_event = event_handler(self._echo, self._commits, is_json=self._is_json)
        if node:
            self._link = NodeLink(node, on_event)
            self._link.on_dismissed = self._early_end.cancel
        else:
            self._link = PeerLink(
                sum(map(math.prod, request.inventory.averaged.values())), on_event, self._echo.announce_wait
            )
        opened = self._link.ask(request, Opened)
        self._link.map(sum(map(math.prod, opened.inventory.averaged.values())))
        _runs[folder], self._final.folder = self, opened.state or folder
        return opened

    def _tell(self, note: Note | None) -> None:
        if self._link is not None and note is not None:
            self._link.send(note)

    def _warn(self, message: str) -> None:
        self._tell(Note(warning=message))
        warnings.warn(f"atoll: {message}", RuntimeWarning, stacklevel=3)

    def _load(self, status: Proceed, *, is_joining: bool = False) -> None:
        """Put the weights in shared memory into the model, and into the loop's copies of it."""
        is_reset = status.is_rewound or status.rejected or status.finished
        with self._copy_check.watching(is_joining=is_joining), self._copies.following(is_reset=is_reset):
            self._weights.load(is_base=not status.finished)
        if status.finished:
            self._weights.forget_base()
            self._final.keep(self._averaged)

    def _use_manifest(self, text: str | None) -> None:
        if text is not None:
            self._manifest = Manifest.from_toml(text)
            self._schedule = InnerConfig.from_table(self._manifest.inner)

    def _tell_change(self, change: Change) -> None:
        for callback in self._change_callbacks:
            callback(change)
        if change.is_rewind and not self._change_callbacks:
            warnings.warn(
                f"atoll: the run was rewound to outer step {change.outer_step}, but the optimizer still has the state "
                "of the abandoned steps; reset it in a callback of run.on_change",
                RuntimeWarning,
                stacklevel=3,
            )

    def _leave(self, *, is_finished: bool, is_quiet: bool = True) -> None:
        was_open, self._is_closed = not self._is_closed, True
        if was_open:
            self._tell(self._metrics.take())
        self._hooks.close()
        if is_finished:
            self._world.close()
        if is_quiet or self._link is None or self._link.has_failed:
            self._early_end.reached = None
        if self._link is not None:
            self._link.close(is_finished=is_finished)
            if was_open and is_finished:  # The peer has saved its credits by now.
                self._echo.finish_with(loop_exit_summary(Path(self._final.folder), self._peer_id, self.outer_step))
        self._early_end.warn(stacklevel=4)
        if was_open and is_finished and not is_quiet and (message := self._final.warning()):
            warnings.warn(f"atoll: {message}", RuntimeWarning, stacklevel=3)

    def _check_usable(self, what: str) -> None:
        if self._is_closed:
            raise UsageError(f"{what} cannot be used after leaving the run; call atoll.join() again")
        if self._holds_global:
            raise UsageError(f"{what} cannot be used while the model holds the global weights; leave that block first")

    def _is_revoked(self) -> bool:
        """Return whether the next batch may be a prefetched one. The step limit covers loops that count no samples."""
        samples, steps = self._revoked_until
        return self._steps.totals.tokens < samples and self._steps.totals.steps < steps

    def _count(self, samples: int, loss: SupportsFloat | None) -> None:
        """Add a step to the totals, and publish them for the peer's progress reports."""
        self._steps.count(samples, loss)
        totals = self._steps.totals
        if self._link is not None:
            self._link.memory.write(totals)
        if batch := self._batches.end_step(None if loss is None else totals.loss):
            self._tell(Note(batch=batch))
        if self._batches.are_equal_on(self._world) and not self._tensors.is_tensor_parallel:
            self._warnings.append(
                "all ranks of this node train on the same batches, so the work of all but one is wasted; seed each "
                "with run.seed + rank, or divide the data with run.sampler() or a DistributedSampler"
            )

    def _hand_over(self, *, discard: bool, proceed: bool) -> Sync:
        """Put the change of the weights into shared memory, and return the request that announces it.

        The caller clears ``_is_interrupted`` when the exchange is complete. If Ctrl-C cuts it short and the loop goes
        on, the model may be half loaded, so the next exchange drops the steps in between and reloads the weights.
        """
        self._warnings += self._model_check.check()
        self._tell(self._metrics.take())
        discard, self._is_interrupted = discard or self._is_interrupted or self.finished, True
        if not discard:
            self._weights.write_change()
        totals = self._steps.totals
        return Sync(steps=totals.steps, samples=totals.tokens, tokens=self._tokens, discard=discard, proceed=proceed)

    def _exchange(self, *, discard: bool) -> list[Commit]:
        """Hand over the steps, wait until the loop may continue, and return the new outer steps."""
        request, before = self._hand_over(discard=discard, proceed=True), self._status

        def ask() -> tuple[Proceed, list[Commit]]:
            status, commits = self._peer.ask(request, Proceed), self._commits.copy()
            self._commits.clear()
            return status, commits

        status, commits = self._world.on_leader(ask, tuple[Proceed, list[Commit]])
        if status.load:
            self._load(status)
        self._use_manifest(status.manifest)
        self._status, self._is_interrupted = status, False
        self._sync_at = self._steps.totals.steps + status.steps
        if status.outer_step != before.outer_step:
            self._head_at = self._steps.totals.steps
        if status.generation != before.generation and self._sampler is not None:
            # The DataLoader has prefetched batches of the revoked lease, which the new chain may give to another peer.
            self._sampler.set_generation(status.generation)
            self._revoked_until = self._sampler.yielded, self._steps.totals.steps + self._manifest.round.inner_steps
        if self._world.is_leader:
            self._early_end.reached = None if status.finished else f"{status.outer_step} of {self.outer_steps}"
        self._warnings += status.warnings
        if status.rejected:
            self._warnings.append(
                "the model's weights are not finite, so the last steps were not sent and the weights were reloaded; "
                "reset the optimizer's state and lower the learning rate"
            )
        return commits

    def _draw(self) -> Drawn:
        """Take leased sample units for the sampler, waiting for the next round if there are none."""
        self._check_usable("the sampler")
        count = min(max(self._manifest.round.first_lease // DRAWS_PER_LEASE, 1), MAX_DRAW)
        drawn = self._world.on_leader(lambda: self._peer.ask(Draw(count=count, wait=False), Drawn), Drawn)
        if drawn.spans or drawn.finished:
            return drawn
        if not self._is_interrupted:
            # The next lease comes with a commit, and the round for it needs this peer's steps.
            request = self._hand_over(discard=self._is_revoked(), proceed=False)
            self._world.on_leader(lambda: self._peer.ask(request, Reply), Reply)
            self._is_interrupted = False
        return self._world.on_leader(lambda: self._peer.ask(Draw(count=count, wait=True), Drawn), Drawn)
