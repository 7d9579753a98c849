"""Turns HTML into the text that a browser shows, without menus. A paragraph becomes a line, and so does a row."""

import re
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from .equations import from_mathml
from .notation import LOWERED, RAISED, UNKNOWN, Span, at_level, counted_in_font, unknown_signs, written
from .office_xml import Element
from .output import Unreadable, check_size, unseen_text
from .page_concealment import WHITE_PAGE, Style, colours_of, covered_parts, has_invisible_font, is_concealed
from .page_styles import PageStyles, Sheets, is_hidden, is_set_apart
from .page_tree import MAX_DEPTH, MAX_TAGS, parse_page, too_deep
from .word_lists import list_number

_INHERITED = ("white-space", "font-family", "list-style", "color", "font-size", "visibility")
_MAX_COLUMNS = 100
_LONG_CELL = 500
"""The characters above which a cell of a table without headings is taken for a column of the page."""
_UNSEEN = frozenset({
    "title", "script", "style", "noscript", "template", "svg", "iframe", "noframes", "noembed", "video", "audio",
    "canvas", "select", "datalist", "textarea", "rt", "rp", "xml",
})  # fmt: skip
_BLOCKS = frozenset({
    "address", "article", "aside", "blockquote", "body", "caption", "center", "dd", "details", "dialog", "div", "dl",
    "dt", "fieldset", "figcaption", "figure", "footer", "form", "h1", "h2", "h3", "h4", "h5", "h6", "header", "hr",
    "legend", "li", "main", "ol", "p", "pre", "section", "summary", "table", "td", "th", "tr", "ul",
})  # fmt: skip
_BLOCK_DISPLAYS = ("block", "flex", "grid", "list-item", "table", "table-row")
_MENU_ROLES = ("navigation", "contentinfo", "search", "menu", "menubar")
_MENU_NAME = re.compile(r"\b(nav|navbar|navigation|menu|breadcrumbs?|sidebar|header|footer|toc|skip)(\b|_)", re.I)
_EXTRAS = frozenset({"headerlink", "mw-editsection", "katex-html", "MathJax_Preview", "page-metadata"})
"""Classes of what Sphinx, MediaWiki, formula renderers and Confluence put beside the text."""
_COUNTER = re.compile(
    r"(?i)(?:^|[\s_-])(?:line-?(?:nos?|num(?:ber)?s?)|lnt?|ln-numbers|gutter|blob-num"
    r"|page[_-]?(?:no|num(?:ber)?|break))(?:\s|$)"
)
"""The classes, roles and types of what numbers the lines of code, or the pages of a printed book."""
_COUNT = re.compile(r"(?i)[\s\[({]*+(?:(?:p|pg|page|s|seite)\b\.?\s*)?(?:[\d\s]*+|[ivxlc]++)[\s\])}.:|]*+")
_BEFORE_A_REFERENCE = re.compile(r"(?i)\b(?:pages?|pp?\.|seite|lines?)[ \xa0]$")
_CHECK_BOXES = {"checkbox-on": "☒", "checkbox-off": "☐"}
"""Notion draws them with these classes."""
_LEVELS = {"sup": RAISED, "super": RAISED, "sub": LOWERED}
_LIST_TYPES = {"a": "lowerLetter", "A": "upperLetter", "i": "lowerRoman", "I": "upperRoman"}

# While the text is put together, spaces and line ends merge with their neighbours. These stand for those that do not.
_SPACE, _TAB, _BREAK = "\x01\x02\x03"
_KEEP = str.maketrans(" \t\n", _SPACE + _TAB + _BREAK)
_RESTORE = str.maketrans(_SPACE + _TAB + _BREAK, " \t\n")
_GAP = "\x04"
"""Surrounds what a style sets apart. It becomes a space between two digits, and must not split a word elsewhere."""
_INVISIBLE = re.compile("[\x00-\x08\x0b\x0e-\x1f\xad\u034f\u200b\ufeff]")


class _Content(NamedTuple):
    """The characters in an element, those of them that are in links, and whether it holds the page's own title."""

    length: int
    linked: int
    has_title: bool


