"""Codecs that encode float32 chunks for the network. docs/spec/codecs.md specifies the formats.

A payload has no header: the manifest names the codec, and the enclosing frame gives the length. The entry point is
:func:`get_codec`. This package may import only ``base``.
"""

from typing import Literal

from atoll.protocol.base.errors import ConfigError

from .base import MAX_MAGNITUDE, MAX_WEIGHT, Codec
from .float16 import Float16
from .float32 import Float32
from .int2 import Int2
from .int4 import Int4
from .int8 import Int8
from .kernels import ALWAYS_USED
from .kernels_numba import DENSITIES
from .lowrank import LowRank
from .sparse import Sparse
from .union import Union


def _by_name(*codecs: Codec) -> dict[str, Codec]:
    return {codec.name: codec for codec in codecs}


CodecName = Literal["float32", "float16", "int8", "int4", "int2", "sparse", "lowrank"]
CODECS = _by_name(Float32(), Float16(), Int8(), Int4(), Int2(), Sparse(), LowRank())
"""The codecs that a manifest can name. They encode contributions and, by default, averages too."""
DENSER = _by_name(*map(Sparse, DENSITIES[1:]))
"""The forms of ``sparse`` that ``codec.density`` selects. ``Manifest.codec.format`` gives the name for a run."""
AVERAGES: dict[str, Codec] = {codec.name: codec for codec in (Union(),)}
"""The codecs that are used only for averages."""
_ALL_AVERAGES = AVERAGES | {codec.name: codec for codec in map(Union, DENSITIES[1:])}

__all__ = [
    "AVERAGES",
    "CODECS",
    "DENSER",
    "DENSITIES",
    "MAX_MAGNITUDE",
    "MAX_WEIGHT",
    "Codec",
    "CodecName",
    "Float16",
    "Float32",
    "Int2",
    "Int4",
    "Int8",
    "LowRank",
    "Sparse",
    "Union",
    "averages_codec",
    "get_codec",
    "has_density",
    "kernels_of",
]


def get_codec(name: str) -> Codec:
    """Return the codec called ``name``. Raises :class:`ConfigError` if there is none."""
    codec = CODECS.get(name) or DENSER.get(name)
    if codec is None:
        raise ConfigError(f"unknown codec {name!r}; choose one of {', '.join(CODECS)}")
    return codec


def has_density(name: object) -> bool:
    """Return whether ``codec.density`` applies to a value of ``codec.name``, which may be missing or invalid."""
    return isinstance(name, str) and name in CODECS and CODECS[name].has_density


def kernels_of(name: str) -> frozenset[str]:
    """Return the kernels of a run whose contributions use the codec ``name``."""
    return ALWAYS_USED | get_codec(name).kernels | averages_codec(name).kernels


def averages_codec(name: str) -> Codec:
    """Return the codec for averaged chunks in a run whose contributions use the codec ``name``.

    This is the same codec except for ``sparse``. An average of sparse contributions has more nonzero values than any
    one of them, and a reducer has no error-feedback residual in which to keep values that it drops.

    Raises:
        ConfigError: The codec is unknown.
    """
    codec = get_codec(name)
    return _ALL_AVERAGES[codec.averages] if codec.averages else codec
