"""The systemd unit of a node."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from atoll.__main__ import app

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
