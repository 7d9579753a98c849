"""Finds the few styles of a web page that change what its text says: hidden, raised, lowered and struck text.

tinycss2 parses the style sheets, and cssselect2 matches their selectors. This module applies the cascade.
"""

import contextlib
import functools
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from urllib.parse import unquote, urljoin

import cssselect2
import tinycss2

from .office_xml import Element
from .output import Unreadable
from .page_concealment import Style
from .page_media import suits_screen

Layer = tuple[str, ...]
Sheets = Callable[[str], str | None]
"""Returns the style sheet at an unquoted address, or None if it is not at hand."""
MAX_SHEET = 10_000_000
"""The most characters of a style sheet, without its embedded pictures and fonts."""
MAX_COMPARISONS = 20_000_000
"""The most comparisons of an element with a part of a selector, for one page."""
_MAX_NESTING = 30
_PROPERTIES = re.compile(
    r"(?:-webkit-(?=background-clip))?(display|visibility|content-visibility|vertical-align|text-decoration|white-space"
    r"|list-style|font|font-family|font-size|opacity|color|color-scheme|left|top|right|text-indent|text-shadow|clip"
    r"|bottom|inset|z-index|isolation|will-change|mask"
    r"|clip-path|overflow|(?:max-)?(?:height|width)|min-height|flex|transform|transition|animation|filter|box-shadow"
    r"|mix-blend-mode|background(?:-color|-image|-clip)?|-webkit-text-(?:stroke|fill-color)|float|position"
    r"|(?:margin|padding)(?:-left|-right|-inline(?:-start|-end)?)?)(?:-line|-type|-name|-property|-grow|-y)?"
)
_EMBEDDED = re.compile(r"(?<=;base64,)[A-Za-z0-9+/=]++")
_HIDING = {"display": ("none",), "visibility": ("hidden", "collapse"), "content-visibility": ("hidden",)}
_EPUB_ATTRIBUTE = re.compile(r"\[\s*(epub|xml)\|")


def is_hidden(style: Style) -> bool:
    return any(style.get(name) in values for name, values in _HIDING.items())


def is_set_apart(style: Style) -> bool:
    """Return whether an element on a line is moved away from its neighbours, as a number in the margin is."""
    if style.get("float") in ("left", "right") or style.get("position") in ("absolute", "fixed"):
        return True
    gaps = (value for name, value in style.items() if name.startswith(("margin", "padding")))
    return any(re.match(r"[0.]*[1-9]", value) for value in gaps)


class _Rule(NamedTuple):
    layer: Layer
    is_important: bool
    is_certain: bool
    """False if it depends on a condition that cannot be decided here, such as the size of a container."""
    style: Style


class _Import(NamedTuple):
    address: str
    layer: Layer


class _Sheet:
    """The rules of a style sheet that set a property of interest, and its layers and imports in their order."""

    def __init__(self, text: str) -> None:
        text = _EMBEDDED.sub("", text)
        if len(text) > MAX_SHEET:
            raise Unreadable(f"it has a style sheet of more than {MAX_SHEET // 1_000_000} MB; copy its text instead")
        self.matcher = cssselect2.Matcher()
        self.outline: list[Layer | _Import] = []
        self._read(tinycss2.parse_stylesheet(text), "", (), True, 0)

    def _read(self, nodes: list[Any], selectors: str, layer: Layer, is_certain: bool, depth: int) -> None:
        if depth > _MAX_NESTING:
            raise Unreadable(f"its styles are nested more than {_MAX_NESTING} deep; copy its text into a .txt file")
        for is_important in (False, True) if selectors else ():
            if style := _declared(nodes, is_important):
                self._add(selectors, _Rule(layer, is_important, is_certain, style))
        for node in nodes:
            if node.type not in ("qualified-rule", "at-rule"):
                continue
            head = tinycss2.serialize(token for token in node.prelude if token.type != "comment").strip()
            inner = tinycss2.parse_blocks_contents(node.content or [])
            if node.type == "qualified-rule":
                self._read(inner, _nested(node.prelude, selectors) if selectors else head, layer, is_certain, depth + 1)
            elif node.lower_at_keyword == "import":
                self._import(node.prelude)
            elif node.lower_at_keyword == "layer":
                names = [self._layer(name) for name in head.split(",")]
                self.outline += [layer + name for name in names]
                self._read(inner, selectors, layer + names[0], is_certain, depth + 1)
            elif (applies := _applies(node.lower_at_keyword, head)) is not False:
                self._read(inner, selectors, layer, is_certain and bool(applies), depth + 1)

    def _layer(self, name: str) -> Layer:
        return tuple(name.strip().split(".")) if name.strip() else (f"unnamed {id(self)} {len(self.outline)}",)

    def _add(self, selectors: str, rule: _Rule) -> None:
        for tokens in _split_at_commas(tinycss2.parse_component_value_list(_EPUB_ATTRIBUTE.sub(r"[\1\\:", selectors))):
            with contextlib.suppress(cssselect2.SelectorError):  # Such as a pseudo-class of one browser.
                for selector in cssselect2.compile_selector_list(tokens):
                    if selector.pseudo_element is None:
                        selector.test = functools.partial(_counted, selector.test)
                        self.matcher.add_selector(selector, rule)

    def _import(self, prelude: list[Any]) -> None:
        tokens = [token for token in prelude if token.type not in ("whitespace", "comment")]
        if not tokens:
            return
        target, *rest = tokens
        if target.type == "function":
            target = next((token for token in target.arguments if token.type == "string"), target)
        conditions = " ".join(token.serialize() for token in rest)
        layer = re.match(r"layer(?:\((.*?)\))?", conditions)
        if target.type in ("string", "url") and suits_screen(conditions[layer.end() if layer else 0 :]):
            self.outline.append(_Import(target.value, self._layer(layer[1] or "") if layer else ()))


