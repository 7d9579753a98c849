"""Real peers of a run outlast faults of the Hub, and its tickets outlast the run."""

import json
import signal
import sys
import time

import pytest

from tests.support import tiny_models
from tests.support.browser import fetch
from tests.support.mock_hub import ALLOWANCE, MODEL, NAME, MockHub

from ..harness import LEAVE, LOOPBACK, START, Process, place, silence, text_folder, until
from .owner_commands import atoll

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

SHAPE = {"width": 32, "heads": 2, "kv_heads": 2, "ffn": 64, "layers": 2, "context": 32}
SMALL = [f"--set=model.{key}={value}" for key, value in SHAPE.items()]
DAY = 86400


class Lab:
    """A run with a mock Hub, whose data set has so many small shards that nodes keep downloading."""

    def __init__(self, here, hub):
        self.here, self.hub, self.key = here, hub, str(here.folder / "owner.key")

    def succeed(self, *arguments):
        module = "tests.support.impatient" if arguments[0] == "manifest" else "atoll"
        done = atoll(self.here, *arguments, module=module)
        assert done.returncode == 0, done.stderr
        return done

    def serve(self, *settings, options=()):
        manifest = str(self.here.folder / "run.toml")
        usual = ["--admit=open", "-r", "100000", "-H", "10", "--set=inner.batch=2", f"--set=round.silence={silence()}"]
        self.succeed("manifest", "new", "-o", manifest, *usual, *settings)
        self.succeed("manifest", "sign", manifest, "--key", self.key)
        arguments = ["bootstrap", "-m", manifest, "--state", str(self.here.folder / "bootstrap"), "--listen", LOOPBACK]
        server = Process(self.here, "bootstrap", [*arguments, "--http", "0", "--json", *options])
        served = json.loads(server.wait("its address", server.out.read_text))
        self.address, self.url = served["address"], served["url"].rstrip("/")
        self.link = served.get("link", "")

    def start(self, name, *options, command="node", address=None):
        arguments = [command, address or self.address, "--state", str(self.here.folder / name), *options]
        return Process(self.here, name, arguments, module=("tests.support.impatient",))

    def steer(self, command, *arguments):
        return self.succeed("run", command, self.address, "--key", self.key, "--yes", "--wait", "0", *arguments)

    def shown(self, state):
        """Return the reasons of the peers that the page shows in a state."""
        peers = json.loads(fetch(f"{self.url}/api/run", self.link))["peers"]
        return [peer["reason"] for peer in peers if peer["state"] == state]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    files = {f"{n:03}.txt": f"Part {n} of the reef has {n * 7919} corals. ".encode() * 12 for n in range(960)}
    with MockHub(files) as hub, place(tmp_path) as here:
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
        monkeypatch.setenv("HF_HOME", str(tmp_path / "organiser"))
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        monkeypatch.delenv("HF_HUB_DISABLE_XET", raising=False)
        yield Lab(here, hub)


def waits_without_trainer(node, state):
    node.wait(state, lambda: (node.last("rest") or {}).get("state") == state)
    node.wait("the end of its trainer", lambda: not any("trainer.child" in line for line in node.below().values()))


def trains_again(*nodes, **fields):
    for node in nodes:
        node.wait("the end of its wait", lambda node=node: not (node.last("rest") or {}).get("state"))
    for node in nodes:
        node.next("commit", averaged=True, took_part=True, **fields)


def changes_of(node):
    states = [event["state"] for event in node.all("rest")]
    return [state for state, before in zip(states, [None, *states], strict=False) if state != before]


def test_nodes_wait_for_lost_data_until_it_is_back_or_the_organiser_replaces_it(lab):
    lab.serve("--data", f"hf://{NAME}", "--quorum", "2", *SMALL, options=["--share-data"])
    nodes = [lab.start(name, "--device", "cpu") for name in "ab"]
    trains_again(*nodes)

    lab.hub.refusals[NAME] = "gated"
    waits_without_trainer(node := until("a wait", lambda: next(filter(changes_of, nodes), None), START), "lacking data")
    assert f"{NAME} is gated" in until("the page's report", lambda: lab.shown("lacking data"), 60)[0]
    assert f"now lacking data: the data set {NAME} is gated" in node.out.read_text()
    assert "lacking data" in lab.succeed("status", lab.address).stdout
    lab.hub.refusals.clear()
    trains_again(*nodes)
    until("the end of that report", lambda: not lab.shown("lacking data"), 60)
    assert changes_of(node) == ["lacking data", ""]

    lab.hub.refusals[NAME] = "deleted"
    waits_without_trainer(
        until("a wait", lambda: next((n for n in nodes if (n.last("rest") or {}).get("state")), None), START),
        "lacking data",
    )
    newcomer = lab.start("c", "--device", "cpu")
    waits_without_trainer(newcomer, "lacking data")
    reached = max(event["outer_step"] for node in nodes for event in node.all("commit"))
    lab.steer("set", "--data", str(text_folder(lab.here.folder / "text")))
    trains_again(*nodes, newcomer, phase=1)
    assert newcomer.last("phase")["outer_step"] >= reached, "no archive is needed to keep all outer steps"
    assert changes_of(newcomer) == ["lacking data", ""]


