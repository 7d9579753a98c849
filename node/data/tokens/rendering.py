"""Renders a conversation with a chat template, and works out which characters the template wrote for each answer.

An answer starts where the turns before it end, with the generation prompt, and it ends where the conversation up to and
including it ends. Its text is never searched for. This module runs untrusted templates, so only
:mod:`.template_worker` uses it.
"""

import contextlib
import datetime
import json
import re
from collections.abc import Callable
from typing import Any, NoReturn

from jinja2 import TemplateError, nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

from ..formats.characters import WORD, with_fixed_repr
from ..formats.conversations import MADE_ID, REASONING_KEYS, Turn
from ..formats.examples import shared_length
from .template_pool import Rendered, Span

TODAY = datetime.datetime(2025, 1, 1)
"""The date that templates see. The real date would give each node other tokens."""
_BORDER = "_atoll_generation"
_MARK = "qZ7atoll"
"""Text that no filter changes, and that shows where a template writes a value."""
_THINK_END = "</think>"
_HIDDEN_THINK_END = "</th\ue000nk>"
"""Stands in for the end of reasoning where a template would cut at it. It has the same length, so spans stay valid."""
_THOUGHT = re.compile(r"\s*<think>(.*?)</think>\s*(.*)", re.DOTALL)
_GAP = "qZ7\ue001gap"
"""Stands in an answer for the empty thought that the template writes only into a prompt."""
_QUESTION = {"role": "user", "content": "Ready?"}
_REASONED = {"role": "assistant", "content": f"<think>\n{_MARK}\n{_THINK_END}\n\nYes"}

_Render = Callable[[list[Turn], dict[str, Any]], Rendered]


class Rejected(Exception):
    """The template cannot be used for a conversation. The text is the reason."""


class _Generation(Extension):
    """The ``{% generation %}`` block of transformers. It writes a variable, usually undefined, around its content."""

    tags = {"generation"}  # noqa: RUF012

    def parse(self, parser: Parser) -> list[nodes.Node]:
        next(parser.stream)
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        before, after = (nodes.Output([nodes.Name(_BORDER, "load")]) for _ in range(2))
        return [before, *body, after]


def _raise_exception(message: str) -> NoReturn:
    raise TemplateError(message)


def _to_json(
    value: Any, ensure_ascii: bool = False, indent: Any = None, separators: Any = None, sort_keys: bool = False
) -> str:
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


