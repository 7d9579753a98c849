"""Small runs that call every command with ``--json``, with the code of a release or with the current code.

``python -m tests.releases.released VERSION FOLDER [RUN ...]`` performs them with a release, and writes the fields of
each run's output to ``FOLDER/RUN.json``, to be copied to ``tests/fixtures/vN/outputs/``.
``tests/real/test_released_node.py`` performs them with the current code and compares.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tomllib
import urllib.error
import urllib.request
from collections import defaultdict
from pathlib import Path
from unittest import mock

from ..real.harness import LOOPBACK, START, Process, place, until
from .json_fields import fields

TREE = Path(__file__).resolve().parents[2]
CURRENT = "current"
COMMITS = {"0.1.0": "3b4d20f", "0.2.0": "b06777a", "0.3.0": "11025c90", "0.4.0": "765dc3cc"}
FIXTURES = {
    "0.1.0": TREE / "tests/fixtures/v1",
    "0.2.0": TREE / "tests/fixtures/v3",
    "0.3.0": TREE / "tests/fixtures/v4",
    "0.4.0": TREE / "tests/fixtures/v5",
}
RUNS = {
    "plain": "0.1.0",
    "tools": "0.1.0",
    "stages": "0.2.0",
    "hosted": "0.3.0",
    "steered": "0.3.0",
    "boxes": "0.3.0",
    "volunteers": "0.4.0",
    "tuned": "0.4.0",
}
"""The first release that can perform each run."""
ROUNDS = 3
DRAFT = """\
name = "released"
protocol = {protocol}
[model]
width = 8
heads = 1
kv_heads = 1
ffn = 8
layers = 2
context = 16
[data]
source = "text"
path = "text.txt"
[inner]
batch = 2
[budget]
rounds = {rounds}
[round]
inner_steps = 5
silence = 10.0
quorum = {quorum}
"""
STAGES = 'robust = true\n[stages]\ncount = 2\n[access]\nadmit = "ticket"\n'
HERE = "/proc/self/cwd"
"""An absolute path that is the same on every machine, for the paths that end up in stored files."""
SMALL = [
    *("--preset", "demo", "--batch", 2, "--inner-steps", 5, "--set=round.silence=10"),
    *(f"--set=model.{size}" for size in ("width=8", "heads=1", "kv_heads=1", "ffn=8", "layers=2", "context=32")),
]
"""The options that make a new run small. Its features are the defaults of the version that reads them."""
TEMPLATE = (
    "{% for m in messages %}{{ '<|user|>' if m.role == 'user' else '<|bot|>' }}{{ m.content }}<|done|>{% endfor %}"
    "{% if add_generation_prompt %}<|bot|>{% endif %}"
)
"""A chat template whose markers the base model of the run ``tuned`` lacks."""


def extract(version, folder):
    """Extract the sources of a release from git, and return the folder to put on ``PYTHONPATH``."""
    command = ["git", "archive", COMMITS[version], "src", "protocol", "node", "bootstrap"]
    archive = subprocess.run(command, cwd=TREE, capture_output=True, check=True)
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    return folder / "src"


def free_address():
    """Return ``IP:PORT`` for ``atoll host``, which refuses port 0."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        return f"127.0.0.1:{unused.getsockname()[1]}"


def write_rows(file, rows):
    Path(file).write_text("".join(json.dumps(row) + "\n" for row in rows))


def reach(peers, outer_step, phase):
    """Wait until every peer has the state of an outer step in a phase."""
    for peer in peers:
        peer.wait_for("digest", 2 * START, outer_step=outer_step, phase=phase or None)


