"""A folder of somebody's own files loses none to its names, shares no secret, and gets only advice that works."""

import gzip
import json
import re
import shlex

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.pinning import data_table, pin, publish, survey_of
from atoll.organiser.drafts.summaries import survey_notes
from atoll.protocol.base.errors import DataError
from tests.support.keys import TOKEN

from ...node.data.chats import config
from ...node.data.inputs import ROWS, TEXT, jsonl, parquet, put, table
from .originals import FAQ, document, run, workbook

NOTES = [f"Journal/Day {number}.md" for number in range(6)]


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def folder_of(tmp_path, names):
    def content(name):
        tables = {".csv": table(), ".jsonl": jsonl().decode()}
        return tables.get(name[name.rfind(".") :], f"{name}\n{TEXT}").replace("sailor", f"sailor of {name}")

    return put(tmp_path / "in", {name: content(name) for name in names})


def survey(path, **fields):
    return survey_of(config(path=str(path), **fields), None)


@pytest.mark.parametrize(
    "names",
    [
        [*NOTES, "Journal/Training.md"],
        [*NOTES, "Journal/Training.md", "Journal/Testing.md", "Validation.md"],
        [*NOTES, "Dev/a.md", "Dev/b.md", "Testing/a.md", "Dev/prices.csv"],
        ["Train to Berlin.md", "Blood test results.md"],
        ["train-to-berlin.md", "blood-test-results.md", "tides.md"],
        ["Train to Berlin.txt", "Blood test results.txt", "test.txt", "Tides.txt"],
        [*(f"{letter}.txt" for letter in "abcdef"), "train.txt"],
        ["Training.csv", "Billing.csv", "Blood test results.csv"],
        ["src/tide.py", "test/test_tide.py", "dev/setup.py"],
    ],
)
def test_a_title_names_no_split(tmp_path, names):
    files = survey(folder_of(tmp_path, names)).selection.files
    assert {file.name: file.split for file in files} == dict.fromkeys(names, "train")


@pytest.mark.parametrize(
    ("train", "validation", "left_out"),
    [
        (["train.txt"], ["val.txt"], ["input.txt", "test.txt"]),
        (["Train/a.md", "Train/b.md"], ["Dev/a.md"], ["Test/a.md"]),
        (["wiki.train.raw"], ["wiki.valid.raw"], ["wiki.test.raw"]),
        (["corpus.txt"], ["corpus_dev.txt"], []),
        (["a.txt", "b.txt", "c.txt"], ["validation/a.txt"], []),
        (["a.jsonl", "b.jsonl"], ["dev.jsonl"], ["qa_test.jsonl"]),
        (["Training.csv"], [], ["Testing.csv"]),
    ],
)
def test_a_data_set_has_its_splits_and_the_first_screen_counts_them(tmp_path, train, validation, left_out):
    found = survey(folder_of(tmp_path, train + validation + left_out))
    splits = dict.fromkeys(train, "train") | dict.fromkeys(validation, "validation")
    assert {file.name: file.split for file in found.selection.files} == splits
    counts = f"files: {len(train)} trained, {len(validation)} for validation, {len(left_out)} left out"
    assert counts in survey_notes(found).cautions


def key(form):
    encoding = serialization.Encoding.PEM
    return Ed25519PrivateKey.from_private_bytes(bytes(32)).private_bytes(encoding, form, serialization.NoEncryption())


PEM = key(serialization.PrivateFormat.PKCS8).decode()
SECRETS = {
    "server": key(serialization.PrivateFormat.OpenSSH),
    "Journal/Setup.md": f"The key of the server:\n\n{PEM}",
    "windows.txt": PEM.replace("\n", "\r\n").encode("utf-16"),
    "account.json": json.dumps({"type": "service_account", "private_key": PEM}),
    "token.txt": TOKEN,
    "prod.env": "PASSWORD=tide",
    "Browser.csv": "name,url,username,password,note\nBank,example.org,ann,tide,The one for the savings account\n",
}


@pytest.mark.parametrize("name", SECRETS)
def test_a_secret_is_left_out_and_named(tmp_path, name):
    folder = put(folder_of(tmp_path, NOTES), {name: SECRETS[name]})
    found = survey(folder)
    assert [file.name for file in found.selection.files] == NOTES
    assert f"left out 1 file with secrets: {name}" in found.warnings[0]
    if name != "windows.txt":  # Text in memory is the whole folder, except files with NUL bytes.
        assert data_table(folder)["source"] == "files"
        with pytest.raises(DataError, match=f"would give every node {name} as it is"):
            publish(pin(DataConfig(source="text", path=str(folder))), tmp_path / "run.files")


def test_a_text_about_secrets_is_none(tmp_path):
    text = "A key starts with -----BEGIN PRIVATE KEY-----, and a token looks like hf_" + "x" * 34
    folder = put(tmp_path / "in", {"Secrets.md": text, "corpus.txt": PEM + TEXT * 30})
    assert not survey(folder).selection.skipped


