"""Two of eight members have a granted speed. In a strict run, it counts only while they agree with the others."""

from dataclasses import replace

import numpy as np
import pytest

from atoll.protocol.averaging.aggregators import aggregator
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.diloco.products import MANY
from atoll.protocol.diloco.robust import FULL, agreement
from atoll.protocol.wire.messages import Member

SIZE, STEPS, TOKENS = 8192, 20, 1000
NEW_RUN = Merging("tokens", 10**6, STEPS, robust=True, is_divided=True)
RANDOM = np.random.default_rng(0)
SIGNAL = 0.4 * RANDOM.standard_normal(SIZE)
"""With noise of the scale 1, two updates have a cosine of 0.14, as in the middle of a run."""
NOISE = RANDOM.standard_normal((MANY, SIZE))


def merge(first_two, speed, *, granted=None, steps=1, count=8, codec="float32", **rules):
    """Merge these updates, which state ``speed`` times the tokens and ``steps`` times the steps, with usual ones."""
    rule = replace(NEW_RUN, allowance_of=lambda member: granted or speed, **rules)
    claims = [(speed * TOKENS, steps * STEPS)] * 2 + [(TOKENS, STEPS)] * (count - 2)
    members = [Member(str(n), bytes(16), *claim, 0, 0.0, 0.0, True) for n, claim in enumerate(claims)]
    encoder = get_codec(codec)
    merger = aggregator(rule, encoder, ChunkLayout(SIZE, SIZE), members)
    for number, update in enumerate([*first_two, *(SIGNAL + NOISE[2:count])]):
        merger.add(number, 0, encoder.encode(update.astype(np.float32)))
    return merger.finish(0, range(count))


def honest(speed):
    return SIGNAL + NOISE[:2] / speed**0.5


def distance(merged, other):
    return np.linalg.norm(merged.values - other.values) / np.linalg.norm(other.values)


ATTACKS = {
    "reversed": -(SIGNAL + NOISE[:2]),
    "reversed and equal": -(SIGNAL + NOISE[[0, 0]]),
    "zeros": np.zeros((2, SIZE)),
    "equal noise": NOISE[[0, 0]],
    "a hundred times too long": 100 * (SIGNAL + NOISE[:2]),
}


@pytest.mark.parametrize("speed", [4, 16])
@pytest.mark.parametrize("attack", ATTACKS)
@pytest.mark.parametrize("is_divided", [True, False])
def test_a_speed_adds_nothing_to_an_attack(attack, speed, is_divided):
    claims = {"steps": 1 if is_divided else speed, "is_divided": is_divided}
    without = merge(ATTACKS[attack], speed, granted=1, **claims)
    assert distance(merge(ATTACKS[attack], speed, **claims), without) < 0.25


@pytest.mark.parametrize("attack", ["reversed", "reversed and equal", "equal noise"])
def test_without_strictness_a_speed_lets_these_attacks_through(attack):
    assert distance(merge(ATTACKS[attack], 4, is_strict=False), merge(ATTACKS[attack], 4, granted=1)) > 0.5


@pytest.mark.parametrize(("codec", "count"), [("int2", 8), ("int8", 8), ("int8", MANY)])
def test_reversed_updates_with_most_of_the_weight_are_removed(codec, count):
    merged = merge(ATTACKS["reversed"], 32, codec=codec, count=count)
    assert list(merged.clipped) == [FULL] * 2 + [0] * (count - 2)
    assert merged.values @ SIGNAL > 0.7 * SIGNAL @ SIGNAL


def test_an_accomplice_without_a_speed_cannot_vouch_for_a_reversed_update():
    reversed_update = -(SIGNAL + NOISE[0])
    updates = np.array([reversed_update, reversed_update, *(SIGNAL + NOISE[2:8])])
    assert agreement(updates @ updates.T).tolist() == [0, 0, 1, 1, 1, 1, 1, 1]


def test_sparse_updates_get_their_speed_only_if_they_agree():
    without = merge(ATTACKS["reversed"], 16, granted=1, codec="sparse")
    assert distance(merge(ATTACKS["reversed"], 16, codec="sparse"), without) < 1e-6
    before = merge(honest(16), 16, codec="sparse", is_strict=False)
    assert distance(merge(honest(16), 16, codec="sparse"), before) < 1e-6


@pytest.mark.parametrize("speed", [4, 16])
def test_honest_members_keep_their_whole_weight(speed):
    merged = merge(honest(speed), speed)
    wanted = np.average([*honest(speed), *(SIGNAL + NOISE[2:8])], axis=0, weights=[speed] * 2 + [1] * 6)
    np.testing.assert_allclose(merged.values, wanted, atol=1e-5)
    assert not any(merged.clipped)


def test_honest_members_with_a_batch_of_their_own_keep_their_steps():
    longer = 4 * SIGNAL + 2 * NOISE[:2]
    claims = {"steps": 4, "is_divided": False}
    assert distance(merge(longer, 4, **claims), merge(longer, 4, is_strict=False, **claims)) < 0.05
    assert distance(merge(longer, 4, **claims), merge(longer, 4, granted=1, **claims)) > 0.5


def test_with_a_divided_batch_more_steps_allow_no_longer_average():
    inflated = 16 * (SIGNAL + NOISE[:2])
    usual = np.linalg.norm(SIGNAL + NOISE[0])
    assert np.linalg.norm(merge(inflated, 16, steps=16).values) < usual
    assert np.linalg.norm(merge(inflated, 16, steps=16, is_strict=False).values) > 8 * usual
