"""Finds a table's answers among choices, in lists and in nested objects.

A table that seems to have answers is either read with them or refused. It is never trained as its questions alone.
"""

import contextlib
import re
import shlex
from collections.abc import Collection, Mapping
from typing import Any

from atoll.node.models.data_config import DataConfig, parse_columns

from . import choices
from .columns import (
    ABOUT_ROW,
    NAMES,
    NEEDED_ROW,
    NoTextColumn,
    Values,
    choose_columns,
    empty_half,
    is_examples,
    looks_like_prose,
    refusal,
)
from .conversations import is_empty, is_turns
from .examples import example_of
from .nested import inner_values, structured, unnested
from .report import LeftOut, Report

_QUESTIONS = (*NAMES["instruction"], "input", "question_text", "goal", "ctx")
_PASSAGES = (*NAMES["input"], "passage", "paragraph")
_SPEAKERS = ("sender", "sender_name", "from", "author", "speaker", "role", "user")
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


def choose_with_answers(name: str, values: Values, config: DataConfig, *, is_original: bool = True) -> str:
    """Like :func:`.columns.choose_columns`, for tables that may have choices, nested answers or empty columns.

    An empty column of questions or answers keeps its role, so that the other half is not trained as plain text.
    Nodes find the columns of a Hub file themselves, and ignore an empty one, because stored runs keep their samples.
    So unless the table is the owner's own (``is_original``), it is refused while the data is not yet pinned.
    """
    column = _choose_among_filled(name, values, config)
    is_pinned = not is_original and config.files is not None
    if is_pinned or config.text_field or config.columns or not (half := empty_half(column, values)):
        return column
    with_half = choose_columns(name, {**values, half: []}, config)  # An empty list stands for cells that are unknown.
    if is_original or with_half == column:
        return with_half
    without_half = f"--columns {column}" if is_examples(column) else f"--text-field {column}"
    raise refusal(
        name,
        values,
        f"has no {half} in its first rows; write --columns {with_half} to leave out the rows that have none, or "
        f"{without_half} to do without that column",
    )


def _choose_among_filled(name: str, values: Values, config: DataConfig) -> str:
    all_values = {**inner_values(values), **values}
    named = parse_columns(config.columns) if config.columns else {}
    if config.text_field:
        return choose_columns(name, values, config)
    if any(named.values()):
        _check_named(name, all_values, named)
        names_inner_key = any(key in all_values and key not in values for key in named.values())
        return choose_columns(name, all_values if names_inner_key else values, config)

    filled = {key: cells for key, cells in all_values.items() if not all(map(is_empty, cells))}
    is_chat = any(is_turns(cell) for cells in values.values() for cell in cells)
    if not is_chat and not filled.keys() & {"input_ids", *NAMES["chosen"]}:
        outer = {key: filled[key] for key in values if key in filled}
        detected: dict[str, str] | None = None
        if "choices" not in named:
            detected = _multiple_choice_roles(name, outer, filled)
        detected = detected or _nested_answer_roles(filled)
        if detected:
            columns = _format_roles(detected | _passage_role(filled, detected) | named)
            return choose_columns(name, all_values, config.model_copy(update={"columns": columns}))

    # The usual rules decide, but a table is refused if they would leave its answers untrained.
    try:
        column = choose_columns(name, values, config)
    except NoTextColumn:
        _refuse_hidden_answers(name, filled, None, values)
        raise
    if not is_examples(column):
        _refuse_hidden_answers(name, filled, column, values)
        return column
    roles = parse_columns(column)
    answer = roles.get("output")
    if answer and any(isinstance(cell, list | dict) for cell in values[answer]) and not is_chat:
        without_passages = {key: filled[key] for key in filled if key not in _PASSAGES}
        _refuse_hidden_answers(name, without_passages, None, values)
    if "instruction" not in roles:
        return column
    return _format_roles(_passage_role(filled, roles) | roles)


def _format_roles(roles: Mapping[str, str]) -> str:
    """Return roles as ``--columns`` takes them, such as ``instruction=problem,output=solution``."""
    return ",".join(f"{role}={key}" for role, key in roles.items())


def _check_named(name: str, values: Values, named: Mapping[str, str]) -> None:
    """Refuse a ``--columns`` that describes only part of a multiple-choice question, or names missing choices."""
    columns = choices.columns_of(named)
    positions = [role for role in choices.FIRST_POSITION if named.get(role)]
    if missing := [key for key in columns if key not in values]:
        raise refusal(name, values, f"has no column {missing[0]!r}; correct --columns")
    is_complete = columns and named.get("instruction") and (positions or named.get("output"))
    if (columns or positions) and not is_complete:
        remedy = "give --columns instruction and choices, with one of output, index and number"
        raise refusal(name, values, f"lacks a role of a multiple-choice question; {remedy}")


def _last_key(key: str) -> str:
    """Return the KEY of COLUMN.KEY, or the name of a plain column."""
    return key.rpartition(".")[2]


