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
    line = harmless(" ".join(text.split()), keep="")
    return line if len(line) <= longest else line[: longest - 1] + "…"
