"""Recognises the elements of a page that are laid out but cannot be seen: transparent, tiny, clipped or far away."""

import re
from typing import Any

from tinycss2.color4 import parse_color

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
