"""The base class of all codecs, which handles argument checks, buffers and errors."""

from abc import ABC, abstractmethod
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.errors import NonFinite, PeerMisbehaved

from .kernels import frozen, subnormals_on

Bytes = NDArray[np.uint8]
Floats = NDArray[np.float32]

MAX_MAGNITUDE = 2.0**64
"""The largest magnitude that can be encoded.

Real pseudo-gradients are far smaller. The bound keeps every weighted sum finite, so that no peer can overflow an
average.
"""
MAX_WEIGHT = 2.0**53
LIMIT_BITS = np.uint32(0x5F800000)
"""``MAX_MAGNITUDE`` as float32 bits. Magnitudes sort like their bits, and NaN and infinity sort above this."""


class Codec(ABC):
    """An encoding of float32 vectors as bytes. Codecs are stateless and thread-safe.

    Arrays must be float32, one-dimensional and C-contiguous, or :class:`ValueError` is raised. Encoding and decoding
    give the same bits on every machine.

    The attributes and :meth:`encoded_size` are all that the manifest, the planner and the sizing know of a codec.
    Code asks for an attribute, and never compares names. Those that decide whether a manifest is valid are consensus.
    """

    name: str
    """The name under which :func:`~atoll.protocol.codecs.get_codec` finds the codec."""
    summary: ClassVar[str] = ""
    """What the reference of the manifest says about the codec, if its name does not say enough."""
    version: ClassVar[int] = 1
    """The version of the wire format. The manifest pins it (``codec.version``), so that all peers of a run agree."""
    lossless: ClassVar[bool]
    """Whether decoding gives back exactly what was encoded."""
    fixed: ClassVar[bool] = True
    """Whether the length of a payload depends only on the number of values."""
    is_sparse: ClassVar[bool] = False
    """Whether it sends only some of the values. It then needs error feedback, many rounds and an outer step without
    momentum, and its averages grow with the members."""
    has_density: ClassVar[bool] = False
    """Whether ``codec.density`` selects among its forms."""
    has_factors: ClassVar[bool] = False
    """Whether it encodes the factors of matrices instead of the vector itself. It then needs error feedback,
    ``codec.rank`` and the shapes of the tensors, and its bytes cannot be planned from the number of parameters."""
    level_bits: ClassVar[int] = 0
    """The bits of a value's code, if :mod:`.kernels_blocks` can multiply payloads without decoding them, or else 0."""
    is_noisy: ClassVar[bool] = False
    """Whether the error adds so much to a contribution's length that robust merging must allow for it."""
    averages: str = ""
    """The name of the codec that encodes averages of these contributions, or empty for this codec."""
    loss_cost: float = 0.0
    """The share by which the codec raises a run's final loss, times the square root of the rounds. Only plans use it.

    0.1 means 1 % after 100 rounds. docs/reference/planner.md has the trials.
    """
    kernels: ClassVar[frozenset[str]] = frozenset()
    """The kernels that only this codec needs, and that a node therefore compiles only for a run that has it."""
    device_encoder: ClassVar[str] = ""
    """The module of ``node/islands/encoding`` that encodes on a GPU, or empty if only the host encodes."""

    @abstractmethod
    def encoded_size(self, n: int) -> int:
        """Return the payload size in bytes for ``n`` values, or its maximum if the size varies."""

    def average_size(self, n: int, contributions: int) -> int:
        """Return the maximum payload size in bytes for an average of ``contributions`` chunks of ``n`` values."""
        return self.encoded_size(n)

    def expected_size(self, n: int, contributions: int) -> int:
        """Return the usual payload size in bytes of such an average, for predictions."""
        return self.average_size(n, contributions)

    def error(self, largest: float) -> float:
        """Return a bound on the error of a decoded value, given the ``largest`` magnitude in the chunk.

        The default for a lossy codec is ``largest`` itself.
        """
        return 0.0 if self.lossless else largest

    def encode(self, values: Floats, out: bytearray | memoryview | None = None) -> bytearray | memoryview:
        """Encode ``values`` into a new bytearray, or into ``out``, in which case the written prefix is returned.

        Raises:
            NonFinite: A value is NaN, infinite or above ``MAX_MAGNITUDE``. The content of ``out`` is then undefined.
            ValueError: ``out`` is smaller than :meth:`encoded_size`.
        """
        _check(values)
        size = self.encoded_size(values.size)
        result: bytearray | memoryview
        if out is None:
            result = bytearray(size)
        else:
            view = memoryview(out).cast("B")
            if view.nbytes < size:
                raise ValueError(f"{self.name} of {values.size} values takes {size} bytes, out has {view.nbytes}")
            result = view[:size]
        subnormals_on()
        written = self._write(frozen(values), np.frombuffer(result, np.uint8))
        if written < 0:
            raise NonFinite(
                f"cannot send {values.size} values as {self.name}: at least one is NaN, infinite or above "
                f"{MAX_MAGNITUDE:.3g}; the training has probably diverged (lower the learning rates)"
            )
        if written < size and isinstance(result, bytearray):
            del result[written:]
        return result if isinstance(result, bytearray) else result[:written]

    def validate(self, payload: BytesLike, n: int, contributions: int | None = None) -> None:
        """Raise :class:`PeerMisbehaved` unless ``payload`` is a valid encoding of ``n`` values.

        If ``contributions`` is given, the payload must be a possible average of that many contributions.
        """
        self._validated(payload, n, contributions)

    def decode(self, payload: BytesLike, n: int, out: Floats, *, is_valid: bool = False) -> None:
        """Decode ``n`` values into ``out``. ``is_valid`` is as in :meth:`accumulate`.

        Raises:
            PeerMisbehaved: The payload has the wrong length or invalid content. ``out`` is unchanged.
        """
        _check(out, n, writes=True)
        data = self.sized(payload, n) if is_valid and self.fixed else self._validated(payload, n)
        subnormals_on()
        self._decode(data, out)

    def accumulate(self, payload: BytesLike, weight: float, into: Floats, *, is_valid: bool = False) -> None:
        """Compute ``into += weight * decoded`` in float32, rounding after the product and after the sum.

        Pass ``is_valid`` only for a payload that :meth:`validate` has accepted. It is then read once, not twice.

        Raises:
            ValueError: ``weight`` is not between 0 and ``MAX_WEIGHT``.
            PeerMisbehaved: The payload is invalid. ``into`` is unchanged.
        """
        _check(into, writes=True)
        if not 0 <= weight <= MAX_WEIGHT:
            raise ValueError(f"expected a weight between 0 and {MAX_WEIGHT:.3g}, found {weight}")
        data = self.sized(payload, into.size) if is_valid and self.fixed else self._validated(payload, into.size)
        subnormals_on()
        self._add(data, np.float32(weight), into)

    def sized(self, payload: BytesLike, n: int) -> Bytes:
        """Return a payload as a read-only array. Raises :class:`PeerMisbehaved` unless it has the encoded size."""
        data = np.frombuffer(payload, np.uint8)
        size = self.encoded_size(n)
        if data.size != size:
            raise PeerMisbehaved(f"a chunk of {n} values in {self.name} takes {size} bytes, received {data.size}")
        return frozen(data)

    def _validated(self, payload: BytesLike, n: int, contributions: int | None = None) -> Bytes:
        data = self.sized(payload, n)
        if not self._valid(data, n):
            raise PeerMisbehaved(f"a chunk in {self.name} contains what no encoder writes: {self._invalid}")
        return data

    _invalid: ClassVar[str] = "values that are NaN, infinite or too large"

    def _write(self, values: Floats, payload: Bytes) -> int:
        """Encode into ``payload`` and return the number of bytes written, or -1 if a value is out of range."""
        return payload.size if self._encode(values, payload) else -1

    @abstractmethod
    def _encode(self, values: Floats, payload: Bytes) -> bool:
        """Encode into ``payload``. Return False if a value is out of range."""

    @abstractmethod
    def _valid(self, payload: Bytes, n: int) -> bool: ...

    @abstractmethod
    def _decode(self, payload: Bytes, out: Floats) -> None: ...

    @abstractmethod
    def _add(self, payload: Bytes, weight: np.float32, into: Floats) -> None: ...


def _check(values: Floats, n: int | None = None, *, writes: bool = False) -> None:
    if values.dtype != np.float32 or values.ndim != 1 or not values.flags.c_contiguous or not values.flags.aligned:
        raise ValueError(f"expected a contiguous float32 vector, found {values.dtype} of shape {values.shape}")
    if n is not None and values.size != n:
        raise ValueError(f"expected a vector of {n} values, found {values.size}")
    if values.size == 0:
        raise ValueError("expected at least one value")
    if writes and not values.flags.writeable:
        raise ValueError("expected a writable vector")
