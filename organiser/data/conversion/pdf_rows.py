"""Puts the rows of a table together again if a PDF draws its columns one after another.

Columns of prose are drawn in the same way. So lines are joined only if they look like cells, and doubts are reported.
"""

import bisect
import itertools
import re
import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence

from .pdf_lines import HYPHEN_AT_WRAP, LIST_ITEM, RIGHT_TO_LEFT, WITHOUT_SPACES, Line

LEVEL = 0.25
"""The most by which the baselines of a row differ, as a share of the height of its text."""
MIN_ROWS = 3
"""Fewer lines may be level by chance, as are the labels of a figure."""
PROSE_WORDS = 5
"""A column of prose has at least so many words on most lines."""
MAX_STEP = 4
"""The largest distance from one line of a table to the next, in heights of its text."""
WRAP_STEP = 1.4
"""The same for the lines of one cell."""
MIN_STEP = 0.7
"""Lines that are closer are the parts of a formula."""
_NUMBERS = re.compile(r"[\d.,]+( [\d.,]+){2,}")

_Pairs = list[tuple[int, int]]
"""The positions of lines that stand side by side."""


def is_value(text: str) -> bool:
    """Return whether a text is a number, an amount, a date or a code, such as "£45" or "3 March 2024"."""
    digits = sum(character.isdigit() for character in text)
    letters = sum(character.isalpha() for character in text)
    return len(text) <= 24 and digits > 0 and 2 * digits >= letters and not LIST_ITEM.match(text)


def join_rows(lines: list[Line]) -> tuple[list[Line], bool]:
    """Return the lines of a page with whole rows, and whether some that may be rows have stayed apart."""
    runs = _runs(lines)
    level = _level_pairs(lines, runs)
    rows = _Rows(lines)
    doubtful: _Pairs = []
    for pairs in _stretches(level, runs):
        sides = [lines[at] for at, _ in pairs], [lines[at] for _, at in pairs]
        whole = [[lines[at] for at in runs[first]] for first in pairs[0]]
        if len(pairs) < 2 or not any(map(_is_matched, sides, whole, strict=False)):
            continue
        if _is_table(*sides):
            rows.unite(pairs)
        elif _may_be_table(*sides):
            doubtful += pairs
    # Excel may draw the rest of the rows in any order, and single cells at any time.
    with_rows = [(one, other) for one, other in level if _has_cells([lines[other]])]
    for run in dict.fromkeys(runs):
        values = {at for at in run if is_value(lines[at].text) and not _has_cells([lines[at]])}
        pairs = [(one, other) for one, other in with_rows if one in values]
        column = [lines[at] for at in dict.fromkeys(one for one, _ in pairs)]
        if len(column) >= max(MIN_ROWS, len(values) / 2) and _is_matched(column, [lines[at] for at in run]):
            rows.unite(pairs)
    whole_cells = [pair for pair in with_rows if not _is_wrapped(lines, min(pair))]
    rows.unite([(one, other) for one, other in whole_cells if _is_missing_cell(one, lines[other], lines)])
    doubtful += [(one, other) for one, other in whole_cells if _is_within(lines[one], lines[other])]
    is_doubtful = any(rows.row_of[one] != rows.row_of[other] for one, other in doubtful)
    return rows.in_order(runs), is_doubtful


class _Rows:
    """Says which lines of a page are one row. A row is named by the position of the line that is drawn first."""

    def __init__(self, lines: list[Line]) -> None:
        self.lines = lines
        self.row_of = list(range(len(lines)))
        self.members = {at: [at] for at in self.row_of}

    def unite(self, pairs: _Pairs) -> None:
        """Give the lines of each pair one row, unless cells would then lie on each other."""
        for pair in pairs:
            kept, merged = sorted(self.row_of[at] for at in pair)
            meetings = itertools.product(self.members[kept], self.members[merged])
            if all(_is_beside(self.lines[one], self.lines[other]) for one, other in meetings):
                for at in self.members.pop(merged):
                    self.row_of[at] = kept
                    self.members[kept].append(at)

    def in_order(self, runs: list[range]) -> list[Line]:
        """Return the rows as they are drawn. A heading, or a row with an empty first cell, moves with those below."""
        lines = self.lines
        order = list(self.members)
        for run in dict.fromkeys(runs):
            moved = [at for at in run if self.row_of[at] != at]
            if not moved:
                continue
            first = moved[0]
            while first > run.start and _is_close(lines[first - 1], lines[first]):
                first -= 1
            for at in (at for at in range(first, moved[-1]) if self.row_of[at] == at):
                below = next(self.row_of[later] for later in moved if later > at)
                order.remove(at)
                place = order.index(below)
                while place and lines[below].baseline < lines[order[place - 1]].baseline < lines[at].baseline:
                    place -= 1
                order.insert(place, at)
        return [_joined([lines[at] for at in self.members[row]]) for row in order]


