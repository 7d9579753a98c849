"""Writes in plain text what formatting says: raised, lowered and struck text, and the characters of symbol fonts."""

import itertools
import re
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from atoll.protocol.base.units import several

UNKNOWN = "[?]"
"""Stands for what cannot be read. Without it, 50 µg would become 50 g."""
RAISED = "superscript"
LOWERED = "subscript"
_SMALL = {
    RAISED: ("^", dict(zip("0123456789+-−–=()e", "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁻⁻⁼⁽⁾ᵉ", strict=True))),
    LOWERED: ("_", dict(zip("0123456789+-−–=()", "₀₁₂₃₄₅₆₇₈₉₊₋₋₋₌₍₎", strict=True))),
}
_SAME_ON_THE_LINE = re.compile(r"st|nd|rd|th|er|re|[eè]me|TM|(?:[^\w∞]|[ªº])*|\[[^\]]*\]")
"""The endings of ordinals, signs such as ® and *, and references such as [3]."""
_SAME_IN_AN_EQUATION = re.compile("[′″‴'°]+")


def _codes(rows: dict[int, str]) -> dict[int, str]:
    return {first + at: character for first, row in rows.items() for at, character in enumerate(row)}


_FONTS = {
    "symbol": _codes(
        {
            0x20: " !∀#∃%&∋()*+,−./0123456789:;<=>?",
            0x40: "≅ΑΒΧΔΕΦΓΗΙϑΚΛΜΝΟΠΘΡΣΤΥςΩΞΨΖ[∴]⊥_",
            0x60: "‾αβχδεφγηιϕκλμνοπθρστυϖωξψζ{|}~",
            0xA0: "€ϒ′≤⁄∞ƒ♣♦♥♠↔←↑→↓°±″≥×∝∂•÷≠≡≈…|—↵",
            0xC0: "ℵℑℜ℘⊗⊕∅∩∪⊃⊇⊄⊂⊆∈∉∠∇®©™∏√⋅¬∧∨⇔⇐⇑⇒⇓",
            0xE0: "◊⟨®©™∑⎛⎜⎝⎡⎢⎣⎧⎨⎩⎪",
            0xF1: "⟩∫⌠⎮⌡⎞⎟⎠⎤⎥⎦⎫⎬⎭",
        }
    ),
    "wingdings": _codes(
        {
            0x20: " ✏✂",
            0x28: "☎✆✉",
            0x43: "👍👎☜☞",
            0x4A: "☺😐☹",
            0x6C: "●❍■□□❑❒⬧⧫◆❖⬥☒",
            0x80: "⓪①②③④⑤⑥⑦⑧⑨⑩⓿❶❷❸❹❺❻❼❽❾❿",
            0x9E: "·•▪○",
            0xA7: "▪☐",
            0xAB: "★",
            0xD8: "➢",
            0xDF: "←→↑↓↖↗↙↘←→↑↓↖↗↙↘⇦⇨⇧⇩⬄⇳",
            0xFB: "✗✓☒☑",
        }
    ),
    "wingdings2": _codes({0x20: " ", 0x4F: "✗✓☒☑☒☒", 0x69: "⓪①②③④⑤⑥⑦⑧⑨⑩⓿❶❷❸❹❺❻❼❽❾❿", 0x97: "•●○", 0xA2: "■☐"}),
    "wingdings3": _codes({0x20: " "}),
    "webdings": _codes({0x20: " ", 0x61: "✓", 0x72: "✗"}),
}
"""The characters of fonts that show other signs than their codes say. Most pictures are not listed."""
_PRIVATE_PAGE = 0xF000
"""Windows adds this to the codes of such fonts."""


class Span(NamedTuple):
    """Text of one format."""

    text: str
    level: str | None = None
    """:data:`RAISED` or :data:`LOWERED`. Any other value means on the line."""
    is_struck: bool = False


def written(spans: Iterable[Span]) -> str:
    """Return formatted text in a form such as ``10⁶``, ``2^n`` or ``~~£120~~£150``."""
    texts = []
    for is_struck, alike in itertools.groupby((span for span in spans if span.text), lambda span: span.is_struck):
        levels = itertools.groupby(alike, lambda span: span.level)
        text = "".join(at_level("".join(span.text for span in group), level) for level, group in levels)
        texts.append(re.sub(r"\S(.*\S)?", r"~~\g<0>~~", text) if is_struck else text)
    return "".join(texts)


def at_level(text: str, level: str | None, is_equation: bool = False) -> str:
    """Return raised or lowered text in small digits if it is a number, and otherwise after ``^`` or ``_``."""
    core = text.strip()
    if level not in _SMALL or not core:
        return text
    sign, small = _SMALL[level]
    if core[0] in small and all(character in small or character in ", " for character in core):
        return "".join(small.get(character, character) for character in text)
    if level == RAISED and (_SAME_IN_AN_EQUATION if is_equation else _SAME_ON_THE_LINE).fullmatch(core):
        return text
    return text.replace(core, sign + (core if len(core) == 1 else f"({core})"))


def symbol_font(name: str) -> str | None:
    """Return the symbol font that a name such as "Wingdings 2" or "ABCDEF+SymbolMT" means, or None."""
    family = re.sub(r"^\w{6}\+|[-,].*|mt$| ", "", name.lower())
    return family if family in _FONTS else None


def is_private(character: str) -> bool:
    """Return whether a character has a code that only symbol fonts show."""
    return ord(character) & ~0xFF == _PRIVATE_PAGE


def in_font(text: str, name: str) -> str:
    """Return what text shows in a font, with :data:`UNKNOWN` for the signs of symbol fonts that are not listed."""
    signs = _FONTS.get(symbol_font(name) or "", {})

    def shown(character: str) -> str:
        code = ord(character)
        if is_private(character):
            return signs.get(code & 0xFF, UNKNOWN)
        return signs.get(code, UNKNOWN) if signs and code <= 0xFF and not character.isspace() else character

    return "".join(map(shown, text)) if signs or not text.isascii() else text


def counted_in_font(text: str, name: str, lost: Counter[str]) -> str:
    """Return :func:`in_font`, and count the signs that it cannot read in ``lost["symbols"]``."""
    shown = in_font(text, name)
    lost["symbols"] += max(shown.count(UNKNOWN) - text.count(UNKNOWN), 0)
    return shown


def unknown_signs(count: int) -> list[str]:
    """Return the loss that so many uses of :data:`UNKNOWN` are, if any."""
    return [f"{UNKNOWN} stands for {several(count, 'symbol')} that cannot be read"] if count else []
