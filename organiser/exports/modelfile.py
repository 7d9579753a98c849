"""Writes the Modelfile with which Ollama imports an export.

Ollama does not run Jinja. It picks one of its own templates if that resembles the model's, and otherwise passes the
bare prompt. The Modelfile therefore has the run's template in Go's syntax, as the text that it writes between turns.

The Modelfile names the file that llama.cpp's converter writes. Ollama can import the folder itself, but it then splits
the text of most tokenizers by a default rule, without an error, so the model sees other tokens than in training.
"""

import itertools
import json
import re
from collections.abc import Sequence

from atoll.node.data.formats.report import LeftOut
from atoll.node.data.tokens.templates import Chat, template_of
from atoll.node.data.tokens.tokenizer import ByteTokenizer, Tokenizer
from atoll.node.models.data_config import DataConfig
from atoll.organiser.drafts.unused_settings import warn
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import harmless

MODELFILE = "Modelfile"
GGUF_FILE = "model.gguf"
_SOURCE = (
    f"# Write {GGUF_FILE} with llama.cpp's convert_hf_to_gguf.py first. Ollama's own import can change the tokens.\n"
    f"FROM ./{GGUF_FILE}\n"
)
_CONTENT = "qZ7turn"
"""The start of each sample message. No filter of a template changes it."""
_DIALOGUE = ("user", "assistant", "user", "assistant", "user")

Joints = dict[tuple[str, str], str]
"""The text between two messages, by their roles. A conversation begins with "start" and closes with "end"."""


def modelfile(tokenizer: Tokenizer, data: DataConfig) -> str:
    """Return the Modelfile for a model in the same folder, and warn if it cannot have the run's chat template."""
    if isinstance(tokenizer, ByteTokenizer) or template_of(tokenizer, data) is None:
        return _SOURCE
    chat = Chat(tokenizer, data)
    joints = _joints(chat, [_DIALOGUE[:1], _DIALOGUE])
    if joints is None:
        warn([f"the chat template cannot be translated for Ollama; to use Ollama, add a TEMPLATE to the {MODELFILE}"])
        return _SOURCE
    with_system = _joints(chat, [_DIALOGUE, ("system", "user"), ("system", *_DIALOGUE)])
    if with_system:
        joints = with_system
    else:  # Some templates reject a system prompt or move it. It then opens the first question.
        joints["start", "system"] = joints["start", "user"]
        joints["system", "user"] = "\n\n"
    for role in ("system", "user"):  # Ollama adds the tokenizer's BOS itself.
        joints["start", role] = joints["start", role].removeprefix(tokenizer.decode(tokenizer.start))
    return f'{_SOURCE}TEMPLATE """{_go_template(joints)}"""\n{_system(data)}'


def _system(data: DataConfig) -> str:
    """Return the instruction that makes Ollama begin each conversation as the training data does, if any."""
    prompt = data.system_prompt
    if not prompt:
        return ""
    read = "".join(letter for letter in prompt if letter.isprintable() or letter in "\t\r\n")  # Ollama drops the rest.
    if '"""' in read:  # It would end the text, and what follows would be read as instructions.
        warn([f"the system prompt has three quotes in a row, which a {MODELFILE} cannot hold; give it when you chat"])
        return ""
    if harmless(prompt, keep="\t\r\n") != prompt:
        warn(["Ollama drops the special spaces and invisible characters of the system prompt; give it when you chat"])
    return f'SYSTEM """{prompt}"""\n'


def _joints(chat: Chat, conversations: Sequence[Sequence[str]]) -> Joints | None:
    """Return the joints in conversations with these roles, or None if they depend on more than the two roles."""
    joints: Joints = {}
    for roles in conversations:
        messages = [{"role": role, "content": f"{_CONTENT}{index}"} for index, role in enumerate(roles)]
        try:
            pieces = re.split(rf"({_CONTENT}\d)", chat.render(messages, {}, is_prompt=True).text)
        except LeftOut, DataError:
            return None
        # The pieces alternate: a joint, a message, a joint, and so on.
        between = pieces[::2]
        contents = pieces[1::2]
        if contents != [message["content"] for message in messages]:
            return None
        for pair, text in zip(itertools.pairwise(("start", *roles, "end")), between, strict=True):
            if joints.setdefault(pair, text) != text:
                return None
    return joints


def _go_template(joints: Joints) -> str:
    lines = ['{{- $last := "start" }}', "{{- range .Messages }}"]
    for (before, after), text in joints.items():
        if after != "end":
            lines.append(_written_if(f'and (eq $last "{before}") (eq .Role "{after}")', text))
    lines += ["{{- .Content }}", "{{- $last = .Role }}", "{{- end }}"]
    return "\n".join([*lines, _written_if('eq $last "user"', joints["user", "end"])])


def _written_if(condition: str, text: str) -> str:
    # A string of JSON is one of Go too. Without quotes and line breaks, it cannot end the Modelfile's TEMPLATE.
    literal = json.dumps(text, ensure_ascii=False)[1:-1].replace('\\"', "\\u0022")
    return "{{- if " + condition + ' }}{{ "' + literal + '" }}{{ end }}'
