"""Turns a row of a prompt file into a :class:`Prompt`, with the reader of the training data."""

import contextlib
import json
from collections.abc import Iterable
from typing import Any

import msgspec

from atoll.node.data.formats.answers import as_instruction, choose_with_answers
from atoll.node.data.formats.choices import choice_columns, choices_of, columns_of, right_choice
from atoll.node.data.formats.columns import ANSWERS, NAMES, QUESTIONS, NoTextColumn, is_examples
from atoll.node.data.formats.conversations import CHAT_ROLES, is_empty, is_turns
from atoll.node.data.formats.examples import Example, example_of
from atoll.node.data.formats.nested import unnested
from atoll.node.data.formats.report import LeftOut, Report
from atoll.node.data.formats.shapes import normalised
from atoll.node.models.data_config import DataConfig, parse_columns
from atoll.protocol.base.printable import printable, repair_text
from atoll.protocol.watch.prompts import Prompt

Cells = dict[str, Any]
Roles = dict[str, str]

_NO_ANSWER = "\0 this prompt has no answer"
"""The reader leaves out a row without an answer, so this stands in for one, as the column's name and as its text."""
_QUESTIONS = (*NAMES["messages"], "prompt", "question", *NAMES["instruction"], "text", "input")
_BASIC = {*_QUESTIONS, *NAMES["output"], "system", "reference", "expected", "completion", "answer"}
_CONTEXT = {*NAMES["input"], *NAMES["system"], *NAMES["history"], *NAMES["tools"], "passage", "chat_template_kwargs"}


class UnknownColumns(ValueError):
    """No column of a row is recognised as its question."""


def prompt_of(row: Any, columns: str, report: Report) -> Prompt:
    """Return what precedes the last answer of a row, with that answer as the reference.

    Args:
        row: A JSON value.
        columns: The run's ``data.columns``, which apply if the row has the question that they name.
        report: Receives the columns that are not used.

    Raises:
        ValueError: The row cannot be used. The text continues "prompt 3 of FILE".
    """
    row = json.loads(repair_text(json.dumps(row, ensure_ascii=False)))
    if isinstance(row, list):
        row = {"messages": row}
    elif not isinstance(row, dict):
        row = {"prompt": row}
    try:
        return _read_row(row, columns, report)
    except LeftOut as reason:
        problem = printable(str(reason))

    # A column that training cannot read, such as an image, does not spoil the question beside it.
    basic = {key: cell for key, cell in row.items() if key.strip().lower() in _BASIC}
    try:
        prompt = _read_row(basic, "", report)
    except LeftOut, UnknownColumns:
        raise ValueError(f"must be text or a row of training data, but {problem}") from None
    ignored = printable(", ".join(key for key in row if key not in basic))
    unused = f"{ignored} ({problem.partition('; ')[0]})"
    if ignored and unused not in report.unused:
        report.unused.append(unused)
    return prompt


def _read_row(row: Cells, columns: str, report: Report) -> Prompt:
    cells, named = _cells(row, columns, report)
    key = _first((key for key in ("reference", "expected") if key not in named.values()), cells)
    reference = cells.pop(key) if key else None
    roles = _roles(cells, named)
    if _is_choice_unclear(cells, roles):
        answer = cells.pop(roles["output"])
        reference = answer if reference is None else reference
        roles["output"] = _NO_ANSWER
    if _NO_ANSWER in roles.values():
        cells[_NO_ANSWER] = _NO_ANSWER
    if reference is None and not roles.keys() & ANSWERS:  # Beside a whole conversation, training ignores it.
        reference = cells.pop(_first(NAMES["output"], cells), None)
    first_row = next(iter(unnested(cells, list(roles.values()))))
    return _prompt(example_of(*as_instruction(first_row, roles, report), report), reference)


def _is_choice_unclear(cells: Cells, roles: Roles) -> bool:
    """Return whether the answer names no choice. One row cannot show whether an answer of 1 counts from 0 or 1."""
    columns = columns_of(roles)
    if not columns or not cells.keys() >= {*columns, roles.get("output", "")}:
        return False
    choices = choices_of([cells[key] for key in columns])
    return right_choice(choices, cells[roles["output"]], "output") is None


def _first(keys: Iterable[str], cells: Cells) -> str:
    return next((key for key in keys if key in cells), "")


def _has(cells: Cells, column: str) -> bool:
    return column in cells or column.partition(".")[0] in cells


