"""Finds the styles of a web page as release 0.10.0 did. Its runs have pinned the results."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple
from urllib.parse import unquote, urljoin

from .office_xml import Element
from .page_styles import Style

_SCREEN_WIDTH = 1280
"""The pixels of the window in which a page is read."""
_MAX_COMPARISONS = 5_000_000
"""After so many comparisons of an element with a selector, only rules without ancestors count."""
_MAX_RULES_OF_A_NAME = 200
_MAX_STEPS = 30
_DECLARATION = re.compile(
    r"(?:^|;)\s*(display|visibility|vertical-align|text-decoration|white-space|list-style|font-family)"
    r"(?:-line|-type)?\s*:([^;!]*)(!)?"
)
_PART = re.compile(
    r"""(?P<name>^[a-zA-Z][\w-]*+|[.#](?:[\w-]|\\\W)++)|^\*"""
    r"""|\[(?P<attribute>[\w-]++)(?:(?P<operator>[*^$~]?=)["']?(?P<value>[^"'\[\]]*+)["']?)?\]"""
)
_IMPORT = re.compile(r"""@import\s*+(?:url\(\s*+)?["']?([^"'()\s;]++)["']?\s*+\)?([^;{}@]*+);""")
_NOT_AT_REST = re.compile(r"::|:(?:before|after|hover|focus|active|target)")
_WIDTH = re.compile(r"\( ?(min|max)-width ?: ?([0-9]{1,6}(?:\.[0-9]+)?)(px|r?em) ?\)")
_COMMENT = re.compile(r"/\*.*?(?:\*/|\Z)|<!--|-->", re.S)
_HIDING = {"display": "none", "visibility": "hidden"}


def is_hidden(style: Style) -> bool:
    return any(style.get(name) == value for name, value in _HIDING.items())


def sheets_of(root: Element, location: str, stored: Mapping[str, str]) -> Iterator[str]:
    """Yield the style sheets that a page at ``location`` uses on a screen, in their order.

    ``stored`` has the sheets of the page's file by their unquoted addresses. Others there serve printers or frames.
    """
    unused = dict(stored)

    def linked(address: str, base: str, depth: int) -> Iterator[str]:
        with contextlib.suppress(ValueError):  # The address is malformed.
            address = urljoin(base, address.strip())
        yield from with_imports(unused.pop(unquote(address), ""), address, depth)

    def with_imports(sheet: str, base: str, depth: int) -> Iterator[str]:
        sheet = _COMMENT.sub("", sheet)
        for address, media in _IMPORT.findall(sheet):
            if depth < _MAX_STEPS and _suits_screen(media):
                yield from linked(address, base, depth + 1)
        yield sheet

    for element in root.iter("style", "link"):
        if not _suits_screen(element.get("media", "")) or next(element.iterancestors("template"), None) is not None:
            continue
        if element.tag == "style":
            yield from with_imports(element.text or "", location, 0)
        elif element.get("rel", "").lower().strip() == "stylesheet":
            yield from linked(element.get("href", ""), location, 0)


def _suits_screen(media: str) -> bool | None:
    """Return whether a media query holds on a desktop's screen, or None if it asks for more than the width."""
    answers = set()
    for query in " ".join(media.lower().split()).removeprefix("only ").split(","):
        conditions = {_holds(condition.strip()) for condition in query.split(" and ")}
        answers.add(False if False in conditions else None if None in conditions else True)
    return True if True in answers else None if None in answers else False


def _holds(condition: str) -> bool | None:
    if found := _WIDTH.fullmatch(condition):
        pixels = float(found[2]) * (1 if found[3] == "px" else 16)
        return pixels <= _SCREEN_WIDTH if found[1] == "min" else pixels >= _SCREEN_WIDTH
    return {"": True, "all": True, "screen": True, "print": False}.get(condition.removeprefix("only "))


class _Step(NamedTuple):
    """What a selector asks of one element."""

    names: frozenset[str]
    """Its tag, classes, id and attributes, as in ``p``, ``.note``, ``#top`` and ``[lang``."""
    values: tuple[tuple[str, str, str], ...]
    """Each has an attribute, an operator and a text."""
    is_parent: bool
    """Whether the element must be the parent, and not just an ancestor, of the one that it encloses."""


class _Rule(NamedTuple):
    rank: tuple[int, ...]
    """Of two rules, that with the higher rank wins: by importance, ids, classes, tags and position."""
    steps: tuple[_Step, ...]
    """The element itself, and then its ancestors."""
    style: Style


class PageStyles:
    """The rules of style sheets that select by names, attributes and ancestors. In doubt, an element is visible."""

    def __init__(self, sheets: Iterable[str] = ()) -> None:
        self._rules: dict[str, list[_Rule]] = {}
        """The rules by one name of the element that they select."""
        self._perhaps_shown: dict[str, list[frozenset[str]]] = {}
        """Likewise, the names of the elements that a rule which is not understood makes visible."""
        self._names: dict[Element, frozenset[str]] = {}
        self._position = 0
        self._comparisons = 0
        for sheet in sheets:
            self._read(sheet)

    def _read(self, sheet: str) -> None:
        blocks: list[tuple[str, bool | None]] = []  # The head of each open block, and whether it applies.
        pieces = re.split(r"([{}])", sheet)
        for text, brace in zip(pieces[::2], pieces[1::2], strict=False):
            if brace == "{":
                head = text.rpartition(";")[2].strip()
                blocks.append((head, _applies(head, *blocks[-1]) if blocks else _applies(head, "@", True)))
            elif blocks:
                selectors, applies = blocks.pop()
                if applies is not False:
                    self._add(selectors, text, is_certain=bool(applies))

    def _add(self, selectors: str, declarations: str, *, is_certain: bool) -> None:
        selectors = re.sub(r"\((?:[^()]|\([^()]*+\))*+\)", "()", selectors)  # A comma in brackets ends no selector.
        for is_important in (False, True):
            style = _declarations(declarations, is_important=is_important)
            for selector in selectors.split(",") if style else ():
                steps = _steps(selector) if is_certain else None
                self._position += 1
                if steps and steps[0].names:
                    signs = [name[0] for step in steps for name in step.names]
                    classes = signs.count(".") + signs.count("[")
                    rank = (is_important, signs.count("#"), classes, len(signs), self._position)
                    self._rules.setdefault(min(steps[0].names), []).append(_Rule(rank, steps, style))
                elif style.keys() & _HIDING.keys() and not is_hidden(style) and not _NOT_AT_REST.search(selector):
                    subject = re.split(r"[\s>+~]", selector.strip())[-1]
                    if names := _step(subject, is_parent=False).names:
                        self._perhaps_shown.setdefault(min(names), []).append(names)

    def of(self, element: Element) -> Style:
        """Return the style of an element, without what it inherits."""
        names = self._names_of(element)
        own = _declarations(element.get("style", ""), is_important=False)
        candidates = (rule for name in names for rule in self._rules.get(name, ())[-_MAX_RULES_OF_A_NAME:])
        style: Style = {}
        important: Style = {}
        for rule in sorted(rule for rule in candidates if self._matches(element, rule.steps)):
            (important if rule.rank[0] else style).update(rule.style)
        doubts = (doubt for name in names for doubt in self._perhaps_shown.get(name, ())[-_MAX_RULES_OF_A_NAME:])
        if is_hidden(style | important) and any(doubt <= names for doubt in doubts):
            style |= important | {"display": "block", "visibility": "visible"}
            important = {}
        if element.get("hidden") not in (None, "until-found"):
            style["display"] = "none"
        style |= own | important | _declarations(element.get("style", ""), is_important=True)
        return {name: value for name, value in style.items() if value not in ("inherit", "unset")}

    def _matches(self, element: Element, steps: tuple[_Step, ...]) -> bool:
        self._comparisons += 1
        if not steps[0].names <= self._names_of(element):
            return False
        if not all(_has_value(element.get(name, ""), operator, text) for name, operator, text in steps[0].values):
            return False
        if len(steps) == 1:
            return True
        for ancestor in element.iterancestors():
            if self._comparisons > _MAX_COMPARISONS:
                break
            if self._matches(ancestor, steps[1:]):
                return True
            if steps[1].is_parent:
                break
        return False

    def _names_of(self, element: Element) -> frozenset[str]:
        if element not in self._names:
            classes = (f".{name}" for name in element.get("class", "").split())
            attributes = (f"[{name}" for name in element.attrib)
            self._names[element] = frozenset({str(element.tag), f"#{element.get('id', '')}", *classes, *attributes})
        return self._names[element]


def _applies(head: str, outer_head: str, outer: bool | None) -> bool | None:
    """Return whether a block within another one applies, or None if that is unknown."""
    own: bool | None = True
    if head.startswith("@media"):
        own = _suits_screen(head.removeprefix("@media"))
    elif head.startswith("@") or not outer_head.startswith("@"):
        own = None
    return False if own is False or outer is False else own and outer


def _steps(selector: str) -> tuple[_Step, ...] | None:
    """Return the steps of a selector from its end, or None if it asks for anything else, such as a position."""
    steps = []
    is_parent = False
    for word in reversed(selector.replace(">", " > ").split()):
        if word != ">":
            if _PART.sub("", word):
                return None
            steps.append(_step(word, is_parent=is_parent))
        is_parent = word == ">"
    return tuple(steps) if len(steps) < _MAX_STEPS else None


def _step(word: str, *, is_parent: bool) -> _Step:
    names = set()
    values = []
    for name, attribute, operator, text in _PART.findall(word):
        if name:
            names.add(name.replace("\\", "") if name[0] in ".#" else name.lower())
        if attribute:
            names.add(f"[{attribute}")
        if operator:
            values.append((attribute, operator, text))
    return _Step(frozenset(names), tuple(values), is_parent)


def _has_value(value: str, operator: str, text: str) -> bool:
    match operator:
        case "*=":
            return text in value
        case "^=":
            return value.startswith(text)
        case "$=":
            return value.endswith(text)
        case "~=":
            return text in value.split()
    return value == text


def _declarations(text: str, *, is_important: bool) -> Style:
    found = _DECLARATION.findall(text.lower()) if text else ()
    return {name: value.strip() for name, value, mark in found if bool(mark) == is_important}
