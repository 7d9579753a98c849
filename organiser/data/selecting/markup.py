"""Warns of files that are trained as they are, although they are mostly markup or encoded bytes."""

import contextlib
import functools
import heapq
import re
from collections.abc import Hashable, Sequence
from pathlib import Path

from atoll.node.data.formats.documents import format_of
from atoll.node.data.formats.streams import Source, compression_of, head_as_text, head_of, stamp_of, stated_encoding
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.units import several

from .candidates import listing

_MAX_FILES = 1000
"""So many of the largest files are looked into."""
_WINDOW = 1 << 13
_WINDOWS = 6
_MARKUP = re.compile(
    r"<(?:script|style)\b.*?(?:</(?:script|style)>|\Z)"
    r"|</?[A-Za-z][\w:.-]{0,40}+(?:\s++[\w:.-]++=[^<>]*+|\s?/)?>|<[!?][^<>]*+>"
    r"|\\(?:'[0-9a-f]{2}|[a-z]{1,20}+-?[0-9]++ ?)"  # The control words of RTF. Those of TeX have no number.
    r"|(?:=[0-9A-F]{2}){2,}+"  # Quoted-printable.
    r"|(?P<bytes>(?<![A-Za-z0-9+/])[A-Za-z0-9+/]{60,}+)",
    re.S,
)
_DIGIT = re.compile("[0-9]")


def markup_warnings(files: Sequence[Source], config: DataConfig) -> list[str]:
    """Return a warning if more than half of a local file is tags, RTF or bytes in base64 or hexadecimal."""
    kinds = ("json", "csv") if config.scripts else ("text", "json", "csv")
    readable = [file for file in files if format_of(file.name) in kinds]
    found = []
    for name, path, *_ in heapq.nlargest(_MAX_FILES, readable, key=lambda file: file.size or 0):
        with contextlib.suppress(DataError, OSError):  # Reading the file reports the fault.
            share = _share(name, path, stamp_of(path))
            if share > 0.5:
                found.append(f"{name} ({share:.0%})")
    if not found:
        return []
    return [
        f"the model would learn mostly markup or encoded bytes from {several(len(found), 'file')}: {listing(found)}; "
        "remove the markup, or give a page or a mail its usual suffix; for source code, add --set data.scripts=true"
    ]


@functools.lru_cache(maxsize=1 << 14)
def _share(name: str, path: Path, stamp: Hashable) -> float:
    text = _sample(name, path)
    # Long runs of letters alone, such as a gene's, are text.
    matches = (match for match in _MARKUP.finditer(text) if not match["bytes"] or _DIGIT.search(match[0]))
    return sum(len(match[0]) for match in matches) / max(len(text), 1)


def _sample(name: str, path: Path) -> str:
    """Return pieces from all over a file, because pictures often stand at its end."""
    head = head_of(Source(name, path))
    encoding = stated_encoding(head) or "utf-8"
    size = path.stat().st_size
    if compression_of(name) or size == len(head) or encoding.startswith(("utf-16", "utf-32")):
        return head_as_text(head)
    pieces = []
    with path.open("rb") as file:
        for number in range(_WINDOWS):
            file.seek(number * size // _WINDOWS)
            pieces.append(file.read(_WINDOW))
    return b"</style>".join(pieces).decode(errors="replace")  # A script that is cut off ends with its piece.
