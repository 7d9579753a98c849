"""Kills real processes of one swarm in turn, by role and round phase. ``tests/chaos/moments.py`` runs all cases."""

import signal
import sys
import time
from pathlib import Path

import msgspec
import pytest

from ..chaos.moments import Case, run, summary
from ..chaos.mortal import KILL, ORDER, PHASES, STOP, Fate, Order, Struck

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

CASES = [
    Case("coordinator", "calling", KILL), Case("reducer", "reducing", KILL), Case("member", "signing", KILL),
    Case("coordinator", "reducing", STOP), Case("coordinator", "signing", KILL), Case("reducer", "sealed", STOP),
    Case("reducer", "applying", KILL), Case("member", "reducing", STOP),
]  # fmt: skip


@pytest.mark.early
@pytest.mark.long
def test_survivors_commit_within_the_bound_and_killed_nodes_rejoin(tmp_path: Path) -> None:
    moments, quiet, ledger = run(tmp_path, CASES)
    assert moments.wrong == []
    assert [death.case for death in moments.deaths] == CASES
    assert len({strike.victim for strike in moments.strikes}) >= 2
    # Everybody's first process, and another for each that was killed.
    assert sum(len(slot.lives) for slot in moments.slots) == 5 + sum(case.how == KILL for case in CASES)
    median, allowed = summary(moments, quiet)
    print(f"median {median:.2f} s, 2 × round + T = {allowed:.2f} s; {ledger}")


def test_a_kill_order_fires_once_and_only_for_its_role_and_phase(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[int] = []
    monkeypatch.setattr("os.kill", lambda pid, number: sent.append(number))
    a, b, c = (Fate(tmp_path, name) for name in "abc")
    a.meet("signing", "reducer", 7)
    order = Order(3, "reducer", "signing", KILL, {"a": [], "b": []})
    (tmp_path / ORDER).write_bytes(msgspec.json.encode(order))
    a.meet("signing", "coordinator", 7)
    for phase in PHASES:
        if phase != "signing":
            a.meet(phase, "reducer", 7)
    c.meet("signing", "reducer", 7)
    assert not sent
    b.meet("signing", "reducer", 8)
    a.meet("signing", "reducer", 8)
    assert sent == [signal.SIGKILL]
    struck = msgspec.json.decode((tmp_path / "struck-3").read_bytes(), type=Struck)
    assert (struck.number, struck.name, struck.round) == (3, "b", 8)
    assert 0 <= time.time() - struck.t < 60
