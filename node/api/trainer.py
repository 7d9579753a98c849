""":class:`TrainerCallback`, with which a ``transformers.Trainer`` takes part in a run."""

import inspect
import warnings
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import transformers
from transformers.trainer_callback import CallbackHandler

from atoll.protocol.base.errors import UsageError

from .callback import RunCallback, own_hooks
from .rate_curve import RateCurve, read_curve
from .run import Run

_UNLOGGED = ("epoch", "runtime", "_per_second", "num_tokens", "num_input_tokens_seen")
"""The endings of the Trainer's log entries that describe one peer's progress, and not the model."""
_LATE_HOOKS = ("on_step_end", "on_evaluate", "on_save", "on_epoch_end", "on_train_end")
"""The hooks that may run after the last average."""


class TrainerCallback(RunCallback, transformers.TrainerCallback):  # type: ignore[misc]
    """Joins a run when training begins, reports every optimizer step, and stops training when the run has finished.

    It gives each peer its own data order and random numbers, and passes what the Trainer logs on to :meth:`Run.log`. It
    also works with TRL's trainers.

    Set ``max_steps`` or ``num_train_epochs`` high enough that the run ends first. The Trainer does not tell callbacks
    about exceptions, so after one the peer leaves when Python exits. To leave at once, use the callback as a context
    manager.

    Example::

        trainer = Trainer(model, args, train_dataset=data, callbacks=[atoll.TrainerCallback(address)])
        trainer.train()

    Args:
        address: The URL of the run's page, the run address, or ``@FILE``. Under ``atoll node`` it needs none.
        follow_schedule: Fit the Trainer's learning-rate schedule to the run, as if ``max_steps`` were the run's length.
            A warm-up in steps stays in steps, and the rest follows :attr:`Run.progress`.
        reseed: Add :attr:`Run.seed` to the seeds of the data order and of the global random generators.
        **options: The keyword arguments of :func:`atoll.join`.
    """

    def __init__(
        self, address: str | None = None, *, follow_schedule: bool = False, reseed: bool = True, **options: Any
    ) -> None:
        super().__init__(address, follow_schedule=follow_schedule, reseed=reseed, **options)
        self._loss: float | None = None
        self._log_at = self._tokens = 0
        """The step at which the Trainer has to log its loss, and its total tokens at the last step."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        scheduler = kwargs.get("lr_scheduler")
        scheduler = getattr(scheduler, "scheduler", scheduler)  # accelerate may have wrapped it.
        self._schedules = self._schedule(scheduler, _curve(scheduler, args, state.max_steps))
        if args.load_best_model_at_end:
            raise UsageError(
                "load_best_model_at_end would replace the run's final weights with local ones; turn it off"
            )
        if getattr(args, "sync_ref_model", False):
            warnings.warn(
                "atoll: with sync_ref_model, each node moves its own reference model, so nodes optimise different "
                "objectives; turn it off",
                RuntimeWarning,
                stacklevel=2,
            )
        run = self._join(kwargs["model"], [kwargs["optimizer"]], [kwargs.get("train_dataloader")])
        self._loss, self._log_at, self._tokens = None, 0, state.num_input_tokens_seen
        self._update(run, state, control)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        assert self.run is not None
        # The Trainer's count covers all ranks.
        tokens, self._tokens = state.num_input_tokens_seen - self._tokens, state.num_input_tokens_seen
        is_counted = args.process_index == 0 or not self._options.get("distributed", True)
        samples = args.train_batch_size * args.gradient_accumulation_steps
        self.run.step(samples, loss=self._loss, tokens=int(tokens) if is_counted else 0)
        # Callbacks learn the loss only when it is logged, and the run's curve needs it once in every round.
        if args.logging_strategy != "no" and state.global_step >= self._log_at:
            control.should_log = True
        self._update(self.run, state, control)

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, Any] | None = None, **kwargs: Any) -> None:
        if self.run is None or not logs or "train_loss" in logs:  # That is the summary at the end.
            return
        if "loss" in logs:
            self._loss, self._log_at = float(logs["loss"]), state.global_step + self.run.manifest.round.inner_steps
        self._log({name: value for name, value in logs.items() if name != "loss" and not name.endswith(_UNLOGGED)})

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._end("raise max_steps to stay until the run has finished")
        if (callbacks := _running_callbacks()) is None:
            self._check_final_weights([])
            return
        suspects = own_hooks(callbacks, _LATE_HOOKS, ["transformers"])
        callbacks.append(_AfterTraining(callbacks, lambda: self._check_final_weights(suspects)))

    def _update(self, run: Run, state: Any, control: Any) -> None:
        control.should_training_stop |= run.finished
        self._update_schedules(state.global_step)


class _AfterTraining(transformers.TrainerCallback):  # type: ignore[misc]
    """Calls a function after every other callback's ``on_train_end``, and then leaves the Trainer's list."""

    def __init__(self, callbacks: list[Any], function: Callable[[], None]) -> None:
        self._callbacks, self._function = callbacks, function

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._callbacks.remove(self)
        self._function()


def _running_callbacks() -> list[Any] | None:
    """Return the list of callbacks that the Trainer is going through, which it does not pass to them."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(handler := frame.f_locals.get("self"), CallbackHandler):
            return handler.callbacks
        frame = frame.f_back
    return None


def _curve(scheduler: Any, args: Any, max_steps: int) -> RateCurve | None:
    """Return a scheduler's curve, with what only the Trainer's arguments tell about it."""
    if (curve := read_curve(scheduler)) is None:
        return None
    if 0 < args.warmup_steps < 1 and curve.warmup == args.get_warmup_steps(max_steps):
        return replace(curve, warmup_share=args.warmup_steps, length=curve.length or max_steps)
    return curve.up_to(max_steps)
