"""Invented chat templates that behave like those of well-known models, and a way to see which tokens are trained."""

import itertools

from atoll.node.data.formats.documents import Reader, find_columns
from atoll.node.data.formats.streams import Source
from atoll.node.data.tokens.packing import NO_LOSS, Encoder
from atoll.node.data.tokens.tokenizer import PretrainedTokenizer
from atoll.node.models.data_config import DataConfig
from tests.support.tiny_models import sentences

from .inputs import jsonl, put

CALLS = "{% for c in m.tool_calls %}<call>{{ c.function.name }} {{ c.function.arguments | tojson }}{% endfor %}"
TOOLS = "{% if tools %}<turn>system\n{{ tools | tojson }}<end>\n{% endif %}"
PROMPT = "{% if add_generation_prompt %}<turn>assistant\n{% endif %}"

# « and » enclose what the model writes. They become generation tags for TRL, and are removed for atoll.
FAMILIES = {
    # A default system prompt, and a newline after each turn.
    "chatml": TOOLS + "{% if messages[0].role != 'system' %}<turn>system\nBe kind.<end>\n{% endif %}"
    "{% for m in messages %}<turn>{{ m.role }}\n{% if m.role == 'assistant' %}«{{ m.content }}" + CALLS + "<end>\n»"
    "{% else %}{{ m.content }}<end>\n{% endif %}{% endfor %}" + PROMPT,
    # BOS, trimmed turns, an end of turn that is not EOS, and a call that replaces the text.
    "llama3": "{{ bos_token }}" + TOOLS + "{% for m in messages %}<turn>{{ m.role }}\n\n{% if 'tool_calls' in m %}«"
    + CALLS + "<end>»{% elif m.role == 'assistant' %}«{{ m.content | trim }}<end>»"
    "{% else %}{{ m.content | trim }}<end>{% endif %}{% endfor %}" + PROMPT.replace("\n", "\n\n"),
    # Only answers after the last question keep their reasoning, and the last one always has a think block.
    "qwen3": TOOLS + "{% set s = namespace(last=0) %}{% for m in messages %}{% if m.role == 'user' %}"
    "{% set s.last = loop.index %}{% endif %}{% endfor %}{% for m in messages %}<turn>{{ m.role }}\n"
    "{% if m.role == 'assistant' %}{% set think = loop.index > s.last and (loop.last or m.reasoning_content) %}"
    "{% if think and enable_thinking is false %}<think></think>{% endif %}«"
    "{% if think and enable_thinking is not false %}<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}"
    + CALLS + "<end>\n»{% else %}{{ m.content }}<end>\n{% endif %}{% endfor %}" + PROMPT
    + "{% if add_generation_prompt and enable_thinking is false %}<think></think>{% endif %}",
    # The system prompt joins the first question, the assistant has another name, and roles must alternate.
    "gemma": "{{ bos_token }}{% for m in messages if m.role != 'system' %}"
    "{% if (m.role == 'user') != (loop.index is odd) %}{{ raise_exception('roles must alternate') }}{% endif %}"
    "{% if m.role == 'user' %}<turn>user\n{% if loop.first and messages[0].role == 'system' %}"
    "{{ messages[0].content }}\n\n{% endif %}{{ m.content | trim }}<end>\n"
    "{% else %}<turn>model\n«{{ m.content | trim }}<end>\n»{% endif %}{% endfor %}"
    + PROMPT.replace("assistant", "model"),
    # No generation prompt. The system prompt and the tools move to the last question, and results need an id.
    "mistral": "{{ bos_token }}{% set last = messages | selectattr('role', 'eq', 'user') | list | last %}"
    "{% for m in messages %}{% if m.role == 'user' %}{% if m is sameas last and tools %}{{ tools | tojson }}{% endif %}"
    "<turn>{% if m is sameas last and messages[0].role == 'system' %}{{ messages[0].content }}\n\n{% endif %}"
    "{{ m.content }}<end>{% elif m.role == 'tool' %}<turn>{{ m.tool_call_id + ' ' + m.content }}<end>"
    "{% elif m.role == 'assistant' %}«{{ ' ' + m.content }}" + CALLS + "{{ eos_token }}»{% endif %}{% endfor %}",
    # EOS follows the whole conversation, and other roles are left out.
    "phi3": "{% for m in messages %}{% if m.role == 'assistant' %}<turn>assistant\n«{{ m.content }}<end>\n»"
    "{% elif m.role in ('system', 'user') %}<turn>{{ m.role }}\n{{ m.content }}<end>\n{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}<turn>assistant\n{% else %}«{{ eos_token }}»{% endif %}",
}  # fmt: skip


def template(family, *, is_marked=False):
    start, end = ("{% generation %}", "{% endgeneration %}") if is_marked else ("", "")
    return FAMILIES[family].replace("«", start).replace("»", end)


def make_tokenizer(folder):
    """Return a tokenizer that merges letters and adds BOS."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors, trainers
    from transformers import PreTrainedTokenizerFast

    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    special, alphabet = ["<bos>", "<eos>", "<turn>", "<end>"], pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=340, special_tokens=special, initial_alphabet=alphabet, show_progress=False
    )
    backend.train_from_iterator([sentences(200)], trainer)
    backend.add_tokens(["<think>", "</think>", "<call>"])
    backend.post_processor = processors.TemplateProcessing(single="<bos> $A", special_tokens=[("<bos>", 0)])
    PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<bos>", eos_token="<eos>").save_pretrained(folder)
    return PretrainedTokenizer(folder)


def config(**fields):
    return DataConfig(**{"source": "files"} | fields)


def chunks_of(folder, rows, data, report=None, name="train.jsonl"):
    source = Source(name, put(folder, {name: jsonl(rows) if isinstance(rows, list) else rows}) / name)
    return list(Reader(data, report).read(source, find_columns(source, data)))


def encode(folder, rows, tokenizer, **fields):
    """Return the tokens of the rows that are kept, and the report."""
    encoder = Encoder(tokenizer, data := config(**fields))
    encoded = encoder.encode(chunks_of(folder, rows, data, encoder.report))
    return [tokens for tokens, _ in encoded if len(tokens)], encoder.report


def shown(tokens, tokenizer):
    """Return the text of tokens, with the trained ones between « and »."""
    runs = itertools.groupby(tokens.tolist(), lambda token: token < NO_LOSS)
    return "".join(
        ("«{}»" if is_trained else "{}").format(tokenizer.decode([token % NO_LOSS for token in run]))
        for is_trained, run in runs
    )


def user(text, **more):
    return {"role": "user", "content": text, **more}


def bot(text, **more):
    return {"role": "assistant", "content": text, **more}


def system(text):
    return {"role": "system", "content": text}


def call(arguments, name="c1"):
    return bot("", tool_calls=[{"id": name, "type": "function", "function": {"name": "tide", "arguments": arguments}}])


def result(text, name="c1"):
    return {"role": "tool", "content": text, "tool_call_id": name}


def sharegpt(*pairs):
    return [{"from": who, "value": text} for who, text in pairs]
