"""Reads the text of a PDF. Lines that the page has wrapped are joined, and running headers are left out."""

from __future__ import annotations

import contextlib
import mmap
import re
import threading
import zlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from .output import Output, Unreadable, check_size

MIN_PAGE_TEXT = 50
"""A page with a picture and fewer characters than this counts as scanned. It may have a stamp or a page number."""
MAX_UNKNOWN_SHARE = 0.1
"""The largest share of characters for which the fonts may name no letter."""
_BLOCK = 1 << 16
_UNKNOWN = re.compile("[\x00\x01\x03-\x08\x0e-\x1f\ufffd\ud800-\udfff\ue000-\uf8ff]")
_BREAK = "\x02"
_HYPHEN_AT_WRAP = _BREAK + "\ufffe"
"""PDFium's marks for a hyphen at the end of a line, whose word it has joined."""
_LIGATURES = str.maketrans({"ﬀ": "ff", "ﬁ": "fi", "ﬂ": "fl", "ﬃ": "ffi", "ﬄ": "ffl", "\xad": ""})
_LIST_ITEM = re.compile(r"([•◦▪]|\d{1,2}[.)])\s")
_WITHOUT_SPACES = re.compile("[\u3000-\u30ff\u3400-\u9fff\uff00-\uffef]")
_pdfium_lock = threading.Lock()  # PDFium is not thread-safe, even for different documents.


class _Line(NamedTuple):
    """A line of a page. Positions are in points, from the bottom left."""

    text: str
    left: float
    right: float
    top: float
    height: float
    first_word: float
    """The width of the part that would have had to fit on the line before."""


def convert_pdf(path: Path) -> Output:
    """Return the text of a PDF with one paragraph on each line. Raises :class:`Unreadable`."""
    import pypdfium2

    _check_streams(path)
    with _pdfium_lock:
        try:
            document = pypdfium2.PdfDocument(path)
        except pypdfium2.PdfiumError as error:
            if re.search("password|security", str(error), re.I):
                raise Unreadable("it is encrypted; save a copy without a password") from None
            raise
        with contextlib.closing(document):
            pages, scanned = _read_pages(document)
    if 2 * scanned > len(pages) or not any(pages):
        raise Unreadable("its pages are scanned or have no text; recognise the text with an OCR program first")
    text = _with_whole_words("".join(_paragraphs(_without_headers(pages))).translate(_LIGATURES))
    text, unknown = _UNKNOWN.subn("", text)
    if unknown > MAX_UNKNOWN_SHARE * (len(text) + unknown):
        raise Unreadable("its fonts do not say which letters they show; recognise the text with an OCR program first")
    losses = [f"{scanned} of its {len(pages)} pages are pictures, whose text is not read"] if scanned else []
    return Output({"": [text]}, losses)


def _check_streams(path: Path) -> None:
    """Refuse a file whose compressed streams expand too far, before PDFium holds them in memory."""
    size = 0
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        for start in [match.end() for match in re.finditer(rb"(?<!end)stream\r?\n", content)]:
            dictionary = content[max(start - 1000, 0) : start].rpartition(b" obj")[2]
            if re.search(rb"/Subtype\s*/Image", dictionary):  # Reading text decodes no picture.
                continue
            blocks: Iterator[bytes] = (content[at : at + _BLOCK] for at in range(start, len(content), _BLOCK))
            for _ in range(max(dictionary.count(b"/FlateDecode"), 1)):
                blocks = _inflated(blocks)
            for block in blocks:
                size += len(block)
                check_size(size)


def _inflated(blocks: Iterator[bytes]) -> Iterator[bytes]:
    inflater = zlib.decompressobj()
    with contextlib.suppress(zlib.error):  # The stream has another filter, or none.
        for block in blocks:
            while output := inflater.decompress(block, _BLOCK):
                yield output
                block = inflater.unconsumed_tail
                if inflater.eof:
                    break
            if inflater.eof:
                return


def _read_pages(document: Any) -> tuple[list[list[_Line]], int]:
    """Return the lines of each page, and the number of scanned pages."""
    from pypdfium2.raw import FPDF_PAGEOBJ_IMAGE

    pages = []
    scanned = 0
    size = 0
    for number in range(len(document)):
        with contextlib.closing(document[number]) as page, contextlib.closing(page.get_textpage()) as characters:
            size += characters.count_chars()
            check_size(size)
            lines = _whole_lines(_lines(characters))
            if sum(len(line.text) for line in lines) < MIN_PAGE_TEXT:
                scanned += any(True for _ in page.get_objects([FPDF_PAGEOBJ_IMAGE]))
            pages.append(lines)
    return pages, scanned


def _lines(characters: Any) -> Iterator[_Line]:
    from pypdfium2.raw import FPDFText_GetUnicode

    # Unlike the text of the whole page, this has one character for each position.
    codes = (FPDFText_GetUnicode(characters.raw, at) for at in range(characters.count_chars()))
    text = "".join(chr(code) if code <= 0x10FFFF else "\ufffd" for code in codes)
    for match in re.finditer(rf"[^\r\n{_HYPHEN_AT_WRAP}]+[{_HYPHEN_AT_WRAP}]?", text):
        line = match[0].strip()
        if not line:
            continue
        start = match.start() + match[0].index(line[0])
        word = line[0] if _WITHOUT_SPACES.match(line) else line.split(maxsplit=1)[0]
        left, bottom, _, top = characters.get_charbox(start, loose=True)
        word_end = characters.get_charbox(start + len(word) - 1, loose=True)[2]
        right = characters.get_charbox(start + len(line) - 1, loose=True)[2]
        line = line.encode("utf-16", "surrogatepass").decode("utf-16", "replace")  # Join the halves of an emoji.
        yield _Line(line, left, right, top, top - bottom, word_end - left)


