"""Decodes the bytes of RTF in the code page of their font, because anydoc takes most of these for Windows-1252."""

import codecs
import functools
import re
import struct
from collections.abc import Collection
from typing import NamedTuple

_CHARSETS = {
    77: 10000, 78: 932, 79: 949, 80: 936, 81: 950, 85: 10006, 86: 10081, 88: 10029, 89: 10007, 128: 932, 129: 949,
    130: 1361, 134: 936, 136: 950, 161: 1253, 162: 1254, 163: 1258, 177: 1255, 178: 1256, 186: 1257, 204: 1251,
    222: 874, 238: 1250, 254: 437, 255: 850,
}  # fmt: skip
r"""The code page for each ``\fcharset``."""
_CODECS = {
    10000: "mac_roman", 10001: "cp932", 10002: "cp950", 10003: "cp949", 10006: "mac_greek", 10007: "mac_cyrillic",
    10008: "gb18030", 10029: "mac_latin2", 10079: "mac_iceland", 10081: "mac_turkish", 65001: "utf-8",
}  # fmt: skip
"""The code pages that Python does not know as "cp" and their number."""
_PLATFORMS = {b"mac": 10000, b"pc": 437, b"pca": 850}
_ANSI, _SYMBOL = 0, 2
_PLAIN = frozenset(range(128)).difference(b"\\{}\r\n")
_FONT = re.compile(rb"\\f([0-9]{1,9}+)((?:\s|\\(?!f[0-9])[a-z]++[0-9]*+){1,20}+)")
_CHARACTER = re.compile(rb"\\'([0-9a-fA-F]{2})|\\([\\{}])|([^\\{}\r\n])")
_TOKEN = re.compile(
    rb"(?s)(?P<text>(?:\\'[0-9a-fA-F]{2}|\\[\\{}]|[^\\{}])++)"
    rb"|\\(?P<word>[a-zA-Z]{1,32})(?P<number>-?[0-9]{1,10})? ?|\\.|[{}]"
)


class _Group(NamedTuple):
    font: int | None = None
    substitutes: int = 1
    r"""How many characters follow each ``\u`` for readers that do not know it."""


def in_unicode(content: bytes, symbol_fonts: Collection[int]) -> bytes:
    r"""Return RTF with ``\u`` for the text outside ASCII whose code page is stated."""
    pages = _font_pages(content)
    pages.update(dict.fromkeys(symbol_fonts))
    document_page: int | None = None
    default_font: int | None = None
    groups = [_Group()]
    pieces: list[bytes] = []
    copied = position = skipped = 0
    while token := _TOKEN.search(content, position):
        position = token.end()
        group, word, number = groups[-1], token["word"], int(token["number"] or 0)
        if token["text"]:
            font = default_font if group.font is None else group.font
            codec = _codec(pages.get(font, document_page))
            if codec and (b"\\'" in token[0] or not token[0].isascii()):
                pieces += [content[copied : token.start()], _decoded(token[0], codec, skipped, group.substitutes)]
                copied = position
        elif token[0] == b"{":
            groups.append(group)
        elif token[0] == b"}" and len(groups) > 1:
            groups.pop()
        elif word in (b"f", b"plain"):
            groups[-1] = group._replace(font=number if word == b"f" else None)
        elif word == b"uc":
            groups[-1] = group._replace(substitutes=max(number, 0))
        elif word == b"deff":
            default_font = number
        elif word == b"ansicpg" or word in _PLATFORMS:
            document_page = _PLATFORMS.get(word, number)
        elif word == b"bin":
            position += max(number, 0)
        skipped = group.substitutes if word == b"u" else 0
    return b"".join([*pieces, content[copied:]])


def _font_pages(content: bytes) -> dict[int | None, int | None]:
    """Return the code page of each font that states one. It is None where anydoc's reading stands."""
    pages: dict[int | None, int | None] = {}
    for font, words in _FONT.findall(content):
        if page := re.search(rb"\\cpg([0-9]{1,9})", words):
            pages[int(font)] = int(page[1])
        elif charset := re.search(rb"\\fcharset([0-9]{1,9})", words):
            number = int(charset[1])
            if number in (*_CHARSETS, _ANSI, _SYMBOL):
                pages[int(font)] = _CHARSETS.get(number)
    return pages


@functools.lru_cache
def _codec(page: int | None) -> str | None:
    """Return Python's name for a code page, or None if the text is left to anydoc."""
    if page is None or page == 1252:
        return None
    try:
        return codecs.lookup(_CODECS.get(page, f"cp{page}")).name
    except LookupError:
        return None


def _decoded(text: bytes, codec: str, skipped: int, substitutes: int) -> bytes:
    r"""Return a stretch of text as ``\u`` words. Its first ``skipped`` characters are substitutes, and stay."""
    characters = list(_CHARACTER.finditer(text))
    kept = b"".join(found[0] for found in characters[:skipped])
    stored = b"".join(bytes.fromhex(found[1].decode()) if found[1] else found[0][-1:] for found in characters[skipped:])
    units = struct.iter_unpack("<h", stored.decode(codec, "replace").encode("utf-16-le"))  # RTF writes signed numbers.
    words = (bytes([unit]) if unit in _PLAIN else b"\\u%d " % unit for (unit,) in units)
    return b"%s\\uc0 %s\\uc%d " % (kept, b"".join(words), substitutes)
