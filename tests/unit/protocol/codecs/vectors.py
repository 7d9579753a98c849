"""Test vectors for codecs, and a reference encoder."""

import functools
import struct
from collections.abc import Iterator

import numpy as np
from hypothesis import strategies as st
from hypothesis.extra import numpy as nps
from numpy.typing import NDArray

from atoll.protocol.codecs import (
    AVERAGES,
    CODECS,
    MAX_MAGNITUDE,
    Codec,
    kernels,
)

Floats = NDArray[np.float32]
ALL = {**CODECS, **AVERAGES}
LENGTHS = (1, 2, 63, 64, 65, 127, 128, 129, 1000, 4096, 4097, 3 * 4096 + 130)


@functools.cache
def compiled() -> kernels.Kernels:
    return kernels.compile_kernels(cache=True)


def get_codec(name: str) -> Codec:
    """Those of averages as well."""
    return ALL[name]


finite = st.floats(width=32, allow_nan=False, allow_infinity=False, min_value=-(2.0**64), max_value=2.0**64)
vectors = nps.arrays(
    np.float32,
    st.integers(1, 200),
    elements=st.one_of(finite, st.floats(-1, 1, width=32), st.floats(-(2.0**-120), 2.0**-120, width=32)),
    fill=st.sampled_from(np.float32([0.0, -0.0, 1e-40, 1.0, 3e-6]).tolist()),
)


def special() -> dict[str, Floats]:
    """Vectors that have broken quantizers before."""
    found: dict[str, Floats] = {}
    for n in LENGTHS:
        rng = np.random.default_rng(n)
        found[f"normal{n}"] = rng.standard_normal(n).astype(np.float32) * np.float32(1e-3)
        found[f"zeros{n}"] = np.zeros(n, np.float32)
        found[f"constant{n}"] = np.full(n, -0.1, np.float32)
        found[f"subnormal{n}"] = (rng.standard_normal(n) * 1e-40).astype(np.float32)
        found[f"smallest{n}"] = np.full(n, 1e-45, np.float32)
        found[f"huge{n}"] = np.full(n, MAX_MAGNITUDE, np.float32)
        found[f"outlier{n}"] = np.where(np.arange(n) % 64 == 5, 1e6, rng.standard_normal(n)).astype(np.float32)
        found[f"probe{n}"] = kernels.probe(n)
        found[f"lonely{n}"] = np.where(np.arange(n) == n // 2, np.float32(-3), np.float32(0))
        found[f"tied{n}"] = (rng.integers(-2, 3, n) / 4).astype(np.float32)
    found["negative zero"] = np.full(70, -0.0, np.float32)
    found["halves"] = (np.arange(-127, 128) / 2).astype(np.float32)
    halves = np.arange(0x7C00, dtype=np.uint16).view(np.float16).astype(np.float32)
    found["every half"] = np.concatenate([halves, -halves])
    found["between halves"] = ((halves[1:].astype(np.float64) + halves[:-1]) / 2).astype(np.float32)
    found["just off"] = np.nextafter(found["between halves"], np.float32(0))
    found["just above"] = np.nextafter(found["between halves"], np.float32(1e9))
    found["around the largest half"] = np.array([65503, 65504, 65519.99, 65520, 65536, 1e9, -7e4], np.float32)
    return found


SPECIAL = special()


def each_special() -> Iterator[Floats]:
    """Yield the special vectors and print their names, so the output of a failed test ends with the one that failed."""
    for name, values in SPECIAL.items():
        print(name)
        yield values


def decoded(codec: Codec, payload: bytes | bytearray | memoryview, n: int) -> Floats:
    out = np.full(n, np.nan, np.float32)
    codec.decode(payload, n, out)
    return out


def long_vector(kind: str, n: int, seed: int) -> Floats:
    rng = np.random.default_rng(seed)
    values = {
        "normal": lambda: rng.standard_normal(n),
        "heavy": lambda: rng.standard_cauchy(n),
        "few values": lambda: rng.integers(-3, 4, n) / 8,
        "mostly zero": lambda: rng.standard_normal(n) * (rng.random(n) < 0.005),
        "probe": lambda: kernels.probe(n, seed),
        "rising": lambda: np.arange(n),
    }[kind]()
    return np.asarray(values, np.float32)


def sparse_by_the_book(values: Floats, density: int = 64) -> bytes:
    """The specification, read aloud."""

    def bits_of(value: float) -> int:
        return int(struct.unpack("<I", struct.pack("<f", value))[0])

    found = bytearray()
    for start in range(0, values.size, 4096):
        x = [float(v) for v in values[start : start + 4096]]
        k = -(-len(x) * density // 4096)
        kept = sorted(sorted(range(len(x)), key=lambda i: (-abs(x[i]), i))[:k])
        order = sorted((abs(x[i]) for i in kept), reverse=True)
        sums, total = [], 0.0
        for magnitude in order:
            total += magnitude
            sums.append(total)
        scores = []
        for c in range(1, k + 1):
            score = sums[c - 1] * sums[c - 1] / c
            if c < k:
                score += (total - sums[c - 1]) * (total - sums[c - 1]) / (k - c)
            scores.append(score)
        c = scores.index(max(scores)) + 1
        raw = bits_of(sums[c - 1] / c)
        upper = (raw + 0x3FFFF + (raw >> 19 & 1)) >> 19
        large = struct.unpack("<f", struct.pack("<I", upper << 19))[0]
        sixteenths = 0
        if upper and c < k:
            sixteenths = min(round((total - sums[c - 1]) / (k - c) * 16 / large), 15)
        boundary = (large + large * sixteenths / 16) / 2
        found += struct.pack("<H", upper << 4 | sixteenths)
        indices = sum(i << 12 * place for place, i in enumerate(kept))
        found += indices.to_bytes(-(-12 * k // 8), "little")
        codes = sum((bits_of(x[i]) >> 31 << 1 | (abs(x[i]) > boundary)) << 2 * place for place, i in enumerate(kept))
        found += codes.to_bytes(-(-2 * k // 8), "little")
    return bytes(found)


def averaged(rng: np.random.Generator, n: int, contributions: int) -> Floats:
    """The mean of so many sparse contributions."""
    sparse, total = get_codec("sparse"), np.zeros(n, np.float32)
    for _ in range(contributions):
        sparse.accumulate(sparse.encode(rng.standard_normal(n).astype(np.float32)), 1.0, total)
    total /= np.float32(contributions)
    return total