def test_a_first_stage_waits_while_the_hubs_allowance_is_used_up(lab):
    lab.serve("--data", f"hf://{NAME}", "--quorum", "1", "--stages", "2", *SMALL)
    nodes = [lab.start(f"stage{n}", "--device", "cpu", "--stage", str(n)) for n in range(2)]
    trains_again(*nodes)
    lab.hub.refusals[NAME] = "allowance"
    waits_without_trainer(nodes[0], "lacking data")
    assert ALLOWANCE in nodes[0].last("rest")["reason"]
    trainers = len(nodes[0].all("trainer"))
    for _ in range(2):
        nodes[0].next("stage")
    assert len(nodes[0].all("trainer")) == trainers, "an attempt starts no trainer while the data is missing"
    lab.hub.refusals.clear()
    trains_again(*nodes)
    assert changes_of(nodes[0]) == ["lacking data", ""]


def test_every_kind_of_peer_waits_for_a_model_and_a_helper_for_its_setting(lab, tmp_path, monkeypatch):
    lab.hub.model_files = {path.name: path.read_bytes() for path in tiny_models.write_model(tmp_path / "m").iterdir()}
    caches, usual = {"ATOLL_CACHE": str(tmp_path / "organiser")}, lab.here.environment
    monkeypatch.setattr(lab.here, "environment", lambda: usual() | caches)
    settings = ["--data", str(text_folder(tmp_path / "text")), "--quorum", "1", "--set=round.helpers=true"]
    lab.serve("--model", MODEL, "--context", "32", *settings, options=["--share-data"])
    caches |= dict.fromkeys(("ATOLL_CACHE", "HF_HOME"), str(tmp_path / "volunteer"))
    lab.hub.refusals["model.safetensors"] = "missing"
    node, helper = lab.start("node", "--device", "cpu"), lab.start("helper", command="helper")
    observer = lab.start("observer", "--device", "cpu", "--max-tokens", "1000", command="observe")
    for peer in (node, observer, helper):
        waits_without_trainer(peer, "lacking the model")
    until("the page's report", lambda: lab.shown("lacking the model"), 60)
    lab.hub.refusals.clear()
    lab.hub.faults = ["cut", "403"]
    trains_again(node)
    observer.wait_for("evaluation")
    assert not lab.hub.xet_requests
    observer.signal(signal.SIGTERM)

    helper.wait_for("start")
    lab.steer("set", "round.helpers=false")
    waits_without_trainer(helper, "blocked")
    lab.steer("set", "round.helpers=true")
    helper.wait_for("commit", phase=2)
    lab.steer("set", "round.helpers=false")
    waits_without_trainer(helper, "blocked")
    helper.signal(signal.SIGTERM)
    assert helper.ended(LEAVE) == 0


def test_a_ticket_outlasts_the_run_and_an_extension_names_what_does_not(lab, tmp_path):
    settings = ["--data", str(text_folder(tmp_path / "text")), "--quorum", "1", "--admit", "ticket", *SMALL]
    lab.serve(*settings, options=["--share-data", "--archive", "--anchor-every", "1"])
    delegation = str(tmp_path / "bootstrap" / "delegation")
    lab.succeed("anchor", "delegate", lab.address, "--key", lab.key, "--days", "1", "-o", delegation)

    def issue(*options):
        return json.loads(lab.succeed("ticket", "issue", lab.address, "--key", lab.key, "--json", *options).stdout)

    early, short = issue(), issue("--expires", "2h", "--label", "lab")
    assert early["expires"] - time.time() > 364 * DAY, "nothing is known of the pace yet"
    node = lab.start("node", "--device", "cpu", address=short["invitation"])
    node.wait("some commits", lambda: len(node.all("commit", averaged=True)) > 25)
    node.wait_for("anchor")
    commits = node.all("commit", averaged=True)[-20:]
    pace = (commits[-1]["t"] - commits[0]["t"]) / (commits[-1]["outer_step"] - commits[0]["outer_step"])
    assert 0.2 < (issue()["expires"] - time.time() - 30 * DAY) / (2 * 100_000 * pace) < 5

    done = lab.steer("extend", "--rounds", str(round(7 * DAY / pace)), "--dry-run", "--json")
    fields = json.loads(done.stdout)
    assert 0.2 < (fields["predicted_end"] - time.time()) / (7 * DAY + 100_000 * pace) < 5
    assert [(row["kind"], row["label"]) for row in fields["expiring"]][:2] == [("ticket", "lab"), ("delegation", "")]
    assert early["id"] not in done.stderr
    assert f"invitation {short['id']} (lab), used by 1 node" in done.stderr
    assert "atoll anchor delegate" in done.stderr
