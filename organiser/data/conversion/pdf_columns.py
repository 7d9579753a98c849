"""Finds the columns of a PDF's tables, so that an empty cell keeps its tab and the others keep their columns."""

import itertools
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from .pdf_lines import HYPHEN_AT_WRAP, Cell, Line
from .pdf_rows import MAX_STEP, PROSE_WORDS, is_value

MIN_FITTING = 0.8
"""The share of the rows that must have each cell in a column of its own."""
ALIGNED = 1.0
"""The points by which the left edges, the right edges or the middles of a column's cells may differ."""


class _Row(NamedTuple):
    page: int
    position: int
    line: Line


@dataclass
class _Column:
    left: float
    right: float
    cells: dict[int, Cell] = field(default_factory=dict)
    """Its cells by the numbers of their rows."""

    def meets(self, cell: Cell) -> bool:
        return cell.overlaps(self.left, self.right)

    def add(self, row: int, cell: Cell) -> None:
        self.left = min(self.left, cell.left)
        self.right = max(self.right, cell.right)
        self.cells[row] = cell


class _Table(NamedTuple):
    rows: list[_Row]
    columns: list[_Column]
    """None are listed if the rows have no common ones."""


def keep_empty_cells(pages: list[list[Line]]) -> tuple[list[list[Line]], set[int]]:
    """Return the pages with a tab for each empty cell, and the positions of those with a table of unclear columns."""
    filled = [list(lines) for lines in pages]
    tables = sorted(_tables(list(_blocks(pages))), key=lambda table: table.rows[0][:2])
    tables = list(_with_wider_columns(tables))
    unclear = {lower.rows[0].page for upper, lower in itertools.pairwise(tables) if _is_shifted(upper, lower)}
    for block, columns in tables:
        texts = {row: _in_columns(row.line, columns) for row in block}
        for row, text in texts.items():
            if text is not None:
                shown = text.rstrip("\t") if text.endswith("\t") and _goes_on(row, pages[row.page], columns) else text
                filled[row.page][row.position] = row.line._replace(text=shown, is_apart=True)
        rows = [row for row in block if len(row.line.cells) > 1]
        with_values = [row for row in rows if _has_value(row)]
        is_ragged = len({len(row.line.cells) for row in rows}) > 1
        if is_ragged and len(rows) > 2 and 2 * len(with_values) > len(rows):
            unclear |= {row.page for row in with_values if texts[row] is None}
    return filled, unclear


def _is_shifted(upper: _Table, lower: _Table) -> bool:
    """Return whether a table seems to go on with another number of columns."""
    last = upper.rows[-1]
    first = lower.rows[0]
    is_attached = last.page == first.page and _step(last, first) < MAX_STEP
    are_tables = all(table.columns and len(table.rows) > 2 for table in (upper, lower))
    has_no_headings = any(is_value(cell.text) for cell in first.line.cells)
    return is_attached and are_tables and has_no_headings and len(upper.columns) != len(lower.columns)


def _goes_on(row: _Row, page: list[Line], columns: list[_Column]) -> bool:
    """Return whether a row has its last cells on further lines, as it has after a cell that is wrapped."""
    line = row.line
    beside = (other for other in page if abs(other.baseline - line.baseline) < 0.75 * line.height)
    return any(other.right > line.right + line.height and other.left < columns[-1].right for other in beside)


def _with_wider_columns(tables: list[_Table]) -> Iterator[_Table]:
    """Give the later parts of a table the columns of its start. High cells and subheadings divide it into blocks."""
    start = _Table([], [])
    last_page = 0
    for table in tables:
        first = table.rows[0]
        lines = [row.line for row in table.rows if len(row.line.cells) > 1]
        is_near = first.page - last_page <= 1 and len(table.columns) < len(start.columns)
        if is_near and _goes_on_from(lines, start):
            yield table._replace(columns=start.columns)
            last_page = table.rows[-1].page
        else:
            yield table
            if table.columns:
                start = table
                last_page = table.rows[-1].page


