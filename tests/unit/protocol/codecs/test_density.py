"""The denser forms of ``sparse``: their bytes, their averages, and the manifest field that selects them."""

import numpy as np
import pytest

from atoll.protocol.base.errors import ManifestError, PeerMisbehaved
from atoll.protocol.codecs import Sparse, averages_codec, get_codec, kernels
from atoll.protocol.rules.manifest import Manifest

from .manifests import manifest
from .vectors import SPECIAL, averaged, compiled, decoded, sparse_by_the_book

DENSITIES = pytest.mark.parametrize("density", [128, 256])


@pytest.fixture(params=["numpy", "numba"])
def _kernels(request):
    with kernels.using(kernels.NUMPY if request.param == "numpy" else compiled()):
        yield


@pytest.mark.slow_after(1)
@pytest.mark.usefixtures("_kernels")
@DENSITIES
def test_the_bytes_follow_the_specification(density):
    codec, rng = get_codec(f"sparse-{density}"), np.random.default_rng(0)
    lengths = [*range(1, 70), 255, 257, 4095, 4096, 4097, 4096 + 17, 9000]
    ties = [rng.integers(-3, 4, n).astype(np.float32) for n in lengths]
    for values in (*SPECIAL.values(), *ties, *(kernels.probe(n, n) for n in lengths)):
        payload = bytes(codec.encode(values))
        assert payload == sparse_by_the_book(values, density), values.size


@pytest.mark.usefixtures("_kernels")
@DENSITIES
def test_the_largest_values_arrive_and_accumulate(density):
    codec, values = Sparse(density), np.random.default_rng(1).standard_normal(4096 + 64).astype(np.float32)
    payload, total = codec.encode(values), np.ones_like(values)
    back = decoded(codec, payload, values.size)
    largest = np.argsort(-np.abs(values[:4096]))[:density]
    assert set(np.flatnonzero(back[:4096])) == set(largest)
    assert np.count_nonzero(back[4096:]) == density // 64
    assert np.allclose(back[largest], values[largest], rtol=0.35)
    codec.accumulate(payload, 2.0, total)
    assert np.array_equal(total, 1 + 2 * back)


@pytest.mark.usefixtures("_kernels")
def test_vectors():
    def encoded(density, *values):
        return bytes(Sparse(density).encode(np.array(values, np.float32))).hex()

    assert encoded(128, 1, *[0.25] * 31, -8) == "0282" + "000002" + "0c"
    assert encoded(256, 1, *[0.25] * 15, 8, *[0.25] * 15, -1) == "0282" + "0000012000" + "24"
    assert [Sparse(density).encoded_size(4096) for density in (64, 128, 256)] == [114, 226, 450]


@pytest.mark.usefixtures("_kernels")
def test_another_density_or_a_repeated_last_index_is_refused():
    values = kernels.probe(4096)
    with pytest.raises(PeerMisbehaved, match="takes 450 bytes"):
        Sparse(256).validate(Sparse(64).encode(values), 4096)
    payload = Sparse(256).encode(values)
    payload[383:386] = b"\xff\xff\xff"
    with pytest.raises(PeerMisbehaved, match="indices"):
        Sparse(256).validate(payload, 4096)


@DENSITIES
@pytest.mark.parametrize("count", [1, 4, 16, 40])
def test_an_average_is_bounded_and_about_as_large_as_expected(density, count):
    codec, n = averages_codec(f"sparse-{density}"), 8 * 4096 + 100
    sparse, rng, total = Sparse(density), np.random.default_rng(count), np.zeros(n, np.float32)
    for _ in range(count):
        sparse.accumulate(sparse.encode(rng.standard_normal(n).astype(np.float32)), rng.uniform(1, 2), total)
    payload = codec.encode(total)
    codec.validate(payload, n, count)
    assert len(payload) <= codec.average_size(n, count)
    assert len(payload) == pytest.approx(codec.expected_size(n, count), rel=0.02)


def test_an_average_with_more_values_than_its_contributors_sent_is_refused():
    codec = averages_codec("sparse-256")
    payload = codec.encode(averaged(np.random.default_rng(0), 4096, 6))
    codec.validate(payload, 4096, 2)
    with pytest.raises(PeerMisbehaved):
        codec.validate(payload, 4096, 1)


def test_only_a_higher_density_is_written():
    old = manifest()
    assert old.codec.format == "sparse"
    assert "density" not in old.written()["codec"]
    assert old.replace(codec={"density": 64}).run_id == old.run_id
    new = old.replace(codec={"density": 256})
    assert new.codec.format == "sparse-256"
    assert Manifest.from_toml(new.to_toml()) == new
    for changes, message in (
        ({"codec": {"density": 100}}, "64, 128 or 256"),
        ({"codec": {"name": "int4"}}, "does nothing"),
    ):
        with pytest.raises(ManifestError, match=message):
            new.replace(**changes)
