"""Recognises the elements of a page that cannot be seen: transparent, tiny, clipped, covered or far away."""

import re
from collections.abc import Callable
from typing import Any

from tinycss2.color4 import parse_color

from .office_hidden import Box
from .office_xml import Element
from .output import MIN_CHANGE

Style = dict[str, str]
WHITE_PAGE = {"ground": "white"}
"""The style around a page. The key "ground" is the plain colour behind an element, if that is known."""
_FAINT = re.compile(r"(.*opacity\()?(0|0?\.0([0-4][0-9]*)?|[0-4]%)(\).*)?")
_TINY = re.compile(r"(0*\.?0+[a-z%]*|1p[xt])(/.*)?")
_FAR = re.compile(r"-(?:999|[0-9]{4,})[a-z%]+")
_CUT_AWAY = re.compile(r"rect\(([01](px)?[ ,]*){4}\)|inset\((50|100)%\)|circle\(0(px|%)?\)")
_SHRUNK = re.compile(r"scale[xy]?\(0(, ?0)?\)")
_UNSET = ("none", "static", "normal", "initial", "transparent", "0 0")
_EFFECTS = (
    "background-image", "position", "text-shadow", "-webkit-text-stroke", "-webkit-text-fill-color", "box-shadow",
    "filter", "mix-blend-mode", "color-scheme",
)  # fmt: skip
"""With these, the colours of an element do not tell how its text looks."""
_REVEALED = re.compile(r"data-(aos|w-id|sal|scroll|animat|framer)")
"""The attributes of libraries that fade an element in when the reader scrolls to it."""
_SEE_THROUGH = ("transform", "transition", "animation", "filter", "mix-blend-mode", "mask", "clip", "clip-path")
"""With these, a box may move away or let something show."""
_LIFTING = ("position", "z-index", "isolation", "will-change", "opacity", *_SEE_THROUGH)
"""With these, an element may be painted above a positioned box."""
_MAX_COVERS = 100
_UNKNOWN_SIZE = 1e9
"""Stands for the pixels of a box that its content sizes. Only a length in per cent reaches its far side."""


def is_concealed(element: Element, style: Style, *, has_scripts: bool) -> bool:
    """Return whether nothing within an element can be seen, once the page has faded its parts in."""
    is_afloat = style.get("position") in ("absolute", "fixed")
    offsets = [style.get(side, "") for side in ("left", "top", "right")]
    if any(_FAR.fullmatch(offset) and (is_afloat or offset.startswith("-999")) for offset in offsets):
        return style.get("position", "static") != "static"
    if _FAR.fullmatch(style.get("text-indent", "")) or (is_afloat and _CUT_AWAY.fullmatch(style.get("clip", ""))):
        return True
    is_flat = any(_TINY.fullmatch(style.get(size, "")) for size in ("height", "max-height", "width", "max-width"))
    # A box for a video or a card has no height, and gets its room from a padding in per cent.
    has_room = "ratio" in style or "min-height" in style or "flex" in style or element.tag in ("td", "th")
    if is_flat and not has_room and style.get("overflow") in ("hidden", "clip"):
        return True
    fades = {"opacity": _FAINT, "filter": _FAINT, "transform": _SHRUNK, "clip-path": _CUT_AWAY}
    if _is_set(style, "animation") or not any(fade.fullmatch(style.get(name, "")) for name, fade in fades.items()):
        return False
    # In the flow of a page, it would leave a hole. A tooltip or a dialog floats above the page instead.
    may_move = _is_set(style, "transition") or _is_set(style, "transform") or any(map(_REVEALED.match, element.keys()))
    return not (has_scripts and may_move and not is_afloat)


