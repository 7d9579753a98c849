"""The arithmetic of robust merging and of the partial outer step, and the aggregators that use it."""

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest

from atoll.protocol.averaging.aggregators import HELD_BYTES, WINDOW, aggregator
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.codecs import MAX_MAGNITUDE, get_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.diloco.outer_step import outer_step
from atoll.protocol.diloco.partial_step import BLOCK, partial_step
from atoll.protocol.diloco.robust import FULL, Sizes, cap_weights, clip_centered, kept_with, norm_factors
from atoll.protocol.wire.messages import Member
from tests.simulated.merged import centered

SIZE, STEPS = 512, 20
RULE = Merging("tokens", 10**6, STEPS, robust=True)
CODEC = get_codec("float32")


def members(steps):
    return [Member(str(n), bytes(16), 10 * count, count, 0, 0.0, 0.0, True) for n, count in enumerate(steps)]


def honest(count, size=SIZE):
    rng = np.random.default_rng(count)
    return (rng.standard_normal(size) + rng.standard_normal((count, size))).astype(np.float32)


def lengths_of(steps):
    return Sizes.of([1] * len(steps), [1] * len(steps), steps, STEPS).lengths


def merge(x, steps=None, rule=RULE):
    merger = aggregator(rule, CODEC, ChunkLayout(x.shape[1], x.shape[1]), members(steps or [STEPS] * len(x)))
    for number in reversed(range(len(x))):
        merger.add(number, 0, CODEC.encode(x[number]))
    return merger.finish(0, range(len(x)))


@pytest.mark.parametrize(
    ("weights", "capped"),
    [([1, 1, 1, 80], [1, 1, 1, 2]), ([0, 0, 0, 3, 4, 99], [0, 0, 0, 3, 4, 8]), ([1, 99], [1, 99]), ([0, 0], [0, 0])],
)
def test_weights_are_capped_at_twice_the_median_of_the_contributors(weights, capped):
    assert cap_weights(weights) == capped


def test_steps_beyond_a_round_allow_no_longer_contribution():
    assert lengths_of([20, 20, 160]).tolist() == [1, 1, 1]
    assert lengths_of([0, 8, 8, 8, 20]).tolist() == [0.25, 1, 1, 1, 2.5]


@pytest.mark.parametrize("count", [1, 2, 3, 8, 21])
def test_clipping_by_the_gram_matrix_equals_clipping_the_vectors(count):
    x, steps = honest(count), [5 + 7 * number % 30 for number in range(count)]
    x[0] *= -10
    weights = cap_weights(steps)
    wanted = np.average(centered(x.astype(np.float64), weights, steps, lengths_of(steps)), axis=0, weights=weights)
    np.testing.assert_allclose(merge(x, steps, replace(RULE, has_leeway=False)).values, wanted, atol=1e-3)


@pytest.mark.parametrize("scale", [1e-35, 1.0])
@pytest.mark.parametrize("poison", [-10.0, MAX_MAGNITUDE])
def test_a_minority_moves_the_result_by_a_bounded_distance(poison, scale):
    x = honest(8) * np.float32(scale)
    mean = x[2:].mean(axis=0, dtype=np.float64)
    x[:2] = poison if poison > 0 else poison * mean
    merged = merge(x, [8 * STEPS] * 2 + [STEPS] * 6)
    assert np.linalg.norm(merged.values - mean) < 1.2 * np.linalg.norm(x[2] - mean)
    assert max(merged.clipped[2:]) < FULL / 4 < FULL * 0.8 < min(merged.clipped[:2])


def test_a_fast_minority_that_agrees_is_merged_as_by_the_plain_mean():
    steps = np.array([5] * 6 + [20] * 2)
    merged = merge(np.outer(steps, honest(1)[0]).astype(np.float32), steps.tolist())
    np.testing.assert_allclose(merged.values, np.average(steps, weights=steps) * honest(1)[0], rtol=1e-4)
    assert merged.clipped == bytes(8)


@pytest.mark.parametrize("value", [0.0, 0.3])
def test_equal_contributions_are_not_clipped(value):
    merged = merge(np.full((5, SIZE), value, np.float32))
    np.testing.assert_allclose(merged.values, value, rtol=1e-6)
    assert merged.clipped == bytes(5)


def test_an_invalid_contribution_and_an_empty_chunk_leave_no_trace():
    merger = aggregator(RULE, CODEC, ChunkLayout(2 * SIZE, SIZE), members([STEPS] * 3))
    with pytest.raises(PeerMisbehaved):
        merger.add(0, 0, np.full(SIZE, np.nan, np.float32).tobytes())
    buffer = CODEC.encode(np.ones(SIZE, np.float32))
    merger.add(1, 0, buffer)
    buffer[:] = bytes(len(buffer))  # The stream reuses its buffer.
    assert (merger.finish(0, [1]).values == 1).all()
    empty = merger.finish(1, [])
    assert (empty.values, empty.clipped) == (None, b"")


