"""A user's files survive in the folders that atoll writes to."""

import json
import os
import shutil
from unittest.mock import Mock

import pytest

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.bootstrap.hosting.licensing import keep_license
from atoll.bootstrap.peer.sharing import PhaseFiles
from atoll.node.data.cache import ShardCache
from atoll.node.runtime.contribution_log import Contributions
from atoll.node.runtime.session import save_manifest
from atoll.organiser.compare.command import _free_report_names
from atoll.organiser.compare.results import Results
from atoll.organiser.exports.earlier_export import clear_for_export, file_hashes
from atoll.protocol.base.errors import StateError
from atoll.protocol.base.file_lock import take_lock
from atoll.protocol.base.state_folder import StateFolder
from atoll.protocol.libp2p.daemon.p2pd import sweep
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.results.answers import Answers, write_answers, write_prompts
from atoll.protocol.status.results.epochs import write_epoch
from atoll.protocol.watch.prompts import Prompt

from .folders import FIXTURES, contents, put

MANIFEST = FIXTURES / "v1/state/manifest.toml"


@pytest.mark.parametrize(
    "name", ["data/shards/0.jsonl", "notes.json", "events.jsonl", "lock", "notify", "publish/model/a"]
)
def test_a_folder_with_endangered_files_does_not_become_a_state_folder(name, tmp_path):
    put(tmp_path, {name: "mine"})
    with pytest.raises(StateError, match="not a state folder yet"):
        StateFolder(tmp_path)
    assert contents(tmp_path) == {name: "mine"}


def test_a_folder_with_other_files_becomes_a_state_folder(tmp_path):
    put(tmp_path, dict.fromkeys(["identity.key", "manifest.toml", "delegation", "data/train.txt"], "mine"))
    StateFolder(tmp_path).close()
    put(tmp_path, {"notes.json": "{}", "observer/prompts.json": "[]"})
    StateFolder(tmp_path).close()
    StateFolder(tmp_path / "observer").close()


def test_an_organisers_inputs_do_not_prevent_the_first_start(tmp_path):
    mine = {"prompts.json": '["Hi"]', "answers.json": "{}", "notify": "json://127.0.0.1\n", "events.jsonl": ""}
    put(tmp_path, mine)
    StateFolder(tmp_path).close()
    assert mine.items() <= contents(tmp_path).items()


def test_only_a_users_prompts_answers_and_licence_are_set_aside(tmp_path):
    mine = {"prompts.json": '[{"content": "Hi", "note": 1}]', "answers.json": "[" * 9999, "license.txt": "mine"}
    put(tmp_path, mine | {"terms.txt": "new"})
    for prompts in (None, [Prompt("a")], []):
        write_prompts(tmp_path, prompts)
        write_answers(tmp_path, Answers(1, []))
        keep_license(HostFolder(tmp_path), str(tmp_path / "terms.txt"))
    kept = {name: text for name, text in contents(tmp_path).items() if "kept" in name}
    assert kept == {f"{name}.kept-1": text for name, text in mine.items()}


@pytest.mark.parametrize(
    ("content", "is_kept"),
    [
        ('{"data":["ab",""],"tokens":9}', False),  # 0.7.0 wrote this one, and 0.8.0 the next two.
        ('{"data":["ab",""],"tokens":9,"limit":4}', False),
        ('{"data":["ab",""],"tokens":9,"limit":7.5}', False),
        ('{"data":["ab",""],"tokens":9,"limit":4,"note":"mine"}', True),
        ('{"data": ["ab", ""], "tokens": 9, "limit": 4}', True),
        ('{"epoch":3}', True),
    ],
)
def test_only_a_users_epoch_file_is_set_aside(content, is_kept, tmp_path):
    put(tmp_path, {"epoch.json": content})
    for limit in (4, 4.0, 10, 7.5, 4):
        write_epoch(tmp_path, Manifest.load(MANIFEST), 100, limit)
    assert [file.read_text() for file in tmp_path.glob("*.kept-*")] == [content] * is_kept


def test_the_observers_files_of_releases_are_not_set_aside(tmp_path):
    files = [file for name in ("epoch.json", "prompts.json", "answers.json") for file in FIXTURES.rglob(name)]
    assert len(files) >= 3
    for number, file in enumerate(files):
        folder = tmp_path / str(number)
        folder.mkdir()
        shutil.copy(file, folder)
        write_epoch(folder, Manifest.load(MANIFEST), 100)
        write_prompts(folder, [Prompt("new")])
    assert not list(tmp_path.rglob("*.kept-*"))


@pytest.mark.slow
def test_the_state_folders_of_releases_are_recognised_without_their_locks(tmp_path):
    logs = list(FIXTURES.rglob("events.jsonl"))
    assert logs
    for number, log in enumerate(logs):
        StateFolder(shutil.copytree(log.parent, tmp_path / str(number))).close()