def _runs(lines: list[Line]) -> list[range]:
    """Return for each line the positions of those that are drawn with it from top to bottom."""
    starts = [0]
    for at, (last, line) in enumerate(itertools.pairwise(lines), 1):
        if line.turns != last.turns or line.baseline > last.baseline - LEVEL * last.height:
            starts.append(at)
    return [range(start, end) for start, end in itertools.pairwise([*starts, len(lines)]) for _ in range(start, end)]


def _level_pairs(lines: list[Line], runs: list[range]) -> _Pairs:
    """Return the lines that stand side by side, in both orders."""
    upwards = sorted(range(len(lines)), key=lambda at: lines[at].baseline)
    baselines = [lines[at].baseline for at in upwards]
    pairs = []
    for at, line in enumerate(lines):
        low = bisect.bisect_left(baselines, line.baseline - LEVEL * line.height)
        high = bisect.bisect_right(baselines, line.baseline + LEVEL * line.height)
        pairs += [
            (at, other) for other in upwards[low:high] if other not in runs[at] and _is_beside(line, lines[other])
        ]
    return pairs


def _stretches(level: _Pairs, runs: list[range]) -> Iterator[_Pairs]:
    """Yield the pairs of two runs, for each stretch of the page on which these stand side by side."""
    by_runs: dict[tuple[int, int], _Pairs] = defaultdict(list)
    for one, other in level:
        if one < other:
            by_runs[runs[one].start, runs[other].start].append((one, other))
    for pairs in by_runs.values():
        start = 0
        for end, (last, pair) in enumerate(itertools.pairwise(pairs), 1):
            if min(pair[0] - last[0], pair[1] - last[1]) > 2:
                yield pairs[start:end]
                start = end
        yield pairs[start:]


def _is_beside(line: Line, other: Line) -> bool:
    cells = sorted(line.cells + other.cells)
    is_clear = all(last.right < cell.left for last, cell in itertools.pairwise(cells))
    is_placed = bool(line.cells and other.cells) and line.turns == other.turns
    return is_placed and is_clear and not RIGHT_TO_LEFT.search(line.text + other.text)


def _is_matched(side: list[Line], run: list[Line]) -> bool:
    """Return whether nearly all lines of a run have a neighbour, between the first and the last that has one."""
    between = sum(side[-1].baseline <= line.baseline <= side[0].baseline for line in run)
    return len(side) >= 0.8 * between


def _is_wrapped(lines: list[Line], at: int) -> bool:
    """Return whether the last cell of a line goes on in the line that is drawn next."""
    if not 0 <= at < len(lines) - 1 or not (lines[at].cells and lines[at + 1].cells):
        return False
    line, following = lines[at : at + 2]
    end = line.cells[-1]
    start = following.cells[0]
    is_below = 0 < line.baseline - following.baseline < WRAP_STEP * line.height
    return is_below and end.overlaps(start.left, start.right) and not (is_value(end.text) and is_value(start.text))


def _is_missing_cell(at: int, row: Line, lines: list[Line]) -> bool:
    """Return whether a line is a whole cell that a row lacks, in a column that a fuller row nearby has."""
    line = lines[at]
    is_text = not all(is_value(cell.text) for cell in line.cells)
    if is_text and (line.is_apart or _is_wrapped(lines, at - 1) or _is_wrapped(lines, at)):
        return False

    def has_both(other: Line) -> bool:
        is_near = abs(other.baseline - line.baseline) < 2 * MAX_STEP * line.height
        parts = (line.cells[0], row.cells[-1])
        return is_near and all(any(cell.overlaps(part.left, part.right) for cell in other.cells) for part in parts)

    return any(len(other.cells) > len(row.cells) and has_both(other) for other in lines)