@pytest.mark.parametrize(("count", "window"), [(4, WINDOW), (32, 3), (256, 1)])
def test_the_window_shrinks_to_bound_the_held_contributions(count, window):
    codec = get_codec("int8")
    assert aggregator(RULE, codec, ChunkLayout(1 << 24, 1 << 20), members([STEPS] * count)).window == window
    assert window == 1 or window * count * codec.encoded_size(1 << 20) <= HELD_BYTES


def test_merging_decodes_few_contributions_at_once():
    x = honest(64, 1 << 14)
    merger = aggregator(RULE, CODEC, ChunkLayout(1 << 14, 1 << 14), members([STEPS] * len(x)))
    for number, values in enumerate(x):
        merger.add(number, 0, CODEC.encode(values))
    merge(honest(3))  # Load the kernels before memory is traced.
    tracemalloc.start()
    try:
        merger.finish(0, range(len(x)))
        assert tracemalloc.get_traced_memory()[1] < x.nbytes / 2
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("kind", "mu"), [("nesterov", 0.6), ("sgd", 0.0)])
def test_four_quarter_steps_move_as_far_as_one_full_step(kind, mu):
    mean = np.linspace(1, 2, BLOCK + 5, dtype=np.float32)
    full, quarters = np.zeros((2, 2, len(mean)), np.float32)
    for _ in range(40):
        full[0] = quarters[0] = 0  # Compare the last step, by which the momentum has settled.
        outer_step(*full, mean, 0.7, mu, kind)
        for _ in range(4):
            partial_step(*quarters, mean, 0.7, mu, kind, 0.25)
    np.testing.assert_allclose(quarters, full, rtol=1e-4)


def test_the_partial_step_rounds_as_specified():
    g, b, m = honest(3)
    f = np.float32
    new_b = f(1 - 0.3 * (1 - 0.6)) * b + f(0.3) * m
    new_g = g - f(0.3 * 0.7) * (m + f(0.6) * new_b)
    partial_step(g, b, m, 0.7, 0.6, "nesterov", 0.3)
    assert (g.tobytes(), b.tobytes()) == (new_g.tobytes(), new_b.tobytes())


ALLOWED = replace(RULE, allowance_of=lambda member: 1)


def test_overstated_steps_and_tokens_move_the_average_no_further():
    x = honest(8)
    x[:2] *= -1
    modest, boastful = merge(x, rule=ALLOWED), merge(x, [8 * STEPS] * 2 + [STEPS] * 6, ALLOWED)
    direction = x[2:].mean(axis=0)
    assert boastful.values @ direction >= 0.99 * modest.values @ direction


def test_entries_of_absent_members_change_no_weight():
    present = members([8 * STEPS] * 2 + [STEPS] * 3)
    padded = present + members([8 * STEPS] * 3)
    assert ALLOWED.chunk_weights(padded, range(5)) == [10 * STEPS] * 5
    assert RULE.chunk_weights(padded, range(5)) != RULE.chunk_weights(present, range(5))


@pytest.mark.parametrize("length", [1, 4], ids=["shortened when stale", "fast"])
def test_work_beyond_the_allowance_counts_like_the_median_and_is_not_recorded_as_clipped(length):
    x = honest(8)
    usual = merge(x, rule=ALLOWED)
    x[0] *= length
    merged = merge(x, [4 * STEPS] + [STEPS] * 7, ALLOWED)
    assert merged.clipped[0] == 0
    assert np.linalg.norm(merged.values - usual.values) < 0.02 * np.linalg.norm(usual.values)


def test_reversed_contributions_of_the_usual_length_are_removed_only_with_allowances():
    x = honest(8)
    assert not any(merge(x, rule=ALLOWED).clipped)
    x[:2] *= -1
    assert max(merge(x).clipped) < FULL / 2
    assert list(merge(x, rule=ALLOWED).clipped) == [FULL] * 2 + [0] * 6


def test_with_a_divided_batch_noise_does_not_hide_a_reversed_contribution():
    """The members' updates have a cosine of 0.14, as in the middle of a run with small batches."""
    rng, divided = np.random.default_rng(0), replace(ALLOWED, is_divided=True)
    x = (0.4 * rng.standard_normal(8 * SIZE) + rng.standard_normal((8, 8 * SIZE))).astype(np.float32)
    assert not any(merge(x, rule=divided).clipped)
    x[:2] *= -1
    assert max(merge(x, rule=replace(ALLOWED, has_leeway=False)).clipped) < FULL / 2
    assert list(merge(x, rule=divided).clipped) == [FULL] * 2 + [0] * 6
    merged = merge(x, rule=replace(divided, has_leeway=False))  # The reference does not fit the lengths.
    expected = centered(x.astype(np.float64), [1] * 8, [1] * 8, np.ones(8), guarded=True, divided=True)
    assert merged.values == pytest.approx(expected.mean(axis=0), abs=1e-4)


