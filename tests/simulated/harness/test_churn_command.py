"""The ``python -m tests.churn`` command: its output, result files, skipped seeds and exit codes."""

import argparse
import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from atoll import protocol
from atoll.protocol.codecs import kernels
from atoll.protocol.engine.commits import apply_commit as applying
from atoll.protocol.membership import bandwidth as rates
from atoll.protocol.rules import deadline
from atoll.protocol.rules import load_balancing as parts
from atoll.protocol.sync import client as transfer

from ... import churn
from ...churn import command as batch
from ...churn.settings import draw
from ..accounts import Accounts
from ..ideal import Progress
from ..sizes import scaled

pytestmark = pytest.mark.slow

SHORT = ["--unplanned", "--peers", "3..4", "--rounds", "4", "--step-time", "0.5", "--every", "8", "--back", "4"]


@pytest.mark.long
def test_many_seeds_use_compiled_kernels_and_give_the_same_traces() -> None:
    args = churn.parse(["--unplanned", "--peers", "3", "--rounds", "2", "--step-time", "0.5", "--vary"])
    seeds = range(20)
    with kernels.using(kernels.NUMPY):
        plain = [churn.simulate(args, seed).trace for seed in seeds]
    kernels.configure()
    try:
        assert [result.trace for result in batch.results(args, seeds)] == plain
        assert kernels.backend() == "numba"
    finally:
        kernels.configure()


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device that is always full")
def test_a_result_is_printed_even_if_the_output_file_cannot_be_written(capsys: pytest.CaptureFixture[str]) -> None:
    assert churn.main([*SHORT, "--seed", "1", "--json", "/dev/full"]) == 2
    printed = capsys.readouterr()
    assert "seed 1, " in printed.out
    assert "cannot write to /dev/full" in printed.err


