"""Each system of the race learns through a kill and a restart. This checks no speed."""

from importlib.util import find_spec

import pytest
from bench.race import course, report
from bench.race.case import Case, measure
from bench.race.settings import Settings
from bench.support.network import Unavailable
from bench.volunteers.shaped_run import json_lines

pytestmark = [pytest.mark.cold, pytest.mark.long]


@pytest.mark.parametrize("system", ["atoll", "torchft-balanced", "hivemind"])
def test_a_killed_node_trains_again_and_the_model_learns(system, tmp_path, monkeypatch):
    if system.startswith("torchft") and find_spec("torchft") is None:
        pytest.skip("needs the bench extra")
    faults = [course.Fault(10, 3, is_kill=True), course.Fault(12, 3, is_kill=False)]
    monkeypatch.setattr(course.Course, "faults", lambda *_: list(faults))
    settings = None if system == "atoll" else Settings()
    try:
        record = measure(Case(course.Course("unequal", 160_000, 0.5, 20.0, 0), system, settings), tmp_path)
    except Unavailable as error:
        pytest.skip(str(error))
    assert record["is_finished"]
    (killed,) = record["kills"]
    steps = [at - record["began"] for at, word, _ in json_lines(tmp_path / "node-3.diary") if word == "stepped"]
    assert max(steps) > killed + 2
    # The frequencies of single bytes alone give about 3.1.
    assert report.lowest_loss(record) < 2.8
    assert record["traffic"][-1][1] > 1e6
