"""A check finds a reducer that pushes an average by a few per cent, and never one that only rounds differently."""

import functools

import numpy as np
import pytest
from blake3 import blake3

from atoll.protocol.averaging import proofs
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.codecs import MAX_MAGNITUDE, MAX_WEIGHT, kernels
from atoll.protocol.diloco import robust

from ....attested_merges import FORMATS, Attested, Chunk, largest_pushes, updates

CASES = ["honest", "pair", "uneven", "alike", "cancelling", "fading", "long", "zeros", "subnormal", "huge"]
CASES += ["granted", "granted and doubted"]


@functools.cache
def compiled():
    return kernels.compile_kernels(cache=True)


def chunk_of(kind, case):
    values, steps = updates(2 if case == "pair" else 8), None
    if case == "uneven":
        steps = [3, 9, 20, 20, 21, 33, 40, 60]
        values *= np.float32(steps)[:, None]
    elif case == "alike":
        values = values[0] + np.float32(0.01) * values
    elif case == "cancelling":
        values[4:] = -values[:4]
    elif case == "fading":  # The last one opposes the others just enough to be removed in part.
        values[7] -= 1.15 * values[:7].mean(axis=0)
    elif case == "long":
        values[:2] *= -10
    elif case == "zeros":
        values[1:] = 0
    elif case == "subnormal":
        values *= np.float32(1e-38)
    elif case == "huge":
        values[:] = MAX_MAGNITUDE
    elif case.startswith("granted"):
        if case.endswith("doubted"):  # The first one agrees with the others just enough to get some of its speed.
            values[0] -= 0.7 * values[1:].mean(axis=0)
        return Chunk(kind, values, steps=[320, 320, *[20] * 6], speed=16)
    return Chunk(kind, values, steps=steps)


def round_differently(monkeypatch):
    """Give inner products and norms an error of up to 1e-5, or of 1e-14 where they are summed in float64."""
    gram_matrix, norm_of, rng = robust.gram_matrix, robust.norm_of, np.random.default_rng(0)

    def rounded(count, size, decode, *, is_precise=False):
        gram = gram_matrix(count, size, decode, is_precise=is_precise)
        error = rng.uniform(-0.5, 0.5, gram.shape) * (1e-14 if is_precise else 1e-5)
        norms = np.sqrt(gram.diagonal())
        return gram + (error + error.T) * np.outer(norms, norms)

    monkeypatch.setattr(robust, "gram_matrix", rounded)
    monkeypatch.setattr("atoll.protocol.diloco.products.gram_matrix", rounded)
    monkeypatch.setattr(robust, "norm_of", lambda values: norm_of(values) * (1 + rng.uniform(-1e-5, 1e-5)))


@pytest.mark.slow_after(5)
@pytest.mark.parametrize("kind", FORMATS)
def test_an_honest_reducer_passes_with_other_kernels_and_other_rounding(kind, monkeypatch):
    monkeypatch.setattr(proofs, "ROUNDING", proofs.ROUNDING / 10)  # It must pass with room to spare.
    differing = 0
    for case in CASES:
        with kernels.using(compiled()):
            chunk = chunk_of(kind, case)
            by_numba, coefficients = chunk.attest(), chunk.coefficients
        with kernels.using(kernels.NUMPY), monkeypatch.context() as patch:
            round_differently(patch)
            assert chunk.lie_in(by_numba) is None, case
            chunk.merge()
            by_numpy = chunk.attest()
        with kernels.using(compiled()):
            assert chunk.lie_in(by_numpy) is None, case
        differing += not np.array_equal(coefficients, chunk.coefficients)
    assert differing


@pytest.mark.parametrize(("kind", "opposition"), [("int2", 0.81), ("float32", 0.95)])
def test_a_contribution_that_is_about_to_fade_is_merged_without_rounding(kind, opposition, monkeypatch):
    """Otherwise one machine could begin to fade it and another not, which each iteration of clipping magnifies."""
    values = updates(8)
    values[7] -= opposition * values[:7].mean(axis=0)
    with kernels.using(kernels.NUMPY):
        chunk = Chunk(kind, values)
        coefficients = chunk.coefficients
        round_differently(monkeypatch)
        chunk.merge()
    assert np.array_equal(chunk.coefficients, coefficients)


