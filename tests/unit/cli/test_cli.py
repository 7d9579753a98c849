"""The command line: quick help, one-line errors with documented exit codes, nothing lost."""

import errno
import json
import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from atoll import __main__ as command_line
from atoll import __version__, early
from atoll.bootstrap.peer import entry
from atoll.cli.output import status
from atoll.node.runtime import life
from atoll.node.runtime.joining import read_address, where_to_listen
from atoll.node.runtime.options import NodeOptions
from atoll.organiser.swarm.launch import Interrupted
from atoll.protocol.base.errors import DataError, NetworkError, StateError, UsageError
from atoll.protocol.base.event_log import missing
from atoll.protocol.base.state_folder import StateFolder
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.versions import PROTOCOL
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from tests.support.manifests import new_manifest

from ...support.unsigned_manifest import unsigned_manifest

COMMANDS = ("node", "swarm", "status", "generate", "observe", "anchor", "bootstrap", "manifest")
PEER = Ed25519Signer.from_seed(bytes(32)).peer_id
ADDRESS = f"atoll:{'ab' * 32}@/ip4/127.0.0.1/tcp/9/p2p/{PEER}"


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for key in list(os.environ):
        if key.startswith("ATOLL_"):
            monkeypatch.delenv(key)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "xdg"))


def failure(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str]:
    """Exit code and message of a command that must fail in one line, without a traceback."""
    code = command_line.run(list(arguments))
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith("atoll: error: ")
    assert err.count("\n") == 1
    assert "Traceback" not in err
    return code, err


def signed_manifest(path: Path) -> Manifest:
    manifest = unsigned_manifest("test", parameters=1000, theta0="00" * 32, data={"files": "00" * 32})
    manifest = manifest.sign(Ed25519Signer.from_seed(bytes(32)))
    path.write_text(manifest.to_toml())
    return manifest


@pytest.mark.slow
def test_a_command_joins_plans_steers_and_verifies_a_run_without_importing_the_engine() -> None:
    code = "import sys, atoll.node.lookup.run_client, atoll.protocol.joining.joined_run;"
    code += "import atoll.organiser.planning.planner, atoll.organiser.steering.live_run, atoll.organiser.verify;"
    code += "sys.exit('atoll.protocol.engine.peer' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize(("command", "is_rare"), [("host", False), ("status", True)])
def test_only_a_command_that_is_no_peer_collects_garbage_rarely(command: str, is_rare: bool) -> None:
    code = (
        "import gc, os, sys; from atoll import __main__ as program; usual = gc.get_threshold();"
        "program.run = lambda *_: os._exit(10 + (gc.get_threshold() > usual)); program.main(sys.argv[1:])"
    )
    assert subprocess.run([sys.executable, "-c", code, command], check=False).returncode == 10 + is_rare


