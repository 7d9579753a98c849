"""Turns the conversations.json of ChatGPT or Claude into conversations with only the visible text of each turn."""

import contextlib
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from atoll.node.data.formats.rows import json_rows
from atoll.node.data.formats.streams import Source, head_as_text, head_of
from atoll.protocol.base.units import several

from ..selecting.secret_files import secret_in
from .chatgpt_marks import CODE, without_fences, without_marks
from .output import Output, Unreadable

_KEYS = ("mapping", "chat_messages")
_PLACEHOLDER = re.compile(r"```\nThis block is not supported on your current device yet\.\n```\n?")
_THOUGHT = r"<antThinking>((?!<antThinking>).)*?</antThinking>\s*"
_STOPPED_THOUGHT = r"^<antThinking>((?!\n\n|<antThinking>).)*\Z"
_ARTIFACT_TAG = r'<antArtifact(\s+[\w-]+="[^"]*")+\s*>\n?|\n?</antArtifact>'
_MARK = re.compile(rf"(?ims)(?P<code>{CODE})|{_THOUGHT}|(?P<stopped>{_STOPPED_THOUGHT})|{_ARTIFACT_TAG}")
"""Claude's marks of 2024, and code, in which they are text. An answer that was stopped may lack the closing tag."""
_HAS_FILE = "a picture or a file that the export does not hold as text"
_UNFINISHED = "an answer that was stopped before its end"
_HAS_GAP = "an answer with a mark whose words the export does not hold"
_STOPS = ("interrupted", "max_tokens", "content_filter", "user_canceled")
"""The reasons of ChatGPT and Claude for which an answer has no end."""

Row = Mapping[str, Any]


class _Turn(NamedTuple):
    role: str
    text: str
    has_file: bool = False
    flaw: str = ""
    """Why an answer is no good example."""
    has_widget: bool = False


class _Message(NamedTuple):
    """A message of ChatGPT, with its marks."""

    role: str
    text: str
    has_file: bool
    metadata: Row
    status: str | None

    @property
    def finish(self) -> str | None:
        """Why the model has stopped writing."""
        return (self.metadata.get("finish_details") or {}).get("type")


def is_chat_export(source: Source) -> bool:
    """Return whether a JSON file is an export of ChatGPT or Claude. Raises :class:`DataError`."""
    start = head_as_text(head_of(source))
    if not re.search(r'(?<!\\)"(mapping"\s*:\s*\{|chat_messages"\s*:\s*\[)', start):
        return False
    with contextlib.closing(json_rows(source, _KEYS)) as rows:
        match next(rows, None):
            case {"mapping": dict(nodes)}:
                return any(isinstance(node, dict) and {"message", "parent"} <= node.keys() for node in nodes.values())
            case {"chat_messages": list(messages), "uuid": _}:
                return all(isinstance(message, dict) and "sender" in message for message in messages)
    return False


def convert_chats(path: Path) -> Output:
    """Return JSON Lines with the current branch of each conversation."""
    output = Output()
    output.parts[""] = _lines(Source(path.name, path), output.losses)
    return output


def _lines(source: Source, losses: list[str]) -> Iterator[str]:
    faults: Counter[str] = Counter()
    is_empty = True
    for row in json_rows(source, _KEYS):
        try:
            turns = _chatgpt_turns(row) if "mapping" in row else _claude_turns(row, faults)
            messages = _messages(turns, faults)
        except AttributeError, KeyError, TypeError:
            faults["left out for an unknown structure"] += 1
            continue
        secret = secret_in("\n".join(message["content"] for message in messages))
        if secret:
            faults[f"left out for holding {secret}"] += 1
        elif messages:
            is_empty = False
            yield json.dumps({"messages": messages}, ensure_ascii=False) + "\n"
    losses += [f"{several(count, 'conversation')} {fault}" for fault, count in faults.items()]
    if is_empty:
        raise Unreadable("; ".join(["it has no conversation with a question and an answer", *losses]))


def _messages(turns: Iterator[_Turn], faults: Counter[str]) -> list[dict[str, str]]:
    """Return turns that alternate, from the user's first to the assistant's last, as chat templates require."""
    merged: list[tuple[str, list[str]]] = []
    has_widgets = False
    for role, text, has_file, flaw, has_widget in turns:
        if has_file:  # The answers from here on speak of something that the model would not see.
            faults[f"cut off at {_HAS_FILE}"] += 1
            break
        if flaw and text.strip() and merged:  # Later turns may refer to it, as "go on" does.
            faults[f"cut off at {flaw}"] += 1
            if merged[-1][0] == "assistant":
                merged.pop()
            break
        has_widgets |= has_widget
        if not text.strip() or (role == "assistant" and not merged):
            continue
        if not merged or merged[-1][0] != role:
            merged.append((role, []))
        merged[-1][1].append(text.strip())
    if merged and merged[-1][0] == "user":
        merged.pop()
    if merged and has_widgets:
        faults["used without a chart, a map or another widget"] += 1
    return [{"role": role, "content": "\n\n".join(texts)} for role, texts in merged]


def _branch(nodes: Mapping[Any, Row], leaf: Any, parent_key: str) -> list[Row]:
    """Return the nodes from the root of a tree to ``leaf``."""
    branch: dict[Any, Row] = {}
    while leaf in nodes and leaf not in branch:
        branch[leaf] = nodes[leaf]
        leaf = nodes[leaf].get(parent_key)
    return list(branch.values())[::-1]


