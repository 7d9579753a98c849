"""Reads the text of a PDF. Lines that the page has wrapped are joined, and running headers are left out."""

import contextlib
import mmap
import re
import threading
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

lazy import pypdfium2
lazy from pypdfium2 import raw

from atoll.protocol.base.units import several

from .notation import UNKNOWN, unknown_signs
from .output import Output, Unreadable, check_size, unseen_text
from .pdf_columns import keep_empty_cells
from .pdf_headers import remove_headers
from .pdf_ink import unseen_characters
from .pdf_lines import HYPHEN_AT_WRAP, LIST_ITEM, WITHOUT_SPACES, Line, read_lines
from .pdf_rows import join_rows

MIN_PAGE_TEXT = 50
"""A page with a picture and fewer characters than this counts as scanned. It may have a stamp or a page number."""
MAX_UNKNOWN_SHARE = 0.1
"""The largest share of characters for which the fonts may name no letter."""
_BLOCK = 1 << 16
_UNKNOWN = re.compile("[\x00\x01\x03-\x08\x0e-\x1f\ufffd\ud800-\udfff\ue000-\uf8ff]")
_BREAK = "\x02"
_HYPHEN_AT_NUMBER = re.compile(rf"(?<=\d)[\xad{_BREAK}]|[\xad{_BREAK}](?=\d)")
"""No typesetter divides a number, and some fonts call their minus sign a soft hyphen."""
_LIGATURES = str.maketrans({"ﬀ": "ff", "ﬁ": "fi", "ﬂ": "fl", "ﬃ": "ffi", "ﬄ": "ffl", "\xad": ""})
_pdfium_lock = threading.Lock()  # PDFium is not thread-safe, even for different documents.


def convert_pdf(path: Path) -> Output:
    """Return the text of a PDF with one paragraph on each line. Raises :class:`Unreadable`."""
    _check_streams(path)
    with _pdfium_lock:
        try:
            document = pypdfium2.PdfDocument(path)
        except pypdfium2.PdfiumError as error:
            if re.search("password|security", str(error), re.I):
                raise Unreadable("it is encrypted; save a copy without a password") from None
            raise
        with contextlib.closing(document):
            pages, scanned, hidden = _read_pages(document)
            is_form = document.get_formtype() != raw.FORMTYPE_NONE and _has_fields(document)
    if 2 * scanned > len(pages) or not any(pages):
        raise Unreadable("its pages are scanned or have no text; recognise the text with an OCR program first")
    pages, losses = _with_whole_tables(pages)
    text = _HYPHEN_AT_NUMBER.sub("-", "".join(_paragraphs(pages)))
    text = _with_whole_words(text.translate(_LIGATURES))
    unknown = len(_UNKNOWN.findall(text))
    if unknown > MAX_UNKNOWN_SHARE * len(text):
        raise Unreadable("its fonts do not say which letters they show; recognise the text with an OCR program first")
    if scanned:
        losses.append(f"{scanned} of its {len(pages)} pages are pictures, whose text is not read")
    losses += unseen_text(hidden)
    if is_form:
        losses.append("what is entered in its form fields is not read; to include it, print the form to a new PDF")
    return Output({"": [_UNKNOWN.sub(UNKNOWN, text)]}, losses + unknown_signs(unknown))


def _with_whole_tables(drawn: list[list[Line]]) -> tuple[list[list[Line]], list[str]]:
    """Return the pages without their headers and with the rows and columns of their tables, and what is lost."""
    joined = [join_rows(lines) for lines in drawn]
    pages, losses = remove_headers([lines for lines, _ in joined])
    pages, unclear = keep_empty_cells(pages)
    if apart := {number for number, (_, is_doubtful) in enumerate(joined) if is_doubtful}:
        losses.append(f"the columns on {_named(apart)} are read one after another, so a table there may lose its rows")
    if unclear:
        losses.append(f"a table on {_named(unclear)} has unclear columns, so its empty cells may leave no trace")
    return pages, losses


