"""Warns a user whose loop ends before the run does."""

import warnings
from dataclasses import dataclass


@dataclass
class EarlyEnd:
    """The warning that is due if the loop ends now. It outlives a :class:`.run.Run` that is never closed."""

    reached: str | None = None
    remedy: str = "loop until run.finished, or leave on purpose with run.close(quiet=True)"

    def cancel(self) -> None:
        self.reached = None

    def warn(self, stacklevel: int = 1) -> None:
        reached, self.reached = self.reached, None
        if reached is not None:
            warnings.warn(
                f"atoll: training stopped at outer step {reached}, so the model holds this node's local weights and "
                f"not the run's result; {self.remedy}. atoll.load() gives the run's newest weights",
                RuntimeWarning,
                stacklevel=stacklevel,
            )