def _cells(row: Cells, columns: str, report: Report) -> tuple[Cells, Roles]:
    """Return the filled cells of a row, and the named roles of the run's first source that has such rows."""
    row = {key: _without_blank_answer(cell) for key, cell in row.items()}
    for source in [*filter(str.strip, columns.split("|")), ""]:
        named = parse_columns(source) if source else {}
        cells = {key: cell for key, cell in normalised(row, named, report).items() if not is_empty(cell)}
        if all(_has(cells, named[role]) for role in (*QUESTIONS, "text") if named.get(role)):
            break
    return cells, named


def _without_blank_answer(cell: Any) -> Any:
    blanks = ({"role": "assistant", "content": ""}, {"from": "gpt", "value": ""})
    return cell[:-1] if isinstance(cell, list) and cell and cell[-1] in blanks else cell


def _roles(cells: Cells, named: Roles) -> Roles:
    """Return the roles that training gives the columns, or the likeliest ones if it would not read the row so."""
    roles = None
    config = DataConfig().model_copy(update={"columns": ",".join(map("=".join, named.items())) or None})
    with contextlib.suppress(NoTextColumn):
        found = choose_with_answers("", {key: [cell] for key, cell in cells.items()}, config)
        roles = parse_columns(found) if is_examples(found) else None
    roles = roles or _likeliest_roles(cells, named)
    if "prompt" in roles and "prompt" not in named and cells.keys() & _CONTEXT:
        roles["instruction"] = roles.pop("prompt")  # A text to continue has no place for a system message.
    return roles | {"label": ""}  # An answer that is labelled as bad still has a good question.


def _likeliest_roles(cells: Cells, named: Roles) -> Roles:
    roles = {role: key for role, key in named.items() if role not in (*ANSWERS, "text")}
    values = {key: [cell] for key, cell in cells.items()}
    choices = choice_columns(values)
    if not any(roles.get(role) for role in QUESTIONS):
        question = named.get("text") or _first(_QUESTIONS, cells)
        if not question:
            raise UnknownColumns("has neither a prompt nor messages")
        is_text = question in ("prompt", "text", named.get("text")) and not choices
        roles["prompt" if is_text else "instruction"] = question
    if choices and "instruction" in roles:
        roles.setdefault("choices", ",".join(choices))
    if passage := _first(
        (key for key in (*NAMES["input"], "passage", "paragraph") if key not in roles.values()), cells
    ):
        roles.setdefault("input", passage)
    answer = _first(("completion", "answer", *NAMES["output"]), cells)
    return roles | {"output": answer or _NO_ANSWER}


def _prompt(example: Example, reference: Any) -> Prompt:
    """Split the last answer off an example. A ``reference`` that is not None takes its place."""
    turns = [turn for turn in example.messages if turn["content"] != _NO_ANSWER]
    for turn in turns:
        if turn["role"] not in CHAT_ROLES:
            raise ValueError(f"has the unknown role {printable(turn['role'], 40)!r}")
    answer = None if example.completion in ("", _NO_ANSWER) else example.completion
    if turns and turns[-1]["role"] == "assistant":
        answer = _shown(turns.pop())
    if not turns and not example.prompt:
        raise ValueError("has neither a prompt nor messages")

    fields: dict[str, Any] = {"reference": answer if reference is None else _reference_text(reference)}
    if not turns:
        fields["content"] = example.prompt
    elif example.is_instruction and len(turns) == 1:
        fields["content"] = turns[0]["content"]
    else:
        fields["content"] = [{"role": turn["role"], "content": _shown(turn)} for turn in turns]
    if turns and (fields["content"] != turns or example.variables or example.is_instruction):
        exact = msgspec.json.encode(Example(turns, variables=example.variables, is_instruction=example.is_instruction))
        fields["example"] = exact.decode()
    return msgspec.convert(fields, Prompt)


def _shown(turn: dict[str, Any]) -> str:
    calls = [json.dumps(call["function"], ensure_ascii=False) for call in turn.get("tool_calls", ())]
    return "\n".join(filter(None, [turn["content"], *calls]))


def _reference_text(cell: Any) -> Any:
    if isinstance(cell, list) and is_turns(cell) and isinstance(cell[-1], dict):
        cell = cell[-1].get("content", cell[-1].get("value"))
    return str(cell) if isinstance(cell, int | float) else cell