@pytest.mark.slow
def test_a_lock_of_a_library_is_not_reported_as_leaked() -> None:
    code = (
        "import multiprocessing, threading; from atoll import __main__ as program; locks = [];"
        "threading.Thread(target=threading.Event().wait).start();"
        "program.run = lambda *_: locks.append(multiprocessing.get_context('forkserver').Lock()) or 0; program.main([])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stderr == ""


@pytest.mark.slow
def test_help_imports_nothing_heavy() -> None:
    code = (
        "import sys; from atoll.__main__ import run; code = run(['--help']);"
        "heavy = {'torch', 'hivemind', 'matplotlib', 'numba', 'safetensors'} & set(sys.modules);"
        "print('HEAVY', sorted(heavy), file=sys.stderr); sys.exit(code)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0
    assert done.stderr.strip() == "HEAVY []"
    assert all(command in done.stdout for command in COMMANDS)


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_has_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command_line.run([command, "--help"]) == 0
    text = capsys.readouterr().out
    assert f"atoll {command}" in text
    assert "xample" in text or command == "manifest"


def test_help_shows_what_stands_in_brackets(capsys: pytest.CaptureFixture[str], monkeypatch: Any) -> None:
    """rich takes [words] for its markup, and the defaults that are told in words were gone."""
    monkeypatch.setenv("COLUMNS", "200")
    for command, default in (
        ("node", "[default: one per run in ~/.local/state/atoll]"),
        ("swarm", "[default: ./runs/NAME-TIME]"),
        ("bootstrap", "[default: any free port]"),
        ("compare", "[default: one per core]"),
        ("anchor", "[default: the newest that most nodes have]"),
    ):
        assert command_line.run([command, "--help"]) == 0
        text = capsys.readouterr().out
        assert default in " ".join(text.replace("│", " ").split()), text
        assert "\\[" not in text
        assert "[[" not in text


def test_no_arguments_show_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert command_line.run([]) == 0
    assert "Usage: atoll" in capsys.readouterr().out


def test_a_group_of_commands_alone_shows_its_help_and_no_empty_error(capsys: pytest.CaptureFixture[str]) -> None:
    code = command_line.run(["manifest"])
    out, err = capsys.readouterr()
    assert code in (0, 2)  # as the version of click has it
    assert "Usage: atoll manifest" in out + err
    assert "error" not in err


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert command_line.run(["--version"]) == 0
    assert capsys.readouterr().out.strip() == f"atoll {__version__}"


def test_module_runs_as_a_program() -> None:
    done = subprocess.run([sys.executable, "-m", "atoll", "--version"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.strip()) == (0, f"atoll {__version__}")


@pytest.mark.slow_after(3)
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["nod"], "nod"),
        (["node"], "ADDRESS"),
        (["swarm", "--nodse", "4"], "--nod"),
        (["swarm", "--nodes", "0"], "--nodes"),
        (["swarm", "--nodes", "many"], "--nodes"),
        (["node", ADDRESS, "--log", "loud"], "--log"),
        (["bootstrap"], "--manifest"),
        (["status"], "address"),
        (["status", "--max-age", "3"], "--state"),
        (["node", "@/nowhere/address"], "there is no file /nowhere/address; @FILE reads the run address"),
        (["status", "@"], "no file name after the @"),
        (["observe", "@/"], "/ is a folder, not a file; @FILE"),
        (["anchor", ADDRESS], "--key"),
        (["anchor", ADDRESS, "--key", "k", "--commit", "abc"], "64 hex digits"),
        (["anchor", ADDRESS, "--key", "k", "--commit", "nothexnothex"], "64 hex digits"),
    ],
)
def test_usage_errors(arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]) -> None:
    code, message = failure(capsys, *arguments)
    assert code == 2
    assert words in message


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("command", ["node", "observe", "status"])
@pytest.mark.parametrize("address", ["nonsense", "/ip4/1.2.3.4/tcp/1", "atoll:ab@/ip4/1.2.3.4/tcp/1", ADDRESS[:-9]])
def test_malformed_addresses(command: str, address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, message = failure(capsys, command, address)
    assert code == 4
    assert "address" in message
    assert not (tmp_path / "xdg").exists(), "a bad address must not create a state folder"


def test_anchor_needs_the_owners_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, message = failure(capsys, "anchor", "nonsense", "--key", "k")
    assert code == 4
    code, message = failure(capsys, "anchor", ADDRESS, "--key", str(tmp_path / "none"))
    assert code == 6
    assert "no identity file" in message
    assert not (tmp_path / "none").exists(), "a new key would be nobody's"
    (tmp_path / "bad").write_bytes(b"not a key")
    code, message = failure(capsys, "anchor", ADDRESS, "--key", str(tmp_path / "bad"))
    assert code == 6
    assert "cannot be used" in message


def test_a_run_of_this_machine_alone_is_not_offered_to_others() -> None:
    away = f"/ip4/203.0.113.7/tcp/9/p2p/{PEER}"
    assert where_to_listen(ADDRESS, None) == ("/ip4/127.0.0.1/tcp/0",)
    assert where_to_listen(ADDRESS.replace("/ip4/127.0.0.1/", "/ip6/::1/"), None) == ("/ip4/127.0.0.1/tcp/0",)
    assert where_to_listen(f"{ADDRESS},{away}", None) == ("/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0")
    assert where_to_listen(ADDRESS, ["/ip4/0.0.0.0/tcp/31337"]) == ("/ip4/0.0.0.0/tcp/31337",)


def test_a_client_listens_for_nobody_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    found: list[NodeOptions] = []

    async def run_node(options: NodeOptions) -> int:
        found.append(options)
        return 0

    monkeypatch.setattr(life, "run_node", run_node)
    node = ["node", ADDRESS.replace("127.0.0.1", "203.0.113.7"), "--state", str(tmp_path)]
    assert command_line.run(node) == command_line.run([*node, "--client"]) == 0
    assert [options.listen for options in found] == [("/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0"), ("/ip4/127.0.0.1/tcp/0",)]
    for option in ("--listen", "--announce"):
        code, message = failure(capsys, *node, "--client", option, "/ip4/203.0.113.8/tcp/31337")
        assert code == 2
        assert option in message


def test_each_cap_limits_its_own_direction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(life, "run_node", run_node := AsyncMock(return_value=0))
    caps = ["--max-upload", "8Mbit", "--max-download", "40Mbit"]
    assert command_line.run(["node", ADDRESS, "--state", str(tmp_path), *caps]) == 0
    options = run_node.call_args.args[0]
    assert (options.caps.upload, options.caps.download) == (1e6, 5e6)


def test_address_file_with_too_much_in_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "address").write_text("one two")
    code, message = failure(capsys, "node", f"@{tmp_path / 'address'}")
    assert code == 2
    assert "2 words" in message


