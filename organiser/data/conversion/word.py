"""Reads the text of a Word document as it shows with all changes accepted.

A paragraph becomes a line, and so does a row of a table. Footnotes follow at the end. Comments, page headers, hidden
text and the document's properties are left out.
"""

import itertools
import posixpath
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from atoll.protocol.base.units import several

from .equations import STRUCTURES, linear, with_gaps
from .notation import LOWERED, RAISED, UNKNOWN, Span, counted_in_font, is_private, unknown_signs, written
from .office_xml import Element, attribute, children, is_on, parse_part, setting, tag_of
from .output import Output, check_size, open_office_file, text_output
from .word_lists import MAX_LABEL, Lists
from .word_styles import Format, Styles, font_of, has, is_white_on_white, own_format

_UNSEEN = frozenset({"del", "moveFrom", "pPr", "rPr", "sdtPr", "Fallback", "rt"})
"""Elements whose content is deleted, is no text, or repeats other text."""
_CHARACTERS = {"tab": "\t", "ptab": "\t", "br": "\n", "cr": "\n", "noBreakHyphen": "-"}
_PLAIN_BULLETS = "o*-−–—·•∙‣⁃●○◦❍■▪◆◊♦⬧⧫⬥❖➢➤►▶"
"""Bullets that say nothing of their item, unlike ✓ or ✗."""
_MAX_COLUMNS = 63
_OBJECTS = frozenset({"OLEObject", "chart", "relIds", "altChunk"})
"""Elements that refer to content in another format: old equations, sheets, charts, diagrams and inserted files."""
_PAINT = re.compile(rb"<(?:\w+:)?(?:background|anchor|pict)\b")
"""Matches a page's colour, and the shapes that may lie behind its text."""
_SOFT_BREAK = "\f"
"""Separates lines only if there is text on both sides."""


def convert_document(path: Path) -> Output:
    """Return the text of a .docx file. Raises :class:`Unreadable`."""
    with open_office_file(path) as archive:
        targets = {
            link.get("Type").rpartition("/")[2]: link.get("Target") for link in parse_part(archive, "_rels/.rels")
        }
        main = targets["officeDocument"].lstrip("/")

        def beside(name: str) -> Element:
            name = posixpath.join(posixpath.dirname(main), name)
            return parse_part(archive, name) if name in archive.namelist() else None

        styles = beside("styles.xml")
        numbering = beside("numbering.xml")
        pages = (name for name in archive.namelist() if name == main or "/header" in name)
        is_painted = any(_PAINT.search(archive.read(name)) for name in pages)
        reader = _Reader(Lists(numbering, styles), Styles(styles), is_painted)
        lines = list(reader.lines(parse_part(archive, main)))
        for kind in ("footnote", "endnote"):
            for note in children(beside(f"{kind}s.xml"), kind):
                number = reader.notes.get((kind, attribute(note, "id")))
                if number is not None:
                    lines.append(f"[{number}] " + "\n".join(reader.lines(note)).strip())
    return text_output("\n".join(lines).strip("\n"), reader.losses())