class Renderer:
    """A compiled chat template, with the filters and functions that transformers provides.

    It makes up for templates that need tools, append the next header, cut out all reasoning, read reasoning only from
    its field, or open a thought only in the generation prompt.

    Raises:
        TemplateError: The template has a syntax error.
    """

    def __init__(self, source: str) -> None:
        environment = ImmutableSandboxedEnvironment(
            trim_blocks=True, lstrip_blocks=True, extensions=[_Generation, loopcontrols]
        )
        environment.filters["tojson"] = _to_json
        environment.globals.update(raise_exception=_raise_exception, strftime_now=TODAY.strftime)
        del environment.filters["random"], environment.globals["lipsum"]
        self._template = environment.from_string(source)
        self._words = frozenset(re.findall(f"{WORD}+", source))
        self._form: Callable[[Turn], Turn] = dict
        self._knows_reasoning = _THINK_END in source
        self._probed = ""
        """The form of turns and the variables for which the next five attributes were found."""
        self._cuts_reasoning = False
        self._needs_field = False
        """Whether the template would take a think block at the start of an answer for a part of the answer."""
        self._add_gap: Callable[[Turn], Turn] | None = None
        """Makes an answer without reasoning follow the generation prompt, if the template does not."""
        self._gap = ""
        """What replaces :data:`_GAP`."""
        self._trailer = ""
        """The header of a new answer, if the template appends it to every conversation."""
        self._has_blocks = bool(re.search(r"\{%[-+]?\s*generation\b", source))

    def prompt(self, messages: list[Turn], variables: dict[str, Any]) -> Rendered:
        """Render a conversation up to the point where the model answers."""
        return self._in_any_form(self._prompt, messages, variables)

    def layout(self, messages: list[Turn], variables: dict[str, Any]) -> Rendered:
        """Render a conversation, and return the span of each answer and what the template has left out.

        Raises:
            Rejected: The template fails, or leaves out a turn or a tool call.
        """
        return self._in_any_form(self._corrected, messages, variables)

    def _in_any_form(self, render: _Render, messages: list[Turn], variables: dict[str, Any]) -> Rendered:
        """Try the forms of a turn that templates expect, and raise the error of the usual one if all fail."""
        errors = []
        for form in (dict, _with_text_arguments, _with_parts):
            self._form = form
            try:
                return render(self._adapted(messages), variables)
            except Rejected as error:
                errors.append(error)
        raise errors[0]

    def _prompt(self, messages: list[Turn], variables: dict[str, Any]) -> Rendered:
        self._unused(messages, variables, self._render(messages, variables), _MARK)  # It rejects lost turns.
        return Rendered(self._before_answer(messages, variables))

    def _corrected(self, messages: list[Turn], variables: dict[str, Any]) -> Rendered:
        """Like :meth:`_layout`, with the corrections that the template needs."""
        self._probe(variables)
        if self._needs_field:
            messages = [_with_reasoning_field(turn) for turn in messages]
        if self._add_gap is not None and _ends_with_plain_answer(messages):
            # Earlier answers stay as they are, because that is how a later prompt has them.
            with_gap = [*messages[:-1], self._add_gap(messages[-1])]
            if self._follows_prompt(with_gap, variables):
                messages = with_gap
        result = self._layout(self._uncut(messages), variables)
        if self._cuts_reasoning:
            result.text = result.text.replace(_HIDDEN_THINK_END, _THINK_END)
        return result

    def _uncut(self, messages: list[Turn]) -> list[Turn]:
        return [_with_hidden_reasoning(turn) for turn in messages] if self._cuts_reasoning else messages

    def _follows_prompt(self, messages: list[Turn], variables: dict[str, Any]) -> bool:
        """Return whether a conversation begins with the prompt for its last answer."""
        messages = self._uncut(messages)
        return self._render(messages, variables).startswith(self._before_answer(messages[:-1], variables))

    def _probe(self, variables: dict[str, Any]) -> None:
        """Find out which corrections the template needs, unless that is known for this form and these variables."""
        key = repr((self._form, variables | {"tools": "tools" in variables}))
        if key == self._probed:
            return
        self._probed = key
        self._trailer = self._gap = ""
        self._cuts_reasoning = self._needs_field = False
        self._add_gap = None
        with contextlib.suppress(Rejected):  # If a probe is rejected, the later corrections do not apply.
            cuts_reasoning = self._finds_reasoning_cut(variables)
            self._trailer = self._find_trailer(variables)
            self._cuts_reasoning = cuts_reasoning
            self._needs_field = not cuts_reasoning and self._finds_field_needed(variables)
            self._add_gap = self._find_gap(variables)

    def _finds_reasoning_cut(self, variables: dict[str, Any]) -> bool:
        """Return whether the template writes even the last answer without its reasoning, and without any trace."""
        text = self._render([_QUESTION, _REASONED], variables).partition("Ready?")[2]
        return self._knows_reasoning and "Yes" in text and _MARK not in text and _THINK_END not in text

    def _finds_field_needed(self, variables: dict[str, Any]) -> bool:
        """Return whether the template has a place for reasoning, and does not put a think block there."""
        answers = (_REASONED, _with_reasoning_field(_REASONED))
        as_block, as_field = (self._render([_QUESTION, answer], variables) for answer in answers)
        has_field = _MARK in as_field or "reasoning_content" in self._words  # Some write it only beside tool calls.
        return has_field and "".join(as_block.split()) != "".join(as_field.split())

    def _find_gap(self, variables: dict[str, Any]) -> Callable[[Turn], Turn] | None:
        """Return what makes an answer follow the generation prompt, or None if it does so, or nothing helps.

        If the prompt opens a thought, the answer gets empty reasoning, which closes it. If the prompt also closes it,
        the answer gets that end of the prompt.
        """
        answer = {"role": "assistant", "content": _MARK}
        if self._follows_prompt([_QUESTION, answer], variables):
            return None
        for add_gap in (_with_gap_in_field, _with_gap_in_block):
            if self._follows_prompt([_QUESTION, add_gap(answer)], variables):
                return add_gap
        header = self._render([_QUESTION, answer], variables).partition(_MARK)[0]
        prompt = self._before_answer([_QUESTION], variables)
        if not prompt.startswith(header):
            return None
        self._gap = prompt.removeprefix(header)
        return _with_gap_in_text

    def _find_trailer(self, variables: dict[str, Any]) -> str:
        """Return the header of a new answer if the template appends it to every conversation, or else nothing.

        Two conversations are rendered, and cut at the contents of their turns::

            opening  QUESTION  header  ANSWER  tail
            opening  QUESTION  header  ANSWER  continued  QUESTION  …
        """
        turns = [{"role": role, "content": f"{_MARK}{at}"} for at, role in enumerate(("user", "assistant", "user"))]
        opening, _, rest = self._render(turns[:2], variables).partition(f"{_MARK}0")
        header, _, tail = rest.partition(f"{_MARK}1")
        after_answer = self._render(turns, variables).partition(f"{_MARK}1")[2]
        continued = after_answer.partition(f"{_MARK}2")[0]

        # An ending and a continuation differ from the name of the next role on.
        shared = tail[: shared_length(tail, continued)]
        cut = max(shared.rfind(character) for character in ">]\n") + 1
        role_name = re.search(f"{WORD}+", tail[cut:])
        answer_words = set(re.findall(f"{WORD}+", header)) - set(re.findall(f"{WORD}+", continued))
        if not cut or not role_name or role_name[0] not in answer_words:
            return ""

        # The turn of that role may open just before its name, with a marker such as <|im_start|>.
        without_bos = opening.replace(str(variables.get("bos_token") or ""), "")
        opener = re.search(r"<[^<>]+>", without_bos)
        if opener:
            opener_start = tail.rfind(opener[0], 0, cut)
            if opener_start > 0:
                return tail[opener_start:]
        return tail[cut:]

    def _layout(self, messages: list[Turn], variables: dict[str, Any]) -> Rendered:
        text = self._render(messages, variables)
        mark = _MARK
        while mark in text:
            mark += "x"
        result = Rendered(text, unused=self._unused(messages, variables, text, mark))
        for at, turn in enumerate(messages):
            if turn["role"] != "assistant":
                continue
            try:
                start, end = (self._end_of(messages, at + more, variables, text, mark, not more) for more in (0, 1))
            except Rejected:
                if any(earlier["role"] == "user" for earlier in messages[:at]):
                    raise
                continue  # Many templates cannot render the beginning of a conversation without its first question.
            if start >= end:
                raise Rejected("the chat template writes nothing for an answer")
            result.answers[at] = (start, end)
        if self._has_blocks:
            result.blocks = self._blocks(messages, variables, text, mark)
        return result

    def _adapted(self, messages: list[Turn]) -> list[Turn]:
        adapted = []
        for turn in messages:
            turn = {key: value for key, value in turn.items() if key != "weight"}
            if turn["role"] == "developer" and "developer" not in self._words:
                turn["role"] = "system"
            adapted.append(turn)
        return adapted

    def _render(self, messages: list[Turn], variables: dict[str, Any], is_prompt: bool = False) -> str:
        turns = [
            dict.fromkeys(REASONING_KEYS, turn["reasoning_content"]) | turn if "reasoning_content" in turn else turn
            for turn in map(self._form, messages)
        ]
        fixed = {"messages": turns, "add_generation_prompt": is_prompt}
        try:
            # Some templates write the arguments of a tool call as Python spells a dictionary.
            text = self._template.render(with_fixed_repr({"tools": None, "documents": None} | variables | fixed))
            return text if is_prompt else text.removesuffix(self._trailer).replace(_GAP, self._gap)
        except MemoryError:
            raise
        except Exception as error:  # A template can raise anything, by adding a number to a string, for example.
            # Some templates loop over the tools although there are none.
            if isinstance(error, TypeError) and variables.get("tools") is None:
                return self._render(messages, variables | {"tools": []}, is_prompt)
            raise Rejected(f"the chat template fails: {str(error)[:200]}") from None

    def _before_answer(self, messages: list[Turn], variables: dict[str, Any]) -> str:
        text = self._render(messages, variables, is_prompt=True)
        if "add_generation_prompt" in self._words or self._trailer:
            return text
        # Without a generation prompt, the header of an answer is what the template writes before any answer.
        first, second = (self._render([*messages, {"role": "assistant", "content": c}], variables) for c in "ab")
        header = first[: shared_length(first, second)].rstrip(" ")
        return header if header.startswith(text) or not first.startswith(text) else text

    def _end_of(
        self, messages: list[Turn], count: int, variables: dict[str, Any], text: str, mark: str, is_prompt: bool
    ) -> int:
        """Return the position in ``text`` after the first ``count`` turns, and after the prompt if ``is_prompt``."""

        def beginning(turns: list[Turn]) -> str:
            return (self._before_answer if is_prompt else self._render)(turns[:count], variables)

        if count == len(messages) and not is_prompt:
            return len(text)
        if text.startswith(start := beginning(messages)):
            return len(start)
        # The template writes earlier turns differently once more follow: it drops their reasoning, or moves the system
        # prompt. A mark at the end of the last turn aligns the two renderings, and the rest is measured from the end.
        if count:
            turn = messages[count - 1]
            turn = _with_marked_call(turn, mark) if "tool_calls" in turn else turn | {"content": turn["content"] + mark}
            marked = [*messages[: count - 1], turn, *messages[count:]]
            *earlier, tail = beginning(marked).split(mark)
            *same, rest = self._render(marked, variables).split(mark, len(earlier))
            rest = rest[shared_length(tail, rest) :].replace(mark, "")
            if earlier and len(same) == len(earlier) and text.endswith(rest):
                return len(text) - len(rest)
        raise Rejected("the chat template does not show where an answer starts and ends")

    def _unused(self, messages: list[Turn], variables: dict[str, Any], text: str, mark: str) -> list[str]:
        """Return what does not reach the model. Each value gets a mark, and the marks that do not appear tell."""
        marked, expected, unused = [], {}, set()
        for at, turn in enumerate(messages):
            content, reasoning, call = (f"{mark}{at}{letter}" for letter in "crt")
            if turn["content"].rpartition("</think>")[2].strip():
                turn = turn | {"content": turn["content"] + content}
                expected[content] = "text beside tool calls" if "tool_calls" in turn else f"{turn['role']} turns"
            if "reasoning_content" in turn:
                turn = turn | {"reasoning_content": turn["reasoning_content"] + reasoning}
                expected[reasoning] = "reasoning"
            elif turn["role"] == "assistant" and "</think>" in turn["content"]:
                turn = turn | {"content": turn["content"].replace("</think>", f"{reasoning}</think>", 1)}
                expected[reasoning] = "reasoning"
            if "tool_calls" in turn:
                turn, expected[call] = _with_marked_call(turn, call), "tool calls"
            marked.append(turn)
            for key in turn.keys() - {"role", "content", "tool_calls", "reasoning_content"} - self._words:
                if key != "tool_call_id" or not MADE_ID.fullmatch(str(turn[key])):
                    unused.add(f"messages.{key}")
        written = self._render(marked, variables)
        if self._form is _with_parts and "{'type': 'text'" in written:
            raise Rejected("the chat template does not understand parts")
        shown = set(re.findall(rf"{mark}[0-9]+[crt]", written))
        for what in dict.fromkeys(what for sign, what in expected.items() if sign not in shown):
            if what not in ("reasoning", "text beside tool calls", "system turns"):
                raise Rejected(f"the chat template leaves out {what}; choose another with --chat-template")
            unused.add(f"{what} that the chat template leaves out")
        if variables.get("tools") and self._render(messages, variables | {"tools": None}) == text:
            unused.add("tools")
        for key in variables.keys() - self._words - {"tools"}:
            if not key.endswith(("_token", "_tokens")):
                unused.add(f"chat_template_kwargs.{key}")
        return sorted(unused)

    def _blocks(self, messages: list[Turn], variables: dict[str, Any], text: str, mark: str) -> list[Span]:
        """Return the spans of the template's own ``{% generation %}`` blocks."""
        pieces = self._render(messages, variables | {_BORDER: mark}).split(mark)
        ends = [0]
        for piece in pieces:
            ends.append(ends[-1] + len(piece))
        return list(zip(ends[1::2], ends[2::2], strict=False)) if "".join(pieces) == text else []


