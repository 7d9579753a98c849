"""States a row's cost in tokens: its own tokens, divided by those with which one tuned process reaches its loss.

The process is trained to the end on several budgets, each with its own sweep and learning-rate schedule. The curve of
one long run would flatter the swarm, because its rate has not decayed at the earlier points.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Literal, NamedTuple

from atoll.node.models.config import InnerConfig

from .analysis import Line
from .jobs import BASELINE, job
from .rows import Row

SHORTER = {f"{BASELINE}, 1/{divisor}": divisor for divisor in (2, 4)}
"""The names of the rows that train the process on fewer tokens, each with the divisor of its budget."""
MOMENTA = (0.7, 0.85, 0.95)
"""The values of Muon's momentum, or of AdamW's β₁, that the process's sweep tries."""


class TokenCost(NamedTuple):
    """The multiple of one process's tokens that a row has used. Outside the measured budgets it is only a bound."""

    times: float
    bound: Literal["", "<", ">"] = ""

    def __str__(self) -> str:
        return f"{self.bound} {self.times:.2f}×".strip()


def process_rows(baseline: Row, tokens: int | None) -> list[Row]:
    """Return ``baseline`` with a sweep of its momentum too, followed by the rows of :data:`SHORTER`.

    Args:
        baseline: The result of :func:`.jobs.baseline_row`.
        tokens: As for :func:`.jobs.job`.
    """
    key = f"inner.{InnerConfig.from_table(baseline.manifest.inner).optimizer_spec.momentum}"
    tuned = replace(baseline, sweep={**baseline.sweep, key: MOMENTA})
    whole = job(baseline, 0, tokens).tokens
    return [tuned, *(replace(tuned, name=name, tokens=whole // divisor) for name, divisor in SHORTER.items())]


def token_cost(line: Line, lines: Sequence[Line]) -> TokenCost | None:
    """Return the cost of ``line``, or None unless ``lines`` has the process's runs for its model and its seeds."""
    process = [other for other in lines if other.row.name in (BASELINE, *SHORTER)]
    if len(process) <= len(SHORTER) or line.row.scenario.method == "data-parallel" or line.diverged:
        return None
    if any(other.row.manifest.model != line.row.manifest.model for other in process):
        return None
    # Seeds differ by more than rows do, so only those that all rows have are compared.
    seeds = set(line.losses).intersection(*(other.losses for other in process))
    if not seeds:
        return None

    def point(of: Line) -> tuple[float, float]:
        tokens = sum(of.results[seed]["tokens"] for seed in seeds)
        loss = sum(of.losses[seed] for seed in seeds)
        return tokens / len(seeds), loss / len(seeds)

    return cost_on_curve(*point(line), [point(other) for other in process])


def cost_on_curve(tokens: float, loss: float, curve: Sequence[tuple[float, float]]) -> TokenCost | None:
    """Return the cost of reaching ``loss`` with ``tokens``, given the process's pairs of tokens and final loss.

    The result is None unless the process's loss falls with every longer budget.
    """
    from scipy.interpolate import PchipInterpolator

    budgets, losses = zip(*sorted(curve, reverse=True), strict=True)
    if len(curve) < 2 or any(longer >= shorter for longer, shorter in pairwise(losses)):
        return None
    if loss < losses[0]:
        return TokenCost(tokens / budgets[0], "<")
    if loss > losses[-1]:
        return TokenCost(tokens / budgets[-1], ">")
    # Straight lines would understate the cost, because each doubling of the tokens gains less than the last.
    log_budget = PchipInterpolator(losses, [math.log(budget) for budget in budgets])
    return TokenCost(tokens / math.exp(log_budget(loss)))
