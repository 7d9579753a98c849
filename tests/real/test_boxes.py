"""Real boxes: one command that runs a node for each of several CPU processes."""

import json
import os
import signal

import pytest
from bench.support.network import Unavailable

from atoll.node.models.data_config import DataConfig
from atoll.node.reporting.events import read_events
from atoll.organiser.data import pinning
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.watch.credits import read_credits
from atoll.protocol.wire.identity import load_or_create_identity
from tests.support.manifests import new_manifest

from . import leaks
from .harness import LEAVE, LOOPBACK, MODEL, START, Process, place, silence, text_folder
from .namespaces import Internet

pytestmark = pytest.mark.slow

LOGS = {"a": "json", "b": "plain"}


class Run:
    """A run with stages and its bootstrap peer, which is a relay."""

    def __init__(self, here, access, listen=LOOPBACK, network=None, stages=4, rounds=10_000, roles=()):
        self.here, self.key, self.network = here, here.folder / "owner.key", network
        self.manifest = new_manifest(
            data=text_folder(here.folder / "text"),
            model=MODEL | {"layers": 4},
            batch=2,
            rounds=rounds,
            stages={"count": stages},
            round={"inner_steps": 20, "silence": silence(), "quorum": 1},
            access=access,
        ).sign(load_or_create_identity(self.key))
        (here.folder / "run.toml").write_text(self.manifest.to_toml())
        pinning.publish(DataConfig.from_table(self.manifest.data), here.folder / "run.files")
        serving = ["--manifest", str(here.folder / "run.toml"), "--state", str(here.folder / "bootstrap")]
        serving += ["--listen", listen, "--relay", "--share-data", *roles]
        bootstrap = Process(here, "bootstrap", ["bootstrap", *serving], network=network)
        self.address = bootstrap.wait("the address", lambda: bootstrap.out.read_text().strip())

    def organise(self, group, verb, *more):
        """Run a command of the owner, and return the JSON that it prints."""
        arguments = [group, verb, self.address, *more, "--key", str(self.key), "--json"]
        process = Process(self.here, verb, arguments, network=self.network)
        assert process.ended(START) == 0, process.err.read_text()
        return json.loads(process.out.read_text().splitlines()[-1])

    def start(self, name, address, *more, network=None):
        own = ["--state", str(self.here.folder / name), "--name", name, "--device", "cpu", "--processes", "2"]
        return Process(self.here, name, ["node", address, *own, *more], network=network)


def second(box, kind):
    """Return the events of one kind from a box's second node."""
    return [event for event in read_events(box.state / "node-1" / EVENT_FILE) if event["event"] == kind]


def train_on(boxes):
    """Wait until the boxes form a lane with one cut between them, and all stages take further outer steps."""
    goal = max((event["outer_step"] for box in boxes for event in box.all("commit")), default=0) + 2
    for box in boxes:
        box.wait("two more outer steps", lambda box=box: box.all("commit", outer_step=goal))
    layouts = sorted((box.last("box") for box in boxes), key=lambda event: event["stages"])
    assert [event["stages"] for event in layouts] == [[0, 1], [2, 3]]
    assert boxes[0].last("lane")["members"] == [peer for event in layouts for peer in event["nodes"]]


@pytest.mark.early
def test_two_boxes_without_open_ports_share_an_invitation_and_form_their_lane_again_after_a_kill(tmp_path):
    with place(tmp_path) as here:
        run = Run(here, {"admit": "ticket"})
        invitation = run.organise("ticket", "issue", "--uses", "2")["invitation"]
        boxes = [run.start(name, invitation, "--client", "--log", log) for name, log in LOGS.items()]
        train_on(boxes)
        os.kill(second(boxes[1], "start")[-1]["pid"], signal.SIGKILL)
        boxes[1].wait("a new process", lambda: len(second(boxes[1], "start")) == 2)
        train_on(boxes)
        for box, number in zip(boxes, (signal.SIGINT, signal.SIGTERM), strict=True):
            box.signal(number)
        assert [box.ended(LEAVE) for box in boxes] == [130, 0]
        assert [second(box, "exit")[-1]["code"] for box in boxes] == [0, 0]
        assert not [line for line in leaks.marked(here.mark).values() if "atoll.node." in line]

    printed = list(map(json.loads, boxes[0].out.read_text().splitlines()))
    assert {event.get("node") for event in printed if event["event"] == "commit"} == {None, 1}
    assert "node 1 of this box (stage" in boxes[1].out.read_text()
    assert " of 2 nodes at work" in boxes[1].out.read_text()
    for box in boxes:
        assert read_credits(box.state / "node-1").contributors().keys() == {box.peer}
    assert read_weights(tmp_path).metadata.outer_step >= 4


@pytest.mark.long
def test_the_further_node_of_a_box_gets_into_a_private_run_with_its_pass(tmp_path):
    with place(tmp_path) as here:
        run = Run(here, {"admit": "ticket"}, stages=2, rounds=2)
        run.organise("ticket", "new-link")
        box = run.start("a", run.organise("ticket", "issue")["invitation"])
        assert box.ended(START) == 0, box.story()
        assert second(box, "exit")[-1]["reason"] == "done"


@pytest.mark.long
def test_a_box_with_more_processes_than_stages_finishes_a_run_and_holds_the_model(tmp_path):
    with place(tmp_path) as here:
        run = Run(here, {}, stages=2, rounds=3)
        box = run.start("a", run.address, "--processes", "3", "--stage", "1")
        assert box.ended(START) == 0, box.story()
        assert box.last("box")["stages"] == [1, 0, 1]
        assert (second(box, "exit")[-1]["reason"], box.all("warning")) == ("done", [])
    assert read_weights(box.state).metadata.outer_step == 3


@pytest.fixture
def internet():
    try:
        with Internet(["public", "symmetric", "symmetric"]) as made:
            yield made
    except Unavailable as error:
        pytest.skip(str(error))


@pytest.mark.long
def test_listed_boxes_behind_nat_outlive_any_process_follow_a_change_and_stop_at_a_ban(tmp_path, internet):
    ids = [load_or_create_identity(tmp_path / name / "identity.key").peer_id for name in "ab"]
    archive = load_or_create_identity(tmp_path / "bootstrap" / "identity.key").peer_id
    access = {"admit": "list", "peers": [*ids, archive]}
    with place(tmp_path) as here:
        run = Run(here, access, f"/ip4/{internet.addresses[0]}/tcp/31337", internet.names[0], roles=["--archive"])

        def start(number):
            return run.start("ab"[number], run.address, "--max-upload", "100Mbit", network=internet.names[1 + number])

        boxes = [start(0), start(1)]
        train_on(boxes)
        for box in boxes:
            box.wait("a verdict on its NAT", lambda box=box: box.all("reachable", reachable=False, relayed=True))
        node = second(boxes[0], "start")[-1]["pid"]
        daemon = next(pid for pid, line in leaks.below(node).items() if "p2pd" in line.partition(" ")[0])
        for pid in (daemon, second(boxes[1], "trainer")[-1]["pid"]):
            os.kill(pid, signal.SIGKILL)
            train_on(boxes)
        boxes[0].signal(signal.SIGKILL)
        boxes[0].ended(LEAVE)
        boxes[0] = start(0)
        train_on(boxes)

        run.organise("run", "set", "inner.lr=0.001", "--yes")
        for box in boxes:
            box.wait("the new phase", lambda box=box: any(one.get("phase") for one in second(box, "commit")))
        run.organise("run", "ban", ids[1], "--yes")
        assert boxes[1].ended(START) == 4
        assert "banned this node" in boxes[1].err.read_text()
