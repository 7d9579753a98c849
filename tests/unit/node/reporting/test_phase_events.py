"""The console lines and the health of a node whose run is steered."""

import json
import time

import pytest

from atoll.node.reporting.event_lines import describe, is_outdated
from atoll.node.reporting.health import check_health

PAUSED = {"event": "phase", "phase": 1, "kind": "pause", "state": "paused", "outer_step": 5, "rounds": 9}
RESUMED = PAUSED | {"phase": 2, "kind": "resume", "state": "running"}
COMMIT, ALIVE = {"event": "commit"}, {"event": "progress", "state": "paused"}


@pytest.mark.parametrize(
    ("events", "code"),
    [
        ([(900, COMMIT), (850, {"event": "diverged"}), (800, PAUSED), (1, ALIVE)], 0),
        ([(900, COMMIT), (800, PAUSED), (700, ALIVE)], 1),
        ([(900, COMMIT), (800, PAUSED), (20, ALIVE), (10, RESUMED)], 0),
        ([(900, COMMIT), (800, PAUSED), (700, RESUMED)], 1),
        ([(900, COMMIT), (700, RESUMED), (11, {"event": "start"}), (10, RESUMED)], 1),
    ],
)
def test_a_pause_is_healthy_while_the_node_lives_and_a_new_phase_gets_time(tmp_path, events, code):
    lines = (json.dumps(event | {"t": time.time() - age}, separators=(",", ":")) + "\n" for age, event in events)
    (tmp_path / "events.jsonl").write_text("".join(lines))
    assert check_health(tmp_path, 60.0, as_json=False) == code


@pytest.mark.parametrize(("kind", "did"), [("extend", "extended"), ("set", "changed"), ("rewind", "rewound")])
def test_a_change_during_a_pause_is_no_second_pause(kind, did):
    line = describe(PAUSED | {"phase": 2, "kind": kind})
    assert (f"has {did} the run" in line, "it stays paused" in line, "has paused" in line) == (True, True, False)


def test_the_console_says_who_paused_and_whether_to_upgrade():
    assert "the server has paused the run at outer step 5/9 (why)" in describe(
        PAUSED | {"delegate": "x", "reason": "why"}
    )
    told = {"event": "announcement", "text": "Hello"}
    assert "upgrade it" in describe(told | {"min_version": "99"})
    assert "upgrade it" not in describe(told | {"min_version": "0.1"})
    assert [is_outdated("0.9.0", wanted) for wanted in ("0.10", "0.9", "", None)] == [True, False, False, False]
