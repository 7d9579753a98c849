"""The kernels that multiply ``int8``, ``int4`` or ``int2`` payloads without decoding them. This imports numba."""

from typing import Any

import numba
import numpy as np
from numba.core.cgutils import ir
from numba.extending import intrinsic, register_jitable

from .kernels_numba import BLOCK, INT4_LEVELS

_GROUP = 32
"""The blocks of each payload that are unpacked at a time, so that they stay in the cache."""
_LEVELS = INT4_LEVELS.astype(np.int16)
_INT8, _INT16, _INT32, _INT64, _DOUBLE = (*map(ir.IntType, (8, 16, 32, 64)), ir.DoubleType())


def _pointer_ir(typing: Any, address: Any) -> Any:
    return numba.types.voidptr(address), lambda _, code, __, given: code.inttoptr(given[0], _INT8.as_pointer())


def _widen_ir(typing: Any, source: Any, target: Any) -> Any:
    """Copy one block of int8 levels from the address ``source`` to the address ``target``, as int16."""

    def generate(context: Any, code: Any, signature: Any, given: Any) -> None:
        narrow, wide = ir.VectorType(_INT8, BLOCK), ir.VectorType(_INT16, BLOCK)
        levels = code.sext(code.load(code.inttoptr(given[0], narrow.as_pointer()), align=1), wide)
        code.store(levels, code.inttoptr(given[1], wide.as_pointer()), align=2)

    return numba.void(source, target), generate


