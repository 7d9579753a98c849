"""Counting the contributions in the state folders of released versions, also with gaps and damage."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import msgspec
import pytest

from atoll.__main__ import run
from atoll.node.organiser.exports.saved_weights import read_weights
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.storage.store import Store
from atoll.protocol.watch.credits import CREDITS_FILE, Credits, Ledger, Tally, read_credits

FIXTURES = Path(__file__).parents[3] / "fixtures"
TOKENS = [10512, 9792]


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(FIXTURES / "v1" / "state", tmp_path / "state")


@pytest.fixture
def chain(folder):
    """The ledger, and the complete tally after each commit by its height."""
    manifest = Manifest.load(folder / "manifest.toml")
    ledger, store = (
        Ledger(folder, [Phase.first_of(manifest)]),
        Store.open(folder / "store", manifest.run_id, manifest.layout),
    )
    goals = [Tally.at(manifest.run_id, one.head, one.position.tokens) for one in store.commits()]
    store.close()
    return ledger, {goal.place.height: ledger.move(goal, None) for goal in goals}


def prune(folder, *heights):
    for height in heights:
        next(folder.glob(f"store/log/{height:012d}*")).unlink()


def test_a_tally_moves_both_ways_to_the_same_counts(chain):
    ledger, tallies = chain
    assert [one.tokens for one in Credits({0: tallies[4]}).contributors().values()] == TOKENS
    for goal in tallies.values():
        assert not goal.missing
        assert all(ledger.move(goal, known) == goal for known in tallies.values())
    assert ledger.move(tallies[4], tallies[1], limit=2).counts == {}


def test_a_tally_outlasts_its_commits_and_shows_a_gap(chain, folder):
    ledger, tallies = chain
    prune(folder, 1, 2)
    assert ledger.move(tallies[4], tallies[2]) == tallies[4]
    assert ledger.move(tallies[4], None).missing == tallies[2].tokens
    prune(folder, 3)
    assert ledger.move(tallies[4], tallies[2]).missing == tallies[3].tokens - tallies[2].tokens
    assert ledger.move(tallies[2], tallies[4]).counts == {}


def test_wrong_counts_are_counted_again(chain):
    ledger, tallies = chain
    assert ledger.count(tallies[4], msgspec.structs.replace(tallies[3], counts={"other": (5, 1)})) == tallies[4]


def test_verify_and_export_use_the_saved_tally_for_pruned_commits(chain, folder, capsys):
    prune(folder, 1, 2)
    assert run(["verify", str(folder), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["uncredited"] == chain[1][2].tokens
    assert read_weights(folder).provenance.uncredited == chain[1][2].tokens
    (folder / CREDITS_FILE).write_bytes(msgspec.json.encode({0: chain[1][3]}))
    assert run(["verify", str(folder), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert ([one["tokens"] for one in report["credits"]], report["uncredited"]) == (TOKENS, 0)
    assert sum(one["tokens"] for one in report["contributors"]) < sum(TOKENS)
    assert list(read_weights(folder).provenance.credits.values()) == TOKENS
    assert run(["verify", str(folder)]) == 0
    assert "which is not signed" in capsys.readouterr().out


@pytest.mark.parametrize("content", [b"", b"[]", b'{"0": {"place": 1}}', b"\xff", b"[" * 100_000], ids=range(5))
def test_a_damaged_file_counts_as_empty(folder, content):
    (folder / CREDITS_FILE).write_bytes(content)
    assert read_credits(folder).tallies == {}


def test_a_released_archive_credits_with_the_names_of_its_leaderboard(tmp_path, capsys):
    folder = shutil.copytree(FIXTURES / "v3" / "archive", tmp_path / "archive")
    board = json.loads((FIXTURES / "v3" / "expected.json").read_text())["history"]["contributors"]
    assert run(["verify", str(folder), "--json"]) == 0
    names = {one["peer"]: one["name"] for one in json.loads(capsys.readouterr().out)["credits"]}
    assert names == read_weights(folder).provenance.contributors
    assert (len(names), all(names[peer] == row[0] != "" for peer, row in board.items())) == (2, True)
