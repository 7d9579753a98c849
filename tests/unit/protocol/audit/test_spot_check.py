"""Which rows a spot check probes, and which of them it finds."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.protocol.audit.collection import draw_places
from atoll.protocol.audit.findings import GENERAL, SPECIFIC, Count, Findings, Tally
from atoll.protocol.audit.spot_check import (
    DOUBTED_ROWS,
    MAX_MEMBERS,
    NEWCOMER_ROWS,
    PROBES,
    counts_of,
    rows_for,
    spot_check,
)
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.wire.messages import Span

from ....simulated.arithmetic import ArithmeticLearner, ArithmeticProber

SIZE, STEPS, UNITS = 8192, 20, 160


def update(first, *, one_in=1):
    learner = ArithmeticLearner(np.zeros(SIZE, np.float32))
    for batch in np.split(np.arange(first, first + UNITS), STEPS):
        learner.step(batch[::one_in], 0, 0)
    return -learner.weights


def noise():
    return np.random.default_rng(1).standard_normal(SIZE, np.float32)


def missed(updates):
    """Return the share of member 0's rows that the specific test misses. Member n claims the units from 1000 n."""
    claims = {number: [Span(1000 * number, UNITS)] for number in range(len(updates))}
    sent = SimpleNamespace(weights=None, places=[slice(0, SIZE)], values=lambda number, place: updates[number][place])
    rows = dict.fromkeys(claims, 20) | {0: UNITS}
    counts, _ = asyncio.run(spot_check(ArithmeticProber(SIZE), sent, claims, rows, np.random.default_rng(0)))
    count = counts[0][SPECIFIC]
    return count.missed / count.probes


@pytest.mark.parametrize(
    "others",
    [[], [update(1000), update(2000)], [noise()] * 3, [update(0)] * 3],
    ids=["alone", "honest", "noise", "copies"],
)
def test_the_missed_rows_show_the_share_of_the_work_whatever_the_others_send(others):
    assert missed([update(0), *others]) < 0.03
    assert 0.17 < missed([update(0, one_in=2), *others]) < 0.33
    for false in noise(), np.zeros(SIZE, np.float32), -update(0), update(1000) + update(2000):
        assert missed([false, *others]) > 0.35


def test_a_row_without_a_gradient_is_not_counted_and_few_controls_say_nothing():
    def both(scores):
        return np.float32([scores, scores]).T

    claimed = both([1, 1, -1, np.nan])
    assert counts_of(claimed, both([2] * 40)) == (Count(3, 3), Count(1, 3))
    assert counts_of(both([1] * 90), both([0] * 30)) == (Count(0, 30), Count(0, 90))
    few = counts_of(claimed, both([2] * 5 + [np.nan] * 35))
    assert (few[SPECIFIC], few[GENERAL]) == (Count(0, 0), Count(1, 3))


def chosen_rows(*, units, doubted=(), newcomers=(), budget=0, seed=0):
    claims = {number: [Span(number * 10**9, count)] for number, count in enumerate(units)}
    findings = {n: Findings(0, tallies=[Tally(suspicion=5.0 * (n in doubted)), Tally()]) for n in claims}
    return rows_for(claims, findings, newcomers, budget, np.random.default_rng(seed))


def test_the_cost_of_a_check_grows_neither_with_the_round_nor_with_the_run():
    assert sum(chosen_rows(units=[1000] * 30).values()) == sum(chosen_rows(units=[10**8] * 300).values()) <= PROBES[0]
    everybody = chosen_rows(units=[10**8] * 300, doubted=range(300), budget=10**6)
    assert len(everybody) <= MAX_MEMBERS
    assert sum(everybody.values()) <= PROBES[1]


def test_newcomers_and_doubted_members_come_first_and_nobody_is_safe():
    rows = chosen_rows(units=[1000] * 30, doubted=[3], newcomers=[4], budget=250)
    assert (rows[3], rows[4]) == (DOUBTED_ROWS, NEWCOMER_ROWS)
    reached = {number for seed in range(100) for number in chosen_rows(units=[1000] * 30, doubted=[3], seed=seed)}
    assert reached == set(range(30))


def test_every_value_of_every_matrix_can_be_compared():
    matrices = [slice(first, first + 100) for first in range(0, 1000, 100)]
    draws = [draw_places(matrices, ChunkLayout(1000, 64), 250, np.random.default_rng(seed)) for seed in range(50)]
    assert {sum(place.stop - place.start for place in places) for places in draws} == {250}
    assert {n for places in draws for place in places for n in range(place.start, place.stop)} == set(range(1000))
