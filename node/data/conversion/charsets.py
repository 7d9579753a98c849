"""Decodes web pages and mail, which state their own encoding, and sometimes a wrong one."""

from __future__ import annotations

import codecs
import contextlib
import re

from atoll.protocol.base.printable import printable

from ..formats.streams import HEAD, detect_encoding
from .notation import UNKNOWN
from .output import Unreadable

_STATED = re.compile(rb"""<(?:meta\s[^<>]{0,200}?charset|\?xml\s[^<>]{0,40}?encoding)\s*=\s*["']?([\w:.-]+)""", re.I)
_SUPERSETS = {
    "ascii": "cp1252", "iso8859-1": "cp1252", "iso8859-9": "cp1254", "tis-620": "cp874", "gb2312": "gb18030",
    "gbk": "gb18030", "shift_jis": "cp932", "euc_kr": "cp949", "big5": "cp950",
}  # fmt: skip
"""What browsers and mail programs use in place of the encoding that is stated."""
_ALIASES = {"windows-874": "cp874", "windows-31j": "cp932", "x-sjis": "cp932", "iso-8859-8-i": "iso8859-8"}
_OF_PYTHON = ("idna", "punycode", "unicode-escape", "raw-unicode-escape", "undefined")
_REPLACEMENT = "\ufffd"


def stated_in_page(content: bytes) -> str | None:
    """Return the encoding that the head of a web page names."""
    found = _STATED.search(content[:HEAD])
    return found[1].decode() if found else None


def decoded(content: bytes, stated: str | None) -> str:
    """Return the text, with :data:`UNKNOWN` for a few invalid bytes. Raises :class:`Unreadable` if there are many."""
    found = detect_encoding(content[:HEAD])
    if found is None:
        raise Unreadable("it holds binary data instead of text; save it again")
    codec = _codec(stated)
    if found not in ("utf-8", "legacy"):
        codec = found
    elif not (content.isascii() and codec.startswith(("iso2022", "utf-7", "hz"))):
        with contextlib.suppress(UnicodeDecodeError):  # Text in another encoding is hardly ever valid UTF-8.
            return content.decode()
    text = content.decode(codec, "replace")
    invalid = text.count(_REPLACEMENT)
    valid = len(text) - len(text.encode("ascii", "ignore")) - invalid
    if 10 * invalid > valid:
        claim = f"is not in the encoding {printable(stated, 40)} that it states" if stated else "states no encoding"
        raise Unreadable(
            f"it {claim}, and is not UTF-8; convert it, for example from Windows-1252 with: iconv -f cp1252 -t utf-8"
        )
    return text.replace(_REPLACEMENT, UNKNOWN)


def _codec(stated: str | None) -> str:
    """Return Python's name for an encoding without a byte order mark, or UTF-8 if it cannot be that one."""
    label = (stated or "utf-8").lower()
    with contextlib.suppress(LookupError, ValueError):
        name = codecs.lookup(_ALIASES.get(label, label)).name
        if name not in _OF_PYTHON and b"<p>".decode(name) == "<p>":
            return _SUPERSETS.get(name, name)
    return "utf-8"
