"""Counting the contributions in the state folders of released versions, also with gaps and damage."""

import asyncio
import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from atoll.__main__ import run
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.membership.names import NameBook
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.storage.store import Store
from atoll.protocol.watch import credit_keeper
from atoll.protocol.watch.credits import CREDITS_FILE, Credits, Ledger, Tally, read_credits
from tests.sim.network import SimNetwork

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


@pytest.fixture
def keeping(folder, monkeypatch):
    """Runs a coroutine function beside a keeper of the folder's credits, which finds no other peers."""

    async def inline(function):
        return function()

    monkeypatch.setattr(credit_keeper, "run_in_thread", inline)
    monkeypatch.setattr(credit_keeper, "EVERY", 60.0)
    monkeypatch.setattr(credit_keeper, "records_of", AsyncMock(return_value=[]))
    log, network = PhaseLog(Manifest.load(folder / "manifest.toml"), None), SimNetwork(seed=1)

    def play(main):
        async def keep(transport):
            gossip = SimpleNamespace(log=log, transport=transport, bootstrap=[])
            async with credit_keeper.CreditKeeper(gossip, None, folder):
                await main()

        async def whole():
            await network.host("archive").run(keep)

        network.run(whole(), limit=100_000)

    return play


def test_a_history_with_a_gap_is_counted_again_only_when_the_gap_closes(folder, keeping, monkeypatch):
    lost = next(folder.glob(f"store/log/{2:012d}*"))
    aside = lost.rename(folder / "lost")
    heights, read = [], Ledger._body
    monkeypatch.setattr(Ledger, "_body", lambda self, place: heights.append(place.height) or read(self, place))

    async def main():
        await asyncio.sleep(30)
        heights.clear()
        await asyncio.sleep(7200)
        assert read_credits(folder).missing
        assert set(heights) == {2}
        aside.rename(lost)
        await asyncio.sleep(3700)
        assert read_credits(folder).covers(1)

    keeping(main)


@pytest.mark.parametrize("is_named", [True, False])
def test_only_a_newcomer_without_a_name_starts_a_search_for_names(chain, folder, keeping, monkeypatch, is_named):
    """An earlier contributor has no name, and each search fetches all names from four peers."""
    tally = chain[1][4]
    newest = Mock(return_value={0: msgspec.structs.replace(tally, counts={"nameless": (tally.tokens, 1)})})
    monkeypatch.setattr(credit_keeper, "_at_newest", newest)
    NameBook(folder).add({"newcomer": "reef" if is_named else ""})

    async def main():
        await asyncio.sleep(5000)
        credit_keeper.records_of.reset_mock()
        counts = {"nameless": (tally.tokens - 1, 1), "newcomer": (1, 1)}
        newest.return_value = {0: msgspec.structs.replace(tally, counts=counts)}
        await asyncio.sleep(300)
        assert credit_keeper.records_of.called != is_named

    keeping(main)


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
