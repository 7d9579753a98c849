"""Recognises the format of a table by its columns.

The result is stored in the index, in the syntax of ``--columns``. A column of plain text is stored as its bare name.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from atoll.node.models.data_config import COLUMN_ROLES, DataConfig, parse_columns
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import printable

from .characters import is_digits
from .conversations import decoded, is_empty, is_turns
from .rows import column_key

NAMES = {
    "text": ("text", "content", "document", "body", "raw_content", "article", "story", "code", "sentence"),
    "messages": ("messages", "conversations", "conversation"),
    "instruction": ("instruction", "question", "problem", "query", "prompt", "message_1", "inputs"),
    "input": ("input", "context", "article"),
    "output": (
        "output", "response", "answer", "solution", "completion", "generation", "summary", "revision", "message_2",
        "targets",
    ),
    "chosen": ("chosen", "preferred_output", "preferred_completion", "chosen_response"),
    "rejected": ("rejected", "non_preferred_output", "non_preferred_completion", "rejected_response"),
    "system": ("system", "system_prompt"),
    "history": ("history",),
    "tools": ("tools", "functions"),
    "label": ("label", "kto_tag"),
}  # fmt: skip
"""The usual names of the columns with each role."""
KNOWN = tuple(dict.fromkeys((*(name for names in NAMES.values() for name in names), "input_ids", "segments")))
QUESTIONS = ("messages", "prompt", "instruction")
ANSWERS = ("completion", "output", "chosen", "index", "number")
_WHOLE = ("text", "input_ids", "segments")
_NEEDS_LAYOUT = ("choices", "options", "reflection", "corrected", "critiques", "explanation", "unanswerable_question")
"""Columns that belong in the prompt or the answer, in a wording that the data does not give."""
ABOUT_ROW = re.compile(
    r"(.*[ _])?(id|uuid|idx|index|key|ur[li]|link|source|path|file|(file)?name|lang|language|date|time|timestamp"
    r"|created|updated|author|license|hash|split|domain|category|meta|metadata)"
)
"""The names of columns that describe a row, and are not its text unless they hold prose."""
NEEDED_ROW = (
    'write each conversation as one line of a .jsonl file, in the form {"messages": [{"role": "user", "content": '
    '"When?"}, {"role": "assistant", "content": "At six."}]}'
)
"""The advice for a file that no option makes readable."""
PREPARED = "example=example"
"""The stored columns of a file whose rows are examples as :mod:`atoll.organiser.data.preparation` writes them."""
_HOW = (
    "specify one with --text-field, or give their roles with --columns, as in instruction=question,output=answer or "
    "prompt=start,completion=rest"
)

Values = Mapping[str, list[Any]]


class NoTextColumn(DataError):
    """A table has no column that can be recognised as its text."""


def is_examples(column: str | None) -> bool:
    """Return whether the stored columns of a file are those of examples, as opposed to plain text."""
    role, equals, _ = (column or "").partition("=")
    return column == PREPARED or (bool(equals) and role in COLUMN_ROLES)


def columns_named(names: Iterable[str], keys: Collection[str]) -> set[str]:
    """Return the columns that ``names`` refer to in a table with ``keys``. A name may be A,B or COLUMN.KEY."""
    parts = (part.strip() for name in names if name for part in ([name] if name in keys else name.split(",")))
    return {part if part in keys else part.partition(".")[0] for part in parts}


def cells_of(row: Mapping[Any, Any]) -> dict[str, Any]:
    """Return a row by the keys of its columns. The ``input`` of OpenAI's preference files counts as its own columns."""
    cells = {column_key(key): cell for key, cell in row.items()}
    if isinstance(nested := cells.get("input"), dict) and "messages" in nested:
        del cells["input"]
        cells |= {column_key(key): cell for key, cell in nested.items()}
    return cells


def choose_columns(name: str, values: Values, config: DataConfig) -> str:
    """Return the columns to use, given some values of each column of the table ``name``.

    Raises:
        NoTextColumn: A chosen column is missing, the format is not supported, or several readings are possible.
    """
    try:
        roles = _by_field(values, config.text_field) if config.text_field else _by_roles(values, config.columns)
        if "text" in roles:
            return roles["text"]
        labels = [str(value) for value in values.get("label", ()) if value is not None]
        if labels and set(labels) <= {"0", "1"} and "label" not in roles and "label" not in roles.values():
            raise ValueError(
                "has a label of 0 or 1, which may mark bad answers; write --columns label=label to leave out the rows "
                "with 0, or --columns label= to train on all rows"
            )
    except ValueError as error:
        raise refusal(name, values, str(error)) from None
    return ",".join(f"{role}={key}" for role, key in roles.items())


