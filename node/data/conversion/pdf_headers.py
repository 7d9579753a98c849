"""Removes the page numbers and running headers of a PDF. A line that may state a fact of its page stays."""

from __future__ import annotations

import re
import statistics
from collections import Counter
from collections.abc import Iterator

from atoll.protocol.base.printable import printable

from .pdf_lines import Line

_PAGE = r"(?:page|seite|p[aá]gina|side|sida|strona|стр\.|p\.)"
_TOTAL = r"(?: ?(?:/|of|von|de|sur|di|van|af|av|z|из) ?\d{1,6})?"
_PAGE_NUMBERS = (
    re.compile(rf"(?i)(?:^|[,|–—-]?\s+){_PAGE} ?(\d{{1,6}}){_TOTAL}$"),
    re.compile(rf"(?i)^{_PAGE} ?(\d{{1,6}}){_TOTAL}(?:\t| [|–—-] )"),
    re.compile(rf"^(?:[–—-] ?)?(\d{{1,6}}){_TOTAL}(?: ?[–—-])?$"),
)
_BESIDE_A_TITLE = (re.compile(r"(?:\t| \| )(\d{1,4})$"), re.compile(r"^(\d{1,4})(?:\t| \| )"))
_YEAR = re.compile(r"(?<!\S)(19|20)\d\d\b")
_NAMED = 3


def edges_of(lines: list[Line]) -> list[Line]:
    """Return the top and the bottom line of a page, if they stand apart from the others."""
    ordered = sorted(lines, key=lambda line: line.top)
    pairs = [ordered[:2], ordered[-2:][::-1]] if len(ordered) > 1 else []
    return [edge for edge, inner in pairs if abs(edge.top - inner.top) > 1.5 * edge.height]


def remove_headers(pages: list[list[Line]]) -> tuple[list[list[Line]], list[str]]:
    """Return the pages without their numbers and with each running header only once, and what that loses."""
    often = max(2, len(pages) // 3)  # Left and right pages may have different headers.
    usual_height = statistics.median(line.height for lines in pages for line in lines)
    edges = [[line for line in edges_of(lines) if line.height < 1.1 * usual_height] for lines in pages]
    texts = _without_page_numbers(edges, often)
    counts = Counter((text, round(line.top)) for (_, line), text in texts.items())
    seen: Counter[str] = Counter()
    kept: list[list[Line]] = [[] for _ in pages]
    for page, lines in enumerate(pages):
        for line in lines:
            text = texts.get((page, line))
            if text is None:
                kept[page].append(line)
                continue
            is_repeated = counts[text, round(line.top)] >= often
            is_header = is_repeated and line.is_in_margin and not re.search(r"\d", _YEAR.sub("", text))
            if text and is_header:
                seen[text] += 1
            if text and seen[text] < 2:
                kept[page].append(line._replace(text=text, is_apart=line.is_apart or is_repeated or text != line.text))
    headers = [f'"{printable(" ".join(text.split()), 60)}"' for text, count in seen.items() if count > 1]
    more = " and others" if len(headers) > _NAMED else ""
    losses = [f"running headers are kept only once: {', '.join(headers[:_NAMED])}{more}"] if headers else []
    return kept, losses


def _without_page_numbers(edges: list[list[Line]], often: int) -> dict[tuple[int, Line], str]:
    """Return the text of each line of each page, less a number that has the form of a page's and counts the pages."""

    def numbers(line: Line, page: int) -> Iterator[tuple[tuple[int, int], str]]:
        """Yield each such number less the page's position, with the line's place, and the rest of the line."""
        for pattern in _PAGE_NUMBERS + (_BESIDE_A_TITLE if line.is_in_margin else ()):
            if match := pattern.search(line.text):
                yield (int(match[1]) - page, round(line.top)), pattern.sub("", line.text).strip()

    found = {(page, line): dict(numbers(line, page)) for page, lines in enumerate(edges) for line in lines}
    counts = Counter(key for rests in found.values() for key in rests)
    return {
        (page, line): next((rest for key, rest in rests.items() if counts[key] >= often), line.text)
        for (page, line), rests in found.items()
    }
