"""Sanitises text from peers, manifests and models so that it cannot control a terminal or forge log lines."""

from __future__ import annotations

import unicodedata

_JOINERS = "\u200c\u200d"
"""They shape emoji, Persian and Indic scripts."""
_BLACK_FLAG = "\U0001f3f4"
_TAGS = range(0xE0020, 0xE0080)
"""After a black flag, they spell the region whose flag it is, such as Scotland."""


def harmless(text: str, keep: str = "\n\t") -> str:
    """Replace unprintable characters, such as control codes and bidirectional overrides, with U+FFFD.

    The characters in ``keep`` are left unchanged.
    """
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() or character in keep else "\ufffd" for character in text)


def readable(text: str) -> str:
    """Like :func:`harmless`, for a document. It keeps all kinds of spaces, joined emoji, and characters that are newer
    than Python. What is invisible or would control the terminal is written as an escape, so that it is not taken for
    damage."""
    shown: list[str] = []
    is_in_flag = False
    for character in text:
        if character == _BLACK_FLAG:
            is_in_flag = True
        elif ord(character) not in _TAGS:
            is_in_flag = False
        # "Zs" are the spaces, and "Cn" the characters that this Python does not know.
        is_text = character in f"\n\t{_JOINERS}" or unicodedata.category(character) in ("Zs", "Cn")
        if character.isprintable() or is_text or is_in_flag:
            shown.append(character)
        else:
            shown.append(ascii(character)[1:-1])
    return "".join(shown)


def printable(text: str, longest: int = 2000) -> str:
    """Return ``text`` as a single sanitised line of at most ``longest`` characters."""
    line = harmless(" ".join(repair_text(text).split()), keep="")
    return line if len(line) <= longest else line[: longest - 1] + "…"


def repair_text(text: str) -> str:
    """Return ``text`` as valid Unicode, decoding as UTF-8 the bytes that the locale could not decode.

    Python represents such bytes in arguments, paths and environment variables as lone surrogates, which cannot be
    encoded. Whatever is not valid UTF-8 either becomes a replacement character.
    """
    try:
        return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
    except UnicodeEncodeError:
        return text.encode("utf-8", "replace").decode()
