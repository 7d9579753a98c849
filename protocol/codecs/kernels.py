"""Selects the implementation of the arithmetic kernels, and keeps subnormal numbers enabled in each thread.

Two implementations give identical bits. :mod:`.kernels_numpy` is available at once. :mod:`.kernels_numba` is faster but
must be compiled by :func:`warm_up`, which takes a few seconds, or less than one from the cache. The numpy kernels run
until then, in place of those that were not asked for, and wherever numba does not work. Importing this module imports
neither numba nor torch.
"""

import ctypes
import logging
import sys
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from atoll.protocol.base.errors import ResourceError

from . import kernels_numba, kernels_numpy

log = logging.getLogger(__name__)

Kernel = Callable[..., Any]


@dataclass(frozen=True)
class Kernels:
    """One implementation of all kernels. :mod:`.kernels_numba` documents their arguments.

    All arrays must be aligned and C-contiguous, and input arrays must be read-only (:func:`frozen`).
    """

    name: str
    largest: Kernel
    outer_nesterov: Kernel
    outer_delayed: Kernel
    outer_sgd: Kernel
    contribution: Kernel
    float32_add: Kernel
    int8_encode: Kernel
    int8_valid: Kernel
    int8_decode: Kernel
    int8_add: Kernel
    int4_encode: Kernel
    int4_valid: Kernel
    int4_decode: Kernel
    int4_add: Kernel
    int2_encode: Kernel
    int2_valid: Kernel
    int2_decode: Kernel
    int2_add: Kernel
    sparse_encode: Kernel
    sparse_valid: Kernel
    sparse_decode: Kernel
    sparse_add: Kernel
    union_encode: Kernel
    union_valid: Kernel
    union_decode: Kernel
    float16_encode: Kernel
    float16_valid: Kernel
    float16_decode: Kernel
    float16_add: Kernel
    theta0_normal: Kernel
    matrix_times: Kernel
    times_matrix: Kernel
    outer_add: Kernel
    orthonormal: Kernel
    block_products: Kernel | None = None
    int8_dot: Kernel | None = None
    """These two are in :mod:`.kernels_blocks`. Without numba, callers decode and multiply, which rounds differently."""


NAMES = tuple(field.name for field in fields(Kernels) if field.name != "name" and field.default is not None)
"""The kernels that every implementation has, and whose bits are the same on every machine."""
NUMPY = Kernels("numpy", **{name: getattr(kernels_numpy, name) for name in NAMES})
PRODUCTS = frozenset({"block_products", "int8_dot"})
ALL = frozenset(NAMES) | PRODUCTS
ALWAYS_USED = frozenset(
    {"largest", "outer_nesterov", "outer_delayed", "outer_sgd", "contribution", "float32_add", "theta0_normal"}
)
"""The kernels of a run with any codec."""

_lock = threading.Lock()
_active = NUMPY
_warm: frozenset[str] = frozenset()
_cache_dir: Path | None = None
_allow_numba = True


def table() -> Kernels:
    """Return the active kernels."""
    return _active


def backend() -> str:
    """Return the name of the active kernels: ``"numba"`` or ``"numpy"``."""
    return _active.name


def family(codec: str) -> frozenset[str]:
    """Return the kernels that are named after a codec, such as ``int8_encode``."""
    return frozenset(name for name in NAMES if name.startswith(f"{codec}_"))


def cache_folder() -> Path | None:
    """Return the ``cache_dir`` of the last :func:`configure`."""
    return _cache_dir


def is_cached(names: Collection[str], cache_dir: Path) -> bool:
    """Return whether a folder has compiled code for all of these kernels. Raises :class:`OSError`."""
    # numba calls its index kernels_numba.largest-52.py315.nbi, for example.
    cached = {file.name.partition(".")[2].partition("-")[0] for file in cache_dir.rglob("*.nbi")}
    return cached.issuperset(names)