def test_each_seed_gets_one_line_and_recorded_seeds_are_skipped(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "seeds.jsonl"
    assert churn.main([*SHORT, "--seeds", "1..2", "--json", str(file)]) == 0
    rows = [json.loads(line) for line in file.read_text().splitlines()]
    assert [row["seed"] for row in rows] == [1, 2]
    assert [row["peers"] for row in rows] == [4, 3]
    assert all(row["violations"] == [] and row["commits"] > 2 and len(row["trace"]) == 64 for row in rows)
    for row in rows:
        assert abs(row["goodput"] + sum(row["loss"].values()) - 1) < 0.02
    ran: list[int] = []
    simulate = churn.simulate
    monkeypatch.setattr(batch, "simulate", lambda args, seed: ran.append(seed) or simulate(args, seed))
    assert churn.main([*SHORT, "--seeds", "1..3", "--json", str(file)]) == 0
    assert ran == [3]
    assert "2 of 3 seeds are in" in capsys.readouterr().out
    # A result says nothing of other code, nor does one that does not tell which it ran.
    rows = [json.loads(line) for line in file.read_text().splitlines()]
    del rows[2]["code"]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    monkeypatch.setattr(batch, "code", lambda: rows[0]["code"][::-1])
    rows[1]["code"] = batch.code()
    other = {**rows[0], "replay": "python -m tests.churn --peers 9 --seed 1"}
    file.write_text("".join(json.dumps(row) + "\n" for row in [*rows, other]))
    ran.clear()
    assert churn.main([*SHORT, "--seeds", "1..3", "--json", str(file)]) == 0
    assert ran == [1, 3]
    said = capsys.readouterr().out
    assert "1 of 3 seeds are in" in said
    assert "2 rows there are of other code" in said
    before = file.read_text()
    assert churn.main([*SHORT, "--seed", "9", "--json", str(file)]) == 2
    assert file.read_text() == before, "hours of computing may be in it"
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    assert [row["seed"] for row in lines if row != other] == [2, 1, 3], "each has one line"
    assert other in lines, "of another command"


def test_the_code_hash_covers_the_protocol_and_the_simulator_but_no_tests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in (
        "protocol/__init__.py",
        "protocol/parts/round.py",
        "tests/churn/command.py",
        "tests/simulated/swarm.py",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("ROUNDS = 1\n")
    monkeypatch.setattr(protocol, "__file__", str(tmp_path / "protocol" / "__init__.py"))
    monkeypatch.setattr(batch, "__file__", str(tmp_path / "tests" / "churn" / "command.py"))
    seen = {batch.code()}
    (tmp_path / "tests" / "simulated" / "notes.txt").write_text("no code")
    tests = tmp_path / "tests" / "simulated" / "test_round.py"
    tests.write_text("no part of what is simulated")
    assert {batch.code()} == seen
    for count, path in enumerate(sorted(set(tmp_path.rglob("*.py")) - {tests}), 2):
        path.write_text("ROUNDS = 2\n")
        seen.add(batch.code())
        assert len(seen) == count, f"{path} counts for nothing"


@pytest.mark.long
def test_results_do_not_depend_on_the_number_of_jobs(tmp_path: Path) -> None:
    found = []
    for jobs in ("1", "2"):
        file = tmp_path / f"{jobs}.jsonl"
        assert churn.main([*SHORT, "--seeds", "1..3", "--jobs", jobs, "--json", str(file)]) == 0
        rows = sorted((json.loads(line) for line in file.read_text().splitlines()), key=lambda row: row["seed"])
        found.append([{**row, "cpu_seconds": 0} for row in rows])
    assert len(found[0]) == 3
    assert found[0] == found[1]


def dies(args: argparse.Namespace, seed: int) -> churn.Result:
    """What a system short of memory does to the process that runs seed 2."""
    if seed == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    return churn.simulate(args, seed)


@pytest.mark.long
def test_seeds_of_a_killed_worker_are_reported_and_run_on_the_next_call(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "seeds.jsonl"
    command = [*SHORT, "--seeds", "1..3", "--jobs", "2", "--json", str(file)]
    with monkeypatch.context() as patch:
        patch.setattr(batch, "simulate", dies)
        assert churn.main(command) == 1
    there = {json.loads(line)["seed"] for line in file.read_text().splitlines()}
    assert 2 not in there
    missing = ",".join(str(seed) for seed in (1, 2, 3) if seed not in there)
    assert f"missing: --seeds {missing}\n" in capsys.readouterr().out
    assert churn.main(command) == 0
    assert sorted(json.loads(line)["seed"] for line in file.read_text().splitlines()) == [1, 2, 3]


@pytest.mark.long_after(1)
@pytest.mark.parametrize("judge", ["check_progress", "lost_leases", "watch"])
def test_an_exception_in_a_check_fails_only_its_own_seed(
    judge: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    honest, file = getattr(Accounts, judge), tmp_path / "seeds.jsonl"

    def fails(self: Accounts, *args: float) -> object:
        if self.swarm.seed == 1:
            raise KeyError("no such commit")
        return honest(self, *args)

    monkeypatch.setattr(Accounts, judge, fails)
    assert churn.main([*SHORT, "--seeds", "1..2", "--json", str(file)]) == 1
    bad, good = (json.loads(line) for line in file.read_text().splitlines())
    assert "ended with KeyError: 'no such commit' (test_churn_command.py:" in bad["violations"][0]
    assert bad["peers"] == 4
    assert good["violations"] == []
    assert f"replay: python -m tests.churn {' '.join(SHORT)} --seed 1" in capsys.readouterr().out


def test_a_violation_exits_with_1_and_prints_the_replay_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Accounts, "check_together", lambda *_: ["p0 is on another fork"])
    file = tmp_path / "seed.json"
    assert churn.main([*SHORT, "--seed", "1", "--faults", "crash", "--json", str(file)]) == 1
    assert json.loads(file.read_text())["violations"] == ["p0 is on another fork"]
    assert f"replay: python -m tests.churn {' '.join(SHORT)} --faults crash --seed 1" in capsys.readouterr().out


def test_a_slow_seed_is_remarked_on_and_passes(monkeypatch, capsys):
    monkeypatch.setattr(Progress, "shortfalls", lambda *_: ["five poor rounds"])
    assert churn.main([*SHORT, "--seed", "1"]) == 0
    assert "  slow: five poor rounds\n  replay: " in capsys.readouterr().out
    assert churn.main([*SHORT, "--seed", "1", "--strict"]) == 1


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("found", "code"), [(["another fork"], 0), ([], 1), (["another fork", "a stall"], 1)])
def test_an_expected_violation_must_occur_and_hides_no_other(found, code, monkeypatch):
    monkeypatch.setattr(Accounts, "check_progress", lambda self, end: found)
    assert churn.main([*SHORT, "--seed", "1", "--expect", "1:fork"]) == code


def test_the_replay_command_preserves_empty_and_joined_arguments(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """No faults at all are an empty argument; and the file goes on by this text."""
    monkeypatch.setattr(Accounts, "check_together", lambda *_: ["p0 is on another fork"])
    file = tmp_path / "all seeds.jsonl"
    command = [*SHORT, "--seeds=1..2", "--faults", "", "--json", str(file)]
    assert churn.main(command) == 1
    said = [line for line in capsys.readouterr().out.splitlines() if "replay: " in line]
    printed = shlex.split(said[1].partition("replay: ")[2])
    assert printed[:3] == ["python", "-m", "tests.churn"]
    given, again = vars(churn.parse(command)), vars(churn.parse(printed[3:]))
    assert again == given | {"seed": 2, "seeds": None, "json": None}
    assert again["faults"] == []
    assert churn.main(command) == 1
    assert "2 of 2 seeds are in" in capsys.readouterr().out
    assert len(file.read_text().splitlines()) == 2


@pytest.mark.parametrize(
    ("given", "word"),
    [
        ("--faults crash,flood", "unknown kinds of fault: flood"),
        ("--peers 0", "1 or more"),
        ("--every -1", "more than 0"),
        ("--hours 0", "more than 0"),
        ("--rounds 0", "1 is the least"),
        ("--peers 2..9 --quorum 3", "no round could be made"),
        ("--unplanned --vary --silence 1", "--vary draws --silence"),
        ("--seed 5 --seeds 1", "not allowed with"),
        ("--overlap 100", "make no run"),
        ("--unplanned --dishonest huge", "needs a robust run"),
        ("--set stages.count=2", "without stages"),
        ("--set access.admit=ticket", "different values"),
        ("--expect 3:stall", "a seed that is not run"),
        ("--json .", "is a folder"),
    ],
)
def test_a_usage_error_exits_with_2(given: str, word: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        churn.main(given.split())
    assert end.value.code == 2
    assert word in capsys.readouterr().err


@pytest.mark.parametrize("given", ["--peers 1 --max-group 64", "--peers 8 --max-group 2"])
def test_a_random_quorum_never_exceeds_the_peer_count_or_group_size(given: str) -> None:
    args = churn.parse([*given.split(), "--unplanned", "--vary", "--seeds", "1..20,5"])
    assert len(args.seeds) == 20
    assert max(draw(args, seed)["quorum"] for seed in args.seeds) == min(args.peers[0], args.max_group)


def test_the_seed_of_a_truncated_line_is_run_again(tmp_path: Path) -> None:
    file = tmp_path / "seeds.jsonl"
    command = [*SHORT, "--seeds", "1..2", "--json", str(file)]
    assert churn.main(command) == 0
    first, second = file.read_text().splitlines(keepends=True)
    for length in range(len(second) - 1):
        file.write_text(first + second[:length])
        assert batch.read_rows(file) == [json.loads(first)]
    assert churn.main(command) == 0
    assert [json.loads(line)["seed"] for line in file.read_text().splitlines()] == [1, 2]


@pytest.mark.parametrize("seeds", ["--seed", "--seeds"])
@pytest.mark.parametrize("content", [b'{"precious": 1}', b'{"seed": 1}', b"notes\n", b"[1]\n", b"\xff"])
def test_an_unrelated_output_file_is_not_overwritten(
    content: bytes, seeds: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "other"
    file.write_bytes(content)
    assert churn.main([*SHORT, seeds, "1", "--json", str(file)]) == 2
    assert "name another file" in capsys.readouterr().err
    assert file.read_bytes() == content


@pytest.mark.long
@pytest.mark.parametrize(("jobs", "number"), [("1", signal.SIGTERM), ("2", signal.SIGINT)])
def test_a_signal_ends_the_command_without_waiting_for_running_seeds(jobs: str, number: int, tmp_path: Path) -> None:
    """Seed 0 has one peer, and is done at once; the others have hundreds, and would take many minutes."""
    file = tmp_path / "seeds.jsonl"
    given = [
        "--unplanned",
        "--peers",
        "1..500",
        "--hours",
        "1",
        "--faults",
        "",
        "--seeds",
        "0,200..203",
        "--jobs",
        jobs,
    ]
    with subprocess.Popen(
        [sys.executable, "-m", "tests.churn", *given, "--json", str(file)],
        cwd=Path(__file__).parents[3],
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    ) as process:
        try:
            assert process.stdout.readline().startswith("seed 0")
            os.killpg(process.pid, number)
            said, _ = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode == 130
    assert "interrupted after 1 of 5 seeds" in said
    assert [row["seed"] for row in batch.read_rows(file)] == [0]


@pytest.mark.long
def test_averaging_takes_the_requested_share_of_time_and_wiped_peers_rejoin() -> None:
    sized = [
        "--unplanned",
        "--peers",
        "5",
        "--params",
        "16384",
        "--averaging",
        "30",
        "--inner-steps",
        "10",
        "--rounds",
        "7",
    ]
    args = churn.parse([*sized, "--faults", "lost-disk", "--every", "25", "--back", "5", "--latency", "0.01"])
    result = churn.simulate(args, 5)
    print(churn.describe(result))
    assert result.violations == result.remarks == []
    assert set(result.faults) == {"lost-disk"}
    assert result.joined
    undisturbed = churn.simulate(churn.parse([*sized, "--faults=", "--latency", "0.01"]), 5)
    assert 0.2 < undisturbed.averaging < 0.5  # A round that a fault strikes also waits for the failure timeout.
    assert result.settings["bandwidth"] < 1e4


def test_scaled_links_reduce_the_protocols_rate_constants_and_restore_them() -> None:
    def known() -> list[float]:
        said = [transfer.SLOWEST, parts.SLOWEST, applying.ASSUMED]
        return [*said, *(getattr(module, name) for module in (deadline, rates) for name in ("ASSUMED", "SLOWEST"))]

    real, measurable = known(), rates.MEASURABLE
    with scaled(16.0):
        small = known()
        assert measurable / rates.MEASURABLE == 16
    assert small == [value / 16 for value in real]
    assert known() == real
    assert measurable == rates.MEASURABLE


def test_the_averaging_option_is_refused_for_too_small_a_model(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        churn.main(["--averaging", "30", "--params", "128"])
    assert end.value.code == 2
    assert "16384 --params or more" in capsys.readouterr().err


def test_a_percentage_of_hole_punches_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        churn.parse(["--punches", "30"])
    assert end.value.code == 2
    assert "a share from 0 to 1" in capsys.readouterr().err
