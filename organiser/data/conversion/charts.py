"""Puts a table with its data in the place of each chart of a PowerPoint slide.

A chart stores only the points that have a value, each with its position, and stores a date as a number of days.
python-pptx would place the values, but it applies no number formats.
"""

import contextlib
import posixpath
import zipfile
from collections import Counter
from collections.abc import Iterator

from .cell_formats import shown
from .office_hidden import empty
from .office_xml import Element, attribute, parse_part, setting, tag_of
from .output import Unreadable

_MAX_CELLS = 1_000_000
_Points = dict[int, str]
"""Texts by their positions."""


def replace_charts(slide: Element, archive: zipfile.ZipFile, name: str, lost: Counter[str]) -> None:
    """Change the slide with this name in ``archive``. A chart without data that can be read is counted."""
    folder, base = posixpath.split(name)
    references = slide.findall(".//{*}graphicData/{*}chart")
    links = f"{folder}/_rels/{base}.rels"
    relations = parse_part(archive, links) if references and links in archive.NameToInfo else ()
    targets = {link.get("Id"): posixpath.join(folder, link.get("Target", "")) for link in relations}
    for reference in references:
        part = posixpath.normpath(targets.get(attribute(reference, "id"), "")).lstrip("/")
        chart = parse_part(archive, part) if part in archive.NameToInfo else None
        tables = [] if chart is None else list(_tables(chart))
        lost["objects"] += not tables
        frame = next(reference.iterancestors("{*}graphicFrame"))
        drawing = reference.getparent().tag.removesuffix("graphicData")
        titles = [] if chart is None else [[[title]] for title in _titles(chart)]
        for rows in titles + tables:
            frame.addprevious(_frame_with(rows, frame.tag, drawing))
        empty(frame)


def _titles(chart: Element) -> Iterator[str]:
    """Yield the titles of a chart and its axes."""
    for title in chart.iter("{*}title"):
        lines = ("".join(text.text or "" for text in line.iter("{*}t")) for line in title.iterfind(".//{*}p"))
        if text := " ".join(lines).strip() or " ".join(value.text or "" for value in title.iter("{*}v")):
            yield text


def _tables(chart: Element) -> Iterator[list[list[str]]]:
    """Yield a table for each group of series that share their categories."""
    is_from_1904 = chart.find("{*}date1904") is not None and setting(chart, "date1904") not in ("0", "false")
    groups: dict[tuple[tuple[tuple[int, str], ...], ...], list[tuple[str, _Points]]] = {}
    for series in chart.iterfind(".//{*}plotArea/*/{*}ser"):
        parts = {tag_of(child): child for child in series}
        name = " ".join(value.text or "" for value in series.iterfind("{*}tx//{*}v"))
        values = _points(parts.get("val", parts.get("yVal")), is_from_1904)
        if not values:
            continue
        categories = parts.get("cat", parts.get("xVal"))
        levels = _levels(categories, values, is_from_1904, _date_format(chart, series))
        columns = groups.setdefault(tuple(tuple(level.items()) for level in levels), [])
        columns.append((name, values))
        if "bubbleSize" in parts:
            columns.append((f"{name} (size)".strip(), _points(parts["bubbleSize"], is_from_1904)))
    for key, series_of_group in groups.items():
        all_columns = [*(("", dict(level)) for level in key), *series_of_group]
        positions = sorted({position for _, points in all_columns for position in points})
        if len(positions) * len(all_columns) > _MAX_CELLS:
            raise Unreadable(f"it has a chart of more than {_MAX_CELLS:,} values; remove that chart")
        rows = [[points.get(position, "") for _, points in all_columns] for position in positions]
        yield [[name for name, _ in all_columns], *rows]


def _date_format(chart: Element, series: Element) -> str | None:
    """Return the format of a series' axis if that is an axis of dates."""
    ids = {axis.get("val") for axis in series.getparent().iterfind("{*}axId")}
    for axis in chart.iter("{*}dateAx"):
        if setting(axis, "axId") in ids:
            form = axis.find("{*}numFmt")
            return "yyyy-mm-dd" if form is None or form.get("formatCode") == "General" else form.get("formatCode")
    return None


def _levels(categories: Element, values: _Points, is_from_1904: bool, date_format: str | None) -> list[_Points]:
    """Return the categories from the outermost level on. A year above its quarters is repeated for each of them."""
    if categories is None:
        return []
    levels = [_points(level, is_from_1904) for level in categories.iter("{*}lvl")]
    if not levels:
        return [_points(categories, is_from_1904, date_format)]
    for level in levels[1:]:
        label = ""
        for position in sorted({*levels[0], *values, *level}):
            label = level.setdefault(position, label)
    return levels[::-1]


def _points(source: Element, is_from_1904: bool, date_format: str | None = None) -> _Points:
    if source is None:
        return {}
    are_numbers = source.find(".//{*}numCache") is not None or source.find("{*}numLit") is not None
    form = source.findtext(".//{*}formatCode") or "General"
    if form == "General" and date_format:
        form = date_format
    points = {}
    for point in source.iter("{*}pt"):
        text = point.findtext("{*}v") or ""
        points[int(point.get("idx"))] = (
            _number(text, point.get("formatCode", form), is_from_1904) if are_numbers else text
        )
    return points


def _number(text: str, form: str, is_from_1904: bool) -> str:
    from openpyxl.styles.numbers import is_date_format, is_timedelta_format
    from openpyxl.utils.datetime import MAC_EPOCH, WINDOWS_EPOCH, from_excel

    with contextlib.suppress(ValueError, ArithmeticError):  # It is a text such as #N/A.
        value = float(text)
        if is_date_format(form):
            epoch = MAC_EPOCH if is_from_1904 else WINDOWS_EPOCH
            return shown(from_excel(value, epoch, timedelta=is_timedelta_format(form)), form)
        return shown(value, form).strip()
    return text


def _frame_with(rows: list[list[str]], tag: str, drawing: str) -> Element:
    """Return a frame with a table. ``drawing`` is the namespace of DrawingML in braces."""
    from lxml import etree

    def nested(parent: Element, *tags: str) -> Element:
        for inner in tags:
            parent = etree.SubElement(parent, drawing + inner)
        return parent

    frame = etree.Element(tag)
    table = nested(frame, "graphic", "graphicData", "tbl")
    for row in rows:
        cells = nested(table, "tr")
        for text in row:
            nested(cells, "tc", "txBody", "p", "r", "t").text = text
    return frame