def configure(*, cache_dir: Path | None = None, numba: bool = True) -> None:
    """Switch back to the numpy kernels and set the options for the next :func:`warm_up`.

    Args:
        cache_dir: The folder for compiled code, or None for numba's default.
        numba: Whether to use numba at all.
    """
    global _cache_dir, _allow_numba, _active, _warm
    with _lock:
        _cache_dir, _allow_numba = cache_dir, numba
        _active, _warm = NUMPY, frozenset()


def warm_up(names: Collection[str] = ALL) -> str:
    """Compile the numba kernels, check them against numpy's and activate them. Return :func:`backend`.

    With a cold cache this takes seconds, so call it in a thread before the peer starts to report. It never fails.
    Without a usable cache it compiles for this process only, and without a usable numba it logs a warning and keeps the
    slower numpy kernels.

    Args:
        names: The kernels to compile. Those of earlier calls stay compiled.
    """
    global _active, _warm
    with _lock:
        if not _warm.issuperset(names):
            wanted = _warm.union(names)
            _active = _compiled(wanted) if _allow_numba else NUMPY
            _warm = wanted
        return _active.name


@contextmanager
def using(kernels: Kernels) -> Iterator[None]:
    """Temporarily activate ``kernels`` in all threads, so that tests and benchmarks can compare implementations."""
    global _active
    before, _active = _active, kernels
    try:
        yield
    finally:
        _active = before


def _compiled(names: Collection[str]) -> Kernels:
    # numba, its cache and LLVM can fail in many ways: an incompatible numpy, a read-only or damaged cache, an unknown
    # CPU. None of them may stop a peer, so every exception is caught.
    for how in ("with the cache", "with the cache emptied", "without a cache"):
        if how == "with the cache emptied" and not _empty_cache():
            continue
        try:
            kernels = compile_kernels(cache=how != "without a cache", cache_dir=_cache_dir, names=names)
        except Exception as error:
            log.warning("numba could not compile the kernels %s: %s: %s", how, type(error).__name__, error)
            continue
        wrong = differences(kernels, NUMPY)
        if not wrong:
            return kernels
        log.warning("numba's kernels do not match numpy's bit for bit on this CPU (%s)", ", ".join(wrong))
    log.warning("using the numpy kernels, which give the same results but are several times slower")
    return NUMPY


def _empty_cache() -> bool:
    """Delete the cached code and return whether that worked and there was any.

    numba never repairs a damaged cache file, and would fail on it at every start.
    """
    files = list(_cache_dir.rglob("*.nb[ic]")) if _cache_dir is not None else []
    try:
        for file in files:
            file.unlink(missing_ok=True)
    except OSError:
        return False
    return bool(files)