class PageReader:
    """Reads the pages of one file, and counts what is lost.

    Args:
        sheets: Provides the style sheets that the pages link.
        stand_in: Returns the line that replaces an element, or None for one that is read.
    """

    def __init__(
        self,
        sheets: Sheets = lambda address: None,
        stand_in: Callable[[Element], str | None] = lambda element: None,
    ) -> None:
        self._sheets = sheets
        self._stand_in = stand_in
        self._styles: PageStyles
        self._has_scripts = False
        self._counts: Counter[str] = Counter()
        self._contents: dict[Element, _Content] = {}
        self._covered: set[Element] = set()
        self._numbers: dict[Element, int] = {}
        """The number of the next item in each list."""

    def read(self, html: str, location: str = "") -> str:
        """Return the text of the page with this address. Raises :class:`Unreadable`."""
        root = parse_page(html)
        self._styles = PageStyles(root, location, self._sheets)
        self._contents = _contents(root)
        self._covered = set()
        self._numbers = {}
        self._has_scripts = root.find(".//script") is not None or location.startswith("http")  # MHTML drops them.
        style = self._style(root, WHITE_PAGE)
        text = re.sub(rf"(?<=\d){_GAP}++(?=\d)", " ", self._inside(root, style, 0)).replace(_GAP, "")
        lines = (line.strip(" ").removesuffix(_BREAK) for line in text.split("\n") if line.strip())
        text = re.sub(f" ?{_BREAK} ?", _BREAK, re.sub(" +", " ", "\n".join(lines))).translate(_RESTORE)
        return re.sub(r"\n{3,}", "\n\n", "\n".join(line.rstrip(" ") for line in text.split("\n"))).strip("\n")

    def losses(self) -> list[str]:
        return unknown_signs(self._counts["symbols"]) + unseen_text(self.hidden)

    @property
    def hidden(self) -> int:
        """The characters that are left out because they cannot be seen."""
        return self._counts["hidden"]

    def _inside(self, parent: Element, style: Style, depth: int) -> str:
        gap = " " if style.get("display", "").endswith(("flex", "grid")) else ""
        covered = covered_parts(parent, self._styles.of) if len(parent) else set()
        if parent in covered and self._is_main_part(parent):  # A script removes what covers a page while it loads.
            covered = set()
        self._covered |= covered - {parent}
        own = style | {"visibility": "hidden"} if parent in covered else style
        texts = [self._characters(parent.text, own)]
        for child in parent:
            texts += [self._element(child, style, depth + 1), self._characters(child.tail, own)]
        return gap.join(texts)

    def _characters(self, stored: str | None, style: Style) -> str:
        if not stored:
            return ""
        text = _INVISIBLE.sub("", stored).replace("\xa0", " ").replace("\r\n", "\n")
        font = style.get("font-family", "").partition(",")[0].strip("'\" ")
        text = counted_in_font(text, font, self._counts)
        if text.strip() and has_invisible_font(style):
            self._counts["hidden"] += len(text.strip())
            return " "
        if style.get("white-space", "").startswith(("pre", "break-spaces")):
            return text.translate(_KEEP)
        return re.sub(r"[ \t\n\r\f]+", " ", text)

    def _style(self, element: Element, outer: Style) -> Style:
        style = {name: outer[name] for name in _INHERITED if name in outer}
        if element.tag == "pre":
            style["white-space"] = "pre"
        if element.get("face"):
            style["font-family"] = element.get("face")
        if element.tag == "font" and element.get("size"):
            style.pop("font-size", None)
        if element.tag in ("font", "a", "button", "mark"):
            style["color"] = element.get("color", style.get("color", "") if element.tag == "font" else "").lower()
        style |= self._styles.of(element)
        colours = colours_of(element, style, outer)
        if not self._styles.is_complete:  # The missing sheet may paint the ground.
            colours.pop("ground", None)
        style |= colours
        if has_invisible_font(style) and self._is_main_part(element):  # Something else, such as a video, is behind it.
            return style | dict.fromkeys(("color", "font-size", "ground", "visibility"), "")
        return style

    def _element(self, element: Element, outer: Style, depth: int) -> str:
        if depth > MAX_DEPTH:
            raise too_deep()
        tag = element.tag
        if tag == "script" and element.get("type", "").startswith("math/tex"):
            return self._characters(element.text, {})
        if not isinstance(tag, str) or tag in _UNSEEN or self._is_menu(element):
            return "\n" if tag in _BLOCKS or tag == "nav" else ""
        style = self._style(element, outer)
        if self._is_left_out(element, style):
            return ""
        if line := self._stand_in(element):
            return f"\n{line}\n"
        if _is_counter(element):
            if tag in ("td", "th"):
                return ""
            return "\n" if tag in _BLOCKS else _GAP
        if tag == "table":
            return f"\n{self._table(element, style, depth)}\n"
        if tag.rpartition(":")[2] == "math":
            return self._characters(f" {from_mathml(element)} ", {})
        text = _sign_of(element) + self._inside(element, style, depth)
        if tag == "li" and text.strip():
            text = self._label(element, style) + text.lstrip()
        text = _formatted(text, tag, style)
        is_on_the_line = text[:1].isdecimal() or text[-1:].isdecimal()
        return f"{_GAP}{text}{_GAP}" if is_on_the_line and is_set_apart(style) else text

    def _is_menu(self, element: Element) -> bool:
        content = self._contents[element]
        if not _is_menu(element, content):
            return False
        # A menu or a footer whose end tag is missing holds the article that follows it.
        page = self._contents[element.getroottree().getroot()]
        prose = content.length - content.linked
        is_article = 2 * prose > page.length and (content.has_title or prose > _LONG_CELL)
        return not is_article

    def _is_main_part(self, element: Element) -> bool:
        content = self._contents[element]
        page = self._contents[element.getroottree().getroot()]
        return element.tag == "body" or (content.has_title and 2 * content.length > page.length)

    def _is_left_out(self, element: Element, style: Style) -> bool:
        content = self._contents[element]
        # A script shows the main part when the page has loaded. A formula is hidden beside its picture.
        if self._is_main_part(element) or "-mathml" in element.get("class", "") or element.tag == "mjx-assistive-mml":
            return False
        is_closed = (element.tag == "dialog" or element.get("popover") is not None) and element.get("open") is None
        parts = map(self._styles.of, element.iter("*"))
        if style.get("visibility") == "hidden" and any(part.get("visibility") == "visible" for part in parts):
            style = style | {"visibility": ""}  # Unlike the other ways to hide an element, a part can undo this one.
        is_unseen = element in self._covered or is_concealed(element, style, has_scripts=self._has_scripts)
        if is_closed or is_hidden(style) or is_unseen:
            self._counts["hidden"] += content.length
            return True
        return False

    def _label(self, item: Element, style: Style) -> str:
        parent = item.getparent()
        if parent.tag != "ol" or "none" in style.get("list-style", ""):
            return "- "
        step = 1 if parent.get("reversed") is None else -1
        if parent not in self._numbers:
            self._numbers[parent] = _number(parent, "start", 1 if step > 0 else len(parent.findall("li")))
        number = _number(item, "value", self._numbers[parent])
        self._numbers[parent] = number + step
        return f"{list_number(number, _LIST_TYPES.get(parent.get('type'), 'decimal'))}. "

    def _table(self, parent: Element, style: Style, depth: int, has_headings: bool | None = None) -> str:
        """Return the rows of a table or of one of its sections, and whatever stands between them."""
        if has_headings is None:
            has_headings = parent.find("tr/th") is not None or parent.find("*/tr/th") is not None
        above: dict[int, tuple[int, str]] = {}  # The rows that a column's merged cell still covers, and its text.
        lines = [self._characters(parent.text, {})]
        for child in parent:
            own = self._style(child, style)
            if child.tag not in ("tr", "thead", "tbody", "tfoot") or depth > MAX_DEPTH:
                lines.append(self._element(child, style, depth + 1))
            elif self._is_left_out(child, own):
                pass
            elif child.tag == "tr":
                lines.append(_row(self._cells(child, own, depth + 1, above), has_headings))
            else:
                lines.append(self._table(child, own, depth + 1, has_headings))
            lines.append(self._characters(child.tail, {}))
        return "\n".join(lines)

    def _cells(self, row: Element, style: Style, depth: int, above: dict[int, tuple[int, str]]) -> list[str]:
        cells: list[str] = []

        def add(text: str) -> None:
            self._counts["cells"] += 1
            if self._counts["cells"] > MAX_TAGS:
                raise Unreadable(f"its tables have more than {MAX_TAGS:,} cells; divide it into smaller files")
            cells.append(text)

        def add_merged() -> None:
            left, text = above.pop(len(cells), (0, ""))
            if left > 1:
                above[len(cells)] = (left - 1, text)
            self._counts["repeated"] += len(text) + 1
            check_size(self._counts["repeated"])
            add(text)

        for cell in row:
            text = self._element(cell, style, depth + 2)
            if not text or (cell.tag not in ("td", "th") and not text.strip()):  # A visible cell has its line ends.
                continue
            while len(cells) in above:
                add_merged()
            rows = _number(cell, "rowspan", 1)
            for column in range(min(max(_number(cell, "colspan", 1), 1), _MAX_COLUMNS)):
                if rows > 1:
                    above[len(cells)] = (rows - 1, "" if column or _is_column(text) else text)
                add("" if column else text)
        while above and len(cells) <= max(above):
            add_merged()
        loose = "".join(self._characters(text, {}) for text in (row.text, *(cell.tail for cell in row)))
        return [*cells, loose] if loose.strip() else cells


