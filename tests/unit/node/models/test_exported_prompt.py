"""An export's chat template writes the system prompt of its training, and its tokenizer suits llama.cpp's converter."""

import json
from pathlib import Path

import pytest
from transformers import AutoTokenizer
from transformers.utils.chat_template_utils import render_jinja_template

from atoll.cli.commands.generate import _opening
from atoll.node.data.tokens import plain_template
from atoll.node.data.tokens.rendering import Renderer
from atoll.node.data.tokens.templates import chat_prompt
from atoll.node.data.tokens.tokenizer import ByteTokenizer, load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.organiser.exports.default_prompt import _with_default
from tests.support import tiny_models

from .hf_models import edit, pinned
from .preset_exports import PROMPT, QUESTION, exported, preset, system, write_llama_tokenizer

pytestmark = pytest.mark.slow

TURNS = "{% for m in messages %}[{{ m.role }}]{{ m.content }}{{ eos_token }}{% endfor %}"
ANSWER = "{% if add_generation_prompt %}[assistant]{% endif %}"
WITH_DEFAULT = "{% if messages[0].role != 'system' %}[system]Of the base{% endif %}" + TURNS + ANSWER


def read(path):
    return json.loads(path.read_text())


def prompts(found, folder):
    """Return the prompt without a system message, with an empty one and with another, as generate writes it too."""
    tokenizer, trained = AutoTokenizer.from_pretrained(folder), load_tokenizer(spec_of(found.model).tokenizer_folder())
    texts = []
    for given in (None, "", "Mine"):
        messages = [QUESTION] if given is None else [system(given), QUESTION]
        texts.append(tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False))
        ids = chat_prompt(trained, [*_opening(found, given), QUESTION], found.data)
        assert tokenizer.encode(texts[-1], add_special_tokens=False) == ids
    return [text.partition("[user]")[0].removesuffix(tokenizer.eos_token) for text in texts]


def test_the_trained_prompt_replaces_the_default_of_the_base_and_that_of_an_earlier_export(tmp_path):
    base = tiny_models.write_model(tmp_path / "base")
    (base / "chat_template.jinja").write_text(WITH_DEFAULT)
    for name, source, table, prompt in (
        ("full", "base", {}, PROMPT),
        ("adapter", "full", {"lora_rank": 2}, "Second"),
    ):
        found = exported(pinned(tmp_path / source, **table), tmp_path / name, chat_template=None, system_prompt=prompt)
        assert prompts(found, tmp_path / name) == [f"[system]{prompt}", "[system]Of the base", "[system]Mine"]
        assert "The chat template adds it" in (tmp_path / name / "README.md").read_text()
    assert "Say" not in (tmp_path / "adapter/chat_template.jinja").read_text()


@pytest.mark.long
def test_each_named_template_gets_the_prompt(tmp_path):
    source = tiny_models.write_tokenizer(tmp_path / "tokenizer")
    named = [{"name": name, "template": name + TURNS + ANSWER} for name in ("default", "tool_use")]
    edit(source, "tokenizer_config.json", chat_template=named)
    exported(preset(tokenizer=str(source)), tmp_path / "out", chat_template=None)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out")
    for name in ("default", "tool_use"):
        text = tokenizer.apply_chat_template([QUESTION], chat_template=name, tokenize=False)
        assert text.startswith(f"{name}[system]{PROMPT}")


def test_the_words_of_the_prompt_do_not_change_how_a_later_run_reads_the_template():
    template = _with_default(TURNS + ANSWER, PROMPT, ByteTokenizer())
    messages = [{"role": "developer", "content": "Mine"}, QUESTION]
    assert Renderer(template).prompt(messages, {}).text.startswith("[system]Mine[user]")
    assert "</think>" not in template


def test_a_template_that_reads_only_parts_gets_the_prompt_as_one():
    parts = "{% for m in messages %}[{{ m.role }}]{% for part in m.content %}{{ part.text }}{% endfor %}{% endfor %}"
    template = _with_default(parts + ANSWER, PROMPT, ByteTokenizer())
    question = {"role": "user", "content": [{"type": "text", "text": "Why?"}]}
    assert render_jinja_template([[question]], chat_template=template)[0] == [f"[system]{PROMPT}[user]Why?"]


