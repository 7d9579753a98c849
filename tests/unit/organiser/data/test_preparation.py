"""A prepared file holds the rows that are trained, and nothing else."""

import gzip
import json
import shutil
import struct

import numpy as np
import pytest

from atoll.__main__ import run
from atoll.node.data import index
from atoll.node.data.formats.documents import Reader
from atoll.node.data.indexing import open_index
from atoll.node.data.tokens import plain_template
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.organiser.data import preparation
from atoll.organiser.data import survey as surveying
from atoll.organiser.data.pinning import pin_sharded, survey_of
from atoll.organiser.data.preparation import rows as spelling
from atoll.organiser.data.preparation.originals import source_of_original
from atoll.organiser.data.preparation.saving import check_folder
from atoll.organiser.drafts.data_checks import survey_warnings
from atoll.organiser.drafts.summaries import totals
from atoll.protocol.base.errors import DataError, DiskFull, UsageError
from tests.support.keys import TOKEN

from ...node.data.chats import config
from ...node.data.inputs import DOCS, ROWS, TEXT, jsonl, parquet, put, table
from .originals import FAQ, survey, workbook

HEADINGS, *ANSWERS = FAQ
ASK = {"role": "user", "content": "When?"}
TELL = {"role": "assistant", "content": "At six."}
CALL = {
    "role": "assistant",
    "tool_calls": [{"id": "1", "function": {"name": "tide", "arguments": {"z": 1, "a": None}}}],
}


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def as_if_large(monkeypatch):
    """Send small files down the paths of a corpus."""
    monkeypatch.setattr(index, "SHARD_BYTES", 1000)
    monkeypatch.setattr(spelling, "BLOCK", 700)
    monkeypatch.setattr(preparation, "COMPRESSED_FROM", 0)
    monkeypatch.setattr(surveying, "READ_BYTES", 0)
    monkeypatch.setattr("atoll.organiser.data.selecting.secret_files._SEARCHED_BY_ARROW", 500)


def shared(found):
    return "".join(path.read_text("utf-8") for path in found.paths())


def trained(found):
    return [chunk for source, column in found.sources() for chunk in Reader(config()).read(source, column)]


def examples(*rows):
    return jsonl([*rows, *rows])