@functools.lru_cache(maxsize=64)
def _parsed(text: str) -> _Sheet:
    """The chapters of a book and the pages of a site share their sheets."""
    return _Sheet(text)


def _applies(keyword: str, condition: str) -> bool | None:
    """Return whether the content of an at-rule applies, or None if that is unknown."""
    if keyword == "media":
        return suits_screen(condition)
    if keyword == "supports":  # A current browser has what pages ask for, unless they look for another browser.
        return None if re.search(r"-(?:ms|moz)-|-webkit-touch", condition) else not condition.lower().startswith("not")
    return None if keyword in ("container", "scope") else False


def _split_at_commas(tokens: list[Any]) -> list[list[Any]]:
    parts: list[list[Any]] = [[]]
    for token in tokens:
        if token == ",":
            parts.append([])
        elif token.type != "comment":
            parts[-1].append(token)
    return parts


def _nested(prelude: list[Any], outer: str) -> str:
    """Return the selectors of a rule within another one."""
    selectors = [tinycss2.serialize(tokens) for tokens in _split_at_commas(prelude)]
    joined = ",".join(selector if "&" in selector else f"& {selector}" for selector in selectors)
    if joined.count("&") * len(outer) > 100_000:
        raise Unreadable("its nested styles have too many selectors; copy its text into a .txt file")
    return joined.replace("&", f":is({outer})")


def _declared(nodes: list[Any], is_important: bool) -> Style:
    style = {}
    for node in nodes:
        if node.type != "declaration" or node.important != is_important:
            continue
        if node.lower_name.startswith("padding") and any(token.type == "percentage" for token in node.value):
            style["ratio"] = ""
        if name := _PROPERTIES.fullmatch(node.lower_name):
            value = tinycss2.serialize(token for token in node.value if token.type != "comment").strip().lower()
            style |= _longhands(name[1], value)
    return style


def _longhands(name: str, value: str) -> Style:
    if name in ("margin", "padding"):  # Of "margin: 0 4px", only the horizontal part separates words.
        return {name: (value.split()[1:] or [value])[0]}
    if name == "inset":
        return dict.fromkeys(("top", "right", "bottom", "left"), value)
    if name == "background":
        return {
            "background-color": value,
            "background-image": value if "url(" in value or "gradient(" in value else "none",
        }
    return {"font-size": value.partition(" ")[0]} if name == "font" else {name: value}


@functools.lru_cache(maxsize=4096)
def _own_styles(attribute: str) -> tuple[Style, Style]:
    """Return the normal and the important declarations of a ``style`` attribute."""
    nodes = tinycss2.parse_blocks_contents(_EMBEDDED.sub("", attribute))
    return _declared(nodes, False), _declared(nodes, True)


def _counted(test: Any, node: _Node) -> bool:
    node.count(1)
    return test(node)


class _Node(cssselect2.ElementWrapper):  # type: ignore[misc]
    """Counts the steps of selectors. One such as ``a a a a a b`` takes exponential time on a deep page."""

    def __init__(self, element: Element, parent: _Node | None, *rest: Any, **named: Any) -> None:
        super().__init__(element, parent, *rest, **named)
        self._steps: list[int] = parent._steps if parent else [0]
        self.count(1)

    def count(self, steps: int) -> None:
        self._steps[0] += steps
        if self._steps[0] > MAX_COMPARISONS:
            raise Unreadable("its styles take too long to apply; divide it, or copy its text into a .txt file")

    def _chain(self, link: str) -> Iterator[_Node]:
        node = self
        while (node := getattr(node, link)) is not None:
            self.count(1)
            yield node

    @functools.cached_property
    def etree_children(self) -> _Siblings:
        return _Siblings(self)

    @property
    def ancestors(self) -> Iterator[_Node]:
        return self._chain("parent")

    @property
    def previous_siblings(self) -> Iterator[_Node]:
        return self._chain("previous")


