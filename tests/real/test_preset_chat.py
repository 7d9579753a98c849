"""Real nodes take random weights to a model that answers and ends its turn, with no option but the new data."""

import pytest

from atoll.__main__ import run
from tests.support.animal_chats import BYTES, assert_chats, write_chats, write_text

from .harness import LOOPBACK, START, Process, place

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    write_text(tmp_path / "text.jsonl")
    write_chats(tmp_path / "chats.jsonl")
    with place(tmp_path) as found:
        yield found


def serve(here, name, *options):
    """Make a run for one node, start its server, and return its address."""
    manifest = f"{name}.toml"
    assert run(["manifest", "new", "-o", manifest, "--nodes", "1", "--quorum", "1", *options]) == 0
    assert run(["manifest", "sign", manifest, "--key", "owner.key"]) == 0
    file = here.folder / f"{name}.address"
    server = [
        "bootstrap",
        "-m",
        manifest,
        "--state",
        f"{name}-server",
        "--address-file",
        str(file),
        "--listen",
        LOOPBACK,
    ]
    Process(here, f"{name}-server", [*server, "--share-data", "--archive"]).wait("its address", file.exists)
    return file.read_text().strip()


def train(here, name, address):
    """Run a node to the end of the run, and return its state folder."""
    state = here.folder / name
    node = Process(here, name, ["node", address, "--state", str(state), "--device", "cpu"], state)
    assert node.ended(2 * START) == 0, node.story()
    return state


def test_a_finished_run_learns_to_chat_when_it_gets_conversations(here, capsys):
    address = serve(here, "run", "--data", "text.jsonl", *BYTES)
    train(here, "node", address)
    assert run(["run", "set", address, "--key", "owner.key", "--data", "chats.jsonl", "--yes", "--wait", "0"]) == 0
    assert_chats(train(here, "node", address), capsys)


def test_a_run_that_continues_an_export_of_bytes_learns_to_chat(here, capsys):
    train(here, "node", serve(here, "first", "--data", "text.jsonl", *BYTES))
    assert run(["export", "node", "-o", "base"]) == 0
    address = serve(here, "second", "--init-from", "base", "--data", "chats.jsonl")
    assert_chats(train(here, "second-node", address), capsys)