def _is_within(line: Line, row: Line) -> bool:
    """Return whether a number stands between the cells of a row, whose text would call that place empty."""
    return is_value(line.cells[0].text) and row.left < line.left < row.right


def _counts_lines(side: list[Line]) -> bool:
    """Return whether a column may number the lines of a page, as in a court's papers."""
    numbers = [int(line.text) for line in side if re.fullmatch("[0-9]{1,6}", line.text)]
    return len(numbers) == len(side) and all(0 < number - last < 3 for last, number in itertools.pairwise(numbers))


def _step(side: list[Line]) -> float:
    """Return the usual distance of some lines, in heights of their text."""
    steps = (abs(last.baseline - line.baseline) / (line.height or 1) for last, line in itertools.pairwise(side))
    return statistics.median(steps)


def _is_one_cell(side: list[Line]) -> bool:
    """Return whether lines read like one wrapped text. A table that is drawn row by row has such cells side by side."""
    goes_on = [line.text[0].islower() or line.text[0] == "(" for line in side]
    return any(goes_on) and not all(goes_on) and _step(side) < WRAP_STEP


def _is_prose(side: Sequence[Line]) -> bool:
    def words(line: Line) -> float:
        return max(len(cell.text.split()) + len(WITHOUT_SPACES.findall(cell.text)) / 2 for cell in line.cells)

    return statistics.median(map(words, side)) >= PROSE_WORDS and not _has_cells(side)


def _has_cells(side: Sequence[Line]) -> bool:
    rows = [line for line in side if len(line.cells) > 1 or _NUMBERS.fullmatch(line.text)]
    return 2 * sum(line.is_apart for line in rows) > len(side)


def _has_values(side: Sequence[Line]) -> bool:
    """Return whether a column has numbers or dates, apart from a heading."""
    others = sum(not all(is_value(cell.text) for cell in line.cells) for line in side[1:])
    return others <= 0.2 * len(side[1:])


def _is_table(one: list[Line], other: list[Line]) -> bool:
    """Return whether two columns belong to one table. Two lists or two tables may just share a page."""
    if len(one) < MIN_ROWS or _is_prose(one) or _is_prose(other):
        return False
    if _has_cells(one) and _has_cells(other):
        return False
    if _has_cells(one) or _has_cells(other):
        column = other if _has_cells(one) else one
        return _has_values(column) or not (_is_one_cell(column) or _is_list(column) or _has_sentence(column))
    if _counts_lines(one) or _is_one_cell(one) or _is_one_cell(other):
        return False
    return _has_values(one) or _has_values(other)


def _has_sentence(side: list[Line]) -> bool:
    """Return whether a line is prose. The short last lines of paragraphs may be level with a table beside them."""
    return any(_is_prose([line]) for line in side)


def _is_list(side: list[Line]) -> bool:
    return 2 * sum(LIST_ITEM.match(line.text) is not None for line in side) > len(side)


def _may_be_table(one: list[Line], other: list[Line]) -> bool:
    if not MIN_STEP < _step(one) < MAX_STEP:
        return False
    if len(one) < MIN_ROWS:
        return any(all(is_value(line.text) for line in side) for side in (one, other))
    if _is_prose(one) or _is_prose(other):
        return any(_has_values(side) and not _counts_lines(side) for side in (one, other))
    if _has_values(one) or _has_values(other):
        return True
    return not any(_is_one_cell(side) or _is_list(side) for side in (one, other))


def _is_close(upper: Line, lower: Line) -> bool:
    is_cell = len(upper.cells) > 1 or len(upper.text.split()) < PROSE_WORDS
    return is_cell and upper.baseline - lower.baseline < 2.5 * lower.height


def _joined(parts: list[Line]) -> Line:
    if len(parts) == 1:
        return parts[0]
    cells = sorted(cell for part in parts for cell in part.cells)
    cells = [cell._replace(text=re.sub(f"[{HYPHEN_AT_WRAP}]", "-", cell.text)) for cell in cells]
    text = "\t".join(cell.text for cell in cells)
    return parts[0]._replace(text=text, left=cells[0].left, right=cells[-1].right, is_apart=True, cells=tuple(cells))