def compile_kernels(*, cache: bool, cache_dir: Path | None = None, names: Collection[str] = ALL) -> Kernels:
    """Compile the named kernels of :mod:`.kernels_numba` for this CPU. Errors from numba propagate."""
    import numba
    from numba import types
    from numba.extending import register_jitable

    from . import kernels_blocks

    register_jitable(kernels_numba.density_of)
    register_jitable(inline="always")(kernels_numba.int2_block)
    floats = types.Array(types.float32, 1, "C")
    frozen_floats = types.Array(types.float32, 1, "C", readonly=True)
    octets = types.Array(types.uint8, 1, "C")
    frozen_octets = types.Array(types.uint8, 1, "C", readonly=True)
    f4, u4, i8, u8, yes, none = types.float32, types.uint32, types.int64, types.uint64, types.boolean, types.void
    signatures = {
        "largest": u4(frozen_floats),
        "outer_nesterov": none(floats, floats, frozen_floats, f4, f4),
        "outer_delayed": none(floats, floats, frozen_floats, f4, f4, f4, yes, yes),
        "outer_sgd": none(floats, frozen_floats, f4),
        "contribution": none(frozen_floats, frozen_floats, frozen_floats, f4, floats),
        "float32_add": none(frozen_floats, f4, floats),
        "int8_encode": yes(frozen_floats, octets, u4),
        "int8_valid": yes(frozen_octets, i8, i8),
        "int8_decode": none(frozen_octets, floats),
        "int8_add": none(frozen_octets, f4, floats),
        "int4_encode": yes(frozen_floats, octets, u4),
        "int4_valid": yes(frozen_octets, i8, i8),
        "int4_decode": none(frozen_octets, floats),
        "int4_add": none(frozen_octets, f4, floats),
        "int2_encode": yes(frozen_floats, octets, u4),
        "int2_valid": yes(frozen_octets, i8, i8),
        "int2_decode": none(frozen_octets, floats),
        "int2_add": none(frozen_octets, f4, floats),
        "sparse_encode": yes(frozen_floats, octets, u4),
        "sparse_valid": yes(frozen_octets, i8, i8),
        "sparse_decode": none(frozen_octets, floats),
        "sparse_add": none(frozen_octets, f4, floats),
        "union_encode": i8(frozen_floats, octets, u4),
        "union_valid": yes(frozen_octets, i8, i8, i8),
        "union_decode": none(frozen_octets, floats),
        "float16_encode": yes(frozen_floats, octets, u4),
        "float16_valid": yes(frozen_octets, i8),
        "float16_decode": none(frozen_octets, floats),
        "float16_add": none(frozen_octets, f4, floats),
        "theta0_normal": none(floats, u8, f4),
        "matrix_times": none(frozen_floats, frozen_floats, i8, floats),
        "times_matrix": none(frozen_floats, frozen_floats, i8, floats),
        "outer_add": none(frozen_floats, frozen_floats, i8, floats),
        "orthonormal": none(frozen_floats, frozen_floats, i8, floats),
        "block_products": none(i8[::1], i8, i8, types.float64[:, ::1]),
        "int8_dot": types.float64(frozen_octets, i8, frozen_floats),
    }
    logging.getLogger("numba").setLevel(logging.WARNING)  # Lower levels log every compiled instruction.
    before = numba.config.CACHE_DIR
    if cache and cache_dir is not None:
        cache_dir.mkdir(parents=True, exist_ok=True)
        numba.config.CACHE_DIR = str(cache_dir)
    try:
        compiled: dict[str, Any] = {}
        for name in sorted(names):
            signature = signatures[name]
            is_bit_exact = name in NAMES
            source = kernels_numba if is_bit_exact else kernels_blocks
            # Only inner products, whose bits may differ between peers, may be reordered.
            fastmath = False if is_bit_exact else {"reassoc"}
            # The "numpy" error model omits the check for division by zero, which cannot happen here and would prevent
            # vectorisation.
            compile_kernel = numba.njit(signature, nogil=True, cache=cache, fastmath=fastmath, error_model="numpy")
            compiled[name] = compile_kernel(getattr(source, name))
        return replace(NUMPY, name="numba", **compiled)
    finally:
        numba.config.CACHE_DIR = before


def processor() -> str:
    """Return an id for numba's compilation target on this CPU, or an empty string without numba.

    It names a separate cache folder for each kind of CPU. Machines may share a home folder, and numba writes its cache
    index without a lock, so one machine could otherwise load another's code.
    """
    try:
        from numba.core.registry import cpu_target

        # The platform, CPU name and CPU features, which are also the key of numba's index.
        kind = cpu_target.target_context.codegen().magic_tuple()
    except Exception:
        log.debug("cannot determine numba's compilation target", exc_info=True)
        return ""
    return blake3(repr(kind).encode()).hexdigest()[:16]


def frozen(array: NDArray[Any]) -> NDArray[Any]:
    """Return a read-only view of ``array``, as the kernels require for their inputs."""
    if not array.flags.writeable:
        return array
    view = array.view()
    view.flags.writeable = False
    return view