@pytest.mark.parametrize("count", [3, 4, 8, 16])
def test_with_a_divided_batch_unrelated_contributions_are_hardly_clipped(count):
    chunks = np.random.default_rng(0).standard_normal((50, count, SIZE)).astype(np.float32)
    assert np.mean([list(merge(x, rule=replace(ALLOWED, is_divided=True)).clipped) for x in chunks]) < 0.02 * FULL


def test_contributions_that_cancel_out_are_not_taken_for_reversed_ones():
    x = np.random.default_rng(0).standard_normal((8, SIZE)).astype(np.float32)
    x += 0.01 - x.mean(axis=0)
    assert not any(merge(x, rule=ALLOWED).clipped)


@pytest.mark.parametrize("leeway", [1.0, 1.5, 4.0])
@pytest.mark.parametrize("norm", [1.0, 2.0, 3.0, 5.0, 20.0, 1e3])
def test_what_leeway_would_have_left_follows_from_what_was_left(norm, leeway):
    norms, lengths = np.array([norm, 1.0, 1.0]), np.ones(3)
    wanted = norm_factors(norms, lengths, leeway)[0]
    assert kept_with(norm_factors(norms, lengths)[0], leeway) == pytest.approx(wanted)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("allowance", [None, 1])
@pytest.mark.parametrize("tokens", [1, 10, 100, 500, 900])
def test_a_quarter_that_claims_few_tokens_pulls_less_than_with_the_median_and_no_leeway(tokens, allowance):
    x = honest(8).astype(np.float64)
    direction = np.resize([1.0, -1.0], SIZE)

    def furthest(tokens, has_leeway):
        rule = replace(RULE, allowance_of=allowance and (lambda member: allowance), has_leeway=has_leeway)
        roster = [Member(str(n), bytes(16), tokens if n < 2 else 1000, STEPS, 0, 0.0, 0.0, True) for n in range(8)]
        pulls = []
        for size in np.geomspace(0.1, 100, 60):
            x[:2] = x[2:].mean(axis=0) + size * direction
            merged = clip_centered(x @ x.T, rule.sizes(roster, range(8))).coefficients @ x
            pulls.append(np.linalg.norm(merged - x[2:].mean(axis=0)))
        return max(pulls)

    assert furthest(tokens, False) < furthest(tokens, True) < furthest(1000, False)
    assert furthest(1000, True) < 1.03 * furthest(1000, False)


def kept_in_new_run(x, steps):
    rule = replace(ALLOWED, is_divided=True)
    roster = [Member(str(n), bytes(16), 1000, count, 0, 0.0, 0.0, True) for n, count in enumerate(steps)]
    x = x.astype(np.float64)
    return clip_centered(x @ x.T, rule.sizes(roster, range(len(x)))).kept


@pytest.mark.parametrize(("steps", "norm"), [(STEPS // 3, 0.8), (STEPS, 0.4)])
def test_an_update_whose_norm_is_out_of_proportion_to_its_steps_is_not_clipped(steps, norm):
    rng = np.random.default_rng(0)
    x = rng.standard_normal(SIZE) + 0.1 * rng.standard_normal((5, SIZE))
    x[0] *= norm
    assert kept_in_new_run(x, [steps] + [STEPS] * 4).min() > 0.95


def test_few_stated_steps_allow_no_longer_update_than_the_median_steps_do():
    x = honest(8)
    x[0] *= 10
    assert kept_in_new_run(x, [1] + [STEPS] * 7)[0] == pytest.approx(kept_in_new_run(x, [STEPS] * 8)[0], rel=0.1)


@pytest.mark.parametrize("disguise", [0.0, 0.1])
def test_a_copy_among_three_does_not_make_the_third_an_outlier(disguise):
    x = honest(3)
    x[0] = x[1] + disguise * x[0]
    assert kept_in_new_run(x, [STEPS] * 3)[2] > 0.95


@pytest.mark.parametrize("factor", [-1, 10])
def test_a_poisoned_update_among_three_is_still_removed(factor):
    x = honest(3)
    x[0] = factor * x[1:].mean(axis=0)
    assert kept_in_new_run(x, [STEPS] * 3)[0] < 0.1


@pytest.mark.slow
def test_the_order_of_summation_does_not_change_a_merge_that_fades_a_contribution_out():
    """Another CPU sums in another order, as this one does if the values are shuffled."""
    rule = replace(RULE, allowance_of=lambda member: 1, is_divided=True)
    rng, worst = np.random.default_rng(0), 0.0
    for _ in range(500):
        count = rng.integers(3, 7)
        common = rng.standard_normal(80) * rng.uniform(0, 1)
        x = (common * rng.uniform(-1, 1.5, (count, 1)) + rng.standard_normal((count, 80))).astype(np.float32)
        order = rng.permutation(80)
        difference = merge(x, rule=rule).values[order] - merge(x.take(order, axis=1), rule=rule).values
        worst = max(worst, np.abs(difference).max())
    assert worst < 1e-5