def _row(cells: list[str], has_headings: bool) -> str:
    """Return a row as one line, unless its table only lays out the page."""
    filled = [cell for cell in cells if cell.strip(f" \n{_BREAK}")]
    if len(cells) == 1 or not filled or (not has_headings and any(map(_is_column, filled))):
        return "\n".join(filled)
    return _TAB.join(re.sub(f"[ \n{_SPACE}{_TAB}{_BREAK}]+", " ", cell).strip() for cell in cells)


def _is_column(cell: str) -> bool:
    has_lines = "\n" in cell.strip() or _BREAK in cell
    return _TAB in cell or (has_lines and len(cell) > _LONG_CELL)


def _formatted(text: str, tag: str, style: Style) -> str:
    if tag in ("s", "del", "strike") or "line-through" in style.get("text-decoration", ""):
        text = written([Span(text, is_struck=True)])
    display = style.get("display", "block" if tag in _BLOCKS else "")
    if display in _BLOCK_DISPLAYS or tag in ("td", "th"):
        return f"\n{text}\n"
    if level := _LEVELS.get(tag) or _LEVELS.get(style.get("vertical-align", "")):
        return at_level(text.replace(_GAP, ""), level)
    if tag == "q":
        return f"“{text}”"
    is_box = tag in _BLOCKS or tag == "button" or display.startswith(("inline-", "table-"))
    return f" {text} " if is_box else text


