"""A comparison runs what a new run does, with its divided batch, seats and budget, and states the cost in tokens."""

import math
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import pytest

from atoll.organiser.compare import report as reports
from atoll.organiser.compare.analysis import Terms, survey
from atoll.organiser.compare.command import DEFAULT_LINK, CompareOptions, chosen, read
from atoll.organiser.compare.jobs import BASELINE, Job, baseline_row, job
from atoll.organiser.compare.rows import Row, Study, changed
from atoll.organiser.compare.scenario import Scenario
from atoll.organiser.compare.scheduler import Scheduler
from atoll.organiser.compare.simulate import DataParallel, Simulation
from atoll.organiser.compare.token_cost import MOMENTA, TokenCost, cost_on_curve
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.new_draft import make_draft
from atoll.protocol.base.errors import ConfigError
from atoll.protocol.rules.manifest import Manifest

MODEL = {"width": 16, "layers": 1, "heads": 2, "kv_heads": 2, "ffn": 32, "context": 32}
TOKENS, BATCH, STEPS = 200_000, 6, 12


def new_run(*words: str, tokens: int | None = TOKENS) -> Manifest:
    """Return what ``atoll manifest new --peers 2`` makes of a tiny model: 12 sequences a step, and six seats."""
    sizes = [f"model.{key}={value}" for key, value in MODEL.items()]
    given = read_flags({"batch": BATCH, "inner_steps": STEPS}, [*sizes, *words])
    return make_draft(replace(given, tokens=tokens, peers=2)).manifest


@pytest.fixture(scope="module")
def manifest() -> Manifest:
    return new_run()


class Steps(Scheduler):
    """Runs a schedule, and keeps the batch of every step by peer number."""

    def __init__(self, manifest: Manifest, **scenario: Any) -> None:
        super().__init__(manifest, Scenario(**scenario))
        self.batches: dict[int, list[int]] = defaultdict(list)
        for now in range(1, self.ticks + 1):
            self.tick(now)

    def _inner_step(self, peer: int, batch: int, outer: int, steps: int) -> int:
        self.batches[peer].append(batch)
        return super()._inner_step(peer, batch, outer, steps)

    @property
    def tokens(self) -> int:
        return sum(map(sum, self.batches.values())) * MODEL["context"]


@pytest.mark.parametrize(
    ("scenario", "shares"),
    [
        ({"peers": 2}, [6, 6]),
        ({"peers": 5}, [2.4] * 5),
        ({"peers": 3, "speeds": [1, 1, 4]}, [2, 2, 8]),
        ({"peers": 8}, [2] * 6),
    ],
    ids=["planned", "more", "unequal", "two stand by"],
)
def test_peers_divide_the_batch_and_keep_the_budget(manifest: Manifest, scenario: dict, shares: list[float]) -> None:
    run = Steps(manifest, **scenario)
    assert [fmean(batches) for batches in run.batches.values()] == pytest.approx(shares, rel=0.01)
    assert run.tokens == pytest.approx(TOKENS, rel=0.01)
    assert run.commits == pytest.approx(manifest.budget.rounds, abs=1)


def test_rounds_by_steps_keep_their_number_of_steps() -> None:
    manifest = new_run("budget.rounds=10", tokens=None)
    run = Steps(manifest, peers=4)
    assert dict(run.batches) == {peer: [3] * 10 * STEPS for peer in range(4)}
    assert run.commits == 10


def test_training_through_rounds_does_not_delay_them_by_the_whole_overlap(manifest: Manifest) -> None:
    assert manifest.round.overlap == STEPS
    assert Steps(manifest, peers=2).tau == STEPS // 4
    assert Steps(new_run("round.overlap=6"), peers=2).tau == 6
    assert Steps(new_run("round.overlap=6"), peers=4).tau == 3, "four peers take two steps in a tick"


