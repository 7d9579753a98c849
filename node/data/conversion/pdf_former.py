"""The lines and headers of a PDF as version :data:`.FORMER` finds them. Runs have pinned the results, so keep them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from .pdf_headers import edges_of
from .pdf_lines import HYPHEN_AT_WRAP, WITHOUT_SPACES, Line


def read_lines(characters: Any) -> list[Line]:
    return _whole_lines(_lines(characters))


def _lines(characters: Any) -> Iterator[Line]:
    from pypdfium2.raw import FPDFText_GetUnicode

    # Unlike the text of the whole page, this has one character for each position.
    codes = (FPDFText_GetUnicode(characters.raw, at) for at in range(characters.count_chars()))
    text = "".join(chr(code) if code <= 0x10FFFF else "\ufffd" for code in codes)
    for match in re.finditer(rf"[^\r\n{HYPHEN_AT_WRAP}]+[{HYPHEN_AT_WRAP}]?", text):
        line = match[0].strip()
        if not line:
            continue
        start = match.start() + match[0].index(line[0])
        word = line[0] if WITHOUT_SPACES.match(line) else line.split(maxsplit=1)[0]
        left, bottom, _, top = characters.get_charbox(start, loose=True)
        word_end = characters.get_charbox(start + len(word) - 1, loose=True)[2]
        right = characters.get_charbox(start + len(line) - 1, loose=True)[2]
        line = line.encode("utf-16", "surrogatepass").decode("utf-16", "replace")  # Join the halves of an emoji.
        yield Line(line, left, right, top, top - bottom, word_end - left)


def _whole_lines(pieces: Iterator[Line]) -> list[Line]:
    """Join the pieces into which PDFium cuts a line at raised or lowered text, such as the mark of a footnote."""
    lines: list[Line] = []
    for piece in pieces:
        last = lines[-1] if lines else None
        if last and abs(piece.top - last.top) < last.height / 2 and -1 < piece.left - last.right < last.height:
            space = " " if piece.left - last.right > last.height / 8 else ""
            lines[-1] = last._replace(text=last.text + space + piece.text, right=piece.right)
        else:
            lines.append(piece)
    return lines


def without_headers(pages: list[list[Line]]) -> list[list[Line]]:
    """Remove the lines that stand apart at the top or bottom of many pages, and differ only in their numbers.

    Such a line must also recur exactly, or count the pages. "Rule 5" and "Rule 10" on pages 2 and 3 are headings.
    """

    def key(line: Line) -> tuple[str, int]:
        return re.sub(r"\d+", "0", line.text), round(line.top)

    def constants(line: Line, page: int) -> set[object]:
        """Return what may stay the same from page to page: the text, or a number less the page's position."""
        offsets = {(key(line), int(number) - page) for number in re.findall(r"\d{1,6}", line.text)}
        return {line.text, *offsets}

    edges = [edges_of(lines) for lines in pages]
    counts = Counter(key(line) for lines in edges for line in lines)
    recurrences = Counter(same for page, lines in enumerate(edges) for line in lines for same in constants(line, page))
    often = max(2, len(pages) // 3)  # Left and right pages may have different headers.
    kept = []
    for page, lines in enumerate(pages):
        alike = [line for line in edges[page] if counts[key(line)] >= often]
        headers = [line for line in alike if any(recurrences[same] > 1 for same in constants(line, page))]
        kept.append([line for line in lines if line not in headers])
    return kept
