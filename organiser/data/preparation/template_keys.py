"""Tells which optional keys of a conversation a chat template reads. The others are not trained, and so not shared."""

import contextlib
import functools
import re
from typing import Any

from atoll.node.data.formats.characters import WORD
from atoll.node.data.formats.conversations import REASONING_KEYS
from atoll.node.data.formats.report import LeftOut
from atoll.node.data.tokens import plain_template
from atoll.node.data.tokens.templates import Chat, template_of
from atoll.node.data.tokens.tokenizer import ByteTokenizer, Tokenizer
from atoll.node.models.data_config import DataConfig

_OF_TOOLS = frozenset(("name", "id", "type", "text", "function", "arguments", "description", "parameters"))
"""Templates have these words for tools and parts, so only a trial shows whether they are read of a message too."""
_MARK = "qZ7atoll"
IN_CALLS = "tool_calls."
"""Begins the name of a key of a tool call or of its function."""


class TemplateKeys:
    """The keys that a run's template reads, for the operator ``in``. Without a template, a run gets the plain one."""

    def __init__(self, tokenizer: Tokenizer | None, config: DataConfig) -> None:
        self._tokenizer = tokenizer or ByteTokenizer()
        if template_of(self._tokenizer, config) is None:
            config = config.model_copy(update={"chat_template": plain_template.TEXT})
        self._config = config
        templates = {template_of(self._tokenizer, config, has_tools=has) or "" for has in (False, True)}
        self._words = set(re.findall(f"{WORD}+", " ".join(templates)))
        if self._words & {*REASONING_KEYS, "think"}:  # Reasoning is given under each name, or in a think block.
            self._words.add("reasoning_content")
        self._untried = self._words & _OF_TOOLS

    def __contains__(self, key: str) -> bool:
        if key.startswith(IN_CALLS):
            name = key.removeprefix(IN_CALLS)
            return (name in self._words and name not in _OF_TOOLS) or self._writes_whole_calls
        if key in self._untried:
            self._untried.remove(key)
            if not self._is_written(key):
                self._words.remove(key)
        return key in self._words

    @functools.cached_property
    def _writes_whole_calls(self) -> bool:
        """Whether the template writes every key of a call, as with ``tool_call.function | tojson``."""
        function = {"name": "tide", "arguments": {"port": "Leith"}, _MARK: _MARK}
        call = {"id": "c00010000", "type": "function", "function": function, _MARK: _MARK}
        answer: dict[str, Any] = {"role": "assistant", "content": "", "tool_calls": [call]}
        turns = [{"role": "user", "content": "When?"}, answer]
        with contextlib.suppress(LeftOut):
            return _MARK in Chat(self._tokenizer, self._config).render(turns, {}).text
        return False

    def _is_written(self, key: str) -> bool:
        """Return whether the key changes the text of a conversation, or the template rejects every trial."""
        chat = Chat(self._tokenizer, self._config)
        changes = []
        for roles in (("user", "assistant"), ("system", "user", "assistant")):
            turns = [{"role": role, "content": "Yes"} for role in roles]
            with contextlib.suppress(LeftOut):
                marked = chat.render([turn | {key: _MARK} for turn in turns], {key: _MARK})
                changes.append(marked.text != chat.render(turns, {}).text)
        return any(changes) or not changes
