"""Reads multiple-choice questions.

The choices follow the question on lines such as "B. The green one", and the answer is the right one of these lines.
"""

import re
import string
from collections.abc import Mapping, Sequence
from typing import Any

from .characters import DIGIT, is_digits, lower
from .columns import Values
from .conversations import is_empty
from .nested import structured
from .report import LeftOut

LISTS = ("choices", "options", "endings", "candidates", "answer_choices")
"""The usual names of a column with all choices."""
KEYS = (
    "answer", "gold", "answerkey", "answer_key", "answer_idx", "answer_index", "correct", "correct_answer",
    "correct_option", "cop", "label", "target", "output",
)  # fmt: skip
"""The usual names of the column that says which choice is right."""
FIRST_POSITION = {"index": 0, "number": 1}
"""The roles of an answer that is a position, each with the position of the first choice."""
_SERIES = re.compile(rf"(|op|opt|option|choice|sol|ending|ans|answer)[ _]?([a-j]|{DIGIT})")
"""Matches the name of a column with one choice, such as "b" or "sol2". Its groups are the stem and the mark."""
_MARK_ORDERS = ("abcdefghij", "0123456789", "123456789")

Choices = list[tuple[str, str]]
"""The label and the text of each choice."""


def choice_columns(values: Values) -> list[str]:
    """Return the column that lists the choices, or the columns that hold one each, such as A, B, C and D."""
    for key in LISTS:
        if key in values and not all(map(is_empty, values[key])):
            return [key]
    # Beside a column such as "label" that says which is right, "answers" are the choices.
    if "answers" in values and any(key in values for key in KEYS if key != "answer"):
        return ["answers"]
    series: dict[str, dict[str, str]] = {}  # For each stem, the column of each mark.
    for key in values:
        match = _SERIES.fullmatch(key)
        if match and not is_digits(key):  # The columns of a CSV file without a header are named 1, 2 and so on.
            stem, mark = match.groups()
            series.setdefault(stem, {})[mark] = key
    for columns in series.values():
        marks = "".join(sorted(columns))
        if len(marks) > 1 and any(order.startswith(marks) for order in _MARK_ORDERS):
            return [columns[mark] for mark in marks]
    return []


def choices_of(cells: Sequence[Any]) -> Choices:
    """Return the choices in one cell, or in a cell each. Raises :class:`LeftOut`."""
    by_letter = dict(zip(string.ascii_uppercase, cells, strict=False))
    value = structured(cells[0]) if len(cells) == 1 else by_letter
    pairs: list[tuple[Any, Any]] = []
    match value:
        case {"label": list(labels), "text": list(texts)} if len(labels) == len(texts):
            pairs = list(zip(labels, texts, strict=True))
        case dict() if all(len(str(key)) == 1 for key in value):
            pairs = [(label, text) for label, text in value.items() if not is_empty(text)]
        case list() if all(isinstance(item, dict) for item in value):
            pairs = [(item.get("label", item.get("key")), item.get("text", item.get("value"))) for item in value]
        case list() if len(value) <= len(string.ascii_uppercase):
            pairs = _without_letters(list(zip(string.ascii_uppercase, value, strict=False)))
    if len(pairs) < 2 or not all(isinstance(part, str | int | float) for pair in pairs for part in pair):
        raise LeftOut("its choices are not a list of 2 to 26 texts")
    return [(str(label), str(text)) for label, text in pairs]


def _without_letters(pairs: list[tuple[str, Any]]) -> list[tuple[str, Any]]:
    """Remove the letters from texts that all start with their own, as "(A) red" and "B)green" do."""
    bare: list[tuple[str, Any]] = []
    for label, text in pairs:
        match = re.fullmatch(rf"(?is)\(?{label} ?[.):] ?(.+)", str(text))
        if match is None:
            return pairs
        bare.append((label, match[1]))
    return bare


def _answer_in(cell: Any) -> str:
    """Return a cell as text. A list with a single item stands for that item."""
    parsed = structured(cell)
    value = parsed[0] if isinstance(parsed, list) and len(parsed) == 1 else cell
    return "" if value is None else str(value).strip()


def right_choice(choices: Choices, cell: Any, role: str) -> int | None:
    """Return the position of the choice that a cell with this role names, or None if it names none."""
    answer = _answer_in(cell)
    if role in FIRST_POSITION:
        match = re.fullmatch(rf"({DIGIT}{{1,2}})(\.0)?", answer)
        if match is None:
            return None
        position = int(match[1]) - FIRST_POSITION[role]
        return position if 0 <= position < len(choices) else None
    labels = [lower(label) for label, _ in choices]
    texts = [text.strip() for _, text in choices]
    as_label = lower(answer.strip("()."))
    by_label = labels.index(as_label) if as_label in labels else None
    by_text = texts.index(answer) if answer in texts else None
    # Among "the", "a" and "an", the answer "a" is the second text, and not the label A.
    if by_text is not None and all(answer != label for label, _ in choices):
        return by_text
    return by_text if by_label is None else by_label


def answer_roles(rows: Sequence[tuple[Choices, Any]]) -> list[str]:
    """Return the roles with which the most of these answers name a choice. Several mean that the rows leave it open."""
    positions: dict[str, list[int | None]] = {}
    counts: dict[str, int] = {}
    for role in ("output", *FIRST_POSITION):
        positions[role] = [right_choice(choices, cell, role) for choices, cell in rows]
        counts[role] = sum(position is not None for position in positions[role])
    best_count = max(counts.values())
    if best_count == 0:
        return []
    roles: list[str] = []
    for role, count in counts.items():
        # Two roles that pick the same choice in every row leave nothing open.
        is_distinct = all(positions[role] != positions[other] for other in roles)
        if count == best_count and is_distinct:
            roles.append(role)
    return roles


def written_out(cells: Mapping[str, Any], roles: Mapping[str, str], role: str) -> tuple[str, str]:
    """Return the lines of a row's choices, and its answer, whose column has ``role``. Raises :class:`LeftOut`."""
    choices = choices_of([cells.get(key) for key in columns_of(roles)])
    lines = [f"{label}. {text}" for label, text in choices]
    cell = cells.get(roles[role])
    position = right_choice(choices, cell, role)
    if position is not None:
        return "\n".join(lines), lines[position]
    if role == "output" and isinstance(cell, str) and len(cell.split()) > 3:  # It explains the answer.
        return "\n".join(lines), cell
    raise LeftOut(f"the column {roles[role]} specifies none of the choices")


def columns_of(roles: Mapping[str, str]) -> list[str]:
    """Return the columns that have the role ``choices``."""
    return [key.strip() for key in roles.get("choices", "").split(",") if key.strip()]