class _Reader:
    """Turns the elements of a document into lines, and numbers the notes that they refer to."""

    def __init__(self, lists: Lists, styles: Styles, is_painted: bool) -> None:
        self._is_painted = is_painted
        self._lists = lists
        self.notes: dict[tuple[str, str | None], int] = {}
        self._styles = styles
        self._lost: Counter[str] = Counter()
        self._above: dict[tuple[Element, int], str] = {}
        """The text of the last cell in each column of each table."""
        self._repeated = 0

    def losses(self) -> list[str]:
        losses = unknown_signs(self._lost["symbols"])
        if self._lost["objects"]:
            objects = several(self._lost["objects"], "embedded object")
            losses.append(f"{UNKNOWN} stands for {objects}, such as a chart or an equation of an old kind")
        if self._lost["hidden"]:
            losses.append("hidden text is left out")
        return losses

    def lines(self, parent: Element) -> Iterator[str]:
        joined = ""  # The text of paragraphs whose end was deleted.
        for element in parent:
            tag = tag_of(element)
            if tag == "p":
                joined += self._text(element)
                if self._ends_line(element, joined):
                    yield self._lists.label(element, self._bullet) + joined
                    joined = ""
            elif tag == "tr":
                if setting(element, "trPr", "del") is None:
                    yield from self._row(element)
            elif tag == "tc":
                yield " ".join(filter(None, self.lines(element)))
            elif tag in _OBJECTS or tag in ("oMath", "oMathPara"):
                yield with_gaps(written(self._spans(element, {})))
            elif tag not in _UNSEEN:
                yield from self.lines(element)
        if joined:
            yield joined

    def _bullet(self, level: Element) -> str:
        form = own_format(level)
        stored = (setting(level, "lvlText") or "")[:MAX_LABEL].strip()
        if len(stored) == 1 and is_private(stored) and not font_of(stored, form):
            form["hAnsi font"] = "Symbol"  # The font of the usual bullet.
        sign = self._shown(stored, form)
        return "-" if sign in _PLAIN_BULLETS else sign

    def _row(self, row: Element) -> Iterator[str]:
        is_hidden = is_on(row, "trPr", "hidden")
        self._lost["hidden"] += is_hidden
        table = next(row.iterancestors("{*}tbl"), None)
        cells = [""] * _columns(row, "trPr", "gridBefore")
        for cell in row.iter("{*}tc"):
            if next(cell.iterancestors("{*}tr")) is not row:
                continue
            separator = "; " if children(cell, "tbl") else " "  # The rows of an inner table stay apart.
            text = "" if is_hidden else re.sub(r"[\t\n]+", " ", separator.join(filter(None, self.lines(cell))))
            if not text and setting(cell, "tcPr", "vMerge") in ("", "continue"):
                text = self._above.get((table, len(cells)), "")
                self._repeated += len(text)
                check_size(self._repeated)
            self._above[table, len(cells)] = text
            cells += [text] + [""] * (_columns(cell, "tcPr", "gridSpan") - 1)
        if not is_hidden:
            yield "\t".join(cells)

    def _ends_line(self, paragraph: Element, text: str) -> bool:
        is_hidden = any(has(self._styles.format_of(mark), "vanish") for mark in children(paragraph, "pPr"))
        is_kept = all(setting(paragraph, "pPr", "rPr", change) is None for change in ("del", "moveFrom"))
        return is_kept and not (is_hidden and not text)

    def _text(self, parent: Element) -> str:
        text = with_gaps(written(span for element in parent for span in self._spans(element, {})))
        return re.sub(rf"\n?{_SOFT_BREAK}+", "\n", text.strip(_SOFT_BREAK))

    def _spans(self, element: Element, form: Format) -> Iterator[Span]:
        tag = tag_of(element)
        if tag == "r":
            form = self._styles.format_of(element)
            if has(form, "vanish") or (not self._is_painted and is_white_on_white(element, form)):
                self._lost["hidden"] += len(children(element, "t"))
                return
        if tag in ("t", "sym", "symEx", "noBreakHyphen"):
            text = self._characters(element, form)
            yield Span(text, _level(text, form), has(form, "strike") or has(form, "dstrike"))
        elif tag in _OBJECTS or (tag == "instrText" and re.match(r"(?i)\s*eq\s", element.text or "")):
            self._lost["objects"] += 1
            yield Span(UNKNOWN)
        elif tag in STRUCTURES and "math" in element.tag:
            yield Span(linear(element, self._text))
        elif tag in ("checkBox", "ddList"):
            yield Span(_choice(element))
        elif tag == "br" and attribute(element, "type") == "page":
            yield Span(_SOFT_BREAK)
        elif tag == "txbxContent":
            yield Span(_SOFT_BREAK + "\n".join(self.lines(element)) + _SOFT_BREAK)
        elif tag in _CHARACTERS or tag.endswith("noteReference"):
            yield Span(self._inline(element))
        elif tag not in _UNSEEN:
            for child in element:
                yield from self._spans(child, form)
                if tag == "oMathPara" and tag_of(child) == "oMath":
                    yield Span(_SOFT_BREAK if child.getnext() is not None else "")

    def _inline(self, element: Element) -> str:
        tag = tag_of(element)
        if tag == "t":
            return element.text or ""
        if tag in _CHARACTERS:
            return _CHARACTERS[tag] if attribute(element, "type") != "page" or element.getnext() is not None else ""
        if tag in ("footnoteReference", "endnoteReference"):
            key = (tag.removesuffix("Reference"), attribute(element, "id"))
            return f"[{self.notes.setdefault(key, len(self.notes) + 1)}]"
        return self._text(element)

    def _characters(self, element: Element, form: Format) -> str:
        code = attribute(element, "char")
        stored = chr(int(code, 16)) if code else self._inline(element)
        font = attribute(element, "font")
        return counted_in_font(stored, font, self._lost) if font else self._shown(stored, form)

    def _shown(self, stored: str, form: Format) -> str:
        pieces = itertools.groupby(stored, lambda character: font_of(character, form))
        return "".join(counted_in_font("".join(piece), font, self._lost) for font, piece in pieces)


def _columns(element: Element, *tags: str) -> int:
    return min(int(setting(element, *tags) or 0), _MAX_COLUMNS)


def _level(text: str, form: Format) -> str | None:
    """Return whether text is raised or lowered. Some authors move a small number by hand, in half points."""
    shift = form.get("position", "")
    if re.fullmatch(r"-?\d+", shift) and abs(int(shift)) >= 4 and re.fullmatch(r"[-−]?\d{1,2}", text):
        return RAISED if int(shift) > 0 else LOWERED
    return form.get("vertAlign")


def _choice(field: Element) -> str:
    """Return what a check box or a drop-down list of a form shows."""
    if tag_of(field) == "checkBox":
        return "☒" if is_on(field, "checked" if children(field, "checked") else "default") else "☐"
    entries = [attribute(entry, "val") or "" for entry in children(field, "listEntry")]
    chosen = int(setting(field, "result") or setting(field, "default") or 0)
    return "".join(entries[chosen : chosen + 1])
