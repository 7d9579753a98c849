"""Writes an equation of Word or of a web page on one line, such as ``1/2`` or ``√(a²+b²)``."""

import re
from collections.abc import Callable

from .notation import LOWERED, RAISED, at_level
from .office_xml import Element, children, is_on, setting, tag_of

STRUCTURES = frozenset(
    {"f", "sSup", "sSub", "sSubSup", "sPre", "rad", "d", "nary", "func", "limLow", "limUpp", "acc", "bar", "m", "eqArr"}
)
_GAP = "\v"
"""Keeps a structure apart from its neighbours: 1½ is not 11/2, and ½x is not 1/2x. XML cannot hold this character."""


def with_gaps(text: str) -> str:
    """Finish text that has results of :func:`linear`: put a space where one of them would run into its neighbour."""
    return re.sub(rf"(?<=[^\s(\[]){_GAP}+(?=[^\s)\].,;:!?]|[.,]\d)", " ", text).replace(_GAP, "")


def linear(element: Element, text_of: Callable[[Element], str]) -> str:
    """Return the text of one of the :data:`STRUCTURES`. ``text_of`` gives the text inside an element."""
    tag = tag_of(element)

    def part(name: str) -> str:
        return "".join(map(text_of, children(element, name)))

    def option(name: str, default: str) -> str:
        value = setting(element, f"{tag}Pr", name)
        return default if value is None else value

    def moved(name: str, level: str) -> str:
        return at_level(part(name), level, is_equation=True)

    def limits() -> str:
        return moved("sub", LOWERED) + moved("sup", RAISED)

    match tag:
        case "f":
            bar = "¦" if option("type", "bar") == "noBar" else "/"
            return _GAP + grouped(part("num")) + bar + grouped(part("den")) + _GAP
        case "sPre":
            return _GAP + limits() + part("e")
        case "rad":
            degree = "" if is_on(element, "radPr", "degHide") else moved("deg", RAISED)
            return f"{_GAP if degree else ''}{degree}√({part('e')})"
        case "d":
            items = option("sepChr", "|").join(map(text_of, children(element, "e")))
            return option("begChr", "(") + items + option("endChr", ")")
        case "nary":
            return f"{option('chr', '∫')}{limits()} {part('e')}{_GAP}"
        case "func":
            return f"{part('fName')} {part('e')}{_GAP}"
        case "limLow" | "limUpp":
            return part("e") + moved("lim", LOWERED if tag == "limLow" else RAISED)
        case "acc":
            return grouped(part("e")) + option("chr", "\u0302")
        case "bar":
            line = "\u0305" if option("pos", "bot") == "top" else "\u0332"
            return "".join(character + line for character in part("e"))
        case "m":
            rows = (", ".join(map(text_of, children(row, "e"))) for row in children(element, "mr"))
            return _GAP + "; ".join(rows) + _GAP
        case "eqArr":
            return _GAP + "; ".join(map(text_of, children(element, "e"))) + _GAP
    base = part("e")
    is_power = element.find("{*}e/{*}sSup") is not None  # (10²)³ is not 10²³.
    return (f"({base})" if is_power or ("/" in base and not base.endswith(")")) else base) + limits()


def from_mathml(formula: Element) -> str:
    """Return the TeX source of a formula in MathML if it has one, and otherwise the formula on one line."""
    source = formula.get("alttext") or formula.findtext(".//annotation[@encoding='application/x-tex']")
    return f"${source.strip()}$" if source else with_gaps(_mathml(formula))


def _mathml(element: Element) -> str:
    tag = str(element.tag).rpartition(":")[2]
    if tag.startswith("annotation") or tag == "mphantom":
        return ""
    parts = [_mathml(child) for child in element]
    match tag, parts:
        case "mfrac", [above, below]:
            return f"{_GAP}{grouped(above)}/{grouped(below)}{_GAP}"
        case "msup" | "mover", [base, raised]:
            return base + at_level(raised, RAISED, is_equation=True)
        case "msub" | "munder", [base, lowered]:
            return base + at_level(lowered, LOWERED, is_equation=True)
        case "msubsup" | "munderover", [base, lowered, raised]:
            return base + at_level(lowered, LOWERED, is_equation=True) + at_level(raised, RAISED, is_equation=True)
        case "mroot", [base, degree]:
            return f"{_GAP}{at_level(degree, RAISED)}√({base})"
        case "msqrt", _:
            return f"√({''.join(parts)})"
        case "mfenced", _:
            return element.get("open", "(") + ", ".join(parts) + element.get("close", ")")
        case "mtable" | "mtr", _:
            return _GAP + ("; " if tag == "mtable" else ", ").join(parts) + _GAP
    return (element.text or "").strip() + "".join(parts)


def grouped(text: str) -> str:
    """Return a part of a fraction, in brackets unless it is one number or letter."""
    return text if re.fullmatch(r"[\d.,]+|\w|\([^()]*\)", text) else f"({text})"
