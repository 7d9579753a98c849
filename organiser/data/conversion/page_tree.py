"""Parses HTML into the tree that a browser builds, also where tags are left open or are out of order."""

import re
from collections import Counter, defaultdict
from typing import Any

lazy from lxml import etree
lazy from selectolax.lexbor import LexborHTMLParser

from .office_xml import Element
from .output import Unreadable

MAX_DEPTH = 300
MAX_TAGS = 1_000_000
_MAX_COPIES = 10_000_000
_FORMATTING = re.compile(r"(?i)<(/?)(b|big|code|em|font|i|nobr|s|small|strike|strong|tt|u)(?=[\s>])[^<>]*+|<")
_NOT_IN_XML = re.compile("[\x00-\x08\x0b\x0e-\x1f\ufffe\uffff]")
_NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_:.-]*")


def parse_page(html: str) -> Element:
    """Return the root of a page. Nothing that it refers to is loaded. Raises :class:`Unreadable`."""
    if html.count("<") > MAX_TAGS:
        raise Unreadable(f"it has more than {MAX_TAGS:,} tags; divide it into smaller files")
    # A browser's algorithm takes quadratic time on a deep page. libxml2 finds such a page quickly.
    _check_depth(html)
    _check_open_formatting(html)
    return _copy(LexborHTMLParser(html.encode(errors="replace"), scripting=True).root)


def too_deep() -> Unreadable:
    return Unreadable(f"its elements are nested more than {MAX_DEPTH} deep; copy its text into a .txt file")


def _check_depth(html: str) -> None:
    # A browser shows what follows these end tags, and libxml2 drops it.
    html = re.sub(r"(?i)</(body|html)\s*>", "", html.replace("\0", ""))
    parser = etree.HTMLParser(encoding="utf-8", no_network=True, remove_comments=True, remove_pis=True, huge_tree=True)
    etree.fromstring(html.encode(errors="replace") or b" ", parser)
    if any("depth" in error.message for error in parser.error_log.filter_from_fatals()):
        raise too_deep()


def _check_open_formatting(html: str) -> None:
    """Refuse a page that would fill the memory, because each paragraph gets a copy of every unclosed ``<font>``."""
    opened: defaultdict[str, list[str]] = defaultdict(list)
    alike: Counter[str] = Counter()
    active = copies = 0
    for tag in _FORMATTING.finditer(html):
        name = (tag[2] or "").lower()
        if name and not tag[1]:
            opened[name].append(tag[0])
            alike[tag[0]] += 1
            active += alike[tag[0]] <= 3  # Of equal tags, a browser keeps three.
        elif opened[name]:
            closed = opened[name].pop()
            active -= alike[closed] <= 3
            alike[closed] -= 1
        copies += active
        if copies > _MAX_COPIES:
            raise Unreadable("it leaves too many tags such as <font> open; copy its text into a .txt file")


def _copy(page: Any) -> Element:
    """Return a tree of selectolax as one of lxml, without comments."""
    root = etree.HTMLParser().makeelement("html")  # Unlike XML, it allows names such as o:p.

    def fill(element: Element, node: Any, depth: int) -> None:
        if depth > MAX_DEPTH:
            raise too_deep()
        for name, value in node.attributes.items():
            if _NAME.fullmatch(name):
                element.set(name, _clean(value or ""))
        last = None
        for child in node.iter(include_text=True):
            if child.is_element_node:
                last = etree.SubElement(element, child.tag.lower() if _NAME.fullmatch(child.tag) else "span")
                fill(last, child, depth + 1)
            elif child.is_text_node and last is None:
                element.text = (element.text or "") + _clean(child.text_content)
            elif child.is_text_node and last is not None:
                last.tail = (last.tail or "") + _clean(child.text_content)

    fill(root, page, 0)
    return root


def _clean(text: str) -> str:
    return _NOT_IN_XML.sub("", text).replace("\f", " ")
