"""The ``python -m tests.paired`` command: its statistics, what it keeps, and what it refuses."""

import json
import subprocess
import sys
from dataclasses import asdict
from types import SimpleNamespace

import pytest

from ...churn.scores import score
from ...paired import command, report, sides, trees
from ...paired.sets import SETS, SeedSet
from ...paired.sides import Outcome, Side

TINY = "--peers 3 --planned 3 --rounds 4 --step-time 0.5 --faults= --score"
LATE_START = """
import asyncio

async def _late(peer, run=Peer.run):
    await asyncio.sleep(40)
    await run(peer)

Peer.run = _late
"""


def outcomes(shares, times=None, violations=()):
    times = times or [1.0] * len(shares)
    return {
        seed: Outcome("same", share, time, ["a bug"] if seed in violations else [], f"replay {seed}")
        for seed, (share, time) in enumerate(zip(shares, times, strict=True), 1)
    }


def saved(folder, name, found, simulator="one"):
    sides.save(Side("c0ffee", simulator, {"storms": found}), folder / name)
    return str(folder / name)


def test_pairing_finds_a_difference_that_the_spread_of_the_seeds_would_hide():
    before = outcomes([30, 50, 70, 90], [1, 2, 3, 4])
    after = outcomes([29, 47, 69, 87], [0.9, 1.8, 2.7, 3.6])
    found = report.compare(before, after)
    # The differences have a deviation of 1.155, and Student's t for three degrees of freedom is 3.182.
    assert found.merged.interval == pytest.approx((-2 - 1.837, -2 + 1.837), abs=0.001)
    assert (found.merged.mean, found.merged.verdict) == ((60, 58), "worse")
    assert (found.time.difference, found.time.verdict) == (pytest.approx(-10), "better")
    assert list(found.losses) == [2, 4, 1]
    assert report.compare(before, before).merged.verdict == "no difference found"


def test_the_worst_tenth_has_the_lowest_shares_and_the_longest_times():
    side = outcomes(list(range(50, 70)), list(range(1, 21)))
    found = report.compare(side, side)
    assert (found.merged.worst_tenth, found.time.worst_tenth) == ((50.5, 50.5), (19.5, 19.5))


@pytest.mark.parametrize(("before", "after", "code"), [((), (2,), 1), ((2,), (2,), 0), ((2,), (), 0)])
def test_only_a_new_failure_fails_the_command(before, after, code, tmp_path, capsys):
    files = [saved(tmp_path, name, outcomes([80, 60], violations=bad)) for name, bad in (("a", before), ("b", after))]
    assert command.main([*files, "--only=storms", "--seeds=1..2"]) == code
    said = capsys.readouterr().out
    assert "FAILED" in said
    assert ("replay: replay 2" in said) == bool(after)


def test_a_seed_that_loses_its_scores_is_left_out_and_fails_the_command(tmp_path, capsys):
    files = saved(tmp_path, "a", outcomes([80, 10])), saved(tmp_path, "b", outcomes([70, None], [1.0, None]))
    assert command.main([*files, "--only=storms", "--seeds=1..2", "--json"]) == 1
    found = json.loads(capsys.readouterr().out)["sets"]["storms"]
    assert (found["pairs"], found["unscored"]) == (1, [[], [2]])
    assert (found["merged"]["mean"], found["merged"]["interval"]) == ([80, 70], None)


def test_results_of_another_simulator_or_budget_give_a_warning(tmp_path, capsys):
    def warnings_against(found, simulator):
        files = saved(tmp_path, "a", outcomes([80])), saved(tmp_path, "b", found, simulator)
        assert command.main([*files, "--only=storms", "--seeds=1"]) == 0
        return capsys.readouterr().err

    assert warnings_against(outcomes([80]), "one") == ""
    assert "different versions of the simulator" in warnings_against(outcomes([80]), "other")
    assert "different budgets" in warnings_against({1: Outcome("same", 80, 1, [], "", budget=9)}, "one")