def _with_text_arguments(turn: Turn) -> Turn:
    """Return a turn with the arguments of its calls as JSON text, which DeepSeek's templates expect."""
    calls = [
        call | {"function": call["function"] | {"arguments": _to_json(call["function"]["arguments"])}}
        for call in turn.get("tool_calls", ())
    ]
    return turn | {"tool_calls": calls} if calls else turn


def _with_parts(turn: Turn) -> Turn:
    """Return a turn with its content as a list of parts, which the templates of some multimodal models expect."""
    return turn | {"content": [{"type": "text", "text": turn["content"]}]}


def _with_hidden_reasoning(turn: Turn) -> Turn:
    """Return an answer whose reasoning is in a think block of its content that a template will not cut out."""
    if turn["role"] != "assistant":
        return turn
    turn = dict(turn)
    content = turn["content"]
    if reasoning := turn.pop("reasoning_content", None):
        content = f"{reasoning}\n{_THINK_END}\n\n{content}"
    if _THINK_END in content and "<think>" not in content:
        content = "<think>\n" + content
    return turn | {"content": content.replace(_THINK_END, _HIDDEN_THINK_END)}


def _with_reasoning_field(turn: Turn) -> Turn:
    """Return an answer that begins with a think block as one that has this reasoning in its field."""
    found = _THOUGHT.fullmatch(turn["content"])
    if turn["role"] != "assistant" or "reasoning_content" in turn or found is None:
        return turn
    reasoning = found[1].strip()
    return turn | {"content": found[2]} | ({"reasoning_content": reasoning} if reasoning else {})


def _ends_with_plain_answer(messages: list[Turn]) -> bool:
    """Return whether a conversation ends with an answer to a question, and that answer has no think block."""
    roles = [turn["role"] for turn in messages[-2:]]
    return roles == ["user", "assistant"] and _THINK_END not in messages[-1]["content"]


def _with_gap_in_field(turn: Turn) -> Turn:
    return {"reasoning_content": _GAP} | turn


def _with_gap_in_block(turn: Turn) -> Turn:
    return turn | {"content": f"<think>{_GAP}{_THINK_END}{turn['content']}"}


def _with_gap_in_text(turn: Turn) -> Turn:
    return turn | {"content": _GAP + turn["content"].lstrip()}


def _with_marked_call(turn: Turn, mark: str) -> Turn:
    *others, last = turn["tool_calls"]
    function = last["function"] | {"name": last["function"]["name"] + mark}
    return turn | {"tool_calls": [*others, last | {"function": function}]}
