"""Rewrites the rows of other writers and services in the forms that :mod:`.examples` reads (``data.reader = 2``)."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping
from typing import Any

from .columns import NAMES, cells_of
from .conversations import CHAT_ROLES, IS_EMPTY, ROLES, Turn, decoded, is_empty, is_turns
from .literals import count_spelled, read_literal
from .report import LeftOut, Report
from .rows import column_key

_ROLES = ROLES | {"chatbot": "assistant", "ai": "assistant", "prompter": "user", "tool_response": "tool"}
_ROLES |= dict.fromkeys(("tool_call", "function_call"), "function_call")
_TEXT_KEYS = ("content", "value", "parts", "text", "message")
_PAIRS = (("human", "assistant"), ("human", "bot"), ("user", "assistant"), ("query", "response"), ("input", "output"))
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
_ROLE_OF = {name: role for role, names in NAMES.items() for name in names}


def rows_of(table: Any) -> list[Any]:
    """Return the rows of a JSON file with a single value, which may be a table by columns, as ``to_json`` writes it."""
    match table:
        case {"columns": list(names), "data": list(rows)}:
            return [dict(zip(map(str, names), row, strict=False)) if isinstance(row, list) else row for row in rows]
        case dict() if table and all(isinstance(part, dict) for part in table.values()):
            if all(map(str.isdigit, table)):
                return list(table.values())
            if all(map(str.isdigit, numbers := next(iter(table.values())))):
                return [{key: column.get(at) for key, column in table.items()} for at in numbers]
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
        cells = {key: _cell(_without_nan(cell), key, roles.get(key, key), report) for key, cell in cells.items()}
    except RecursionError:
        raise LeftOut("it is nested too deeply") from None
    for key in cells.keys() & _RENAMED:
        if cells.get(_RENAMED[key]) is None and key not in named.values():
            cells[_RENAMED[key]] = cells.pop(key)
    return cells


def _unwrapped(row: dict[Any, Any], roles: Mapping[str, str]) -> dict[Any, Any]:
    """Return a row in which a cell such as ``{"messages": …, "tools": …}`` is its turns, beside its other keys."""
    found = [roles.get(column_key(key)) for key in row]
    for (key, cell), role in zip(row.items(), found, strict=True):
        if role == "messages" or not any(found):
            is_spelled = isinstance(cell, str) and cell[:1] == "{" and "messages" in cell
            inner = _parsed(cell, "messages", {}) if is_spelled else cell
            if isinstance(inner, dict) and is_turns(inner.get("messages")):
                row = {name: inner[name] for name in inner if name != "messages"} | row | {key: inner["messages"]}
    return row


def has_one_turn_each(values: Mapping[str, list[Any]]) -> bool:
    """Return whether a table, given some values of each column, has a row for each turn of its conversations."""
    keys = ("role", "from", "speaker", "sender", "author")
    return any({"user", "assistant"} <= set(map(_role, values.get(key, ()))) for key in keys)


def _role(name: Any) -> str:
    return _ROLES.get(word := str(name).strip().lower(), word)


def _parsed(cell: Any, key: str, roles: Mapping[str, str]) -> Any:
    """Return the list or object that a cell spells, unless the cell may be meant as text."""
    if not isinstance(cell, str) or (start := cell.lstrip()[:2])[:1] not in ("[", "{"):
        return None if cell == "" else cell
    role = roles.get(key, key)
    is_listed = start == "[{" or role in ("chosen", "rejected") or (key == "input" and "messages" in cell)
    is_chat = (
        is_listed and (role == "messages" or _SPELLED_TURN.search(cell)) and any(key in cell for key in _TEXT_KEYS)
    )
    if is_chat or role in (*_NESTED, "system"):
        with contextlib.suppress(ValueError):
            value = read_literal(cell) if (value := decoded(cell)) is cell else value
            return value if role != "system" or _system_text(value) is not None else cell
        if is_chat:
            raise LeftOut(f"the conversation in the column {key} is cut off or malformed; save the data as JSON Lines")
    return cell


def _cell(cell: Any, key: str, role: str, report: Report) -> Any:
    if role == "tools" and isinstance(cell, list | dict):
        listed = cell if isinstance(cell, list) else cell.get("tools", [cell])
        return [tool for given in listed for tool in _tools(_filled(decoded(given)))] if listed else None
    if isinstance(cell, list | dict):
        return text if role == "system" and (text := _system_text(cell)) is not None else _turns(cell, role)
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


def _filled(value: Any) -> Any:
    """Remove the null keys with which a table gives every object the keys of all rows."""
    if isinstance(value, dict):
        return {key: _filled(item) for key, item in value.items() if item is not None or key == "default"}
    return list(map(_filled, value)) if isinstance(value, list) else value


def _tools(tool: Any) -> list[Any]:
    if not isinstance(tool, dict):
        return [tool]
    if isinstance(declared := tool.get("functionDeclarations", tool.get("function_declarations")), list):
        return declared
    tool = dict(spec if isinstance(spec := tool.get("toolSpec"), dict) else tool)
    if isinstance(schema := tool.pop("inputSchema", None) or tool.pop("input_schema", None), dict):
        tool["parameters"] = schema.get("json", schema)
    return [tool]


def _turns(cell: Any, role: str) -> Any:
    """Return the turns in a cell with this role, or the cell itself if it has none."""
    items = cell if isinstance(cell, list) else [cell]
    if not items or not all(isinstance(item, dict) for item in items):
        return cell
    pair = next((pair for pair in _PAIRS if any(set(pair) <= item.keys() for item in items)), None)
    if pair and role == "messages" and not is_turns(items):
        items = [turn for at, item in enumerate(items) for turn in _pair(dict(item), *pair, is_first=not at)]
    if not any("role" in item for item in items) and not ("from" in items[0] and "value" in items[0]):
        return cell
    turns = [turn for item in items for turn in _turn(item)]
    for turn in turns if role != "rejected" else ():
        is_blank = all(is_empty(turn.get(key)) for key in ("content", "tool_calls", "function_call", "refusal"))
        is_answer = turn.get("role") == "assistant" and "content" in turn and turn.get("weight") != 0
        if is_blank and (is_answer or (turn.get("role") == "user" and turn.get("content", "") is None)):
            turn[IS_EMPTY] = True
    return turns


def _pair(item: Turn, question: str, answer: str, *, is_first: bool) -> list[Turn]:
    """Return the turns of a pair. Its other keys go to the answer, where they are obeyed or listed as unused."""
    opening = [{"role": "system", "content": item.pop("system")}] if is_first and item.get("system") else []
    asked, answered = item.pop(question, None), item.pop(answer, None)
    return [*opening, {"role": "user", "content": asked}, item | {"role": "assistant", "content": answered}]


def _turn(given: Turn) -> list[Turn]:
    """Return a turn, after the results of tools that were among its parts. A null system prompt is none."""
    turn = {key: value for key, value in given.items() if value is not None}
    name = turn.pop("role" if "role" in turn else "from", "user" if "parts" in turn else None)
    if not isinstance(name, str):
        return [given]
    turn["role"] = role = _role(name)
    for key in turn.keys() & _MARKS:
        value = {"true": 1, "false": 0}.get(str(turn[key]).lower(), turn[key])
        if value in (0, 1) and (role in ("assistant", "function_call") or value != _MARKS[key]):
            del turn[key]
            turn |= {"weight": 0} if value != _MARKS[key] else {}
    keys = [key for key in _TEXT_KEYS if key in turn]
    if not keys and not given.keys() & _TEXT_KEYS and turn.keys() - {"role", "name", "weight", "tool_call_id"}:
        return [turn]
    content = turn.pop(next((key for key in keys if not is_empty(turn[key])), keys[0])) if keys else None
    results: list[Turn] = []
    if isinstance(content, list) and (role != "tool" or "parts" in keys):
        content = [kept for part in content if (kept := _part(part, turn, results)) is not None]
    if (results and not content) or (role == "system" and content is None):
        return results
    return [*results, turn | {"content": content}]


def _first(body: Mapping[str, Any], *keys: str) -> Any:
    return next((body[key] for key in keys if body.get(key) is not None), None)


def _part(given: Any, turn: Turn, results: list[Turn]) -> Any:
    """Return a part of Anthropic's, Bedrock's or Gemini's content, or move it into ``turn`` or ``results``."""
    if not isinstance(given, dict) or given.get("text") == "":
        return None if isinstance(given, dict) else given
    part = {key: value for key, value in given.items() if value is not None}
    kind = str(part.get("type") or next((key for key in part if isinstance(part[key], dict)), "text"))
    body = part if "type" in part else part.get(kind)
    word = kind.replace("_", "").lower()
    if not isinstance(body, dict) or word in ("text", "cachecontrol"):
        return part | {"type": "thinking"} if part.pop("thought", False) else part
    call_id = body.get("toolUseId") or body.get("tool_use_id") or body.get("id")
    if word in ("tooluse", "functioncall"):
        call = {"name": body.get("name"), "arguments": _first(body, "input", "args", "arguments", "parameters")}
        key, call = ("tool_calls", {"id": call_id} | call) if call_id else ("function_call", call)
        turn[key] = [*(known if isinstance(known := turn.get(key), list) else ()), call]
    elif word in ("toolresult", "functionresponse"):
        content = _first(body, "content", "response", "output", "result", kind)
        if "content" in body and isinstance(content, list):
            parts = (_part(piece, {}, []) for piece in content)
            content = [{"type": "text"} | piece if isinstance(piece, dict) else piece for piece in parts if piece]
        results.append({"role": "tool", "content": content, "tool_call_id": call_id, "name": body.get("name")})
    elif word == "reasoningcontent" and isinstance(inner := body.get("reasoningText"), dict):
        return inner | {"type": "thinking"}
    elif word == "json":
        return {"text": json.dumps(body, ensure_ascii=False, default=str)}
    else:
        return part | {"type": kind}
    return None
