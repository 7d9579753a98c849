"""Makes a run's system prompt the default of the exported chat template.

One line of Jinja before the template edits ``messages``, so it suits any template, and the template's own default never
sees a conversation without a system message. The line uses only what llama.cpp's Jinja understands too.
"""

import contextlib
import re
from pathlib import Path

from atoll.node.data.formats.report import LeftOut
from atoll.node.data.tokens.templates import Chat
from atoll.node.data.tokens.tokenizer import PretrainedTokenizer, Tokenizer
from atoll.node.models.data_config import DataConfig
from atoll.node.models.files import read_settings
from atoll.organiser.drafts.unused_settings import warn
from atoll.protocol.base.errors import DataError

from .base_files import TOKENIZER_CONFIG, edit_templates, jinja_text

_MARK = "{#- atoll: a conversation without a system message gets the trained one, and an empty one is left out. #}"
_LINE = re.compile(re.escape(_MARK) + r".*\n")
_QUESTION = {"role": "user", "content": "Ready?"}


def has_default_prompt(template: str) -> bool:
    """Return whether an export has given ``template`` a default, which an empty system message turns off."""
    return _MARK in template


def is_default_in(folder: Path) -> bool:
    """Return whether the chat template of the export in ``folder`` has such a default."""
    path = folder / TOKENIZER_CONFIG
    return path.exists() and has_default_prompt(str(read_settings(path, path.name).get("chat_template")))


def set_default_prompt(folder: Path, prompt: str) -> None:
    """Give the chat templates in ``folder`` this default, and warn of one that rejects a system message."""
    tokenizer = PretrainedTokenizer(folder)

    def with_default(template: str) -> str:
        changed = _with_default(template, prompt, tokenizer)
        if changed is None:
            warn(["the chat template cannot take the run's system prompt as its default; give it when you chat"])
        return changed or template

    edit_templates(folder, tokenizer, with_default)


def _with_default(template: str, prompt: str, tokenizer: Tokenizer) -> str | None:
    """Return a template that writes a bare question as ``template`` writes it after ``prompt``, or else None."""
    trained = _rendered(template, [{"role": "system", "content": prompt}, _QUESTION], tokenizer)
    if trained is None:
        return None
    plain = _LINE.sub("", template)  # The base may be an earlier export.
    text = jinja_text(prompt)
    parts = '[{"type": "text", "text": ' + text + "}]"  # Some multimodal templates read only this form.
    for content in (text, parts):
        changed = _first_line(content) + plain
        if _rendered(changed, [_QUESTION], tokenizer) == trained:
            return changed
    return None


def _first_line(content: str) -> str:
    # The role "developer" is not named, because atoll would conclude that the template knows it.
    return (
        _MARK + '{% if messages and messages[0]["role"] in ["user", "assistant"] %}'
        '{% set messages = [{"role": "system", "content": ' + content + "}] + messages %}"
        '{% elif messages and messages[0]["role"] == "system" and not messages[0]["content"] %}'
        "{% set messages = messages[1:] %}"
        "{% endif %}\n"
    )


def _rendered(template: str, messages: list[dict[str, str]], tokenizer: Tokenizer) -> str | None:
    data = DataConfig().model_copy(update={"chat_template": template})  # A manifest's is limited in size.
    with contextlib.suppress(LeftOut, DataError):
        return Chat(tokenizer, data).render(messages, {}, is_prompt=True).text
    return None
