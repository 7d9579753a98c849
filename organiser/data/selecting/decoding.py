"""Finds the encoding of the owner's own files.

A guess can change with the version of chardet, so it is never made for a pinned file or one on the Hub.
"""

import codecs
import re
from pathlib import Path
from typing import IO

from atoll.node.data.formats.streams import (
    Source,
    count_outside_ascii,
    head_of,
    is_prose,
    open_bytes,
    plain_name,
    stated_encoding,
)
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import printable

SUPERSETS = {
    "ascii": "cp1252", "iso8859-1": "cp1252", "iso8859-9": "cp1254", "tis-620": "cp874", "iso8859-11": "cp874",
    "gb2312": "gb18030", "gbk": "gb18030", "shift_jis": "cp932", "shift_jis_2004": "cp932", "euc_kr": "cp949",
    "big5": "cp950",
}  # fmt: skip
"""What Windows and browsers use in place of an encoding, by Python's names."""
_TEXT_SUFFIXES = (".txt", ".text", ".md", ".log", ".csv", ".tsv", ".tab", ".json", ".jsonl", ".ndjson", ".jsonlines")
_ISO_2022 = re.compile(rb"\x1b\$[()]?[@-Z]")
"""Begins Japanese, Korean or Chinese text in the encodings of ISO 2022, whose bytes are all ASCII."""
_BLOCK = 1 << 20
_MAX_BYTES = 200_000
"""The most bytes that chardet examines."""
_LONG_ASCII = re.compile(rb"([\x00-\x7f]{24})[\x00-\x7f]+([\x00-\x7f]{24})")
_CONTROL = re.compile("[\x80-\x9f]")
"""What ISO 8859 makes of the € and ’ of Windows. A reading with these is no rival to the best one."""
MIN_LEAD = 0.015
"""By how much chardet's confidence must exceed that in another text. It gives "Ł2.50" 0.024, and "£2.50" 0.020."""
WINDOWS_LATIN = ("cp1250", "cp1252", "cp1254", "cp1257")
"""A text on which all these agree, such as one with only é or €, needs no lead over "cafÈ" in Mac Roman."""


class UnknownEncoding(ValueError):
    """The encoding of a text cannot be told. The message continues "is not UTF-8, and"."""


def is_binary(name: str, head: bytes) -> bool:
    """Return whether a file with this name and beginning holds something other than text."""
    if stated_encoding(head):
        return False
    # Exports and crashes leave NUL bytes in text. Under another name they mark a database or an editor's swap file.
    if b"\0" in head[:8192] and Path(plain_name(name)).suffix not in _TEXT_SUFFIXES:
        return True
    text = head.decode(errors="surrogateescape")
    _, invalid = count_outside_ascii(text)
    is_suspect = invalid > 0 or "\0" in text
    return is_suspect and not is_prose(text.replace("\0", ""))


def as_original(source: Source) -> Source:
    """Return a whole text, JSON or CSV file with its :attr:`Source.encoding`. This may read all of it.

    Raises:
        DataError: The file cannot be read, or its encoding cannot be told.
    """
    try:
        with open_bytes(source) as file:
            return source._replace(encoding=stated_encoding(head_of(source)) or find_encoding(file))
    except UnknownEncoding as error:
        raise DataError(
            f'{printable(source.name)} is not UTF-8, and {error}; save it as UTF-8 (in Excel, as "CSV UTF-8"), or '
            "remove it if it is not text"
        ) from None


def find_encoding(file: IO[bytes]) -> str:
    """Return Python's name for the encoding of text that states none. Raises :class:`UnknownEncoding`."""
    # chardet judges by the start of what it gets, where ASCII must not crowd out the first "ł" of a long table.
    content = b""
    while len(content) < _MAX_BYTES and (block := file.read(_BLOCK)):
        if not block.isascii():
            content += _LONG_ASCII.sub(rb"\1\2", block.replace(b"\0", b""))
        elif escape := _ISO_2022.search(block):
            content += block[escape.start() :]
    valid, invalid = count_outside_ascii(codecs.utf_8_decode(content, "surrogateescape", len(content) < _MAX_BYTES)[0])
    # chardet takes UTF-8 with one damaged byte for Windows-1252, which garbles all the rest.
    is_utf8 = valid > 0 and invalid <= valid
    if not content or is_utf8:
        return "utf-8"

    import chardet

    era = chardet.EncodingEra  # With the code pages of DOS among the candidates, "€" is often taken for Hebrew.
    eras = era.MODERN_WEB | era.LEGACY_ISO | era.LEGACY_MAC
    readings: dict[str, tuple[str, float]] = {}  # The likeliest encoding that gives each text, and its confidence.
    for guess in chardet.detect_all(content, ignore_threshold=True, encoding_era=eras):
        if guess["encoding"]:
            name = codecs.lookup(guess["encoding"]).name
            name = SUPERSETS.get(name, name)
            readings.setdefault(content[:_MAX_BYTES].decode(name, "replace"), (name, guess["confidence"]))
    if not readings:
        raise UnknownEncoding("no other encoding fits its bytes")
    highest = max(confidence for _, confidence in readings.values())
    likely = {text: name for text, (name, confidence) in readings.items() if highest - confidence < MIN_LEAD}
    best, *_ = likely.values()
    others = [name for text, name in likely.items() if name != best and not _CONTROL.search(text)]
    if not others:
        return best
    on_windows = {content[:_MAX_BYTES].decode(name, "replace") for name in WINDOWS_LATIN}
    if len(on_windows) == 1 and on_windows <= likely.keys():
        return "cp1252"
    raise UnknownEncoding(f"it could be {best} or {others[0]}, which give different letters")
