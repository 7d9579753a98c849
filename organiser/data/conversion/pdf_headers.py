"""Removes the page numbers and running headers of a PDF. A line that may state a fact of its page stays."""

import re
import statistics
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from atoll.protocol.base.printable import printable

from .pdf_lines import Line

_PAGE = r"(?:page|seite|p[aá]gina|side|sida|strona|стр\.|p\.)"
_TOTAL = r"(?: ?(?:/|of|von|de|sur|di|van|af|av|z|из) ?\d{1,6})?"
_CALLED_PAGE = (
    re.compile(rf"(?i)(?:^|[,|–—-]\s+|\t){_PAGE} ?(\d{{1,6}}){_TOTAL}$"),
    re.compile(rf"(?i)^{_PAGE} ?(\d{{1,6}}){_TOTAL}(?:\t| [|–—-] )"),
)
_PAGE_NUMBERS = (
    *_CALLED_PAGE,
    re.compile(rf"^(?:[–—-] ?)?(\d{{1,6}}){_TOTAL}(?: ?[–—-])?$"),
    re.compile(r"(?:\t| \| )(\d{1,4})$"),
    re.compile(r"^(\d{1,4})(?:\t| \| )"),
)
_YEAR = re.compile(r"(?<!\S)(19|20)\d\d\b")
_NAMED = 3


class _Number(NamedTuple):
    """A number that has the form of a page's."""

    lead: int
    """How far it is ahead of the page's position in the file."""
    rest: str
    """Its line without it."""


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
    numbers = _counting_numbers(edges, often)
    texts = {(page, line): line.text for page, lines in enumerate(edges) for line in lines}
    doubtful = []
    for (page, line), number in numbers.items():
        if _is_page_number(number, line, pages[page]):
            texts[page, line] = number.rest
            if number.rest or number.lead > 0 or not line.is_in_margin:
                doubtful.append(line.text)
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
                is_apart = line.is_apart or is_repeated or (page, line) in numbers
                kept[page].append(line._replace(text=text, is_apart=is_apart))
    headers = [text for text, count in seen.items() if count > 1]
    losses = [f"running headers are kept only once: {_quoted(headers)}"] if headers else []
    if doubtful:
        losses.append(f"numbers that count the pages are left out of {_quoted(doubtful)}")
    return kept, losses


def _quoted(texts: list[str]) -> str:
    named = ", ".join(f'"{printable(" ".join(text.split()), 60)}"' for text in texts[:_NAMED])
    return named + (" and others" if len(texts) > _NAMED else "")


def _counting_numbers(edges: list[list[Line]], often: int) -> dict[tuple[int, Line], _Number]:
    """Return the numbers that go up with the pages at one place, by their page and line."""

    def numbers(line: Line, page: int) -> Iterator[_Number]:
        for pattern in _PAGE_NUMBERS:
            if match := pattern.search(line.text):
                yield _Number(int(match[1]) - page - 1, pattern.sub("", line.text).strip())

    found = {(page, line): list(numbers(line, page)) for page, lines in enumerate(edges) for line in lines}
    counts = Counter(
        place for (_, line), own in found.items() for place in {(number.lead, round(line.top)) for number in own}
    )
    return {
        (page, line): number
        for (page, line), own in found.items()
        for number in reversed(own)
        if counts[number.lead, round(line.top)] >= often
    }


def _is_page_number(number: _Number, line: Line, page: list[Line]) -> bool:
    """Tell a page's number from a year or a berth's. If it is ahead of its page, it must be alone or called a page."""
    is_called_page = any(pattern.search(line.text) for pattern in _CALLED_PAGE)
    if line.is_in_margin:
        return is_called_page or number.lead <= 0 or not (number.rest or _YEAR.search(line.text))
    is_last = line.top == min(other.top for other in page)
    return is_last and (is_called_page or (number.lead <= 0 and not number.rest))
