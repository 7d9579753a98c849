"""No file loses more than a tenth of itself to validation, and the commands say what the batches hold."""

import gzip
import io
import itertools
import json
import re

import numpy as np
import openpyxl
import pytest

from atoll.__main__ import run
from atoll.node.data.cache import ShardCache
from atoll.node.data.corpus import load
from atoll.node.data.index import Index
from atoll.node.data.indexing import compute_index, open_index
from atoll.node.data.losses import FEW_ROWS_TRAINED, NO_SCORED_EXAMPLE, TOO_SMALL
from atoll.node.data.pinned import recipe_of
from atoll.node.data.samples import ArraySamples
from atoll.node.data.shards import ShardSamples, ShardTokenizer, schedule_for
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.data_config import DataConfig
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.data.pinning import sharded_table, survey_of, with_too_small
from atoll.organiser.drafts.draft import Draft
from atoll.organiser.planning.given_settings import with_data
from atoll.protocol.base.errors import DataError
from tests.support.mock_hub import NAME

from ...node.data.data_hub import hub  # noqa: F401
from ...node.data.inputs import jsonl, put

BYTES, CONTEXT = ByteTokenizer(), 256
WORD = re.compile(r"w\d{6}")
_numbers = itertools.count()


def prose(words):
    """Return text of 8 bytes a word, in which no word has occurred before."""
    return "".join(f"w{next(_numbers):06d} " for _ in range(words))


def texts(name, count, words):
    return {f"{name}{number:03d}.md": prose(words) for number in range(count)}


def questions(count):
    return jsonl({"question": prose(3), "answer": prose(8)} for _ in range(count)).decode()


def example_files(count, rows=1):
    return {f"chat{number:03d}.json": questions(rows) for number in range(count)}


