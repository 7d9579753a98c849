"""Reads the text of a Word document as it shows with all changes accepted.

A paragraph becomes a line, and so does a row of a table. Footnotes follow at the end. Comments, page headers, hidden
text and the document's properties are left out.
"""

from __future__ import annotations

import posixpath
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .output import Output, Unreadable, check_size, open_office_file

Element = Any
_UNSEEN = frozenset({"del", "moveFrom", "pPr", "rPr", "sdtPr", "Fallback", "rt"})
"""Elements whose content is deleted, is no text, or repeats other text."""
_CHARACTERS = {"tab": "\t", "ptab": "\t", "br": "\n", "cr": "\n", "noBreakHyphen": "-"}
_ROMAN = (
    (1000, "m"), (900, "cm"), (500, "d"), (400, "cd"), (100, "c"), (90, "xc"), (50, "l"), (40, "xl"), (10, "x"),
    (9, "ix"), (5, "v"), (4, "iv"), (1, "i"),
)  # fmt: skip
_MAX_LABEL = 100


def convert_document(path: Path) -> Output:
    """Return the text of a .docx file. Raises :class:`Unreadable`."""
    with open_office_file(path) as archive:
        targets = {link.get("Type").rpartition("/")[2]: link.get("Target") for link in _parse(archive, "_rels/.rels")}
        main = targets["officeDocument"].lstrip("/")

        def beside(name: str) -> Element:
            name = posixpath.join(posixpath.dirname(main), name)
            return _parse(archive, name) if name in archive.namelist() else None

        reader = _Reader(_Lists(beside("numbering.xml"), beside("styles.xml")))
        lines = list(reader.lines(_parse(archive, main)))
        for kind in ("footnote", "endnote"):
            for note in _children(beside(f"{kind}s.xml"), kind):
                number = reader.notes.get((kind, _attribute(note, "id")))
                if number is not None:
                    lines.append(f"[{number}] " + "\n".join(reader.lines(note)).strip())
    text = "\n".join(lines).strip("\n")
    if not text.strip():
        raise Unreadable("it has no text; if its pages are pictures, recognise their text with an OCR program")
    check_size(len(text))
    return Output({"": [text, "\n"]})


def _parse(archive: zipfile.ZipFile, name: str) -> Element:
    from lxml import etree

    check_size(archive.getinfo(name).file_size)
    parser = etree.XMLParser(resolve_entities=False, no_network=True, remove_comments=True, remove_pis=True)
    return etree.fromstring(archive.read(name), parser)


def _tag(element: Element) -> str:
    """Return a tag without its namespace, which differs between the strict and the usual form of the standard."""
    return str(element.tag).rpartition("}")[2]


def _children(element: Element, tag: str) -> list[Element]:
    return [] if element is None else element.findall(f"{{*}}{tag}")


def _attribute(element: Element, name: str) -> str | None:
    return next((value for key, value in element.items() if key.rpartition("}")[2] == name), None)


def _setting(element: Element, *tags: str) -> str | None:
    """Return the value of the descendant at a path of tags, "" if it has none, or None if it is missing."""
    found = None if element is None else element.find("/".join(f"{{*}}{tag}" for tag in tags))
    return None if found is None else _attribute(found, "val") or ""


class _Lists:
    """Counts the items of lists and numbered headings, whose labels a document does not store."""

    def __init__(self, numbering: Element, styles: Element) -> None:
        self._styles = {_attribute(style, "styleId"): style for style in _children(styles, "style")}
        self._lists = {_attribute(entry, "numId"): entry for entry in _children(numbering, "num")}
        self._levels = {
            _attribute(entry, "abstractNumId"): _children(entry, "lvl") for entry in _children(numbering, "abstractNum")
        }
        self._counts: dict[str | None, dict[int, int]] = {}
        self._begun: set[str | None] = set()

    def label(self, paragraph: Element) -> str:
        """Return what stands before the next paragraph, such as "2.1 " or "- "."""
        style = self._styles.get(_setting(paragraph, "pPr", "pStyle"))
        name = _setting(paragraph, "pPr", "numPr", "numId") or _setting(style, "pPr", "numPr", "numId")
        if name not in self._lists:
            return ""
        depth = int(_setting(paragraph, "pPr", "numPr", "ilvl") or _setting(style, "pPr", "numPr", "ilvl") or 0)
        kind = _setting(self._lists[name], "abstractNumId")
        levels = self._levels.get(kind, [])[: depth + 1]
        if len(levels) <= depth:
            return ""
        if _setting(levels[depth], "numFmt") == "bullet":
            return "  " * depth + "- "

        # Lists of one kind count on from each other, unless one says where it starts.
        counts = self._counts.setdefault(kind, {})
        restart = _setting(self._lists[name], "lvlOverride", "startOverride")
        if restart and name not in self._begun:
            counts[depth] = int(restart) - 1
        self._begun.add(name)
        starts = [int(_setting(level, "start") or 1) for level in levels]
        counts[depth] = counts.get(depth, starts[depth] - 1) + 1
        self._counts[kind] = {at: count for at, count in counts.items() if at <= depth}
        label = (_setting(levels[depth], "lvlText") or "")[:_MAX_LABEL]
        for at, level in enumerate(levels):
            label = label.replace(f"%{at + 1}", _numeral(counts.get(at, starts[at]), _setting(level, "numFmt") or ""))
        return f"{label} " if label else ""


def _numeral(number: int, style: str) -> str:
    if style.endswith("Letter") and 0 < number <= 26:
        text = chr(ord("a") + number - 1)
    elif style.endswith("Roman") and 0 < number < 4000:
        text = ""
        for value, letters in _ROMAN:
            times, number = divmod(number, value)
            text += letters * times
    else:
        text = "" if style == "none" else str(number)
    return text.upper() if style.startswith("upper") else text


class _Reader:
    """Turns the elements of a document into lines, and numbers the notes that they refer to."""

    def __init__(self, lists: _Lists) -> None:
        self._lists = lists
        self.notes: dict[tuple[str, str | None], int] = {}

    def lines(self, parent: Element) -> Iterator[str]:
        joined = ""  # The text of paragraphs whose end was deleted.
        for element in parent:
            tag = _tag(element)
            if tag == "p":
                joined += "".join(self._texts(element))
                if all(_setting(element, "pPr", "rPr", change) is None for change in ("del", "moveFrom")):
                    yield self._lists.label(element) + joined
                    joined = ""
            elif tag == "tr":
                if _setting(element, "trPr", "del") is None:
                    yield "\t".join(self.lines(element))
            elif tag == "tc":
                yield " ".join(filter(None, self.lines(element)))
            elif tag not in _UNSEEN:
                yield from self.lines(element)
        if joined:
            yield joined

    def _texts(self, parent: Element) -> Iterator[str]:
        for element in parent:
            tag = _tag(element)
            if tag == "t":
                yield element.text or ""
            elif tag in _CHARACTERS:
                if _attribute(element, "type") != "page" or element.getnext() is not None:
                    yield _CHARACTERS[tag]
            elif tag in ("footnoteReference", "endnoteReference"):
                key = (tag.removesuffix("Reference"), _attribute(element, "id"))
                yield f"[{self.notes.setdefault(key, len(self.notes) + 1)}]"
            elif tag == "txbxContent":
                yield from (f"{line}\n" for line in self.lines(element))
            elif tag == "r" and _setting(element, "rPr", "vanish") not in (None, "0", "false", "off"):
                continue
            elif tag not in _UNSEEN:
                yield from self._texts(element)
