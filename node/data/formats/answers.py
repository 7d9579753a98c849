"""Finds a table's answers among choices, in lists and in nested objects (``data.reader = 3``).

A table that seems to have answers is either read with them or refused. It is never trained as its questions alone.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Mapping
from typing import Any

from atoll.node.models.data_config import DataConfig, parse_columns

from . import choices
from .columns import ABOUT_ROW, NAMES, NoTextColumn, Values, choose_columns, is_examples, looks_like_prose, refusal
from .conversations import is_empty, is_turns
from .nested import inner_values, structured
from .report import LeftOut, Report

_QUESTIONS = (*NAMES["instruction"], "input", "question_text", "goal", "ctx")
_PASSAGES = (*NAMES["input"], "passage", "paragraph")
_ANSWER = re.compile(
    r"(?!(n|num|has|is)_)(.*[ _.])?((answer|output|response|solution|completion|generation)s?|repl(y|ies)|answerkey)"
)
"""The names of columns that hold answers, whatever else the table has."""
_VERDICT = re.compile(r"(.*[ _.])?(gold|labels?|targets?|correct|result|truth)([ _].*)?")
"""The names of columns that hold answers if the text is a question, and otherwise only classify it."""


def may_hide_answers(columns: Collection[str], nested: Collection[str]) -> bool:
    """Return whether only the rows can show how to read a table. ``nested`` are its columns of lists or objects."""
    has_choices = choices.choice_columns({key: ["text"] for key in columns})
    return bool(has_choices) or any(_ANSWER.fullmatch(key) or key == "instances" for key in nested)


def choose_with_answers(name: str, values: Values, config: DataConfig) -> str:
    """Like :func:`.columns.choose_columns`, for tables that may have choices or nested answers."""
    whole = {**inner_values(values), **values}
    named = parse_columns(config.columns) if config.columns else {}
    if config.text_field:
        return choose_columns(name, values, config)
    if any(named.values()):
        _check_named(name, whole, named)
        has_inner = any(key in whole and key not in values for key in named.values())
        return choose_columns(name, whole if has_inner else values, config)
    filled = {key: cells for key, cells in whole.items() if not all(map(is_empty, cells))}
    is_chat = any(is_turns(cell) for cells in values.values() for cell in cells)
    if not is_chat and not filled.keys() & {"input_ids", *NAMES["chosen"]}:
        outer = {key: filled[key] for key in values if key in filled}
        found = _with_choices(name, outer, filled) if "choices" not in named else None
        if found := found or _with_nested_answers(filled):
            columns = _spelled(found | _passage(filled, found) | named)
            return choose_columns(name, whole, config.model_copy(update={"columns": columns}))
    try:
        column = choose_columns(name, values, config)
    except NoTextColumn:
        _refuse_hidden_answers(name, filled, None)
        raise
    if not is_examples(column):
        _refuse_hidden_answers(name, filled, column)
        return column
    roles = parse_columns(column)
    if (
        (answer := roles.get("output"))
        and any(isinstance(cell, list | dict) for cell in values[answer])
        and not is_chat
    ):
        _refuse_hidden_answers(name, {key: filled[key] for key in filled if key not in _PASSAGES}, None)
    return _spelled(_passage(filled, roles) | roles) if "instruction" in roles else column


def _spelled(roles: Mapping[str, str]) -> str:
    return ",".join(f"{role}={key}" for role, key in roles.items())


def _check_named(name: str, values: Values, named: Mapping[str, str]) -> None:
    columns, positions = choices.columns_of(named), [role for role in choices.FIRST_POSITION if named.get(role)]
    if missing := [key for key in columns if key not in values]:
        raise refusal(name, values, f"has no column {missing[0]!r}; correct --columns")
    is_complete = columns and named.get("instruction") and (positions or named.get("output"))
    if (columns or positions) and not is_complete:
        remedy = "give --columns instruction and choices, with one of output, index and number"
        raise refusal(name, values, f"lacks a role of a multiple-choice question; {remedy}")


def _question(values: Values) -> str | None:
    """Return the column of the questions, if exactly one has a usual name."""
    found = [key for key in values if key.rpartition(".")[2] in _QUESTIONS and _has_text(values[key])]
    found = [key for key in found if "." not in key] or found
    found = [key for key in found if key.rpartition(".")[2] != "input"] or found
    return found[0] if len(found) == 1 else None


def _has_text(cells: list[Any]) -> bool:
    return any(isinstance(cell, str) for cell in cells)


def _passage(values: Values, roles: Mapping[str, str]) -> dict[str, str]:
    """Return the role of the text that a question is about, unless that is found by its name in each row."""
    found = [key for key in _PASSAGES if key in values and key not in roles.values() and _has_text(values[key])]
    return {"input": found[0]} if found and found[0] not in NAMES["input"] and "input" not in roles else {}


def _with_choices(name: str, outer: Values, values: Values) -> dict[str, str] | None:
    """Return the roles in a table of multiple-choice questions, or None if it is not one."""
    columns, question = choices.choice_columns(outer), _question(values)
    keys = [key for key in choices.KEYS if key in outer]
    if not columns or not (question or keys):
        return None
    start = f"instruction={question or 'NAME'},choices={','.join(columns)}"
    for key in keys if question else ():
        rows = []
        for answer, *cells in zip(outer[key], *(outer[column] for column in columns), strict=True):
            with contextlib.suppress(LeftOut):
                rows.append((choices.choices_of(cells), answer))
        roles = choices.answer_roles(rows)
        if len(roles) == 1:
            found = {"instruction": str(question), "choices": ",".join(columns), roles[0]: key}
            if "premise" in outer and not outer.keys() & _PASSAGES:  # COPA's question is only "cause" or "effect".
                found["input"] = "premise"
            return found
        if roles:
            start += f",{roles[0]}={key}"
            break
    else:
        start += f",output={keys[0] if keys else 'NAME'}"
    if passage := _passage(outer, {}):
        start += f",{_spelled(passage)}"
    raise refusal(
        name,
        outer,
        f"has choices in {columns[0]}, and it is unclear what is asked or which is right; write --columns {start}, "
        "with output for the answer's letter or text, index for its position from 0, or number for that from 1",
    )


def _with_nested_answers(values: Values) -> dict[str, str] | None:
    """Return the roles in the tables of Self-Instruct, SQuAD and Natural Questions, or None for any other."""
    if (question := _question(values)) is None:
        return None
    plain = [key for key in NAMES["output"] if key in values]
    if "instances.output" in values and not plain:
        has_input = "instances.input" in values and question != "instances.input"
        return {"instruction": question, "output": "instances.output"} | (
            {"input": "instances.input"} if has_input else {}
        )
    if {"answers.text", "answers.answer_start"} <= values.keys() and not plain:
        return {"instruction": question, "output": "answers.text"}
    for key in ("answers", "answer"):
        if key in values and plain in ([], [key]) and all(_is_texts(cell) for cell in values[key] if cell is not None):
            return {"instruction": question, "output": key}
    if len(plain) == 1 and question.rpartition(".")[2] not in (*NAMES["instruction"], *NAMES["input"]):
        return {"instruction": question, "output": plain[0]} if "text" not in values else None
    return None


def _is_texts(cell: Any) -> bool:
    value = structured(cell)
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _refuse_hidden_answers(name: str, values: Values, text: str | None) -> None:
    """Refuse a table that has answers beside the column ``text``. That is None if no column stands out."""
    question = _question(values)
    others = [key for key in values if key not in (text, question) and not ABOUT_ROW.fullmatch(key.partition(".")[0])]
    found = [key for key in others if _ANSWER.fullmatch(key)]
    if text not in NAMES["text"]:
        if question is not None:
            found += [key for key in others if _VERDICT.fullmatch(key)]
        if text is not None:
            found += [key for key in others if _has_nested_prose(key, values[key])]
    if not found or (text is None and any(key in NAMES["output"] and _has_text(values[key]) for key in found)):
        return
    inner = [key for key in others if key.startswith(f"{found[0]}.") and any(map(_holds_text, values[key]))]
    usual = [key for key in inner if key.rpartition(".")[2] in ("text", "value", *NAMES["output"])]
    answer, asked = (usual or inner or found)[0], question or text or "NAME"
    roles = {"instruction": asked, "output": answer}
    if "body" in values and question is not None:  # Elsewhere this is the name of a whole text.
        roles["input"] = "body"
    roles |= _passage(values, roles)
    raise refusal(
        name,
        values,
        f"seems to have answers in {answer}, which would not be trained; write --columns "
        f"{_spelled(roles)}, or train on one column alone with --text-field {text or asked}",
    )


def _holds_text(cell: Any) -> bool:
    return isinstance(cell, str) or (isinstance(cell, list) and _has_text(cell))


def _has_nested_prose(key: str, cells: list[Any]) -> bool:
    items = [item for cell in map(structured, cells) if isinstance(cell, list) for item in cell]
    return any(map(looks_like_prose, [*items, *(cells if "." in key else ())]))


def as_instruction(
    cells: Mapping[str, Any], roles: Mapping[str, str], report: Report
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return a row and its roles with the choices in the question, and one text as the answer. Raises LeftOut."""
    cells, roles = dict(cells), dict(roles)
    if columns := choices.columns_of(roles):
        role = next(role for role in ("output", *choices.FIRST_POSITION) if roles.get(role))
        listed, answer = choices.written_out(cells, roles, role)
        question = cells.get(roles["instruction"])
        if not isinstance(question, str) or not question.strip():
            raise LeftOut(f"the column {roles['instruction']} holds no question")
        report.note("multiple choice: the choices follow the question, and the right one is trained with its letter")
        roles["output"] = roles.pop(role)
        cells = {key: cell for key, cell in cells.items() if key not in columns} | {roles["output"]: answer}
        # As an input, a passage would follow the choices.
        passage = roles.get("input", next((key for key in NAMES["input"] if key in cells), None))
        parts = [question, listed]
        if passage and passage != roles["instruction"] and isinstance(cells.get(passage), str):
            parts.insert(0, cells.pop(passage))
        cells[roles["instruction"]] = "\n".join(filter(None, parts))
    elif (key := roles.get("output", roles.get("completion"))) is not None:
        # In a column of text, a list may be the very answer that the model should write.
        may_be_spelled = key in ("answers", "answers.text")
        texts = structured(cells.get(key)) if may_be_spelled else cells.get(key)
        if isinstance(texts, list) and _is_texts(texts):
            if len(set(texts)) > 1:
                report.count(f"the column {key} has several answers, of which the first is trained")
            cells[key] = texts[0] if texts else None
    return cells, roles
