"""Text that the tokenizer cannot spell, and folders of which most is left out, are warned of by every command."""

import json
import string

import pytest

from atoll.__main__ import run
from atoll.node.data.tokens.templates import stop_tokens
from atoll.node.data.tokens.tokenizer import PretrainedTokenizer
from atoll.node.models.data_config import DataConfig
from tests.unit.node.data.inputs import jsonl, put

PLAN = ["plan", "--preset", "demo", "--up", "20Mbit", "--tokens", "100k", "--data"]
COMMANDS = [["manifest", "new", "--data"], PLAN]
GREEK, LATIN = "το πλοίο φεύγει στις έξι", "the ferry leaves at six"


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def letters(folder, unknown="<unk>", *, is_by_word=False):
    """Write a tokenizer that knows only a to z. Without an unknown token, it drops other text."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    names = ["<unk>", "<eos>", *string.ascii_lowercase, " "]
    vocabulary = {name: number for number, name in enumerate(names)}
    model = models.WordLevel(vocabulary, unknown) if is_by_word else models.BPE(vocabulary, [], unk_token=unknown)
    backend = Tokenizer(model)
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit() if is_by_word else None
    special = {"eos_token": "<eos>", "unk_token": unknown, "extra_special_tokens": ["<end>"]}
    PreTrainedTokenizerFast(tokenizer_object=backend, **special).save_pretrained(folder)
    return str(folder)


def rows(text, kind):
    texts = [f"{text} {a}{b}" for a in "abcdefgh" for b in "abcdefgh"]
    return jsonl({"text": one} if kind == "text" else {"prompt": "say ", "completion": one} for one in texts)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "unknown"), [("text", "<unk>"), ("examples", "<unk>"), ("text", None)])
def test_the_share_of_unknown_tokens_is_reported_and_warned_of(tmp_path, capsys, kind, unknown):
    put(tmp_path, {"greek.jsonl": rows(GREEK, kind), "latin.jsonl": rows(LATIN, kind)})
    tokenizer = ["--tokenizer", letters(tmp_path / "letters", unknown)]
    for name, share in (("greek.jsonl", 20 / (28 if kind == "text" else 33)), ("latin.jsonl", 0)):
        assert run(["data", "show", name, *tokenizer, "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["unknown_share"] == pytest.approx(share, abs=0.01)
        for command in COMMANDS:
            assert run([*command, name, *tokenizer]) == 0
            assert ("are unknown to the tokenizer" in capsys.readouterr().err) == bool(share)
            (tmp_path / "run.toml").unlink(missing_ok=True)


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "stops"), [("<end>", ["<end>", "<eos>"]), ("", ["<eos>"])])
def test_the_unknown_token_is_no_stop_token(tmp_path, ending, stops):
    tokenizer = PretrainedTokenizer(letters(tmp_path, is_by_word=True))
    template = "{% for m in messages %}{{ m.role }} {{ m.content }} " + ending + "{% endfor %}"
    data = DataConfig(chat_template=template)
    assert tokenizer.backend.convert_ids_to_tokens(stop_tokens(tokenizer, data)) == stops


@pytest.fixture
def code(tmp_path):
    sources = {f"m{n}.py": "".join(f"value_{n}_{k} = {k} * {n}\n" for k in range(100)) for n in range(10)}
    return put(tmp_path / "code", sources | {"cases.jsonl": jsonl()})


@pytest.mark.parametrize("command", COMMANDS)
def test_a_table_that_displaces_source_code_is_warned_of(code, tmp_path, capsys, command):
    assert run([*command, "code"]) == 0
    (warning,) = [line for line in capsys.readouterr().err.splitlines() if "is left out" in line]
    assert warning.startswith("atoll: warning: most of ")
    assert "10 of 11 files" in warning
    (tmp_path / "run.toml").unlink(missing_ok=True)
    assert "add --set data.scripts=true" in warning
    assert run([*command, "code", "--set", "data.scripts=true"]) == 0
    assert "left out" not in capsys.readouterr().err


@pytest.mark.slow
def test_scripts_are_pinned_on_request_and_a_small_one_is_skipped_quietly(code, tmp_path, capsys):
    def shown(*words):
        assert run(["data", "show", *words, "--json"]) == 0
        found = json.loads(capsys.readouterr().out)
        return len(found["files"]), sum("is left out" in warning for warning in found["warnings"])

    put(tmp_path / "table", {"a.jsonl": jsonl(), "prepare.py": "print(1)\n", "test.jsonl": jsonl() * 3})
    put(tmp_path / "papers", {"a.txt": "notes", "b.doc": bytes(900)})
    assert shown("code") == (1, 1)
    assert shown("code:1", "table:1") == (2, 1)
    assert shown("code", "--set", "data.scripts=true") == (11, 0)
    assert shown("table") == (1, 0)
    assert shown("papers") == (1, 1)
    assert run(["manifest", "new", "--data", "code", "--set", "data.scripts=true"]) == 0
    assert run(["manifest", "sign", "run.toml", "--key", "key"]) == 0
    assert "data: files, 11 files" in capsys.readouterr().out
