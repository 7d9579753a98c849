"""Rewrites OpenDocument files and slides so that their text says what anydoc drops of their formatting.

Raised text and the signs of symbol fonts are written out. Hidden text, hidden slides and speaker notes are removed,
and charts become tables.
"""

import io
import re
import zipfile
from collections import Counter
from pathlib import Path

from .charts import replace_charts
from .notation import LOWERED, RAISED, at_level, counted_in_font, is_private
from .office_hidden import empty, hide_beside_slide, hide_in_open_document, size_of_slides
from .office_xml import Element, attribute, parse_part, tag_of
from .output import Unreadable, open_office_file
from .slide_colours import Presentation, hide_unseen_in_open_slides

_SLIDE = re.compile(r"ppt/slides/[^/]*\.xml")
_MANIFEST = "META-INF/manifest.xml"
_MAX_ANCESTORS = 20
MAX_PART = 128 << 20
MAX_ELEMENTS = 2_000_000
"""anydoc refuses an XML file with more bytes or elements, but only after it has been parsed and rewritten here."""
_Properties = dict[str, str]


def rewritten(path: Path, lost: Counter[str]) -> bytes:
    """Return the XML parts of a file as a new archive. Raises :class:`Unreadable`."""
    from lxml import etree

    result = io.BytesIO()
    with open_office_file(path) as archive, zipfile.ZipFile(result, "w") as copy:
        names = archive.namelist()
        _check_parts(archive)
        lost["objects"] += _embedded_objects(archive)
        if _MANIFEST in names and parse_part(archive, _MANIFEST).find(".//{*}encryption-data") is not None:
            raise Unreadable(f"it is encrypted; save it as {path.suffix} without a password")
        slide_size = size_of_slides(archive)
        presentation = Presentation(archive)
        for name in dict.fromkeys(names):
            if name == "content.xml":
                root = parse_part(archive, name)
                sheets = [parse_part(archive, "styles.xml")] if "styles.xml" in names else []
                styles = _Styles([*sheets, root])
                hide_in_open_document(root, sheets, styles.of, lost)
                hide_unseen_in_open_slides(root, sheets, styles.of, lost)
                _rewrite_open_document(root, styles, lost, any(map(_paints, [*sheets, root])))
                copy.writestr(name, etree.tostring(root))
            elif _SLIDE.fullmatch(name):
                root = parse_part(archive, name)
                hide_beside_slide(root, slide_size, lost)
                _rewrite_slide(root, lost)
                presentation.hide_unseen(root, name, lost)
                replace_charts(root, archive, name, lost)
                lost["objects"] += len(root.xpath("//*[local-name() = 'graphicData'][contains(@uri, '/ole')]"))
                copy.writestr(name, etree.tostring(root))
            elif name.startswith("ppt/notesSlides/"):
                lost["notes"] += name.endswith(".xml") and _has_notes(parse_part(archive, name))
            elif name.endswith((".xml", ".rels", "mimetype")):
                copy.writestr(name, archive.read(name))
    return result.getvalue()


def _check_parts(archive: zipfile.ZipFile) -> None:
    for entry in archive.infolist():
        if entry.filename.endswith(".xml") and (entry.file_size > MAX_PART or _has_too_many_elements(archive, entry)):
            raise Unreadable(
                f"it has a part of more than {MAX_PART >> 20} MiB or {MAX_ELEMENTS:,} elements; divide it into "
                "smaller files"
            )


def _has_too_many_elements(archive: zipfile.ZipFile, entry: zipfile.ZipInfo) -> bool:
    with archive.open(entry) as part:
        blocks = iter(lambda: part.read(1 << 20), b"")
        return sum(block.count(b"<") - block.count(b"</") for block in blocks) > MAX_ELEMENTS


def _embedded_objects(archive: zipfile.ZipFile) -> int:
    """Count the charts, sheets and drawings in an OpenDocument file. Its formulas are read."""
    entries = parse_part(archive, _MANIFEST) if _MANIFEST in archive.NameToInfo else ()
    kinds = (attribute(entry, "media-type") or "" for entry in entries if attribute(entry, "full-path") != "/")
    return sum(kind.endswith((".chart", ".spreadsheet", ".graphics", ".text", ".oleobject")) for kind in kinds)


