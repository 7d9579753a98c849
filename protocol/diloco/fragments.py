"""Fragments: parts of the model that have rounds of their own, so that the peak of the traffic falls by their number.

Streaming DiLoCo (arXiv 2501.18512) sends one fragment after the other, each every H inner steps at an offset of its
own, and takes layers in strides; Decoupled DiLoCo (arXiv 2604.21428) packs tensors into fragments of even size. A
fragment is made of whole tensors. Pure functions: every peer must come to the same answer (docs/protocol.md).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Literal

from .layout import ChunkLayout, FragmentedLayout
from .lowrank import LowRankLayout, Piece, cut

Packing = Literal["balanced", "strided"]
Layers = Sequence[Sequence[int]]
"""Elements of the tensors of each layer, in the order in which they lie in the flat vector; what stands before and
behind the layers proper (embedding, last norm, head) counts as one each."""


def pack(layers: Layers, fragments: int, packing: Packing) -> list[int]:
    """The fragment of each tensor, in flat order.

    ``strided``: layer i goes to fragment i modulo P. ``balanced``: tensors, the largest first and of equal ones the
    earlier, go each to the fragment that is the smallest so far, of equal ones to the lower number; then the fragments
    are numbered by their first tensors.

    Raises :class:`ValueError` for fewer tensors (or layers) than fragments, or sizes below 1.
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


def make_layout(
    parameters: int, chunk: int, layers: Layers, fragments: int, packing: Packing, columns: Sequence[int] = (),
    rank: int = 0,
) -> ChunkLayout:  # fmt: skip
    """How a model of ``parameters`` elements is cut, for any number of fragments.

    With one fragment, every ``chunk`` elements. With several, each run of neighbouring tensors of one fragment by
    itself, every ``chunk`` elements from its beginning, its last chunk being shorter: so a chunk lies in one piece, and
    in one fragment. Chunks are numbered in flat order, those of a fragment in the same order.

    columns: of each tensor (of a vector all its elements), where matrices travel as factors of that ``rank``: chunks
    then begin and end with their rows (:func:`.lowrank.cut`), with one fragment too.

    Raises as :func:`pack`, and :class:`ValueError` when ``layers`` do not make so many elements, or no whole number of
    rows.
    """
    if fragments == 1 and not rank:
        return ChunkLayout(parameters, chunk)
    sizes = list(chain.from_iterable(layers))
    if sum(sizes) != parameters:
        raise ValueError(f"layers of {sum(sizes)} elements do not make a model of {parameters}")
    if rank and (len(columns) != len(sizes) or any(size % width for size, width in zip(sizes, columns, strict=True))):
        raise ValueError(f"{len(columns)} numbers of columns do not fit {len(sizes)} tensors")
    spans: list[tuple[int, int]] = []
    pieces: list[tuple[Piece, ...]] = []
    members: list[list[int]] = [[] for _ in range(fragments)]
    chosen = pack(layers, fragments, packing)
    at = tensor = 0
    while tensor < len(sizes):
        first, stop, fragment = tensor, at, chosen[tensor]
        while tensor < len(sizes) and chosen[tensor] == fragment:
            stop += sizes[tensor]
            tensor += 1
        if rank:
            for inside in cut(sizes[first:tensor], columns[first:tensor], chunk):
                number, start = sum(map(len, pieces)), at
                found: list[Piece] = []
                for size, width in inside:
                    found.append(Piece(at - start, size // width, width, number + len(found)))
                    at += size
                pieces.append(tuple(found))
                members[fragment].append(len(spans))
                spans.append((start, at))
            continue
        for start in range(at, stop, chunk):
            members[fragment].append(len(spans))
            spans.append((start, min(start + chunk, stop)))
        at = stop
    if rank:
        return LowRankLayout(parameters, chunk, tuple(spans), tuple(map(tuple, members)), tuple(pieces), rank)
    return FragmentedLayout(parameters, chunk, tuple(spans), tuple(map(tuple, members)))
