"""Words of others, made fit to be shown: what a peer, a manifest or a model says must not steer a volunteer's terminal,
nor look like more lines of a log than it is."""

from __future__ import annotations


def harmless(text: str, keep: str = "\n\t") -> str:
    """``text`` with U+FFFD for what is not printable and not in ``keep``: control characters, and those that turn the
    direction of writing."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() or character in keep else "\ufffd" for character in text)


def printable(text: str, longest: int = 2000) -> str:
    """``text`` as one harmless line of so many characters at most."""
    line = harmless(" ".join(text.split()), keep="")
    return line if len(line) <= longest else line[: longest - 1] + "…"
