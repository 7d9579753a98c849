"""The compiled inner products of encoded contributions, against decoding and numpy."""

import functools
from dataclasses import replace

import numpy as np
import pytest

from atoll.protocol.averaging.aggregators import aggregator
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.codecs import MAX_MAGNITUDE, get_codec, kernels
from atoll.protocol.diloco import products as module
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.diloco.products import MANY, dot, products
from atoll.protocol.wire.messages import Member

SIZE = 64 * 35 + 5
INT8 = get_codec("int8")


@functools.cache
def compiled():
    return kernels.compile_kernels(cache=True)


@pytest.fixture(autouse=True)
def with_numba():
    with kernels.using(compiled()):
        yield


def decoded(codec, payloads, size):
    values = np.empty((len(payloads), size), np.float32)
    for payload, row in zip(payloads, values, strict=True):
        codec.decode(payload, size, row)
    return values.astype(np.float64)


@pytest.mark.parametrize("name", ["int8", "int4", "int2"])
@pytest.mark.parametrize(("count", "size"), [(1, 1), (2, 63), (3, 64), (4, 2048), (5, 2049), (9, 4096 + 38)])
def test_products_equal_those_of_the_decoded_values_at_any_magnitude(name, count, size):
    codec = get_codec(name)
    payloads = [memoryview(b"." + codec.encode(kernels.probe(size, 99 * seed)))[1:] for seed in range(count)]
    values = decoded(codec, payloads, size)
    wanted, norms = values @ values.T, np.linalg.norm(values, axis=1)
    for columns in range(1, count + 1):
        error = np.abs(products(codec, payloads, size, columns) - wanted[:, :columns])
        assert (error <= 1e-12 * np.outer(norms, norms[:columns])).all()
    assert dot(codec, payloads[0], size) == pytest.approx(wanted[0, 0], rel=1e-12, abs=0)
    if name == "int8":
        assert abs(dot(codec, payloads[0], size, values[-1].astype("f4")) - wanted[0, -1]) < 1e-6 * norms[0] * norms[-1]


def test_a_payload_of_another_length_is_never_read():
    payload = INT8.encode(np.ones(SIZE, np.float32))
    for read in (lambda: products(INT8, [payload, payload[:-1]], SIZE), lambda: dot(INT8, payload[:-1], SIZE)):
        with pytest.raises(PeerMisbehaved):
            read()
    with pytest.raises(PeerMisbehaved):
        INT8.accumulate(payload[:-1], 1.0, np.zeros(SIZE, np.float32), is_valid=True)


def test_the_self_test_notices_wrong_products():
    assert kernels.differences(replace(compiled(), block_products=lambda *_: None), kernels.NUMPY)
    assert kernels.differences(replace(compiled(), int8_dot=lambda *_: 1.0), kernels.NUMPY)


def contributions(case, count):
    rng = np.random.default_rng(count)
    x = (rng.standard_normal(SIZE) + rng.standard_normal((count, SIZE))).astype(np.float32)
    steps, some = [20] * count, slice(count // 4)
    if case == "uneven":
        steps = [int(value) for value in rng.integers(2, 60, count)]
        x *= np.float32(steps)[:, None] * rng.uniform(0.5, 2, (count, 1)).astype(np.float32)
    elif case == "alike":
        x = x[0] + np.float32(0.01) * x
    elif case == "subnormal":
        x *= np.float32(1e-38)
    elif case == "huge":
        x *= np.float32(1e-12)
        x[some] = MAX_MAGNITUDE
    elif case == "zeros":
        x[1:] = 0
    x[some] *= np.float32({"reversed": -1, "long": -10, "idle": 0, "subnormal": -3}.get(case, 1))
    return x, steps


def merge(codec, x, steps, allowance, **rules):
    members = [Member(str(n), bytes(16), 10 * count, count, 0, 0.0, 0.0, True) for n, count in enumerate(steps)]
    rule = Merging("tokens", 10**6, 20, robust=True, allowance_of=(lambda member: allowance) if allowance else None)
    merger = aggregator(replace(rule, **rules), codec, ChunkLayout(len(x[0]), 1 << 20), members)
    for number, values in enumerate(x):
        merger.add(number, 0, codec.encode(values))
    return merger.finish(0, range(len(x)))


@pytest.mark.parametrize(
    ("name", "count"), [("int8", 4), ("int8", 17), ("int8", MANY + 1), ("int4", MANY + 1), ("int2", 17)]
)
@pytest.mark.parametrize(
    "case", ["honest", "uneven", "alike", "subnormal", "huge", "zeros", "reversed", "long", "idle"]
)
def test_the_compiled_merge_is_far_closer_to_numpys_than_a_check_demands(name, count, case):
    """A check accepts 1 % of the length and 32 in a byte of clipping."""
    x, steps = contributions(case, count)
    for allowance in (0, 1, 4):
        found = merge(get_codec(name), x, steps, allowance)
        with kernels.using(kernels.NUMPY):
            wanted = merge(get_codec(name), x, steps, allowance)
        error, length = (np.linalg.norm(v.astype(np.float64)) for v in (found.values - wanted.values, wanted.values))
        assert error <= 1e-4 * length
        assert max(abs(a - b) for a, b in zip(found.clipped, wanted.clipped, strict=True)) <= 1


def assert_merged_as_by_numpy(x, steps):
    of_stored_proofs = {"has_leeway": False, "is_strict": False, "is_precise": False}
    for rules in ({}, of_stored_proofs):
        found = merge(INT8, x, steps, 4, **rules)
        with kernels.using(replace(compiled(), name="numpy", block_products=None)):
            wanted = merge(INT8, x, steps, 4, **rules)
        assert found.clipped == wanted.clipped
        assert np.array_equal(found.values, wanted.values)


def test_nearly_equal_contributions_cannot_make_a_reducer_differ_from_its_checkers():
    """Float32 sums lose the small values after the large one, and these are all that the distances consist of."""
    x = np.full((3, 1 << 20), 1.3e-5, np.float32)
    x[0] *= -1
    x[:, 0] = 1
    assert_merged_as_by_numpy(x, [20] * 3)


@pytest.mark.parametrize("seed", range(8))
def test_contributions_that_cancel_out_cannot_either(seed):
    x = np.random.default_rng(seed).standard_normal((MANY // 2, SIZE), np.float32)
    assert_merged_as_by_numpy(np.concatenate([x, -x, 0 * x[:1]]), [20] * (MANY + 1))


@pytest.mark.parametrize(("case", "columns"), [("honest", 0), ("long", 16)])
def test_a_large_group_costs_only_the_columns_of_the_clipped(case, columns, monkeypatch):
    asked = []
    monkeypatch.setattr(module, "products", lambda *given: (asked.append(given[3]), products(*given))[1])
    monkeypatch.setattr("atoll.protocol.averaging.aggregators.products", None)
    merge(INT8, *contributions(case, 64), 0)
    assert sum(asked) == columns
