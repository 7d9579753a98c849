"""Starts commands and peers, and collects their JSON output, events and web routes."""

import json
import os
import re
import shutil
import signal
import socket
import urllib.error
import urllib.request
from collections import defaultdict
from pathlib import Path
from unittest import mock

from atoll.protocol.wire.private_link import split_link, view_token

from ..real.harness import LOOPBACK, START, Process, until
from .released import FIXTURES

ROUNDS = 3
DRAFT = """\
name = "released"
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
HERE = "/proc/self/cwd"
"""An absolute path that is the same on every machine, for the paths that end up in stored files."""
SMALL = [
    *("--preset", "demo", "--batch", 2, "--inner-steps", 5, "--set=round.silence=10"),
    *(f"--set=model.{size}" for size in ("width=8", "heads=1", "kv_heads=1", "ffn=8", "layers=2", "context=32")),
]
"""The options that make a new run small. Its features are the defaults."""


def free_address():
    """Return ``IP:PORT`` for ``atoll host``, which refuses port 0."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        return f"127.0.0.1:{unused.getsockname()[1]}"


def write_rows(file, rows):
    Path(file).write_text("".join(json.dumps(row) + "\n" for row in rows))


def page_of(peer):
    """Return the URL of a peer's web page."""
    said = peer.out.read_text() + peer.err.read_text() + json.dumps(peer.poll())
    return re.search(r"http://127\.0\.0\.1:\d+", said)[0]


def reach(peers, outer_step, phase):
    """Wait until every peer has the state of an outer step in a phase."""
    for peer in peers:
        peer.wait_for("digest", 2 * START, outer_step=outer_step, phase=phase or None)


class Driver:
    """Starts processes in the working directory and collects what they print.

    Args:
        here: The place of the processes.
        sources: The ``PYTHONPATH`` of the release that the processes run. By default they run this tree.
    """

    def __init__(self, here, sources=None):
        self.here, self.sources = here, sources
        self.outputs = defaultdict(list)
        shutil.copy(FIXTURES["0.1.0"] / "text.txt", "text.txt")

    def start(self, name, *arguments, module="atoll"):
        with mock.patch.dict(os.environ, {"PYTHONPATH": str(self.sources)} if self.sources else {}):
            return Process(self.here, name, map(str, arguments), module=[module])

    def command(self, *arguments):
        process = self.start("command", *arguments)
        assert process.ended(START) == 0, f"{arguments}: {process.err.read_text()}"
        return process.out.read_text()

    def json(self, label, *arguments):
        """Run a command with ``--json``, and keep its output under a label."""
        self.outputs[label].append(json.loads(self.command(*arguments, "--json")))
        return self.outputs[label][-1]

    def sign(self, quorum, more=""):
        if "[access]" not in more:
            more += "\n[access]\n"
        if "admit" not in more:
            more = more.replace("[access]", '[access]\nadmit = "open"')
        Path("run.toml").write_text(DRAFT.format(quorum=quorum, rounds=ROUNDS) + more)
        self.command("manifest", "sign", "run.toml", "--key", "owner.key")
        self.json("manifest show", "manifest", "show", "run.toml")

    def serve(self, name, *options):
        """Start a bootstrap peer, and return it with its address."""
        peer = self.start(
            name, "bootstrap", "-m", "run.toml", "--state", name, "--listen", LOOPBACK, "--json", *options
        )
        peer.wait("its address", lambda: peer.out.read_text().endswith("\n"))
        self.outputs["bootstrap"].append(json.loads(peer.out.read_text().splitlines()[0]))
        return peer, self.outputs["bootstrap"][-1]["address"]

    def host(self, *options, nodes=2, rounds=ROUNDS, plan=("--data", f"{HERE}/sums.jsonl")):
        """Plan a run in the folder ``host``, serve it, and return the server and address.

        If ``rounds`` is None, the options in ``plan`` must give the budget.
        """
        rows = [{"prompt": f"{a}+{b}=", "completion": str(a + b)} for a in range(0, 120, 9) for b in range(0, 120, 11)]
        write_rows("sums.jsonl", rows)
        listen, folder = free_address(), ("--state", f"{HERE}/host")
        planned = (*SMALL, "--gpu", "cpu", "--nodes", nodes, "--name", "released", "--admit=open", *plan)
        if rounds is not None:
            # A node's round has 5 steps of 2 sequences of 32 tokens.
            planned += ("--tokens", rounds * nodes * 5 * 2 * 32)
        server = ("--public-name", listen, "--listen", listen, "--http", "127.0.0.1:0", "--anchor-every", 1)
        page = ("--install", "git+https://example.org/atoll", "--description", "Sums", "--contact", "example.org")
        self.command("host", *folder, *planned, *server, *page, "--service", "systemd")
        host = self.start("host", "host", *folder, *options, "--json")
        host.wait("its address", lambda: host.out.read_text().endswith("\n"))
        self.outputs["host"].append(json.loads(host.out.read_text()))
        return host, self.outputs["host"][-1]["address"]

    def steer(self, verb, address, *arguments, key="host/owner.key"):
        return self.json(f"run {verb}", "run", verb, address, *arguments, "--key", key, "--yes")

    def measure(self, label, *arguments):
        """Repeat a command until it has measured the live run, and keep only that output."""

        def measured():
            output = json.loads(self.command(*arguments, "--json"))
            return output if output["measured"] else None

        self.outputs[label].append(until(f"a measurement by {label}", measured, START))
        return self.outputs[label][-1]

    def join(self, command, name, address, *options, data=("--data", "text.txt"), module="atoll"):
        common = ["--state", name, "--listen", LOOPBACK, "--device", "cpu", "--threads", 1, *data]
        common += ["--name", name, "--finish", "stay"] if command == "node" else []
        return self.start(name, command, address, *common, "--log", "quiet", *options, module=module)

    def browse(self, peer, is_ready):
        """Keep the answers of a peer's web API, once ``is_ready`` holds for ``/api/run``."""
        base = page_of(peer)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        if (link := peer.state / "link").exists():  # The page of a run with tickets is private.
            secret = split_link(link.read_text().strip())[1]
            opener.addheaders = [("Authorization", f"Bearer {view_token(secret)}")]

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
            "/api/metrics",
        ):
            status, _, text = get(route)
            self.outputs[f"GET {route}"].append({f"status_{status}": json.loads(text)})
        for route in ("/", "/app.js", "/style.css", "/icon.svg", "/metrics"):
            status, media_type, _ = get(route)
            self.outputs[f"GET {route}"].append({f"status_{status}": {re.sub(r"\W", "_", media_type): True}})
        for name, labels in re.findall(r"^(atoll_\w+)(\{.*\})? ", get("/metrics")[2], re.MULTILINE):
            self.outputs[f"metric {name}"].append(dict(re.findall(r'(\w+)="([^"]*)"', labels)))

    def stop(self, role, *peers):
        """Stop peers, and keep their events."""
        for peer in peers:
            peer.signal(signal.SIGTERM)
        for peer in peers:
            assert peer.ended(START) == 0, peer.story()
            for event in peer.poll():  # A process reads no further events once its place has closed.
                self.outputs[f"event {event['event']} of {role}"].append(event)