def test_the_shard_cache_deletes_only_its_own_files(tmp_path):
    cache, mine = ShardCache(tmp_path, limit=0), {"train.jsonl": "mine", "more/0.jsonl": "mine"}
    for delete in (cache.clear, lambda: cache.make_room(1)):
        own = ["a" * 40, "b" * 64 + ".part", "0.jsonl", "0-1.tokens", ".0-2.tokens.4711.tmp"]
        put(cache.shards, mine | dict.fromkeys(own, "cached"))
        delete()
        assert contents(cache.shards) == mine


def test_a_draft_is_set_aside_for_the_runs_manifest(tmp_path):
    put(tmp_path, {"manifest.toml": "draft", "run.toml": "second", "run.toml.kept-1": "first"})
    save_manifest(tmp_path, Manifest.load(MANIFEST), Mock())
    HostFolder(tmp_path).copy_manifest(MANIFEST)
    HostFolder(tmp_path).copy_manifest(MANIFEST)
    kept = {name: text for name, text in contents(tmp_path).items() if "kept" in name}
    assert kept == {"manifest.toml.kept-1": "draft", "run.toml.kept-1": "first", "run.toml.kept-2": "second"}


def test_a_server_removes_only_its_unfinished_uploads(tmp_path):
    put(tmp_path / "files", {"corpus.zip.part": "mine", f"{'a' * 64}.12ab.part": "half"})
    PhaseFiles(Mock(), Mock(), tmp_path, None, None, print).serve_stored()
    assert contents(tmp_path / "files") == {"corpus.zip.part": "mine"}


def test_a_renamed_contribution_stays(tmp_path):
    put(tmp_path, {"suspect.kept": "mine", f"{1:012d}-{'a' * 16}-peer.kept": "old"})
    Contributions(tmp_path, 1, warn=print)._remove_old("newest")
    assert contents(tmp_path) == {"suspect.kept": "mine"}


def test_only_socket_folders_are_swept(tmp_path):
    mine = {"atoll-p2p-notes/todo.txt": "mine", "atoll-p2p-backup/identity.key": "mine"}
    put(tmp_path, mine | {"atoll-p2p-abcd1234/lock": "", "atoll-p2p-abcd1234/p2pd.sock": ""})
    for folder in tmp_path.iterdir():
        os.utime(folder, (0, 0))
    sweep(tmp_path)
    assert contents(tmp_path) == mine


def test_a_comparison_refuses_the_results_of_another_program(tmp_path):
    put(tmp_path, {"results.jsonl": '{"accuracy": 0.9}\n'})
    with pytest.raises(StateError, match="line 1"):
        Results(tmp_path)


def test_a_comparison_replaces_only_its_own_reports_and_lock(tmp_path):
    put(tmp_path, {"compare.md": "mine", "lock": "mine"})
    take_lock(tmp_path / "lock").release()
    _free_report_names(Results(tmp_path))
    assert contents(tmp_path) == {"compare.md.kept-1": "mine", "lock": "mine"}
    put(tmp_path, {"compare.md": "report", "results.jsonl": '{"key": "a"}\n'})
    _free_report_names(Results(tmp_path))
    assert (tmp_path / "compare.md").exists()


def test_only_the_unchanged_files_of_an_export_are_deleted(tmp_path):
    out = tmp_path / "out"
    put(out, dict.fromkeys(["README.md", "weights", "base/weights", "linked/weights"], "exported"))
    record = json.dumps({"run": "ab", "files": [*os.listdir(out), ".."], "blake3": file_hashes(out)})
    (out / "linked").symlink_to((out / "linked").rename(tmp_path / "elsewhere"))
    mine = dict.fromkeys(["README.md", "LICENSE", "base/notes"], "mine")
    put(out, mine | {"atoll.json": record, "model.gguf": "mine"})
    assert "kept-1" in clear_for_export(out / "atoll.json", {"LICENSE": "12"})[0]
    assert sorted(os.listdir(out)) == ["atoll.json", "kept-1", "model.gguf"]
    assert contents(out / "kept-1") == mine
    assert contents(tmp_path / "elsewhere") == {"weights": "exported"}


@pytest.mark.parametrize("record", ["", "[]", '{"files": ["weights"]}', '{"run": "ab", "files": ["weights"]}'])
def test_nothing_is_deleted_without_hashes(record, tmp_path):
    put(tmp_path, {"atoll.json": record, "weights": "tuned"})
    clear_for_export(tmp_path / "atoll.json", {"weights": "12"})
    assert set(contents(tmp_path).values()) == {record, "tuned"}
    assert not (tmp_path / "weights").exists()