def test_options_come_from_the_environment(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("ATOLL_ADDRESS", "from-the-environment")
    code, message = failure(capsys, "node")
    assert code == 4
    assert "from-the-environment" in message


def test_every_option_of_a_container_has_a_variable(capsys: pytest.CaptureFixture[str]) -> None:
    wanted = {
        "node": "ADDRESS STATE NAME DEVICE THREADS DATA LISTEN ANNOUNCE CLIENT SEED TIMEOUT FINISH LOG",
        "bootstrap": "MANIFEST STATE LISTEN ANNOUNCE PEERS ADDRESS_FILE",
    }
    for command, names in wanted.items():
        assert command_line.run([command, "--help"]) == 0
        text = re.sub(r"[\s│]+", "", capsys.readouterr().out)
        for name in names.split():
            assert f"ATOLL_{name}" in text, (command, name)


def test_bootstrap_refuses_bad_manifests(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "run.toml"
    code, message = failure(capsys, "bootstrap", "--manifest", str(path))
    assert code == 3
    assert "no manifest" in message

    manifest = signed_manifest(path)
    text = manifest.to_toml()
    unsigned = manifest.replace(name="other")
    path.write_text(unsigned.to_toml())
    code, message = failure(capsys, "bootstrap", "--manifest", str(path))
    assert code == 3
    assert "not signed" in message

    path.write_text(text.replace("momentum = 0.6", "momentum = 0.7"))
    code, message = failure(capsys, "bootstrap", "--manifest", str(path))
    assert code == 3
    assert "signature" in message

    path.write_text(text.replace("inner_steps", "inner_stepz"))
    code, message = failure(capsys, "bootstrap", "--manifest", str(path))
    assert code == 3
    assert "inner_steps" in message

    path.write_text(text.replace(f"protocol = {PROTOCOL}", "protocol = 99"))
    code, message = failure(capsys, "bootstrap", "--manifest", str(path))
    assert code == 8
    assert "99" in message


def test_bootstrap_refuses_bad_addresses_and_a_folder_in_use(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path, state = tmp_path / "run.toml", tmp_path / "state"
    signed_manifest(path)
    common = ["bootstrap", "--manifest", str(path), "--state", str(state)]
    code, message = failure(capsys, *common, "--listen", "/ip4/127.0.0.1/tpc/0")
    assert code == 4
    assert "tpc" in message
    code, message = failure(capsys, *common, "--announce", "example.org")
    assert code == 4
    with StateFolder(state):
        code, message = failure(capsys, *common)
    assert code == 6
    assert "in use" in message


def test_a_second_bootstrap_peer_takes_all_that_stands_in_the_address_of_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "run.toml"
    signed_manifest(path)
    found: list[str] = []

    async def run_bootstrap(options: entry.BootstrapOptions) -> int:
        found.extend(options.peers)
        return 0

    monkeypatch.setattr(entry, "run_bootstrap", run_bootstrap)
    first = RunAddress.parse(f"{ADDRESS},/dns4/example.org/tcp/9/p2p/{PEER}")
    behind = str(first).partition("@")[2]
    other = f"/ip4/203.0.113.7/tcp/9/p2p/{PEER}"
    assert command_line.run(["bootstrap", "--manifest", str(path), "--peer", behind, "--peer", other]) == 0
    assert found == [*first.peers, other]


def test_swarm_refuses_before_it_starts_anything(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path, text = tmp_path / "run.toml", tmp_path / "text.txt"
    text.write_text(" ".join(map(str, range(200_000))))  # A smaller text would cause a warning.
    signed = new_manifest(data=text).sign(Ed25519Signer.generate()).to_toml()
    path.write_text(signed.replace("ffn = 256", "ffn = 264"))
    code, message = failure(capsys, "swarm", "--manifest", str(path), "--out", str(tmp_path / "out"))
    assert code == 3
    assert "run.toml: state.parameters: the model has" in message
    path.write_text(signed)
    code, message = failure(capsys, "swarm", "--nodes", "1", "--manifest", str(path), "--out", str(tmp_path / "out"))
    assert code == 3
    assert "quorum" in message
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "something").write_text("")
    code, message = failure(capsys, "swarm", "--manifest", str(path), "--out", str(tmp_path / "full"))
    assert code == 6
    assert "not empty" in message
    code, message = failure(capsys, "swarm", "--manifest", str(path), "--out", str(path))
    assert code == 6
    assert "--out" in message
    out = ["--out", str(tmp_path / "out")]
    code, message = failure(capsys, "swarm", "--manifest", str(path), *out, "--report", str(tmp_path / "full"))
    assert code == 7
    assert "--report" in message
    code, message = failure(capsys, "swarm", *out, "--rounds", "3", "--minutes", "1")
    assert code == 2
    assert "one of them" in message
    assert not (tmp_path / "out").exists()


@pytest.mark.slow_after(3)
@pytest.mark.parametrize(
    "error", [DataError("no text"), OSError(errno.ENOSPC, "no space left"), MemoryError(), Interrupted()]
)
def test_a_swarm_that_ends_before_its_nodes_start_can_be_started_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    text, out = tmp_path / "text.txt", tmp_path / "out"
    text.write_text("a reef around a lagoon " * 40)

    def measure(run: Any, draft: Path) -> None:
        assert draft.exists()
        (out / "measure" / "0").mkdir(parents=True)
        raise error

    monkeypatch.setattr("atoll.organiser.swarm.command._measure", measure)
    report = str(out / "json" / "report.json")
    for _ in range(2):
        code = command_line.run(["swarm", "--data", str(text), "--out", str(out), "--report", report])
        assert code == {DataError: 5, OSError: 7, MemoryError: 7, Interrupted: 130}[type(error)]
        assert list(out.iterdir()) == []


def test_generate_refuses_what_is_no_checkpoint(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, message = failure(capsys, "generate", str(tmp_path))
    assert code == 6
    (tmp_path / "step-00000001.safetensors").write_bytes(b"12345")
    (tmp_path / "step-00000001.json").write_text("{}")
    code, message = failure(capsys, "generate", str(tmp_path / "step-00000001.safetensors"))
    assert code == 6
    assert "step-00000001" in message


def test_health_follows_the_age_of_the_head(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["status", "--state", str(tmp_path), "--max-age", "60"]
    assert command_line.run(arguments) == 1
    assert "unhealthy" in capsys.readouterr().out
    log = tmp_path / "events.jsonl"
    log.write_text(json.dumps({"t": time.time() - 30, "event": "commit", "round": 1}) + "\n")
    assert command_line.run(arguments) == 0
    log.write_text(json.dumps({"t": time.time() - 90, "event": "commit", "round": 1}) + "\n")
    assert command_line.run(arguments) == 1
    capsys.readouterr()
    assert command_line.run([*arguments, "--json"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert found["healthy"] is False
    assert 89 < found["head_age"] < 100


@pytest.mark.usefixtures("_standing_clock")
def test_what_a_node_finds_on_its_disk_at_its_start_is_no_sign_of_health(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each start tells the digest of the state that it begins with, be it θ₀."""
    digest = {"ago": 5, "event": "digest", "round": 0, "digest": "feed" * 16}
    assert health(tmp_path, capsys, digest | {"restored": True})[0] == 1
    assert health(tmp_path, capsys, {"ago": 90, "event": "commit", "round": 1}, digest | {"restored": True})[0] == 1
    assert health(tmp_path, capsys, digest)[0] == 1, "a state from others shows no work of this node"


@pytest.mark.usefixtures("_standing_clock")
def test_a_node_that_serves_the_state_of_a_run_that_is_over_is_healthy_as_long_as_it_lives(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A container's supervisor started it again and again, for there are no new commits."""
    commit = {"ago": 5000, "event": "commit", "round": 9}
    over = {"ago": 4990, "event": "state", "state": "finished"}
    code, text, found = health(tmp_path, capsys, commit, over, {"ago": 2, "event": "progress", "state": "finished"})
    assert (code, found["finished"]) == (0, True)
    assert "the run is over" in text
    assert health(tmp_path, capsys, commit, over, {"ago": 70, "event": "progress", "state": "finished"})[0] == 1
    assert health(tmp_path, capsys, {"ago": 2, "event": "progress", "state": "finished"})[0] == 0, "the log is cut off"
    again = {"ago": 1, "event": "state", "state": "training"}
    late = {"ago": 2, "event": "progress", "state": "finished"}
    code, _, found = health(tmp_path, capsys, commit, over, late, again)
    assert (code, found["finished"]) == (1, False), "it has gone over to another chain"


@pytest.fixture
def _standing_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """For ``atoll status`` no time goes by, however busy this machine is."""
    monkeypatch.setattr("atoll.node.reporting.health.time", SimpleNamespace(time=lambda: 1e9))


def health(
    folder: Path, capsys: pytest.CaptureFixture[str], *events: dict[str, Any]
) -> tuple[int, str, dict[str, Any]]:
    """Exit code, text and JSON of the health check for a node with these events; ``ago``: seconds."""
    lines = [json.dumps({"t": 1e9 - event.pop("ago"), **event}) for event in map(dict, events)]
    (folder / "events.jsonl").write_text("".join(line + "\n" for line in lines))
    arguments = ["status", "--state", str(folder), "--max-age", "60"]
    code = command_line.run(arguments)
    text = capsys.readouterr().out
    assert command_line.run([*arguments, "--json"]) == code
    found: dict[str, Any] = json.loads(capsys.readouterr().out)
    assert found["healthy"] is (code == 0)
    assert text.startswith("healthy" if code == 0 else "unhealthy")
    return code, text, found


@pytest.mark.usefixtures("_standing_clock")
def test_lone_commits_are_told_by_the_health_check(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def commit(ago: float, lone: bool = True) -> dict[str, Any]:
        return {"ago": ago, "event": "commit", "round": 1, "lone": lone}

    def progress(ago: float, peers: int) -> dict[str, Any]:
        return {"ago": ago, "event": "progress", "peers": peers}

    start = {"ago": 500, "event": "start"}
    code, text, found = health(tmp_path, capsys, start, progress(400, 0), commit(90), commit(30), progress(1, 0))
    assert (code, found["lone_commits"], found["apart"]) == (0, 2, None), "a run of a single node"
    assert "the last 2 rounds were made by a single node, and no other is known" in text

    # Somebody is heard all the while, and is in none of its commits.
    heard = [start, progress(99, 0), *(progress(ago, 1) for ago in range(90, 0, -10)), commit(5)]
    code, text, found = health(tmp_path, capsys, *heard)
    assert (code, found["lone_commits"], found["apart"]) == (1, 1, 90)
    assert "the last round was made by a single node, for 90 s, though others are in the run" in text
    assert health(tmp_path, capsys, *heard[:2], *heard[5:])[0] == 0, "who has just come has not been in a round yet"

    # Others were in its commits, and it is cut off from them.
    code, text, found = health(tmp_path, capsys, start, commit(99, False), commit(70), commit(20), progress(1, 0))
    assert (code, found["lone_commits"], found["apart"]) == (1, 2, 99)
    assert health(tmp_path, capsys, start, commit(50, False), commit(20))[0] == 0, "for a moment"
    assert health(tmp_path, capsys, commit(99, False), start | {"ago": 80}, commit(20))[0] == 0, "since its start alone"
    assert health(tmp_path, capsys, start | {"ago": 99999}, commit(99998, False), commit(20))[0] == 0, "long ago"
    code, text, found = health(tmp_path, capsys, start, commit(99), commit(20, False), progress(1, 1))
    assert (code, found["lone_commits"], found["apart"]) == (0, 0, None)
    assert "single node" not in text


@pytest.mark.usefixtures("_standing_clock")
def test_a_run_below_its_quorum_is_told_by_the_health_check(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    commit = {"ago": 20, "event": "commit", "round": 1, "lone": False}
    state = {"ago": 5, "event": "state", "state": "training", "reason": missing(1, 2)}
    code, text, found = health(tmp_path, capsys, commit, state)
    assert (code, found["below_quorum"]) == (0, True), "until the commit is too old"
    assert missing(1, 2) in text
    code, text, found = health(tmp_path, capsys, commit, state, {"ago": 1, "event": "state", "state": "training"})
    assert (code, found["below_quorum"]) == (0, False)


def test_local_status_tells_the_last_events(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    code, message = failure(capsys, "status", "--state", str(tmp_path))
    assert code == 6
    assert "events.jsonl" in message
    events = [
        {"t": time.time(), "event": "progress", "state": "training", "outer_step": 7, "steps": 11, "loss": 2.5},
        {"t": time.time(), "event": "digest", "round": 8, "digest": "feed" * 16},
    ]
    (tmp_path / "events.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))
    assert command_line.run(["status", "--state", str(tmp_path)]) == 0
    out = capsys.readouterr().out
    assert "outer step 7" in out
    assert "feedfeed" not in out
    assert command_line.run(["status", "--state", str(tmp_path), "--verbose"]) == 0
    assert "feedfeed" in capsys.readouterr().out


def test_local_status_of_a_node_that_looks_for_its_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    now = time.time()

    def said(*events: dict[str, Any], watch: bool = False) -> str:
        with (tmp_path / "events.jsonl").open("a") as log:
            log.writelines(json.dumps(event) + "\n" for event in events)
        assert command_line.run(["status", "--state", str(tmp_path), *(["--watch"] if watch else [])]) == 130 * watch
        return capsys.readouterr().out

    earlier = {"t": now - 90, "event": "exit", "code": 130, "reason": "interrupted"}
    looking = {"t": now - 9, "event": "looking", "run": "ab" * 32, "at": ["/ip4/10.0.0.1/tcp/9"]}
    unreached = {"t": now - 6, "event": "unreached", "reasons": {"p": "10.0.0.1: no answer"}}
    out = said(earlier, looking, unreached)
    assert "looking for the run" in out
    assert "no answer" in out
    assert "interrupted" not in out, "of the process before"
    assert "nobody came" in said({"t": now - 1, "event": "exit", "code": 4, "reason": "nobody came"})
    out = said(looking | {"t": now}, {"t": now, "event": "start", "name": "reef"})
    assert "reef joins the run" in out
    assert "no answer" not in out

    naps: list[float] = []

    def sleep(seconds: float) -> None:
        naps.append(seconds)
        if len(naps) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr("atoll.cli.output.status.time.sleep", sleep)
    assert said(watch=True).count("reef joins the run") == 3


@pytest.mark.slow
def test_a_run_that_is_watched_may_be_silent_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from atoll.cli.output import status

    class Client:
        answers = 0
        wall = staticmethod(time.time)

        async def read(self, timeout: float) -> status.Snapshot:
            self.answers += 1
            if self.answers == 2:
                raise NetworkError("nobody answers")
            if self.answers == 4:
                raise KeyboardInterrupt
            return status.Snapshot(RunAddress.parse(ADDRESS), (), 0)

        async def close(self) -> None:
            pass

    async def opened(*_: object, **__: object) -> Client:
        return Client()

    monkeypatch.setattr(status.RunClient, "open", opened)
    assert command_line.run(["status", ADDRESS, "--watch", "--every", "0.5"]) == 130
    assert capsys.readouterr().out.count("0 nodes, 0 of them training") == 3
    assert command_line.run(["status", ADDRESS, "--watch", "--every", "0.5", "--json"]) == 130
    out, err = capsys.readouterr()
    assert (out.count('"run_id"'), err) == (2, "atoll: warning: nobody answers\n")


def test_a_state_folder_that_is_named_wins_over_a_containers_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("ATOLL_ADDRESS", ADDRESS)
    (tmp_path / "events.jsonl").write_text(json.dumps({"t": time.time(), "event": "progress", "outer_step": 7}) + "\n")
    assert command_line.run(["status", "--state", str(tmp_path)]) == 0
    assert "outer step 7" in capsys.readouterr().out
    monkeypatch.setenv("ATOLL_STATE", str(tmp_path))
    code, message = failure(capsys, "status", ADDRESS[:40])
    assert (code, "address" in message) == (4, True), "an address that is named wins over a container's folder"


@pytest.mark.slow_after(3)
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["node", "NAME"], 4),
        (["status", "NAME"], 4),
        (["status", "@NAME"], 2),
        (["generate", "NAME"], 6),
        (["status", "--state", "NAME"], 6),
        (["status", "--state", "NAME", "--max-age", "9"], 6),
    ],
)
def test_places_that_cannot_be_looked_at(
    arguments: list[str], code: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """As those of another user, which the tests' own user may read: the system refuses a name as long."""
    found, message = failure(capsys, *(word.replace("NAME", str(tmp_path / ("x" * 300))) for word in arguments))
    assert found == code
    assert "xxx" in message or code == 4


# ---------------------------------------------------------------------- the one place that handles errors


def raising(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    def fail(*_: object, **__: object) -> int:
        raise error

    monkeypatch.setattr("atoll.cli.output.status.show_local", fail)


def test_ctrl_c_is_130(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    raising(monkeypatch, KeyboardInterrupt())
    assert command_line.run(["status", "--state", str(tmp_path)]) == 130
    assert capsys.readouterr().err == ""


def test_what_a_library_makes_of_ctrl_c_is_no_defect(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    raising(monkeypatch, ValueError("SchemaError: KeyboardInterrupt"))
    monkeypatch.setattr(early, "_heard", True)
    assert command_line.run(["status", "--state", str(tmp_path)]) == 130
    assert capsys.readouterr().err == ""


def test_a_defect_where_nothing_can_be_written(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def none() -> Path:
        raise StateError("no home")

    monkeypatch.setattr(command_line, "state_home", none)
    monkeypatch.setattr(command_line, "temporary_home", none)
    raising(monkeypatch, ZeroDivisionError("oops"))
    assert command_line.run(["status", "--state", str(tmp_path)]) == 1
    assert "the details are shown above" in capsys.readouterr().err


def test_errors_of_atoll_are_one_line(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    raising(monkeypatch, DataError("no text\nin this folder"))
    code, message = failure(capsys, "status", "--state", str(tmp_path))
    assert code == 5
    assert message == "atoll: error: no text in this folder\n"


def test_a_full_disk_is_a_resource_error(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    raising(monkeypatch, OSError(28, "No space left on device", "/var/x"))
    code, message = failure(capsys, "status", "--state", str(tmp_path))
    assert code == 7
    assert "/var/x" in message


def test_a_defect_leaves_its_traceback_in_a_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    raising(monkeypatch, ZeroDivisionError("oops"))
    code, message = failure(capsys, "status", "--state", str(tmp_path))
    assert code == 1
    assert "defect" in message
    assert "ZeroDivisionError: oops" in message
    path = Path(message.split()[-1])
    assert path.parent == tmp_path / "xdg" / "atoll"
    assert "Traceback" in path.read_text()


@pytest.mark.slow
def test_a_reader_that_goes_away_is_no_error() -> None:
    script = f"{shlex.quote(sys.executable)} -m atoll swarm --help | head -c 10 >/dev/null; echo ${{PIPESTATUS[0]}}"
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=False)
    assert done.stdout.strip() == "0"
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("name", ["x" * 33, "two\nlines"])
def test_a_name_that_no_record_can_have_is_refused_at_once(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    code, message = failure(capsys, "node", ADDRESS, "--name", name)
    assert code == 2
    assert "choose" in message


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("name", ["gpu", "cuda:", "cuda:x", "mps:1", "", "GPU"])
def test_a_device_that_no_machine_has_is_refused_at_once(name: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert command_line.run(["node", "atoll:00@/ip4/127.0.0.1/tcp/1/p2p/x", "--device", name]) == 2
    assert f"device {name!r} is unknown; use auto, cpu, mps, cuda or cuda:N" in capfd.readouterr().err


@pytest.mark.parametrize(("name", "said"), [("run.toml", "looks like a manifest"), ("address", "write @")])
def test_a_file_in_place_of_an_address(tmp_path: Path, name: str, said: str) -> None:
    (tmp_path / name).write_text("[run]\n")
    with pytest.raises(UsageError, match=said):
        read_address(str(tmp_path / name))
