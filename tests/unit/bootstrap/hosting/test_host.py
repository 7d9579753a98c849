"""What ``atoll host`` checks, creates, remembers and starts. The processes themselves are replaced by a record."""

import json
import os
import shlex
import shutil
import socket
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer
import yaml

from atoll.__main__ import app, run
from atoll.bootstrap.hosting import reachability, room
from atoll.bootstrap.hosting.needs import least_run, spare_disk
from atoll.bootstrap.hosting.options import ServerOptions
from atoll.bootstrap.hosting.reachability import public_address
from atoll.bootstrap.hosting.startup import observer_setup
from atoll.bootstrap.hosting.summary import Summary
from atoll.bootstrap.peer.archive import read_delegation
from atoll.bootstrap.peer.run_archive import history_folder
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.planning.server import ServerPlan, model_files
from atoll.protocol.archive.history import read_initial
from atoll.protocol.archive.reader import ReadOnlyDisk
from atoll.protocol.base.state_folder import StateFolder
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.about import Recruiting
from atoll.protocol.watch.page_texts import PageTexts
from atoll.protocol.wire.identity import load_identity
from tests.support.hosting import SMALL, corpus, free_port

from ....real.harness import small_manifest

COMMANDS = typer.main.get_command(app).commands


def parsed(name, words):
    """Return the arguments that the real command would read from these words."""
    return COMMANDS[name].make_context(name, list(words)).params


def test_one_command_makes_a_run_with_every_role_and_resumes_it(host, tmp_path):
    words = [*SMALL, "--data", corpus(Path("corpus")), "--max-upload", "50Mbit", "--max-tokens", "2k", "--verbose"]
    first = host(*words)
    assert first.code == 0, first.err
    folder, options = tmp_path / "server", parsed("bootstrap", first.server.bootstrap)
    manifest = Manifest.load(folder / "run.toml")
    assert manifest.owner == load_identity(folder / "owner.key").peer_id
    assert read_delegation(folder / "delegation", manifest, load_identity(folder / "identity.key"))
    assert (options["archive"], options["relay"], options["share_data"]) == (True, True, True)
    assert (options["max_upload"], "GPU memory" in options["hardware"]) == ("50Mbit", False)
    assert parsed("observe", ["ADDRESS", *first.server.observer])["max_tokens"] == 2000
    assert f"atoll node '{(folder / 'link').read_text().strip()}'" in first.out
    assert (f"key is {folder}/owner.key" in first.out, "next:" in first.out) == (True, False)

    before = (folder / "run.toml").read_bytes()
    assert host(*words).server.bootstrap == first.server.bootstrap
    (folder / "owner.key").unlink()
    again = host("--relay-rate", "9Mbit", "--json", is_first=False)
    assert parsed("bootstrap", again.server.bootstrap) == options | {"relay_rate": "9Mbit"}
    assert (json.loads(again.out)["key"], json.loads(again.out)["anchors"]) == (None, True)
    other = host(*words, "--lora", "4")
    assert (other.code, "another --lora" in other.errors[0]) == (6, True)
    assert ((folder / "run.toml").read_bytes(), (folder / "owner.key").exists()) == (before, False)

    shutil.copytree("corpus", "moved")
    assert "another --data" in host("--data", "moved").errors[0]
    shutil.rmtree("corpus")
    for more in (("--data", "moved"), ()):
        assert list(map(str, parsed("bootstrap", host(*more).server.bootstrap)["data"])) == [str(tmp_path / "moved")]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("observer", ["--observer", "--no-observer"])
def test_a_second_start_sets_nothing_aside(host, tmp_path, observer):
    Path("terms.txt").write_text("Use it as you like.\n")
    Path("prompts.txt").write_text("line 7:\n")
    words = [*SMALL, "--data", corpus(Path("corpus")), "--license", "terms.txt", "--prompts", "prompts.txt", observer]
    for again in (words, words, ["--manifest", "server/run.toml"]):
        result = host(*again)
        assert result.code == 0, result.err
    assert (tmp_path / "server" / "epoch.json").exists()
    assert not list(tmp_path.rglob("*kept-*"))


