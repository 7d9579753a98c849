"""Real auditors: an observer or a node checks honest nodes, and one that sends noise."""

import signal
import sys

import pytest

from atoll.protocol.audit.book import AuditBook
from atoll.protocol.base.errors import Removed
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.wire.identity import load_or_create_identity

from .harness import (
    LEAVE,
    LOOPBACK,
    OWNER,
    START,
    Process,
    Swarm,
    disagreements,
    lies_at,
    place,
    rows_folder,
    small_manifest,
)
from .hosting.owner_commands import atoll, key

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

PLAIN = "--log", "plain"


def identity(here, name):
    return load_or_create_identity(here.folder / name / "identity.key").peer_id


def audited_swarm(here, auditor, **rules):
    audit = {"auditor": auditor, "remove": True}
    rules = {"robust": True, "quorum": 1, "inner_steps": 24} | rules
    data = rows_folder(here.folder / "text")
    # A look covers one fragment. In half of the usual model, honest work is too faint to serve as a witness.
    model = {"width": 64, "ffn": 192} if "fragments" in rules else {}
    sections = {"model": model, "round": rules, "audit": audit}
    return Swarm(here, small_manifest(data, rounds=1000, **sections))


def start_noisy(swarm):
    options = "--device", "cpu", "--threads", "1", "--listen", LOOPBACK, *lies_at(swarm.manifest), *PLAIN
    arguments = "node", swarm.address, "--state", str(swarm.here.folder / "noisy"), *options
    return Process(swarm.here, "noisy", arguments, module=("tests.support.noisy_node",))


def verdicts(auditor, node):
    return [event["outcome"] for event in auditor.all("audit", **{"from": node.peer})]


def test_an_observer_passes_an_honest_node_and_has_one_removed_that_sends_noise(tmp_path):
    with place(tmp_path) as here:
        swarm = audited_swarm(here, identity(here, "observer"))
        options = "--every", "0", "--device", "cpu", "--listen", LOOPBACK, *lies_at(swarm.manifest), *PLAIN
        observer = Process(
            here, "observer", ["observe", swarm.address, "--state", str(tmp_path / "observer"), *options]
        )
        honest, noisy = swarm.start("honest", *PLAIN), start_noisy(swarm)

        assert noisy.ended(START) == Removed.exit_code
        assert "passed" not in verdicts(observer, noisy)
        said = " ".join(noisy.err.read_text().split())
        assert "this node was removed from the run small, because its work has failed 3 audits" in said
        assert f"atoll run unban ADDRESS {noisy.peer}" in said
        assert f"the node {noisy.peer} has failed 3 audits" in swarm.bootstrap.err.read_text()
        assert "has failed an audit" in observer.out.read_text()

        honest.wait("the news of a pass", lambda: "this node has passed an audit" in honest.out.read_text())
        assert "failed" not in verdicts(observer, honest)
        records = {signed.subject: signed.record for signed in AuditBook.read(observer.state).all()}
        assert records[honest.peer].checked_tokens > 0
        honest.next("commit", averaged=True)
        assert disagreements([honest, observer]) == []
        assert not observer.all("trainer")


@pytest.mark.long
def test_a_node_that_a_later_phase_names_audits_and_trains_on(tmp_path):
    rules = {"overlap": 8, "fragments": 2}
    with place(tmp_path) as here:
        swarm = audited_swarm(here, "", **rules)
        auditor, honest, noisy = swarm.start("auditor", *PLAIN), swarm.start("honest"), start_noisy(swarm)
        auditor.wait_for("commit", averaged=True)
        owner = "--key", key(tmp_path / "owner.key", OWNER), "--yes", "--wait", "0"
        named = atoll(here, "run", "set", swarm.address, *owner, f"audit.auditor={auditor.peer}")
        assert named.returncode == 0, named.stderr

        assert noisy.ended(2 * START) == Removed.exit_code
        auditor.wait("a pass of the honest node", lambda: "passed" in verdicts(auditor, honest))
        # A single look at a fragment of so small a model can miss honest work, which must cost its member nothing.
        records = {signed.subject: signed.record for signed in AuditBook.read(auditor.state).all()}
        assert not records[honest.peer].has_lost_credit
        since = auditor.last("audit")["t"]
        auditor.wait(
            "a contribution of its own",
            lambda: [e for e in auditor.all("commit") if e["t"] > since and e["contributors"].get(auditor.peer)],
        )
        assert not auditor.all("ended"), "no work was lost"
        assert not [event for event in auditor.all("warning") if "optimizer" in event["message"]]
        assert disagreements([auditor, honest]) == []

        (auditor.state / "paused").touch()
        auditor.wait_for("rest", step="left")
        assert not any("trainer.child" in command for command in auditor.below().values())

        def obstacle():
            phase = PhaseLog.read(swarm.bootstrap.state, swarm.manifest, OWNER).newest
            return AuditBook.read(swarm.bootstrap.state).activity(phase).obstacle

        auditor.wait("its obstacle at the server", lambda: "it is paused" in obstacle())
        (auditor.state / "paused").unlink()
        auditor.wait("the end of its obstacle", lambda: not obstacle())
        auditor.signal(signal.SIGTERM)
        assert auditor.ended(LEAVE) == 0