def test_the_planned_nodes_are_the_default_peers(manifest: Manifest, tmp_path: Path) -> None:
    (path := tmp_path / "run.toml").write_text(changed(manifest, {"state": {"theta0": "auto"}}).to_toml())
    assert read(CompareOptions((path,))).rows[0].scenario.peers == 2
    assert read(CompareOptions((path,), peers=5)).rows[0].scenario.peers == 5
    assert Scenario.for_run(manifest, {"speeds": [1, 1, 2]}, "").peers == 3
    with pytest.raises(ConfigError, match="planned for 65 nodes"):
        Scenario.for_run(manifest.replace(round={"nodes": 65, "max_group": 65}), {}, "")


def test_a_row_derives_its_overlap_and_seats_like_a_new_run(manifest: Manifest) -> None:
    rules = changed(manifest, {"round": {"inner_steps": 4, "nodes": 8}}).round
    assert (rules.overlap, rules.max_group) == (4, 12)


@pytest.mark.slow
def test_the_baseline_and_the_peers_train_on_the_same_batches() -> None:
    row = Row("a", new_run(tokens=9216), Scenario(peers=4))
    baseline = job(baseline_row(row, (1.0,), None), 0, None)
    swarm = Simulation(row.manifest, row.scenario, lambda done, total: None).run()
    alone = DataParallel(baseline.manifest, baseline.row.scenario, lambda done, total: None).run()
    assert (swarm["tokens"], swarm["steps"]) == (9216, 4 * 24)
    assert (alone["tokens"], alone["steps"]) == (9216, 24)
    assert max(swarm["loss"], alone["loss"]) < math.log(256) - 1


def power_law(tokens: float) -> float:
    return 1.2 + 20 * tokens**-0.3


@pytest.mark.parametrize("times", [1.0, 1.3, 2.0, 3.0])
def test_the_cost_is_read_from_the_curve(times: float) -> None:
    curve = [(tokens, power_law(tokens)) for tokens in (25e4, 1e6, 5e5)]
    assert cost_on_curve(1e6, power_law(1e6 / times), curve) == (pytest.approx(times, rel=0.005), "")


def test_a_cost_outside_the_curve_is_only_a_bound() -> None:
    curve = [(100, 2.0), (50, 2.1), (25, 2.3)]
    assert cost_on_curve(100, 1.9, curve) == TokenCost(1, "<")
    assert str(cost_on_curve(100, 2.4, curve)) == "> 4.00×"
    assert cost_on_curve(100, 2.05, [(100, 2.1), (50, 2.0), (25, 2.3)]) is None


def test_the_report_states_the_cost_against_the_best_momentum(manifest: Manifest) -> None:
    def find(wanted: Job) -> dict[str, Any]:
        """The swarm needs 1.5 times the tokens of a process with the middle momentum. Other momenta need more."""
        waste = 1.5
        if wanted.row.scenario.method == "data-parallel":
            waste = 1.0 if wanted.manifest.inner["momentum"] == MOMENTA[1] else 3.0
        loss = power_law(wanted.tokens / waste)
        counts = dict.fromkeys(("bytes", "commits", "voids", "lost", "cpu_seconds", "step_seconds"), 1)
        curve = [{"tick": 1, "tokens": wanted.tokens, "bytes": 1, "loss": loss}]
        return counts | {
            "loss": loss,
            "tokens": wanted.tokens,
            "curve": curve,
            "transfers": [],
            "commit": "",
            "code": "",
        }

    options = CompareOptions(aa=False, token_cost=True, rates=(1.0,))
    rows = chosen(Study((Row("swarm", manifest, Scenario(peers=2)),)), options)
    lines, _ = survey(rows, Terms(None, 1, 0), find)
    report = reports.build(lines, DEFAULT_LINK, None)
    swarm, *process = report["rows"]
    assert process[0]["name"] == BASELINE
    assert np.divide(TOKENS, [entry["tokens"] for entry in process]) == pytest.approx([1, 2, 4], rel=0.01)
    assert swarm["token_cost"] == {"times": pytest.approx(1.5, rel=0.01), "bound": ""}
    assert "swarm 1.50×" in reports.markdown(report)
    assert "token_cost" not in reports.build(lines[:2], DEFAULT_LINK, None)["rows"][0]
