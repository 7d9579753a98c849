"""The global weights and outer momentum, which are bit-identical on all peers that have the same head."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.digest import BytesLike, blake3_digest
from atoll.protocol.base.errors import NonFinite, PeerMisbehaved
from atoll.protocol.base.host_limits import cores
from atoll.protocol.base.vectors import release
from atoll.protocol.codecs.kernels import frozen, table

from .layout import ChunkLayout
from .outer_step import check_outer, outer_step

Floats = NDArray[np.float32]

DOMAIN = b"atoll state 1\0"
INFINITE_BITS = 0x7F800000
PARALLEL_BYTES = 32 << 20
"""The amount of work in bytes from which :func:`spread` uses threads. Below it, threads cost more than they save."""


def spread[T](work: Callable[[int], T], items: Sequence[int], size: int, *, spare: int = 0) -> list[T]:
    """Return ``[work(item) for item in items]``, computed in up to eight threads if the job is large.

    Args:
        work: The function to apply.
        items: Its arguments, usually chunk numbers.
        size: The bytes that one item covers.
        spare: The number of this process's usable cores to leave free for training.
    """
    if len(items) * size < PARALLEL_BYTES:
        return [work(item) for item in items]  # Counting the cores would cost system calls.
    workers = min(len(items), 8, max(cores() - spare, 1))
    if workers < 2:
        return [work(item) for item in items]
    with ThreadPoolExecutor(workers, thread_name_prefix="state") as pool:
        return list(pool.map(work, items))


class GlobalState:
    """The global weights and outer momentum of one fragment, as two chunked float32 vectors.

    ``params`` and ``momentum`` may be memory that the caller shares with a trainer, or memory-mapped files
    (:mod:`atoll.protocol.base.vectors`). They are updated in place. Any other code that changes their values must call
    :meth:`forget`. The class is not thread-safe, except that one thread may run :meth:`hashes` and :meth:`blob` while
    another only reads.

    For transfer and hashing, the state is a list of *blobs* of little-endian float32. Blob 2i is chunk i of the
    weights, and blob 2i + 1 is chunk i of the momentum.
    """

    def __init__(self, layout: ChunkLayout, params: Floats, momentum: Floats, *, fragment: int = 0) -> None:
        for what, array in (("parameters", params), ("momentum", momentum)):
            good = array.dtype == np.float32 and array.shape == (layout.parameters,)
            if not (good and array.flags.c_contiguous and array.flags.aligned and array.flags.writeable):
                raise ValueError(
                    f"expected {what} as a writable, contiguous float32 vector of {layout.parameters}, "
                    f"found {array.dtype} of shape {array.shape}"
                )
        self.layout = layout
        self.params = params
        self.momentum = momentum
        self.fragment = fragment
        self._hashes: list[bytes | None] = [None] * self.blob_count

    @classmethod
    def fresh(cls, layout: ChunkLayout, params: Floats, *, fragment: int = 0) -> GlobalState:
        """Return the state at the start of a run, with zero momentum. ``params`` is used without copying."""
        return cls(layout, params, np.zeros(layout.parameters, np.float32), fragment=fragment)

    def copy(self) -> GlobalState:
        """Return a deep copy of the state."""
        other = GlobalState(self.layout, self.params.copy(), self.momentum.copy(), fragment=self.fragment)
        other._hashes = list(self._hashes)
        return other

    def apply(self, chunks: Sequence[Floats | None], *, lr: float, mu: float, kind: str = "nesterov") -> None:
        """Apply one outer step (:func:`.outer_step.outer_step`) with the decoded float32 averages in ``chunks``.

        A chunk that is None had no contributors, and its weights and momentum stay unchanged. All checks run before the
        first write, so an error leaves the state intact.

        Raises:
            NonFinite: An average is not finite.
            ValueError: Chunks are missing or have the wrong size.
            ConfigError: The outer optimizer's settings are invalid.
        """
        check_outer(lr, mu, kind)
        if len(chunks) != self.layout.count:
            raise ValueError(f"expected {self.layout.count} chunks, found {len(chunks)}")
        kernels = table()
        for i, mean in enumerate(chunks):
            if mean is None:
                continue
            size = self.layout.size(i)
            good = mean.dtype == np.float32 and mean.shape == (size,)
            if not (good and mean.flags.c_contiguous and mean.flags.aligned):
                raise ValueError(f"expected chunk {i} as float32[{size}], found {mean.dtype} of shape {mean.shape}")
            if kernels.largest(frozen(mean)) >= INFINITE_BITS:
                raise NonFinite(f"chunk {i} of the average holds NaN or infinities; nothing was applied")
        for i, mean in enumerate(chunks):
            if mean is not None:
                span = self.layout.span(i)
                outer_step(self.params[span], self.momentum[span], mean, lr, mu, kind)
                self.forget_chunk(i)

    @property
    def blob_count(self) -> int:
        """The number of blobs, which is two per chunk."""
        return 2 * self.layout.count

    def blob(self, index: int) -> bytes:
        """Return the bytes of one blob. Raises :class:`IndexError` if it does not exist."""
        return self._part(index).astype("<f4", copy=False).tobytes()

    def set_blob(self, index: int, data: BytesLike) -> None:
        """Overwrite one blob. The caller must verify its hash.

        Raises:
            PeerMisbehaved: The length is wrong or a value is not finite. The state is unchanged.
        """
        part = self._part(index)
        array = np.frombuffer(data, np.uint8)
        if array.size != 4 * part.size:
            raise PeerMisbehaved(f"blob {index} of the state has {4 * part.size} bytes, received {array.size}")
        values: Floats = np.require(array.view("<f4"), np.float32, ["C", "A"])
        if table().largest(frozen(values)) >= INFINITE_BITS:
            raise PeerMisbehaved(f"blob {index} of the state holds NaN or infinities")
        part[:] = values
        release(part)
        self._hashes[index] = None

    def forget(self) -> None:
        """Discard the cached hashes after other code has written to ``params`` or ``momentum``."""
        self._hashes = [None] * self.blob_count

    def forget_chunk(self, index: int) -> None:
        """Do :meth:`forget` for one chunk. Several threads may call this for different chunks at the same time."""
        self._hashes[2 * index] = self._hashes[2 * index + 1] = None

    def hashes(self) -> list[bytes]:
        """Return the BLAKE3 hash of every blob, recomputing only those that changed since the last call."""
        stale = [index for index, known in enumerate(self._hashes) if known is None]
        fresh = spread(self._hash, stale, 4 * self.layout.chunk)
        for index, digest in zip(stale, fresh, strict=True):
            self._hashes[index] = digest
        return [known for known in self._hashes if known is not None]

    def digest(self) -> bytes:
        """Return the 32-byte state digest. Commits contain it, and the manifest pins that of the initial state."""
        return self.digest_of(self.layout, self.hashes(), fragment=self.fragment)

    @staticmethod
    def digest_of(layout: ChunkLayout, hashes: Sequence[bytes], *, fragment: int = 0) -> bytes:
        """Compute the state digest from all blob hashes. Raises :class:`PeerMisbehaved` if their number is wrong."""
        if len(hashes) != 2 * layout.count or any(len(digest) != 32 for digest in hashes):
            raise PeerMisbehaved(f"expected {2 * layout.count} blob hashes of 32 bytes, found {len(hashes)}")
        numbers = (layout.parameters, layout.chunk, fragment)
        return blake3_digest(DOMAIN, *(number.to_bytes(8, "little") for number in numbers), *hashes)

    def _part(self, index: int) -> Floats:
        if not 0 <= index < self.blob_count:
            raise IndexError(f"blob {index} of {self.blob_count}")
        return (self.momentum if index % 2 else self.params)[self.layout.span(index // 2)]

    def _hash(self, index: int) -> bytes:
        part = self._part(index)
        digest = blake3_digest(part.astype("<f4", copy=False).view(np.uint8).data)
        release(part)
        return digest