def _goes_on_from(lines: list[Line], start: _Table) -> bool:
    """Return whether rows stand exactly in the columns of a table, and begin with no headings of their own."""

    def is_aligned(cell: Cell) -> bool:
        above = (other for column in start.columns if column.meets(cell) for other in column.cells.values())
        shifts = ((cell.left - other.left, cell.right - other.right) for other in above)
        return any(min(abs(left), abs(right), abs(left + right) / 2) < ALIGNED for left, right in shifts)

    cells = [cell for line in lines for cell in line.cells]
    has_values = any(is_value(cell.text) for cell in lines[0].cells)
    is_in_columns = all(_fits(line, start.columns) for line in lines)
    return has_values and is_in_columns and sum(map(is_aligned, cells)) >= MIN_FITTING * len(cells)


def _tables(blocks: list[list[_Row]]) -> Iterator[_Table]:
    """Divide blocks until their rows have common columns, and yield each with those, or with none."""
    while blocks:
        block = blocks.pop()
        counts = Counter(row.page for row in block if len(row.line.cells) > 1)
        rows = [row for row in block if len(row.line.cells) > 1 and counts[row.page] > 1]
        if not rows:
            yield from (_Table([row], []) for row in block if len(row.line.cells) > 1)
            continue
        # A number above or below a table, such as the page's, is none of its cells.
        inner = {page: list(own) for page, own in itertools.groupby(rows, lambda row: row.page)}
        block = [row for row in block if row.page in inner and _is_between(row, inner[row.page])]
        columns = _columns([row.line for row in rows])
        fitting = sum(_fits(row.line, columns) for row in rows)
        is_grid = fitting >= MIN_FITTING * len(rows) and _is_used(columns, rows)
        cut = _widest_gap(rows)
        if cut and (not is_grid or _is_new_heading(cut, rows)):
            at = block.index(cut)
            blocks += [block[:at], block[at:]]
        else:
            yield _Table(block, columns if is_grid else [])


def _has_value(row: _Row) -> bool:
    return any(is_value(cell.text) for cell in row.line.cells[1:])


def _is_new_heading(row: _Row, rows: list[_Row]) -> bool:
    at = rows.index(row)
    return at + 1 < len(rows) and _has_value(rows[at - 1]) and not _has_value(row)


def _is_between(row: _Row, rows: list[_Row]) -> bool:
    return rows[0].position <= row.position <= rows[-1].position


def _blocks(pages: list[list[Line]]) -> Iterator[list[_Row]]:
    """Yield the rows that follow each other without prose or a wide gap between them, also over several pages."""
    block: list[_Row] = []
    last: _Row | None = None
    for row in (_Row(page, at, line) for page, lines in enumerate(pages) for at, line in enumerate(lines)):
        line = row.line
        has_cells = len(line.cells) > 1 and line.is_apart
        if block and last and (_step(last, row) > MAX_STEP or (not has_cells and _is_across(line, block))):
            yield block
            block = []
        is_divided = line.text[-1] in HYPHEN_AT_WRAP or (last is not None and last.line.text[-1] in HYPHEN_AT_WRAP)
        is_whole = line.text == "\t".join(cell.text for cell in line.cells)  # A page's number may have been cut off.
        if is_whole and not is_divided and (has_cells or (block and len(line.cells) == 1 and is_value(line.text))):
            block.append(row)
        last = row
    yield block


def _step(last: _Row, row: _Row) -> float:
    """Return the distance of two lines in heights of their text. A table may go on on the next page."""
    if last.line.turns != row.line.turns:
        return 2 * MAX_STEP
    if last.page != row.page:
        return MAX_STEP
    return abs(last.line.baseline - row.line.baseline) / (row.line.height or 1)


def _is_across(line: Line, block: list[_Row]) -> bool:
    """Return whether a line is a sentence or a caption, and no further line of a cell."""
    cells = max((row.line.cells for row in block[-5:]), key=len)
    crossed = sum(cell.overlaps(line.left, line.right) for cell in cells)
    return crossed > 1 and len(line.text.split()) >= PROSE_WORDS


