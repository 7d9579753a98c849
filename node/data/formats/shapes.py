"""Rewrites the rows of other writers and services in the forms that :mod:`.examples` reads."""

import contextlib
import json
import re
from collections.abc import Callable, Mapping
from typing import Any

from .characters import is_digits, lower
from .columns import NAMES, cells_of
from .conversations import CHAT_ROLES, IS_EMPTY, ROLES, Turn, Verbatim, are_plain, decoded, is_empty, is_turns
from .literals import count_spelled, read_literal
from .report import LeftOut, Report
from .rows import column_key

_ROLES = ROLES | {"chatbot": "assistant", "ai": "assistant", "prompter": "user", "tool_response": "tool"}
_ROLES |= dict.fromkeys(("tool_call", "function_call"), "function_call")
_TEXT_KEYS = ("content", "value", "parts", "text", "message")
_PAIRS = (("human", "assistant"), ("human", "bot"), ("user", "assistant"), ("query", "response"), ("input", "output"))
"""The keys of a question and its answer, where one object holds both."""
_MARKS = dict.fromkeys(("loss", "loss_mask", "loss_scale", "output_with_loss", "step_loss_mask", "trainable"), 1)
_MARKS["masked"] = 0
"""Keys of a turn, each with the value with which the turn is trained."""
_RENAMED = {"systeminstruction": "system", "system_instruction": "system", "toolconfig": "tools"}
_NESTED = (
    "messages", "tools", "functions", "toolconfig", "history", "segments", "chat_template_kwargs", "input_ids",
    "labels", "attention_mask", "position_ids", "seq_lengths", "completion_mask", "assistant_masks",
)  # fmt: skip
"""The roles and columns whose cells are never text."""
_TRAINED = ("instruction", "input", "output", "prompt", "completion", "chosen")
_SPELLED_TURN = re.compile(rf"""(?i)['"](role|from)['"]: ?['"]({"|".join([*CHAT_ROLES, *_ROLES])})['"]""")
"""Finds the role of a turn in text, such as ``'role': 'user'``."""
NEARLY_ALL = 0.9
"""A column holds conversations if this share of its filled cells spells one."""
_ROLE_OF = {name: role for role, names in NAMES.items() for name in names}


def rows_of(table: Any) -> list[Any]:
    """Return the rows of a JSON file with a single value, which may be a table by columns, as ``to_json`` writes it."""
    match table:
        case {"columns": list(names), "data": list(rows)}:
            return [dict(zip(map(str, names), row, strict=False)) if isinstance(row, list) else row for row in rows]
        case dict() if table and all(isinstance(part, dict) for part in table.values()):
            if all(map(is_digits, table)):  # {"0": {"text": "a"}, "1": {"text": "b"}}
                return list(table.values())
            row_numbers = next(iter(table.values()))
            if all(map(is_digits, row_numbers)):  # {"text": {"0": "a", "1": "b"}}
                return [{key: column.get(number) for key, column in table.items()} for number in row_numbers]
    return [table]


def _without_nan(value: Any) -> Any:
    """Return ``value`` with None for each NaN, which is how pandas marks an empty cell."""
    if isinstance(value, dict):
        return {key: _without_nan(item) for key, item in value.items()}
    if isinstance(value, list) and value and not isinstance(value[0], int):
        return list(map(_without_nan, value))
    return None if isinstance(value, float) and value != value else value


def normalised(row: Any, named: Mapping[str, str], report: Report) -> Any:
    """Return a row with None in its empty cells, and with its turns, tools and system prompt in OpenAI's form.

    ``named`` has the columns that the user has chosen, by role. Raises :class:`LeftOut`.
    """
    try:
        if not isinstance(row, dict):
            return _turns(_without_nan(row), "messages")
        roles = _ROLE_OF | {key: role for role, key in named.items()} | _RENAMED
        row = _unwrapped(row, roles)
        cells = cells_of({key: _parsed(cell, column_key(key), roles) for key, cell in row.items()})
        for key, cell in cells.items():
            role = roles.get(key, key)
            if role != "messages" or not are_plain(cell):
                cells[key] = _cell(_without_nan(cell), key, role, report)
    except RecursionError:
        raise LeftOut("it is nested too deeply") from None
    for key in cells.keys() & _RENAMED:
        usual_key = _RENAMED[key]
        if cells.get(usual_key) is None and key not in named.values():
            cells[usual_key] = cells.pop(key)
    return cells


