"""Splits a model into fragments that are averaged in separate rounds, dividing peak traffic by their number.

Streaming DiLoCo (arXiv 2501.18512) assigns layers to fragments in strides and sends the fragments in turn, each once
per period of inner steps at its own offset. Decoupled DiLoCo (arXiv 2604.21428) packs tensors into fragments of equal
size. A fragment consists of whole tensors. The functions are pure, because all peers must get the same result
(docs/spec/protocol.md).
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, chain
from typing import Literal

from .layout import ChunkLayout, FragmentedLayout
from .lowrank import LowRankLayout, MatrixPiece, cut

Packing = Literal["balanced", "strided"]
Layers = Sequence[Sequence[int]]
"""For each layer, the sizes of its tensors in the order of the flat vector.

The embedding, the final norm and the head each count as one layer.
"""


def pack(layers: Layers, fragments: int, packing: Packing) -> list[int]:
    """Return the fragment number of each tensor, in flat order.

    With ``strided``, layer i goes to fragment ``i % fragments``. With ``balanced``, tensors are taken from largest to
    smallest and each goes to the currently smallest fragment; ties go to the lower index in both cases. Balanced
    fragments are then renumbered in the order of their first tensors.

    Raises:
        ValueError: There are fewer tensors (or layers) than fragments, or a size is below 1.
    """
    sizes = list(chain.from_iterable(layers))
    if fragments < 1 or min(sizes, default=0) < 1:
        raise ValueError(f"expected fragments of tensors of at least one element, found {fragments} of {sizes}")
    most = len(sizes) if packing == "balanced" else sum(1 for layer in layers if layer)
    if fragments > most:
        raise ValueError(f"fragments = {fragments} exceeds the {most} {_UNITS[packing]} of the model")
    if packing == "strided":
        filled = [layer for layer in layers if layer]
        return [number % fragments for number, layer in enumerate(filled) for _ in layer]
    loads, chosen = [0] * fragments, [0] * len(sizes)
    for tensor in sorted(range(len(sizes)), key=lambda tensor: (-sizes[tensor], tensor)):
        least = loads.index(min(loads))
        chosen[tensor] = least
        loads[least] += sizes[tensor]
    numbers: dict[int, int] = {}
    for fragment in chosen:
        numbers.setdefault(fragment, len(numbers))
    return [numbers[fragment] for fragment in chosen]


_UNITS = {"balanced": "tensors", "strided": "layers"}
EXACT_DIVISOR = 4
"""An exact chunk has at most a quarter of ``chunk`` elements, so that it takes about the bytes of an int8 chunk."""


def make_layout(
    parameters: int,
    chunk: int,
    layers: Layers,
    fragments: int,
    packing: Packing,
    columns: Sequence[int] = (),
    rank: int = 0,
    *,
    exact: int = 0,
    buffers: int = 0,
) -> ChunkLayout:
    """Return the layout that cuts a model into chunks and fragments.

    Each run of adjacent tensors of the same fragment is cut every ``chunk`` elements, and its last chunk may be
    shorter. A chunk is therefore contiguous and belongs to one fragment. Chunks are numbered in flat order, both
    overall and within a fragment.

    Args:
        parameters: The number of elements in the model.
        chunk: The maximum number of elements in a chunk.
        layers: The tensor sizes of each layer.
        fragments: The number of fragments.
        packing: How tensors are assigned to fragments; see :func:`pack`.
        columns: The column count of each tensor (a vector's is its length). It is needed only with ``rank``.
        rank: If not 0, matrices are sent as factors of this rank, and chunks are aligned to matrix rows
            (:func:`.lowrank.cut`), even with one fragment.
        exact: The elements at the end that are sent as float32, in chunks of their own.
        buffers: The elements at the end of those that are buffers. With ``exact``, they share no chunk with parameters.

    Raises:
        ValueError: :func:`pack` fails, ``layers`` does not add up to ``parameters``, a tensor is not a whole number
            of rows, or the exact elements or the buffers begin inside a tensor.
    """
    borders = (parameters - exact, parameters - buffers) if exact else (parameters, parameters)
    if fragments == 1 and not rank:
        if not exact:
            return ChunkLayout(parameters, chunk)
        layers = [[size for size in (parameters - exact, exact - buffers, buffers) if size]]
    return _listed_layout(
        parameters, chunk, tuple(map(tuple, layers)), fragments, packing, tuple(columns), rank, borders
    )


@lru_cache(maxsize=64)
def _listed_layout(
    parameters: int,
    chunk: int,
    layers: Layers,
    fragments: int,
    packing: Packing,
    columns: Sequence[int],
    rank: int,
    borders: tuple[int, int],
) -> ChunkLayout:
    """Return a layout that lists its chunks. All phases of a run share it, as it takes 0.3 MB for 1B parameters.

    No chunk crosses one of the ``borders``, and the exact chunks begin at the first.
    """
    sizes = list(chain.from_iterable(layers))
    if sum(sizes) != parameters:
        raise ValueError(f"layers of {sum(sizes)} elements do not add up to a model of {parameters}")
    if rank and (len(columns) != len(sizes) or any(size % width for size, width in zip(sizes, columns, strict=True))):
        raise ValueError(f"{len(columns)} column counts do not fit {len(sizes)} tensors")
    if not set(borders) <= set(accumulate(sizes, initial=0)):
        raise ValueError("state.exact and state.buffers must consist of whole tensors of state.layers")
    spans: list[tuple[int, int]] = []
    pieces: list[tuple[MatrixPiece, ...]] = []
    members: list[list[int]] = [[] for _ in range(fragments)]
    chosen = pack(layers, fragments, packing)
    at = tensor = 0
    while tensor < len(sizes):
        first, stop, fragment = tensor, at, chosen[tensor]
        while tensor < len(sizes) and chosen[tensor] == fragment:
            stop += sizes[tensor]
            tensor += 1
            if stop in borders:
                break
        most = chunk if at < borders[0] else max(chunk // EXACT_DIVISOR, 1)
        if rank:
            for inside in cut(sizes[first:tensor], columns[first:tensor], most):
                number, start = sum(map(len, pieces)), at
                found: list[MatrixPiece] = []
                for size, width in inside:
                    found.append(MatrixPiece(at - start, size // width, width, number + len(found)))
                    at += size
                pieces.append(tuple(found))
                members[fragment].append(len(spans))
                spans.append((start, at))
            continue
        for start in range(at, stop, most):
            members[fragment].append(len(spans))
            spans.append((start, min(start + most, stop)))
        at = stop
    exact, buffers = (sum(start >= border for start, _ in spans) for border in borders)
    numbers = tuple(map(tuple, members))
    if rank:
        return LowRankLayout(
            parameters, chunk, tuple(spans), numbers, tuple(pieces), rank, exact=exact, buffers=buffers
        )
    return FragmentedLayout(parameters, chunk, tuple(spans), numbers, exact=exact, buffers=buffers)
