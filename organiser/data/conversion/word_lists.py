"""Counts the items of a Word document's lists and numbered headings, whose labels it does not store."""

from collections.abc import Callable, Iterator

from .office_xml import Element, attribute, children, is_on, setting

MAX_LABEL = 100
_ROMAN = (
    (1000, "m"), (900, "cm"), (500, "d"), (400, "cd"), (100, "c"), (90, "xc"), (50, "l"), (40, "xl"), (10, "x"),
    (9, "ix"), (5, "v"), (4, "iv"), (1, "i"),
)  # fmt: skip


class Lists:
    """The lists of a document, and how far each has counted."""

    def __init__(self, numbering: Element, styles: Element) -> None:
        self._styles = {attribute(style, "styleId"): style for style in children(styles, "style")}
        self._lists = {attribute(entry, "numId"): entry for entry in children(numbering, "num")}
        self._kinds = {attribute(entry, "abstractNumId"): entry for entry in children(numbering, "abstractNum")}
        self._counts: dict[str | None, dict[int, int]] = {}
        self._begun: set[object] = set()

    def label(self, paragraph: Element, bullet_of: Callable[[Element], str]) -> str:
        """Return what stands before the next paragraph, such as "2.1 ". ``bullet_of`` gives a level's bullet."""
        name, depth = self._place_of(paragraph)
        if name not in self._lists:
            return ""
        kind = self._kind_of(name)
        levels = self._levels_of(name, kind)[: depth + 1]
        if len(levels) <= depth:
            return ""
        if setting(levels[depth], "numFmt") == "bullet":
            return "  " * depth + bullet_of(levels[depth]) + " "

        # Lists of one kind count on from each other, unless one says where it starts.
        counts = self._counts.setdefault(kind, {})
        if restart := self._restart(name, depth):
            counts[depth] = int(restart) - 1
        starts = [int(setting(level, "start") or 1) for level in levels]
        counts[depth] = counts.get(depth, starts[depth] - 1) + 1
        self._counts[kind] = self._kept_counts(counts, starts)
        label = (setting(levels[depth], "lvlText") or "")[:MAX_LABEL]
        for at, level in enumerate(levels):
            label = label.replace(f"%{at + 1}", self._number_in(counts.get(at, starts[at]), level, levels[depth]))
        return f"{label} " if label else ""

    def _place_of(self, paragraph: Element) -> tuple[str | None, int]:
        """Return the list and the level of a paragraph, which it may inherit from its styles."""
        owners = [paragraph, *self._styles_from(setting(paragraph, "pPr", "pStyle"))]
        name = next(filter(None, (setting(owner, "pPr", "numPr", "numId") for owner in owners)), None)
        depth = next(filter(None, (setting(owner, "pPr", "numPr", "ilvl") for owner in owners)), 0)
        return name, int(depth)

    def _styles_from(self, name: str | None) -> Iterator[Element]:
        seen = set()
        while name is not None and name in self._styles and name not in seen:
            seen.add(name)
            yield self._styles[name]
            name = setting(self._styles[name], "basedOn")

    def _kind_of(self, name: str | None) -> str | None:
        """Return the definition of a list. That of a list style is found through the style."""
        kind = setting(self._lists[name], "abstractNumId")
        style = self._styles.get(setting(self._kinds.get(kind), "numStyleLink"))
        linked = self._lists.get(setting(style, "pPr", "numPr", "numId"))
        return setting(linked, "abstractNumId") or kind

    def _overrides(self, name: str | None) -> dict[str | None, Element]:
        return {attribute(entry, "ilvl"): entry for entry in children(self._lists[name], "lvlOverride")}

    def _levels_of(self, name: str | None, kind: str | None) -> list[Element]:
        own = {attribute(level, "ilvl"): level for level in self._lists[name].iterfind("{*}lvlOverride/{*}lvl")}
        return [own.get(str(at), level) for at, level in enumerate(children(self._kinds.get(kind), "lvl"))]

    def _restart(self, name: str | None, depth: int) -> str | None:
        """Return the number that a list gives to its first item of a level, if this is that item."""
        is_first = (name, depth) not in self._begun
        self._begun.add((name, depth))
        return setting(self._overrides(name).get(str(depth)), "startOverride") if is_first else None

    def _kept_counts(self, counts: dict[int, int], starts: list[int]) -> dict[int, int]:
        """Forget the deeper levels. One that was skipped has begun, so that 2. follows 1.1."""
        return {at: counts.get(at, start) for at, start in enumerate(starts)}

    def _number_in(self, number: int, level: Element, shown_in: Element) -> str:
        style = setting(level, "numFmt") or ""
        if style == "decimalZero":
            return f"{number:02}"
        if is_on(shown_in, "isLgl"):  # Article II has Section 2.1.
            return str(number)
        if style.endswith("Letter") and 26 < number <= 26 * 30:  # "aa" and "bb" follow "z".
            times, letter = divmod(number - 1, 26)
            return list_number(letter + 1, style) * (times + 1)
        return list_number(number, style)


def list_number(number: int, style: str) -> str:
    """Return the number of an item in one of Word's styles, such as "lowerRoman"."""
    if style.endswith("Letter") and 0 < number <= 26:
        text = chr(ord("a") + number - 1)
    elif style.endswith("Roman") and 0 < number < 4000:
        text = ""
        for value, letters in _ROMAN:
            times, number = divmod(number, value)
            text += letters * times
    else:
        text = "" if style == "none" else str(number)
    return text.upper() if style.startswith("upper") else text