LAYOUTS = {
    "text.txt": f"\ufeff{TEXT}".replace("\n", "\r\n").encode("utf-16-le"),
    "long.txt": TEXT * 60,
    "table.csv": table(),
    "rows.jsonl.gz": gzip.compress(jsonl([*ROWS, {"text": "a\r\u2028\0b"}, {"text": "x" * 70_000}])),
    "rows.parquet": parquet(),
    "chat.jsonl": examples({"messages": [ASK, TELL | {"weight": 0}, ASK, TELL | {"thinking": "Hm."}], "system": "Hi."}),
    "tools.jsonl": examples(
        {"messages": [ASK, CALL, {"role": "tool", "content": "6"}, TELL], "tools": [{"name": "tide"}]}
    ),
    "sharegpt.jsonl": examples({"conversations": [{"from": "human", "value": "When?"}, {"from": "gpt", "value": "6"}]}),
    "alpaca.jsonl": examples({"instruction": "When?", "input": "Today", "output": "Six", "history": [["Hi", "Ho"]]}),
    "completion.jsonl": examples({"prompt": "It is", "completion": " six"}),
    "preference.jsonl": examples({"chosen": [ASK, TELL], "rejected": [ASK, TELL | {"content": "PRIVATE"}]}),
    "labelled.jsonl": examples(*({"prompt": [ASK], "completion": [TELL], "label": good} for good in (True, False))),
    "segments.jsonl": examples({"segments": [{"text": "a", "label": False}, {"text": "b", "label": True}]}),
    "ids.jsonl": examples({"input_ids": [5, 6, 7], "labels": [-100, 6, 7]}),
    "narrow.bin": np.arange(1, 900, dtype="<u2").tobytes(),
    "header.bin": struct.pack("<ii", 20240801, 7).ljust(1024, b"P") + np.arange(900, dtype="<u4").tobytes(),
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_prepared_file_gives_the_chunks_of_its_original_also_as_the_data_of_another_run(tmp_path, name):
    found = survey(put(tmp_path / "in", {name: LAYOUTS[name]}) / name)
    (file,) = found.selection.files
    expected = list(Reader(config()).read(source_of_original(file, config()), file.column))
    assert expected
    assert trained(found) == expected
    assert b"PRIVATE" not in file.prepared.path.read_bytes()
    assert trained(survey(shutil.copy(file.prepared.path, tmp_path / found.index.files[0].name))) == expected


ODD_ROWS = [{"id": 1, "url": "", "text": text} for text in (None, "", " \n", "['a', 'b']", f"Take {TOKEN}", "C:\\a\\b")]
CORPUS = [*ROWS, *ODD_ROWS, *ROWS]
CORPORA = {
    "a.jsonl": jsonl(CORPUS) + b'{"text": \n{"Text": "late"}\n{"text": "\xc3\xa9\xff"}\n"bare"\n' + jsonl(),
    "a.jsonl.gz": gzip.compress(jsonl(CORPUS)),
    "a.parquet": parquet(CORPUS),
    "a.txt": f"{TEXT * 30}Take {TOKEN}\n{'ü' * 3000}",
}


@pytest.mark.parametrize("name", CORPORA)
def test_the_paths_of_a_corpus_give_what_the_reader_gives(tmp_path, monkeypatch, request, name):
    def read():
        found = survey_of(config(path=str(path), hold_out=False), ByteTokenizer())
        texts = [chunk.text + "|" * chunk.is_last for chunk in trained(found)]
        tokens = sum(shard.tokens for shard in found.index.shards)
        return found, "".join(texts), tokens

    path = put(tmp_path / "in", {name: CORPORA[name]}) / name
    small, text, tokens = read()
    request.getfixturevalue("as_if_large")
    large, large_text, large_tokens = read()
    assert len(large.index.files[0].pieces) > 3
    assert large.index.files[0].name.endswith(".zst") == (name in ("a.jsonl.gz", "a.parquet"))
    assert "Take [secret]" in large_text
    assert (large_text, large.documents, large.broken) == (text, small.documents, small.broken)
    assert large.report.lines() == small.report.lines()
    assert tokens <= large_tokens <= 1.01 * tokens


@pytest.mark.slow
def test_a_key_is_masked_wherever_the_blocks_end(tmp_path, as_if_large, monkeypatch):
    monkeypatch.setattr("atoll.node.data.formats.documents.CHUNK", 128)
    key = "-----BEGIN PRIVATE KEY-----\n" + f"{'Zq9' * 21}A\n" * 20 + "Zq9=\n-----END PRIVATE KEY-----"
    text = TEXT * 30 + "".join(f"{key}\nthen {'so ' * number}\n" for number in range(40)) + TEXT * 8
    found = survey(put(tmp_path / "in", {"a.txt": text}))
    assert shared(found) == text.replace(key, "[secret]")


def test_a_document_that_is_too_long_for_a_row_is_kept(tmp_path, monkeypatch):
    for module in ("organiser.data.preparation.rows", "node.data.formats.rows"):
        monkeypatch.setattr(f"atoll.{module}.MAX_ROW", 1 << 20)
    text = TEXT * 400
    found = survey(put(tmp_path / "in", {"a.parquet": parquet([{"text": text}])}))
    assert "".join(chunk.text for chunk in trained(found)) == text


def test_a_message_keeps_only_the_keys_that_the_chat_template_names(tmp_path):
    row = {"messages": [ASK | {"name": "Ann", "email": "PRIVATE"}, TELL], "chat_template_kwargs": {"ip": "PRIVATE"}}
    path = put(tmp_path / "in", {"a.jsonl": examples(row)})
    without = survey(path)
    named = survey(path, chat_template="{% for m in messages %}{{ m.name }}: {{ m.content }}{% endfor %}")
    assert ("Ann" in shared(without), "Ann" in shared(named)) == (False, True)
    assert "PRIVATE" not in shared(without) + shared(named)
    assert named.report.unused == ["messages.email", "chat_template_kwargs.ip"]


TURNS = "{% for m in messages %}{{ m.content }}{% for call in m.tool_calls %}{{ call.function.name }}{% endfor %}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "kept"),
    [
        (None, {"Pondering", "tide_table"}),
        (plain_template.TEXT, {"Pondering", "tide_table"}),
        (TURNS + "{% endfor %}", set()),
        (TURNS + "{{ m.thinking }}{{ m.name }}{% endfor %}", {"Pondering", "Ann"}),
    ],
    ids=["none", "plain", "only the name of a call", "author and reasoning"],
)
def test_authors_reasoning_and_tools_are_shared_only_if_the_template_reads_them(tmp_path, template, kept):
    turns = [ASK | {"name": "Ann"}, TELL | {"reasoning_content": "Pondering", "weight": 0}, ASK, TELL]
    row = {"messages": turns, "tools": [{"type": "function", "function": {"name": "tide_table"}}]}
    found = survey(put(tmp_path / "in", {"a.jsonl": examples(row)}), chat_template=template)
    assert {word for word in ("Ann", "Pondering", "tide_table") if word in shared(found)} == kept
    assert len(found.report.unused) == 3 - len(kept)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("written", "kept"),
    [("call.function.name", set()), ("call.trace.host", {"Inner"}), ("call | tojson", {"Inner", "Outer"})],
)
def test_a_tool_call_keeps_only_the_keys_that_the_template_writes(tmp_path, written, kept):
    function = {"name": "tide", "arguments": {"owner": "Ann"}, "owner": "Outer"}
    turn = {"role": "assistant", "tool_calls": [{"id": "1", "trace": {"host": "Inner"}, "function": function}]}
    template = TURNS.replace("call.function.name", written) + "{% endfor %}"
    found = survey(put(tmp_path / "in", {"a.jsonl": examples({"messages": [ASK, turn]})}), chat_template=template)
    assert {word for word in ("Inner", "Outer", "Ann") if word in shared(found)} == {"Ann", *kept}
    assert len(found.report.unused) == 2 - len(kept)