class ColumnKinds:
    """Decides once for each column of an original whether its strings are text or spelled conversations.

    Args:
        named: The columns that the user has chosen, by role.
        first_rows: Returns a sample. It is called only if a string spells a conversation.
    """

    def __init__(self, named: Mapping[str, str], first_rows: Callable[[], list[Any]]) -> None:
        self._roles = _ROLE_OF | {key: role for role, key in named.items()} | _RENAMED
        self._first_rows = first_rows
        self._has_turns: dict[str, bool] = {}

    def marked(self, row: Any) -> Any:
        """Return ``row``, after making :class:`.Verbatim` each conversation that is spelled in a column of text."""
        for name, cell in row.items() if isinstance(row, dict) else ():
            if _has_bracket(cell) and _looks_like_turns(cell) and not self._holds_turns(column_key(name)):
                row[name] = Verbatim(cell)
        return row

    def _holds_turns(self, key: str) -> bool:
        if key not in self._has_turns:
            self._has_turns[key] = self._decide(key)
        return self._has_turns[key]

    def _decide(self, key: str) -> bool:
        role = self._roles.get(key, key)
        if role in (*_NESTED, "system"):
            return True
        rows = [{column_key(name): row[name] for name in row} for row in self._first_rows() if isinstance(row, dict)]
        cells = [row[key] for row in rows if not is_empty(_without_nan(row.get(key)))]
        chats = [cell for cell in cells if _looks_like_turns(cell)]
        if not chats or len(chats) < NEARLY_ALL * len(cells):
            return False
        questions = [row[name] for row in rows for name in row if self._roles.get(name) in ("instruction", "prompt")]
        if role in ("output", "completion") and questions and not any(map(_looks_like_turns, questions)):
            # An answer that begins with a question of its own is a dialogue which the model is asked to write.
            opening = _SPELLED_TURN.search(str(chats[0]))
            return opening is None or _role(opening[2]) not in ("system", "user")
        return True


def _has_bracket(cell: Any) -> bool:
    return isinstance(cell, str) and cell.lstrip().startswith(("[", "{"))


def _looks_like_turns(cell: Any) -> bool:
    if isinstance(cell, str):
        return _has_bracket(cell) and (_SPELLED_TURN.search(cell) is not None or is_turns(cell))
    return isinstance(cell, list | dict)


def _unwrapped(row: dict[Any, Any], roles: Mapping[str, str]) -> dict[Any, Any]:
    """Return a row in which a cell such as ``{"messages": …, "tools": …}`` is its turns, beside its other keys."""
    column_roles = [roles.get(column_key(key)) for key in row]
    for (key, cell), role in zip(row.items(), column_roles, strict=True):
        # Any column may hold the conversation if none has a known name.
        if role == "messages" or not any(column_roles):
            is_spelled = isinstance(cell, str) and cell[:1] == "{" and "messages" in cell
            inner = _parsed(cell, "messages", {}) if is_spelled else cell
            if isinstance(inner, dict) and is_turns(inner.get("messages")):
                other_keys = {name: inner[name] for name in inner if name != "messages"}
                row = other_keys | row | {key: inner["messages"]}
    return row


def has_one_turn_each(values: Mapping[str, list[Any]]) -> bool:
    """Return whether a table, given some values of each column, has a row for each turn of its conversations.

    Such a table is refused, because its conversations may span the pieces of a file.
    """
    keys = ("role", "from", "speaker", "sender", "author")
    return any({"user", "assistant"} <= set(map(_role, values.get(key, ()))) for key in keys)


def _role(name: Any) -> str:
    word = lower(str(name).strip())
    return _ROLES.get(word, word)


def _parsed(cell: Any, key: str, roles: Mapping[str, str]) -> Any:
    """Return the list or object that a cell spells, unless the cell may be meant as text."""
    if not _has_bracket(cell) or isinstance(cell, Verbatim):
        return None if cell == "" else cell
    role = roles.get(key, key)
    is_chat = _spells_turns(cell, key, role)
    if is_chat or role in (*_NESTED, "system"):
        with contextlib.suppress(ValueError):
            value = decoded(cell)
            if value is cell:  # It is not JSON.
                value = read_literal(cell)
            if role == "system" and _system_text(value) is None:
                return cell
            return value
        if is_chat:
            raise LeftOut(f"the conversation in the column {key} is cut off or malformed; save the data as JSON Lines")
    return cell


def _spells_turns(cell: str, key: str, role: str) -> bool:
    """Return whether text that starts with a bracket is meant as turns, even if it cannot be parsed."""
    is_list_of_objects = cell.lstrip().startswith("[{")
    is_preference = role in ("chosen", "rejected") or (key == "input" and "messages" in cell)
    if not is_list_of_objects and not is_preference:
        return False
    if role != "messages" and not _SPELLED_TURN.search(cell):
        return False
    return any(text_key in cell for text_key in _TEXT_KEYS)


