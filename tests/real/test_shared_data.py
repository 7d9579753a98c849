"""A volunteer gets what ``atoll data show --save`` writes, and nothing else of the organiser's files."""

import io
import random
from pathlib import Path

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from atoll.__main__ import run
from atoll.node.data.cache import ShardCache
from atoll.node.data.indexing import open_index
from atoll.node.data.schedule import Part
from atoll.node.data.shards import ShardTokenizer
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.config import read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.protocol.rules.manifest import Manifest
from tests.support.keys import generated
from tests.unit.node.data.inputs import DOCS, TEXT, jsonl, put
from tests.unit.organiser.data.originals import page, pdf, workbook
from tests.unit.organiser.data.visible_files import SEPARATOR, mail

from .data_runs import serve, start, trains
from .harness import place

pytestmark = pytest.mark.long
PRIVATE = "Zq7private"
TOKEN = generated(f"ghp_{PRIVATE}<any 26>", random.Random(0))
KEY = f"-----BEGIN OPENSSH PRIVATE KEY-----\n{PRIVATE * 7}\n-----END OPENSSH PRIVATE KEY-----\n"


def filtered_parquet():
    """Its dictionary still has the value of the row that was filtered out."""
    texts = pa.array([f"Kept in Parquet. {DOCS[0]}", PRIVATE]).dictionary_encode()
    rows = pa.table({"text": texts}).replace_schema_metadata({"source": f"postgres://ann:{PRIVATE}@db/rows"})
    pq.write_table(rows.slice(0, 1), file := io.BytesIO(), compression="none")
    assert file.getvalue().count(PRIVATE.encode()) >= 2
    return file.getvalue()


def workbook_with_a_hidden_row():
    book = openpyxl.load_workbook(io.BytesIO(workbook(A=[["text"], ["Kept in a sheet."], [PRIVATE]])))
    book.active.row_dimensions[3].hidden = True
    book.save(file := io.BytesIO())
    return file.getvalue()


def mailbox(*messages):
    return b"".join(SEPARATOR + message.as_bytes() + b"\n" for message in messages)


def organisers_files():
    covered = f" BT /F 10 Tf 50 500 Td ({PRIVATE}) Tj ET 45 495 200 15 re f 1 g BT /F 10 Tf 50 400 Td ({PRIVATE}) Tj ET"
    inbox = mailbox(
        mail(f"Kept in a mail. Reset it at https://example.org/reset/{PRIVATE}"),
        mail(PRIVATE, **{"X-Spam-Flag": "YES"}),
        mail(PRIVATE, **{"X-Mozilla-Status": "0009"}),
    )
    return {
        f"{PRIVATE}.csv": f"text,email\nKept in a CSV file.,{PRIVATE}@example.org\n",
        "rows.jsonl": jsonl([{"text": f"Kept in JSON. {text} {TOKEN}", "email": PRIVATE} for text in DOCS]),
        "rows.parquet": filtered_parquet(),
        "long.txt": f"Kept in a text. {TEXT * 30} {TOKEN}\n",
        "id_rsa": KEY,
        "Thunderbird/Inbox": inbox,
        "Thunderbird/Trash": mailbox(mail(PRIVATE)),
        "Thunderbird/Junk": mailbox(mail(PRIVATE)),
        **{f"Thunderbird/{name}.msf": f"// <!-- <mdb:mork:z/> -->\n{PRIVATE}" for name in ("Inbox", "Trash", "Junk")},
        "a.pdf": pdf(page("Kept in a PDF. High water is at six, and the ferry leaves after it.") + covered.encode()),
        "a.xlsx": workbook_with_a_hidden_row(),
        "a.html": f'<p>Kept in a page.</p><p style="opacity: 0">{PRIVATE}</p><div popover>{PRIVATE}</div>',
    }


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "organiser-cache"))
    with place(tmp_path) as found:
        yield found


def test_all_data_on_a_volunteers_disk_follows_from_the_saved_files(here, monkeypatch):
    notes = put(here.folder / "notes", organisers_files())
    first, *others = paths = sorted(map(str, notes.iterdir()))  # As the shell expands notes/*.
    saved = here.folder / "saved"
    assert run(["data", "show", *paths, "--save", str(saved)]) == 0
    contents = {file.name: file.read_bytes() for file in saved.iterdir()}
    assert sum(b"Kept in " in content for content in contents.values()) == len(contents) == 8

    address = serve(here, first, "--share-data", settings=("-r", "2", *(f"--data={path}" for path in others)))
    trains(start(here, "node", address))
    data = here.folder / "node/data"

    # A machine that has only the saved files makes the same index and the same tokens.
    monkeypatch.setenv("ATOLL_CACHE", str(here.folder / "another-cache"))
    manifest = Manifest.load(here.folder / "run.toml")
    config = DataConfig.from_table(manifest.data).model_copy(update={"path": str(saved)})
    context = read_model_table(manifest.model).context
    index, copies = open_index(config, ByteTokenizer(), context=context)
    assert index.encode() == (data / "index").read_bytes()
    assert [path.read_bytes() for path in copies] == [contents[file.name] for file in index.files]
    derived = ShardCache(here.folder / "derived")
    ShardTokenizer(config, index, copies, derived, ByteTokenizer(), context).write(Part(0, 0))
    expected = {*contents.values(), *(file.read_bytes() for file in derived.shards.iterdir())}
    assert {file.read_bytes() for file in (data / "shards").iterdir()} == expected

    for file in filter(Path.is_file, [*data.parent.rglob("*"), *saved.iterdir()]):
        for encoding in ("utf-8", "utf-16-le", "utf-32-le"):  # The wider ones are token ids.
            assert PRIVATE.encode(encoding) not in file.read_bytes(), file
