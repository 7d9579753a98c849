"""Finds the few styles of a web page that change what its text says: hidden, raised, lowered and struck text."""

from __future__ import annotations

import re
from collections.abc import Iterable

from .office_xml import Element

Style = dict[str, str]
_DECLARATION = re.compile(
    r"(?:^|;)\s*(display|visibility|vertical-align|text-decoration|white-space|list-style|font-family)"
    r"(?:-line|-type)?\s*:([^;!]*)"
)
_SIMPLE_SELECTOR = re.compile(r"([a-z][a-z0-9]*)?[.#][\w-]+")
_COMMENT = re.compile(r"/\*.*?(?:\*/|\Z)|<!--|-->", re.S)
_HIDING = {"display": "none", "visibility": "hidden"}


def is_hidden(style: Style) -> bool:
    return any(style.get(name) == value for name, value in _HIDING.items())


class PageStyles:
    """The rules of style sheets that select by one class or id. In doubt, an element counts as visible."""

    def __init__(self, sheets: Iterable[str] = ()) -> None:
        self._rules: dict[str, Style] = {}
        self._shown: set[str] = set()
        """The classes and ids that any rule, however it selects them, makes visible."""
        for sheet in sheets:
            self._read(sheet)

    def _read(self, sheet: str) -> None:
        depth = 0
        selectors = ""
        pieces = re.split(r"([{}])", _COMMENT.sub("", sheet))
        for text, brace in zip(pieces[::2], pieces[1::2], strict=False):
            if brace == "{":
                depth += 1
                selectors = text.rpartition(";")[2]
                continue
            if style := _declarations(text):
                self._add(selectors, style, is_conditional=depth > 1)
            depth = max(depth - 1, 0)

    def _add(self, selectors: str, style: Style, *, is_conditional: bool) -> None:
        for selector in filter(None, map(str.strip, selectors.split(","))):
            if style.keys() & _HIDING.keys() and not is_hidden(style):
                self._shown.update(re.findall(r"[.#][\w:/-]+", selector.split()[-1].replace("\\", "")))
            if not is_conditional and _SIMPLE_SELECTOR.fullmatch(selector):
                self._rules.setdefault(selector, {}).update(style)

    def of(self, element: Element) -> Style:
        """Return the style of an element, without what it inherits."""
        names = [f".{name}" for name in element.get("class", "").split()] + [f"#{element.get('id', '')}"]
        style: Style = {}
        for name in names:
            style |= self._rules.get(name, {}) | self._rules.get(element.tag + name, {})
        if is_hidden(style) and self._shown.intersection(names):
            style |= {"display": "block", "visibility": "visible"}
        if element.get("hidden") not in (None, "until-found"):
            style["display"] = "none"
        return style | _declarations(element.get("style", ""))


def _declarations(text: str) -> Style:
    return {name: value.strip() for name, value in _DECLARATION.findall(text.lower())}
