"""What every entry of the table of learning-rate schedules must do."""

from itertools import pairwise

import pytest

from atoll.node.models.config import InnerConfig
from atoll.node.training.schedule import rate
from atoll.protocol.rules.schedules import SCHEDULES


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_falls_from_the_peak_to_the_final_rate(name):
    config = InnerConfig(decay=name, warmup=0.1, final_lr=0.25)
    rates = [rate(config, percent / 100) for percent in range(10, 101)]
    assert (rates[0], rates[-1]) == pytest.approx((1.0, 0.25))
    # A change of a live run finds its place in the schedule by bisection.
    assert all(later <= earlier for earlier, later in pairwise(rates))
    assert (rate(config, 0.79) == 1.0) == SCHEDULES[name].holds_peak