def _widest_gap(rows: list[_Row]) -> _Row | None:
    """Return the row with which a second table may start: one after a clearly wider gap than the others have."""
    steps = [_step(last, row) for last, row in itertools.pairwise(rows)]
    widest = max(steps)
    is_clear = widest > 1.3 * sorted(steps)[(len(steps) - 1) // 2]
    return rows[steps.index(widest) + 1] if is_clear else None


def _columns(lines: list[Line]) -> list[_Column]:
    """Return the columns from left to right. The fullest rows come first, so that a wide heading joins no two."""
    columns: list[_Column] = []
    for number, line in sorted(enumerate(lines), key=lambda entry: -len(entry[1].cells)):
        for cell in line.cells:
            met = [column for column in columns if column.meets(cell)]
            if not met:
                columns.append(_Column(cell.left, cell.right, {number: cell}))
            elif len(met) == 1 and not any(other is not cell and met[0].meets(other) for other in line.cells):
                met[0].add(number, cell)
    columns.sort(key=lambda column: column.left)
    merged = columns[:1]
    for column in columns[1:]:
        if _is_one_column(merged[-1], column, lines[0].height):
            for number, cell in column.cells.items():
                merged[-1].add(number, cell)
        else:
            merged.append(column)
    if len(lines) < 4:
        return merged
    # A single cell beside a longer table is a stray note, unless its row is among the fullest, as the headings are.
    fullest = max(len(line.cells) for line in lines)
    return [column for column in merged if len(column.cells) > 1 or len(lines[min(column.cells)].cells) == fullest]


def _is_one_column(left: _Column, right: _Column, height: float) -> bool:
    """Return whether two neighbours are one column, such as a heading on the left and its numbers on the right."""
    if left.cells.keys() & right.cells.keys():
        return False
    upper, lower = sorted((left.cells, right.cells), key=min)
    is_heading = max(upper) < min(lower) and not any(is_value(cell.text) for cell in upper.values())
    is_title = 0 in upper and not is_value(upper[0].text) and all(is_value(cell.text) for cell in lower.values())
    is_first_row = list(upper) == [0] and len(lower) > 1
    return is_heading or is_title or is_first_row or right.left - left.right < height / 2


def _fits(line: Line, columns: list[_Column]) -> bool:
    """Return whether each cell of a row has a column, and is no heading over several."""
    cells = [part for cell in line.cells for part in _divided(cell, columns)]
    is_narrow = all(sum(column.meets(cell) for column in columns) == 1 for cell in cells)
    return is_narrow and _in_columns(line, columns) is not None


def _divided(cell: Cell, columns: list[_Column]) -> list[Cell]:
    """Return the numbers in a cell that has one for each column below it. Only a space may separate wide numbers."""
    met = [column for column in columns if column.meets(cell)]
    words = cell.text.split(" ")
    if len(met) < 2 or len(words) != len(met) or not all(map(is_value, words)):
        return [cell]
    return [Cell(column.left, column.right, word) for column, word in zip(met, words, strict=True)]


def _in_columns(line: Line, columns: list[_Column]) -> str | None:
    """Return a row with each cell in the first column that it meets, or None if one meets none or two the same."""
    if len(line.cells) == len(columns):
        return line.text
    texts: dict[int, str] = {}
    for cell in (part for whole in line.cells for part in _divided(whole, columns)):
        place = next((at for at, column in enumerate(columns) if column.meets(cell)), None)
        if place is None or place in texts:
            return None
        texts[place] = cell.text
    return "\t".join(texts.get(place, "") for place in range(len(columns)))


def _is_used(columns: list[_Column], rows: list[_Row]) -> bool:
    """Return whether rows share their columns. The parts of a formula or the labels of a figure do not."""
    fullest = max(len(row.line.cells) for row in rows)
    single = [cell for column in columns if len(column.cells) == 1 for cell in column.cells.values()]
    is_shared = 2 * len(single) < len(columns) or all(is_value(cell.text) for cell in single)
    return len(columns) == fullest or (len(columns) <= 1.5 * fullest and is_shared)
