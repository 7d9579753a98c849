"""Decodes web pages and mail, which state their own encoding, and sometimes a wrong one."""

from __future__ import annotations

import codecs
import contextlib
import itertools
import re
from email.errors import HeaderParseError
from email.header import decode_header
from email.message import Message

from atoll.protocol.base.printable import printable

from ..formats.streams import HEAD, detect_encoding
from .notation import UNKNOWN
from .output import Unreadable

_SUPERSETS = {
    "ascii": "cp1252", "iso8859-1": "cp1252", "iso8859-9": "cp1254", "tis-620": "cp874", "gb2312": "gb18030",
    "gbk": "gb18030", "shift_jis": "cp932", "euc_kr": "cp949", "big5": "cp950",
}  # fmt: skip
"""What browsers and mail programs use in place of the encoding that is stated."""
_ALIASES = {"windows-874": "cp874", "windows-31j": "cp932", "x-sjis": "cp932", "iso-8859-8-i": "iso8859-8"}
_OF_PYTHON = ("idna", "punycode", "unicode-escape", "raw-unicode-escape", "undefined")
_REPLACEMENT = "\ufffd"
_NO_DECLARATION = re.compile(rb"(?is)<!--.*?(?:-->|\Z)|<script\b.*?(?:</script|\Z)")
_DECLARING_TAG = re.compile(rb"(?i)<(?:meta|\?xml)[\s/][^<>]*+")
_LABEL = re.compile(rb"""(?i)(?:charset|encoding)\s*=\s*["']?\s*([\w:.-]+)""")
_DECLARES = re.compile(rb"""(?i)<\?xml|.*http-equiv|(?:[^"']|"[^"]*+"|'[^']*+')*?charset""", re.S)
"""Matches a tag unless it only mentions an encoding, as in a page's description."""
_IN_BROWSERS = {"big5hkscs": "cp950", "iso2022_jp": "iso2022_jp_ext"}
_JAPANESE = ("euc_jp", "iso2022_jp_ext")
_VENDORS = "atoll-vendors"
"""The name of :func:`_vendors_character` as an error handler."""
_AS_IN_WINDOWS = str.maketrans("〜‖−¢£¬", "～∥－￠￡￢")
_GUESSES = (
    "cp1252 cp1250 cp1251 cp932 euc_jp cp949 gb18030 cp950 cp1254 cp1253 cp1255 cp1256 cp1257 cp874 iso8859_2 koi8_r"
    " iso8859_5 iso8859_7 cp866"
)
"""The encodings that are tried for text that states none. Of those that fit equally well, the first is taken."""
_MIN_EVIDENCE = 4
"""The fewest bytes outside ASCII from which an encoding is guessed."""


class Decoder:
    """Decodes the texts of one file as a browser does, and notes the encodings that it had to guess."""

    def __init__(self) -> None:
        self._guessed: set[str] = set()

    def page(self, content: bytes) -> str:
        """Return the text of a web page. Raises :class:`Unreadable`."""
        return self.text(content, self._stated_in(content))

    def part(self, part: Message) -> str:
        """Return the content of a part of a mail or an MHTML file. Raises :class:`Unreadable`."""
        content = part.get_payload(decode=True)
        if not isinstance(content, bytes):
            return ""
        return self.text(content, part.get_content_charset() or self._stated_in(content))

    def header(self, message: Message, name: str, longest: int) -> str:
        """Return the start of a header, with its encoded words decoded. Raises :class:`Unreadable`."""
        stored = next((value for key, value in message.raw_items() if key.lower() == name), "")
        charset = next(filter(None, message.get_charsets()), None)
        text = " ".join(self.text(stored[:longest].encode(errors="surrogateescape"), charset).split())
        return " ".join(re.sub(r"(?: ?=\?[^? ]+\?[bBqQ]\?[^?]*\?=)+", self._encoded_words, text).split())

    def _encoded_words(self, words: re.Match[str]) -> str:
        with contextlib.suppress(HeaderParseError, Unreadable):
            pieces = decode_header(words[0])
            texts = [self.text(piece, label) if isinstance(piece, bytes) else piece for piece, label in pieces]
            return (" " if words[0].startswith(" ") else "") + "".join(texts)
        return f" {UNKNOWN}"

    def text(self, content: bytes, stated: str | None) -> str:
        """Return the text, with :data:`UNKNOWN` for a few invalid bytes. Raises :class:`Unreadable` for many."""
        found = detect_encoding(content[:HEAD])
        if found is None:
            raise Unreadable("it holds binary data instead of text; save it again")
        codec = _browsers_codec(stated, content)
        if found not in ("utf-8", "legacy"):
            codec = found
        elif not (content.isascii() and codec.startswith(("iso2022", "utf-7", "hz"))):
            with contextlib.suppress(UnicodeDecodeError):  # Text in another encoding is hardly ever valid UTF-8.
                return content.decode()
        text = _as_in_browsers(content, codec)
        if stated is None and _is_garbled(text) and (guess := _guess(content)):
            self._guessed.add(guess)
            text = _as_in_browsers(content, guess)
        if _is_garbled(text):
            claim = f"is not in the encoding {printable(stated, 40)} that it states" if stated else "states no encoding"
            raise Unreadable(
                f"it {claim}, and is not UTF-8; convert it, for example from Windows-1252 with: "
                "iconv -f cp1252 -t utf-8"
            )
        return text.replace(_REPLACEMENT, UNKNOWN)

    def losses(self) -> list[str]:
        if not self._guessed:
            return []
        return [f"text that states no encoding is read as {' or '.join(sorted(self._guessed))}, which is a guess"]

    def _stated_in(self, content: bytes) -> str | None:
        """Return the encoding that the head of a web page names."""
        import webencodings

        for tag in _DECLARING_TAG.findall(_NO_DECLARATION.sub(b"", content[:HEAD])):
            label = found[1].decode() if (found := _LABEL.search(tag)) and _DECLARES.match(tag) else ""
            if webencodings.lookup(label) or _codec(label) != "utf-8":
                return label
        return None


