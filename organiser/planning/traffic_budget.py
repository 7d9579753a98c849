"""The bytes that a run may cost a volunteer and its server in a month."""

import math
from dataclasses import dataclass

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import parse_size
from atoll.protocol.status.attendance.hours import DAY

from . import HOME_TRAFFIC

MONTH = 30 * DAY
WEEK = 7 * DAY
HOME_UP = 6.25e6
"""The fastest uplink that counts as a home's, in bytes per second: 50 Mbit/s."""
HOME_BUDGET = parse_size(HOME_TRAFFIC)
"""The default for a node on such a link. It is half of a common data cap."""
NEGLIGIBLE = 10e9
"""A run that costs a volunteer fewer bytes in all gives up no loss to save some, unless a budget forces it to."""
EQUAL_LOSS = 0.005
"""Predicted losses that differ by a smaller share count as equal. The rules behind them are less exact than that."""
HELPER_SHARES = (0.0, 1 / 16, 1 / 8, 1 / 4, 1 / 2, 1.0)
"""The shares of its rate that a server may offer as a helper."""
UNLIMITED = ("none", "off", "unlimited")


@dataclass(frozen=True)
class TrafficBudget:
    """The most bytes in 30 days."""

    volunteer: float | None = None
    """What any node sends and receives. With None, only nodes on home links have a budget: :data:`HOME_BUDGET`."""
    server: float = math.inf
    """What the server sends."""

    @classmethod
    def read(cls, volunteer: str | None, server: str | None) -> TrafficBudget:
        """Return what ``--volunteer-traffic`` and ``--server-traffic`` say. Raises :class:`UsageError`."""
        return cls(
            volunteer=None if volunteer is None else _read_size(volunteer, "--volunteer-traffic"),
            server=math.inf if server is None else _read_size(server, "--server-traffic"),
        )

    def of_node(self, up: float) -> float:
        """Return the budget of a node that uploads so many bytes per second."""
        if self.volunteer is not None:
            return self.volunteer
        return HOME_BUDGET if up <= HOME_UP else math.inf


NO_BUDGET = TrafficBudget(volunteer=math.inf)


def allowance(seconds: float) -> float:
    """Return the factor on the budgets of a run of this length. A run of a day may use what a week is allowed."""
    return max(WEEK / seconds, 1.0)


def _read_size(text: str, flag: str) -> float:
    if text.strip().lower() in UNLIMITED:
        return math.inf
    size = parse_size(text, flag, may_be_zero=False)
    if size < 1e6:
        raise UsageError(f"{flag}: {text!r} is too little for a month; give a size such as 600GB, or none")
    return size