def probe(n: int, seed: int = 1) -> NDArray[np.float32]:
    """Return ``n`` reproducible float32 test values of both signs, with magnitudes from subnormal to 2⁶².

    Value i is the top 32 bits of splitmix64(seed + i), with the exponent reduced to that range.
    """
    words = (np.arange(1, n + 1, dtype=np.uint64) + np.uint64(seed)) * kernels_numba.GOLDEN
    words = (words ^ (words >> np.uint64(30))) * kernels_numba.MIX_1
    words = (words ^ (words >> np.uint64(27))) * kernels_numba.MIX_2
    words = words ^ (words >> np.uint64(31))
    bits: NDArray[np.uint32] = (words >> np.uint64(32)).astype(np.uint32)
    exponent = (bits >> np.uint32(23)) & np.uint32(0xFF)
    # A third of the values are near 1e-3 to exercise rounding, a third have any size, and a third are tiny.
    kind = np.arange(n, dtype=np.uint32) // np.uint32(64) % np.uint32(3)
    exponent = np.where(kind == 0, np.uint32(113) + exponent % np.uint32(12), exponent % np.uint32(190))
    exponent = np.where(kind == 2, exponent % np.uint32(4), exponent).astype(np.uint32)
    patterns: NDArray[np.uint32] = (bits & np.uint32(0x807FFFFF)) | (exponent << np.uint32(23))
    return patterns.view(np.float32)


