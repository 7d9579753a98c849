"""Marks the formatting of RTF that anydoc drops, without which 10⁶ would become 106, and 50 µg 50 mg.

A private-use character is put before text whose format has changed. It passes through anydoc as text.
"""

import re
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from .notation import LOWERED, RAISED, Span, counted_in_font
from .output import Unreadable
from .rtf_code_pages import in_unicode

_MAX_DEPTH = 1000
_TOKEN = re.compile(rb"\\([a-zA-Z]{1,32})(-?[0-9]{1,10})? ?|\\.|[{}]|[^\\{}\r\n][^\\{}]*", re.S)
_SHOWN = re.compile(rb"[^\\{}]|\\(?:['\\{}~_]|(?:u|e[mn]dash|[lr](?:dbl)?quote|bullet|chftn)(?![a-zA-Z]))")
"""Matches the tokens that are text."""
_FONT = re.compile(
    rb"\\f([0-9]{1,9}+)(?:\\[a-z]++[0-9]*+|\s|\{[^{}]{0,80}\}){0,20}+(Symbol|W[a-z]{2,3}dings(?: [23])?) ?[;{]"
)
_COLOURS = re.compile(rb"\\colortbl([^}]*)")
_WHITE = re.compile(rb"\\red255 ?\\green255 ?\\blue255")
_PAINT = re.compile(
    rb"\\(?:(?:cb|highlight|[a-z]{0,6}cbpat)([1-9][0-9]{0,8})|shp|background|(?:[a-z]*shdng|shading)[1-9])"
)
_FONTS = ("", "Symbol", "Wingdings", "Wingdings 2", "Wingdings 3", "Webdings")
_LEVELS = {b"super": RAISED, b"up": RAISED, b"sub": LOWERED, b"dn": LOWERED, b"nosupersub": None}
_MIN_SHIFT = 4
"""The half points from which text that is moved by hand counts as raised or lowered."""
_NO_TEXT = b"fonttbl stylesheet listtable listtext pntext pn pict fldinst mmath moMath".split()


class Format(NamedTuple):
    level: str | None = None
    font: str = ""
    is_hidden: bool = False
    is_deleted: bool = False
    is_white: bool = False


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
    content = in_unicode(content, fonts)
    unseen = _unseen_colours(content)
    groups = [(Format(), True)]  # The format of each open group, and whether it holds text.
    marked: Format | None = Format()
    pieces: list[bytes] = []
    copied = position = 0
    while token := _TOKEN.search(content, position):
        position = token.end()
        form, is_text = groups[-1]
        word = token[1]
        number = int(token[2]) if token[2] else None
        if pieces and (token[0] in (b"{", b"}") or word == b"cell"):
            marked = None  # anydoc drops or moves some groups and cells, with their marks.
        if token[0] == b"{":
            groups.append(groups[-1])
            if len(groups) > _MAX_DEPTH:
                raise Unreadable(f"its groups are nested more than {_MAX_DEPTH} deep; save it again")
        elif token[0] == b"}":
            groups.pop()
            if len(groups) <= 1:
                return b"".join([*pieces, content[copied:position]])
        elif token[0] == b"\\*" and content.startswith(b"\\cs", position):
            # OpenOffice writes this before a character style, and anydoc would drop the text that follows.
            if is_text:
                pieces.append(content[copied : token.start()])
                copied = position
        elif word == b"bin":
            position += max(number or 0, 0)
        elif word in _NO_TEXT:
            groups[-1] = (form, False)
        elif _SHOWN.match(token[0]):
            if is_text and form != marked and token[0].strip():
                pieces += [content[copied : token.start()], _mark_of(form)]
                copied = token.start()
                marked = form
        elif word == b"cf":
            groups[-1] = (form._replace(is_white=number in unseen), is_text)
        elif word:
            groups[-1] = (_changed(form, word, number, fonts), is_text)
    raise Unreadable("it ends in the middle of its text; save it again")


def _unseen_colours(content: bytes) -> set[int]:
    """Return the numbers of white in the table of colours, unless the document paints a ground anywhere."""
    colours = table[1].split(b";") if (table := _COLOURS.search(content)) else []
    whites = {number for number, colour in enumerate(colours) if _WHITE.search(colour)}
    return whites if all(int(ground or -1) in whites for ground in _PAINT.findall(content)) else set()


def _mark_of(form: Format) -> bytes:
    form = form._replace(is_hidden=form.is_hidden or form.is_white, is_white=False)
    return b"{\\uc0\\u%d }" % (_FIRST_MARK + _FORMATS.index(form) - 0x10000)  # RTF writes signed numbers.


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
            elif piece.isspace():  # No mark precedes it, because spaces also stand between the rows of a table.
                yield Span(piece)
            elif self.format.is_hidden:
                self._lost["hidden"] += len(piece.strip())
            elif not self.format.is_deleted:
                yield Span(counted_in_font(piece, self.format.font, self._lost), self.format.level, is_struck)
