"""Builds the lines of a PDF's page from the positions of its characters, which show cells and raised text."""

import ctypes
import itertools
import math
import re
import statistics
from collections.abc import Container, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

lazy from pypdfium2 import raw

from .equations import grouped
from .notation import LOWERED, RAISED, UNKNOWN, Span, in_font, symbol_font, written

HYPHEN_AT_WRAP = "\x02\ufffe"
"""PDFium's marks for a hyphen at the end of a line, whose word it has joined."""
WITHOUT_SPACES = re.compile("[\u3000-\u30ff\u3400-\u9fff\uff00-\uffef]")
RIGHT_TO_LEFT = re.compile("[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufeff]")
LIST_ITEM = re.compile(r"([•◦▪]|\d{1,2}[.)])\s")
MARGIN = 0.12
"""The share of a page's height, at its top and at its bottom, in which running headers stand."""
_OMITTED = "?"
"""Stands before a character that follows a hidden one. It becomes a space if there is a gap."""

Box = tuple[float, float, float, float]
"""The left, bottom, right and top edge."""


class Cell(NamedTuple):
    """A part of a line that wide gaps set apart."""

    left: float
    right: float
    text: str

    def overlaps(self, left: float, right: float) -> bool:
        return self.left < right and left < self.right


class Line(NamedTuple):
    """A line of a page. Positions are in points, from the bottom left."""

    text: str
    left: float
    right: float
    top: float
    height: float
    first_word: float
    """The width of the part that would have had to fit on the line before."""
    is_in_margin: bool = False
    is_apart: bool = False
    """Whether it is no part of a paragraph, as a row of a table is not."""
    cells: tuple[Cell, ...] = ()
    """Its parts from left to right. A line that runs in another direction has none."""
    baseline: float = 0
    turns: int = 0
    """The quarter turns by which the page was turned to measure it."""


@dataclass(slots=True)
class _Glyph:
    """A character, with its position on a page that is turned so that it stands upright."""

    text: str
    left: float
    right: float
    top: float
    height: float
    baseline: float
    size: float
    turns: int
    before: str
    """The space or line break that PDFium has before it."""
    is_slanted: bool = False
    """Whether it is on a line that climbs or falls, as the label of a curve does."""
    level: str | None = None
    is_struck: bool = False
    bar: Box | None = None
    """The stroke that belongs to it, if it is a whole fraction."""


def read_lines(page: Any, characters: Any, unseen: Container[int]) -> list[Line]:
    """Return the lines of a page, without the characters at the positions ``unseen``. Tabs separate a table's cells."""
    edges = page.get_bbox()
    rows: list[list[_Glyph]] = []
    strokes = _strokes(page)
    for glyph in _with_fractions(list(_glyphs(characters, unseen)), strokes):
        if rows and _continues(rows[-1][-1], glyph):
            rows[-1].append(glyph)
        else:
            rows.append([glyph])
    rows = [_in_reading_order(row) for row in rows]
    for row in rows:
        _mark_levels(row)
        _mark_struck(row, strokes)
    return [_line(row, edges) for row in rows]


def _turned(box: Box, turns: int) -> Box:
    left, bottom, right, top = box
    for _ in range(turns):
        left, bottom, right, top = bottom, -right, top, -left
    return left, bottom, right, top