def _cell(cell: Any, key: str, role: str, report: Report) -> Any:
    """Return a parsed cell in the usual form of its role, and count what pandas may have left in its text."""
    if role == "tools" and isinstance(cell, list | dict):
        listed = cell if isinstance(cell, list) else cell.get("tools", [cell])
        if not listed:
            return None
        return [tool for given in listed for tool in _tools(_without_nulls(decoded(given)))]
    if isinstance(cell, list | dict):
        if role == "system" and (prompt := _system_text(cell)) is not None:
            return prompt
        return _turns(cell, role)
    text = str(cell)
    if role in _TRAINED:
        count_spelled(text, key, report)
    if role == "label" and text in ("0.0", "1.0"):
        return text[0]
    if role in _TRAINED and text in ("nan", "NaN", "<NA>"):
        report.count(f"the column {key} has the word {text}, which is trained, but may stand for an empty cell")
    elif role in _TRAINED and re.fullmatch(r"-?\d+\.0", text):
        report.count(f"the column {key} has whole numbers with .0, which pandas adds if a column has empty cells")
    return cell


def _system_text(value: Any) -> str | None:
    """Return a system prompt that is given in parts, or None if ``value`` is something else."""
    parts = value.get("parts") if isinstance(value, dict) else value
    if isinstance(parts, list) and all(isinstance(p, dict) and isinstance(p.get("text"), str) for p in parts):
        return "".join(part["text"] for part in parts)
    return None


def _without_nulls(value: Any) -> Any:
    """Remove the null keys with which a table gives every object the keys of all rows."""
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None or key == "default"}
    return list(map(_without_nulls, value)) if isinstance(value, list) else value


def _tools(tool: Any) -> list[Any]:
    """Return the functions that one entry of a list of tools declares, each with its schema in ``parameters``."""
    if not isinstance(tool, dict):
        return [tool]
    declarations = tool.get("functionDeclarations", tool.get("function_declarations"))  # Gemini
    if isinstance(declarations, list):
        return declarations
    spec = tool.get("toolSpec")  # Bedrock
    function = dict(spec if isinstance(spec, dict) else tool)
    schema = function.pop("inputSchema", None) or function.pop("input_schema", None)  # Bedrock, Anthropic
    if isinstance(schema, dict):
        function["parameters"] = schema.get("json", schema)
    return [function]


def _turns(cell: Any, role: str) -> Any:
    """Return the turns in a cell with this role, or the cell itself if it has none."""
    items = cell if isinstance(cell, list) else [cell]
    if not items or not all(isinstance(item, dict) for item in items):
        return cell
    pair_keys = _pair_keys(items)
    if pair_keys and role == "messages" and not is_turns(items):
        items = [turn for at, item in enumerate(items) for turn in _pair(dict(item), *pair_keys, is_first=at == 0)]
    is_sharegpt = "from" in items[0] and "value" in items[0]
    if not is_sharegpt and not any("role" in item for item in items):
        return cell
    turns = [turn for item in items for turn in _turn(item)]
    if role != "rejected":  # A rejected answer is not trained, so it may be empty.
        for turn in turns:
            if _is_missing(turn):
                turn[IS_EMPTY] = True
    return turns


def _is_missing(turn: Turn) -> bool:
    """Return whether a turn is an empty answer that would be trained, or a null question."""
    if not all(is_empty(turn.get(key)) for key in ("content", "tool_calls", "function_call", "refusal")):
        return False
    if "content" not in turn:
        return False
    if turn.get("role") == "assistant":
        return bool(turn.get("weight") != 0)
    return turn.get("role") == "user" and turn["content"] is None


def _pair_keys(items: list[Turn]) -> tuple[str, str] | None:
    """Return the first entry of :data:`_PAIRS` of which some item has both keys."""
    for question, answer in _PAIRS:
        if any(question in item and answer in item for item in items):
            return question, answer
    return None


def _pair(item: Turn, question: str, answer: str, *, is_first: bool) -> list[Turn]:
    """Return the turns of a pair. Its other keys go to the answer, where they are obeyed or listed as unused."""
    turns: list[Turn] = []
    if is_first and item.get("system"):
        turns.append({"role": "system", "content": item.pop("system")})
    turns.append({"role": "user", "content": item.pop(question, None)})
    answer_text = item.pop(answer, None)
    turns.append(item | {"role": "assistant", "content": answer_text})
    return turns