def test_a_run_that_stops_short_of_its_budget_is_not_faster():
    def time_of(seconds, trained):
        scores = score(SimpleNamespace(looks=[]), {}, seconds, 100, trained)
        return sides._outcome_of({"conditions": "", "violations": [], "replay": "", "scores": asdict(scores)}).time

    assert time_of(120, 1.0) == time_of(108, 0.9) == time_of(120, 1.1) == 1.2


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("good other-faults --seeds=1", "other machines or faults"),
        ("good good --seeds=1..3", "name its commit c0ffee"),
        ("good good --seeds=1 --luck=1", "cannot change the saved results"),
        ("good notes --seeds=1", "a file that --save has written"),
        ("good good --seeds=1 --save=notes", "a file that --save has written"),
        ("good good --seeds=1 --save=two", "holds seeds that this comparison leaves out"),
        ("good no-such-commit --seeds=1", "is no commit"),
    ],
)
def test_what_cannot_be_paired_is_refused(words, reason, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    saved(tmp_path, "good", outcomes([80]))
    saved(tmp_path, "other-faults", {1: Outcome("other", 80, 1, [], "")})
    saved(tmp_path, "two", outcomes([80, 70]))
    (tmp_path / "notes").write_bytes(b"\xff")
    assert command.main([*words.split(), "--only=storms"]) == 2
    assert reason in capsys.readouterr().err


@pytest.fixture
def git(tmp_path, monkeypatch):
    """Make the command work on a new repository with the present code, and return a function that runs git there."""
    if not (trees.ROOT / ".git").exists():
        pytest.skip("needs a git checkout")
    trees.tree_of(None).write(tmp_path / "repository")
    monkeypatch.setattr(trees, "ROOT", tmp_path / "repository")

    def run(*words):
        author = "-c", "user.name=atoll", "-c", "user.email=atoll@example.org", "-c", "commit.gpgsign=false"
        subprocess.run(["git", *author, *words], cwd=trees.ROOT, check=True, capture_output=True)

    run("init")
    run("add", "--all")
    run("commit", "--no-verify", "--message=First")
    return run


def append(name, text):
    with (trees.ROOT / name).open("a") as file:
        file.write(text)


@pytest.mark.slow
def test_a_commit_keeps_its_product_and_gets_the_simulator_of_the_working_tree(git):
    first = trees.tree_of("HEAD")
    assert trees.tree_of(None).digest == first.digest
    append("protocol/engine/peer.py", "# product\n")
    assert trees.tree_of("HEAD").digest == first.digest != trees.tree_of(None).digest
    append("tests/sim/links.py", "# simulator\n")
    changed = trees.tree_of("HEAD")
    assert changed.files["tests/sim/links.py"].endswith(b"# simulator\n")
    assert changed.simulator != first.simulator


@pytest.mark.slow
def test_a_tree_has_everything_that_the_simulator_imports(git):
    words = [sys.executable, "-m", "tests.churn", "--help"]
    done = subprocess.run(words, cwd=trees.ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_a_planted_fault_is_found_and_the_baseline_is_kept(git, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(SETS, "storms", SeedSet("storms", tuple(TINY.split()), range(1, 5)))

    def compare(*words):
        assert command.main([*words, "--only=storms", "--json", f"--cache={tmp_path / 'cache'}", "--jobs=1"]) == 0
        printed = capsys.readouterr()
        return json.loads(printed.out)["sets"]["storms"], printed.err

    append("protocol/engine/peer.py", "# A comment makes the seeds run again.\n")
    same, progress = compare("HEAD", f"--save={tmp_path / 'saved.json'}")
    assert "working tree, storms: 4 of 4 seeds" in progress
    assert same["merged"]["interval"] == same["time"]["interval"] == [0, 0]
    append("protocol/engine/peer.py", LATE_START)
    git("commit", "--all", "--no-verify", "--message=Start late")
    worse, progress = compare("HEAD~1", "HEAD")
    assert "HEAD~1" not in progress
    assert worse["merged"]["verdict"] == worse["time"]["verdict"] == "worse"
    assert compare(str(tmp_path / "saved.json"), "HEAD") == (worse, "")


@pytest.mark.slow
def test_a_commit_that_the_simulator_cannot_import_is_refused(git, tmp_path, capsys):
    (trees.ROOT / "protocol/engine/peer.py").unlink()
    assert (
        command.main([saved(tmp_path, "a", outcomes([80])), "--only=storms", "--seeds=1", f"--cache={tmp_path}"]) == 2
    )
    assert "No module named 'atoll.protocol.engine.peer'" in capsys.readouterr().err
