"""Empties the text of a slide that has the colour of its ground, is transparent, or lies under an opaque rectangle.

A colour is six hex digits. Text stays wherever its colour or its ground is not plain, as on a picture.
"""

import functools
import posixpath
import re
import zipfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from .office_hidden import Box, box_on_page, box_on_slide
from .office_xml import Element, attribute, parse_part, tag_of
from .output import MIN_CHANGE, Unreadable

CLEAR, UNKNOWN, WHITE = "clear", "unknown", "ffffff"
MAX_SHAPES = 5000
"""The most shapes with text on a slide. Each is compared with all others."""
_FILLS = ("noFill", "solidFill", "gradFill", "blipFill", "pattFill", "grpFill")
_StyleOf = Callable[[Element], dict[str, str]]


class _Shape(NamedTuple):
    element: Element
    box: Box | None
    fill: str
    is_rectangle: bool
    """Whether it fills its whole box, all the time."""


def _grounds(shapes: Sequence[_Shape], position: int, page: str) -> set[str]:
    """Return the colours that may lie behind the text of a shape, or none if it is covered."""
    box = shapes[position].box
    if box and (box.left == box.right or box.top == box.bottom):  # Its text reaches beyond it.
        box = None

    def is_within(other: _Shape) -> bool:
        return other.is_rectangle and box is not None and other.box is not None and other.box.holds(box)

    if any(is_within(other) and other.fill not in (CLEAR, UNKNOWN) for other in shapes[position + 1 :]):
        return set()
    grounds = set()
    for other in reversed(shapes[: position + 1]):
        is_apart = box is not None and other.box is not None and not other.box.meets(box)
        if other.fill != CLEAR and not is_apart:
            grounds.add(other.fill)
            if other is shapes[position] or is_within(other):
                return grounds
    return grounds | {page}


def _is_unseen(colour: str, grounds: set[str]) -> bool:
    return colour == CLEAR or all(_is_alike(colour, ground) for ground in grounds)


def _is_alike(first: str, second: str) -> bool:
    if not re.fullmatch("[0-9a-f]{12}", first + second):
        return False
    return all(abs(a - b) <= MIN_CHANGE for a, b in zip(bytes.fromhex(first), bytes.fromhex(second), strict=True))


def _with_text(shapes: Sequence[_Shape], start: int) -> list[int]:
    positions = [at for at in range(start, len(shapes)) if "".join(shapes[at].element.itertext()).strip()]
    if len(positions) > MAX_SHAPES:
        raise Unreadable(f"a slide has more than {MAX_SHAPES:,} texts; divide it")
    return positions


class Presentation:
    """The layouts, masters and themes of a PowerPoint file, which its slides share."""

    def __init__(self, archive: zipfile.ZipFile) -> None:
        self._archive = archive
        self._part = functools.cache(functools.partial(parse_part, archive))

    def _linked(self, name: str, kind: str) -> str:
        folder, base = posixpath.split(name)
        links = f"{folder}/_rels/{base}.rels"
        for link in self._part(links) if links in self._archive.NameToInfo else ():
            target = posixpath.normpath(posixpath.join(folder, link.get("Target", ""))).lstrip("/")
            if link.get("Type", "").endswith(f"/{kind}") and target in self._archive.NameToInfo:
                return target
        return ""

    def hide_unseen(self, slide: Element, name: str, lost: Counter[str]) -> None:
        """Empty the text that cannot be seen on the slide with this name."""
        layout = self._linked(name, "slideLayout")
        master = self._linked(layout, "slideMaster")
        theme = self._linked(master, "theme")
        sheets = [slide, *(self._part(part) for part in (layout, master) if part)]
        _Slide(sheets, self._part(theme) if theme else None).hide_unseen(lost)


def _first(elements: Sequence[Element], path: str) -> Element:
    return next((found for element in elements for found in element.iterfind(path)), None)