@pytest.mark.parametrize("loss_on", [None, "all"])
def test_turns_after_the_last_trained_answer_are_shared_only_if_prompts_are_trained(tmp_path, loss_on):
    last = {"role": "user", "content": "PRIVATE"}
    chats = [[ASK, TELL, last], [ASK, TELL, last, TELL | {"weight": 0}], [last], [ASK, TELL | {"weight": 0}, ASK, TELL]]
    path = put(tmp_path / "in", {"a.jsonl": jsonl([{"messages": turns} for turns in chats])})
    survey(path, loss_on=None if loss_on else "all")  # The cache has the other form.
    found = survey(path, loss_on=loss_on)
    expected = chats if loss_on else [[ASK, TELL], [ASK, TELL], chats[-1]]
    assert [chunk.example.messages for chunk in trained(found)] == expected
    assert sum(found.report.dropped.values()) == len(chats) - len(expected)


@pytest.mark.parametrize("before", ["Bearer%20", "?next=%2F%3Ftoken%3d"])
def test_a_token_in_an_encoded_link_is_masked(tmp_path, before):
    found = survey(put(tmp_path / "in", {"a.jsonl": jsonl([{"text": before + TOKEN}])}))
    assert [chunk.text for chunk in trained(found)] == [f"{before}[secret]"]


def test_an_empty_column_of_questions_keeps_its_role_in_parquet(tmp_path):
    rows = [{"question": "", "answer": DOCS[0]}] * 120 + [{"question": "When?", "answer": "At six."}]
    assert survey(put(tmp_path, {"a.parquet": parquet(rows)})).count("train") == 1


def test_private_data_is_prepared_too(tmp_path):
    folder = put(tmp_path, {"a.jsonl": jsonl([{"text": f"Use {TOKEN}", "email": "PRIVATE"}])})
    assert shared(survey(folder, source="private")) == '{"text":"Use [secret]"}\n'


