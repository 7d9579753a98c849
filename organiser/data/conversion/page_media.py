"""Decides the media queries of style sheets for a window on a desktop's screen."""

import operator
import re

_PIXELS = {"width": 1280, "height": 720}
_FEATURES = {
    "orientation": "landscape",
    "hover": "hover",
    "pointer": "fine",
    "scripting": "enabled",
    "forced-colors": "none",
    "prefers-color-scheme": "light",
    "prefers-reduced-motion": "no-preference",
}
_TYPES = {"": True, "all": True, "screen": True}
_COMPARISONS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge, "=": operator.eq}
_LENGTH = re.compile(r"([0-9]{1,6}(?:\.[0-9]+)?)(px|r?em|)")


def suits_screen(media: str) -> bool | None:
    """Return whether a list of media queries holds, or None if it asks for something that is not known."""
    answers = {_query(query.strip()) for query in " ".join(media.lower().split()).split(",")}
    return True if True in answers else None if None in answers else False


def _query(query: str) -> bool | None:
    conditions = re.split(r"(?<=[ )])and ", query.removeprefix("only ").removeprefix("not "))
    answers = {_holds(condition.replace(" ", "")) for condition in conditions}
    if None in answers and False not in answers:
        return None
    return (False not in answers) != query.startswith("not ")


def _holds(condition: str) -> bool | None:
    if not condition.startswith("("):
        return _TYPES.get(condition, False)
    condition = condition[1:-1].replace("device-", "")
    name, _, value = condition.partition(":")
    if name in _FEATURES and value:
        return _FEATURES[name] == value
    if name.startswith(("min-", "max-")):
        condition = name[4:] + (">=" if name.startswith("min-") else "<=") + value
    terms = re.split("([<>]=?|=)", condition)  # Such as 40em<=width<60em.
    sizes = [size for size in map(_pixels, terms[::2]) if size is not None]
    if len(terms) == 1 or len(sizes) < len(terms[::2]):
        return None
    return all(_COMPARISONS[sign](sizes[at], sizes[at + 1]) for at, sign in enumerate(terms[1::2]))


def _pixels(term: str) -> float | None:
    if length := _LENGTH.fullmatch(term):
        return float(length[1]) * (16 if length[2].endswith("em") else 1)
    return _PIXELS.get(term)
