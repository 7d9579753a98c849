"""Marks the formatting of RTF that anydoc drops, without which 10⁶ would become 106, and 50 µg 50 mg.

A private-use character is put wherever the format changes. It passes through anydoc as text.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from .notation import LOWERED, RAISED, Span, counted_in_font
from .output import Unreadable

_MAX_DEPTH = 1000
_TOKEN = re.compile(rb"\\([a-z]{1,32})(-?[0-9]{1,10})? ?|\\.|[{}]", re.S)
_FONT = re.compile(
    rb"\\f([0-9]{1,9})(?![0-9])(?:[^;{}]|\{[^{}]{0,80}\}){0,200}?[ }](Symbol|W[a-z]{2,3}dings(?: [23])?) ?[;{]"
)
_FONTS = ("", "Symbol", "Wingdings", "Wingdings 2", "Wingdings 3", "Webdings")
_LEVELS = {b"super": RAISED, b"up": RAISED, b"sub": LOWERED, b"dn": LOWERED, b"nosupersub": None}
_MIN_SHIFT = 4
"""The half points from which text that is moved by hand counts as raised or lowered."""
_NO_TEXT = (b"fonttbl", b"stylesheet", b"listtable", b"listtext", b"pntext", b"pn", b"pict", b"fldinst", b"mmath")


class Format(NamedTuple):
    level: str | None = None
    font: str = ""
    is_hidden: bool = False
    is_deleted: bool = False


_FORMATS = [
    Format(level, font, is_hidden, is_deleted)
    for level in (None, RAISED, LOWERED)
    for font in _FONTS
    for is_hidden in (False, True)
    for is_deleted in (False, True)
]
_FIRST_MARK = 0xEE00
_MARK = re.compile(f"([{chr(_FIRST_MARK)}-{chr(_FIRST_MARK + len(_FORMATS) - 1)}])")


def with_marks(content: bytes) -> bytes:
    """Return RTF with a mark at each change of the :class:`Format`. Raises :class:`Unreadable`."""
    fonts = {int(number): name.decode() for number, name in _FONT.findall(content) if name.decode() in _FONTS}
    groups = [(Format(), True)]  # The format of each open group, and whether it holds text.
    marked = Format()
    pieces = []
    copied = position = 0
    while token := _TOKEN.search(content, position):
        position = token.end()
        form, is_text = groups[-1]
        word, number = token[1], int(token[2] or 1)
        if token[0] == b"{":
            groups.append(groups[-1])
            if len(groups) > _MAX_DEPTH:
                raise Unreadable(f"its groups are nested more than {_MAX_DEPTH} deep; save it again")
            continue
        if token[0] == b"}":
            groups.pop()
            if len(groups) <= 1:
                return b"".join([*pieces, content[copied:position]])
        elif word == b"bin":
            position += max(number, 0)
        elif word in _NO_TEXT:
            groups[-1] = (form, False)
        elif word:
            groups[-1] = (_changed(form, word, number if token[2] else None, fonts), is_text)
        form, is_text = groups[-1]
        if is_text and form != marked:
            pieces += [content[copied:position], b"{\\uc0\\u%d }" % (_FIRST_MARK + _FORMATS.index(form) - 0x10000)]
            copied = position
            marked = form
    raise Unreadable("it ends in the middle of its text; save it again")


def _changed(form: Format, word: bytes, number: int | None, fonts: dict[int, str]) -> Format:
    if word == b"plain":
        return Format()
    if word == b"f":
        return form._replace(font=fonts.get(number or 0, ""))
    if word == b"v":
        return form._replace(is_hidden=number != 0)
    if word == b"deleted":
        return form._replace(is_deleted=number != 0)
    if word in (b"up", b"dn") and number is not None and 0 < number < _MIN_SHIFT:
        return form
    if word in _LEVELS:
        return form._replace(level=None if number == 0 else _LEVELS[word])
    return form


class MarkReader:
    """Applies the marks in the pieces of a text, which it must get in their order."""

    def __init__(self, lost: Counter[str]) -> None:
        self._lost = lost
        self.format = Format()

    def spans(self, text: str, is_struck: bool) -> Iterator[Span]:
        for piece in filter(None, _MARK.split(text)):
            if _MARK.fullmatch(piece):
                self.format = _FORMATS[ord(piece) - _FIRST_MARK]
            elif self.format.is_hidden:
                self._lost["hidden"] += len(piece.strip())
            elif not self.format.is_deleted:
                yield Span(counted_in_font(piece, self.format.font, self._lost), self.format.level, is_struck)