def _named(pages: set[int]) -> str:
    first = f"page {min(pages) + 1}"
    return f"{first} and {several(len(pages) - 1, 'other')}" if len(pages) > 1 else first


def _check_streams(path: Path) -> None:
    """Refuse a file whose compressed streams expand too far, before PDFium holds them in memory."""
    size = 0
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        for start in [match.end() for match in re.finditer(rb"(?<!end)stream\r?\n", content)]:
            dictionary = content[max(start - 1000, 0) : start].rpartition(b" obj")[2]
            if re.search(rb"/Subtype\s*/Image", dictionary):  # Pictures are limited by their pixels.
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


def _read_pages(document: Any) -> tuple[list[list[Line]], int, int]:
    """Return the lines of each page, the number of scanned pages, and that of the hidden characters."""
    pages = []
    scanned = 0
    hidden = 0
    size = 0
    for number in range(len(document)):
        with contextlib.closing(document[number]) as page, contextlib.closing(page.get_textpage()) as characters:
            size += characters.count_chars()
            check_size(size)
            unseen = unseen_characters(page, characters)
            hidden += len(unseen)
            lines = read_lines(page, characters, unseen)
            if sum(len(line.text) for line in lines) < MIN_PAGE_TEXT:
                scanned += any(True for _ in page.get_objects([raw.FPDF_PAGEOBJ_IMAGE]))
            pages.append(lines)
    return pages, scanned, hidden


def _has_fields(document: Any) -> bool:
    """Return whether a page has a field. Many files declare a form that has none."""
    for number in range(len(document)):
        with contextlib.closing(document[number]) as page:
            for at in range(raw.FPDFPage_GetAnnotCount(page.raw)):
                annotation = raw.FPDFPage_GetAnnot(page.raw, at)
                kind = raw.FPDFAnnot_GetSubtype(annotation)
                raw.FPDFPage_CloseAnnot(annotation)
                if kind == raw.FPDF_ANNOT_WIDGET:
                    return True
    return False


def _paragraphs(pages: list[list[Line]]) -> Iterator[str]:
    """Yield each line with what follows it: a newline, or what joins it to the next line."""
    lines = [(line, margins) for page in pages for margins in [_margins(page)] for line in page]
    for at, (line, margins) in enumerate(lines):
        following = lines[at + 1][0] if at + 1 < len(lines) else None
        if line.text[-1] in HYPHEN_AT_WRAP:
            yield line.text[:-1] + _BREAK
        elif following is None or not _is_wrapped(line, following, margins[round(line.left)]):
            yield line.text + "\n"
        elif re.search(r"\w[-–—/]$", line.text) or WITHOUT_SPACES.match(line.text[-1]):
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


def _margins(page: list[Line]) -> dict[int, float]:
    """Return the right margin of the column for each position at which lines start."""
    reach: dict[int, float] = {}
    for line in page:
        reach[round(line.left)] = max(reach.get(round(line.left), line.right), line.right)
    indent = 40
    return {left: max(reach.get(near, left) for near in range(left - indent, left + indent)) for left in reach}


def _is_wrapped(line: Line, following: Line, margin: float) -> bool:
    """Return whether a line ends only because the next word had no room."""
    if line.is_apart or following.is_apart:
        return False
    is_column = margin - line.left > 12 * line.height  # The longest item of a list marks no margin.
    is_full = line.right + line.height / 3 + following.first_word > margin
    is_same_font = abs(line.height - following.height) < 0.15 * line.height
    drop = line.top - following.top
    if not (is_column and is_full and is_same_font) or LIST_ITEM.match(following.text):
        return False
    # Extra space, or a new page or column, ends a paragraph only where a sentence ends.
    return 0 < drop < 1.35 * line.height or not line.text.endswith(tuple('.!?:"”。'))
