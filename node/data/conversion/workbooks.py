"""Writes each visible sheet of an Excel workbook as the CSV file that a spreadsheet program would save."""

from __future__ import annotations

import csv
import io
import re
import warnings
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .cell_formats import shown
from .output import Output, Unreadable, check_size, open_office_file

_UNCALCULATED = re.compile(rb'<c (?![^<>]*t="str")[^<>]*><f[^<>]*>[^<>]*</f>(<v ?/>|<v></v>)?</c>')
"""Matches a formula without a result, as libraries write it. A result that is empty text has the type "str"."""
_HIDDEN = re.compile(rb'<(row|col) [^<>]*hidden="(1|true)"')


def convert_workbook(path: Path) -> Output:
    """Return a part for each sheet that is neither hidden nor empty. Raises :class:`Unreadable`."""
    import openpyxl

    has_hidden_cells = False
    with open_office_file(path) as archive:
        for content in _sheet_contents(archive):
            if b"</f>" in content and _UNCALCULATED.search(content):
                raise Unreadable("it has formulas without results; open it in a spreadsheet program, and save it again")
            has_hidden_cells |= bool(_HIDDEN.search(content))
    output = Output()
    if has_hidden_cells:
        output.losses.append("hidden rows and columns are read like the others, so delete any that are private")
    size = 0
    with path.open("rb") as file, warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="openpyxl")  # It names the features that saving would lose.
        workbook = openpyxl.load_workbook(file, read_only=True, data_only=True, keep_links=False)
        for sheet in workbook.worksheets:
            if sheet.sheet_state != "visible":
                output.losses.append(f"the hidden sheet {sheet.title} is left out")
                continue
            rows = []
            for row in _rows(sheet):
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
    return output


def _sheet_contents(archive: zipfile.ZipFile) -> Iterator[bytes]:
    sheets = (name for name in archive.namelist() if re.fullmatch(r"xl/worksheets/[^/]*\.xml", name))
    return map(archive.read, sheets)


def _rows(sheet: Any) -> Iterator[list[str]]:
    """Yield the rows without their empty cells at the end. Several empty rows between others become one."""
    sheet.reset_dimensions()  # Some programs state a wrong size, which would cut off rows.
    has_rows = False
    has_gap = False
    for cells in sheet.iter_rows():
        row = ["" if cell.value is None else shown(cell.value, cell.number_format) for cell in cells]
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
