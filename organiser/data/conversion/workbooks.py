"""Writes each visible sheet of an Excel workbook as the CSV file that a spreadsheet program would save."""

import csv
import io
import re
import warnings
import zipfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

lazy import openpyxl
lazy from openpyxl.cell.rich_text import CellRichText
lazy from openpyxl.utils import column_index_from_string
lazy from openpyxl.xml.functions import fromstring

from atoll.protocol.base.units import several

from .cell_formats import shown
from .notation import Span, counted_in_font, unknown_signs, written
from .output import Output, Unreadable, check_size, open_office_file
from .workbook_forms import in_usual_form

_UNCALCULATED = re.compile(rb'<c (?![^<>]*t="str")[^<>]*><f[^<>]*>[^<>]*</f>(<v ?/>|<v></v>)?</c>')
"""Matches a formula without a result, as libraries write it. A result that is empty text has the type "str"."""
_WITHOUT_VALUE = re.compile(rb"<f[^<>]*(?:/>|>[^<>]*</f>)</c>")
"""Matches the other formulas without a result. Some programs write a result of empty text like this."""
_HIDDEN = re.compile(
    rb"""<(?:\w+:)?(row|col)\s(?=[^<>]*?\b(?:hidden=["'](?:1|true)|(?:ht|width)=["']0[.0]*)["'])[^<>]*"""
)
_PAINTED = re.compile(rb"<(?:\w+:)?(?:tablePart|conditionalFormatting|picture|drawing)\b")
"""Matches what can give cells another colour than that of their own style."""
_MERGED = re.compile(rb'<(?:\w+:)?mergeCell ref="([A-Z]+)(\d+):([A-Z]+)(\d+)"')
_MAX_COLUMNS = 16_384
_WHITE = ("FFFFFF", 0)


def convert_workbook(path: Path) -> Output:
    """Return a part for each sheet that is neither hidden nor empty. Raises :class:`Unreadable`."""
    without_value = 0
    with open_office_file(path) as archive:
        for content in _sheet_contents(archive):
            if b"</f>" in content and _UNCALCULATED.search(content):
                raise Unreadable("it has formulas without results; open it in a spreadsheet program, and save it again")
            without_value += len(_WITHOUT_VALUE.findall(content))
        usual_form = in_usual_form(archive)
    output = Output()
    if without_value:
        output.losses.append(
            f"no result is stored for {several(without_value, 'formula')}; to fill such cells, open it in a "
            "spreadsheet program, and save it again"
        )
    size = 0
    lost: Counter[str] = Counter()
    with usual_form or path.open("rb") as file, warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="openpyxl")  # It names the features that saving would lose.
        workbook = openpyxl.load_workbook(file, read_only=True, data_only=True, keep_links=False, rich_text=True)
        for sheet in workbook.worksheets:
            if sheet.sheet_state != "visible":
                output.losses.append(f"the hidden sheet {sheet.title} is left out")
                continue
            sheet.reset_dimensions()  # Some programs state a wrong size, which would cut off rows.
            rows = []
            for row in _rows(_with_merged_cells(sheet, lost)):
                size += sum(map(len, row)) + len(row)  # Many cells can refer to one long text.
                check_size(size)
                rows.append(row)
            if rows:
                width = max(map(len, rows))
                size += sum(width - len(row) for row in rows)
                check_size(size)
                output.parts[sheet.title] = [_as_csv(rows, width)]
    if not output.parts:
        raise Unreadable("its visible sheets are empty")
    if lost["hidden"]:
        output.losses.append(f"left out {several(lost['hidden'], 'hidden cell')}, as in hidden rows and columns")
    output.losses += unknown_signs(lost["symbols"])
    if lost["headings"]:
        output.losses.append(
            "merged cells at the top of a table are taken for headings, and stand only in its first row"
        )
    return output


def _sheet_contents(archive: zipfile.ZipFile) -> Iterator[bytes]:
    sheets = (name for name in archive.namelist() if re.fullmatch(r"xl/worksheets/[^/]*\.xml", name))
    return map(archive.read, sheets)


