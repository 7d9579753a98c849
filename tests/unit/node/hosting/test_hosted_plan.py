"""The settings of a new run of ``atoll host``, without the command."""

import os

from atoll.__main__ import run
from atoll.node.organiser.drafts.new_draft import make_draft
from atoll.node.planning.machines import GPUS, Machine
from atoll.node.planning.planner import PlanOptions, plan_for_host
from atoll.protocol.rules.manifest import Manifest
from tests.support.hosting import free_port


def test_the_functions_give_the_manifest_of_the_command_without_files_or_output(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    plan = plan_for_host(PlanOptions.read({"preset": "demo", "nodes": 8, "admit": "ticket", "data": ["private"]}))
    made = make_draft(plan.draft_options()).manifest
    assert (os.listdir(), tuple(capsys.readouterr())) == ([], ("", ""))
    assert (plan.found.job.is_behind_nat, plan.found.job.machines[0].up, made.round.quorum) == (True, 2.5e6, 5)

    server = f"--public-name 127.0.0.1 --listen 127.0.0.1:{free_port()} --http off --skip-check --service systemd"
    assert run(f"host --preset demo --nodes 8 --admit ticket --data private --state s {server}".split()) == 0
    hosted = Manifest.load("s/run.toml")
    for table in ("protocol", "round", "outer", "codec", "access", "budget", "inner"):
        assert getattr(made, table) == getattr(hosted, table)


def test_any_size_can_be_planned_for_listed_machines():
    machines = [Machine(6, GPUS["t4"], 1, 1e6, 5e6, is_behind_nat=True), Machine(2, GPUS["a100"], 1, 1e8, 1e8)]
    plan = plan_for_host(PlanOptions.read({"parameters": 10**8, "machines": machines, "data": ["private"]}))
    made = make_draft(plan.draft_options()).manifest
    assert plan.found.job.machines == tuple(machines)
    assert (made.round.inner_steps, made.round.quorum) == (plan.found.settings.inner_steps, 5)