class _Slide:
    """``sheets`` are a slide of PowerPoint, its layout and its master. The first that states something counts."""

    def __init__(self, sheets: list[Element], theme: Element) -> None:
        self._sheets = sheets
        self._theme = [] if theme is None else [theme]
        mappings = (found for sheet in sheets for found in sheet.iter("{*}overrideClrMapping", "{*}clrMap"))
        self._names = dict(next(mappings, {}).items())
        self._animated = {target.get("spid") for target in sheets[0].iter("{*}spTgt")}

    def hide_unseen(self, lost: Counter[str]) -> None:
        slide, *templates = self._sheets
        # A placeholder of a template is not drawn.
        below = [shape for sheet in reversed(templates) for shape in self._shapes(sheet)]
        below = [shape for shape in below if shape.element.find("*/*/{*}ph") is None]
        shapes = [*below, *self._shapes(slide)]
        page = self._background()
        for position in _with_text(shapes, len(below)):
            shape = shapes[position].element
            # A cell of a table has a fill of its own, so what lies under the table is looked up without it.
            is_table = tag_of(shape) == "graphicFrame"
            seen = [*shapes[:position], shapes[position]._replace(fill=CLEAR), *shapes[position + 1 :]]
            grounds = _grounds(seen if is_table else shapes, position, page)
            for run in shape.iter("{*}r", "{*}fld"):
                text = run.find("{*}t")
                own = self._ground_of_cell(run) if is_table and grounds else CLEAR
                if text is not None and _is_unseen(self._ink(run, shape), grounds if own == CLEAR else {own}):
                    lost["hidden"] += bool((text.text or "").strip())
                    text.text = " "

    def _background(self) -> str:
        background = _first(self._sheets, "{*}cSld/{*}bg/*")
        if background is None:
            return WHITE
        if tag_of(background) == "bgPr":
            return self._fill(background) or UNKNOWN
        styles = _first(self._theme, ".//{*}bgFillStyleLst/*")
        is_plain = background.get("idx") == "1001" and (styles is None or tag_of(styles) == "solidFill")
        return self._colour(background) if is_plain else UNKNOWN

    def _shapes(self, sheet: Element) -> Iterator[_Shape]:
        for shape in sheet.iter("{*}sp", "{*}pic", "{*}graphicFrame"):
            if not len(shape):  # It has been emptied.
                continue
            lineage = [shape, *self._placeholders(shape)]
            box = next(filter(None, map(box_on_slide, lineage)), None)
            fills = (self._fill(properties) for each in lineage for properties in each.iterfind("{*}spPr"))
            reference = _first(lineage, "{*}style/{*}fillRef")
            is_styled = reference is not None and reference.get("idx") != "0"
            fill = next(filter(None, fills), self._colour(reference) if is_styled else CLEAR)
            is_still = not any(each.get("id") in self._animated for each in self._identities(shape))
            is_upright = not shape.xpath("ancestor-or-self::*/*/*[local-name() = 'xfrm'][@rot != 0]")
            is_rectangle = shape.find("{*}spPr/{*}prstGeom[@prst='rect']") is not None and is_still and is_upright
            yield _Shape(shape, box, fill if tag_of(shape) == "sp" else UNKNOWN, is_rectangle)

    @staticmethod
    def _identities(shape: Element) -> list[Element]:
        return [found for each in (shape, *shape.iterancestors("{*}grpSp")) for found in each.iterfind("*/{*}cNvPr")]

    def _placeholders(self, shape: Element) -> Iterator[Element]:
        """Yield the shapes of the layout and the master from which a placeholder inherits."""
        own = shape.find("*/*/{*}ph")
        for sheet, (key, default) in zip(self._sheets[1:], (("idx", "0"), ("type", "body")), strict=False):
            marks = () if own is None else sheet.iterfind(".//{*}sp/*/*/{*}ph")
            found = next((mark for mark in marks if mark.get(key, default) == own.get(key, default)), None)
            if found is not None:
                own = found
                yield found.getparent().getparent().getparent()

    def _ground_of_cell(self, run: Element) -> str:
        cell = next(run.iterancestors("{*}tc"), None)
        if cell is None:
            return UNKNOWN
        is_styled = next(cell.iterancestors("{*}tbl")).find("{*}tblPr/*") is not None
        return self._fill(cell.find("{*}tcPr")) or (UNKNOWN if is_styled else CLEAR)

    def _ink(self, run: Element, shape: Element) -> str:
        form = run.find("{*}rPr")
        marks = () if form is None else ("{*}highlight", "{*}hlinkClick", "{*}ln/{*}solidFill", "{*}effectLst/*")
        if any(form.find(mark) is not None for mark in marks):
            return UNKNOWN
        paragraph = run.getparent().find("{*}pPr")
        level = 1 + int(0 if paragraph is None else paragraph.get("lvl", 0))
        default = f"{{*}}txBody/{{*}}lstStyle/{{*}}lvl{level}pPr/{{*}}defRPr"
        if stated := self._fill(form) or self._fill(shape.find(default)):
            return stated
        if (reference := shape.find("{*}style/{*}fontRef")) is not None:
            return self._colour(reference)
        return next(filter(None, (self._fill(each.find(default)) for each in self._placeholders(shape))), UNKNOWN)

    def _fill(self, properties: Element) -> str | None:
        """Return the colour that some properties state, or None if they inherit it."""
        fill = next((child for child in (() if properties is None else properties) if tag_of(child) in _FILLS), None)
        if fill is None:
            return None
        if tag_of(fill) == "solidFill":
            return self._colour(fill)
        return CLEAR if tag_of(fill) == "noFill" else UNKNOWN

    def _colour(self, holder: Element) -> str:
        colour = None if holder is None else holder.find("*")
        if colour is None:
            return UNKNOWN
        if colour.find("{*}alpha[@val='0']") is not None:
            return CLEAR
        if any(change.get("val") != "100000" for change in colour):  # It is lighter, darker or translucent.
            return UNKNOWN
        value = colour.get("lastClr") or colour.get("val", "")
        if tag_of(colour) == "schemeClr":
            entries = (entry for theme in self._theme for entry in theme.iterfind(".//{*}clrScheme/*"))
            entry = next((entry for entry in entries if tag_of(entry) == self._names.get(value, value)), None)
            return UNKNOWN if entry is None or entry.find("{*}schemeClr") is not None else self._colour(entry)
        return {"white": WHITE, "black": "000000"}.get(value, value.lower() or UNKNOWN)


