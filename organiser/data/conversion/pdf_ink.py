"""Finds the characters of a PDF's page that cannot be seen, by drawing the page with and without them.

A character that changes no pixel is covered, clipped, off the page, on a hidden layer, or has the colour of its ground.
"""

import ctypes
import itertools
import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
lazy from pypdfium2 import raw

from .output import MIN_CHANGE, check_size

_PIXELS_PER_POINT = 2
_MAX_PIXELS = 12_000_000
_MAX_LAYERS = 4
_MAX_DEPTH = 64
_MIN_LETTER = 0.8
"""The points of the smallest letter that is more than a speck. A font of one point has hardly any that large."""
_MIN_PRINT = 32
"""The contrast of the faintest print on a scan."""


class _Character(NamedTuple):
    at: int
    word: int
    owner: int
    """The address of the text object that draws it."""
    box: tuple[int, int, int, int]
    """Its top, bottom, left and right edge in pixels."""
    is_tiny: bool


def unseen_characters(page: Any, characters: Any) -> set[int]:
    """Return the positions of the characters that a viewer does not show. The OCR layer of a scan counts as shown."""
    page.set_rotation(0)  # The boxes of the characters are those of the unturned page.
    scale = min(_PIXELS_PER_POINT, math.sqrt(_MAX_PIXELS / (math.prod(page.get_size()) or 1)))
    found = _characters(page, characters, scale)
    if not found:
        return set()
    for picture in page.get_objects([raw.FPDF_PAGEOBJ_IMAGE], _MAX_DEPTH):
        check_size(math.prod(picture.get_px_size()))
    texts = {_address(text.raw): text.raw for text in page.get_objects([raw.FPDF_PAGEOBJ_TEXT], _MAX_DEPTH)}

    def drawn_without(owners: set[int]) -> Any:
        for address, text in texts.items():
            raw.FPDFPageObj_SetIsActive(text, address not in owners)
        return page.render(scale).to_numpy()

    whole = drawn_without(set())
    repeated = texts.keys() - {character.owner for character in found}  # PDFium lists text once if it is drawn twice.
    unseen = []
    for layer in _layers(found, whole.shape[:2]):
        rest = drawn_without({character.owner for character in layer} | repeated)
        channels = np.maximum(whole, rest) - np.minimum(whole, rest) > MIN_CHANGE
        changed = channels[..., 0] | channels[..., 1] | channels[..., 2]
        unseen += [character for character in layer if character.is_tiny or not _is_mostly_drawn(character, changed)]
    if not unseen:
        return set()

    # An OCR program writes its text without paint, or beneath the picture of the whole page.
    printed = _on_print(sorted(unseen), drawn_without(set(texts)))
    if 2 * len(printed) < len(found) or not _is_mostly_picture(page):
        printed = [character for character in printed if _has_no_paint(texts.get(character.owner))]
    return {character.at for character in unseen} - {character.at for character in printed}


def _address(handle: Any) -> int:
    return ctypes.cast(handle, ctypes.c_void_p).value or 0


def _characters(page: Any, characters: Any, scale: float) -> list[_Character]:
    page_left, _, _, page_top = page.get_bbox()
    across, down = (math.ceil(size * scale) / size for size in page.get_size())  # A bitmap has whole pixels.
    found = []
    word = 0
    for at in range(characters.count_chars()):
        text = chr(min(raw.FPDFText_GetUnicode(characters.raw, at), 0x10FFFF))
        if text.isspace():
            word += 1
            continue
        left, bottom, right, top = characters.get_charbox(at)
        rows = math.floor((page_top - top) * down), math.floor((page_top - bottom) * down) + 1
        columns = math.floor((left - page_left) * across), math.floor((right - page_left) * across) + 1
        owner = _address(raw.FPDFText_GetTextObject(characters.raw, at))
        is_tiny = text.isalnum() and 0 < max(top - bottom, right - left) < _MIN_LETTER
        found.append(_Character(at, word, owner, rows + columns, is_tiny))
    return found


def _area(characters: Iterable[_Character], inset: int = 0) -> tuple[slice, slice]:
    """Return the rows and columns of the page around some characters."""
    tops, bottoms, lefts, rights = zip(*(character.box for character in characters), strict=True)
    return _span(min(tops), max(bottoms), inset), _span(min(lefts), max(rights), inset)


def _span(start: int, end: int, inset: int) -> slice:
    inset = min(inset, (end - start - 1) // 2)
    return slice(max(start + inset, 0), max(end - inset, 0))


def _layers(found: list[_Character], shape: tuple[int, int]) -> list[list[_Character]]:
    """Divide the characters so that none lie on each other. A label on a box must not pass for the text under it."""
    taken = np.zeros((_MAX_LAYERS, *shape), bool)
    by_owner: dict[int, list[_Character]] = {}
    for character in found:
        by_owner.setdefault(character.owner, []).append(character)
    layers: dict[int, list[_Character]] = {}
    for own in by_owner.values():
        area = _area(own, inset=1)
        number = next((number for number, layer in enumerate(taken) if not layer[area].any()), _MAX_LAYERS - 1)
        taken[number][area] = True
        layers.setdefault(number, []).extend(own)
    return list(layers.values())


def _is_mostly_drawn(character: _Character, changed: Any) -> bool:
    """Return whether a character shows for a third of its height and width. The tail of a y may stick out of a box."""
    top, bottom, left, right = character.box
    rows, columns = changed[max(top, 0) : max(bottom, 0), max(left, 0) : max(right, 0)].nonzero()
    if not len(rows):
        return False
    across = columns.tolist()
    return 3 * (rows[-1] - rows[0] + 1) >= bottom - top - 2 and 3 * (max(across) - min(across) + 1) >= right - left - 2


def _on_print(unseen: list[_Character], ground: Any) -> list[_Character]:
    """Return the characters of the words at whose place a picture shows print, and not paper, a rule or a box."""
    printed = []
    for _, group in itertools.groupby(unseen, lambda character: character.word):
        word = list(group)
        # OCR places a word such as "I" loosely, so its surroundings count too.
        inset = (word[0].box[0] - word[0].box[1]) // 2 if len(word) == 1 else 0
        if 2 * sum(_has_print(ground[_area([character], inset)]) for character in word) >= len(word):
            printed += word
    return printed


def _has_print(pixels: Any) -> bool:
    return pixels.size > 0 and all((pixels.max(axis) - pixels.min(axis)).max() > _MIN_PRINT for axis in (0, 1))


def _is_mostly_picture(page: Any) -> bool:
    boxes = (picture.get_bounds() for picture in page.get_objects([raw.FPDF_PAGEOBJ_IMAGE, raw.FPDF_PAGEOBJ_FORM], 1))
    return 2 * sum((right - left) * (top - bottom) for left, bottom, right, top in boxes) > math.prod(page.get_size())


def _has_no_paint(text: Any) -> bool:
    red, green, blue, alpha = (ctypes.c_uint(255) for _ in range(4))
    raw.FPDFPageObj_GetFillColor(text, red, green, blue, alpha)
    modes = (raw.FPDF_TEXTRENDERMODE_INVISIBLE, raw.FPDF_TEXTRENDERMODE_CLIP)
    return alpha.value == 0 or raw.FPDFTextObj_GetTextRenderMode(text) in modes