def _is_garbled(text: str) -> bool:
    invalid = text.count(_REPLACEMENT)
    valid = len(text) - len(text.encode("ascii", "ignore")) - invalid
    return 10 * invalid > valid


def _guess(content: bytes) -> str | None:
    """Return the likeliest encoding of text that is not UTF-8."""
    import charset_normalizer

    # Markup and scripts would outweigh the few lines that tell the encodings apart.
    lines = (line for line in re.split(rb"<[^<>]*+>|\n", content) if not line.isascii())
    sample = b"\n".join(itertools.islice(lines, 1000)) or content
    if len(sample) - len(sample.decode("ascii", "ignore")) < _MIN_EVIDENCE:
        return "cp1252"  # It is also the default of browsers.
    matches = charset_normalizer.from_bytes(sample, cp_isolation=_GUESSES.split(), preemptive_behaviour=False)
    best = matches.best()
    if best is None:
        return None
    equals = [match for match in matches if match.chaos <= best.chaos and match.coherence >= best.coherence]
    names = {name for match in equals for name in match.could_be_from_charset}
    return next(name for name in _GUESSES.split() if name in names)


def _browsers_codec(stated: str | None, content: bytes) -> str:
    """Return Python's name for what a label means in the Encoding Standard, or else in Python."""
    import webencodings

    if stated is None and b"\x1b$B" in content:
        stated = "iso-2022-jp"
    encoding = webencodings.lookup(stated or "")
    is_known = encoding is not None and encoding.name != "replacement"  # Mail programs still read ISO-2022-KR.
    name = _codec(encoding.codec_info.name if is_known else stated)
    return _IN_BROWSERS.get(name, name)


def _as_in_browsers(content: bytes, codec: str) -> str:
    text = content.decode(codec, _VENDORS if codec in (*_JAPANESE, "cp950", "gb18030") else "replace")
    return text.translate(_AS_IN_WINDOWS) if codec in _JAPANESE else text


def _vendors_character(error: UnicodeError) -> tuple[str, int]:
    """Decode a character that vendors have added to an encoding, and that browsers know, such as ① in EUC-JP."""
    assert isinstance(error, UnicodeDecodeError)
    pair = error.object[error.start : error.start + 2]
    if error.encoding == "gb18030":
        return "€" if pair[0] == 0x80 else _REPLACEMENT, error.start + 1
    with contextlib.suppress(ValueError):
        text = pair.decode("big5hkscs") if error.encoding == "cp950" else _in_shift_jis(pair).decode("cp932")
        return text, error.start + 2
    return _REPLACEMENT, error.end


def _in_shift_jis(pair: bytes) -> bytes:
    """Return the Shift JIS code at the same row and cell of JIS X 0208. Raises :class:`ValueError`."""
    row, cell = ((byte & 0x7F) - 0x21 for byte in pair)
    if not (0 <= row < 94 and 0 <= cell < 94) or (pair[0] ^ pair[1]) & 0x80:
        raise ValueError("no character")
    lead, trail = divmod(94 * row + cell, 188)
    return bytes([lead + (0x81 if lead < 0x1F else 0xC1), trail + (0x40 if trail < 0x3F else 0x41)])


codecs.register_error(_VENDORS, _vendors_character)


def _codec(stated: str | None) -> str:
    """Return Python's name for an encoding without a byte order mark, or UTF-8 if it cannot be that one."""
    label = (stated or "utf-8").lower()
    with contextlib.suppress(LookupError, ValueError):
        name = codecs.lookup(_ALIASES.get(label, label)).name
        if name not in _OF_PYTHON and b"<p>".decode(name) == "<p>":
            return _SUPERSETS.get(name, name)
    return "utf-8"
