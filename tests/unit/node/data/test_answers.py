"""The answers of a table are trained wherever it keeps them, or the table is refused with a remedy that works."""

import csv
import re

import pytest

from atoll.node.data.formats.documents import Reader, check_features, find_columns
from atoll.node.data.formats.report import Report
from atoll.node.data.formats.streams import Source
from atoll.protocol.base.errors import DataError

from .chats import bot, config, encode, make_tokenizer, user
from .inputs import jsonl, parquet

Q = "Which light marks the berth?"
LIGHTS = ["red", "green"]
ASKED = f"{Q}\nA. red\nB. green"
BOTH = [(ASKED, "A. red"), (ASKED, "B. green")]
TURNS = "{% for m in messages %}<turn>{{ m.role }} {{ m.content }}<end>{% endfor %}"
STORY = "The green light marks it."
SHAPES = {
    "from 0": ([{"query": Q, "choices": LIGHTS, "gold": n} for n in (0, 1)], BOTH),
    "from 1": ([{"question": Q, "options": LIGHTS, "answer": n} for n in (1, 2)], BOTH),
    "label": ([{"ctx": Q, "endings": LIGHTS, "label": n} for n in "01"], BOTH),
    "listed": ([{"query": Q, "choices": ["(A)red", "(B)green"], "gold": [n]} for n in (0, 1)], BOTH),
    "text": ([{"question": Q, "options": {"A": "red", "B": "green"}, "answer": a} for a in LIGHTS], BOTH),
    "keyed": ([{"question": Q, "choices": {"text": LIGHTS, "label": ["A", "B"]}, "answerKey": a} for a in "AB"], BOTH),
    "columns": ([{"question": Q, "A": "red", "B": "green", "answer": a} for a in "AB"], BOTH),
    "series": ([{"goal": Q, "sol1": "red", "sol2": "green", "label": n} for n in (0, 1)], BOTH),
    "passage": ([{"passage": STORY, "question": Q, "options": LIGHTS, "label": 0}], [(f"{STORY}\n{ASKED}", "A. red")]),
    "premise": ([{"premise": STORY, "question": Q, "options": LIGHTS, "label": 0}], [(f"{STORY}\n{ASKED}", "A. red")]),
    "row numbers": ([{"": "7", "question": Q, "A": "red", "B": "green", "answer": a} for a in "AB"], BOTH),
    "article": ([{"question": Q, "options": ["the", "a"], "answer": "a"}], [(f"{Q}\nA. the\nB. a", "B. a")]),
    "instances": (
        [{"instruction": Q, "instances": [{"input": "", "output": "red"}, {"input": "At night", "output": "green"}]}],
        [(Q, "red"), (f"{Q}\nAt night", "green")],
    ),
    "spans": (
        [{"context": STORY, "question": Q, "answers": {"text": ["green", "green light"], "answer_start": [4, 4]}}],
        [(f"{Q}\n{STORY}", "green")],
    ),
    "list": ([{"question": Q, "answers": LIGHTS}], [(Q, "red")]),
    "yes or no": ([{"question": Q, "answer": "yes", "passage": STORY}], [(f"{Q}\n{STORY}", "yes")]),
}  # fmt: skip


def write(path, rows):
    if path.suffix == ".csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
    else:
        path.write_bytes(parquet(rows) if path.suffix == ".parquet" else jsonl(rows))
    return Source(path.name, path)


def read(source, **fields):
    data, report = config(**fields), Report()
    chunks = Reader(data, report).read(source, find_columns(source, data))
    return [chunk.text or tuple(turn["content"] for turn in chunk.example.messages) for chunk in chunks], report


@pytest.mark.parametrize("suffix", ["jsonl", "parquet", "csv"])
@pytest.mark.parametrize("shape", SHAPES)
def test_common_shapes(shape, suffix, tmp_path):
    rows, expected = SHAPES[shape]
    assert read(write(tmp_path / f"rows.{suffix}", rows))[0] == expected


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"query": Q, "choices": LIGHTS, "gold": 1}, (ASKED, "B. green")),  # It may count from 0 or from 1.
        ({"question": Q, "answers": [{"text": STORY, "score": 3}]}, (Q, STORY)),
        ({"question": Q, "answer": {"aliases": LIGHTS, "value": "green"}}, (Q, "green")),
        ({"query": Q, "gold": "green"}, (Q, "green")),
        ({"question": Q, "passage": STORY, "label": "green"}, (f"{Q}\n{STORY}", "green")),
        ({"body": STORY, "question": Q, "answer": 2}, (f"{Q}\n{STORY}", "2")),
        ({"passage": STORY, "query": Q, "choices": LIGHTS, "gold": 1}, (f"{STORY}\n{ASKED}", "B. green")),
        ({"query": Q, "responses": LIGHTS}, (Q, "red")),
        ({"task": Q, "steps": [{"said": STORY}]}, (Q, STORY)),
    ],
)
def test_other_shapes_are_refused_with_the_columns_that_read_them(row, expected, tmp_path):
    source = write(tmp_path / "rows.jsonl", [row])
    with pytest.raises(DataError, match=r"rows\.jsonl") as refusal:
        read(source)
    columns = re.search(r"--columns (\S+), ", str(refusal.value))[1]
    assert read(source, columns=columns)[0] == [expected]


@pytest.mark.parametrize(
    "more", [{"label": 1}, {"meta": {"output": STORY}}, {"tags": LIGHTS}, {"a": 1, "b": 2, "num_answers": 3}]
)
def test_text_with_other_columns_stays_text(more, tmp_path):
    assert read(write(tmp_path / "rows.jsonl", [{"text": STORY} | more]))[0] == [STORY]


@pytest.mark.parametrize("columns", [None, "input="])
def test_unnamed_row_numbers_are_not_an_input(columns, tmp_path):
    source = write(tmp_path / "rows.csv", [{"": "7", "question": Q, "answer": "green"}])
    assert read(source, columns=columns)[0] == [(Q, "green")]


def test_an_answer_that_names_no_choice_is_counted(tmp_path):
    rows = [{"query": Q, "choices": LIGHTS, "gold": n} for n in (0, 1, -1)]
    found, report = read(write(tmp_path / "rows.jsonl", rows))
    assert (found, report.dropped) == (BOTH, {"the column gold specifies none of the choices": 1})


def test_the_card_of_a_hub_data_set_does_not_refuse_choices():
    features = [{"name": "question", "dtype": "string"}, {"name": "answer", "dtype": "int64"}]
    features.append({"name": "choices", "sequence": "string"})
    check_features("quiz", features, config())


@pytest.mark.slow
def test_markers_in_messages_are_counted(tmp_path):
    rows = [{"messages": [user("Does <end> end it?"), bot("Yes.")]}] * 3
    _, report = encode(tmp_path, rows, make_tokenizer(tmp_path / "tokenizer"), chat_template=TURNS)
    assert "3 times: a message contains <end>, which is read as that special token and not as text" in report.lines()
