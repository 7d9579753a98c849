"""The archive's options, its delegation file and the server setups."""

import json
import shlex
from pathlib import Path

import pytest
import yaml

from atoll.__main__ import run
from atoll.bootstrap.peer.archive import ArchiveOptions, check_archive, parse_size, read_delegation
from atoll.protocol.base.errors import UsageError
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer

from ....support.unsigned_manifest import unsigned_manifest

OWNER, ARCHIVE, OTHER = (Ed25519Signer.from_seed(bytes([seed]) * 32) for seed in (1, 2, 3))
DRAFT = unsigned_manifest("reef", parameters=64, theta0="00" * 32, state={"chunk": 64})
MANIFEST = DRAFT.sign(OWNER)
DOCKER = Path(__file__).parents[4] / "docker"


def delegate(folder, *options, key=OWNER, peers=(ARCHIVE,), run_id=MANIFEST.run_id):
    (folder / "key").write_bytes(key.marshal())
    (folder / "key").chmod(0o600)
    address = RunAddress(run_id, [f"/ip4/127.0.0.1/tcp/1/p2p/{peer.peer_id}" for peer in peers])
    return run(["anchor", "delegate", str(address), "--key", str(folder / "key"), *options])


@pytest.mark.parametrize(("text", "size"), [("20GB", 20 * 10**9), ("1.5 GiB", 3 << 29), ("500m", 5 * 10**8), ("0", 0)])
def test_sizes(text, size):
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["20", "-1GB", "inf", "", "20 Gbit", "1,5GB"])
def test_unclear_sizes_are_refused(text):
    with pytest.raises(UsageError, match="such as 20GB"):
        parse_size(text)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_printed_delegation_is_read_back(tmp_path, capsys, encoding):
    assert delegate(tmp_path, "--days", "2") == 0
    (tmp_path / "file").write_text(capsys.readouterr().out.replace("\n", "\r\n"), encoding)
    found = read_delegation(tmp_path / "file", MANIFEST, ARCHIVE).delegation
    assert found.expires - found.issued == 2 * 86400


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"key": OTHER}, "owner did not sign"),
        ({"peers": [OTHER]}, "this server is"),
        ({"run_id": bytes(32)}, "another run"),
    ],
)
def test_a_foreign_delegation_is_refused_at_the_start(tmp_path, changes, reason):
    assert delegate(tmp_path, "-o", str(tmp_path / "file"), **changes) == 0
    with pytest.raises(UsageError, match=reason):
        check_archive(ArchiveOptions(0, 1, tmp_path / "file"), MANIFEST, ARCHIVE)


def test_the_command_asks_which_peer_and_never_overwrites_a_key(tmp_path, capsys):
    assert delegate(tmp_path, peers=(ARCHIVE, OTHER)) == 2
    assert delegate(tmp_path, "-o", str(tmp_path / "key")) == 2
    assert (tmp_path / "key").read_bytes() == OWNER.marshal()
    assert delegate(tmp_path, "--to", OTHER.peer_id, "--json", peers=(ARCHIVE, OTHER)) == 0
    assert json.loads(capsys.readouterr().out)["delegate"] == OTHER.peer_id


def test_an_archive_must_be_on_the_access_list():
    listed = DRAFT.replace(access={"admit": "list", "peers": [OWNER.peer_id, OTHER.peer_id]})
    with pytest.raises(UsageError, match=ARCHIVE.peer_id):
        check_archive(ArchiveOptions(0, 1), listed, ARCHIVE)


def test_archive_settings_need_the_archive(capsys):
    assert run(["bootstrap", "-m", "run.toml", "--archive-size", "1GB"]) == 2
    assert "add --archive" in capsys.readouterr().err


def test_both_server_setups_archive_relay_and_keep_the_page_local():
    service = yaml.safe_load((DOCKER / "compose.server.yml").read_text())["services"]["bootstrap"]
    unit = (DOCKER / "systemd" / "atoll-bootstrap.service").read_text()
    start = next(line for line in unit.splitlines() if line.startswith("ExecStart="))
    assert service["command"][:4] == shlex.split(start)[1:5] == ["bootstrap", "--archive", "--relay", "--http"]
    assert "ATOLL_HTTP=127.0.0.1:" in unit
    assert service["ports"][1].startswith("${ATOLL_HTTP_PUBLISH:-127.0.0.1:")
    assert service["environment"]["ATOLL_LISTEN"].endswith(f"/tcp/{service['ports'][0].rpartition(':')[2]}")