class _Siblings(list[Element]):
    """Counts the elements that a selector such as ``:nth-of-type`` goes through."""

    def __init__(self, parent: _Node) -> None:
        super().__init__(parent.etree_element)
        self._parent = parent

    def __getitem__(self, index: Any) -> Any:
        found = super().__getitem__(index)
        self._parent.count(len(found) // 4 if isinstance(index, slice) else 1)  # Each takes a quarter of a step's time.
        return found


class PageStyles:
    """The styles of the elements of a page on a desktop's screen. In doubt, an element is visible.

    Args:
        root: The page.
        location: Its address.
        sheet_at: Provides the sheets that it links.
    """

    def __init__(self, root: Element, location: str, sheet_at: Sheets) -> None:
        self.is_complete = True
        """Whether all sheets that the page links are at hand."""
        self._sheet_at = sheet_at
        self._found: dict[Element, Style] = {}
        self._linked: set[str] = set()
        self._sheets: list[tuple[_Sheet, Layer]] = []
        self._layers: dict[Layer, int] = {}
        """The order in which the layers are first mentioned."""
        for element in root.iter("style", "link"):
            if not suits_screen(element.get("media", "")):
                continue
            if element.tag == "style":
                self._use(element.text or "", location, (), 0)
            elif _is_applied(element):
                self._link(element.get("href", ""), location, (), 0)
        nodes = _Node.from_html_root(root).iter_subtree() if self._sheets else ()
        self._nodes = {node.etree_element: node for node in nodes}

    def _link(self, address: str, base: str, layer: Layer, depth: int) -> None:
        with contextlib.suppress(ValueError):  # The address is malformed.
            address = urljoin(base, address.strip())
        if depth < _MAX_NESTING and address not in self._linked:
            self._linked.add(address)
            text = self._sheet_at(unquote(address))
            self.is_complete &= text is not None or address.startswith("https://fonts.")
            self._use(text or "", address, layer, depth)

    def _use(self, text: str, base: str, layer: Layer, depth: int) -> None:
        sheet = _parsed(text)
        for entry in sheet.outline:
            inner = layer + (entry.layer if isinstance(entry, _Import) else entry)
            for length in range(1, len(inner) + 1):
                self._layers.setdefault(inner[:length], len(self._layers))
            if isinstance(entry, _Import):
                self._link(entry.address, base, inner, depth + 1)
        if sheet.matcher.order:
            self._sheets.append((sheet, layer))

    def _rank(self, layer: Layer, is_important: bool) -> list[int]:
        """Later layers win, and rules outside a layer win over those within. ``!important`` reverses both."""
        positions = [self._layers[layer[:length]] for length in range(1, len(layer) + 1)] + [len(self._layers)]
        return [-position for position in positions] if is_important else positions

    def of(self, element: Element) -> Style:
        """Return the style of an element, without what it inherits."""
        if element not in self._found:
            self._found[element] = self._cascade(element)
        return self._found[element]

    def _cascade(self, element: Element) -> Style:
        ranked = []
        for number, (sheet, layer) in enumerate(self._sheets):
            self._nodes[element].count(1)
            for specificity, order, _, rule in sheet.matcher.match(self._nodes[element]):
                ranked.append(((self._rank(layer + rule.layer, rule.is_important), specificity, number, order), rule))
        style: Style = {}
        important: Style = {}
        for _, rule in sorted(ranked, key=lambda entry: entry[0]):
            if rule.is_certain:
                (important if rule.is_important else style).update(rule.style)
            elif not is_hidden(rule.style):
                (important if rule.is_important else style).update(_visibility_in(rule.style))
        if element.get("hidden") not in (None, "until-found"):
            style["display"] = "none"
        own, own_important = _own_styles(element.get("style", ""))
        style |= own | important | own_important
        return {name: value for name, value in style.items() if value not in ("inherit", "unset")}


def _is_applied(link: Element) -> bool:
    kinds = link.get("rel", "").lower().split()
    return "stylesheet" in kinds and "alternate" not in kinds and link.get("disabled") is None


def _visibility_in(style: Style) -> Style:
    return {name: value for name, value in style.items() if name in _HIDING}