def _glyphs(characters: Any, unseen: Container[int]) -> Iterator[_Glyph]:
    matrix = raw.FS_MATRIX()
    x = ctypes.c_double()
    y = ctypes.c_double()
    font = ctypes.create_string_buffer(256)
    before = ""
    for at in range(characters.count_chars()):
        code = raw.FPDFText_GetUnicode(characters.raw, at)
        text = chr(code) if code <= 0x10FFFF else "\ufffd"
        if text.isspace():
            before = "\n" if text in "\r\n" or before == "\n" else " "
            continue
        if at in unseen:
            before = before or _OMITTED
            continue
        font.value = b""
        raw.FPDFText_GetFontInfo(characters.raw, at, font, len(font), None)
        name = font.value.decode("latin-1")
        # PDFium knows the usual codes of Symbol.
        if code >> 8 == 0xF0 or ("ings" in name and symbol_font(name)):
            text = in_font(text, name).replace(UNKNOWN, "\ufffd")
        if text == " ":
            before = before or " "
            continue
        raw.FPDFText_GetMatrix(characters.raw, at, matrix)
        raw.FPDFText_GetCharOrigin(characters.raw, at, x, y)
        angle = math.atan2(matrix.b, matrix.a) / (math.pi / 2)
        turns = round(angle) % 4
        left, bottom, right, top = _turned(characters.get_charbox(at, loose=True), turns)
        baseline = _turned((x.value, y.value, x.value, y.value), turns)[1]
        height = top - bottom
        size = raw.FPDFText_GetFontSize(characters.raw, at) * math.hypot(matrix.c, matrix.d)
        if not height / 4 < size < height * 4:  # Fonts that are drawn in the file have any scale.
            size = height
        yield _Glyph(text, left, right, top, height, baseline, size, turns, before, abs(angle - round(angle)) > 0.05)
        before = ""


def _continues(last: _Glyph, glyph: _Glyph) -> bool:
    """Return whether a character is on the line of the one before. PDFium both adds and misses line breaks."""
    if last.text in HYPHEN_AT_WRAP or last.turns != glyph.turns:
        return False
    size = max(last.size, glyph.size)
    is_level = abs(glyph.baseline - last.baseline) <= 0.7 * size
    if glyph.before == "\n":
        is_late_mark = glyph.text.isdigit() and _level(glyph, last) == RAISED  # Some are drawn after their line.
        return is_level and (is_late_mark or glyph.left > last.right - size / 4)
    return is_level or bool(WITHOUT_SPACES.match(glyph.text))  # These may be written downwards.


def _gap(last: _Glyph, glyph: _Glyph) -> float:
    """Return the distance of two characters in either direction, as a share of the font's size."""
    return max(glyph.left - last.right, last.left - glyph.right) / (max(last.size, glyph.size) or 1)


def _in_reading_order(row: list[_Glyph]) -> list[_Glyph]:
    """Return a line from left to right, and without the characters that are drawn a second time.

    A file may draw "1 9" and then the point between them. A line stays as it is if different texts lie on each other.
    """
    goes_back = any(glyph.right < last.left + last.size / 10 for last, glyph in itertools.pairwise(row))
    if not goes_back or any(RIGHT_TO_LEFT.match(glyph.text) for glyph in row):
        return row
    kept: list[tuple[int, _Glyph]] = []
    for at, glyph in sorted(enumerate(row), key=lambda entry: entry[1].left):
        if not kept or at == kept[-1][0] + 1:  # Neighbours may share their place, as the letters of a ligature do.
            kept.append((at, glyph))
            continue
        last = kept[-1][1]
        if glyph.left >= (last.left + last.right) / 2:
            kept.append((at, replace(glyph, before=" " if _gap(last, glyph) > 0.15 else "")))
        elif glyph.text != last.text:
            return row
    return [glyph for _, glyph in kept]


def _level(glyph: _Glyph, base: _Glyph) -> str | None:
    if glyph.is_slanted:
        return None
    rise = (glyph.baseline - base.baseline) / (base.size or 1)
    if 0.45 * base.size < glyph.size < 0.9 * base.size:  # Beside a large initial, the text is smaller still.
        if rise > 0.15:
            return RAISED
        return LOWERED if rise < -0.07 else None
    is_moved_digit = glyph.text.isdigit() and glyph.before != " " and glyph.size == base.size
    return RAISED if is_moved_digit and rise > 0.25 else None


