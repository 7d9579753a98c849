"""What the callbacks for transformers and for Lightning have in common."""

import contextlib
import inspect
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Self

import torch

from atoll.protocol.base.errors import UsageError

from . import seeding
from .joining import join
from .notices import Change
from .rate_curve import RateCurve
from .run import Run
from .schedule import FollowingSchedule, Schedule


class RunCallback:
    """Holds a trainer's membership in a run. As a context manager, it leaves the run at the end of the block.

    Args:
        address: The URL of the run's page, the run address, or ``@FILE``. Under ``atoll node`` it needs none.
        follow_schedule: Fit the learning-rate schedules to the run.
        reseed: Add :attr:`Run.seed` to the seeds of the data order and of the global random generators.
        **options: The keyword arguments of :func:`atoll.join`.
    """

    def __init__(
        self, address: str | None = None, *, follow_schedule: bool = False, reseed: bool = True, **options: Any
    ) -> None:
        inspect.signature(join).bind(address, None, **options)
        self._address, self._reseed, self._options = address, reseed, options
        self._follow_schedule = follow_schedule
        self._schedules: list[Schedule] = []
        self.run: Run | None = None
        """The run, from the moment that training begins."""

    def close(self) -> None:
        """Leave the run, if training has begun."""
        if self.run is not None:
            self.run.close(quiet=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: Any) -> None:
        if self.run is not None:
            self.run.__exit__(*exception)

    def _join(self, model: torch.nn.Module, optimizers: Sequence[Any], loaders: Iterable[object]) -> Run:
        self.close()
        self.run = join(self._address, model, **self._options)
        if self._reseed:
            seeding.reseed(self.run.seed, loaders)

        @self.run.on_change
        def reset_optimizers(change: Change) -> None:
            for optimizer in optimizers if change.is_rewind else ():
                optimizer.state.clear()

        return self.run

    def _schedule(self, scheduler: Any, curve: RateCurve | None, interval: int = 1) -> list[Schedule]:
        """Return what follows or checks a scheduler that steps every ``interval`` steps, if anything can.

        Raises:
            UsageError: It has to follow the run, but has no curve.
        """
        if not self._follow_schedule:
            remedy = "pass follow_schedule=True to the callback, which fits it to the run, or choose a constant rate"
            return [Schedule(scheduler, curve, interval, remedy)] if curve is not None else []
        if curve is None:
            raise UsageError(
                "follow_schedule needs a schedule that depends only on the step, such as linear or cosine, "
                f"and not {type(scheduler).__name__}"
            )
        remedy = "give it a finite length and a warm-up that is much shorter than the run"
        return [FollowingSchedule(scheduler, curve, interval, remedy)]

    def _update_schedules(self, steps: int) -> None:
        assert self.run is not None
        for schedule in self._schedules:
            if (warning := schedule.update(self.run._position, steps)) is not None:
                self.run._warn(warning)

    def _log(self, metrics: Mapping[str, Any]) -> None:
        """Pass on a trainer's metrics. Those that the run cannot take must not end the training."""
        for name, value in metrics.items():
            with contextlib.suppress(UsageError):
                if self.run is not None:
                    self.run.log(**{name: value})

    def _end(self, remedy: str) -> None:
        """Leave at the end of training, with a warning that gives ``remedy`` if the run has not finished."""
        if self.run is not None:
            self.run._early_end.remedy = remedy
            self.run.close(quiet=self.run.finished)

    def _check_final_weights(self, suspects: Iterable[object]) -> None:
        """Warn if the model has lost the run's final weights. Call it after the hooks of all ``suspects``."""
        if self.run is None or not self.run.finished:
            return
        names = list(dict.fromkeys(type(suspect).__name__ for suspect in suspects))
        if message := self.run._final.warning(names, "callback.run"):
            warnings.warn(f"atoll: {message}", RuntimeWarning, stacklevel=2)


def own_hooks(candidates: Iterable[object], hooks: Sequence[str], packages: Sequence[str]) -> list[object]:
    """Return the candidates for which code outside the trainer's ``packages`` defines one of the ``hooks``."""

    def is_own(hook: object) -> bool:
        package = (getattr(hook, "__module__", None) or "").partition(".")[0]
        return hook is not None and package not in (*packages, "atoll")

    return [candidate for candidate in candidates if any(is_own(getattr(candidate, hook, None)) for hook in hooks)]
