"""Sanitises text from peers, manifests and models so that it cannot control a terminal or forge log lines."""

from __future__ import annotations


def harmless(text: str, keep: str = "\n\t") -> str:
    """Replace unprintable characters, such as control codes and bidirectional overrides, with U+FFFD.

    The characters in ``keep`` are left unchanged.
    """
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() or character in keep else "\ufffd" for character in text)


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