def _turn(given: Turn) -> list[Turn]:
    """Return a turn in OpenAI's form, after the results of tools that were among its parts.

    A system prompt that is null gives no turn.
    """
    turn = {key: value for key, value in given.items() if value is not None}
    role_key = "role" if "role" in turn else "from"
    default_name = "user" if "parts" in turn else None
    name = turn.pop(role_key, default_name)
    if not isinstance(name, str):
        return [given]
    role = _role(name)
    turn["role"] = role
    _marks_to_weight(turn)

    if not given.keys() & _TEXT_KEYS and turn.keys() - {"role", "name", "weight", "tool_call_id"}:
        return [turn]  # It has something else in place of text, such as tool calls.
    text_keys = [key for key in _TEXT_KEYS if key in turn]
    content: Any = None
    if text_keys:
        text_key = next((key for key in text_keys if not is_empty(turn[key])), text_keys[0])
        content = turn.pop(text_key)

    results: list[Turn] = []
    if isinstance(content, list) and (role != "tool" or "parts" in text_keys):
        parts = [_part(part, turn, results) for part in content]
        content = [part for part in parts if part is not None]
    has_only_results = bool(results) and not content
    if has_only_results or (role == "system" and content is None):
        return results
    return [*results, turn | {"content": content}]


def _marks_to_weight(turn: Turn) -> None:
    """Replace the keys of :data:`_MARKS` in a turn, with ``weight = 0`` if one says that it is not trained."""
    is_answer = turn["role"] in ("assistant", "function_call")
    for key in turn.keys() & _MARKS:
        value = {"true": 1, "false": 0}.get(str(turn[key]).lower(), turn[key])
        if value not in (0, 1):
            continue
        if value != _MARKS[key]:
            del turn[key]
            turn["weight"] = 0
        elif is_answer:  # An answer is trained anyway. On any other turn, the key stays.
            del turn[key]


def _first(body: Mapping[str, Any], *keys: str) -> Any:
    return next((body[key] for key in keys if body.get(key) is not None), None)


def _part(given: Any, turn: Turn, results: list[Turn]) -> Any:
    """Return a part of Anthropic's, Bedrock's or Gemini's content in the usual form.

    A tool call moves into ``turn``, and a tool's result into ``results``. These and empty text give None.
    """
    if not isinstance(given, dict):
        return given
    if given.get("text") == "":
        return None
    part = {key: value for key, value in given.items() if value is not None}
    # Anthropic writes {"type": "tool_use", "name": …}, and the others nest the body, as in {"toolUse": {"name": …}}.
    first_object = next((key for key in part if isinstance(part[key], dict)), "text")
    kind = str(part.get("type") or first_object)
    body = part if "type" in part else part.get(kind)
    word = kind.replace("_", "").lower()
    if not isinstance(body, dict) or word in ("text", "cachecontrol"):
        is_thought = part.pop("thought", False)
        return part | {"type": "thinking"} if is_thought else part
    if word in ("tooluse", "functioncall"):
        _add_call(turn, body)
        return None
    if word in ("toolresult", "functionresponse"):
        results.append(_tool_result(body, kind))
        return None
    if word == "reasoningcontent" and isinstance(body.get("reasoningText"), dict):
        return body["reasoningText"] | {"type": "thinking"}
    if word == "json":
        return {"text": json.dumps(body, ensure_ascii=False, default=str)}
    return part | {"type": kind}


def _call_id(body: Mapping[str, Any]) -> Any:
    return body.get("toolUseId") or body.get("tool_use_id") or body.get("id")


def _add_call(turn: Turn, body: Mapping[str, Any]) -> None:
    """Append a call to a turn's ``tool_calls``, or to its ``function_call`` if the call has no id."""
    call = {"name": body.get("name"), "arguments": _first(body, "input", "args", "arguments", "parameters")}
    key = "function_call"
    if call_id := _call_id(body):
        key = "tool_calls"
        call = {"id": call_id} | call
    earlier = turn.get(key)
    turn[key] = [*earlier, call] if isinstance(earlier, list) else [call]


def _tool_result(body: Mapping[str, Any], kind: str) -> Turn:
    """Return the turn for a part that holds a tool's result."""
    content = _first(body, "content", "response", "output", "result", kind)
    if "content" in body and isinstance(content, list):
        parts = [_part(piece, {}, []) for piece in content]
        content = [{"type": "text"} | part if isinstance(part, dict) else part for part in parts if part]
    return {"role": "tool", "content": content, "tool_call_id": _call_id(body), "name": body.get("name")}