def _with_merged_cells(sheet: Any, lost: Counter[str]) -> Iterator[list[str]]:
    """Yield the visible rows and columns, with what their fonts say.

    A merged cell is repeated in each row that has cells of its own. A heading is not, as it would become an example.
    """
    with sheet._get_source() as source:  # A sheet that is only read lists neither its merged nor its hidden cells.
        content = source.read()
    hidden_rows, hidden_columns = _hidden_lines(content)
    merged: dict[int, list[tuple[int, int]]] = {}  # The column and the last row of the cells that start in a row.
    places = {}  # A merged cell shows its text in its first visible row and column.
    grouping = set()  # The rows with a cell across several columns.
    for letters, first, last_letters, last in _MERGED.findall(content):
        left, right = (column_index_from_string(name.decode()) - 1 for name in (letters, last_letters))
        top = next((number for number in range(int(first), int(last) + 1) if number not in hidden_rows), int(first))
        column = next((column for column in range(left, right + 1) if column not in hidden_columns), left)
        places[int(first), left] = (top, column)
        merged.setdefault(top, []).append((column, int(last)))
        if left != right:
            grouping.add(top)
    inline = _inline_texts(content)
    has_own_colours = not _PAINTED.search(content)
    visible: dict[int, list[str]] = {}
    running: dict[int, tuple[int, str]] = {}
    widest = 0
    for number, cells in enumerate(sheet.iter_rows(), 1):
        for at, cell in enumerate(cells):
            if cell.value is None:
                continue
            top, column = places.get((number, at), (number, at))
            if top in hidden_rows or column in hidden_columns or _is_invisible(cell, has_own_colours):
                lost["hidden"] += 1
            else:
                _put(visible.setdefault(top, []), column, _formatted(cell, inline, lost))
        if number in hidden_rows:
            continue
        row = visible.pop(number, [])
        running = {column: (last, text) for column, (last, text) in running.items() if last >= number}
        for column, (_, text) in running.items() if any(row) else ():
            _put(row, column, text)
        width = sum(map(bool, row))
        is_first = widest < 2 <= width  # Only titles stand above it.
        widest = max(widest, width)
        tall = [(column, last) for column, last in merged.get(number, ()) if last > number]
        if is_first and tall and (len(tall) > 1 or number in grouping):  # A single one is usual in a first row of data.
            lost["headings"] += 1
            tall = []
        for column, last in tall:
            running[column] = (last, row[column] if column < len(row) else "")
        yield [text for column, text in enumerate(row) if column not in hidden_columns]


def _put(row: list[str], column: int, text: str) -> None:
    row += [""] * (column + 1 - len(row))
    row[column] = text


def _hidden_lines(content: bytes) -> tuple[set[int], set[int]]:
    """Return the rows (from 1) and the columns (from 0) that are hidden, filtered out, folded or of size 0."""
    rows: set[int] = set()
    columns: set[int] = set()
    for tag in _HIDDEN.finditer(content):
        numbers = {name: int(value) for name, value in re.findall(rb"""\s(r|min|max)=["'](\d+)""", tag[0])}
        if tag[1] == b"col":
            columns.update(range(numbers[b"min"] - 1, min(numbers[b"max"], _MAX_COLUMNS)))
        elif b"r" in numbers:
            rows.add(numbers[b"r"])
        else:
            raise Unreadable("its hidden rows have no numbers; open it in a spreadsheet program, and save it again")
    return rows, columns


def _is_invisible(cell: Any, has_own_colours: bool) -> bool:
    """Return whether a cell's format shows nothing, or its font has the colour of its ground."""
    if cell.number_format == ";;;":
        return True
    font = cell.font.color
    if font is None or not has_own_colours or isinstance(cell.value, list):
        return False
    pattern = getattr(cell.fill, "patternType", "gradient")
    if pattern is None:
        return _colour(font) == _WHITE
    return pattern == "solid" and font.type != "auto" and _colour(font) == _colour(cell.fill.fgColor)


def _colour(colour: Any) -> tuple[object, float]:
    """Return a colour and its tint, with one spelling for white."""
    name = colour.value[-6:].upper() if colour.type == "rgb" else (colour.type, colour.value)
    return "FFFFFF" if name in (("theme", 0), ("indexed", 1), ("indexed", 9)) else name, colour.tint


def _inline_texts(content: bytes) -> dict[str, Any]:
    """Return the formatted texts that a sheet holds itself, by their cells. openpyxl reads only their letters."""
    if b"inlineStr" not in content or b"rPr>" not in content:
        return {}
    texts = fromstring(content).iterfind(".//{*}c/{*}is")
    return {text.getparent().get("r"): CellRichText.from_tree(text) for text in texts if text.find("{*}t") is None}


def _formatted(cell: Any, inline: dict[str, Any], lost: Counter[str]) -> str:
    def span(value: object, font: Any, name: str | None) -> Span:
        text = counted_in_font(shown(value, cell.number_format), name or "", lost)
        return Span(text, font.vertAlign, bool(font.strike))

    value = inline.get(cell.coordinate, cell.value) if inline else cell.value
    pieces = value if isinstance(value, list) else [value]  # A list has text in several formats.
    return written(
        span(piece.text, piece.font, piece.font.rFont)
        if hasattr(piece, "font")
        else span(piece, cell.font, cell.font.name)
        for piece in pieces
    )


def _rows(cells: Iterator[list[str]]) -> Iterator[list[str]]:
    """Yield the rows without their empty cells at the end. Several empty rows between others become one."""
    has_rows = False
    has_gap = False
    for row in cells:
        while row and not row[-1]:
            row.pop()
        if not row:
            has_gap = has_rows
            continue
        if has_gap:
            yield []
        yield row
        has_rows = True
        has_gap = False


def _as_csv(rows: list[list[str]], width: int) -> str:
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows(row + [""] * (width - len(row)) for row in rows)
    return text.getvalue()