LINES = [f"The tide number {number} came in at dawn, and covered the whole of the long beach." for number in range(40)]
FORMS = {
    ".txt": lambda lines: "\n".join(lines),
    ".jsonl": lambda lines: jsonl([{"text": line} for line in lines]),
    ".csv": lambda lines: "question,answer\n" + "".join(f'When?,"{line}"\n' for line in lines),
}


@pytest.mark.parametrize("suffix", FORMS)
@pytest.mark.parametrize("way", ["by name", "--val-data", "--val-data of a mixture", "of a later source"])
def test_copies_of_validation_rows_are_not_trained(tmp_path, suffix, way):
    form = FORMS[suffix]
    put(tmp_path, {f"a/train{suffix}": form(LINES), f"b/train{suffix}": form([LINES[0] + " Again."])})
    held = tmp_path / {"by name": "a", "of a later source": "b"}.get(way, "c") / f"valid{suffix}"
    put(held.parent, {held.name: form(LINES[30:])})
    fields = {"val_path": str(held)} if way.startswith("--") else {}
    if way in ("--val-data of a mixture", "of a later source"):
        found = survey(f"{tmp_path / 'a'}|{tmp_path / 'b'}", weights="1,1", **fields)
    else:
        found = survey(tmp_path / "a", **fields)
    text = "".join(chunk.preview() for chunk in trained(found))
    assert [line for line in LINES if line in text] == LINES[:30]
    assert "10 rows left out: also in the validation data" in survey_warnings(found)
    assert [file.name for file in found.index.files] == [
        f"{at + 1}{found.index.files[0].name[1:]}" for at in range(len(found.paths()))
    ]


def test_training_data_that_is_all_in_the_validation_data_is_refused(tmp_path):
    with pytest.raises(DataError, match=r"train\.jsonl\) has no usable document.*also in the validation data"):
        survey(put(tmp_path / "in", {"train.jsonl": jsonl(), "valid.jsonl": jsonl()}))


def test_a_file_is_prepared_again_only_if_it_or_its_copy_has_changed(tmp_path, monkeypatch):
    written = []
    write = preparation.write_pieces
    monkeypatch.setattr(preparation, "write_pieces", lambda path, *rest: written.append(path) or write(path, *rest))
    folder = put(tmp_path / "in", {"a.jsonl": jsonl(), "b.jsonl": jsonl(ROWS[:9])})
    first = survey(folder)
    assert (survey(folder).index, len(written)) == (first.index, 2)
    written[0].write_bytes(b"x" * written[0].stat().st_size)
    assert (shared(survey(folder)).count("sailor"), len(written)) == (59, 3)
    put(folder, {"b.jsonl": jsonl(ROWS[:8])})
    assert (survey(folder).count("train"), len(written)) == (58, 4)
    assert not written[1].exists()


