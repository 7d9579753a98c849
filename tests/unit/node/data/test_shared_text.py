"""Volunteers get no cell of a sheet that the run does not read."""

import shutil

import pytest

from atoll.node.data.pinning import open_index, pin_sharded
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.organiser.drafts.data_checks import survey_warnings
from atoll.node.organiser.drafts.summaries import totals

from .chats import config
from .inputs import TEXT, jsonl, put
from .originals import FAQ, survey, workbook

HEADINGS, *ROWS = FAQ
SHARED = "volunteers get whole files, with the unused phone; delete what is private"


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def beside(headings, *cells):
    return [HEADINGS + headings, *([*row, *cells] for row in ROWS)]


def sheet(folder, name="faq.xlsx", rows=None):
    return str(put(folder, {name: workbook(A=rows or beside(["phone"], "PRIVATE"))}) / name)


SHEETS = {
    "only in a row without an answer": [*beside(["phone"]), ["Who?", None, "PRIVATE"]],
    "the first of two with one name": beside(["note", "note"], "PRIVATE"),
    "the first of two answers": [["answer", *HEADINGS], *(["PRIVATE", *row] for row in ROWS)],
    "a title": [["PRIVATE"], [], *FAQ],
    "weight": beside(["weight"], "PRIVATE"),
    "sixty columns": beside([f"c{number}" for number in range(60)], *["PRIVATE"] * 60),
    "beside a column that is read by its usual name": beside(["phone", "system", "label"], "PRIVATE", "Hi.", "PRIVATE"),
}


@pytest.mark.parametrize("case", SHEETS)
def test_cells_that_are_not_read_are_not_shared(tmp_path, case):
    pinned = pin_sharded(config(path=sheet(tmp_path, rows=SHEETS[case])), ByteTokenizer())
    shutil.copy(tmp_path / "cache" / "files" / pinned.files, tmp_path / "index")
    shutil.rmtree(tmp_path / "cache")
    (shared,) = open_index(pinned, ByteTokenizer(), tmp_path / "index")[1]
    text = shared.read_text("utf-8")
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
    assert SHARED in survey_warnings(survey(put(tmp_path, {name: contents[name]}) / name))


def test_the_summary_counts_the_excerpts_beside_a_file_that_is_held_out(tmp_path):
    files = {f"{at}.jsonl": jsonl([{"question": f"Berth {at}?", "answer": "Free."}]) for at in range(10, 22)}
    files |= {f"chapter{at}.md": f"{at} {TEXT * 8}" for at in range(2)}
    found = survey(put(tmp_path / "in", files))
    excerpts = sum(map(len, found.index.excerpts.values()))
    assert totals(found)[1].startswith("validation data: 1 document in 1 file")
    assert totals(found)[1].endswith(f", and {excerpts} excerpts of the training files")
