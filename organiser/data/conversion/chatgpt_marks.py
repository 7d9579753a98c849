"""Replaces the marks in ChatGPT's messages by the words that its page shows for them.

A mark is U+E200, its kind, its fields with U+E202 before each, and U+E201. A block stands between lines of colons.
"""

import contextlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

CODE = r"^[ \t]*(?P<fence>`{3,}|~{3,})[^`\n]*\n.*?(^[ \t]*(?P=fence)[`~]*[ \t\r]*$|\Z)|`[^`\n]+`"
"""A block or a span of code in Markdown, in which tags and fences are text. It needs the flags m and s."""
_MARK = re.compile("(?P<space> ?)(?P<mark>\ue200(?P<inside>[^\ue200\ue201]*)\ue201)")
_UNCLOSED = re.compile("\ue200[a-z_]+(\ue202|$)")
_OLDER_MARK = re.compile(r' ?【[^【】†]*†[^【】]*】|【\{"image_fetch"[^【】]*】\n?|[\ue203-\ue206]')
_FENCE = re.compile(
    rf"(?ms)(?P<code>{CODE})|:::writing(?P<facts>\{{[^\n]*\}})[ \t\r]*\n?"
    r"|^[ \t]*(?P<list>:::contextList)[^\n]*\n?|^[ \t]*:::[ \t\r]*$\n?"
)
_STRING = r'"((?:[^"\\]|\\.)*)"'
_SOURCE = re.compile(r"(turn\d+[a-z]+\d+,? ?)+")
"""How a mark names the result of a search."""
_THREADS = ("cite", "filecite", "memcite", "i", "image_group", "navlist", "filenavlist", "entity_metadata")
"""Sources, pictures and further reading, without which an answer is whole."""
_LINKS = ("url", "link", "link_title", "video", "movie")
_NAMES = ("entity", "product", "product_entity")
_SENTENCE_END = re.compile(r"[.!?。！？][*_)\"”]*$")


@dataclass
class Shown:
    """The text of a message, and what could not be written."""

    text: str = ""
    has_widget: bool = False
    """Whether something was left out that stands by itself, such as a chart."""
    has_gap: bool = False
    """Whether a sentence lacks what a mark stands for."""


def without_marks(text: str, references: Sequence[Mapping[str, Any]] = ()) -> Shown:
    """Return a message with words in place of its marks. ``references`` are its ``content_references``."""
    shown = Shown()
    text = _OLDER_MARK.sub("", text)
    described = {reference.get("matched_text"): reference for reference in references}

    def replacement(match: re.Match[str]) -> str:
        kind, *fields = match["inside"].split("\ue202")
        if kind in _THREADS or (kind == "genui" and "".join(fields).startswith('{"citation"')):
            return ""
        before = _MARK.sub("", text[text.rfind("\n", 0, match.start()) + 1 : match.start()]).strip()
        after = _MARK.sub("", text[match.end() :].partition("\n")[0]).strip()
        words = _words(kind, fields, is_alone=not (before or after))
        words = words or _described(described.get(match["mark"], {}))
        if words:
            return match["space"] + words
        if after or (before and not _SENTENCE_END.search(before)):
            shown.has_gap = True
        else:
            shown.has_widget = True
        return ""

    shown.text = _MARK.sub(replacement, text)
    shown.has_gap |= _UNCLOSED.search(shown.text) is not None
    return shown


def _words(kind: str, fields: list[str], *, is_alone: bool) -> str:
    """Return the words that a mark holds, if any. A model has written its JSON, which may thus be invalid."""
    payload = "".join(fields).strip()
    if kind in _LINKS:
        return next((field.strip() for field in fields if field.strip() and not _SOURCE.fullmatch(field)), "")
    if kind in _NAMES:
        if not payload.startswith(("[", "{")):
            return _words("link", fields, is_alone=is_alone)
        name = re.search(rf'(?:^\[\s*"[^"]*"\s*,|"(?:product_name|name|title)"\s*:)\s*{_STRING}', payload)
        return _unescaped(name[1]) if name else ""
    if kind == "products":
        names = [_unescaped(name) for name in re.findall(rf'\[\s*"turn\w+"\s*,\s*{_STRING}', payload)]
        return "\n".join(f"- {name}" for name in names) if is_alone else ", ".join(names)
    formula = re.match(rf'\{{\s*"\w*math\w*"\s*:\s*\{{.*?"(?:content|latex)"\s*:\s*{_STRING}', payload, re.S)
    if kind == "genui" and formula:
        latex = _latex(formula[1])
        return f"\\[\n{latex}\n\\]" if is_alone else f"\\({latex}\\)"
    return ""


def _unescaped(string: str) -> str:
    with contextlib.suppress(ValueError):
        return str(json.loads(f'"{string}"', strict=False))
    return string


def _latex(string: str) -> str:
    r"""Return the formula in a JSON string. In one whose backslashes are single, \frac starts with no form feed."""
    has_single = re.search(r"\\(?!u[0-9a-fA-F]{4})[a-zA-Z]{2}", string.replace("\\\\", "")) is not None
    has_double = re.search(r"\\\\[a-zA-Z]", string) is not None
    return (string if has_single and not has_double else _unescaped(string)).strip()


def _described(reference: Mapping[str, Any]) -> str:
    """Return the words that the export gives as an alternative to a mark, without pictures and addresses."""
    alternative = re.sub(r"!\[[^\]]*\]\([^)]*\)", "", reference.get("alt") or "")
    words = re.sub(r"\[([^\]]*)\]\(\S*\)", r"\1", alternative).strip()
    return "" if "\ue200" in words else words


def without_fences(text: str) -> str:
    """Return an answer without the lines around its drafts and lists. The subject of a mail stays."""
    depth = 0

    def replacement(match: re.Match[str]) -> str:
        nonlocal depth
        if match["facts"] or match["list"]:
            depth += 1
            subject = re.search(rf"\bsubject={_STRING}", match["facts"] or "")
            return f"Subject: {_unescaped(subject[1])}\n\n" if subject and subject[1] else ""
        if match["code"] or not depth:  # Markdown that the user has asked for may have such lines too.
            return match[0]
        depth -= 1
        return ""

    return _FENCE.sub(replacement, text)
