"""Finds the format of a Word document's text, which it may have directly or from styles."""

from .notation import is_private, symbol_font
from .office_xml import OFF, Element, attribute, children, setting, tag_of

Format = dict[str, str]
"""The value of each property by its tag, and the font for each kind of character."""
_TOGGLES = ("vanish", "strike")
"""Properties that are off again if two styles of different kinds set them."""


class Styles:
    """The styles of a document."""

    def __init__(self, styles: Element) -> None:
        self._styles = {attribute(style, "styleId"): style for style in children(styles, "style")}
        usual = (
            name
            for name, style in self._styles.items()
            if attribute(style, "type") == "paragraph" and attribute(style, "default") not in (None, *OFF)
        )
        self._usual = next(usual, None)
        self._defaults = own_format(None if styles is None else styles.find("{*}docDefaults/{*}rPrDefault"))
        self._formats: dict[str | None, Format] = {None: {}}

    def format_of(self, run: Element) -> Format:
        """Return the format of a run, or that of a paragraph's end if given the paragraph's properties."""
        table = next(run.iterancestors("{*}tbl"), None)
        paragraph = next(run.iterancestors("{*}p"), None)
        names = (
            setting(table, "tblPr", "tblStyle"),
            setting(paragraph, "pPr", "pStyle") or self._usual,
            setting(run, "rPr", "rStyle"),
        )
        found: Format = {}
        for name in names:
            style = self._of_style(name)
            toggled = {key: "0" if has(found, key) == has(style, key) else "1" for key in _TOGGLES if key in style}
            found |= style | toggled
        return self._defaults | found | own_format(run)

    def _of_style(self, name: str | None) -> Format:
        if name not in self._formats:
            self._formats[name] = {}  # A style may be based on itself.
            style = self._styles.get(name)
            self._formats[name] = self._of_style(setting(style, "basedOn")) | own_format(style)
        return self._formats[name]


def has(found: Format, key: str) -> bool:
    """Return whether a property is switched on."""
    return found.get(key, "0") not in OFF


def is_white_on_white(run: Element, found: Format) -> bool:
    """Return whether a run is white and has no shading. That of a table or a text box is not looked for."""
    if found.get("color", "").upper() != "FFFFFF" or "is-shaded" in found or found.get("highlight", "none") != "none":
        return False
    is_boxed = next(run.iterancestors("{*}tbl", "{*}txbxContent"), None) is not None
    return not is_boxed and not any(map(_is_shaded, run.iterancestors("{*}p")))


def _is_shaded(element: Element) -> bool:
    shadings = element.findall("{*}rPr/{*}shd") + element.findall("{*}pPr/{*}shd")
    fills = ("auto", "FFFFFF", "ffffff", None)
    return any(attribute(shd, "fill") not in fills or attribute(shd, "val") not in ("clear", "nil") for shd in shadings)


def font_of(character: str, found: Format) -> str:
    """Return the font of a character. A run has one for ASCII, one for complex scripts and one for the rest."""
    if is_private(character):
        return next(filter(symbol_font, (found.get(f"{kind} font", "") for kind in ("hAnsi", "ascii", "cs"))), "")
    if has(found, "cs") or has(found, "rtl"):
        return found.get("cs font", "")
    return found.get("ascii font" if character.isascii() else "hAnsi font", "")


def own_format(element: Element) -> Format:
    """Return the format that an element states itself."""
    found = {"is-shaded": ""} if element is not None and _is_shaded(element) else {}
    for properties in children(element, "rPr"):
        for entry in properties:
            if tag_of(entry) != "rFonts":
                found[tag_of(entry)] = attribute(entry, "val") or ""
                continue
            for kind, theme in (("ascii", "asciiTheme"), ("hAnsi", "hAnsiTheme"), ("cs", "cstheme")):
                if font := attribute(entry, theme) or attribute(entry, kind):
                    found[f"{kind} font"] = font
    return found
