"""Workbooks, Word documents, PDFs and chat exports give the text of their plain forms, and a run shares only that."""

import io
import json
import shutil
import zipfile

import openpyxl
import pytest

from atoll.node.data.formats.documents import Reader
from atoll.node.data.formats.streams import Source
from atoll.node.data.indexing import open_index
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.organiser.data.conversion import output, store
from atoll.organiser.data.pinning import data_table, pin_sharded, publish
from atoll.protocol.base.errors import DataError
from atoll.protocol.sync.data_pieces import locate_pieces, read_list

from ...node.data.chats import config
from ...node.data.inputs import TEXT, put
from .originals import CHATGPT, FAQ, WRITTEN, page, pdf, survey, workbook

ESSAY = (WRITTEN / "essay.txt").read_text("utf-8")


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def chunks(path):
    reader = Reader(config(path=str(path)))
    files = survey(path).selection.files
    return [chunk for file in files for chunk in reader.read(Source(file.name, file.path), file.column)]


def text_of(path):
    return "".join(chunk.text for chunk in chunks(path))


def turns_of(path):
    return [[turn["content"].strip() for turn in chunk.example.messages] for chunk in chunks(path)]


SCAN = b"q 600 0 0 800 0 0 cm BI /W 1 /H 1 /BPC 8 /CS /G ID \x80 EI Q"


def test_a_workbook_gives_the_rows_of_its_csv():
    assert turns_of(WRITTEN / "faq.xlsx") == turns_of(WRITTEN / "faq.csv")
    found = survey(WRITTEN / "faq.xlsx")
    assert found.documents == {"faq.xlsx/FAQ.csv": 31}
    assert list(found.selection.skipped) == ["faq.xlsx/Notes.csv"]
    assert "faq.xlsx: the hidden sheet Old is left out" in found.warnings


@pytest.mark.parametrize(
    ("sheets", "splits"),
    [(["Training", "Billing", "Test"], ["train"] * 3), (["train", "dev", "test"], ["train", "validation"])],
)
def test_sheets_are_splits_only_if_all_are(tmp_path, sheets, splits):
    put(tmp_path, {"faq.xlsx": workbook(**{name: [*FAQ, ["Which sheet?", name]] for name in sheets})})
    assert [file.split for file in survey(tmp_path / "faq.xlsx").selection.files] == splits


def test_a_sheet_of_notes_does_not_stand_in_for_a_table_with_unusual_columns(tmp_path):
    rows = [["Frage", "Antwort"], *[["Wann ist heute das Hochwasser?", "Um sechs Uhr am Abend."]] * 9]
    put(tmp_path, {"faq.xlsx": workbook(Notes=[["Keep all the answers short."]], Data=rows)})
    with pytest.raises(DataError, match=r"Data\.csv has no text column"):
        survey(tmp_path / "faq.xlsx")
    assert survey(tmp_path / "faq.xlsx", columns="instruction=frage,output=antwort").count("train") == 9


@pytest.mark.parametrize(
    ("name", "sheets"),
    [
        ("passwords.xlsx", {"Bank": FAQ, "Shops": FAQ}),
        ("club.xlsx", {"A": [["Our logins"], [], ["url", "password", "text"], ["example.org", "tide", "The bank"]]}),
    ],
    ids=["several sheets", "title rows"],
)
def test_a_workbook_of_passwords_is_left_out(tmp_path, name, sheets):
    found = survey(put(tmp_path / "in", {name: workbook(**sheets), "notes.txt": TEXT}))
    assert [file.name for file in found.selection.files] == ["notes.txt"]
    assert f"with secrets: {name}" in found.warnings[0]


@pytest.mark.parametrize("hidden", [None, "row", "column"])
def test_hidden_cells_get_a_warning(tmp_path, hidden):
    book = openpyxl.load_workbook(io.BytesIO(workbook(A=FAQ)))
    book.active.row_dimensions[2].hidden = hidden == "row"
    book.active.column_dimensions["B"].hidden = hidden == "column"
    book.save(tmp_path / "faq.xlsx")
    assert any("hidden" in warning for warning in survey(tmp_path / "faq.xlsx").warnings) == bool(hidden)


def test_a_word_document_gives_its_visible_text():
    start = "Tides\nHigh water is at six.[1] See the table.\n1. Moor\na) Bow\n2. Pay\n- Rope\nMonday\t6:00\n"
    assert text_of(WRITTEN / "handbook.docx") == start + ESSAY + "[1] In summer.\n"


def test_a_pdf_gives_its_paragraphs_without_headers():
    text = text_of(WRITTEN / "handbook.pdf").replace("1\tIn summer.\n", "")
    assert text.partition("6:00\n")[2].split() == ESSAY.split()
    assert "~~five~~six.¹ See the table." in text
    # A paragraph whose last line is full cannot be told from one that goes on.
    assert len(set(text.splitlines()) & set(ESSAY.splitlines())) >= 39


def test_a_numbered_heading_at_the_top_of_pages_is_no_running_header(tmp_path):
    rules = [1, 5, 10]
    pages = [
        page(f"Rule {rule}", "", "", "Moor at the bow.", "Pay at the office.", "", "", f"Part {rule}, page {number}")
        for number, rule in enumerate(rules, 7)
    ]
    text = text_of(put(tmp_path, {"a.pdf": pdf(*pages)}) / "a.pdf")
    assert text == "".join(f"Rule {rule}\nMoor at the bow.\nPay at the office.\nPart {rule}\n" for rule in rules)