def _question_column(values: Values) -> str | None:
    """Return the column of the questions, if exactly one has a usual name."""
    candidates = [key for key in values if _last_key(key) in _QUESTIONS and _has_text(values[key])]
    # A plain column takes precedence over a nested one, and any other name over "input".
    candidates = [key for key in candidates if "." not in key] or candidates
    candidates = [key for key in candidates if _last_key(key) != "input"] or candidates
    return candidates[0] if len(candidates) == 1 else None


def _has_text(cells: list[Any]) -> bool:
    return any(isinstance(cell, str) for cell in cells)


def _passage_role(values: Values, roles: Mapping[str, str]) -> dict[str, str]:
    """Return the role of the text that a question is about, unless that is found by its name in each row."""
    unused = [key for key in _PASSAGES if key in values and key not in roles.values()]
    passages = [key for key in unused if _has_text(values[key])]
    if not passages or passages[0] in NAMES["input"] or "input" in roles:
        return {}
    return {"input": passages[0]}


def _choices_and_answers(values: Values, columns: list[str], key: str) -> list[tuple[choices.Choices, Any]]:
    """Return the choices in ``columns`` and the cell in ``key``, for each row whose choices can be read."""
    rows = []
    for answer, *cells in zip(values[key], *(values[column] for column in columns), strict=True):
        with contextlib.suppress(LeftOut):
            rows.append((choices.choices_of(cells), answer))
    return rows


def _multiple_choice_roles(name: str, outer: Values, values: Values) -> dict[str, str] | None:
    """Return the roles in a table of multiple-choice questions, or None if it is not one.

    ``outer`` has the table's own columns, and ``values`` also those that are named COLUMN.KEY.

    Raises:
        NoTextColumn: The table has choices, but its rows do not show the question or the right choice.
    """
    columns = choices.choice_columns(outer)
    question = _question_column(values)
    answer_keys = [key for key in choices.KEYS if key in outer]
    if not columns or not (question or answer_keys):
        return None

    suggested_answer = f"output={answer_keys[0] if answer_keys else 'NAME'}"
    if question:
        for key in answer_keys:
            answer_roles = choices.answer_roles(_choices_and_answers(outer, columns, key))
            if len(answer_roles) == 1:
                roles = {"instruction": question, "choices": ",".join(columns), answer_roles[0]: key}
                # COPA's question is only "cause" or "effect".
                if "premise" in outer and not outer.keys() & _PASSAGES:
                    roles["input"] = "premise"
                return roles
            if answer_roles:  # The positions may count from 0 or from 1, for example.
                suggested_answer = f"{answer_roles[0]}={key}"
                break

    suggestion = f"instruction={question or 'NAME'},choices={','.join(columns)},{suggested_answer}"
    if passage := _passage_role(outer, {}):
        suggestion += f",{_format_roles(passage)}"
    raise refusal(
        name,
        outer,
        f"has choices in {columns[0]}, and it is unclear what is asked or which is right; write --columns "
        f"{suggestion}, with output for the answer's letter or text, index for its position from 0, or number for "
        "that from 1",
    )


def _nested_answer_roles(values: Values) -> dict[str, str] | None:
    """Return the roles in the tables of Self-Instruct, SQuAD and Natural Questions, or None for any other."""
    question = _question_column(values)
    if question is None:
        return None
    outputs = [key for key in NAMES["output"] if key in values]
    if "instances.output" in values and not outputs:  # Self-Instruct
        roles = {"instruction": question, "output": "instances.output"}
        if "instances.input" in values and question != "instances.input":
            roles["input"] = "instances.input"
        return roles
    if {"answers.text", "answers.answer_start"} <= values.keys() and not outputs:  # SQuAD
        return {"instruction": question, "output": "answers.text"}
    for key in ("answers", "answer"):  # Natural Questions
        is_only_answer = key in values and outputs in ([], [key])
        if is_only_answer and all(_is_texts(cell) for cell in values[key] if cell is not None):
            return {"instruction": question, "output": key}
    has_usual_name = _last_key(question) in (*NAMES["instruction"], *NAMES["input"])
    if len(outputs) == 1 and not has_usual_name and "text" not in values:
        return {"instruction": question, "output": outputs[0]}
    return None