@pytest.mark.slow
@pytest.mark.parametrize("stages", [1, 2])
def test_the_archive_needs_no_volunteer_for_the_initial_weights(host, tmp_path, stages):
    words = ["--preset=demo", "--gpu=cpu", "--nodes=4", "--tokens=5M", "--data", corpus(Path("corpus"))]
    result = host(*words, *[f"--stages={stages}"] * (stages > 1))
    assert result.code == 0, result.err
    chains = Manifest.load(tmp_path / "server" / "run.toml").chains
    states = [read_initial(ReadOnlyDisk(tmp_path / "server" / history_folder(chain)), chain) for chain in chains]
    assert [state.digest().hex() for state in states] == [chain.state.theta0 for chain in chains]
    assert len(chains) == stages


@pytest.mark.slow
def test_a_host_stores_the_initial_weights_of_a_hugging_face_model_or_warns(host, tmp_path, monkeypatch):
    from tests.support.tiny_models import write_model

    write_model(tmp_path / "model")
    words = ["--model=model", "--gpu=cpu", "--nodes=2", "--tokens=1M", "--data", corpus(Path("corpus"))]
    planned = host(*words)
    assert (planned.code, "initial weights" in planned.err) == (0, False), planned.err
    run = Manifest.load(tmp_path / "server" / "run.toml")
    stored = read_initial(ReadOnlyDisk(tmp_path / "server" / history_folder(run)), run)
    assert stored.digest().hex() == run.state.theta0

    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "empty cache"))
    copied = host("--manifest", "server/run.toml", state="other server")
    assert (copied.code, "lacks the model's initial weights" in copied.err) == (0, True), copied.err


@pytest.mark.parametrize("login", ["true", "echo Welcome"])
def test_the_key_leaves_the_server_only_if_its_copy_is_intact(tmp_path, login):
    (key := tmp_path / "the server's.key").write_bytes(secret := bytes(range(68)))
    summary = Summary(None, None, public_address("run.example.org", (), 7), key, ServerOptions(), "")
    script = f'ssh() {{ sh -c "{login}; $2"; }}; {summary.key_lines()[1]}'
    subprocess.run(["sh", "-c", script], cwd=tmp_path, capture_output=True)
    assert [file for file in tmp_path.iterdir() if file.read_bytes() == secret] == [
        tmp_path / "owner.key" if login == "true" else key
    ]


@pytest.mark.parametrize(
    ("words", "code", "fix"),
    [
        ([], 2, "--public-name is missing"),
        (["--public-name", "run.example.org/"], 2, "is not HOST or HOST:PORT"),
        (["--public-name", "unknown.invalid"], 4, "is not known to the DNS"),
        (["--public-name", "127.0.0.1:{other}"], 4, "is closed; open it"),
        (["--public-name", "elsewhere.invalid:{taken}"], 4, "is not this machine"),
        (["--public-name", "127.0.0.1", "--listen", "127.0.0.1:{taken}"], 7, "choose another with --listen"),
        (["--public-name", "127.0.0.1", "--http", "127.0.0.1:{taken}"], 7, "choose another with --http"),
        (["--public-name", "127.0.0.1", "--listen", "127.0.0.1:{other}", "--http", "{other}"], 2, "cannot share"),
        (["--public-name", "127.0.0.1", "--listen", "127.0.0.1:0"], 2, "needs a fixed port"),
        (["--public-name", "127.0.0.1", "--max-upload", "fast"], 2, "--max-upload"),
        (["--public-name", "127.0.0.1", "--manifest", "run.toml"], 2, "leave one out"),
        (["--public-name", "127.0.0.1", "--preset", "1b"], 7, "free some space"),
    ],
)
def test_a_mistake_gets_one_line_before_anything_is_planned(host, words, code, fix, monkeypatch, tmp_path):
    def resolve(name, *more, **named):
        if name == "unknown.invalid":
            raise socket.gaierror
        return plain("127.0.0.1" if name == "elsewhere.invalid" else name, *more, **named)

    plain = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(reachability, "PATIENCE", 0.3)
    monkeypatch.setattr(reachability, "is_own", lambda _: "elsewhere" not in str(words))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10**10))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        ports = {"taken": taken.getsockname()[1], "other": free_port()}
        words = [word.format(**ports) for word in words]
        listen = [] if "--listen" in words else ["--listen", f"127.0.0.1:{host.port}"]
        found = host("--preset", "demo", "--http", "off", *listen, *words, is_first=False)
    assert (found.code, len(found.errors), found.out) == (code, 1, ""), found.err
    assert fix in found.errors[0]
    assert not {"run.toml", "owner.key", "host.json"} & set(os.listdir(tmp_path / "server"))