def test_rounding_that_changes_a_tenth_of_an_int2_average_is_no_lie():
    values = updates(2)
    values[1] = np.roll(values[0], 1)  # Equal magnitudes cancel exactly, which the encoder treats specially.
    chunk = Chunk("int2", values)
    other = chunk.reweighted(chunk.coefficients * [1, 1.003])
    honest = chunk.decoded(chunk.attest())
    assert np.linalg.norm(chunk.decoded(other) - honest) > 0.1 * np.linalg.norm(honest)
    assert chunk.lie_in(other) is None


@pytest.mark.parametrize("kind", FORMATS)
def test_no_reducer_pushes_an_average_by_five_per_cent(kind):
    pushes = largest_pushes(Chunk(kind, updates(4)))
    assert pushes["shifted"] < 0.001
    assert max(pushes.values()) < 0.05


def test_the_room_does_not_grow_with_the_group():
    chunk = Chunk("int2", updates(64, 256, shared=0))
    assert chunk.lie_in(chunk.reweighted(1.02 * chunk.coefficients)) is None
    assert "weights its contributions wrongly" in chunk.lie_in(chunk.reweighted(1.04 * chunk.coefficients))


def test_coefficients_that_are_close_enough_still_bind_the_bytes():
    chunk = Chunk("int2", updates(4))
    pushed = chunk.attest(1.1 * chunk.merged.values, 1.001 * chunk.coefficients)
    assert "is not the merge of its contributions" in chunk.lie_in(pushed)


@pytest.mark.parametrize("kind", ["int2", "radial"])
@pytest.mark.parametrize("coefficient", [np.nan, np.inf, -1e-9, 2 * MAX_WEIGHT, MAX_WEIGHT])
def test_an_absurd_coefficient_is_a_lie(kind, coefficient):
    chunk = chunk_of(kind, "honest")
    reason = chunk.lie_in(chunk.attest(coefficients=np.array([coefficient, *[0.0] * 7])))
    assert ("wrongly" if coefficient == MAX_WEIGHT else "invalid coefficient") in reason


def test_nobody_else_can_change_the_coefficients_to_accuse_a_reducer():
    chunk = Chunk("int2", updates(4))
    honest = chunk.attest()
    first, *others = honest.evidence
    for frame in (first[:-4] + np.float32(0.5).tobytes(), first[:-4], first + bytes(4), b"", b"\0"):
        with pytest.raises(PeerMisbehaved):
            chunk.lie_in(Attested(honest.average, [frame, *others]))


def test_coefficients_add_four_bytes_to_a_frame_of_evidence_and_none_to_an_average():
    before, after = (Chunk("int2", updates(4), protocol).attest() for protocol in (9, 10))
    assert len(after.average) == len(before.average)
    assert [len(frame) for frame in after.evidence] == [len(frame) + 4 for frame in before.evidence]


def test_protocol_9_keeps_its_bytes_and_its_tolerance():
    """Release 0.8.0 has given this hash."""
    chunk = Chunk("int2", kernels.probe(512, 1).clip(-1, 1).reshape(2, 256), 9)
    honest = chunk.attest()
    assert blake3(b"".join([honest.average, *honest.evidence])).hexdigest(8) == "f150e0695133e97c"
    chunk = Chunk("int2", updates(4), 9)
    assert chunk.lie_in(chunk.attest(1.1 * chunk.merged.values)) is None
    assert chunk.lie_in(chunk.attest(1.5 * chunk.merged.values)) is not None


def test_long_directions_give_a_reducer_no_room_in_the_short_embeddings_beside_them():
    chunk = Chunk("radial", 1e-5 * updates(4))
    assert chunk.lie_in(chunk.reweighted(1.01 * chunk.coefficients)) is None
    assert "weights its contributions wrongly" in chunk.lie_in(chunk.reweighted(1.03 * chunk.coefficients))
