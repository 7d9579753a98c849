"""What the commands do and say about examples and epochs."""

import json
import tomllib
from pathlib import Path

import pytest

from atoll.__main__ import run
from tests.unit.node.data.inputs import TEXT, jsonl, put

ROWS = [{"q": f"Is pier {number} open?", "a": "Aye, " * (number % 7) + "it is.", "id": number} for number in range(200)]
DATA = ["--data", "rows", "--columns", "prompt=q,completion=a"]
TEMPLATE = (
    "{% for m in messages %}[{{ m.role }}]\n{{ m.content }}{{ eos_token }}{% endfor %}\n"
    "{% if add_generation_prompt %}[assistant]\n{% endif %}"
)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    turns = [[{"role": "user", "content": row["q"]}, {"role": "assistant", "content": row["a"]}] for row in ROWS]
    chats = jsonl([{"messages": messages} for messages in turns])
    return put(tmp_path, {"rows/a.jsonl": jsonl(ROWS), "chats/a.jsonl": chats, "text/a.txt": TEXT, "t.jinja": TEMPLATE})


def said(capsys, *words, code=0):
    assert run(list(words)) == code, capsys.readouterr()
    return "".join(capsys.readouterr())


def written():
    return tomllib.loads(Path("run.toml").read_text())


def test_epochs_set_the_budget_and_are_stated_with_what_is_lost(capsys):
    new = said(capsys, "manifest", "new", *DATA, "--epochs", "3", "--context", "48", "--set", "data.overlong=drop")
    signed = said(capsys, "manifest", "sign", "run.toml", "--key", "key")
    for output in (new, signed):
        assert "epochs: about 3," in output
        assert "not used: id" in output
        assert "28 of 200 examples that exceed the context of 48 tokens" in output
        assert "memorises" not in output
    manifest = written()
    assert manifest["data"]["packing"] == "best-fit"
    assert manifest["data"]["fill"] < 0.9


def test_a_plan_takes_the_option_that_its_error_advises(capsys):
    plan = ["plan", "--preset", "demo", "--up", "1Gbit", "--epochs", "1", "-o", "run.toml"]
    assert "give --data too" in said(capsys, *plan[:3], "--text-field", "q", code=2)
    put(Path(), {"odd/a.jsonl": jsonl([{"frage": f"{number} {TEXT}", "antwort": TEXT} for number in range(9)])})
    assert "--text-field" in said(capsys, *plan, "--data", "odd", code=5)
    said(capsys, *plan, "--data", "odd", "--text-field", "frage")
    assert written()["data"]["text_field"] == "frage"


@pytest.mark.slow
@pytest.mark.parametrize("data", [DATA, ["--data", "text"]])
def test_more_than_four_epochs_are_a_warning(capsys, data):
    plan = ["plan", "--preset", "demo", "--up", "1Gbit", *data]
    assert "memorises" in said(capsys, "manifest", "new", *data, "--tokens", "50M")
    assert "memorises" in said(capsys, "manifest", "sign", "run.toml", "--key", "key")
    assert "memorises" in said(capsys, *plan, "--tokens", "50M")
    assert run([*plan, "--epochs", "4", "--json"]) == 0
    out, err = capsys.readouterr()
    assert (json.loads(out)["epochs"], "memorises" in err) == (4, False)


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["manifest", "new", "--epochs", "2", "--tokens", "1M"], "both set the length"),
        (["swarm", "--epochs", "2", "--minutes", "1"], "both set the length"),
        (["manifest", "new", "--epochs", "nan"], "above 0"),
        (["manifest", "new", "--epochs", "2", "--data", "private"], "give --tokens"),
        (["manifest", "new", "--loss-on", "some"], "answers, all"),
        (["plan", "--preset", "demo", "--up", "1Gbit", "--epochs", "2"], "give --data"),
        (["data", "show", "rows", "--loss-on", "all"], "give --model"),
    ],
)
def test_contradictions_are_refused(capsys, words, cause):
    assert cause in said(capsys, *words, code=2)


@pytest.mark.slow
def test_show_marks_the_trained_tokens_and_counts_what_a_run_trains(capsys, folder):
    import numpy as np

    from atoll.node.data.loader import open_samples
    from atoll.node.models.catalog import spec_of
    from atoll.organiser.drafts.tables import Tables
    from tests.support.tiny_models import write_model

    options = ["--model", str(write_model(folder / "model")), "--chat-template", "t.jinja", "--context", "64"]
    options += ["--set", "data.overlong=drop"]
    assert "[assistant]\n⟦it is.<|endoftext|>⟧" in said(capsys, "data", "show", "chats", *options)
    assert "⟦" + "user]" in said(capsys, "data", "show", "chats", *options, "--loss-on", "all")
    assert run(["data", "show", "chats", *options, "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)  # A slow machine also prints its progress.
    said(capsys, "manifest", "new", "--data", "chats", *options, "--epochs", "1")
    said(capsys, "manifest", "sign", "run.toml", "--key", "key")
    tables = Tables.of(written())
    batch = open_samples(tables.data.located(), spec_of(tables.model)).batch(np.arange(shown["sequences"]))
    assert (tables.data.chat_template, tables.data.packing) == (TEMPLATE, "best-fit")
    assert (shown["trained_tokens"], shown["padding_tokens"]) == (batch.mask.sum(), (batch.positions < 0).sum())


@pytest.mark.slow
def test_a_model_that_cannot_isolate_examples_gets_one_in_a_sequence(capsys, folder):
    import transformers

    from tests.support.tiny_models import VOCAB, write_tokenizer

    config = transformers.MambaConfig(vocab_size=VOCAB, hidden_size=16, num_hidden_layers=1, state_size=4)
    transformers.MambaForCausalLM(config).save_pretrained(write_tokenizer(folder / "model"))
    new = ["manifest", "new", *DATA, "--model", "model", "--context", "64"]
    assert 'write "single"' in said(capsys, *new, "--set", "data.packing=best-fit", code=3)
    said(capsys, *new)
    assert written()["data"]["packing"] == "single"
