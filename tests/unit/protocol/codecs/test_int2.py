"""The ``int2`` codec against its specification, and what it keeps of updates and averages."""

import struct
from fractions import Fraction

import numpy as np
import pytest

from atoll.protocol.averaging.aggregators import aggregator
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.codecs import CODECS, kernels
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.wire.messages import Member

from .vectors import compiled, decoded, each_special

INT2 = CODECS["int2"]
NORMAL = np.random.default_rng(0).standard_normal(1 << 14, np.float32)


@pytest.fixture(params=["numpy", pytest.param("numba", marks=pytest.mark.slow)])
def _kernels(request):
    with kernels.using(kernels.NUMPY if request.param == "numpy" else compiled()):
        yield


def sent(values):
    return decoded(INT2, INT2.encode(np.ascontiguousarray(values, np.float32).ravel()), values.size).reshape(
        values.shape
    )


def reach(found, values):
    """Return how far ``found`` reaches along ``values``, as a multiple of them."""
    return np.vdot(found, values) / np.vdot(values, values)


def block_by_the_book(block):
    """Follow docs/spec/codecs.md with exact numbers, and return a block's word and its codes."""
    exponent = max(int(np.abs(block).max().view(np.uint32)) >> 23, 12)
    sizes = [int(Fraction(abs(float(x))) * Fraction(2) ** (138 - exponent)) for x in block]
    total, squares = sum(sizes), sum(size * size for size in sizes)
    are_large = [4 * size * total > (2 if 0 in sizes else 3) * squares for size in sizes]
    codes = [is_large + 2 * int(np.signbit(x)) for x, is_large in zip(block, are_large, strict=True)]
    if not total:
        return 0, codes
    count = sum(are_large)
    large = sum(size for size, is_large in zip(sizes, are_large, strict=True) if is_large)
    small, others = total - large, len(sizes) - count
    level = (
        int(16 * Fraction(small, others) / Fraction(large, count) + Fraction(1, 2)) if others and 0 not in sizes else 0
    )
    assert level <= 15
    product, single = 16 * large + level * small, np.float32
    unit = min(
        single(squares) / single(product),
        single(3 * product) / single(2 * (256 * count + level * level * others)),
        single(max(sizes) / 16),
    )
    bits = int(single(float(unit) * 2.0 ** (exponent - 134)).view(np.uint32))
    return 16 * ((bits + 0x40000) >> 19) + level, codes


