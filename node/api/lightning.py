""":class:`LightningCallback`, with which a Lightning ``Trainer`` takes part in a run."""

import importlib
import math
import sys
from collections.abc import Mapping
from typing import Any

from torch.utils.data import DataLoader

from atoll.installation import pip_install
from atoll.protocol.base.errors import UsageError

from .callback import RunCallback, own_hooks
from .rate_curve import read_curve
from .schedule import Schedule
from .seeding import reseed_loaders

# Lightning comes under two names, and a Trainer takes only the callbacks of its own.
_PACKAGES = sorted(("lightning.pytorch", "pytorch_lightning"), key=lambda name: name not in sys.modules)
_lightning: Any = None
for _name in _PACKAGES:
    try:
        _lightning = importlib.import_module(_name)
        break
    except ModuleNotFoundError:  # `from atoll import *` has to work without Lightning.
        continue
_Callback: Any = _lightning.Callback if _lightning is not None else object
_REPLACING = ("WeightAveraging", "StochasticWeightAveraging", "ModelPruning")
"""Lightning's callbacks that replace the weights at the end of training."""
_LATE_HOOKS = (
    "on_train_batch_end", "on_validation_start", "on_validation_epoch_start", "on_validation_epoch_end",
    "on_validation_end", "on_train_epoch_end", "on_train_end", "on_fit_end",
)  # fmt: skip
"""The hooks that may run after the last average."""


class LightningCallback(RunCallback, _Callback):  # type: ignore[misc]
    """Joins a run when training starts, reports every optimizer step, and stops training when the run has finished.

    It gives each peer its own data order and random numbers, and passes the values of ``self.log`` on to
    :meth:`Run.log`. Create the run from the ``LightningModule``, and train with ``max_epochs=-1``.

    Example::

        trainer = lightning.Trainer(max_epochs=-1, callbacks=[atoll.LightningCallback(address)])
        trainer.fit(module, loader)

    Args:
        address: The URL of the run's page, the run address, or ``@FILE``. Under ``atoll node`` it needs none.
        follow_schedule: Fit the learning-rate schedulers to the run, whatever length they were made for. A warm-up in
            steps stays in steps, and the rest follows :attr:`Run.progress`.
        reseed: Add :attr:`Run.seed` to the seeds of the data order and of the global random generators.
        **options: The keyword arguments of :func:`atoll.join`.
    """

    def __init__(
        self, address: str | None = None, *, follow_schedule: bool = False, reseed: bool = True, **options: Any
    ) -> None:
        if _lightning is None:
            raise UsageError(f"LightningCallback needs Lightning; install it with `{pip_install('lightning')}`")
        super().__init__(address, follow_schedule=follow_schedule, reseed=reseed, **options)
        self._global_step = self._samples = 0
        self._losses: list[Any] = []
        """The losses of the batches since the last optimizer step."""
        self._logged: dict[str, float] = {}
        self._loaders: object = None

    def on_train_start(self, trainer: Any, module: Any) -> None:
        # Earlier hooks come before a checkpoint is restored, or before the loaders exist.
        self._loaders = combined = trainer.fit_loop._combined_loader
        loaders = combined.flattened
        self._schedules = [found for config in trainer.lr_scheduler_configs for found in self._read(trainer, config)]
        run = self._join(module, trainer.optimizers, loaders)
        if self._reseed and all(type(loader) is DataLoader for loader in loaders):
            iter(trainer.fit_loop._data_fetcher)  # Workers have drawn the first epoch's order with the old seed.
        self._global_step, self._samples, self._losses = trainer.global_step, 0, []
        self._stop_if(trainer, run.finished)
        self._update_schedules(trainer.global_step)

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        # With reload_dataloaders_every_n_epochs, new loaders come with the script's seeds again.
        combined = trainer.fit_loop._combined_loader
        if self._reseed and self.run is not None and combined is not self._loaders:
            self._loaders = combined
            reseed_loaders(self.run.seed, combined.flattened)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        assert self.run is not None
        self._samples += _size(batch)
        if isinstance(outputs, Mapping) and outputs.get("loss") is not None:
            # Lightning has divided the loss by the number of accumulated batches.
            self._losses.append(outputs["loss"].detach() * trainer.accumulate_grad_batches)
        if trainer.global_step == self._global_step:
            return
        samples, loss = self._samples, sum(self._losses) / len(self._losses) if self._losses else None
        self._global_step, self._samples, self._losses = trainer.global_step, 0, []
        if trainer.global_step % max(trainer.log_every_n_steps, 1) == 0:
            self._log_new(trainer)
        self.run.step(samples, loss=loss)
        self._stop_if(trainer, self.run.finished)
        in_use = [config.scheduler for config in trainer.lr_scheduler_configs]  # SWA brings a scheduler of its own.
        self._schedules = [schedule for schedule in self._schedules if schedule.scheduler in in_use]
        self._update_schedules(trainer.global_step)

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        self._log_new(trainer)

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self._log_new(trainer)
        self._end("set max_epochs=-1 and max_steps=-1 to stay until the run has finished")

    def teardown(self, trainer: Any, module: Any, stage: str) -> None:
        if stage == "fit":  # Every other callback has had its on_train_end and on_fit_end, in whichever order.
            kinds = tuple(getattr(_lightning.callbacks, name) for name in _REPLACING)
            known = [callback for callback in trainer.callbacks if isinstance(callback, kinds)]
            packages = ["lightning", "pytorch_lightning"]
            self._check_final_weights(known or own_hooks([*trainer.callbacks, module], _LATE_HOOKS, packages))

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        self.close()

    def _read(self, trainer: Any, config: Any) -> list[Schedule]:
        """Return what follows or checks one of the trainer's schedulers."""
        interval = config.frequency
        if config.interval == "epoch" and math.isfinite(trainer.num_training_batches):
            interval *= math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
        elif config.interval == "epoch":
            interval = None
        if interval is None or not trainer.lightning_module.automatic_optimization:
            if self._follow_schedule:
                raise UsageError(
                    "follow_schedule cannot tell how often the scheduler steps; use automatic optimization, and "
                    'interval="step" if the data has no length, or compute the rate from callback.run.progress'
                )
            return []
        curve = read_curve(config.scheduler)
        if self._follow_schedule and curve is not None:
            curve = curve.up_to(trainer.estimated_stepping_batches / interval)
        return self._schedule(config.scheduler, curve, interval)

    def _log_new(self, trainer: Any) -> None:
        """Log the metrics that have changed. Lightning keeps old values, such as those of the last validation."""
        now = {name: value.item() for name, value in trainer.callback_metrics.items() if value.numel() == 1}
        self._log({name: value for name, value in now.items() if value != self._logged.get(name)})
        self._logged = now

    def _stop_if(self, trainer: Any, is_finished: bool) -> None:
        if is_finished:
            trainer.should_stop = True
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None


def _size(batch: Any) -> int:
    """Return the number of samples in a batch, as Lightning counts them for its own means."""
    utilities = _lightning.utilities
    try:
        return int(utilities.data.extract_batch_size(batch))
    except utilities.exceptions.MisconfigurationException:  # The batch holds no tensor.
        return len(batch) if isinstance(batch, list | tuple) else 1
