"""Which rows a spot check probes, and which of them it finds."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.protocol.audit.collection import LAST_AVERAGE, Contributions, draw_places
from atoll.protocol.audit.spot_check import (
    LARGE_CLAIM,
    MAX_MEMBERS,
    ROWS,
    Candidate,
    Claim,
    rows_for,
    rows_of_look,
    spot_check,
)
from atoll.protocol.diloco.layout import EXACT, ChunkLayout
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


def look_at(sent, prober=None):
    contributions = SimpleNamespace(weights=None, places=[slice(0, SIZE)], values=lambda number, place: sent[place])
    arguments = contributions, {0: Claim([Span(0, UNITS)], STEPS)}, {0: 80}, {0: 0}, np.random.default_rng(0)
    looks, probes = asyncio.run(spot_check(prober or ArithmeticProber(SIZE), *arguments))
    return looks[0], probes


def test_the_z_shows_the_share_of_the_work():
    honest, probes = look_at(update(0))
    assert (honest.z > 0.9 * honest.predicted, honest.is_aligned, probes) == (True, True, 160)
    assert 0.35 < look_at(update(0, one_in=2))[0].z / honest.z < 0.65
    for false in noise(), np.zeros(SIZE, np.float32), -update(0), update(1000) + update(2000):
        assert look_at(false)[0].z < 2.5


def test_a_copy_is_like_its_original_however_its_matrices_are_scaled():
    original, last, own = np.random.default_rng(0).standard_normal((3, SIZE), np.float32)
    rescaled = original * np.repeat(np.float32([1e6, 1e-3]), SIZE // 2)
    updates = {0: original, 1: rescaled, 2: last, 3: own, 4: np.zeros(SIZE, np.float32), LAST_AVERAGE: last}
    payloads = {member: values.tobytes() for member, values in updates.items()}
    sent = Contributions(None, [slice(0, SIZE // 2), slice(SIZE // 2, SIZE)], [(slice(0, SIZE), EXACT, payloads)])
    found = np.array([sent.cosines(member, [0]) for member in range(1, 6)])
    assert found == pytest.approx(np.array([[1, 0], [0, 1], [0, 0], [0, 0], [0, 0]]), abs=0.05)


def test_data_that_repeats_within_a_few_rounds_gives_no_controls():
    class Repeating(ArithmeticProber):
        async def epoch_units(self):
            return 7 * UNITS

    honest, probes = look_at(update(0), Repeating(SIZE))
    assert (honest.predicted, honest.is_aligned, probes) == (0, True, 80)


def chosen(members, urgencies=(), budget=0, seed=0):
    urgency = dict(urgencies)
    candidates = {number: Candidate(ROWS, urgency.get(number, 0.0), 1.0) for number in range(members)}
    return list(rows_for(candidates, budget, np.random.default_rng(seed)))


def test_the_cost_of_a_check_grows_neither_with_the_round_nor_with_the_run():
    assert [rows_of_look(claim, 100_000) for claim in (1, 200, 400, 10**9)] == [
        ROWS,
        ROWS,
        2 * ROWS,
        LARGE_CLAIM * ROWS,
    ]
    assert [len(chosen(300, budget=budget)) for budget in (0, 10 * ROWS, 10**6)] == [2, 5, MAX_MEMBERS]
    assert len(chosen(300, dict.fromkeys(range(300), 1.0), budget=10**6)) == MAX_MEMBERS
    assert chosen(1) == chosen(1, {0: 1.0}) == [0]


def test_urgent_members_come_first_and_always_have_a_witness():
    *urgent, witness = chosen(30, {3: 2.0, 4: 5.0, 5: 1.0})
    assert (urgent, witness in (3, 4, 5)) == ([4, 3], False)
    assert chosen(4, {0: 4.0, 1: 3.0, 2: 2.0, 3: 1.0}) == [0, 1, 3]
    assert {number for seed in range(200) for number in chosen(30, {3: 1.0}, seed=seed)} == set(range(30))


def test_every_value_of_every_matrix_can_be_compared():
    matrices = [slice(first, first + 100) for first in range(0, 1000, 100)]
    draws = [draw_places(matrices, ChunkLayout(1000, 64), 250, np.random.default_rng(seed)) for seed in range(50)]
    assert {sum(place.stop - place.start for place in places) for places in draws} == {250}
    assert {n for places in draws for place in places for n in range(place.start, place.stop)} == set(range(1000))
