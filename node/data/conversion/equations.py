"""Writes an equation of Word on one line, such as ``1/2`` or ``√(a²+b²)``."""

from __future__ import annotations

import re
from collections.abc import Callable

from .notation import LOWERED, RAISED, at_level
from .office_xml import Element, children, is_on, setting, tag_of

STRUCTURES = frozenset(
    {"f", "sSup", "sSub", "sSubSup", "sPre", "rad", "d", "nary", "func", "limLow", "limUpp", "acc", "bar", "m", "eqArr"}
)


def linear(element: Element, text_of: Callable[[Element], str]) -> str:
    """Return the text of one of the :data:`STRUCTURES`. ``text_of`` gives the text inside an element."""
    tag = tag_of(element)

    def part(name: str) -> str:
        return "".join(map(text_of, children(element, name)))

    def option(name: str, default: str) -> str:
        value = setting(element, f"{tag}Pr", name)
        return default if value is None else value

    def limits() -> str:
        return at_level(part("sub"), LOWERED) + at_level(part("sup"), RAISED)

    match tag:
        case "f":
            bar = "¦" if option("type", "bar") == "noBar" else "/"
            fraction = _grouped(part("num")) + bar + _grouped(part("den"))
            # 1½ is not 11/2, and ½x is not 1/2x.
            before = " " if _has_structure_or_run(element.getprevious()) else ""
            after = " " if _has_structure_or_run(element.getnext()) else ""
            return before + fraction + after
        case "sPre":
            return limits() + part("e")
        case "rad":
            degree = "" if is_on(element, "radPr", "degHide") else part("deg")
            return f"{at_level(degree, RAISED)}√({part('e')})"
        case "d":
            items = option("sepChr", "|").join(map(text_of, children(element, "e")))
            return option("begChr", "(") + items + option("endChr", ")")
        case "nary":
            return f"{option('chr', '∫')}{limits()} {part('e')}"
        case "func":
            return f"{part('fName')} {part('e')}"
        case "limLow" | "limUpp":
            return part("e") + at_level(part("lim"), LOWERED if tag == "limLow" else RAISED)
        case "acc":
            return _grouped(part("e")) + option("chr", "\u0302")
        case "bar":
            line = "\u0305" if option("pos", "bot") == "top" else "\u0332"
            return "".join(character + line for character in part("e"))
        case "m":
            return "; ".join(", ".join(map(text_of, children(row, "e"))) for row in children(element, "mr"))
        case "eqArr":
            return "; ".join(map(text_of, children(element, "e")))
    base = part("e")
    return (f"({base})" if "/" in base and not base.endswith(")") else base) + limits()


def _grouped(text: str) -> str:
    return text if re.fullmatch(r"[\d.,]+|\w|\([^()]*\)", text) else f"({text})"


def _has_structure_or_run(element: Element) -> bool:
    return element is not None and tag_of(element) in {"r", *STRUCTURES}