def _is_texts(cell: Any) -> bool:
    value = structured(cell)
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _refuse_hidden_answers(name: str, values: Values, text: str | None, table: Values) -> None:
    """Refuse a table that has answers beside the column ``text``. That is None if no column stands out.

    ``table`` has the cells of its own columns in each sampled row, on which any advice is tried first.
    """
    question = _question_column(values)
    others = [key for key in values if key not in (text, question) and not ABOUT_ROW.fullmatch(key.partition(".")[0])]
    answer_keys = [key for key in others if _ANSWER.fullmatch(key)]
    if text not in NAMES["text"]:
        if question is not None:
            answer_keys += [key for key in others if _VERDICT.fullmatch(key)]
        if text is not None:
            answer_keys += [key for key in others if _has_nested_prose(key, values[key])]
    if not answer_keys:
        return
    if text is None and any(key in NAMES["output"] and _has_text(values[key]) for key in answer_keys):
        return  # Text under a usual name for answers is not hidden.

    # Suggest the most likely key inside the first such column, such as replies.text, or else the column itself.
    inner = [key for key in others if key.startswith(f"{answer_keys[0]}.") and any(map(_holds_text, values[key]))]
    usual = [key for key in inner if _last_key(key) in ("text", "value", *NAMES["output"])]
    answer = (usual or inner or answer_keys)[0]
    asked = question or text or "NAME"
    roles = {"instruction": asked, "output": answer}
    if "body" in values and question is not None:  # Elsewhere this is the name of a whole text.
        roles["input"] = "body"
    roles |= _passage_role(values, roles)
    column = answer.partition(".")[0]
    if question is None and text not in NAMES["text"] and any(f"{column}.{key}" in values for key in _SPEAKERS):
        # Pairing a chat's title with each of its messages would train the questions as answers.
        raise refusal(name, values, f"has a log of messages in {column}, with no roles that atoll knows; {NEEDED_ROW}")
    is_list = any(isinstance(structured(cell), list) for cell in table.get(column, ()))
    is_plausible = question is not None or is_list or bool(_ANSWER.fullmatch(column))
    if inner and not usual:  # Any text will not do, because it may be an id or a date.
        is_plausible &= any(map(looks_like_prose, values[answer])) or _has_nested_prose(answer, values[answer])
    works = is_plausible and _gives_examples(table, roles)
    remedy = f"write --columns {shlex.quote(_format_roles(roles))}" if works else NEEDED_ROW
    if _has_text(table.get(text or asked, [])):
        remedy += f", or train on one column alone with --text-field {shlex.quote(text or asked)}"
    raise refusal(name, values, f"seems to have answers in {answer}, which would not be trained; {remedy}")


def _gives_examples(table: Values, roles: Mapping[str, str]) -> bool:
    """Return whether most rows of a table become examples with text as their answer, if its columns have ``roles``."""
    rows = [dict(zip(table, cells, strict=True)) for cells in zip(*table.values(), strict=True)]
    usable = 0
    for row in rows:
        with contextlib.suppress(LeftOut):
            cells, plain_roles = as_instruction(next(unnested(row, list(roles.values()))), roles, Report())
            example_of(cells, plain_roles, Report())
            usable += isinstance(cells.get(roles["output"]), str | int | float)
    return 2 * usable > len(rows)


def _holds_text(cell: Any) -> bool:
    return isinstance(cell, str) or (isinstance(cell, list) and _has_text(cell))


def _has_nested_prose(key: str, cells: list[Any]) -> bool:
    items = [item for cell in map(structured, cells) if isinstance(cell, list) for item in cell]
    if "." in key:
        items += cells
    return any(map(looks_like_prose, items))


def as_instruction(
    cells: Mapping[str, Any], roles: Mapping[str, str], report: Report
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return a row and its roles with the choices in the question, and one text as the answer. Raises LeftOut."""
    cells = dict(cells)
    roles = dict(roles)
    if choices.columns_of(roles):
        return _with_choices_in_question(cells, roles, report)
    key = roles.get("output", roles.get("completion"))
    if key is None:
        return cells, roles
    texts = cells.get(key)
    # Only these columns are parsed. In a column of text, a list may be the very answer that the model should write.
    if key in ("answers", "answers.text"):
        texts = structured(texts)
    if isinstance(texts, list) and _is_texts(texts):
        if len(set(texts)) > 1:
            report.count(f"the column {key} has several answers, of which the first is trained")
        cells[key] = texts[0] if texts else None
    return cells, roles


def _with_choices_in_question(
    cells: dict[str, Any], roles: dict[str, str], report: Report
) -> tuple[dict[str, Any], dict[str, str]]:
    """Do :func:`as_instruction` for a multiple-choice question. ``roles`` is changed in place."""
    columns = choices.columns_of(roles)
    answer_role = next(role for role in ("output", *choices.FIRST_POSITION) if roles.get(role))
    choice_lines, answer = choices.written_out(cells, roles, answer_role)
    question = cells.get(roles["instruction"])
    if not isinstance(question, str) or not question.strip():
        raise LeftOut(f"the column {roles['instruction']} holds no question")
    report.note("multiple choice: the choices follow the question, and the right one is trained with its letter")
    roles["output"] = roles.pop(answer_role)
    cells = {key: cell for key, cell in cells.items() if key not in columns}
    cells[roles["output"]] = answer

    # A passage moves in front of the question. As an input, it would follow the choices.
    usual_passage = next((key for key in NAMES["input"] if key in cells), None)
    passage = roles.get("input", usual_passage)
    parts = [question, choice_lines]
    if passage and passage != roles["instruction"] and isinstance(cells.get(passage), str):
        parts.insert(0, cells.pop(passage))
    cells[roles["instruction"]] = "\n".join(filter(None, parts))
    return cells, roles