def _has_notes(page: Element) -> bool:
    return any((run.findtext("{*}t") or "").strip() for run in page.iterfind(".//{*}r"))


def _rewrite_slide(slide: Element, lost: Counter[str]) -> None:
    if slide.get("show") in ("0", "false"):
        lost["hidden"] += 1
        for shapes in slide.findall(".//{*}spTree"):
            empty(shapes)
    for properties in slide.findall(".//{*}cNvPr[@hidden='1']") + slide.findall(".//{*}cNvPr[@hidden='true']"):
        lost["hidden"] += 1
        empty(properties.getparent().getparent())
    for run in slide.iterfind(".//{*}r"):
        text, form = run.find("{*}t"), run.find("{*}rPr")
        if text is None or form is None or not text.text:
            continue
        font = form.find("{*}sym" if any(map(is_private, text.text)) else "{*}latin")
        shown = counted_in_font(text.text, "" if font is None else font.get("typeface", ""), lost)
        text.text = at_level(shown, _level(form.get("baseline", "")))


def _level(shift: str) -> str | None:
    """Return the level for a shift such as "30000", "-25%" or "super 58%"."""
    if shift.startswith("super") or re.match(r"[0.]*[1-9]", shift):
        return RAISED
    return LOWERED if shift.startswith("sub") or re.match(r"-[0.]*[1-9]", shift) else None


class _Styles:
    """The properties of the styles of an OpenDocument file, with those that they inherit."""

    def __init__(self, roots: list[Element]) -> None:
        styles = (style for root in roots for style in root.iterfind(".//{*}style"))
        self._styles = {attribute(style, "name"): style for style in styles}
        self._found: dict[str | None, _Properties] = {None: {}}

    def of(self, element: Element) -> _Properties:
        name = attribute(element, "style-name")
        if name not in self._found:
            properties: _Properties = {}
            style = self._styles.get(name)
            for _ in range(_MAX_ANCESTORS):
                if style is None:
                    break
                own = {key.rpartition("}")[2]: value for group in style for key, value in group.items()}
                properties = own | properties
                style = self._styles.get(attribute(style, "parent-style-name") or "")
            self._found[name] = properties
        return self._found[name]


def _paints(root: Element) -> bool:
    """Return whether a part has slides, shapes or a coloured ground, on which white text can be seen."""
    if next(root.iter("{*}page", "{*}frame", "{*}custom-shape", "{*}rect"), None) is not None:
        return True
    grounds = root.xpath("//@*[local-name() = 'background-color' or local-name() = 'fill']")
    return not {"transparent", "#ffffff", "none"}.issuperset(grounds)


def _rewrite_open_document(root: Element, styles: _Styles, lost: Counter[str], is_painted: bool) -> None:
    def shown(text: str | None, form: _Properties) -> str | None:
        if text and not is_painted and form.get("color", "").lower() == "#ffffff":
            lost["hidden"] += not text.isspace()
            return " "
        font = re.sub(r"(?<=[a-z])\d$", "", form.get("font-name", ""))  # A second use of Symbol is named Symbol1.
        return text and at_level(counted_in_font(text, font, lost), _level(form.get("text-position", "")))

    def rewrite(element: Element, outer: _Properties) -> None:
        tag = tag_of(element)
        own = styles.of(element)
        is_text = tag in ("p", "h", "span", "section")
        is_hidden = is_text and "none" in (own.get("display"), attribute(element, "display"))
        if is_hidden or own.get("visibility") == "hidden":
            lost["hidden"] += 1
            empty(element)
        elif tag == "notes":
            lost["notes"] += any("".join(line.itertext()).strip() for line in element.iterfind(".//{*}p"))
            empty(element)
        elif tag in ("annotation", "tracked-changes"):
            empty(element)
        form = outer | own if tag in ("span", "a") else own if tag in ("p", "h") else {}
        element.text = shown(element.text, form)
        for child in element:
            rewrite(child, form)
            child.tail = shown(child.tail, form)

    for body in root.iterfind("{*}body"):
        rewrite(body, {})