def results(kernels: Kernels) -> dict[str, bytes]:
    """Run every kernel on :func:`probe` values and return the output bytes by kernel name, for self-tests."""
    subnormals_on()
    n = 64 * 48 + 37
    values = frozen(probe(n))
    f4, limit = np.float32, np.uint32(0x5F800000)
    found: dict[str, bytes] = {"largest": int(kernels.largest(values)).to_bytes(4, "little")}

    small = frozen(values * f4(2.0**-20))
    params, momentum = probe(n, 2), probe(n, 3)
    kernels.outer_nesterov(params, momentum, values, f4(0.7), f4(0.6))
    kernels.outer_nesterov(params, momentum, small, f4(0.7), f4(0.6))
    found["outer_nesterov"] = params.tobytes() + momentum.tobytes()
    params, momentum = probe(n, 2), probe(n, 3)
    for phase in range(3):
        mean = values if phase == 1 else small
        kernels.outer_delayed(params, momentum, mean, f4(0.7), f4(0.6), f4(1 / 3), phase == 0, phase == 2)
    found["outer_delayed"] = params.tobytes() + momentum.tobytes()
    params = probe(n, 2)
    kernels.outer_sgd(params, values, f4(0.7))
    found["outer_sgd"] = params.tobytes()
    into = np.empty(n, np.float32)
    kernels.contribution(frozen(probe(n, 2)), values, frozen(probe(n, 3)), f4(0.95), into)
    found["contribution"] = into.tobytes()
    into = probe(n, 4)
    kernels.float32_add(values, f4(12345), into)
    found["float32_add"] = into.tobytes()

    for codec, size, bound in (
        ("int8", n + 2 * (n // 64 + 1), (n, 0x5C80)),
        ("int4", (n + 1) // 2 + 2 * (n // 64 + 1), (n, 0x5C80)),
        ("int2", (n + 3) // 4 + 2 * (n // 64 + 1), (n, 0xBF0)),
        ("sparse", 2 + (3 * 49 + 1) // 2 + (49 + 3) // 4, (n, 0xBF0)),
        ("float16", 2 * n, (n,)),
    ):
        payload = np.zeros(size, np.uint8)
        good = getattr(kernels, f"{codec}_encode")(values, payload, limit)
        found[f"{codec}_encode"] = bytes([good]) + payload.tobytes()
        found[f"{codec}_valid"] = bytes([getattr(kernels, f"{codec}_valid")(frozen(payload), *bound)])
        out, into = np.empty(n, np.float32), probe(n, 5)
        getattr(kernels, f"{codec}_decode")(frozen(payload), out)
        getattr(kernels, f"{codec}_add")(frozen(payload), f4(12345), into)
        found[f"{codec}_decode"], found[f"{codec}_add"] = out.tobytes(), into.tobytes()
        if codec.startswith("int"):
            # Without the kernels for inner products, the expected result stands in for theirs.
            square = float(np.square(out, dtype=np.float64).sum())
            gram = np.full((4, 4), square)
            if kernels.block_products is not None and kernels.int8_dot is not None:
                gram[:] = 0
                kernels.block_products(np.full(4, payload.ctypes.data, np.int64), n, int(codec[3:]), gram)
                if codec == "int8":
                    square = kernels.int8_dot(frozen(payload), n, values[:0])
            found[f"{codec}_products"] = np.sqrt([square, *gram.flat]).astype(f4).tobytes()

    few = values.copy()
    few[np.arange(n) % 16 > 0] = 0
    payload = np.zeros(2 * n, np.uint8)
    size = int(kernels.union_encode(frozen(few), payload, limit))
    found["union_encode"] = payload[:size].tobytes()
    found["union_valid"] = bytes([kernels.union_valid(frozen(payload[:size]), n, 0x5C80, 4)])
    out = np.empty(n, np.float32)
    kernels.union_decode(frozen(payload[:size]), out)
    found["union_decode"] = out.tobytes()

    out = np.empty(n, np.float32)
    kernels.theta0_normal(out, np.uint64(0xFEDCBA9876543210), f4(0.02))
    found["theta0_normal"] = out.tobytes()

    rank, rows, columns = 3, 37, 70
    matrix, left, right = (
        frozen(probe(size, 6) * f4(2.0**-40)) for size in (rows * columns, rank * rows, rank * columns)
    )
    out = np.empty(rank * rows, np.float32)
    kernels.matrix_times(matrix, right, rank, out)
    found["matrix_times"] = out.tobytes()
    out = np.empty(rank * columns, np.float32)
    kernels.times_matrix(left, matrix, rank, out)
    found["times_matrix"] = out.tobytes()
    out = probe(rows * columns, 7)
    kernels.outer_add(left, right, rank, out)
    found["outer_add"] = out.tobytes()
    # The second vector repeats the first, so that the kernel must use the spare vector.
    vectors, out = left.copy(), np.empty(rank * rows, np.float32)
    vectors[rows : 2 * rows] = vectors[:rows]
    kernels.orthonormal(frozen(vectors), frozen(probe(rank * rows, 8)), rank, out)
    found["orthonormal"] = out.tobytes()
    return found


def differences(a: Kernels, b: Kernels) -> list[str]:
    """Return the names of the kernels whose results differ between ``a`` and ``b`` in any bit."""
    of_a, of_b = results(a), results(b)
    return [name for name in of_a if of_a[name] != of_b[name]]


_ONE, _HALF = 1.0, 0.5
_SMALLEST, _SMALLEST_NORMAL = 5e-324, 2.2250738585072014e-308


def subnormals_work() -> bool:
    """Return whether the calling thread computes with subnormal numbers instead of treating them as zero."""
    # Python floats use the same FPU control register as numpy and numba, and a product of variables is not
    # constant-folded. The check takes a tenth of a microsecond.
    return _SMALLEST * _ONE != 0.0 and _SMALLEST_NORMAL * _HALF != 0.0


def subnormals_on() -> None:
    """Enable subnormal numbers in the calling thread. This is nearly free if they are already enabled.

    A library built with fast-math disables them in the thread that loads it, and new threads inherit that setting.
    Every public function with float arithmetic in this package therefore calls this first.

    Raises:
        ResourceError: Subnormals cannot be enabled.
    """
    if subnormals_work():
        return
    for repair in (_default_environment, _torch_environment):
        repair()
        if subnormals_work():
            return
    raise ResourceError(
        "this thread flushes subnormal numbers to zero and atoll could not switch that off, so its parameters would "
        "differ from everyone else's; look for a library built with -ffast-math that is loaded into the process"
    )


def _default_environment() -> None:
    """Call ``fesetenv(FE_DFL_ENV)`` to restore the default FPU settings, in which subnormals are enabled."""
    try:
        library = ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None)  # Python itself links libm.
        if sys.platform == "darwin":
            default = ctypes.addressof(ctypes.c_char.in_dll(library, "_FE_DFL_ENV"))
        else:
            default = ctypes.c_void_p(-1).value or 0  # FE_DFL_ENV of glibc and musl
        library.fesetenv.argtypes = [ctypes.c_void_p]
        library.fesetenv(default)
    except OSError, AttributeError, ValueError:
        log.debug("no fesetenv to call", exc_info=True)


def _torch_environment() -> None:
    torch = sys.modules.get("torch")
    if torch is not None:
        torch.set_flush_denormal(False)
