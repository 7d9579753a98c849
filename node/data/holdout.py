"""Splits in-memory files into training and validation bytes, using only their names and sizes.

Files of ``SMALLEST`` to ``LARGEST`` bytes are ordered by the BLAKE3 of their names, and the first ``HELD_OUT`` of
them become the validation set. These bounds give a set with many files that is cheap to score: about 160 kB and a
few CPU seconds for the standard library.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from .mixing.validation import Split

HELD_OUT = 56
SMALLEST, LARGEST = 1 << 10, 6 << 10
TAIL = 1 << 18
"""The most bytes that are held out from a text with too few files."""


@dataclass(frozen=True)
class File:
    name: str
    """The path relative to the root of the data, with forward slashes."""
    data: bytes


def split(
    files: list[File], *, is_spread: bool = False
) -> tuple[NDArray[np.uint8], NDArray[np.uint8], tuple[str, ...]]:
    """Return the training bytes, the validation bytes, and the names of the validation files.

    If fewer than twice ``HELD_OUT`` files have a suitable size, or the chosen files are more than a twentieth of the
    text, the last twentieth of the joined bytes (at most ``TAIL``) is held out instead, and no names are returned.
    With ``is_spread``, that twentieth consists of excerpts from the whole text.
    """
    files = sorted(files, key=lambda f: f.name)
    eligible = [f for f in files if SMALLEST <= len(f.data) <= LARGEST]
    if len(eligible) >= 2 * HELD_OUT:
        order = sorted(eligible, key=lambda f: blake3(f.name.encode("utf-8", "surrogateescape")).digest())
        held_out = {f.name for f in order[:HELD_OUT]}
        if 20 * sum(len(f.data) for f in order[:HELD_OUT]) <= sum(len(f.data) for f in files):
            train = _join([f for f in files if f.name not in held_out])
            return train, _join([f for f in files if f.name in held_out]), tuple(sorted(held_out))
    joined = _join(files)
    cut = len(joined) - min(len(joined) // 20, TAIL)
    if not is_spread or not cut:
        return joined[:cut], joined[cut:], ()
    sides = Split.evenly(len(joined), len(joined) - cut)
    return _gather(joined, sides.train), _gather(joined, sides.held_out), ()


def _gather(text: NDArray[np.uint8], stretches: list[range]) -> NDArray[np.uint8]:
    return np.concatenate([text[stretch.start : stretch.stop] for stretch in stretches])


def _join(files: list[File]) -> NDArray[np.uint8]:
    """Concatenate the files, with a NUL byte after each."""
    joined = bytearray()
    for file in files:
        joined += file.data
        joined.append(0)
    return np.frombuffer(joined, dtype=np.uint8)
