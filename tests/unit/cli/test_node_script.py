"""How ``atoll node`` reads the command after ``--``."""

import os
import plistlib
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.protocol.wire.identity import Ed25519Signer

ADDRESS = f"atoll:{'ab' * 32}@/ip4/127.0.0.1/tcp/1/p2p/{Ed25519Signer.from_seed(bytes(32)).peer_id}"


@pytest.fixture
def started(monkeypatch, tmp_path):
    """The options of the nodes that would have started."""
    nodes = []
    monkeypatch.chdir(tmp_path)
    for script in ("train.py", "my train.py"):
        (tmp_path / script).touch()

    def run_to_end(work, **_):
        work.close()
        return 0

    async def nothing():
        pass

    for variable in ("XDG_STATE_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(variable, str(tmp_path))
    monkeypatch.setattr("atoll.node.runtime.life.run_node", lambda options: nodes.append(options) or nothing())
    monkeypatch.setattr(sys.modules["atoll.cli.commands.node"], "run_to_end", run_to_end)
    return nodes


def test_the_words_after_the_dashes_belong_to_the_script(started):
    words = ("python", "train.py", "--name", "x", "--help", "--", "y")
    assert run(["node", ADDRESS, "--name", "reef", "--", *words]) == 0
    assert run(["node", "--name", "reef", "--", ADDRESS]) == 0
    assert [options.name for options in started] == ["reef", "reef"]
    assert (started[0].command.words, started[1].command) == (words, None)


@pytest.fixture
def activated(tmp_path):
    """The variables of a shell in which another environment is active. Its programs print "other"."""
    folder = tmp_path / "other" / "bin"
    folder.mkdir(parents=True)
    for name in ("python", "launcher"):
        (folder / name).write_text("#!/bin/sh\necho other\n")
        (folder / name).chmod(0o755)
    return {"PATH": os.pathsep.join([str(folder), os.defpath])}


def output_of(command):
    return subprocess.check_output(command.words, env=command.environment, text=True).strip()


@pytest.mark.parametrize(
    "line", ["python train.py", "env X=1 python train.py", "sh run.sh", "/bin/sh run.sh", "./run.sh", "./train.py"]
)
def test_every_command_finds_the_python_of_atoll_although_pipx_keeps_it_off_the_path(started, activated, line):
    scripts = {
        Path("train.py"): "#!/usr/bin/env python\nimport sys; print(sys.prefix)\n",
        Path("run.sh"): "#!/bin/sh\npython train.py\n",
    }
    for file, text in scripts.items():
        file.write_text(text)
        file.chmod(0o755)
    assert run(["node", ADDRESS, "--", *line.split()], activated) == 0
    assert output_of(started[0].command) == sys.prefix


def test_another_environment_serves_a_python_that_is_named_by_path_and_programs_that_atoll_lacks(started, activated):
    assert run(["node", ADDRESS, "--", "other/bin/python", "train.py"], activated) == 0
    assert run(["node", ADDRESS, "--", "launcher"], activated) == 0
    assert [output_of(options.command) for options in started] == ["other", "other"]
    assert started[0].command.environment == activated


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["--"], "no command follows --"),
        (["--", "no-such-train.py"], "needs `python` before it"),
        (["python", "train.py"], "put -- before the command"),
        (["--give-way", "/usr/bin/python3.12", "train.py", "--lr", "3"], "`atoll node ADDRESS -- python train.py`"),
        (["sh", "train.sh"], "extra arguments"),
        (["--", "python", "absent.py"], "absent.py; get the script"),
        (["--service", "systemd", "--", "python", "absent.py"], "absent.py; get the script"),
        (["--device", "cpu", "--", "python"], "--device does not apply to a command"),
        (["--data", "corpus", "--", "python"], "--data does not apply to a command"),
        (["--no-compile", "--", "python"], "--no-compile does not apply to a command"),
        (["--follow", "--", "python"], "--follow does not apply to a command"),
    ],
)
def test_what_cannot_work_is_refused_by_name(started, capsys, words, cause):
    assert run(["node", ADDRESS, *words]) == 2
    assert cause in capsys.readouterr().err
    assert not started


def test_a_service_repeats_the_command(started, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    words = ("python", "my train.py", "--out", "$HOME/5%")
    for service in ("systemd", "launchd"):
        assert run(["node", ADDRESS, "--hours", "22-7", "--service", service, "--", *words]) == 0
    (unit,) = tmp_path.glob("systemd/user/*.service")
    assert f'"--hours=22-7" "{ADDRESS}" "--" "python" "my train.py" "--out" "$$HOME/5%%"\n' in unit.read_text()

    (agent,) = tmp_path.glob("Library/LaunchAgents/*.plist")
    arguments = plistlib.loads(agent.read_bytes())["ProgramArguments"]
    assert run(arguments[arguments.index("node") :]) == 0
    assert (started[0].command.words, started[0].hours) == (words, "22-7")
