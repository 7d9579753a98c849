"""Empties what an office file holds but does not show: text that a field hides, and shapes beside the slide."""

import math
import re
import zipfile
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from .office_xml import Element, attribute, parse_part, tag_of

_PER_INCH = {"in": 1, "cm": 2.54, "mm": 25.4, "pt": 72, "pc": 6, "px": 96}
_LENGTH = re.compile(r"(-?[0-9.]+)(in|cm|mm|pt|pc|px)")
_PLACEMENT = re.compile(r"(?:skewX ?\([^)]*\) *)?(?:rotate ?\((\S+)\) *)?translate ?\((\S+?)[ ,]+(\S+)\)")
_TERM = r'(?:"[^"]*"|[\w.]+)'
_CONDITION = re.compile(rf"(?i)(?:\w+:)?\s*(!|not\s)?\s*({_TERM})(?:\s*(==|!=|\seq\s|\sneq\s)\s*({_TERM}))?\s*")


class Size(NamedTuple):
    width: float
    height: float


_Point = tuple[float, float]


class Box(NamedTuple):
    """An upright rectangle."""

    left: float
    top: float
    right: float
    bottom: float

    @classmethod
    def around(cls, corners: list[_Point]) -> Box:
        xs, ys = zip(*corners, strict=True)
        return cls(min(xs), min(ys), max(xs), max(ys))

    def holds(self, other: Box) -> bool:
        is_across = self.left <= other.left and other.right <= self.right
        return is_across and self.top <= other.top and other.bottom <= self.bottom

    def meets(self, other: Box) -> bool:
        return (
            self.left < other.right and other.left < self.right and self.top < other.bottom and other.top < self.bottom
        )


def empty(element: Element) -> None:
    element.text = None
    del element[:]


def _is_beside(box: Box, slide: Size) -> bool:
    is_before = (box.right <= 0 and box.left < 0) or (box.bottom <= 0 and box.top < 0)
    return is_before or box.left >= slide.width or box.top >= slide.height


def _turned(point: _Point, angle: float) -> _Point:
    """Turn a point clockwise around the origin, by an angle in radians."""
    x, y = point
    return x * math.cos(angle) - y * math.sin(angle), x * math.sin(angle) + y * math.cos(angle)


def size_of_slides(archive: zipfile.ZipFile) -> Size | None:
    """Return the size of the slides of a PowerPoint file, if it states one."""
    name = "ppt/presentation.xml"
    size = parse_part(archive, name).find("{*}sldSz") if name in archive.NameToInfo else None
    return None if size is None else Size(*_pair(size, "cx", "cy"))


def _pair(element: Element, first: str, second: str) -> _Point:
    return (0, 0) if element is None else (float(element.get(first, 0)), float(element.get(second, 0)))


def hide_beside_slide(slide: Element, size: Size | None, lost: Counter[str]) -> None:
    """Empty the shapes of a PowerPoint slide that lie wholly outside it."""
    for shape in list(slide.iter("{*}sp", "{*}graphicFrame")) if size else ():
        box = box_on_slide(shape)
        if box and size and _is_beside(box, size):
            lost["beside"] += tag_of(shape) == "graphicFrame" or bool("".join(shape.itertext()).strip())
            empty(shape)


def box_on_slide(shape: Element) -> Box | None:
    """Return the box around a shape of PowerPoint, or None for a placeholder that stands where its layout puts it."""
    frame = next(iter(shape.findall("{*}spPr/{*}xfrm") + shape.findall("{*}xfrm")), None)
    if frame is None:
        return None
    corners = [_placed((x, y), frame) for x in (0, 1) for y in (0, 1)]
    for group in shape.iterancestors("{*}grpSp"):
        frame = group.find("{*}grpSpPr/{*}xfrm")
        if frame is not None:
            corners = [_placed(_within_group(corner, frame), frame) for corner in corners]
    return Box.around(corners)


def _within_group(point: _Point, frame: Element) -> _Point:
    """Return a point of a group's own coordinates as shares of the group's width and height."""
    has_own = frame.find("{*}chExt") is not None
    left, top = _pair(frame.find("{*}chOff" if has_own else "{*}off"), "x", "y")
    width, height = _pair(frame.find("{*}chExt" if has_own else "{*}ext"), "cx", "cy")
    return (point[0] - left) / (width or 1), (point[1] - top) / (height or 1)


def _placed(shares: _Point, frame: Element) -> _Point:
    """Return where the point at these shares of a frame's width and height is. A frame turns around its middle."""
    left, top = _pair(frame.find("{*}off"), "x", "y")
    width, height = _pair(frame.find("{*}ext"), "cx", "cy")
    across, down = (-1 if frame.get(flip) in ("1", "true") else 1 for flip in ("flipH", "flipV"))
    angle = math.radians(float(frame.get("rot", 0)) / 60_000)
    x, y = _turned(((shares[0] - 0.5) * width * across, (shares[1] - 0.5) * height * down), angle)
    return left + width / 2 + x, top + height / 2 + y


