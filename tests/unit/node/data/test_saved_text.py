"""``atoll data show --save`` writes what volunteers would get."""

import gzip
import json
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from atoll.__main__ import run
from atoll.node.data.saved_text import check_folder, save_text
from atoll.protocol.base.errors import UsageError

from .inputs import put
from .originals import survey
from .visible_files import SEPARATOR, mail


def test_each_source_is_saved_as_the_text_that_is_shared(tmp_path, capsys):
    files = {
        "Inbox.mbox": SEPARATOR + bytes(mail("At six.\nAsk bob@example.org.")),
        "Trash.mbox": SEPARATOR + bytes(mail("Private")),
        "site/a.html": "<p>High water<p hidden>Private",
        "b.txt.gz": gzip.compress("Fähre\r\n".encode("utf-16")),
    }
    assert run(["data", "show", str(put(tmp_path / "in", files)), "--save", str(tmp_path / "out"), "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    saved = {path.relative_to(tmp_path / "out").as_posix(): path.read_text() for path in tmp_path.glob("out/**/*.txt")}
    assert saved == {
        "Inbox.mbox.jsonl.txt": '{"text": "Fähre\n\nAt six.\nAsk [address]."}\n',
        "site/a.html.txt": "High water\n",
        "b.txt": "Fähre\n",
    }
    assert {Path(file["saved_as"]).read_text() for file in shown["files"]} == set(saved.values())
    assert [file["name"] for file in shown["files"] if file["losses"]] == ["site/a.html.txt"]
    assert (tmp_path / "out").stat().st_mode & 0o077 == 0


def test_a_table_is_saved_with_the_columns_that_are_shared_but_not_trained(tmp_path):
    row = {"text": "C:\\new 🌊", "author": "Müller"}
    folder = put(tmp_path / "in", {"a.jsonl": json.dumps(row) + "\n"})
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist([row]), folder / "b.parquet")
    saved = save_text(survey(folder).selection.files, tmp_path / "out", lambda done, total: None)
    assert [path.read_text() for path in saved.paths.values()] == ['{"text": "C:\\new 🌊", "author": "Müller"}\n'] * 2


@pytest.mark.parametrize(
    ("name", "cause"), [("in/out", "within the data"), ("full", "no empty folder"), ("full/a", "no empty folder")]
)
def test_a_folder_that_would_mislead_is_refused(tmp_path, name, cause):
    put(tmp_path, {"in/a": "a", "full/a": "a"})
    with pytest.raises(UsageError, match=cause):
        check_folder(tmp_path / name, [tmp_path / "in"])
