"""atoll's own chat template, with subwords and with bytes."""

import pytest

from atoll.node.data.tokens import plain_template
from atoll.node.data.tokens.packing import NO_LOSS
from atoll.node.data.tokens.templates import chat_prompt, pin_template, stop_tokens
from atoll.node.data.tokens.tokenizer import ByteTokenizer, PretrainedTokenizer

from .chats import config, encode, make_tokenizer

pytestmark = pytest.mark.slow
FIELDS = {"chat_template": plain_template.TEXT}
TOOLS = [{"type": "function", "function": {"name": "tide", "parameters": {}}}]
CALL = {"type": "function", "function": {"name": "tide", "arguments": {"port": "Malmö"}}}
MESSAGES = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "High water in Malmö?"},
    {"role": "assistant", "content": "", "reasoning_content": "Ask.", "tool_calls": [CALL]},
    {"role": "tool", "content": "12:00"},
    {"role": "assistant", "content": "At noon 🌊"},
]


@pytest.mark.parametrize("is_bytes", [False, True])
def test_each_answer_is_trained_with_its_end_and_transformers_gives_the_same_tokens(tmp_path, is_bytes):
    tokenizer = ByteTokenizer() if is_bytes else make_tokenizer(tmp_path / "tokenizer")
    (tokens,), report = encode(tmp_path / "data", [{"messages": MESSAGES, "tools": TOOLS}], tokenizer, **FIELDS)
    assert report.lines() == []
    end = tokenizer.decode([tokenizer.end_of_text])
    trained = f'<think>\nAsk.\n</think>\n\nCall: tide {{"port": "Malmö"}}{end}At noon 🌊{end}'
    assert tokenizer.decode(tokens[tokens < NO_LOSS].tolist()) == trained
    assert stop_tokens(tokenizer, config(**FIELDS)) == [tokenizer.end_of_text]

    tokenizer.save(tmp_path / "saved")
    saved = PretrainedTokenizer(tmp_path / "saved").backend
    saved.chat_template = plain_template.TEXT
    assert saved.apply_chat_template(MESSAGES, tools=TOOLS)["input_ids"] == (tokens % NO_LOSS).tolist()
    prompt = saved.apply_chat_template(MESSAGES[:2], add_generation_prompt=True)["input_ids"]
    assert chat_prompt(tokenizer, MESSAGES[:2], config(**FIELDS)) == prompt


def test_it_can_be_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert pin_template(config(chat_template="plain")).chat_template == plain_template.TEXT