def empty_half(column: str, values: Values) -> str | None:
    """Return the column of questions or answers that is empty in the sample, if ``column`` has only the other half."""
    partners: tuple[str, ...]
    if is_examples(column):
        is_only_context = parse_columns(column).get("instruction") in NAMES["input"]
        partners = NAMES["instruction"] if is_only_context else ()
    elif column in NAMES["text"]:
        partners = ()
    elif column in NAMES["output"]:
        partners = (*NAMES["instruction"], *NAMES["messages"], *NAMES["input"])
    else:
        is_question = column in (*NAMES["instruction"], *NAMES["input"])
        partners = (*NAMES["output"], *NAMES["chosen"]) if is_question else ()
    return next((key for key in partners if key in values and all(map(is_empty, values[key]))), None)


def refusal(name: str, values: Values, message: str) -> NoTextColumn:
    """Return the error for the table ``name``. ``message`` is its problem and the remedy, with "; " between them."""
    problem, _, remedy = message.partition("; ")
    columns = printable(", ".join(list(values)[:20]), 400) or "none"
    return NoTextColumn(f"{name} {printable(problem)} (its columns: {columns}); {printable(remedy)}")


def _by_field(values: Values, field: str) -> dict[str, str]:
    keys = [column_key(field)] if column_key(field) in values else [column_key(key) for key in field.split(",")]
    with_turns = _with_turns(values, keys)
    if with_turns == keys and len(keys) <= 2:
        return dict(zip(("messages", "completion"), keys, strict=False))
    if with_turns or not all(any(isinstance(value, str) for value in values.get(key, ())) for key in keys):
        raise ValueError(f"has no text column {field!r}; correct --text-field")
    return {"text": ",".join(keys)}


def _by_roles(values: Values, columns: str | None) -> dict[str, str]:
    roles = parse_columns(columns) if columns else {}
    main = [role for role, key in roles.items() if key and role in (*_WHOLE, *QUESTIONS, *ANSWERS)]
    # The other roles are optional in each row, and one file of a data set may not have them at all.
    if missing := [roles[role] for role in main if roles[role] not in values]:
        raise ValueError(f"has no column {missing[0]!r}; correct --columns")
    if not main:
        taken = {*roles.values(), *(key for role in roles for key in NAMES.get(role, ()) if role != "input")}
        taken |= {"input"} if "input" in roles else set()
        found = _detect({key: found for key, found in values.items() if key not in taken})
        if "text" in found and any(roles.values()):
            raise ValueError("holds plain text, to which these roles do not apply; correct --columns")
        return roles | found
    for pair in (("prompt", "completion"), ("instruction", "output")):
        if len(main) == 1 and main[0] in pair and (other := pair[main[0] == pair[0]]) in values:
            roles[other] = other
            main.append(other)
    is_pair = len(main) == 2 and sum(role in QUESTIONS for role in main) == sum(role in ANSWERS for role in main) == 1
    if not is_pair and not (len(main) == 1 and main[0] in (*_WHOLE, "messages", "chosen")):
        raise ValueError(
            f"cannot be read with the roles {' and '.join(main)}; give --columns text, messages or chosen alone, or "
            f"one of {', '.join(QUESTIONS)} with one of {', '.join(ANSWERS[:3])}"
        )
    return {role: key for role, key in roles.items() if key or role not in (*_WHOLE, *QUESTIONS, *ANSWERS)}