def test_a_secret_that_is_named_is_left_out_too(tmp_path):
    folder = put(folder_of(tmp_path, NOTES), {"example.md": PEM})
    found = survey(f"{folder}|{folder / 'example.md'}")
    assert list(found.selection.skipped) == ["in/example.md"]
    assert "left out 1 file with secrets" in found.warnings[0]


ASK, TELL = "When is high water today?", "It comes at six in the evening."
LOG = [{"from": "Ann", "text": ASK}, {"from": "Bob", "text": TELL}]
EXPORTS = {
    "Telegram": {"name": "Bob", "type": "personal_chat", "messages": LOG},
    "all of Telegram": {"about": ASK, "chats": {"about": TELL, "list": [{"messages": LOG}]}},
    "Discord": {"channel": {"name": "tides"}, "messages": [{"author": {"name": "Ann"}, "content": ASK}]},
    "Slack": [{"user": "U1", "text": ASK, "replies": [{"user": "U2", "ts": "1.5"}]}] * 2,
    "titled log": [{"name": "About the tides at the harbour", "log": LOG}] * 2,
    "no text": [{"question": ASK, "responses": [{"score": 1}]}] * 2,
}


@pytest.mark.parametrize("name", EXPORTS)
def test_another_export_gets_a_row_that_works_and_no_columns(tmp_path, name):
    with pytest.raises(DataError) as error:
        survey(put(tmp_path, {"result.json": json.dumps(EXPORTS[name])}) / "result.json")
    assert "--columns" not in str(error.value)
    row = re.search(r'\{"messages".*\]\}', str(error.value))[0]
    assert survey(put(tmp_path, {"row.jsonl": row}) / "row.jsonl").first == "user: When?\nassistant: At six."


def test_advised_columns_work_as_printed(tmp_path):
    rows = [{"question": ASK, "best replies": [{"text": TELL, "author": "Bob"}]}] * 2
    path = put(tmp_path, {"forum.jsonl": jsonl(rows)}) / "forum.jsonl"
    with pytest.raises(DataError) as error:
        survey(path)
    (columns,) = shlex.split(re.search(r"write --columns (.*), or", str(error.value))[1])
    assert survey(path, columns=columns).first == f"user: {ASK}\nassistant: {TELL}"


def test_naming_a_file_is_advised_only_if_that_works(tmp_path):
    folder = put(tmp_path / "in", {"old.xls": bytes(600)})
    for path in (folder, folder / "old.xls"):
        with pytest.raises(DataError, match=r"binary\); save documents as"):
            survey(path)
    put(folder, {"README.md": TEXT})
    with pytest.raises(DataError, match=r"specify a file itself .* such as .*README\.md"):
        survey(folder)


WITH_NOTE = [*(row | {"note": ""} for row in ROWS), {"id": 50, "url": "", "text": "Ask Ann.", "note": f"Use\n{TOKEN}"}]
NESTED = [row | {"note": [{"keys": [row["note"]]}]} for row in WITH_NOTE]
WITHIN = {
    "a.jsonl": jsonl(WITH_NOTE),
    "a.jsonl.gz": gzip.compress(jsonl(NESTED)),
    "a.json": json.dumps([*ROWS, {"text": f"密钥是{TOKEN}"}]),
    "a.csv": f"{table()}50,{TOKEN}\n".encode("utf-16"),
    "a.parquet": parquet(NESTED),
    "a.txt": f"{TEXT * 30}密钥是{TOKEN}",
    "key.jsonl": jsonl([*ROWS, {"text": PEM}]),
    "across blocks.txt": f"{'tide ' * ((1 << 20) // 5)}{TOKEN}",
}


@pytest.mark.parametrize("name", WITHIN)
def test_a_secret_in_a_table_or_a_long_text_is_not_shared(tmp_path, name):
    harmless = f"{TEXT * 30} a risk-{'aB' * 17}, or hf_{'x' * 34}"
    found = survey(put(tmp_path / "in", {name: WITHIN[name], "harmless.txt": harmless}))
    assert len(found.selection.files) == 2
    shared = "".join(path.read_text("utf-8") for path in found.paths())
    assert harmless in shared
    assert TOKEN not in shared
    assert PEM.split("\n")[1] not in shared
    is_in_unused_column = name in ("a.jsonl", "a.jsonl.gz", "a.parquet")
    assert (f"[secret] stands for 1 secret in {name}" in found.warnings) != is_in_unused_column


def test_a_new_run_shares_no_token_of_a_sheet_or_a_long_document(tmp_path):
    files = {
        "faq.xlsx": workbook(FAQ=[*FAQ, ["Which key?", f"Take {TOKEN}."]]),
        "book.docx": document(f"<p>{run(TEXT * 30)}</p><p>{run(TOKEN)}</p>"),
    }
    found = survey(put(tmp_path / "in", files))
    texts = [path.read_text("utf-8") for path in found.paths()]
    assert texts[0].endswith("\n[secret]\n")
    assert '"Take [secret]."' in texts[1]
    assert "[secret] stands for" in " ".join(found.warnings)
