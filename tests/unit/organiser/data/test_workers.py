"""Several processes prepare the same bytes and the same report as one does."""

import gzip
import json

import pytest

from atoll.organiser.data.pinning import survey_of
from atoll.organiser.data.preparation import workers
from atoll.organiser.data.selecting import secret_files
from atoll.organiser.data.selecting.secret_files import MASK, lines_with_secrets
from atoll.protocol.base.errors import DataError
from tests.support.keys import TOKEN

from ...node.data.chats import config
from ...node.data.inputs import jsonl, parquet, put

pytestmark = pytest.mark.slow
CHAT = json.dumps([{"role": "assistant", "content": "Ahoy"}])
# The last answers all spell a chat, but they stay text, as the first ones are.
ANSWERS = [f"Café {number}" for number in range(300)] + [f"Use {TOKEN}", "", f"Use {TOKEN}"] + [CHAT] * 200
ROWS = [{"question": f"Row {number}?", "answer": answer, "id": number} for number, answer in enumerate(ANSWERS)]
FILES = {
    "a.jsonl": lambda: jsonl(ROWS[:250]) + b"{broken\n" + jsonl(ROWS[250:]),
    "b.jsonl.gz": lambda: gzip.compress(jsonl(ROWS).decode().replace("\n", "\r").encode("utf-16")),
    "c.parquet": lambda: parquet(ROWS),
}


@pytest.fixture
def prepared(tmp_path, monkeypatch):
    folder = put(tmp_path / "in", {name: content() for name, content in FILES.items()})
    held = put(tmp_path / "held", {"a.jsonl": jsonl(ROWS[100:103])})
    monkeypatch.setattr(workers, "BLOCK", 1000)
    monkeypatch.setattr(workers, "BYTES_PER_PROCESS", 1)

    def prepared(cores):
        monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / f"cache{cores}"))
        monkeypatch.setattr(workers, "pool_threads", lambda: cores)
        return survey_of(config(path=str(folder), val_path=str(held)), None)

    return prepared


def test_two_processes_prepare_what_one_does(prepared, monkeypatch):
    started = []
    start = workers.BlockingChild
    monkeypatch.setattr(workers, "BlockingChild", lambda module: started.append(start(module)) or started[-1])
    alone, shared = prepared(1), prepared(2)
    assert [child.process.poll() is None for child in started] == [False, False]
    assert shared.index == alone.index
    assert (shared.report, shared.warnings, shared.documents) == (alone.report, alone.warnings, alone.documents)
    assert (shared.broken, set(shared.documents.values())) == ({"a.jsonl": 1}, {len(ROWS) - 4, 3})
    assert [path.read_text().count(MASK) for path in shared.paths()] == [2, 2, 2, 0]


def test_a_process_that_dies_gives_an_error(prepared, monkeypatch):
    start = workers.BlockingChild
    monkeypatch.setattr(workers, "BlockingChild", lambda module: start("atoll.absent"))
    with pytest.raises(DataError, match="a process that reads the data ended with code 1"):
        prepared(2)


@pytest.mark.parametrize("searched_by_arrow", [0, 1 << 30])
def test_every_row_with_a_secret_is_found(monkeypatch, searched_by_arrow):
    monkeypatch.setattr(secret_files, "_SEARCHED_BY_ARROW", searched_by_arrow)
    texts = ["One\ntwo", f"Three\n{TOKEN}", "No secret", "Five", f"{TOKEN}\n", "Passwort: Summer2024!", "End"]
    assert lines_with_secrets(jsonl({"text": text} for text in texts).replace(b"\r", b"")) == {1, 4, 5}
