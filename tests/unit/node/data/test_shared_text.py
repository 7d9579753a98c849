"""The manifest decides how files are converted, and volunteers get no cell of a sheet that the run does not read."""

import shutil

import pytest

from atoll.node.data.pinning import open_index, pin_sharded, survey_of
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.organiser.drafts.data_checks import survey_warnings
from atoll.node.organiser.drafts.manifest_draft import build_manifest
from atoll.node.organiser.drafts.run_settings import RunSettings
from atoll.node.organiser.drafts.summaries import totals
from atoll.node.organiser.steering.changes import revise
from atoll.protocol.base.errors import UsageError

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


def shared_text(table):
    return [path.read_text("utf-8") for path in open_index(config(**table), ByteTokenizer())[1]]


@pytest.mark.parametrize(("protocol", "is_whole"), [(9, True), (10, False)])
def test_a_run_for_older_nodes_converts_as_they_do_and_warns(tmp_path, protocol, is_whole):
    table = RunSettings({"data.path": [sheet(tmp_path)], "protocol": protocol}).data_table(is_bytes=True)
    found = survey_of(config(**table), None)
    assert ("PRIVATE" in found.selection.files[0].path.read_text("utf-8")) == is_whole
    assert (SHARED in survey_warnings(found)) == is_whole


def older_run(folder, **fields):
    data = config(reader=4, sampling=2, path=sheet(folder), **fields)
    return build_manifest({"protocol": 9, "data": data.to_table()}, digest=False)


@pytest.mark.parametrize("protocol", [9, 10])
def test_new_data_leaves_the_validation_data_of_an_older_run_as_it_is(tmp_path, protocol):
    old = older_run(tmp_path, val_path=sheet(tmp_path, "held.xlsx"))
    changed = revise(old, {"protocol": protocol, "data.path": [sheet(tmp_path, "new.xlsx")]})
    assert ["PRIVATE" in text for text in shared_text(changed.data)] == [True, True]


def test_validation_data_is_converted_anew_only_if_it_is_named_again(tmp_path):
    held = sheet(tmp_path, "held.xlsx")
    old = older_run(tmp_path, val_path=held)
    values = {"protocol": 10, "data.sampling": 3, "data.path": [sheet(tmp_path, "new.xlsx")]}
    with pytest.raises(UsageError, match="converts the validation data anew"):
        revise(old, values)
    assert "PRIVATE" not in "".join(shared_text(revise(old, values | {"data.val_path": [held]}).data))


def test_an_older_run_keeps_its_pin_without_the_cache(tmp_path):
    old = older_run(tmp_path)
    shutil.rmtree(tmp_path / "cache")
    changed = revise(old, {"data.overlong": "drop"})
    assert changed.data["files"] == old.data["files"]
    assert "PRIVATE" in shared_text(changed.data)[0]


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
    pinned = pin_sharded(config(reader=4, sampling=3, path=sheet(tmp_path, rows=SHEETS[case])), ByteTokenizer())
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
