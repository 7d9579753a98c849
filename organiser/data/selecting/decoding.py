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
_BLOCK = 1 << 20
_MAX_BYTES = 200_000
"""The most bytes that chardet examines."""
_LONG_ASCII = re.compile(rb"([\x00-\x7f]{24})[\x00-\x7f]+([\x00-\x7f]{24})")
_LETTER = "[a-zà-öø-ÿ]"
_SIGN_IN_A_WORD = re.compile(f"(?i)(?<={_LETTER})(?<!m)[¹³¼¾¿£¥¶±≥π](?={_LETTER})")
"""Matches what Western encodings make of ł, ą, ż or ľ between two letters. After an m it may be a unit, as in m³h."""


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
        DataError: The file cannot be read, or no encoding fits it.
    """
    encoding = stated_encoding(head_of(source))
    if encoding is None:
        with open_bytes(source) as file:
            encoding = find_encoding(file)
    if encoding is None:
        raise DataError(
            f"{printable(source.name)} is not UTF-8, and no other encoding fits its bytes; save it as UTF-8, or "
            "remove it if it is not text"
        )
    return source._replace(encoding=encoding)


def find_encoding(file: IO[bytes]) -> str | None:
    """Return Python's name for the encoding of text that states none, or None if chardet has no answer."""
    # chardet judges by the start of what it gets, where ASCII must not crowd out the first "ł" of a long table.
    content = b""
    while len(content) < _MAX_BYTES and (block := file.read(_BLOCK)):
        if not block.isascii():
            content += _LONG_ASCII.sub(rb"\1\2", block.replace(b"\0", b""))
    valid, invalid = count_outside_ascii(codecs.utf_8_decode(content, "surrogateescape", len(content) < _MAX_BYTES)[0])
    if invalid <= valid:  # chardet takes UTF-8 with one damaged byte for Windows-1252, which garbles all the rest.
        return "utf-8"

    import chardet

    era = chardet.EncodingEra  # With the code pages of DOS among the candidates, "€" is often taken for Hebrew.
    eras = era.MODERN_WEB | era.LEGACY_ISO | era.LEGACY_MAC
    guesses = chardet.detect_all(content, ignore_threshold=True, encoding_era=eras)
    names = [codecs.lookup(label).name for guess in guesses if (label := guess["encoding"])]
    ranked = [SUPERSETS.get(name, name) for name in names]
    # chardet judges by the language of the whole text, so one Polish word in English would become "Op³ata".
    plausible = (name for name in ranked if not _has_signs_for_letters(content.decode(name, "replace")))
    return next(plausible, ranked[0] if ranked else None)


def _has_signs_for_letters(text: str) -> bool:
    """Return whether a quarter of the characters outside ASCII are signs within words, where they mean nothing."""
    valid, _ = count_outside_ascii(text)
    return 4 * len(_SIGN_IN_A_WORD.findall(text)) >= max(valid, 1)