def _sign_of(element: Element) -> str:
    """Return what an element shows besides its content."""
    if element.tag == "br":
        return _BREAK
    if element.tag == "input" and element.get("type") == "checkbox":
        return "☐ " if element.get("checked") is None else "☒ "
    classes = element.get("class", "").split()
    if element.tag == "img":
        return f" {element.get('alt', UNKNOWN)} " if {"emoticon", "emoji", "math", "latex"} & {*classes} else " "
    return "".join(_CHECK_BOXES.get(name, "") for name in classes)


def _is_counter(element: Element) -> bool:
    """Return whether an element is the number of a line of code or of a printed page."""
    names = " ".join(element.get(name, "") for name in ("class", "role", "epub:type"))
    if not _COUNTER.search(names) or element.tag in ("pre", "code", "table", "html"):
        return False
    # A cell is one only beside code, because an invoice has line numbers and an index has page numbers.
    if element.tag in ("td", "th") and not re.search("linenos|gutter|blob-num|ln-numbers", names):
        return False
    previous = element.getprevious()
    before = element.getparent().text if previous is None else previous.tail
    if _BEFORE_A_REFERENCE.search((before or "")[-10:]):  # In "see page 44", the number belongs to the sentence.
        return False
    text = "".join(element.itertext())
    return bool(text.strip()) and _COUNT.fullmatch(text) is not None


def _is_menu(element: Element, content: _Content) -> bool:
    classes = element.get("class", "")
    if element.tag == "nav" or element.get("role") in _MENU_ROLES or _EXTRAS.intersection(classes.split()):
        return True
    if element.tag == "footer":
        return next(element.iterancestors("article", "section", "main", "blockquote", "figure"), None) is None
    if "pageSection" in classes:  # Confluence lists the attached files.
        return element.find("div/h2[@id='attachments']") is not None
    if element.tag not in ("div", "ul", "ol", "header", "aside", "table", "td"):
        return False
    names = re.sub(r"\bjs-\S*", "", classes)  # These name what a script does, such as moving through rows by keys.
    if not _MENU_NAME.search(f"{element.tag} {names} {element.get('id', '')}"):
        return False
    # The name alone proves nothing: a restaurant has a menu too, and a page may be wrapped in "has-sidebar".
    return not content.has_title and content.linked > 0.7 * content.length


def _contents(root: Element) -> dict[Element, _Content]:
    """Measure all elements in one pass, from the inside out."""
    contents: dict[Element, _Content] = {}
    for element in reversed(list(root.iter())):
        inner = [contents[child] for child in element]
        own = [] if element.tag in ("script", "style") else [element.text, *(child.tail for child in element)]
        length = sum(len(text.strip()) for text in own if text) + sum(content.length for content in inner)
        linked = length if element.tag == "a" and element.get("href") else sum(content.linked for content in inner)
        has_title = element.tag in ("h1", "main") or any(content.has_title for content in inner)
        contents[element] = _Content(length, linked, has_title)
    return contents


def _number(element: Element, name: str, default: int) -> int:
    found = re.match(r"\s*(-?[0-9]{1,9})", element.get(name, ""))
    return int(found[1]) if found else default