def test_a_template_that_rejects_a_system_message_stays_usable(tmp_path, capsys):
    template = "{% if messages[0].role == 'system' %}{{ raise_exception('no') }}{% endif %}" + TURNS + ANSWER
    exported(preset(), tmp_path / "out", chat_template=template)
    assert "cannot take the run's system prompt" in capsys.readouterr().err
    assert (tmp_path / "out/chat_template.jinja").read_text() == template
    assert "so begin each conversation with it" in (tmp_path / "out/README.md").read_text()


def test_padded_bytes_have_a_token_for_each_row_and_no_bos_but_that_of_the_training(tmp_path):
    out = tmp_path / "out"
    found = exported(preset(vocab=320), out)
    tokenizer = AutoTokenizer.from_pretrained(out)
    assert len(tokenizer) == read(out / "config.json")["vocab_size"] == 320
    ids = tokenizer.apply_chat_template([QUESTION], add_generation_prompt=True, bos_token=",")["input_ids"]
    assert ids == chat_prompt(ByteTokenizer(), [system(PROMPT), QUESTION], found.data)


def test_what_transformers_derives_for_gpt2_is_stated(tmp_path):
    source, out = tiny_models.write_tokenizer(tmp_path / "tokenizer"), tmp_path / "out"
    model = read(source / "tokenizer.json")["model"]
    edit(source, "tokenizer.json", model={key: value for key, value in model.items() if key != "type"})
    (source / "tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer"}')
    exported(preset(tokenizer=str(source)), out, chat_template=None, system_prompt=None)
    assert read(out / "tokenizer.json")["model"]["type"] == "BPE"
    assert read(out / "tokenizer_config.json")["bos_token"] == "<|endoftext|>"


@pytest.mark.long_after(2)
@pytest.mark.parametrize(
    ("template", "settings"),
    [
        (None, {}),
        (TURNS + ANSWER, {"add_prefix_space": False, "add_bos_token": False}),
        (plain_template.TEXT, {"add_prefix_space": False}),
    ],
    ids=["text", "without-bos", "with-bos"],
)
def test_a_tokenizer_of_llamas_kind_keeps_its_merges_its_spaces_and_its_bos(template, settings, tmp_path):
    from transformers.utils.sentencepiece_model_pb2_new import ModelProto

    source, out = Path(write_llama_tokenizer(tmp_path / "tokenizer")), tmp_path / "out"
    exported(preset(tokenizer=str(source), vocab=384), out, chat_template=template, system_prompt=None)
    pieces, model = (
        ModelProto.FromString((out / "tokenizer.model").read_bytes()).pieces,
        read(source / "tokenizer.json")["model"],
    )
    assert {piece.piece: number for number, piece in enumerate(pieces)} == model["vocab"]
    merged = list(dict.fromkeys(map("".join, model["merges"])))
    assert [piece.piece for piece in sorted(pieces, key=lambda piece: -piece.score)][: len(merged)] == merged
    assert {key: value for key, value in read(out / "tokenizer_config.json").items() if key[:4] == "add_"} == settings
    text = "the reef</s>tide 🦙"
    assert AutoTokenizer.from_pretrained(out).encode(text) == AutoTokenizer.from_pretrained(source).encode(text)


def test_a_tokenizer_that_llama_cpp_cannot_have_is_named(tmp_path, capsys):
    from transformers import T5Tokenizer

    vocabulary = [(text, -1.0) for text in ("<pad>", "</s>", "<unk>", "▁", "a")]
    T5Tokenizer(vocab=vocabulary, extra_ids=0).save_pretrained(tmp_path / "t5")
    exported(preset(tokenizer=str(tmp_path / "t5")), tmp_path / "out", chat_template=None, system_prompt=None)
    assert "its tokenizer is of the kind Unigram" in capsys.readouterr().err