def by_the_book(values):
    words, octets = b"", b""
    for start in range(0, len(values), 64):
        word, codes = block_by_the_book(values[start : start + 64])
        h = -(-len(codes) // 4)
        words += struct.pack("<H", word)
        octets += bytes(sum(code << 2 * k for k, code in enumerate(codes[j::h])) for j in range(h))
    return words + octets


@pytest.mark.usefixtures("_kernels")
def test_the_bytes_are_those_of_the_specification():
    cases = [NORMAL[:n] for n in (1, 2, 5, 63, 64, 65, 71, 2048 + 66)] + [kernels.probe(2000), NORMAL[:900] ** 3]
    for values in (*cases, *(values[:300] for values in each_special())):
        assert bytes(INT2.encode(values)) == by_the_book(values)


@pytest.mark.usefixtures("_kernels")
@pytest.mark.parametrize(
    ("values", "payload"),
    [
        ([1.5, -0.5, 0.25, -2, 0.75], "d57f 01 0e"),
        ([1.5, -0.5, 0, -2, 0.75], "b07f 11 0e"),
        ([1, -0.25] * 32 + [3e-6, -1e-6], "047f 956c" + "55aa" * 8 + "09"),
        ([2.0**64, -1], "00bf 09"),
        ([3e-38, -1e-45], "0002 09"),
        ([-1e-45], "0000 02"),
    ],
)
def test_vectors_of_the_specification(values, payload):
    assert INT2.encode(np.array(values, np.float32)) == bytes.fromhex(payload)


@pytest.mark.usefixtures("_kernels")
@pytest.mark.parametrize("n", [1, 2, 3, 5, 6, 9, 64 + 7])
def test_exactly_the_unused_bits_are_refused(n):
    good, refused = INT2.encode(NORMAL[:n]), 0
    for bit in range(8 * -(-(n % 64) // 4)):
        payload = good.copy()
        payload[-1 - bit // 8] ^= 1 << bit % 8
        try:
            INT2.validate(payload, n)
        except PeerMisbehaved:
            refused += 1
        else:
            assert decoded(INT2, payload, n).tobytes() != decoded(INT2, good, n).tobytes()
    assert refused == 2 * (-n % 4)


@pytest.mark.parametrize("peers", [1, 8, 30])
def test_an_average_is_not_shorter_than_the_exact_one(peers):
    updates = NORMAL + np.random.default_rng(1).standard_normal((peers, NORMAL.size))
    assert reach(sent(sent(updates).mean(axis=0)), updates.mean(axis=0)) == pytest.approx(1, abs=0.02)


def test_the_error_of_a_block_is_always_shorter_than_the_block():
    """The hardest blocks have one outlier, a zero, and a crowd just below the threshold."""
    blocks = np.zeros((63, 200, 64))
    for crowd, group in enumerate(blocks, 1):
        group[:, 1 : crowd + 1] = np.geomspace(0.001, 1, len(group))[:, None]
    blocks[..., 0] = 1
    errors = np.linalg.norm(sent(blocks) - blocks, axis=2) / np.linalg.norm(blocks, axis=2)
    assert errors.max() < 0.9


def test_error_feedback_delivers_values_that_are_far_smaller_than_their_neighbours():
    update = NORMAL[:4096] * np.tile([1, 1, 1, 0.02], 1024)
    residual = np.zeros_like(update)
    for _ in range(300):
        residual += update - sent(update + residual)
    assert np.abs(residual).max() < 10
    assert reach(300 * update[3::4] - residual[3::4], 300 * update[3::4]) == pytest.approx(1, abs=0.02)


@pytest.mark.parametrize("width", [32, 48, 96, 576])
def test_rows_that_nobody_trains_do_not_move(width):
    updates = np.random.default_rng(2).standard_normal((4, 30, width))
    updates[:, ::3] = 0
    assert not sent(sent(updates).mean(axis=0))[::3].any()


@pytest.mark.parametrize("width", [32, 48, 96, 576])
def test_a_row_that_one_of_thirty_members_trains_arrives_beside_common_ones(width):
    random = np.random.default_rng(3)
    updates = random.standard_normal((40, width)) + random.standard_normal((30, 40, width))
    updates[1:, 1::2] = 0
    rare = sent(sent(updates).mean(axis=0))[1::2]
    assert reach(rare, updates.mean(axis=0)[1::2]) > 0.8


def test_an_outlier_does_not_inflate_its_neighbours():
    values = NORMAL[:64].copy()
    values[7] = 1e6
    found = sent(values)
    assert np.flatnonzero(found).tolist() == [7]
    assert found[7] == pytest.approx(1e6, rel=1 / 32)


def test_noise_does_not_hide_a_reversed_update_in_a_run_without_a_divided_batch():
    updates = 0.4 * NORMAL + np.random.default_rng(4).standard_normal((8, NORMAL.size), np.float32)
    updates[:2] *= -1
    members = [Member(str(number), bytes(16), 10, 10, 0, 0.0, 0.0, True) for number in range(8)]
    merging = Merging("tokens", 100, 10, robust=True, allowance_of=lambda _: 1)
    merger = aggregator(merging, INT2, ChunkLayout(NORMAL.size, NORMAL.size), members)
    for number, update in enumerate(updates):
        merger.add(number, 0, bytes(INT2.encode(update)))
    assert list(merger.finish(0, range(8)).clipped) == [255] * 2 + [0] * 6