class Runs:
    """Starts processes in the working directory and collects what they print.

    Args:
        here: The place of the processes.
        sources: The ``PYTHONPATH`` of each release.
        version: The version of every process for which no other is named.
    """

    def __init__(self, here, sources, version):
        self.here, self.sources, self.version = here, sources, version
        self.outputs = defaultdict(list)
        self.is_first_release = version == "0.1.0"
        shutil.copy(FIXTURES["0.1.0"] / "text.txt", "text.txt")

    def start(self, name, *arguments, version=None):
        version = version or self.version
        with mock.patch.dict(os.environ, {} if version == CURRENT else {"PYTHONPATH": str(self.sources[version])}):
            return Process(self.here, name, map(str, arguments))

    def command(self, *arguments, version=None):
        process = self.start("command", *arguments, version=version)
        assert process.ended(START) == 0, f"{arguments}: {process.err.read_text()}"
        return process.out.read_text()

    def json(self, label, *arguments):
        """Run a command with ``--json``, and keep its output under a label."""
        self.outputs[label].append(json.loads(self.command(*arguments, "--json")))
        return self.outputs[label][-1]

    def sign(self, protocol, quorum, more=""):
        Path("run.toml").write_text(DRAFT.format(protocol=protocol, quorum=quorum, rounds=ROUNDS) + more)
        self.command("manifest", "sign", "run.toml", "--key", "owner.key")
        self.json("manifest show", "manifest", "show", "run.toml")

    def serve(self, name, *options):
        """Start a bootstrap peer, and return it with its address."""
        options += () if self.is_first_release else ("--http", "0")
        peer = self.start(
            name, "bootstrap", "-m", "run.toml", "--state", name, "--listen", LOOPBACK, "--json", *options
        )
        peer.wait("its address", lambda: peer.out.read_text().endswith("\n"))
        self.outputs["bootstrap"].append(json.loads(peer.out.read_text().splitlines()[0]))
        return peer, self.outputs["bootstrap"][-1]["address"]

    def host(self, *options, maker=None, nodes=2, plan=("--data", f"{HERE}/sums.jsonl")):
        """Let the version ``maker`` plan a run in the folder ``host``, serve it, and return the server and address."""
        rows = [{"prompt": f"{a}+{b}=", "completion": str(a + b)} for a in range(0, 120, 9) for b in range(0, 120, 11)]
        write_rows("sums.jsonl", rows)
        listen, folder = free_address(), ("--state", f"{HERE}/host")
        planned = (*SMALL, "--gpu", "cpu", "--nodes", nodes, "--name", "released", *plan)
        planned += ("--tokens", ROUNDS * nodes * 5 * 2 * 32)  # A node's round has 5 steps of 2 sequences of 32 tokens.
        server = ("--public-name", listen, "--listen", listen, "--http", "127.0.0.1:0", "--anchor-every", 1)
        page = ("--install", "git+https://example.org/atoll", "--description", "Sums", "--contact", "example.org")
        self.command("host", *folder, *planned, *server, *page, "--service", "systemd", version=maker)
        host = self.start("host", "host", *folder, *options, "--json")
        host.wait("its address", lambda: host.out.read_text().endswith("\n"))
        self.outputs["host"].append(json.loads(host.out.read_text()))
        return host, self.outputs["host"][-1]["address"]

    def steer(self, verb, address, *arguments, key="host/owner.key"):
        return self.json(f"run {verb}", "run", verb, address, *arguments, "--key", key, "--yes")

    def join(self, command, name, address, *options, version=None, data=("--data", "text.txt")):
        common = ["--state", name, "--listen", LOOPBACK, "--device", "cpu", "--threads", 1, *data]
        common += ["--name", name, "--finish", "stay"] if command == "node" else []
        return self.start(name, command, address, *common, "--log", "quiet", *options, version=version)

    def browse(self, peer, is_ready):
        """Keep the answers of a peer's web API, once ``is_ready`` holds for ``/api/run``."""
        said = peer.out.read_text() + peer.err.read_text() + json.dumps(peer.poll())
        base = re.search(r"http://127\.0\.0\.1:\d+", said)[0]
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def get(route):
            try:
                response = opener.open(base + route, timeout=START)
            except urllib.error.HTTPError as error:
                response = error
            with response:
                return response.status, response.headers.get_content_type(), response.read().decode()

        until(
            "a complete page", lambda: is_ready(json.loads(get("/api/run")[2])), START, state=lambda: get("/api/run")[2]
        )
        for route in (
            "/api/run?search=&offset=0&limit=9",
            "/api/curve",
            "/api/losses?from=0&limit=9",
            "/api/run?limit=x",
            *(() if self.version == "0.2.0" else ("/api/metrics",)),
        ):
            status, _, text = get(route)
            self.outputs[f"GET {route}"].append({f"status_{status}": json.loads(text)})
        for route in ("/", "/app.js", "/style.css", "/icon.svg", "/metrics"):
            status, media_type, _ = get(route)
            self.outputs[f"GET {route}"].append({f"status_{status}": {re.sub(r"\W", "_", media_type): True}})
        for name, labels in re.findall(r"^(atoll_\w+)(\{.*\})? ", get("/metrics")[2], re.MULTILINE):
            self.outputs[f"metric {name}"].append(dict(re.findall(r'(\w+)="([^"]*)"', labels)))

    def stop(self, role, *peers):
        """Stop peers, and keep the events of those that run the version under test."""
        for peer in peers:
            peer.signal(signal.SIGTERM)
        for peer in peers:
            assert peer.ended(START) == 0, peer.story()
            for event in peer.poll() if peer.name not in COMMITS or peer.name == self.version else []:
                self.outputs[f"event {event['event']} of {role}"].append(event)

    def plain(self, versions):
        """Train a run of protocol 1 with one node of each version, and return the nodes."""
        self.sign(protocol=1, quorum=len(versions))
        bootstrap, address = self.serve("bootstrap")
        nodes = [self.join("node", name, address, version=version) for name, version in versions.items()]
        observer = self.join("observe", "observer", address)
        for node in nodes:
            node.wait_for("checkpoint", 2 * START, outer_step=ROUNDS)
        observer.wait_for("evaluation", outer_step=ROUNDS)
        self.json("anchor", "anchor", address, "--key", "owner.key")
        self.json("status ADDRESS", "status", address)
        self.json("status --state", "status", "--state", nodes[0].name)
        # An observer leaves a finished run after a few seconds, so on a busy machine it returns for the anchor.
        until("the observer's anchor or end", lambda: observer.code is not None or observer.all("anchor"), START)
        if not observer.all("anchor"):
            self.stop("an observer", observer)
            observer = self.join("observe", "observer", address)
        for peer in (bootstrap, observer, *nodes):
            peer.wait_for("anchor")
        if not self.is_first_release:
            self.browse(
                bootstrap, lambda run: run["state"] == "finished" and run["train_loss"] and run["validation_loss"]
            )
            self.json("doctor ADDRESS", "doctor", address, "--no-self-test", "--data", "text.txt", "--state", "other")
            self.json("verify", "verify", address)
        self.stop("a node", *nodes)
        self.stop("an observer", observer)
        self.stop("a bootstrap peer", bootstrap)
        self.json("generate", "generate", f"{nodes[0].name}/checkpoints", "--length", 4, "--device", "cpu")
        if not self.is_first_release:
            self.json("export", "export", nodes[0].name, "-o", "model")
        return nodes

    def stages(self, versions):
        """Train a run with tickets and an archive, in one lane with a stage of each version. Return the nodes."""
        self.sign(protocol=3, quorum=1, more=STAGES)
        archive, address = self.serve("archive", "--archive", "--anchor-every", 1)
        owner = (address, "--key", "owner.key")
        self.json("anchor delegate", "anchor", "delegate", *owner, "-o", "archive/delegation")
        invitation = self.json("ticket issue", "ticket", "issue", *owner, "--uses", 2, "--label", "lane")["invitation"]
        nodes = [
            self.join("node", name, invitation, "--stage", stage, version=version)
            for stage, (name, version) in enumerate(versions.items())
        ]
        self.command("ticket", "issue", *owner, "--label", "revoked", "--expires", "1d")
        self.json("ticket revoke", "ticket", "revoke", *owner, "revoked")
        for stage, node in enumerate(nodes):
            node.wait_for("checkpoint", 2 * START, outer_step=ROUNDS)
            archive.wait_for("digest", stage=stage, outer_step=ROUNDS)
            node.wait_for("anchor", held=True)
        self.json("ticket list", "ticket", "list", *owner)
        self.json("status ADDRESS", "status", invitation)
        self.json("status --state", "status", "--state", nodes[0].name)
        self.json("anchor", "anchor", *owner)
        self.browse(archive, lambda run: run["state"] == "finished" and run["train_loss"])
        self.stop("a node", *nodes)
        self.stop("an archive", archive)
        self.json("verify", "verify", "archive")
        self.json("export", "export", "archive", "-o", "model")
        return nodes

    def hosted(self, versions, maker=None):
        """Train a run of ``atoll host`` with one node of each version, extend it, and return the nodes."""
        host, address = self.host("--no-observer", maker=maker)
        nodes = [self.join("node", name, address, version=version, data=()) for name, version in versions.items()]
        reach([host, *nodes], ROUNDS, phase=0)
        self.steer("extend", address, "--rounds", ROUNDS, "inner.schedule_done=0.5")
        reach([host, *nodes], 2 * ROUNDS, phase=1)
        self.json("run history", "run", "history", address)
        self.json("status ADDRESS", "status", address)
        self.browse(host, lambda run: run["state"] == "finished" and run["train_loss"])
        self.stop("a node", *nodes)
        self.stop("a host", host)
        self.json("verify", "verify", "host")
        return nodes

    def steered(self, versions, maker=None):
        """Call every ``atoll run`` command on a hosted run with an observer. The last node is banned, with a rewind."""
        scoring = ("--on-checkpoint", """/bin/sh -c "echo '{\\"score\\": 1}'" """, "--on-checkpoint-every", 1)
        # The group needs room for the quorum below, which exceeds the number of nodes.
        plan = ("--data", f"{HERE}/sums.jsonl", f"--set=round.max_group={len(versions) + 1}")
        host, address = self.host("--observer", "--device", "cpu", *scoring, maker=maker, plan=plan)
        nodes = [self.join("node", name, address, version=version, data=()) for name, version in versions.items()]
        reach([host, *nodes], ROUNDS, phase=0)
        # The quorum is out of reach, so that the run does not end before it is paused.
        self.steer("extend", address, "--rounds", 2, "inner.schedule_done=0.5", f"round.quorum={len(nodes) + 1}")
        self.steer("stop", address, "--dry-run")
        self.steer("pause", address)
        self.steer("set", address, f"round.quorum={len(nodes)}", "inner.lr=0.001")
        reach([host, *nodes], ROUNDS + 2, self.steer("resume", address)["phase"])
        self.steer("rewind", address, "--to", ROUNDS, "--dry-run")
        self.steer("announce", address, "Please upgrade", "--min-version", "0.3.0")
        ban = self.steer("ban", address, nodes[-1].peer, "--reason", "a false average", "--rewind", ROUNDS + 1)
        reach([host, *nodes[:-1]], ROUNDS + 1, ban["phase"])
        assert nodes[-1].ended(START) == 4, nodes[-1].story()
        self.steer("unban", address, nodes[-1].peer, "--dry-run")
        self.json("run bans", "run", "bans", address)
        self.json("run history", "run", "history", address)
        self.json("status ADDRESS", "status", address)
        self.browse(host, lambda run: run["announcement"] and run["validation_loss"])
        self.stop("a node", *nodes[:-1])
        self.stop("a host", host)
        self.json("host --service", "host", "--state", f"{HERE}/host", "--service", "systemd")
        self.json("verify", "verify", "host")
        return nodes

    def boxes(self, versions, maker=None):
        """Train a new run of two stages with one box of each version, and return the boxes."""
        stages = ("--stages", 2, "--rounds", ROUNDS, "--quorum", len(versions), "--data", f"{HERE}/text.txt")
        self.command("manifest", "new", *SMALL, *stages, "--name", "released", version=maker)
        self.command("manifest", "sign", "run.toml", "--key", "owner.key", version=maker)
        bootstrap, address = self.serve("bootstrap")
        boxes = [self.join("node", name, address, "--processes", 2, version=of) for name, of in versions.items()]
        for box in boxes:
            box.wait_for("checkpoint", 2 * START, outer_step=ROUNDS)
            box.wait("its last stage", lambda box=box: list(box.state.glob(f"node-1/*/checkpoints/*{ROUNDS}.json")))
        self.json("status ADDRESS", "status", address)
        self.json("status --state", "status", "--state", boxes[0].name)
        self.stop("a box", *boxes)
        self.stop("a bootstrap peer", bootstrap)
        self.json("export", "export", boxes[0].name, "-o", "model")
        return boxes

    def volunteers(self, versions, maker=None, helper=None):
        """Train a hosted mixture with tickets and a helper, change its weights, and pause the first node.

        Two nodes get a third, because a round of two uses no helper. Returns the nodes and the helper.
        """
        versions = versions | ({"third": None} if len(versions) == 2 else {})
        write_rows("words.jsonl", ({"text": f"{number} is {number:b} in binary."} for number in range(150)))
        plan = ("--data", f"{HERE}/sums.jsonl:3", "--data", f"{HERE}/words.jsonl:1", "--admit", "ticket")
        plan += (f"--set=round.quorum={len(versions)}", "--set=state.chunk=1024")
        host, address = self.host("--no-observer", "--no-helper", maker=maker, nodes=len(versions), plan=plan)
        owner = (address, "--key", "host/owner.key")
        fast = self.json("ticket issue", "ticket", "issue", *owner, "--speed", 8, "--label", "fast")["invitation"]
        usual = self.json("ticket issue", "ticket", "issue", *owner, "--uses", len(versions))["invitation"]
        common = ("--state", "helper", "--listen", LOOPBACK, "--log", "quiet")
        helping = self.start("helper", "helper", usual, *common, version=helper)
        helping.wait_for("digest")
        limits = ("--max-upload", "1Mbit", "--max-traffic", "1GB")
        nodes = [
            self.join("node", name, usual if number else fast, *limits, version=version, data=())
            for number, (name, version) in enumerate(versions.items())
        ]
        reach([host, helping, *nodes], ROUNDS, phase=0)
        self.steer("extend", address, "--rounds", ROUNDS, "inner.schedule_done=0.5", "data.weights=1,3")
        reach([host, helping, *nodes], 2 * ROUNDS, phase=1)
        helping.wait_for("helped")
        for node in nodes[:2]:
            self.json("pause", "pause", "--state", node.name)
            node.wait_for("rest", step="left")
        self.json("resume", "resume", "--state", nodes[1].name)
        nodes[1].wait_for("resumed")
        self.json("status --state", "status", "--state", nodes[0].name)
        self.json("ticket list", "ticket", "list", *owner)
        self.json("run history", "run", "history", usual)
        self.stop("a node", *nodes)
        self.stop("a helper", helping)
        self.stop("a host", host)
        self.json("verify", "verify", "host")
        return nodes, helping

    def tuned(self, versions, maker=None):
        """Train LoRA and the rows of a template's new markers with one node of each version, and return the nodes."""
        shutil.copytree(TREE / "tests/fixtures/v2/export/base", "base")
        Path("template.jinja").write_text(TEMPLATE)
        turns = ((("user", f"reef {number}"), ("assistant", "the tide")) for number in range(100))
        write_rows("chats.jsonl", ({"messages": [{"role": role, "content": text} for role, text in t]} for t in turns))
        model = ("--model", "base", "--lora", 2, "--context", 16, "--chat-template", "template.jinja")
        rounds = ("--rounds", ROUNDS, "--quorum", len(versions), "--batch", 2, "--inner-steps", 5)
        rounds += ("--nodes", len(versions), "--set=round.silence=10")
        data = ("--data", f"{HERE}/chats.jsonl")
        self.command("manifest", "new", *model, *rounds, *data, "--name", "released", version=maker)
        self.command("manifest", "sign", "run.toml", "--key", "owner.key", version=maker)
        # Signing names the folders by paths of this machine, which stored files must not have. Once their files are
        # pinned, it keeps any name.
        signed = Path("run.toml").read_text()
        folders = tomllib.loads(signed)["model"]
        Path("run.toml").write_text(signed.replace(folders["tokenizer"], "tokenizer").replace(folders["name"], "base"))
        self.command("manifest", "sign", "run.toml", "--key", "owner.key", version=maker)
        bootstrap, address = self.serve("bootstrap")
        nodes = [self.join("node", name, address, version=version, data=data) for name, version in versions.items()]
        for node in nodes:
            node.wait_for("checkpoint", 2 * START, outer_step=ROUNDS)
        self.stop("a node", *nodes)
        self.stop("a bootstrap peer", bootstrap)
        self.json("export", "export", nodes[0].name, "-o", f"{HERE}/export")
        return nodes

    def tools(self, versions=None):
        """Call the commands that need no running run."""
        self.sign(protocol=1, quorum=1)
        self.json("swarm", "swarm", "-m", "run.toml", "-n", 1, "--data", "text.txt", "--device", "cpu", "-o", "swarm")
        self.json("compare", "compare", "run.toml", "--seeds", 1, "--peers", 2, "--jobs", 1, "-o", "compare")
        if not self.is_first_release:
            self.json("doctor", "doctor", "--no-self-test")
            self.json("data show", "data", "show", "text.txt")
            self.json("plan", "plan", "--preset", "60m", "--nodes", 4, "--gpu", "4090", "--up", "100Mbit")


@contextlib.contextmanager
def runs_in(folder, sources, version=CURRENT):
    folder.mkdir(parents=True, exist_ok=True)
    with contextlib.chdir(folder), place(folder) as here:
        yield Runs(here, sources, version)


def record(version, folder, names):
    sources = {version: extract(version, folder / "sources")}
    for name in names:
        with runs_in(folder / name, sources, version) as runs:
            getattr(runs, name)({"first": version, "second": version})
        # Whether a run has warnings depends on the machine's speed, so a later run need not have them.
        outputs = {label: found for label, found in runs.outputs.items() if not label.startswith("event warning ")}
        lines = [f"{json.dumps(label)}: {json.dumps(fields(found))}" for label, found in sorted(outputs.items())]
        (folder / f"{name}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    possible = [name for name, first in RUNS.items() if first <= sys.argv[1]]
    record(sys.argv[1], Path(sys.argv[2]).resolve(), sys.argv[3:] or possible)