def _detect(values: Values) -> dict[str, str]:
    values = {key: found for key, found in values.items() if not found or not all(map(is_empty, found))}

    def named(role: str, *others: str | None) -> list[str]:
        return [key for key in NAMES[role] if key in values and key not in others]

    if "input_ids" in values:
        return {"input_ids": "input_ids"}
    if any(isinstance(cell, list) and cell and _is_segment(cell[0]) for cell in values.get("segments", ())):
        return {"segments": "segments"}
    if "completions" in values and "labels" in values:
        raise ValueError(
            "holds stepwise supervision, which trains a reward model; join the correct steps into a completion column"
        )
    chosen = _only(named("chosen"))
    chats = [key for key in named("messages") if _with_turns(values, [key]) or not _has_text(values[key])]
    if not chats and not chosen:
        chats = _with_turns(values, values.keys() - {"history", *NAMES["output"], *NAMES["rejected"]})
    if chat := _only(chats):
        role = "prompt" if chat == "prompt" else "messages"
        if chosen:
            return {role: chat, "chosen": chosen}
        if role == "messages" and any(map(_ends_with_answer, values[chat])):
            return {role: chat}
        if answer := _only(named("output")):
            return {role: chat, "completion": answer}
        if role == "messages":
            return {role: chat}
    elif chosen and "prompt" in values:
        return {"prompt": "prompt", "chosen": chosen}
    elif "prompt" in values and "completion" in values:
        return {"prompt": "prompt", "completion": "completion"}
    elif (questions := named("instruction") or named("input")) and (answer := chosen or _only(named("output"))):
        instruction = str(_only(questions))
        _only(named("input", instruction))
        if others := [key for key in _NEEDS_LAYOUT if key in values]:
            raise ValueError(
                f"has the column {others[0]}, for which atoll has no wording; put it into the question or the answer, "
                f"or do without it with --columns instruction={instruction},output={answer}"
            )
        for key in named("text", instruction, *NAMES["input"]):  # Such a column often repeats the whole example.
            pairs = zip(values[answer], values[key], strict=False)
            if not all(str(part or "").strip() in str(whole) for part, whole in pairs):
                _only([key, answer])
        return {"instruction": instruction, "chosen" if chosen else "output": answer}
    elif chosen:
        return {"chosen": chosen}
    elif answer := _only(_with_turns(values, named("output"))):
        return {"messages": answer}
    return {"text": _text_column(values)}


def _text_column(values: Values) -> str:
    texts = [key for key, found in values.items() if _has_text(found) and not _with_turns(values, [key])]
    known = [key for key in (*NAMES["text"], *NAMES["messages"]) if key in texts]
    answers = [key for key in NAMES["output"] if key in values]
    prose = [key for key in texts if any(map(looks_like_prose, values[key]))]
    if known:  # Only the name "text" is a convention that says which of two columns of prose is meant.
        rivals = [key for key in prose if "text" not in known and key not in (*known, "title", "meta", "metadata")]
        return str(_only(known + answers + rivals))
    if "prompt" in values and not answers:
        raise ValueError(
            "has prompts without answers, which are for reinforcement learning; specify the column of the answers with "
            "--columns prompt=prompt,completion=NAME, or train on the prompts with --text-field prompt"
        )
    others = [key for key in texts if key in prose or not ABOUT_ROW.fullmatch(key)]
    others = [key for key in others if not all(_is_number(value) for value in values[key]) or is_digits(key)]
    if len({*others, *answers}) != 1 or len(prose) != 1:
        has_nested = any(isinstance(cell, list | dict) for cells in values.values() for cell in cells)
        raise ValueError(f"has no text column that stands out; {NEEDED_ROW if has_nested and not prose else _HOW}")
    return prose[0]


def looks_like_prose(value: Any) -> bool:
    """Return whether a value is a sentence, as opposed to a name or a label."""
    return isinstance(value, str) and (len(value.split(maxsplit=3)) > 3 or (len(value) > 12 and not value.isascii()))


def _only(keys: list[str]) -> str | None:
    if len(keys) > 1:
        raise ValueError(f"has both {keys[0]} and {keys[1]}, and atoll does not guess which to train on; {_HOW}")
    return keys[0] if keys else None


def _with_turns(values: Values, keys: Iterable[str]) -> list[str]:
    found = [key for key in keys if any(is_turns(value) for value in values.get(key, ()))]
    return found if isinstance(keys, list) else sorted(found)


def _has_text(found: list[Any]) -> bool:
    return any(isinstance(value, str) for value in found)


def _is_number(value: Any) -> bool:
    return not isinstance(value, str) or not value.strip("+-.0123456789")


def _is_segment(value: Any) -> bool:
    return isinstance(value, dict) and "label" in value and "text" in value


def _ends_with_answer(value: Any) -> bool:
    turns = decoded(value)
    last = turns[-1] if isinstance(turns, list) and turns else None
    return isinstance(last, dict) and str(last.get("role") or last.get("from")).lower() not in ("user", "human")