def _chatgpt_turns(row: Row) -> Iterator[_Turn]:
    return map(_chatgpt_turn, _continued(_chatgpt_messages(row)))


def _chatgpt_turn(message: _Message) -> _Turn:
    shown = without_marks(message.text, message.metadata.get("content_references") or ())
    if message.role == "user":
        return _Turn("user", shown.text, message.has_file)
    flaw = _HAS_GAP if shown.has_gap else ""
    if message.finish in _STOPS or message.status == "finished_partial_completion":
        flaw = _UNFINISHED
    return _Turn("assistant", without_fences(shown.text), message.has_file, flaw, shown.has_widget)


def _continued(messages: Iterator[_Message]) -> Iterator[_Message]:
    """Join an answer that has reached its limit with the rest, which "Continue generating" adds as a message."""
    last = None
    for message in messages:
        if last and last.role == message.role and last.finish == "max_tokens":
            last = message._replace(text=last.text + message.text)
            continue
        if last:
            yield last
        last = message
    if last:
        yield last


def _chatgpt_messages(row: Row) -> Iterator[_Message]:
    """Yield the visible messages of the current branch."""
    nodes = row["mapping"]
    leaf = row.get("current_node")
    if leaf not in nodes:
        times = {key: (node.get("message") or {}).get("create_time") or 0 for key, node in nodes.items()}
        parents = {node.get("parent") for node in nodes.values()}
        ends = [key for key in reversed(times) if key not in parents]
        leaf = max(ends, key=times.__getitem__, default=None)
    for node in _branch(nodes, leaf, "parent"):
        message = node.get("message")
        if not message or message["author"]["role"] not in ("user", "assistant"):
            continue
        content = message["content"]
        metadata = message.get("metadata") or {}
        is_for_tool = (message.get("recipient") or "all") != "all"
        is_hidden = metadata.get("is_visually_hidden_from_conversation") or message.get("channel") == "commentary"
        if is_for_tool or is_hidden or content["content_type"] not in ("text", "multimodal_text"):
            continue
        parts = content.get("parts") or []
        texts = [part if isinstance(part, str) else part.get("text") or "" for part in parts if part]  # Or speech.
        has_picture = any(
            isinstance(part, dict) and part.get("content_type") == "image_asset_pointer" for part in parts
        )
        text = "\n".join(filter(None, texts))
        has_file = has_picture or bool(metadata.get("attachments"))
        yield _Message(message["author"]["role"], text, has_file, metadata, message.get("status"))


def _claude_turns(row: Row, faults: Counter[str]) -> Iterator[_Turn]:
    messages = row["chat_messages"]
    if any(message.get("parent_message_uuid") for message in messages):  # Older exports have no branches.
        nodes = {message["uuid"]: message for message in messages}
        leaf = row.get("current_leaf_message_uuid")
        if leaf not in nodes:
            leaf = max(reversed(messages), key=lambda message: message.get("created_at") or "")["uuid"]
        messages = _branch(nodes, leaf, "parent_message_uuid")
    else:
        messages = _in_order(messages)
    has_stopped = False
    for message in messages:
        # "text" also has the thoughts, and a placeholder for each use of a tool.
        blocks = message.get("content") or [{"type": "text", "text": _PLACEHOLDER.sub("", message.get("text") or "")}]
        pasted = [attachment.get("extracted_content") for attachment in message.get("attachments") or ()]
        texts = [*pasted, *map(_claude_text, blocks)]
        is_user = message["sender"] in ("human", "user")
        has_file = is_user and len(message.get("files") or ()) > sum(map(bool, pasted))
        text = "\n\n".join(filter(None, texts))
        if not is_user:
            if not has_stopped and any(mark["stopped"] for mark in _MARK.finditer(text)):
                has_stopped = True
                faults["shortened by a last paragraph that starts with <antThinking>"] += 1
            text = _MARK.sub(r"\g<code>", text)
        is_unfinished = not is_user and message.get("stop_reason") in _STOPS
        yield _Turn("user" if is_user else "assistant", text, has_file, _UNFINISHED if is_unfinished else "")


def _in_order(messages: list[Row]) -> list[Row]:
    """Sort messages by their numbers or times, if all have one. A question and its answer may have the same time."""
    if all(isinstance(message.get("index"), int) for message in messages):
        return sorted(messages, key=lambda message: message["index"])
    try:
        times = [datetime.fromisoformat(message["created_at"].replace("Z", "+00:00")) for message in messages]
    except AttributeError, KeyError, ValueError:
        return messages
    counts = Counter(times)

    def place(at: int) -> tuple[datetime, bool]:
        return times[at], counts[times[at]] == 2 and messages[at]["sender"] == "assistant"

    return [messages[at] for at in sorted(range(len(messages)), key=place)]


def _claude_text(block: Row) -> str:
    """Return the text of a block. An artifact is a part of the answer, although it is stored as the use of a tool."""
    if block.get("type") == "tool_use" and block.get("name") == "artifacts":
        return ((block.get("input") or {}).get("content") or "").strip()
    return (block.get("text") or "").strip() if block.get("type") == "text" else ""
