"""Reads RTF, OpenDocument text and slides with anydoc, and writes their text in the form of a Word document's."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

lazy import anydoc

from atoll.protocol.base.printable import printable
from atoll.protocol.base.units import several

from .notation import Span, unknown_signs, written
from .office_formats import rewritten
from .output import Output, Unreadable, check_size, read_whole, text_output
from .rtf import Format, MarkReader, with_marks
from .word_lists import list_number

_NUMBERINGS = {
    "lower_alpha": "lowerLetter", "upper_alpha": "upperLetter", "lower_roman": "lowerRoman",
    "upper_roman": "upperRoman",
}  # fmt: skip


def convert_rtf(path: Path) -> Output:
    """Return the text of an .rtf file. Raises :class:`Unreadable`."""
    content = read_whole(path).removeprefix(b"\xef\xbb\xbf").lstrip()
    if not content.startswith(b"{\\rtf"):
        raise Unreadable("it is not RTF, despite its name; save it as .docx or .txt")
    return _converted(with_marks(content), Counter())


def convert_office_file(path: Path) -> Output:
    """Return the text of an .odt, .odp or .pptx file. Raises :class:`Unreadable`."""
    lost: Counter[str] = Counter()
    return _converted(rewritten(path, lost), lost)


def _converted(content: bytes, lost: Counter[str]) -> Output:
    try:
        document = anydoc.to_document(content)  # Unlike to_markdown, it has no option to call a hosted service.
    except anydoc.ResourceLimitError as error:
        reason = printable(str(error), 100)
        raise Unreadable(f"it is too large or too deeply nested ({reason}); divide it into smaller files") from None
    text = "\n".join(_Writer(lost).document(document))
    losses = unknown_signs(lost["symbols"])
    if lost["hidden"]:
        losses.append("hidden text is left out")
    if lost["beside"]:
        losses.append(f"left out {several(lost['beside'], 'shape')} beside the slides")
    if lost["conditional"]:
        losses.append("text that a condition may hide is left out")
    if lost["objects"]:
        losses.append(f"left out {several(lost['objects'], 'embedded object')}, such as a chart or a sheet")
    if lost["notes"]:
        losses.append(f"the speaker notes of {several(lost['notes'], 'slide')} are left out")
    return text_output(text, losses)


class _Writer:
    """Turns anydoc's blocks into lines, and numbers the notes that they refer to."""

    def __init__(self, lost: Counter[str]) -> None:
        self._marks = MarkReader(lost)
        self._notes: dict[str | None, int] = {}
        self._repeated = 0

    def document(self, document: anydoc.Document) -> Iterator[str]:
        yield from self._lines(document.blocks)
        for note in document.notes:
            self._marks.format = Format()
            if note.id in self._notes:
                yield f"[{self._notes[note.id]}] " + "\n".join(self._lines(note.blocks)).strip()

    def _lines(self, blocks: Sequence[anydoc.Block]) -> Iterator[str]:
        for block in blocks:
            if block.list is not None:
                yield from self._items(block.list)
            elif block.table is not None:
                yield from self._rows(block.table)
            elif block.blocks is not None:
                yield from self._lines(block.blocks)
            else:
                spans = [*self._marks.spans(block.text or "", False), *self._spans(block.content or [])]
                if text := written(spans).rstrip():
                    yield text

    def _spans(self, inlines: Sequence[anydoc.Inline]) -> Iterator[Span]:
        for inline in inlines:
            if inline.kind == "note_ref":
                if not (self._marks.format.is_hidden or self._marks.format.is_deleted):
                    yield Span(f"[{self._notes.setdefault(inline.note_id, len(self._notes) + 1)}]")
            elif inline.kind == "line_break":
                yield Span("\n")
            elif inline.kind == "checkbox":
                yield Span("☒" if inline.checked else "☐")
            elif inline.kind == "math":
                yield Span(f"${inline.text}$")
            else:
                yield from self._marks.spans(inline.text or "", bool(inline.style and inline.style.strike))
                yield from self._spans(inline.content or [])

    def _items(self, items: anydoc.List) -> Iterator[str]:
        for number, item in enumerate(items.items, items.start):
            label = item.marker_label or f"{list_number(number, _NUMBERINGS.get(items.marker, 'decimal'))}."
            if text := "\n".join(self._lines(item.blocks)):
                yield f"{'-' if items.marker == 'bullet' else label} {text}"

    def _rows(self, table: anydoc.Table) -> Iterator[str]:
        grid = table.grid
        texts: dict[tuple[int | None, int | None], str] = {}
        for row, slots in enumerate(grid):
            for column, slot in enumerate(slots):
                if slot.cell is not None:
                    texts[row, column] = "\n".join(self._lines(slot.cell.blocks))
                else:  # A cell that is merged across rows stands in each of them.
                    texts[row, column] = texts.get((slot.origin_row, column), "")
                    self._repeated += len(texts[row, column])
                    check_size(self._repeated)
            cells = [texts[row, column] for column in range(len(slots))]
            if table.kind == "layout" or len(cells) == 1:
                yield from filter(None, cells)
            elif any(cells):
                yield "\t".join(re.sub(r"[\t\n]+", " ", cell) for cell in cells)