def test_a_folder_that_holds_something_else_is_left_alone(host, signed, tmp_path):
    for name, file in (("node", "manifest.toml"), ("draft", "run.toml")):
        (tmp_path / name).mkdir()
        text = small_manifest(tmp_path / "text", rounds=7).to_toml() if name == "node" else "name = 'mine'"
        (tmp_path / name / file).write_text(text)
        for words in (signed, ("--preset", "demo")):
            found = host(*words, state=name)
            assert (found.code, "choose another folder with --state" in found.errors[0]) == (6, True)
        assert (tmp_path / name / file).read_text() == text
    with StateFolder(tmp_path / "server"):
        assert "in use by another atoll process" in host(*signed).errors[0]
    assert "holds no run yet" in host().errors[0]
    (tmp_path / "server" / "host.json").write_text("{")
    assert "host.json cannot be read" in host().errors[0]
    (tmp_path / "server" / "host.json").write_text(json.dumps({"run_id": "ab", "options": {"listen": "31337"}}))
    assert "invalid option 'listen'" in host().errors[0]


def test_a_manifest_from_elsewhere_needs_no_key(host, signed, tmp_path, monkeypatch):
    monkeypatch.setattr(observer_setup, "available_memory", lambda: 10**9)
    monkeypatch.setenv("ATOLL_HTTP", "127.0.0.1:0")
    found = host(*signed, "--data", "text")
    assert list(map(str, parsed("bootstrap", found.server.bootstrap)["data"])) == [str(tmp_path / "text")]
    assert ("atoll anchor delegate" in found.out, (tmp_path / "server" / "owner.key").exists()) == (False, False)
    assert (found.server.observer, "of RAM" in found.out) == (None, True)
    assert "ATOLL_HTTP" not in found.server.environment
    assert host("--observer").server.observer == []
    assert " > " in next(line for line in host("--verbose").out.splitlines() if "atoll anchor delegate" in line)
    assert "| ssh " in host("--public-name", "run.example.org", "--skip-check").out  # Strangers can join this run.


@pytest.mark.slow
def test_a_known_name_that_fails_at_a_restart_is_only_a_warning(host, signed, monkeypatch):
    assert host(*signed).code == 0
    monkeypatch.setattr(reachability, "PATIENCE", 0.0)
    found = host(is_first=False)
    assert (found.code, "warning: --public-name" in found.err) == (0, True)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("run.example.org", "/dns/run.example.org/tcp/7"),
        ("203.0.113.7:40000", "/ip4/203.0.113.7/tcp/40000"),
        ("2001:db8::7", "/ip6/2001:db8::7/tcp/7"),
        ("[2001:db8::7]:9", "/ip6/2001:db8::7/tcp/9"),
    ],
)
def test_public_names(name, expected):
    assert str(public_address(name, (), 7)) == expected


@pytest.mark.slow
def test_the_services_resume_the_folder_with_nothing_to_edit(host, signed, tmp_path, monkeypatch):
    monkeypatch.setattr(
        "atoll.bootstrap.hosting.services.service.CERTIFICATES", ()
    )  # Those of this shell would be mounted.
    state = str(tmp_path / 'a "100%" $HOME')
    unit = json.loads(host(*signed, "--service", "systemd", "--json", state=state).out)["file"]
    start = next(line for line in Path(unit).read_text().splitlines() if line.startswith("ExecStart="))
    words = shlex.split(start.removeprefix("ExecStart=").replace("%%", "%").replace("$$", "$"))
    assert words[-4:] == ["atoll", "host", "--state", state]
    if shutil.which("systemd-analyze"):
        copy = shutil.copy(unit, tmp_path)
        assert subprocess.run(["systemd-analyze", "verify", copy], capture_output=True, text=True).stderr == ""

    found = host("--service", "compose", "--json", state=state, is_first=False)
    service = yaml.safe_load(Path(json.loads(found.out)["file"]).read_text().replace("$$", "$"))["services"]["host"]
    assert (found.server, service["command"]) == (None, ["host", "--state", state])
    mounts = {one["source"]: one["read_only"] for one in service["volumes"]}
    assert mounts == {state: False, str(tmp_path / "text"): True}
    assert Path(state, "image/atoll/bootstrap/monitor/static/index.html").is_file()
    requirements = Path(state, "image/requirements.txt").read_text()
    assert "hivemind==" in requirements
    assert "urllib3==" in requirements, "indirect dependencies are pinned too"
    assert host(state=state, is_first=False).server is not None


