"""An archive with real processes: it outlasts the nodes, and the commands work against it alone."""

import json
import shlex
import shutil
import signal
import sys
from pathlib import Path

import pytest

from atoll.organiser.exports.saved_weights import read_weights

from ...forks.client import cold_starts
from ..harness import LEAVE, LOOPBACK, OWNER, Process, Swarm, place, small_manifest, text_folder
from .owner_commands import atoll, key

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]


class ArchivedSwarm(Swarm):
    def start_bootstrap(self):
        folder = self.here.folder
        command = ["bootstrap", "-m", str(folder / "run.toml"), "--state", str(folder / "bootstrap")]
        self.bootstrap = Process(
            self.here, "bootstrap", [*command, "--listen", LOOPBACK, "--archive", "--anchor-every", "1"]
        )
        self.address = self.bootstrap.wait("the printed address", lambda: self.bootstrap.out.read_text().strip())


@pytest.mark.early
@pytest.mark.long
def test_a_run_survives_in_its_archive(tmp_path):
    manifest = small_manifest(text_folder(tmp_path / "text"), budget={"rounds": 100_000}, round={"quorum": 1})
    with place(tmp_path) as here:

        def answer(*arguments):
            done = atoll(here, *arguments, "--json")
            assert done.returncode == 0, done.stdout + done.stderr
            return json.loads(done.stdout)

        with cold_starts():  # A fork would have torch mapped.
            swarm, folder = ArchivedSwarm(here, manifest), tmp_path / "bootstrap"
        owner = key(tmp_path / "owner.key", OWNER)
        answer("anchor", "delegate", swarm.address, "--key", owner, "-o", str(folder / "delegation"))
        first = swarm.start("first")
        swarm.bootstrap.wait("six outer steps", lambda: swarm.bootstrap.all("commit", outer_step=6))
        first.wait_for("anchor", 30, held=True)
        first.signal(signal.SIGTERM)
        assert first.ended(60) == 0
        assert "libtorch" not in Path(f"/proc/{swarm.bootstrap.pid}/maps").read_text()
        shutil.rmtree(first.state)
        swarm.bootstrap.signal(signal.SIGTERM)
        assert swarm.bootstrap.ended(30) == 0
        swarm.start_bootstrap()

        report = answer("verify", swarm.address, "--complete")
        head = report["head"]
        assert report["signed"] == report["replayed"] == [[1, head["height"]]]
        assert [(one["peer"], one["tokens"]) for one in report["contributors"]] == [(first.peer, report["tokens"])]
        assert answer("verify", str(folder))["digest"] == report["digest"]
        status = answer("status", swarm.address)
        assert (status["best"]["id"], status["live"]) == (head["id"], 0)
        assert status["anchor"] is not None
        assert answer("export", swarm.address, "-o", str(tmp_path / "model"))["digest"] == report["digest"]

        second = swarm.start("second")
        commit = second.wait_for("commit", took_part=True)
        assert commit["parent"] == head["id"]

        # The command prints the tokens of each contributor on the model card.
        code = "import json, sys; r = json.load(open(sys.argv[1] + '/atoll.json'))"
        code += "; print(json.dumps({r['contributors'][peer]: n for peer, n in r['credits'].items()}))"
        options = ["--every", "0", "--listen", LOOPBACK, "--on-checkpoint", shlex.join([sys.executable, "-c", code])]
        observer = Process(
            here, "observer", ["observe", swarm.address, "--state", str(tmp_path / "observer"), *options]
        )
        second.wait_for("commit", outer_step=head["outer_step"] + 6)
        second.signal(signal.SIGTERM)
        assert second.ended(60) == 0
        values = observer.wait(
            "metrics", lambda: [e["values"] for e in observer.all("metrics") if "second" in e["values"]]
        )
        assert values[0]["first"] == report["tokens"]
        observer.signal(signal.SIGTERM)
        assert observer.ended(LEAVE) == 0
        credits = answer("verify", str(second.state), "--no-replay")["credits"]
        assert {one["name"]: one["tokens"] for one in credits}["first"] == report["tokens"]
        card = read_weights(second.state).provenance
        assert [(one["peer"], one["name"], one["tokens"]) for one in credits] == [
            (peer, card.contributors[peer], n) for peer, n in card.credits.items()
        ]
