"""What the page, the alerts, ``atoll status`` and a node say about a run that waits for its upgrade."""

import dataclasses
import json
import time

import pytest
from msgspec.structs import replace

from atoll.bootstrap.monitor.alerts.conditions import DAY, HOUR
from atoll.cli.output.phase_history import describe_history, history_of
from atoll.node.reporting.health import check_health
from atoll.node.reporting.waits import Waits
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import UPGRADE_ADVICE
from atoll.protocol.status.service import describe_run
from atoll.protocol.wire.identity import Ed25519Signer
from tests.releases.released import FIXTURES
from tests.unit.bootstrap.monitor.alerted import NODES, STEERED, Run

from .snapshots import snapshot, told

OLD = Manifest.load(FIXTURES["0.1.0"] / "run.toml")
PAUSED = {"event": "state", "state": "paused", "reason": UPGRADE_ADVICE}


@pytest.mark.parametrize("peers", [[], NODES], ids=["without nodes", "with nodes"])
def test_the_page_says_so_and_no_alert_blames_the_nodes(peers):
    assert describe_run(OLD, "ADDRESS").needs_upgrade
    run = Run(info=replace(STEERED, needs_upgrade=True))
    run.go(DAY / 2, advances=False, peers=peers, tick=HOUR)
    page = run.board.view()
    assert (page["state"], page["needs_upgrade"], page["alerts"]) == ("paused", True, [])
    assert UPGRADE_ADVICE[1:] in page["next_round"]

    run.info = STEERED
    run.go(DAY / 2, advances=False, peers=peers, tick=HOUR)
    assert run.board.view()["alerts"], "after the upgrade, a standstill counts again"


@pytest.mark.parametrize("is_verbose", [False, True])
def test_status_says_so_unless_the_run_has_finished(is_verbose):
    waiting = dataclasses.replace(snapshot(), quorum=4, needs_upgrade=True)
    text, fields = told(waiting, is_verbose=is_verbose)
    assert UPGRADE_ADVICE in text
    assert "1 participant besides the servers" in text
    assert (fields["state"], fields["needs_upgrade"], waiting.below_quorum(103.0)) == ("paused", True, False)
    text, fields = told(dataclasses.replace(waiting, over=True), is_verbose=is_verbose)
    assert UPGRADE_ADVICE not in text
    assert fields["state"] == "finished"


def test_the_history_says_so():
    fields = history_of(PhaseLog(OLD, Ed25519Signer.from_seed(bytes(32))))
    assert fields["steerable"]
    assert describe_history(fields)[-1] == UPGRADE_ADVICE


def test_a_waiting_node_names_the_upgrade_and_is_healthy(tmp_path):
    waits = Waits(0)
    waits.note(PAUSED, 0)
    assert waits.line(30).endswith(f"now: {UPGRADE_ADVICE}")
    (tmp_path / "events.jsonl").write_text(json.dumps({"t": time.time(), "peer": "me"} | PAUSED) + "\n")
    assert check_health(tmp_path, 60, as_json=False) == 0
