"""A command that was copied from the page finds the key of the run that it names, if this user hosts that run."""

from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.protocol.watch.hosted_links import note_folder, owners_key
from atoll.protocol.wire.address import RunAddress
from tests.unit.protocol.wire.invitations import ADDRESS

KEY = Path("owner.key")
FIRST, SECOND, FOREIGN = (str(RunAddress(bytes([number]) * 32, ADDRESS.peers)) for number in range(3))


@pytest.fixture(autouse=True)
def two_hosted_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    for name, address in ("first", FIRST), ("second", SECOND):
        (tmp_path / name).mkdir()
        (tmp_path / name / KEY).touch(0o600)
        (tmp_path / name / "address").write_text(f"{address}\n")
        note_folder(tmp_path / name)


def test_a_missing_key_is_that_of_the_named_run(tmp_path):
    found = [owners_key(KEY, address) for address in (FIRST, SECOND, FOREIGN, "nonsense")]
    assert found == [tmp_path / "first" / KEY, tmp_path / "second" / KEY, KEY, KEY]
    assert owners_key(Path("other.key"), FIRST) == Path("other.key")
    KEY.touch()
    assert owners_key(KEY, FIRST) == KEY


@pytest.mark.parametrize(
    "command", ["run pause {}", "run prompts {} off", "ticket list {}", "anchor {}", "anchor delegate {}"]
)
def test_every_command_that_signs_reads_that_key(command, tmp_path, capsys):
    assert run([*command.format(SECOND).split(), "--key", "owner.key"])  # The file is empty, so nothing is dialled.
    assert str(tmp_path / "second" / KEY) in capsys.readouterr().err


def test_the_findings_of_audits_are_read_with_that_key_if_there_is_one(tmp_path, monkeypatch):
    keys = []

    async def read_audits(*_, key, **__):
        keys.append(key)
        return {}

    monkeypatch.setattr("atoll.organiser.steering.audits.read_audits", read_audits)
    assert [run(["run", "audit", address, "--json"]) for address in (SECOND, FOREIGN)] == [0, 0]
    assert keys == [tmp_path / "second" / KEY, None]