def _whole_lines(pieces: Iterator[_Line]) -> list[_Line]:
    """Join the pieces into which PDFium cuts a line at raised or lowered text, such as the mark of a footnote."""
    lines: list[_Line] = []
    for piece in pieces:
        last = lines[-1] if lines else None
        if last and abs(piece.top - last.top) < last.height / 2 and -1 < piece.left - last.right < last.height:
            space = " " if piece.left - last.right > last.height / 8 else ""
            lines[-1] = last._replace(text=last.text + space + piece.text, right=piece.right)
        else:
            lines.append(piece)
    return lines


def _without_headers(pages: list[list[_Line]]) -> list[list[_Line]]:
    """Remove the lines that stand apart at the top or bottom of many pages, and differ only in their numbers.

    Such a line must also recur exactly, or count the pages. "Rule 5" and "Rule 10" on pages 2 and 3 are headings.
    """

    def key(line: _Line) -> tuple[str, int]:
        return re.sub(r"\d+", "0", line.text), round(line.top)

    def outermost(lines: list[_Line]) -> list[_Line]:
        ordered = sorted(lines, key=lambda line: line.top)
        pairs = [ordered[:2], ordered[-2:][::-1]] if len(ordered) > 1 else []
        return [edge for edge, inner in pairs if abs(edge.top - inner.top) > 1.5 * edge.height]

    def constants(line: _Line, page: int) -> set[object]:
        """Return what may stay the same from page to page: the text, or a number less the page's position."""
        offsets = {(key(line), int(number) - page) for number in re.findall(r"\d{1,6}", line.text)}
        return {line.text, *offsets}

    edges = [outermost(lines) for lines in pages]
    counts = Counter(key(line) for lines in edges for line in lines)
    recurrences = Counter(same for page, lines in enumerate(edges) for line in lines for same in constants(line, page))
    often = max(2, len(pages) // 3)  # Left and right pages may have different headers.
    kept = []
    for page, lines in enumerate(pages):
        alike = [line for line in edges[page] if counts[key(line)] >= often]
        headers = [line for line in alike if any(recurrences[same] > 1 for same in constants(line, page))]
        kept.append([line for line in lines if line not in headers])
    return kept


def _paragraphs(pages: list[list[_Line]]) -> Iterator[str]:
    """Yield each line with what follows it: a newline, or what joins it to the next line."""
    lines = [(line, margins) for page in pages for margins in [_margins(page)] for line in page]
    for at, (line, margins) in enumerate(lines):
        following = lines[at + 1][0] if at + 1 < len(lines) else None
        if line.text[-1] in _HYPHEN_AT_WRAP:
            yield line.text[:-1] + _BREAK
        elif following is None or not _is_wrapped(line, following, margins[round(line.left)]):
            yield line.text + "\n"
        elif re.search(r"\w[-–—/]$", line.text) or _WITHOUT_SPACES.match(line.text[-1]):
            yield line.text
        else:
            yield line.text + " "


def _with_whole_words(text: str) -> str:
    """Decide for each hyphen at the end of a line whether it belongs to its word, as in "well-known".

    The spelling elsewhere in the text decides. Other words follow the majority, because TeX adds many hyphens, and
    most word processors add none.
    """
    broken = re.compile(rf"\b(\w*){_BREAK}(\w*)")
    lower = text.lower()
    words = set(re.findall(r"\w+", lower))
    compounds = set(re.findall(r"\b(\w+)-(?=(\w+))", lower))
    halves = broken.findall(lower)
    adds_hyphens = sum(start + end in words for start, end in halves) > sum(pair in compounds for pair in halves)

    def mended(match: re.Match[str]) -> str:
        start, end = match[1].lower(), match[2].lower()
        is_added = start + end in words or (adds_hyphens and match[2].islower())
        return match[0].replace(_BREAK, "" if is_added and (start, end) not in compounds else "-")

    return broken.sub(mended, text).replace(_BREAK, "-")


def _margins(page: list[_Line]) -> dict[int, float]:
    """Return the right margin of the column for each position at which lines start."""
    reach: dict[int, float] = {}
    for line in page:
        reach[round(line.left)] = max(reach.get(round(line.left), line.right), line.right)
    indent = 40
    return {left: max(reach.get(near, left) for near in range(left - indent, left + indent)) for left in reach}


def _is_wrapped(line: _Line, following: _Line, margin: float) -> bool:
    """Return whether a line ends only because the next word had no room."""
    is_column = margin - line.left > 12 * line.height  # The longest item of a list marks no margin.
    is_full = line.right + line.height / 3 + following.first_word > margin
    is_same_font = abs(line.height - following.height) < 0.15 * line.height
    drop = line.top - following.top
    if not (is_column and is_full and is_same_font) or _LIST_ITEM.match(following.text):
        return False
    # Extra space, or a new page or column, ends a paragraph only where a sentence ends.
    return 0 < drop < 1.35 * line.height or not line.text.endswith(tuple('.!?:"”。'))
