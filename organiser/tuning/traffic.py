"""Forecasts the traffic of a live run from its measured bytes and connections, and holds it against the budgets."""

import math
import statistics
from collections.abc import Sequence

from atoll.organiser.planning.dates import DAY
from atoll.organiser.planning.formats import bytes_both_ways
from atoll.organiser.planning.learning import token_value
from atoll.organiser.planning.prediction import Prediction
from atoll.organiser.planning.traffic import MonthlyTraffic
from atoll.organiser.planning.traffic_budget import (
    EQUAL_LOSS,
    HELPER_SHARES,
    MONTH,
    NEGLIGIBLE,
    TrafficBudget,
    allowance,
)
from atoll.protocol.base.rates import LINE_BYTES

from .forecast import Forecast, Forecaster, Server

TOLERANCE = 1.05
"""A run is changed for a budget once it exceeds it by this factor."""
WORTH_SAVING = 0.9
"""A change that cannot reach a budget, or that only spares the server, must leave at most this share of the bytes."""
WORTH_MORE_BYTES = 2 * EQUAL_LOSS
"""The share of the loss that more bytes must gain. It exceeds what a plan gives up, so that no tuning undoes a plan."""


class LiveTraffic:
    """The traffic of the forecasts for one run.

    Args:
        forecaster: The model of the run.
        budget: The stated budgets. The default for home links only rules out the choices that :meth:`adds_bytes` finds.
        attended: The share of the time in which the run trains as it does now.
    """

    def __init__(self, forecaster: Forecaster, budget: TrafficBudget, attended: float = 1.0) -> None:
        self._forecaster = forecaster
        self._attended = attended
        self.budget = budget
        current = forecaster.current
        run_seconds = current.seconds_left + forecaster.tokens_done / current.speed
        self._allowance = allowance(run_seconds / attended)
        self._is_negligible = forecaster.survey.use.usual_traffic * run_seconds / DAY < NEGLIGIBLE
        swarm = forecaster.swarm
        self._usual_limit = budget.of_node(statistics.median_low(node.up for node in swarm.nodes[: swarm.seated]))
        self._volunteer_limit = budget.volunteer or math.inf

    def month(self, forecast: Forecast) -> MonthlyTraffic:
        """Return the bytes of the median volunteer, which one lying node cannot steer, and those of the server."""
        forecaster = self._forecaster
        now = forecaster.current.prediction
        then = forecast.prediction
        volunteer_rate = forecaster.survey.use.usual_traffic / DAY * _node_rate(then) / _node_rate(now)
        round_seconds = forecaster.round_seconds * then.cycle / now.cycle
        server_rate = then.settings.fragments * then.groups * then.round.server_bytes.outbound / round_seconds
        factor = LINE_BYTES * MONTH * self._attended
        return MonthlyTraffic(volunteer_rate * factor, server_rate * factor)

    def overshoot(self, forecast: Forecast) -> float:
        """Return the traffic as a multiple of the tightest budget."""
        month = self.month(forecast)
        return max(month.volunteer / self._volunteer_limit, month.server / self.budget.server) / self._allowance

    def is_over_budget(self, forecast: Forecast) -> bool:
        return self.overshoot(forecast) > TOLERANCE

    def allows(self, forecast: Forecast) -> bool:
        """Return whether a choice keeps the budgets, or at least exceeds them no further than the present one."""
        if self.adds_bytes(forecast) and self.month(forecast).volunteer > self._allowance * self._usual_limit:
            return False
        return self.overshoot(forecast) <= max(self.overshoot(self._forecaster.current), 1)

    def adds_bytes(self, forecast: Forecast) -> bool:
        """Return whether a choice sends notably more, by a finer codec, by larger averages or by shorter rounds."""
        current = self._forecaster.current
        changed = forecast.choice.directions_from(current.choice)
        # With nine members, ``sparse`` has smaller contributions than ``int2``, but moves more bytes in all.
        members = forecast.prediction.members
        is_larger = bytes_both_ways(forecast.choice.format, members) > bytes_both_ways(current.choice.format, members)
        is_lavish = is_larger or changed.get("compression", 0) < 0 or changed.get("length", 0) < 0
        if self._is_negligible or not is_lavish:
            return False
        return self.month(forecast).volunteer > self.month(current).volunteer

    def savings(self, forecasts: Sequence[Forecast]) -> list[Forecast]:
        """Return the choices for the same seats that bring a run back into its budgets, or else nearest to them."""
        current = self._forecaster.current
        if not self.is_over_budget(current):
            return []
        same_seats = [forecast for forecast in forecasts if forecast.choice.seats == current.choice.seats]
        least = min(map(self.overshoot, same_seats), default=self.overshoot(current))
        limit = 1 if least <= 1 else min(least / WORTH_SAVING, WORTH_SAVING * self.overshoot(current))
        return [forecast for forecast in same_seats if self.overshoot(forecast) <= limit]

    def helper_share(self) -> float | None:
        """Return the share of its rate that the server should offer as a helper, or None to leave that as it is.

        It is the lowest with which the nodes keep their budget and lose practically nothing.
        """
        forecaster = self._forecaster
        current = forecaster.current
        full = forecaster.server.relay
        if not (full and forecaster.manifest.round.helpers):
            return None
        by_share = {share: forecaster.forecast(current.choice, Server(full, share * full)) for share in HELPER_SHARES}
        helped = by_share[1.0]

        def is_equal(forecast: Forecast, loss: float) -> bool:
            return forecast.learning_speed >= helped.learning_speed * token_value(loss, helped.loss_exponent)

        suitable = [
            share
            for share, forecast in by_share.items()
            if is_equal(forecast, EQUAL_LOSS) and self.overshoot(forecast) <= 1
        ]
        if self._is_negligible:
            suitable = [share for share in suitable if share == 1] or suitable
        # Between nodes that cannot connect, the relay carries twice the helper's bytes, so a lower share can cost more.
        best = min(reversed(suitable or [1.0]), key=lambda share: self.month(by_share[share]).server)
        is_suitable = is_equal(current, WORTH_MORE_BYTES) and not self.is_over_budget(current)
        saves = self.month(by_share[best]).server < WORTH_SAVING * self.month(current).server
        return best if saves or (suitable and not is_suitable) else None


def _node_rate(prediction: Prediction) -> float:
    """Return the bytes per second that the median node sends and receives."""
    averaging = prediction.round
    each_kind = zip(prediction.job.machines, averaging.sent, averaging.received, strict=True)
    each_node = [sent + received for machine, sent, received in each_kind for _ in range(machine.count)]
    moved = max(statistics.median(each_node), 1)  # A single node moves nothing, but this is a divisor.
    return moved * prediction.settings.fragments / prediction.cycle