def hide_unseen_in_open_slides(root: Element, sheets: list[Element], style_of: _StyleOf, lost: Counter[str]) -> None:
    """Empty the text that cannot be seen on the slides in ``content.xml``. ``sheets`` hold their masters."""
    masters = {attribute(master, "name"): master for sheet in sheets for master in sheet.iter("{*}master-page")}
    for page in root.iterfind("{*}body/*/{*}page"):
        master = masters.get(attribute(page, "master-page-name"))
        templates = [] if master is None else [master]
        animated = {attribute(each, "targetElement") for each in page.iter("{*}*")} - {None}
        below = [shape for template in templates for shape in _open_shapes(template, style_of, animated)]
        shapes = [*below, *_open_shapes(page, style_of, animated)]
        fills = (_open_fill(style_of(sheet), CLEAR) for sheet in (page, *templates))
        background = next((fill for fill in fills if fill != CLEAR), WHITE)
        for position in _with_text(shapes, len(below)):
            shape = shapes[position].element
            _hide_open_text(shape, {}, _grounds(shapes, position, background), style_of, lost)


def _open_fill(style: dict[str, str], default: str) -> str:
    kind = style.get("fill")
    if kind == "solid" and style.get("opacity", "100%") == "100%" and not style.get("opacity-name"):
        return style.get("fill-color", UNKNOWN).removeprefix("#").lower()
    return {None: default, "none": CLEAR}.get(kind, UNKNOWN)


def _open_shapes(parent: Element, style_of: _StyleOf, animated: set[str | None]) -> Iterator[_Shape]:
    for shape in parent.iterchildren("{*}*"):
        tag = tag_of(shape)
        if tag in ("g", "a"):
            yield from _open_shapes(shape, style_of, animated)
        elif attribute(shape, "width") is not None:
            is_text_box = tag == "frame" and shape.find("{*}text-box") is not None
            fill = _open_fill(style_of(shape), CLEAR if is_text_box else UNKNOWN)
            forms = {attribute(form, "type") for form in shape.iterfind("{*}enhanced-geometry")}
            is_square = tag in ("rect", "frame") or bool(forms & {"rectangle", "ooxml-rect"})
            is_still = attribute(shape, "transform") is None and attribute(shape, "id") not in animated
            is_picture = tag == "frame" and not is_text_box
            yield _Shape(shape, box_on_page(shape), UNKNOWN if is_picture else fill, is_square and is_still)


def _hide_open_text(
    element: Element, outer: dict[str, str], grounds: set[str], style_of: _StyleOf, lost: Counter[str]
) -> None:
    form = outer | style_of(element)
    is_marked = form.get("background-color", "transparent") != "transparent"
    is_automatic = form.get("use-window-font-color") == "true" and "color" not in style_of(element)
    colour = UNKNOWN if is_marked or is_automatic else form.get("color", UNKNOWN).removeprefix("#").lower()
    is_unseen = _is_unseen(colour, grounds)

    def shown(text: str | None) -> str | None:
        if not is_unseen or not text or text.isspace():
            return text
        lost["hidden"] += 1
        return " "

    element.text = shown(element.text)
    for child in element:
        _hide_open_text(child, form, grounds, style_of, lost)
        child.tail = shown(child.tail)
