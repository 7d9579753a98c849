"""What a planned run takes in electricity, and how long one rented H100 would take for it."""

import math
from dataclasses import dataclass, replace
from typing import Any

from atoll.protocol.base.units import format_duration

from .job import MFU, Settings
from .machines import GPUS, Machine
from .needs import needs_of
from .prediction import Prediction
from .worth import Worth

HOST_WATTS = 100
"""The assumed power of the rest of a PC, for each of its GPUs. It is also drawn while the GPU waits."""


@dataclass(frozen=True)
class Outlay:
    """The cost of a run to its volunteers, beside that of renting.

    Args:
        kwh: The electricity of all nodes, or None if the power of some GPU is unknown.
        h100_seconds: The time of one H100, or None if the model does not fit it.
        has_same_loss: Whether that time is for the swarm's loss. Without a :class:`Worth`, it is for its tokens.
    """

    kwh: float | None
    h100_seconds: float | None
    has_same_loss: bool

    @classmethod
    def of(cls, found: Prediction) -> Outlay | None:
        """Return the outlay of a plan, or None if the run cannot finish."""
        if not found.fits or math.isinf(found.finish):
            return None
        worth = Worth.of(found)
        tokens = found.job.tokens / worth.token_cost if worth else found.job.tokens
        return cls(_kwh(found), _h100_seconds(found, tokens), has_same_loss=worth is not None)

    def describe(self) -> str:
        electricity = "electricity unknown for an unlisted GPU"
        if self.kwh is not None:
            electricity = "under 0.1 kWh" if self.kwh < 0.1 else f"about {float(f'{self.kwh:.2g}'):,.12g} kWh"
        if self.h100_seconds is None:
            return f"{electricity}; the model does not fit one rented H100"
        hours = self.h100_seconds / 3600  # Cards are rented by the hour, however long the run is.
        time = f"{hours:,.0f} h" if hours >= 10 else format_duration(self.h100_seconds)
        result = "reach the same loss" if self.has_same_loss else "train the same tokens"
        return f"{electricity}; one rented H100 would {result} in about {time}"

    def to_json(self) -> dict[str, Any]:
        return {"kwh": self.kwh, "h100_seconds": self.h100_seconds}


def _kwh(found: Prediction) -> float | None:
    watts = 0.0
    for machine in found.job.machines:
        if machine.gpu.watts is None:
            return None
        watts += machine.count * machine.gpus * (found.utilisation * machine.gpu.watts + HOST_WATTS)
    return watts / 1000 * found.uptime * found.finish / 3600


def _h100_seconds(found: Prediction, tokens: float) -> float | None:
    """Return the time for so many tokens, with the batch of the whole swarm."""
    rented = Machine(count=1, gpu=GPUS["h100"], gpus=1, up=math.inf, down=math.inf)
    # A speed that the user has given describes the volunteers' cards.
    job = replace(found.job, machines=(rented,), step_time=None, mfu=MFU, is_mfu_fixed=False)
    needs = needs_of(job, Settings(batch=found.settings.batch * found.replicas, inner_steps=1), rented)
    return tokens / found.step_tokens * needs.step_seconds if needs.fits else None