def covered_parts(parent: Element, style_of: Callable[[Element], Style]) -> set[Element]:
    """Return the children that lie under an opaque sibling, and ``parent`` if its own text does.

    No page is laid out here. So a sibling counts if it fills ``parent``, or if both state their places.
    """
    children = [child for child in parent if isinstance(child.tag, str)]
    outer = style_of(parent)
    width, height = (_pixels(outer.get(size, ""), 0) or _UNKNOWN_SIZE for size in ("width", "height"))
    whole = Box(0, 0, width, height)
    layers = {child: (_number(style_of(child).get("z-index", "")), order) for order, child in enumerate(children)}
    boxes = {child: box for child in children if (box := _box_of(style_of(child), whole))}
    covered: set[Element] = set()
    for cover in [child for child in boxes if _is_opaque(style_of(child))][-_MAX_COVERS:]:
        is_filling = boxes[cover].holds(whole) and _is_set(outer, "position") and layers[cover][0] >= 0
        if is_filling:
            covered.add(parent)
        for child in children:
            is_within = is_filling or (child in boxes and boxes[cover].holds(boxes[child]))
            if not is_within or child is cover:
                continue
            if _is_set(style_of(child), "position"):
                is_below = layers[child] < layers[cover]
                lifting: tuple[str, ...] = ("z-index", "transform", "transition", "animation")
                parts = child.iterdescendants("*")
            else:
                is_below = True
                lifting = _LIFTING
                parts = child.iter("*")
            if is_below and not any(_is_set(style_of(part), name) for part in parts for name in lifting):
                covered.add(child)
    return covered


def _is_opaque(style: Style) -> bool:
    colour = _colour(style.get("background-color", ""))
    is_shown = style.get("display") != "none" and style.get("visibility", "visible") == "visible"
    is_plain = style.get("opacity", "1") == "1" and not any(_is_set(style, name) for name in _SEE_THROUGH)
    return colour is not None and colour.alpha == 1 and is_shown and is_plain


def _box_of(style: Style, whole: Box) -> Box | None:
    """Return where an absolutely positioned element lies, if its style tells."""
    if style.get("position") != "absolute":
        return None
    across = _extent(style, "left", "width", "right", whole.right)
    down = _extent(style, "top", "height", "bottom", whole.bottom)
    return Box(across[0], down[0], across[1], down[1]) if across and down else None


def _extent(style: Style, near: str, size: str, far: str, whole: float) -> tuple[float, float] | None:
    start, length, margin = (_pixels(style.get(name, ""), whole) for name in (near, size, far))
    if start is not None and length is not None:
        return start, start + length
    return None if start is None or margin is None else (start, whole - margin)


def _pixels(length: str, whole: float) -> float | None:
    found = re.fullmatch(r"(-?\d+(?:\.\d+)?)(px|pt|%|)", length)
    return float(found[1]) * {"%": whole / 100, "pt": 4 / 3}.get(found[2], 1) if found else None


def _number(value: str) -> float:
    return _pixels(value, 0) or 0


def has_invisible_font(style: Style) -> bool:
    """Return whether the text of an element itself is hidden, tiny, transparent or in the colour of its ground."""
    if style.get("visibility") in ("hidden", "collapse") or _TINY.fullmatch(style.get("font-size", "")):
        return True
    colour = _colour(style.get("color", ""))
    if colour is None or "is-painted" in style:
        return False
    ground = _colour(style.get("ground", ""))
    if ground is None or ground.alpha < 1 or not colour.space == ground.space == "srgb":
        return colour.alpha == 0 or colour == ground
    changes = (
        abs((own or 0) - (other or 0)) for own, other in zip(colour.coordinates, ground.coordinates, strict=True)
    )
    return 255 * colour.alpha * max(changes) <= MIN_CHANGE


def colours_of(element: Element, style: Style, outer: Style) -> Style:
    """Return the "ground" of an element, and "is-painted" if a background or an outline draws its letters."""
    if "is-painted" in outer or any(_is_set(style, name) for name in ("background-clip", "-webkit-text-stroke")):
        return {"is-painted": ""}
    has_own_look = element.get("background") or element.tag in ("button", "mark")
    if has_own_look or "grid" in style.get("display", "") or any(_is_set(style, name) for name in _EFFECTS):
        return {}
    own = style.get("background-color", element.get("bgcolor", "none").lower())
    ground = outer.get("ground") if own in _UNSET else own
    return {"ground": ground} if ground else {}


def _is_set(style: Style, name: str) -> bool:
    return style.get(name, "none") not in _UNSET


def _colour(value: str) -> Any:
    """Return a colour in a form that can be compared, or None if it depends on something else, as a variable does."""
    colour = parse_color(value) if value else None
    return None if isinstance(colour, str) else colour