def test_a_full_disk_is_reported_before_anything_is_written(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(DiskFull, match=r"the copy of the data .* ATOLL_CACHE"):
        survey(put(tmp_path / "in", {"a.jsonl": jsonl()}))
    assert not list(tmp_path.glob("cache/converted/*/*"))


def test_what_is_saved_is_a_copy_for_a_node_and_the_originals_are_none(tmp_path, capsys):
    names = [f"{letter * 251}.csv" for letter in "abcdefg"]
    folder = put(tmp_path / "in", {name: table().replace("sailor", name[:6]) for name in names})
    assert run(["data", "show", str(folder), "--save", str(tmp_path / "out"), "--json"]) == 0
    files = json.loads(capsys.readouterr().out)["files"]
    assert {file["name"]: file["saved_as"] for file in files} == {
        name: str(tmp_path / f"out/{at + 1}.jsonl") for at, name in enumerate(names)
    }
    assert (tmp_path / "out").stat().st_mode & 0o077 == 0
    assert json.loads((tmp_path / "out/1.jsonl").read_text("utf-8").split("\n")[0]) == {
        "text": DOCS[0].replace("sailor", "aaaaaa")
    }

    pinned = pin_sharded(config(path=str(folder)), ByteTokenizer())
    shutil.copy(tmp_path / "cache/files" / pinned.files, tmp_path / "index")
    shutil.rmtree(tmp_path / "cache")
    with pytest.raises(DataError, match="what `atoll data show --save` writes"):
        open_index(pinned, ByteTokenizer(), tmp_path / "index")
    renamed = [(tmp_path / f"out/{at + 1}.jsonl").rename(tmp_path / f"out/{9 - at}") for at in range(7)]
    copy = pinned.model_copy(update={"path": str(tmp_path / "out")})
    assert open_index(copy, ByteTokenizer(), tmp_path / "index")[1] == renamed


def test_a_save_that_fails_leaves_no_file(tmp_path, monkeypatch, capsys):
    def copy(source, target):
        target.write(source.read(10))
        if target.name.endswith("2.txt"):
            raise OSError(28, "No space left on device")

    folder = put(tmp_path / "in", {"a.txt": TEXT, "b.txt": TEXT.upper()})
    monkeypatch.setattr(shutil, "copyfileobj", copy)
    assert run(["data", "show", str(folder), "--save", str(tmp_path / "out")]) == 2
    assert "No space left" in capsys.readouterr().err
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.parametrize(
    ("name", "cause"), [("in/out", "within the data"), ("full", "no empty folder"), ("full/a", "no empty folder")]
)
def test_a_folder_that_would_mislead_is_refused(tmp_path, name, cause):
    put(tmp_path, {"in/a": "a", "full/a": "a"})
    with pytest.raises(UsageError, match=cause):
        check_folder(tmp_path / name, [tmp_path / "in"])


def beside(headings, *cells):
    return [HEADINGS + headings, *([*row, *cells] for row in ANSWERS)]


SHEETS = {
    "only in a row without an answer": [*beside(["phone"]), ["Who?", None, "PRIVATE"]],
    "the first of two with one name": beside(["note", "note"], "PRIVATE"),
    "the first of two answers": [["answer", *HEADINGS], *(["PRIVATE", *row] for row in ANSWERS)],
    "a title": [["PRIVATE"], [], *FAQ],
    "weight": beside(["weight"], "PRIVATE"),
    "sixty columns": beside([f"c{number}" for number in range(60)], *["PRIVATE"] * 60),
    "beside a column that is read by its usual name": beside(["phone", "system", "label"], "PRIVATE", "Hi.", "PRIVATE"),
}


@pytest.mark.parametrize("case", SHEETS)
def test_cells_that_are_not_read_are_not_shared(tmp_path, case):
    text = shared(survey(put(tmp_path / "in", {"faq.xlsx": workbook(A=SHEETS[case])})))
    assert "PRIVATE" not in text
    assert "At noon." in text
    assert ("Hi." in text) == ("system" in SHEETS[case][0])


@pytest.mark.parametrize("name", ["faq.csv", "faq.jsonl"])
def test_the_unused_columns_of_left_out_rows_are_named(tmp_path, name):
    rows = [*beside(["system", "phone"], "Hi.", ""), ["Who?", "", "Hi.", "PRIVATE"]]
    contents = {
        "faq.csv": "".join(",".join(row) + "\n" for row in rows),
        "faq.jsonl": jsonl([dict(zip(rows[0], row, strict=True)) for row in rows[1:]]),
    }
    assert "not used: phone" in survey_warnings(survey(put(tmp_path, {name: contents[name]}) / name))


def test_the_summary_counts_the_excerpts_beside_a_file_that_is_held_out(tmp_path):
    files = {f"{at}.jsonl": jsonl([{"question": f"Berth {at}?", "answer": "Free."}]) for at in range(10, 22)}
    files |= {f"chapter{at}.md": f"{at} {TEXT * 8}" for at in range(2)}
    found = survey(put(tmp_path / "in", files))
    excerpts = sum(map(len, found.index.excerpts.values()))
    assert totals(found)[1].startswith("validation data: 1 document in 1 file")
    assert totals(found)[1].endswith(f", and {excerpts} excerpts of the training files")