CHAPTERS = texts("chapter", 16, 1000)
NOTES = {f"{name}.md": prose(20) for name in ("about", "contacts", "emergencies", "hours")}
TEXTS = {
    "chapters and notes": CHAPTERS | NOTES,
    "notes among long files": texts("a", 2, 6000) | texts("b", 60, 20) | texts("c", 2, 6000),
    "one long file": texts("book", 1, 12_000),
    "many short files": texts("page", 130, 140) | texts("z", 1, 150_000 // 8 * 7),
    "only short files": texts("note", 100, 60),
}
FOLDERS = TEXTS | {
    "questions beside documents": CHAPTERS | {"faq.jsonl": questions(40)},
    "questions beside long documents": texts("book", 3, 6000) | NOTES | {"faq.jsonl": questions(5)},
    "a table of text beside documents": CHAPTERS
    | {"facts.jsonl": jsonl({"text": prose(9)} for _ in range(40)).decode()},
    "small tables": {f"{number}.jsonl": questions(12) for number in range(12)},
}


@pytest.fixture(autouse=True)
def in_a_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


def config_of(path="data", **fields):
    return DataConfig(**sharded_table(path) | {"packing": "best-fit", "hold_out": True} | fields)


def sides(config, tmp_path):
    """Return the words that the first epoch predicts, and those of the validation set."""
    if config.source == "text":
        corpus = load(config, CONTEXT)
        samples = ArraySamples(corpus.train, corpus.validation, CONTEXT, 0, trains_all=corpus.trains_all)
        units = samples.units.windows
    else:
        index, paths = open_index(config, BYTES, context=CONTEXT)
        cache = ShardCache(tmp_path / "state")
        cache.set_index(index.encode(), recipe_of(config, None, CONTEXT))
        prepare = ShardTokenizer(config, index, paths, cache, BYTES, CONTEXT).prepare
        samples = ShardSamples(schedule_for(config, index, CONTEXT, is_bytes=True), cache, prepare)
        units = samples.schedule.units

    def words(*batches):
        rows = (row.astype(np.uint8).tobytes().decode("latin-1") for batch in batches for row in batch.tokens)
        return set(WORD.findall("|".join(rows)))

    return words(samples.batch(np.arange(units))), words(*samples.validation())


def trained_shares(files, trained):
    return {name: np.mean([word in trained for word in WORD.findall(text)]) for name, text in files.items()}


def check_spared(files, trained, held):
    # A word is not found if the border of a sequence divides it, which happens to one in 32.
    assert min(trained_shares(files, trained).values()) >= 0.83
    assert len(held) >= 0.02 * len(trained) or 8 * len(held) > 30_000
    assert not trained & held


@pytest.mark.slow
@pytest.mark.parametrize("case", FOLDERS)
def test_every_file_is_trained(tmp_path, case):
    put(tmp_path / "data", FOLDERS[case])
    check_spared(FOLDERS[case], *sides(config_of(), tmp_path))


@pytest.mark.parametrize("case", TEXTS)
def test_every_file_of_a_text_in_memory_is_trained(tmp_path, case):
    put(tmp_path / "data", TEXTS[case])
    check_spared(TEXTS[case], *sides(DataConfig(source="text", path="data"), tmp_path))


def test_every_file_of_a_mixture_is_trained(tmp_path):
    first, second = CHAPTERS | NOTES, texts("book", 4, 1000) | {"faq.jsonl": questions(40)}
    put(tmp_path / "first", first)
    put(tmp_path / "second", second)
    check_spared(first | second, *sides(config_of(["first", "second"], weights="3,1"), tmp_path))


def test_files_that_share_a_shard_of_many_parts_are_trained(hub, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr("atoll.node.data.index.SHARD_BYTES", 10_000)
    hub.files.clear()
    hub.files |= {name.replace(".md", ".txt"): text.encode() for name, text in NOTES.items()}
    hub.files["z.txt.gz"] = gzip.compress(prose(30_000).encode())
    config = config_of(f"hf://{NAME}")
    survey = survey_of(config, BYTES, CONTEXT)
    assert survey.index.shards[0].parts > 1
    trained, held = sides(config.model_copy(update={"revision": survey.revision}), tmp_path)
    assert held
    assert not held & (trained | set(WORD.findall("".join(NOTES.values()))))


@pytest.mark.slow
def test_the_notes_of_a_folder_on_the_hub_are_trained(hub, tmp_path):  # noqa: F811
    files = {name.replace(".md", ".txt"): text for name, text in (CHAPTERS | NOTES).items()}
    hub.files.clear()
    hub.files |= {name: text.encode() for name, text in files.items()}
    config = config_of(f"hf://{NAME}")
    survey = survey_of(config, BYTES, CONTEXT)
    check_spared(files, *sides(config.model_copy(update={"revision": survey.revision}), tmp_path))


def test_a_small_file_keeps_the_rows_that_a_large_one_also_has(tmp_path):
    rows = questions(200).splitlines(keepends=True)
    files = {"all.jsonl": "".join(rows)} | {f"two{at}.jsonl": rows[at] + rows[at + 1] for at in range(0, 100, 2)}
    put(tmp_path / "data", files)
    trained, held = sides(config_of(), tmp_path)
    assert held
    assert not held & (trained | set(WORD.findall("".join(rows[:100]))))


def test_an_excerpt_is_missing_from_every_copy_of_its_file(tmp_path):
    put(tmp_path / "data", CHAPTERS | {f"copy-{name}": text for name, text in CHAPTERS.items()})
    check_spared(CHAPTERS, *sides(config_of(), tmp_path))


@pytest.mark.parametrize("case", ["chapters and notes", "questions beside documents"])
def test_without_holding_out_nothing_is_scored(tmp_path, case):
    put(tmp_path / "data", FOLDERS[case])
    trained, held = sides(config_of(hold_out=False), tmp_path)
    assert trained
    assert not held


@pytest.mark.slow
@pytest.mark.parametrize("files", [NOTES, texts("tiny", 300, 8), {"faq.jsonl": questions(5)}])
def test_files_that_can_spare_nothing_are_trained_whole_with_a_warning(tmp_path, capsys, files):
    put(tmp_path / "data", files)
    trained, held = sides(config_of(), tmp_path)
    assert min(trained_shares(files, trained).values()) >= 0.85
    assert not held
    for command in (["data", "show", "data"], ["manifest", "new", "--data", "data", "--context", "256"]):
        assert run(command) == 0
        assert "".join(capsys.readouterr()).count("to spare a validation set") == 1


@pytest.mark.slow
@pytest.mark.parametrize("words", [1000, 1250])
def test_a_workbook_beside_documents_of_equal_length_keeps_its_questions(tmp_path, words):
    asked = [f"w{number:06d}" for number in range(40)]
    chapters = {
        f"chapter{number}.md": "".join(f"H{number:02d}{at:04d} " for at in range(words)) for number in range(20)
    }
    book = openpyxl.Workbook()
    book.active.append(["Question", "Answer"])
    for word in asked:
        book.active.append([f"When does {word} leave?", "It leaves at six from the old pier."])
    book.save(content := io.BytesIO())
    put(tmp_path / "data", chapters | {"faq.xlsx": content.getvalue()})
    trained, _ = sides(config_of(), tmp_path)
    assert len(trained.intersection(asked)) >= 36


def test_a_draft_counts_the_files_of_the_split_that_a_text_in_memory_gets(tmp_path, capsys):
    files = CHAPTERS | NOTES
    put(tmp_path / "data", files)
    command = ["manifest", "new", "--data", "data", "--context", "256", "--verbose"]
    assert run([*command, "-o", "run.toml"]) == 0
    said = "".join(capsys.readouterr())
    corpus = load(DataConfig(source="text", path="data"), CONTEXT)
    trained = set(WORD.findall(corpus.train.tobytes().decode()))
    assert 'source = "text"' in (tmp_path / "run.toml").read_text()
    assert min(trained_shares(files, trained).values()) > 0.75
    assert "files: 20 trained, 0 for validation" in said


def test_a_plan_warns_of_a_text_in_memory_that_can_spare_nothing(tmp_path):
    put(tmp_path / "data", NOTES)
    planned = with_data(Draft.from_values({"data.path": ["data"]}), ModelShape.from_preset("demo"))
    assert list(planned.warnings) == [TOO_SMALL]


@pytest.mark.slow
@pytest.mark.parametrize("others", [{}, {"about.txt": prose(375)}])
def test_many_files_with_one_example_each_are_split_like_a_table(tmp_path, capsys, others):
    chats = example_files(300)
    put(tmp_path / "data", chats | others)
    trained, held = sides(config_of(), tmp_path)
    untrained = {name for name, share in trained_shares(chats, trained).items() if not share}
    assert 12 <= len(untrained) <= 15
    assert {name for name, share in trained_shares(chats, held).items() if share} == untrained
    options = ["--tokenizer", "bytes", "--context", "256", "--set", "data.hold_out=true", "--json"]
    assert run(["data", "show", "data", *options]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert {file["name"] for file in shown["files"] if file["split"] == "validation"} == untrained
    assert {TOO_SMALL, NO_SCORED_EXAMPLE}.isdisjoint(shown["warnings"])
    assert not survey_of(config_of(hold_out=False), BYTES, CONTEXT).selection.used_for("validation")


@pytest.mark.parametrize(("count", "rows", "warns"), [(9, 1, True), (30, 3, True), (1, 40, False)])
def test_a_validation_set_without_any_of_the_examples_is_warned_of(tmp_path, count, rows, warns):
    put(tmp_path / "data", example_files(count, rows) | {"about.txt": prose(1000)})
    survey = survey_of(config_of(), BYTES, CONTEXT)
    assert survey.warnings == ([NO_SCORED_EXAMPLE] if warns else [])
    assert bool(survey.tally.held_out_examples) != warns


@pytest.mark.slow
@pytest.mark.parametrize("has_examples", [True, False])
@pytest.mark.parametrize(("rows", "is_small"), [(40, True), (1000, True), (1001, False)])
def test_every_row_of_small_data_is_trained_by_default(tmp_path, has_examples, rows, is_small):
    content = questions(rows) if has_examples else jsonl({"text": prose(9)} for _ in range(rows)).decode()
    put(tmp_path / "data", {"facts.jsonl": content})
    trained, held = sides(config_of(hold_out=None), tmp_path)
    assert bool(held) != is_small
    untrained = [row for row in content.splitlines() if trained.isdisjoint(WORD.findall(row))]
    assert bool(untrained) != is_small
    assert (FEW_ROWS_TRAINED in survey_of(config_of(hold_out=None), BYTES, CONTEXT).warnings) == is_small


@pytest.mark.parametrize("columns", [("question", "answer"), ("prompt", "completion")])
def test_small_data_holds_out_only_rows_whose_answer_is_trained(tmp_path, columns):
    answers = [prose(8) for _ in range(90)]
    rows = {prose(1): answer for answer in answers + answers[:10] * 2}
    put(tmp_path / "data", {"facts.jsonl": jsonl(dict(zip(columns, row, strict=True)) for row in rows.items())})
    trained, held = sides(config_of(hold_out=None), tmp_path)
    questions = {question.strip() for question in rows}
    assert len(held & questions) == 5
    assert held & questions == questions - trained
    assert set(WORD.findall("".join(answers))) <= trained
    assert not survey_of(config_of(hold_out=None), BYTES, CONTEXT).warnings


@pytest.mark.slow
@pytest.mark.parametrize("copied", [0, 300])
def test_a_mixture_scores_only_rows_that_no_source_trains(tmp_path, copied):
    shared = questions(copied)
    put(tmp_path, {"small.jsonl": questions(30) + shared, "large.jsonl": shared + questions(1100)})
    weights = f"{30 + copied},1000"
    trained, held = sides(config_of(["small.jsonl", "large.jsonl"], hold_out=None, weights=weights), tmp_path)
    assert held.isdisjoint(WORD.findall(shared))
    assert held
    assert not held & trained


@pytest.mark.slow
@pytest.mark.parametrize("source", ["text", "files", "private"])
@pytest.mark.parametrize(("words", "is_small"), [(1000, True), (8000, False)])
def test_every_word_of_a_few_text_files_is_trained_by_default(tmp_path, source, words, is_small):
    put(tmp_path / "data", texts("chapter", 16, words))
    config = with_too_small(DataConfig(source=source, path="data"), CONTEXT)
    trained, held = sides(config, tmp_path)
    assert bool(held) != is_small
    assert not held & trained
    warnings = load(config, CONTEXT).warnings if source == "text" else compute_index(config, BYTES, CONTEXT).warnings
    assert list(warnings) == ([FEW_ROWS_TRAINED] if is_small else [])


def test_a_plan_says_that_a_small_text_in_memory_is_trained_whole(tmp_path):
    put(tmp_path / "data", CHAPTERS)
    planned = with_data(Draft.from_values({"data.path": ["data"]}), ModelShape.from_preset("demo"))
    assert list(planned.warnings) == [FEW_ROWS_TRAINED]


def test_an_index_with_disordered_excerpts_is_refused(tmp_path):
    put(tmp_path / "data", CHAPTERS)
    index = json.loads(survey_of(config_of(), BYTES, CONTEXT).index.encode())
    with pytest.raises(DataError, match="excerpts are not in order"):
        Index.decode(json.dumps(index | {"excerpts": {"00": [[5, 9], [0, 7]]}}).encode())
