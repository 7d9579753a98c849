"""``atoll verify`` on the state folder of a released node."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest
from blake3 import blake3
from msgspec.structs import replace

from atoll.__main__ import run
from atoll.protocol.archive.anchoring import EVERY
from atoll.protocol.archive.folder import LocalHistory
from atoll.protocol.base.disk import FolderDisk
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.anchor_proofs import Lineage
from atoll.protocol.storage.commit_log import CommitLog, write_entry
from atoll.protocol.wire.anchor import Anchor, sign_anchor
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import Commit, encode

FIXTURE = Path(__file__).parents[2] / "fixtures" / "v1" / "state"
FILES = sorted(str(path.relative_to(FIXTURE)) for path in FIXTURE.glob("store/*/0*"))


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(FIXTURE, tmp_path / "state")


def verify(capsys, folder, *options):
    code = run(["verify", str(folder), "--json", *options])
    return code, json.loads(capsys.readouterr().out)


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def test_a_released_folder_verifies_from_the_initial_weights(folder, capsys):
    code, report = verify(capsys, folder, "--complete")
    assert (code, report["signed"], report["replayed"], report["checkpoints"]) == (0, [[1, 4]], [[1, 4]], [4])
    assert report["digest"] == json.loads(next(folder.glob("store/checkpoints/*.json")).read_text())["digest"]
    assert [one["tokens"] for one in report["contributors"]] == [10512, 9792]
    assert run(["verify", str(folder)]) == 0
    assert "10,512   51.8%" in capsys.readouterr().out


@pytest.mark.long_after(2)
@pytest.mark.slow
@pytest.mark.parametrize("name", FILES)
def test_a_changed_byte_is_reported_with_its_commit_and_nothing_is_repaired(folder, capsys, name):
    path, stem = folder / name, Path(name).stem.split("-")
    data = path.read_bytes()
    for at in (0, 17, len(data) // 8, len(data) // 2, len(data) - 1):
        path.write_bytes(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
        before = contents(folder)
        code, report = verify(capsys, folder)
        assert (code, {(p["height"], p["commit"]) for p in report["problems"]}) == (9, {(int(stem[0]), stem[1])}), at
        assert contents(folder) == before


def test_a_forged_vote_is_found_although_the_file_hash_fits(folder, capsys):
    disk = FolderDisk(folder / "store")
    log = CommitLog(disk, Manifest.load(folder / "manifest.toml").run_id, print)
    second, third = (log.commit(entry.id) for entry in log.entries()[1:3])
    write_entry(disk, Commit(third.body, second.votes), log.chunks(log.entries()[2].id))
    disk.close()
    code, report = verify(capsys, folder, "--no-replay")
    assert (code, [p["height"] for p in report["problems"]], report["signed"]) == (9, [3], [[1, 2], [4, 4]])


@pytest.mark.parametrize(("height", "replayed"), [(1, []), (3, [[1, 2]]), (4, [[1, 3]])])
def test_a_missing_commit_makes_the_history_incomplete(folder, capsys, height, replayed):
    next(folder.glob(f"store/log/{height:012d}*")).unlink()
    code, report = verify(capsys, folder)
    assert (code, report["missing"], report["replayed"]) == (0, [[height, height]], replayed)
    assert verify(capsys, folder, "--complete")[0] == verify(capsys, folder, "--complete", "--no-replay")[0] == 10


def record_head(folder, height):
    disk = FolderDisk(folder / "store")
    log = CommitLog(disk, Manifest.load(folder / "manifest.toml").run_id, print)
    data = encode(log.entries()[height - 1].head)
    disk.write("head", [data, blake3(data).digest()])
    disk.close()


def test_a_stale_head_file_hides_no_commit(folder, capsys):
    current = verify(capsys, folder, "--complete")
    record_head(folder, 2)
    assert verify(capsys, folder, "--complete") == current

    next(folder.glob(f"store/log/{3:012d}*")).unlink()
    code, report = verify(capsys, folder, "--complete")
    assert (code, report["head"]["height"], report["missing"]) == (10, 4, [[3, 3]])


def test_a_better_commit_that_the_anchor_rules_out_is_not_the_head(folder):
    record_head(folder, 2)
    manifest, disk = Manifest.load(folder / "manifest.toml"), FolderDisk(folder / "store")
    third = CommitLog(disk, manifest.run_id, print).entries()[2].head
    heights = []
    for head in (third, replace(third, id=b"x" * 32)):
        anchor, lineage = Anchor(manifest.run_id, 1, head), Lineage(disk, list, print)
        lineage.adopt(anchor, sign_anchor(anchor, Ed25519Signer.generate()))
        lineage.save()
        heights.append(asyncio.run(LocalHistory.open(folder, manifest).index())[0].height)
    disk.close()
    assert heights == [4, 2]


def test_a_damaged_head_file_is_reported(folder, capsys):
    (folder / "store" / "head").write_bytes(b"x")
    code, report = verify(capsys, folder)
    assert (code, report["signed"]) == (9, [[1, 4]])


@pytest.mark.parametrize("name", ["nothing", "store", "manifest.toml"])
def test_other_paths_are_refused(folder, capsys, name):
    assert run(["verify", str(folder / name)]) == 6
    assert "give a run address, or the state folder" in capsys.readouterr().err


def described_faults(capsys, folder):
    assert run(["verify", str(folder)]) == 9
    return [line for line in capsys.readouterr().out.splitlines() if line.startswith("round ")]


@pytest.mark.parametrize("damaged_byte", [17, -1], ids=["commit", "averages"])
def test_a_faulty_round_is_named_by_its_outer_step(folder, capsys, damaged_byte):
    disk = FolderDisk(folder / "store")
    third = CommitLog(disk, Manifest.load(folder / "manifest.toml").run_id, print).entries()[2].head
    disk.close()
    path = next(folder.glob(f"store/log/{3:012d}*"))
    data = bytearray(path.read_bytes())
    data[damaged_byte] ^= 1
    path.write_bytes(data)
    assert third.outer_step != third.height
    assert {problem["outer_step"] for problem in verify(capsys, folder)[1]["problems"]} == {third.outer_step}
    named = {line.partition(", ")[0] for line in described_faults(capsys, folder)}
    assert named == {f"round at outer step {third.outer_step} (id {third.id.hex()[:16]})"}


def test_an_unreadable_newest_round_is_named_by_its_id_alone(folder, capsys):
    next(folder.glob(f"store/log/{4:012d}*")).write_bytes(b"x")
    assert described_faults(capsys, folder)[0].startswith("round with id ")


def test_a_history_that_the_server_has_not_signed_yet_is_no_error(folder, capsys):
    assert run(["verify", str(folder)]) == 0
    (line,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("history")]
    assert "no error" in line
    assert f"within {2 * EVERY / 60:g} minutes" in line


def test_a_damaged_signature_is_not_called_no_error(folder, capsys):
    (folder / "store/anchor").write_bytes(b"x")
    assert run(["verify", str(folder)]) == 9
    assert "history      its stored signature is invalid" in capsys.readouterr().out