def _mark_levels(row: list[_Glyph]) -> None:
    base = row[0]
    for last, glyph in itertools.pairwise(row):
        glyph.level = _level(glyph, base) if _gap(last, glyph) < 0.4 else None
        if glyph.level is None:
            base = glyph
    # The mark with which a footnote starts has its base after it.
    mark = list(itertools.takewhile(lambda glyph: glyph.text.isdigit() and glyph.size == row[0].size, row))
    if 0 < len(mark) < len(row) and row[len(mark)].size > row[0].size and _level(row[0], row[len(mark)]) == RAISED:
        for glyph in mark:
            glyph.level = RAISED


def _strokes(page: Any) -> dict[int, list[Box]]:
    """Return the thin horizontal lines that a page draws, by their rounded height above its bottom."""
    strokes: dict[int, list[Box]] = {}
    for drawing in page.get_objects([raw.FPDF_PAGEOBJ_PATH], max_depth=1):
        left, bottom, right, top = box = drawing.get_bounds()
        if top - bottom < 2.5 < right - left:
            strokes.setdefault(round((bottom + top) / 2), []).append(box)
    return strokes


def _is_halfway_up(height: float, glyph: _Glyph) -> bool:
    return glyph.turns == 0 and 0.17 * glyph.size < height - glyph.baseline < 0.45 * glyph.size


def _with_fractions(glyphs: list[_Glyph], strokes: dict[int, list[Box]]) -> list[_Glyph]:
    """Return the characters with one such as ``1/2`` in place of each stacked fraction."""
    at = 1
    while strokes and at < len(glyphs):
        low, high = sorted((glyphs[at - 1].baseline, glyphs[at].baseline))
        if 0.6 * glyphs[at].size < high - low < 2.5 * glyphs[at].size:
            bars = (bar for height, boxes in strokes.items() if low < height < high for bar in boxes)
            at = next(filter(None, (_join_fraction(glyphs, at, bar) for bar in bars)), at)
        at += 1
    return glyphs


def _join_fraction(glyphs: list[_Glyph], at: int, bar: Box) -> int | None:
    """Join the characters around ``at`` if a stroke is the bar of their fraction, and return the position after it.

    Unlike an underline or the rule of a table, a bar is as wide as the characters, and halfway up the text beside it.
    """
    left, bottom, right, top = bar
    height = (bottom + top) / 2

    def is_part(place: int) -> bool:
        glyph = glyphs[place]
        return left < (glyph.left + glyph.right) / 2 < right and abs(glyph.baseline - height) < 1.5 * glyph.size

    start = at - len(list(itertools.takewhile(is_part, range(at - 1, -1, -1))))
    end = at + len(list(itertools.takewhile(is_part, range(at, len(glyphs)))))
    if not start < at < end:
        return None
    parts = glyphs[start:end]
    above = [glyph for glyph in parts if glyph.baseline > height]
    below = [glyph for glyph in parts if glyph.baseline <= height]
    overhang = max(min(glyph.left for glyph in parts) - left, right - max(glyph.right for glyph in parts))
    neighbours = glyphs[max(start - 1, 0) : start] + glyphs[end : end + 1]
    beside = [glyph for glyph in neighbours if max(left - glyph.right, glyph.left - right) < glyph.size]
    base = next((glyph for glyph in beside if _is_halfway_up(height, glyph)), None)
    if base is None or not above or not below or overhang > 0.35 * base.size:
        return None
    for half in (above, below):
        _mark_levels(half)
    text = "/".join(grouped(_text(half, list(_separators(half)))) for half in (above, below))
    if end < len(glyphs) and glyphs[end] in beside:
        glyphs[end].before = "" if glyphs[end].text in ").,;:!?" else " "
    before = " " if start and glyphs[start - 1] in beside else parts[0].before
    glyphs[start:end] = [replace(base, text=text, left=left, right=right, before=before, bar=bar)]
    return start + 1


