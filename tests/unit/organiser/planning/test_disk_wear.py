"""A plan and `atoll doctor` state what a node writes, and a plan keeps that below 50 GB a day where it can."""

import functools
from dataclasses import replace

import pytest

from atoll.node.islands.device_survey import Survey
from atoll.node.runtime.checks.disk_wear import check_writes
from atoll.node.runtime.checks.resources import assess
from atoll.node.runtime.options import NodeOptions, Offload
from atoll.node.sizing.host import HostSettings, commit_bytes, offloaded
from atoll.node.sizing.shape import ModelShape
from atoll.node.sizing.writes import DAY, Workday, disk_writes, sparing_interval
from atoll.organiser.planning import disk_wear, given_settings, overview, report
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from tests.support.manifests import new_manifest

SHAPE = ModelShape.from_parameters(100_000_000)
N = SHAPE.trained
SMALL_CARDS = {"preset": "150m", "nodes": 12, "days": 14, "gpu": "rtx3060"}
FAST_CARDS = {"preset": "150m", "nodes": 12, "days": 14, "gpu": "rtx4070"}
BILLION = {"preset": "1b", "nodes": 30, "days": 14, "gpu": "rtx4090"}


@functools.cache
def plan(**options):
    return plan_for_host(PlanRequest.read(options).with_tokenizer(expects_text=True))


def test_the_parts_follow_the_rounds_of_a_day():
    settings = HostSettings("float32", checkpoint_every=10, on_gpu=False)
    writes = disk_writes(SHAPE, settings, Workday(DAY / 20, keep_every=DAY / 50))
    assert (writes.checkpoints, writes.exports) == (2 * 8 * N, 2 * 8 * N)
    assert (writes.log, writes.evidence) == (20 * 4 * N, 20 * 4 * N)
    assert (writes.progress, writes.offloaded) == (20 * 2 * 8 * N, 0)
    assert disk_writes(SHAPE, offloaded(settings), Workday(DAY / 20)).offloaded == 20 * 8 * N
    in_fragments = disk_writes(SHAPE, offloaded(replace(settings, fragments=4)), Workday(DAY / 80, keep_every=1))
    assert (in_fragments.progress, in_fragments.offloaded) == (0, 20 * 8 * N)


def test_the_commits_between_two_checkpoints_never_outweigh_one():
    settings = HostSettings("int2", fragments=4)
    interval = sparing_interval(SHAPE, settings, Workday(1.0))
    assert 7 * N < interval * commit_bytes(SHAPE, settings) <= 8 * N
    assert sparing_interval(SHAPE, HostSettings("int8"), Workday(1.0)) == 10
    assert sparing_interval(SHAPE, settings, Workday(3600.0, data=1e12)) == 20  # At least one a day


@pytest.mark.slow
@pytest.mark.parametrize("options", [SMALL_CARDS, FAST_CARDS, BILLION])
def test_the_plans_of_the_manual_write_less_than_50_gb_a_day(options):
    planned = plan(**options)
    writes = report.to_json(planned.found)["disk_writes"]
    assert 20e9 < writes["per_day"] < 50e9
    assert any(line.startswith("disk writes") and "GB a day" in line for line in overview.plan_lines(planned))
    settings = given_settings.planned(planned.request.draft, planned.found)
    every = settings.values.get("state.checkpoint_every", 10)
    assert every == writes["checkpoint_every"] == planned.server.run.checkpoint_every


@pytest.mark.slow
def test_a_given_interval_stays():
    planned = plan(**FAST_CARDS, settings=("state.checkpoint_every=10",))
    assert disk_wear.to_json(planned.found)["per_day"] > 100e9
    assert planned.found.join < plan(**FAST_CARDS).found.join
    assert planned.found.needs[0].disk < plan(**FAST_CARDS).found.needs[0].disk


@pytest.mark.slow
def test_a_plan_says_what_more_ram_would_save():
    short = plan(**BILLION, ram="24GB").found
    assert "more RAM would save" in disk_wear.describe(short)
    assert short.job.checkpoint_every == plan(**BILLION).found.job.checkpoint_every


def test_the_doctor_warns_of_heavy_writes_and_names_their_cause(tmp_path):
    manifest = new_manifest("wear", model={"preset": "demo"})

    def finding(seconds, offload=Offload.none, keep_every=None):
        options = NodeOptions(address="", device="cpu", offload=offload)
        return check_writes(assess(manifest, SHAPE, options, tmp_path, Survey()), seconds, keep_every)

    assert finding(1800).status == "ok"
    assert "GB a day" in finding(1800).message
    assert "a round" in finding(0).message
    assert finding(1800, Offload.disk).status == "warning"
    assert "--offload disk" in finding(1800, Offload.disk).fix
    assert "--keep-every 0" in finding(1800, keep_every=60).fix
    assert "organiser" in finding(60).fix