def test_host_and_doctor_take_the_options_of_the_commands_that_they_stand_for():
    def flags(name):
        return {flag for one in COMMANDS[name].params if one.param_type_name == "option" for flag in one.opts}

    assert flags("node") <= flags("doctor")
    made_up = {"--parameters", "--params", "--layers", "--width"}
    of_live_runs = {"--timeout", "--keep", "--attendance"}
    prices = {"--kwh-price", "--rent-price"}
    only_planned = {"--output", "-o", "--force", "--helper-rate"}
    assert flags("plan") - flags("host") == only_planned | of_live_runs | made_up | prices
    assert flags("bootstrap") - flags("host") == {"--archive", "--relay", "--share-data"}
    assert len(flags("host")) == sum(len(one.opts) for one in COMMANDS["host"].params), "two options share a flag"


@pytest.mark.slow
def test_a_server_that_has_lost_its_identity_says_so(host, signed, tmp_path):
    assert "new identity" not in host(*signed).err
    (tmp_path / "server/port").touch()  # as a bootstrap peer leaves it
    (tmp_path / "server/identity.key").unlink()
    assert "new identity" in host(is_first=False).err


def test_the_server_of_a_lora_run_with_stages_needs_no_room_for_the_model(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=20 * 10**9))
    shape = ModelShape.from_parameters(70 * 10**9).with_lora(8)

    def spare(stages, has_observer):
        server = ServerPlan(least_run(shape, stages), 0, *model_files(shape, stages, is_pretrained=True))
        return spare_disk(server, tmp_path, has_observer=has_observer)

    assert spare(8, has_observer=False) > 0
    assert spare(8, has_observer=True) < 0
    assert spare(1, has_observer=False) < 0


@pytest.mark.slow
@pytest.mark.parametrize("observer", ["--observer", "--no-observer"])
def test_plan_and_host_state_the_same_disk_space(host, observer, monkeypatch, capsys):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=10**12))
    words = ["--preset=demo", "--gpu=cpu", "--tokens=1B", "--up=20Mbit", "--relay-rate=100Mbit", "--admit=ticket"]
    words += ["--data", str(corpus(Path("corpus"))), "--audit" if observer == "--observer" else "--no-audit"]
    assert run(["plan", *words, "--helper-rate=100Mbit", "--json"]) == 0
    planned = json.loads(capsys.readouterr().out)["server_disk"]
    wanted = planned["with_observer" if observer == "--observer" else "without_observer"]
    stated = json.loads(host(*words, observer, "--json").out)["disk"]
    assert stated == pytest.approx(wanted, rel=0.002)
    assert f"needs {human_bytes(stated)} of disk space" in host("--verbose").out


@pytest.mark.slow
def test_the_server_keeps_the_planned_traffic_for_its_page(host, tmp_path):
    assert host(*SMALL, "--data", corpus(Path("corpus"))).code == 0
    manifest = Manifest.load(tmp_path / "server" / "run.toml")
    planned = PageTexts(tmp_path / "server", manifest, Recruiting()).shown.planned_traffic
    assert planned.startswith("about ")


def test_a_disk_that_holds_the_run_but_not_its_changes_gets_a_warning(host, signed, monkeypatch):
    spare = {False: 10**10, True: -(10**9)}
    monkeypatch.setattr(room.needs, "spare_disk", lambda server, *_, **__: spare[server.run.may_change])
    found = host(*signed)
    assert found.code == 0
    assert "can need 1.0 GB more" in found.err


def test_a_disk_that_cannot_hold_the_commits_of_the_whole_run_is_refused(host, tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=5 * 10**9))
    found = host("--preset=demo", "--gpu=cpu", "--tokens=50B", "--inner-steps=10", "--batch=4", "--data", "private")
    assert (found.code, "free some space" in found.errors[0]) == (7, True)
    assert not {"run.toml", "owner.key", "host.json"} & set(os.listdir(tmp_path / "server"))


@pytest.mark.slow
def test_weights_are_no_part_of_the_paths_that_a_server_shares(host, tmp_path):
    assert host(*SMALL, "--data", f"{corpus(Path('a'))}:3", "--data", f"{corpus(Path('b'))}:1").code == 0
    assert Manifest.load(tmp_path / "server/run.toml").data["weights"] == "3,1"
    Path("a").rename("moved")
    shared = parsed("bootstrap", host("--data", "moved:3", "--data", "b:1").server.bootstrap)["data"]
    assert list(map(Path, shared)) == [tmp_path / "moved", tmp_path / "b"]