def hide_in_open_document(
    root: Element, sheets: list[Element], style_of: Callable[[Element], dict[str, str]], lost: Counter[str]
) -> None:
    """Empty what fields, conditions and layers hide in ``content.xml``, and the shapes beside its slides."""
    layers = (layer for sheet in sheets for layer in sheet.iter("{*}layer"))
    hidden_layers = {attribute(layer, "name") for layer in layers if attribute(layer, "display") in ("none", "printer")}

    variables: dict[str, str] = {}

    def is_hidden_by(condition: str | None) -> bool:
        holds = _holds(condition, variables)
        lost["conditional"] += holds is None
        return holds is not False

    def is_hidden(element: Element) -> bool:
        tag, style = tag_of(element), style_of(element)
        display = attribute(element, "display")
        if tag in ("hidden-paragraph", "hidden-text") or display == "condition":
            stored = attribute(element, "is-hidden")  # LibreOffice does not always store it.
            return stored == "true" if stored else is_hidden_by(attribute(element, "condition"))
        if style.get("display") == "condition":
            return is_hidden_by(style.get("condition"))
        if tag == "table":
            return style.get("display") == "false"
        is_collapsed = attribute(element, "visibility") in ("collapse", "filter")
        is_on_hidden_layer = (attribute(element, "layer") or "") in hidden_layers
        return display in ("none", "printer") or is_collapsed or is_on_hidden_layer

    for body in root.iterfind("{*}body"):
        for element in list(body.iter("{*}*")):
            if tag_of(element) in ("variable-set", "user-field-decl"):
                variables[(attribute(element, "name") or "").lower()] = _stored_value(element)
            if is_hidden(element):
                hides_paragraph = tag_of(element) == "hidden-paragraph"
                target = next(element.iterancestors("{*}p", "{*}h"), element) if hides_paragraph else element
                lost["hidden"] += bool("".join(target.itertext()).strip())
                empty(target)
            elif tag_of(element) == "hidden-text" and not element.text:
                element.text = attribute(element, "string-value")
        sizes = _page_sizes(sheets)
        for page in body.iter("{*}page"):
            if size := sizes.get(attribute(page, "master-page-name")):
                _hide_beside_page(page, size, lost)


def _holds(condition: str | None, variables: dict[str, str]) -> bool | None:
    """Evaluate a condition with one value or one comparison, such as ``draft == 1``. Return None for any other."""
    if not condition:
        return False
    found = _CONDITION.fullmatch(condition)
    if found is None or (found[1] and found[3]):
        return None
    negation, first, sign, second = found.groups()
    left, right = (_value(term, variables) for term in (first, second or "0"))
    if left is None or right is None or type(left) is not type(right):
        return None
    wants_equal = bool(negation) or (sign or "").strip().lower() in ("==", "eq")
    return (left == right) == wants_equal


def _value(term: str, variables: dict[str, str]) -> float | str | None:
    term = variables.get(term.lower(), term)
    if term.startswith('"'):
        return term[1:-1]
    if re.fullmatch(r"-?[0-9]+(\.[0-9]+)?", term):
        return float(term)
    return {"true": 1.0, "false": 0.0}.get(term.lower())


def _stored_value(variable: Element) -> str:
    """Return the value of a variable as a term of a condition."""
    number = attribute(variable, "value") or attribute(variable, "boolean-value")
    return number or '"' + (attribute(variable, "string-value") or variable.text or "") + '"'


def _inches(length: str | None) -> float:
    found = _LENGTH.fullmatch(length or "")
    return float(found[1]) / _PER_INCH[found[2]] if found else 0


def _page_sizes(sheets: list[Element]) -> dict[str | None, Size]:
    """Return the size of the slides by the name of their master."""
    sizes = {}
    for sheet in sheets:
        layouts = {}
        for properties in sheet.iterfind(".//{*}page-layout/{*}page-layout-properties"):
            size = Size(_inches(attribute(properties, "page-width")), _inches(attribute(properties, "page-height")))
            layouts[attribute(properties.getparent(), "name")] = size
        for master in sheet.iter("{*}master-page"):
            size = layouts.get(attribute(master, "page-layout-name"), Size(0, 0))
            if all(size):
                sizes[attribute(master, "name")] = size
    return sizes


def _hide_beside_page(parent: Element, size: Size, lost: Counter[str]) -> None:
    for shape in parent:
        if tag_of(shape) in ("g", "a"):  # The shapes of a group have the page's coordinates.
            _hide_beside_page(shape, size, lost)
            continue
        if _is_beside(box_on_page(shape), size):
            lost["beside"] += bool("".join(shape.itertext()).strip())
            empty(shape)


def box_on_page(shape: Element) -> Box:
    """Return the box around a shape of OpenDocument, in inches."""
    left, top, width, height = (_inches(attribute(shape, name)) for name in ("x", "y", "width", "height"))
    corners = [(left + x, top + y) for x in (0, width) for y in (0, height)]
    if placement := _PLACEMENT.fullmatch(attribute(shape, "transform") or ""):
        turned = (_turned(corner, -float(placement[1] or 0)) for corner in corners)
        corners = [(x + _inches(placement[2]), y + _inches(placement[3])) for x, y in turned]
    return Box.around(corners)