def _mark_struck(row: list[_Glyph], strokes: dict[int, list[Box]]) -> None:
    """Mark the characters through which a line runs. Unlike the rule of a table, it ends where they do."""
    base = next((glyph for glyph in row if not glyph.level), row[0])
    for height, boxes in strokes.items():
        if not _is_halfway_up(height, base):
            continue
        for left, _, right, _ in set(boxes) - {glyph.bar for glyph in row}:
            crossed = [glyph for glyph in row if left < (glyph.left + glyph.right) / 2 < right]
            is_through = any(0 < height - glyph.baseline < 0.7 * glyph.size for glyph in crossed)
            if is_through and max(crossed[0].left - left, right - crossed[-1].right) < 0.7 * base.size:
                for glyph in crossed:
                    glyph.is_struck = True


def _separators(row: list[_Glyph]) -> Iterator[str]:
    """Yield what stands before each character: nothing, a space or a tab."""
    pairs = [(last, glyph, _gap(last, glyph)) for last, glyph in itertools.pairwise(row)]
    in_words = [gap for last, glyph, gap in pairs if not glyph.before and (last.text + glyph.text).isalpha()]
    tracking = max(statistics.median(in_words or [0]), 0)
    # A justified line may have wide spaces, but they are all alike.
    space = min((gap for _, glyph, gap in pairs if glyph.before == " " and gap > 0.1), default=0)
    cell_gap = min(max(0.9, 2.5 * space), 2) + tracking
    yield ""
    for last, glyph, gap in pairs:
        if gap > cell_gap:
            yield "\t"
        elif glyph.before == " ":
            yield " "
        elif glyph.before or last.text.isdigit() or glyph.text.isdigit():
            word_gap = 0.12 if glyph.before or (last.text + glyph.text).isdigit() else 0.3
            yield " " if gap > tracking + word_gap and last.text.isascii() else ""
        else:
            yield ""


def _text(row: list[_Glyph], separators: list[str]) -> str:
    spans = (
        Span(separator + glyph.text, glyph.level, glyph.is_struck)
        for separator, glyph in zip(separators, row, strict=True)
    )
    return written(spans).encode("utf-16", "surrogatepass").decode("utf-16", "replace")  # Join the halves of an emoji.


def _line(row: list[_Glyph], page: Box) -> Line:
    separators = list(_separators(row))
    text = _text(row, separators)
    first = row[0]
    word_length = next((at for at, separator in enumerate(separators) if separator), len(row))
    word_end = first if WITHOUT_SPACES.match(first.text) else row[word_length - 1]
    base = next((glyph for glyph in row if not glyph.level), first)
    _, bottom, _, top = _turned(page, first.turns)
    is_in_margin = min(top - base.baseline, base.baseline - bottom) < MARGIN * (top - bottom)
    first_word = word_end.right - first.left
    line = Line(text, first.left, row[-1].right, base.top, base.height, first_word, is_in_margin, _is_row(text))
    return line._replace(cells=_cells(row, separators, text), baseline=base.baseline, turns=first.turns)


def _cells(row: list[_Glyph], separators: list[str], text: str) -> tuple[Cell, ...]:
    starts = [at for at, separator in enumerate(separators) if separator == "\t"]
    groups = [row[start:end] for start, end in itertools.pairwise([0, *starts, len(row)])]
    texts = text.split("\t")
    if len(texts) != len(groups) or row[0].is_slanted:
        return ()
    cells = [
        Cell(min(glyph.left for glyph in group), max(glyph.right for glyph in group), own)
        for group, own in zip(groups, texts, strict=True)
    ]
    return tuple(cells) if all(last.right < cell.left for last, cell in itertools.pairwise(cells)) else ()


def _is_row(text: str) -> bool:
    """Return whether a line has cells or mostly numbers. The tab after the label of a list item makes no cell."""
    words = text.split()
    numbers = sum(bool(re.fullmatch(r"\W*\d[\d\W]*", word)) for word in words)
    has_cells = "\t" in re.sub(r"^(\W|\(?\w{1,3}[.)]|\d+(\.\d+)+)\t", "", text)
    return has_cells or (numbers > 1 and 2 * numbers >= len(words))
