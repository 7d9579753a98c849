"""The systemd unit of a node."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from atoll.__main__ import app
from atoll.node.hosting.folder import HostFolder
from atoll.node.hosting.service import LOAD_DRIVER, write_unit, write_user_unit

UNIT = Path(__file__).parents[2] / "docker" / "systemd" / "atoll-node.service"


def verify(folder, text):
    """Return systemd's complaints about a unit. It also checks that the program exists, so Python stands in for it."""
    path = folder / UNIT.name
    path.write_text(text.replace("/opt/atoll/bin/atoll", sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", str(path)], capture_output=True, text=True, check=False)
    return done.returncode, [line for line in (done.stdout + done.stderr).splitlines() if UNIT.name in line]


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_accepts_the_unit_and_would_notice_a_mistake(tmp_path):
    assert verify(tmp_path, UNIT.read_text()) == (0, [])
    assert verify(tmp_path, UNIT.read_text().replace("KillMode=mixed", "KillMode=gentle"))[1]


def test_the_unit_sets_only_variables_that_the_node_reads():
    known = {parameter.envvar for parameter in typer.main.get_command(app).commands["node"].params}
    assert {"ATOLL_STATE"} <= set(re.findall(r"ATOLL_[A-Z_]+", UNIT.read_text())) <= known


@pytest.mark.parametrize(
    ("programs", "expected"),
    [
        (["nvidia-smi", "nvidia-modprobe", "modprobe"], ["nvidia-smi -L", "nvidia-modprobe -u -c 0"]),
        (["nvidia-smi", "modprobe"], ["nvidia-smi -L", "modprobe nvidia-uvm"]),
        (["modprobe"], []),
    ],
)
def test_the_driver_is_loaded_outside_the_sandbox(tmp_path, programs, expected):
    (line,) = re.findall(r"^ExecStartPre=-\+(.*)", UNIT.read_text(), re.MULTILINE)
    assert shlex.split(line)[-1] == LOAD_DRIVER, "the server's unit does the same"
    (calls := tmp_path / "calls").touch()
    for name in programs:
        (tmp_path / name).write_text(f'#!/bin/sh\necho {name} "$@" >>{calls}\n')
        (tmp_path / name).chmod(0o700)
    subprocess.run(shlex.split(line), env={"PATH": str(tmp_path)}, check=True)
    assert calls.read_text().splitlines() == expected
    assert "\nNoNewPrivileges=yes\n" in UNIT.read_text()


def test_a_user_unit_keeps_the_variables_of_the_gpu_but_no_secret(tmp_path, monkeypatch):
    kept = ["CUDA_DEVICE_ORDER", "CUDA_VISIBLE_DEVICES", "HSA_OVERRIDE_GFX_VERSION", "ROCR_VISIBLE_DEVICES"]
    kept += ["NCCL_P2P_DISABLE", "HF_HUB_CACHE", "LD_LIBRARY_PATH", "PYTORCH_ALLOC_CONF"]
    for name in [*kept, "HF_TOKEN", "NVIDIA_API_KEY"]:
        monkeypatch.setenv(name, "given")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    text = write_user_unit("ab" * 32, []).file.read_text()
    assert sorted(re.findall(r'"(\w+)=given"', text)) == sorted(kept)


def test_a_servers_unit_runs_none_of_the_users_programs_or_libraries_as_root(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    text = write_unit(HostFolder(tmp_path), "ab" * 32).file.read_text()
    assert "LD_LIBRARY_PATH" not in text
    (line,) = re.findall(r"^ExecStartPre=-\+(.*)", text, re.MULTILINE)
    *shell, script = shlex.split(line)
    assert script == LOAD_DRIVER
    folders = subprocess.check_output([*shell, 'printf %s "$PATH"'], text=True).split(":")
    assert str(tmp_path) not in folders
    assert "/sbin" in folders, "modprobe is there"
