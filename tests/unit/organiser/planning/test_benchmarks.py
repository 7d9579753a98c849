"""A plan takes a card's speed from the result of ``atoll doctor --benchmark``."""

import json

import pytest

from atoll.node.runtime.checks.benchmark import Benchmark, Measurement
from atoll.node.runtime.checks.doctor import Report
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.planning.job import Job, Settings
from atoll.organiser.planning.machines import FIELDS, make_machine, read_machines
from atoll.organiser.planning.needs import needs_of
from atoll.protocol.base.errors import UsageError

DEVICE = "NVIDIA GeForce RTX 4090 with 25.3 GB, CUDA 13.2, driver 580.1"
NAMES = {key: key for key in FIELDS}


def result(tokens_per_s=50_000.0, preset="150m", device=DEVICE):
    variants = Measurement("muon", error="it failed"), Measurement("adamw", "bfloat16, micro-batch 16", tokens_per_s)
    return json.dumps(Report(benchmark=Benchmark(device, preset, 16, 1024, variants)).to_json())


def tokens_per_second(machine, preset):
    shape = ModelShape.from_preset(preset)
    job = Job(shape, (machine,), 10**9, "adamw")
    return 16 * shape.context / needs_of(job, Settings(16, 10), machine).step_seconds


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_plan_of_the_measured_model_has_the_measured_speed(tmp_path, encoding):
    (tmp_path / "card.json").write_text(result(), encoding)
    machine = make_machine({"benchmark": tmp_path / "card.json"}, NAMES)
    assert machine.gpu.name == "rtx4090"
    assert tokens_per_second(machine, "150m") == pytest.approx(50_000, rel=0.01)


def test_each_listed_machine_may_have_one_beside_the_list(tmp_path):
    (tmp_path / "fast.json").write_text(result())
    (tmp_path / "slow.json").write_text(result(25_000.0))
    tables = '[[machine]]\nbenchmark = "fast.json"\n[[machine]]\nbenchmark = "slow.json"\n'
    (tmp_path / "machines.toml").write_text(tables)
    fast, slow = read_machines(tmp_path / "machines.toml", {})
    assert tokens_per_second(fast, "400m") == pytest.approx(2 * tokens_per_second(slow, "400m"))


def test_the_option_measures_only_the_listed_machines_with_its_card(tmp_path):
    option = {"benchmark": tmp_path / "card.json"}
    option["benchmark"].write_text(result())
    path = tmp_path / "machines.toml"
    path.write_text('[[machine]]\ngpu = "rtx3060"\n[[machine]]\ntflops = 9\n[[machine]]\ngpu = "RTX 4090"\n')
    *others, measured = read_machines(path, option)
    assert others == read_machines(path, {})[:2]
    assert tokens_per_second(measured, "150m") == pytest.approx(50_000, rel=0.01)
    path.write_text('[[machine]]\ngpu = "rtx3060"\n')
    with pytest.raises(UsageError, match="suits no machine"):
        read_machines(path, option)


def test_another_card_does_not_get_the_measured_speed(tmp_path):
    values = {"benchmark": tmp_path / "card.json", "gpu": "rtx3060"}
    values["benchmark"].write_text(result())
    with pytest.raises(UsageError, match="one rtx4090, which says nothing about one rtx3060"):
        make_machine(values, NAMES)
    values["benchmark"].write_text(result(device="An unlisted name with 12 GB"))
    assert make_machine(values, NAMES).gpu.is_measured


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("| Optimizer | Settings |", "no benchmark in JSON"),
        ('{"benchmark": null}', "no benchmark in JSON"),
        ("[" * 100_000, "no benchmark in JSON"),
        (result(float("nan")), "no benchmark in JSON"),
        (result(0.0), "measured no speed"),
        (result(preset="tiny"), "too small"),
        (result(device="Radeon RX 7900 with 24 GB"), "give its TFLOP/s"),
    ],
    ids=range(7),
)
def test_a_useless_file_is_refused_with_its_cause(tmp_path, text, cause):
    (tmp_path / "card.json").write_text(text)
    with pytest.raises(UsageError, match=cause):
        make_machine({"benchmark": tmp_path / "card.json"}, NAMES)