def _four_products_ir(typing: Any, levels: Any, scales: Any, row: Any, first: Any, gram: Any, at: Any) -> Any:
    """Add the inner products of block ``row`` with the four blocks from ``first`` to ``gram.flat[at : at + 4]``.

    This is portable vector IR, which x86 runs as ``pmaddwd``. LLVM makes code of a third of the speed from a loop.
    """

    def generate(context: Any, code: Any, signature: Any, given: Any) -> None:
        def place(argument: int, offset: Any, kind: Any, count: int) -> Any:
            data = context.make_array(signature.args[argument])(context, code, given[argument]).data
            return code.bitcast(code.gep(data, [offset]), ir.VectorType(kind, count).as_pointer())

        def pick(x: Any, y: Any, lanes: Any) -> Any:
            return code.shuffle_vector(x, y, ir.Constant(ir.VectorType(_INT32, len(lanes)), list(lanes)))

        def fold(x: Any, y: Any, lanes: Any, apart: int) -> Any:
            return code.add(pick(x, y, lanes), pick(x, y, [lane + apart for lane in lanes]))

        def load(block: Any, offset: int) -> Any:
            source = place(0, code.add(code.mul(block, _INT64(BLOCK)), _INT64(offset)), _INT16, 16)
            return code.sext(code.load(source, align=2), ir.VectorType(_INT32, 16))

        sums = [ir.Constant(ir.VectorType(_INT32, 8), None)] * 4
        for offset in range(0, 4 * BLOCK, 16):
            products = code.mul(load(given[2], offset % BLOCK), load(given[3], offset))
            sums[offset // BLOCK] = code.add(sums[offset // BLOCK], fold(products, products, range(0, 16, 2), 1))
        low, high = (fold(sums[k], sums[k + 1], [0, 8, 1, 9, 4, 12, 5, 13], 2) for k in (0, 2))
        halves = fold(low, high, [0, 1, 8, 9, 4, 5, 12, 13], 2)
        dots = code.sitofp(fold(halves, halves, range(4), 4), ir.VectorType(_DOUBLE, 4))
        own, others = (code.load(place(1, given[k], _DOUBLE, count), align=8) for k, count in ((2, 1), (3, 4)))
        terms, into = code.fmul(code.fmul(dots, others), pick(own, own, [0] * 4)), place(4, given[5], _DOUBLE, 4)
        code.store(code.fadd(code.load(into, align=8), terms), into, align=8)

    return numba.void(levels, scales, row, first, gram, at), generate


_pointer, _widen, _four_products = map(intrinsic, (_pointer_ir, _widen_ir, _four_products_ir))


@register_jitable(inline="always")  # type: ignore[untyped-decorator]
def _int2_levels(octets: Any, size: int, small: Any, levels: Any) -> None:
    """Write the 64 levels of an ``int2`` block of ``size`` values, in sixteenths of its large magnitude."""
    h = (size + 3) // 4
    for quarter in range(4):
        for j in range(h):
            code = np.uint8(octets[np.uint64(j)] >> np.uint8(2 * quarter))
            level = np.int16(16) if np.uint8(code & np.uint8(1)) else small
            levels[np.uint64(quarter * h + j)] = np.int16(-level) if np.uint8(code & np.uint8(2)) else level
    for j in range(size, BLOCK):
        levels[j] = 0


def block_products(addresses: Any, n: int, level_bits: int, gram: Any) -> None:
    """Add the payloads' inner products to the lower triangle of ``gram``, for as many columns (4k) as it has.

    The product of two blocks is exact, and the blocks are added in order in float64. Payloads of ``n`` values are given
    by their addresses, because numba has no cheap list of arrays. The caller checks their lengths and keeps them alive.
    """
    count, width, blocks = len(addresses), len(addresses) + 3, (n + BLOCK - 1) // BLOCK
    is_int4 = level_bits == 4
    memory = np.zeros((_GROUP * width + 1) * BLOCK, np.int16)
    levels, scales = memory[-np.int64(memory.ctypes.data) % 64 // 2 :], np.zeros(_GROUP * width)
    for first in range(0, blocks, _GROUP):
        group = min(_GROUP, blocks - first)
        for i in range(count):
            payload = numba.carray(_pointer(addresses[i]), 2 * blocks + (n * level_bits + 7) // 8, np.uint8)
            for place in range(group):
                block, row = first + place, place * width + i
                bits = np.uint32(payload[2 * block]) | (np.uint32(payload[2 * block + 1]) << np.uint32(8))
                scales[row] = np.uint32(bits << np.uint32(16)).view(np.float32)
                size, to = min(BLOCK, n - block * BLOCK), row * BLOCK
                at = 2 * blocks + block * (BLOCK * level_bits // 8)
                if level_bits == 2:
                    scales[row] = np.uint32(bits >> np.uint32(4) << np.uint32(19)).view(np.float32) / 16.0
                    _int2_levels(payload[at:], size, np.int16(bits & np.uint32(15)), levels[to:])
                    continue
                if size == BLOCK and not is_int4:
                    _widen(addresses[i] + at, np.int64(levels.ctypes.data) + 2 * to)
                    continue
                half = (size + 1) // 2 if is_int4 else size
                for j in range(half):
                    code = payload[np.uint64(at + j)]  # Unsigned indices spare the test for negative ones.
                    levels[np.uint64(to + j)] = _LEVELS[code & 15] if is_int4 else np.int8(code)
                    if is_int4:
                        levels[np.uint64(to + half + j)] = _LEVELS[code >> 4]
                for j in range(size, BLOCK):
                    levels[to + j] = 0
        for start in range(0, group * width, width):
            for j in range(0, gram.shape[1], 4):
                for i in range(j, count):
                    _four_products(levels, scales, start + i, start + j, gram, i * gram.shape[1] + j)


def int8_dot(payload: Any, n: int, values: Any) -> float:
    """Return the inner product of an ``int8`` payload with ``values``, or with itself if there are none."""
    blocks, total = (n + BLOCK - 1) // BLOCK, 0.0
    levels = payload[2 * blocks :].view(np.int8)
    for block in range(blocks):
        bits = np.uint32(payload[2 * block]) | (np.uint32(payload[2 * block + 1]) << np.uint32(8))
        scale = np.float64(np.uint32(bits << np.uint32(16)).view(np.float32))
        start, part = block * BLOCK, np.float32(0)
        for j in range(min(BLOCK, n - start)):
            level = np.float32(levels[np.uint64(start + j)])
            part += level * (values[np.uint64(start + j)] if values.size else level)
        total += scale * part * (1.0 if values.size else scale)
    return total