def test_only_the_hyphens_of_the_typesetter_are_removed(tmp_path):
    lines = ["the harbour is well-known, and the har-", "bour pilots of the town are as well-", "known as their har-"]
    put(tmp_path, {"a.pdf": pdf(page(*lines, "bour and as any of the other sail-", "ors."))})
    expected = "the harbour pilots of the town are as well-known as their harbour and as any of the other sailors.\n"
    assert text_of(tmp_path / "a.pdf").endswith(expected)


def test_scanned_pages_among_others_are_counted(tmp_path):
    put(tmp_path, {"a.pdf": pdf(page("High water is at six."), SCAN, page("Low water is at noon."))})
    assert "a.pdf: 1 of its 3 pages are pictures, whose text is not read" in survey(tmp_path / "a.pdf").warnings


def padded_document():
    with zipfile.ZipFile(file := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("word/document.xml", " " * 2_000_000)
    return file.getvalue()


UNUSABLE = {
    "scan.pdf": (lambda: pdf(SCAN, SCAN), "scanned"),
    "locked.pdf": ((WRITTEN / "encrypted.pdf").read_bytes, "encrypted"),
    "locked.docx": (lambda: b"\xd0\xcf\x11\xe0" + bytes(600), "encrypted"),
    "large.pdf": (lambda: pdf(b" " * 2_000_000), "expands to more than 1 MB"),
    "large.docx": (padded_document, "expands to more than 1 MB"),
    "wide.xlsx": (lambda: workbook(A=[{16000: "far"}, *[["a"]] * 100]), "expands to more than 1 MB"),
    "cut.xlsx": (lambda: workbook(A=FAQ)[:900], "damaged"),
    "cut.pdf": (lambda: b"%PDF-1.4\n", "damaged"),
    "formulas.xlsx": (lambda: workbook(A=[*FAQ, ["Six times seven?", "=6*7"]]), "formulas without results"),
}


@pytest.mark.parametrize("name", UNUSABLE)
def test_an_unusable_file_is_refused_if_named_and_reported_in_a_folder(tmp_path, monkeypatch, name):
    monkeypatch.setattr(output, "MAX_UNPACKED", 1_000_000)
    make, cause = UNUSABLE[name]
    folder = put(tmp_path / "in", {name: make(), "notes.txt": TEXT})
    with pytest.raises(DataError, match=f"{name} cannot be used: .*{cause}"):
        survey(folder / name)
    found = survey(folder)
    assert cause in found.selection.skipped[name]
    assert cause in found.warnings[0]


def message(uuid, parent, sender, text):
    content = [{"type": "thinking", "thinking": "Hmm."}, {"type": "text", "text": text}]
    return {"uuid": uuid, "parent_message_uuid": parent, "sender": sender, "text": f"Hmm. {text}", "content": content}


CLAUDE = {
    "uuid": "c",
    "name": "About the tides at the harbour",
    "account": {"uuid": "account"},
    "chat_messages": [
        message("1", "0", "human", "When is high water?"),
        message("2", "1", "assistant", "At five."),
        message("3", "1", "assistant", "At six."),
        message("4", "3", "human", "Thanks!"),
    ],
}


@pytest.mark.parametrize("rows", [[CHATGPT], [CLAUDE | {"chat_messages": []}, CLAUDE]], ids=["ChatGPT", "Claude"])
def test_a_chat_export_gives_the_current_branch_and_nothing_of_the_account(tmp_path, rows):
    others = {
        "user.json": '{"email": "a@example.org"}',
        "chat.html": TEXT,
        "file-Ab1Cd2Ef3Gh4Ij5Kl6Mn7O-upload.txt": TEXT,
    }
    others["projects/1.json"] = json.dumps({"description": TEXT})
    folder = put(tmp_path / "export", {"conversations.json": json.dumps(rows)} | others)
    turns = [{"role": "user", "content": "When is high water?"}, {"role": "assistant", "content": "At six."}]
    found = survey(folder)
    assert [json.loads(file.path.read_text()) for file in found.selection.files] == [{"messages": turns}]
    assert any("are personal, and everybody who can join" in warning for warning in found.warnings)
    assert any("stays on this machine" in warning for warning in survey(folder, source="private").warnings)


def test_a_file_is_converted_once_until_it_changes(tmp_path, monkeypatch):
    path = put(tmp_path, {"faq.xlsx": workbook(A=FAQ)}) / "faq.xlsx"
    assert len(turns_of(path)) == 2
    with monkeypatch.context() as patch:
        patch.setattr(store, "_write", None)
        assert len(turns_of(path)) == 2
    path.write_bytes(workbook(A=FAQ[:2]))
    assert len(turns_of(path)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["folder", "validation", "mixture"])
def test_a_run_shares_only_the_plain_forms(tmp_path, kind):
    folder = put(tmp_path / "in", {"faq.xlsx": workbook(A=FAQ, B=[*FAQ, ["Why?", "The moon."]])})
    shutil.copy(WRITTEN / "handbook.docx", folder)
    book, document = folder / "faq.xlsx", folder / "handbook.docx"
    fields = {
        "folder": data_table(folder),
        "validation": data_table(document, book),
        "mixture": {"path": f"{book}|{document}", "weights": "1,1"},
    }[kind]
    pinned = pin_sharded(config(**fields), ByteTokenizer())
    publish(pinned, files := tmp_path / "run.files")

    _, paths = open_index(pinned, ByteTokenizer(), files / pinned.files)
    contents = [path.read_text("utf-8") for path in paths]
    assert sorted(content[:5] for content in contents) == ["Tides", '{"exa', '{"exa']

    # A server needs only the folder beside the manifest.
    shutil.rmtree(folder)
    shutil.rmtree(tmp_path / "cache")
    table = pinned.to_table()
    pieces = locate_pieces(table, read_list(table, files), (), pinned=files)
    assert [piece.path.read_text("utf-8") for piece in pieces] == contents
