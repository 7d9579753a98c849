"""What ``atoll compare`` makes of manifests, studies and finished runs; no run is made here."""

import json
import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar, cast

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray
from rich.console import Console

import atoll
from atoll.organiser.compare import report as reports
from atoll.organiser.compare.analysis import Terms, curve, survey
from atoll.organiser.compare.command import DEFAULT_LINK, CompareOptions, _alone, _finder, chosen, read, run_compare
from atoll.organiser.compare.jobs import SWEEP_SEED, Job, aa_row, baseline_row, job
from atoll.organiser.compare.link import Link, Transfer, pack_transfers, unpack_transfers, wall_times
from atoll.organiser.compare.results import Results, code_version
from atoll.organiser.compare.rows import Row, Study, changed
from atoll.organiser.compare.runner import Runner
from atoll.organiser.compare.scenario import Scenario
from atoll.organiser.compare.statistics import adding, interval, paired, t_quantile
from atoll.organiser.compare.stored import StoredRuns
from atoll.organiser.compare.study import read_study
from atoll.organiser.compare.supported import under_todays_rules
from atoll.organiser.compare.ticks import round_ticks
from atoll.organiser.drafts.manifest_draft import draft_text
from atoll.protocol.base.errors import ConfigError, ManifestError, StateError, UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer
from tests.support.manifests import new_manifest

Floats = NDArray[np.float32]
# Stored results whose manifests lack fields that manifests have now.
RECORDED = Path(__file__).with_name("recorded_runs.jsonl")
SMALL = {"width": 16, "layers": 1, "heads": 2, "kv_heads": 2, "ffn": 32, "context": 32}


@pytest.fixture(scope="module")
def manifest(tmp_path_factory: pytest.TempPathFactory) -> Manifest:
    folder = tmp_path_factory.mktemp("text")
    for number in range(24):
        (folder / f"{number}.txt").write_text("a reef around a lagoon " * 20 + str(number))
    return new_manifest("small", data=folder, model=SMALL, inner_steps=10, batch=2, codec="int8", rounds=5)


# ---------------------------------------------------------------------- statistics


@pytest.mark.parametrize(
    ("freedom", "expected"), [(1, 12.7062), (2, 4.30265), (3, 3.18245), (4, 2.77645), (9, 2.26216), (30, 2.04227)]
)
def test_quantiles_of_student_s_t_are_those_of_the_tables(freedom: int, expected: float) -> None:
    assert t_quantile(0.975, freedom) == pytest.approx(expected, rel=2e-6)


def test_quantiles_invert_the_density() -> None:
    # an independent way: integrate the density numerically
    for freedom in (3, 8):
        edge = t_quantile(0.95, freedom)
        x = np.linspace(0, edge, 200_001)
        scale = math.gamma((freedom + 1) / 2) / math.sqrt(freedom * math.pi) / math.gamma(freedom / 2)
        y = scale * (1 + x**2 / freedom) ** (-(freedom + 1) / 2)
        assert float(np.sum((y[1:] + y[:-1]) / 2) * (x[1] - x[0])) == pytest.approx(0.45, abs=1e-8)


def test_intervals_hold_the_truth_as_often_as_they_say() -> None:
    random = np.random.default_rng(7)
    inside = 0
    for _ in range(2000):
        found = interval(list(random.normal(3.0, 2.0, 4)))
        inside += found.lower < 3.0 < found.upper
    assert 0.935 < inside / 2000 < 0.965


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("margin", "most"), [(1.0, 50), (1.25, 20), (0.0, 20)])
def test_adding_seeds_finds_nothing_that_is_not_there(margin: float, most: int) -> None:
    """The true difference is the margin: one comparison in forty may say that it is below, as with a fixed number of
    seeds, and 19 of 20 intervals hold it."""
    random, runs, met, inside = np.random.default_rng(11), 3000, 0, 0
    for _ in range(runs):
        values = list(random.normal(margin, 1.0, most))
        looks = (interval(values[:n], adding(margin)) for n in range(2, most + 1))
        found = next(each for each in looks if each.sharp(margin) or each.seeds == most)
        met += found.verdict(margin) == "met"
        inside += found.lower < margin < found.upper
    assert met / runs < 0.03
    assert inside / runs > 0.945


def test_verdicts() -> None:
    found = paired({0: 1.010, 1: 1.012, 2: 1.011, 9: 5.0}, {0: 1.0, 1: 1.0, 2: 1.0})
    assert found is not None
    assert found.seeds == 3
    assert found.mean == pytest.approx(1.1)
    assert found.half_width == pytest.approx(4.30265 * 0.1 / math.sqrt(3), rel=1e-4)
    assert (found.verdict(2.0), found.verdict(0.5), found.verdict(1.1)) == ("met", "not met", "undecided")
    assert found.sharp(1.0)
    assert not found.sharp(0.4)
    assert not interval([1.0, 1.0]).sharp(1.0)  # two that happen to be alike
    pleasant = [-1.0, -2.0, -1.5, -1.2]
    assert interval(pleasant).verdict(0) == "met"
    added = interval(pleasant, adding(0))  # who looks after every seed finds something sooner or later
    assert (added.verdict(0), added.sharp(0)) == ("undecided", False)
    assert interval([*pleasant, -1.4], adding(0)).sharp(0)
    assert not interval([-1.0]).sharp(0)
    one = paired({0: 1.0}, {0: 2.0})
    assert one is not None
    assert one.verdict(1.0) == "undecided"  # one seed decides nothing, however good it looks
    assert paired({0: 1.0}, {1: 1.0}) is None


# ---------------------------------------------------------------------- links


def test_a_round_without_overlap_stops_training_for_its_transfer() -> None:
    link = Link.parse("8mbit, 50ms")
    transfers = [Transfer(10, 0, 2_000_000), Transfer(20, 0, 2_000_000)]
    assert wall_times([5, 10, 15, 20], transfers, 0.1, link, 1) == pytest.approx([0.5, 3.1, 3.6, 6.2])


def test_a_transfer_hides_behind_the_steps_of_its_overlap() -> None:
    link = Link.parse("8mbit,0ms")
    assert wall_times([10, 12, 20], [Transfer(10, 5, 400_000)], 0.1, link, 1) == pytest.approx([1.0, 1.2, 2.0])
    # 1.0 s of transfer behind 0.5 s of steps: what is left over stops training at the end of the overlap
    assert wall_times([10, 14, 15, 20], [Transfer(10, 5, 1_000_000)], 0.1, link, 1) == pytest.approx(
        [1.0, 1.4, 2.0, 2.5]
    )
    # the run is over when the last transfer is
    assert wall_times([10], [Transfer(10, 5, 1_000_000)], 0.1, link, 1) == pytest.approx([2.0])


def test_what_goes_to_nobody_takes_no_time() -> None:
    """Results of a lone peer once had such transfers."""
    assert wall_times([20], [Transfer(10, 0, 0), Transfer(20, 0, 0)], 0.1, Link.parse("8mbit,50ms"), 5) == [2.0]


def test_transfers_share_the_link() -> None:
    found = wall_times([20], [Transfer(10, 10, 1_000_000), Transfer(11, 9, 1_000_000)], 0.1, Link.parse("8mbit,0ms"), 0)
    assert found == pytest.approx([3.0])


@given(st.lists(st.builds(Transfer, st.integers(0, 50), st.integers(0, 2), st.integers(0, 2))))
def test_packed_transfers_are_the_same(transfers: list[Transfer]) -> None:
    ordered = sorted(transfers)
    assert unpack_transfers(pack_transfers(ordered)) == ordered


def test_even_transfers_take_one_entry() -> None:
    assert pack_transfers([Transfer(30 * k, 2, 99) for k in range(1, 100)]) == [[30, 2, 99, 99, 30]]


@pytest.mark.parametrize("text", ["20", "20mbit", "fast,1ms", "0mbit,1ms", "1.2.3mbit,1ms"])
def test_links_that_are_none_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="20mbit,50ms"):
        Link.parse(text)


# ---------------------------------------------------------------------- scenarios and studies


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"speeds": [1, 2]}, "specifies 2 peers"),
        ({"method": "data-parallel", "speeds": [1, 1, 1, 2]}, "does not support speeds"),
        ({"speed": 0.5}, "did you mean 'speeds'"),
        ({"real": True, "speeds": [1, 1, 1, 2]}, "real nodes do not support speeds .the nodes of one machine"),
        ({"real": True, "method": "data-parallel"}, "not support real"),
        ({"again": 1}, "set data_seed instead"),
        ({"step_time": 0}, "step_time: expected more than 0"),
    ],
)
def test_circumstances_that_contradict_each_other_are_refused(table: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Scenario.of(table, "row 'x'")


def test_a_study_is_read(manifest: Manifest, tmp_path: Path) -> None:
    path = tmp_path / "study.toml"
    path.write_text(
        "tokens = 5000\nseeds = 2\nmax_seeds = 7\nmargin = 1.5\n"
        "[scenario]\npeers = 3\n"
        '[[row]]\nname = "a"\n'
        '[[row]]\nname = "b"\nmanifest = {codec = {name = "int4"}, round = {inner_steps = 20}}\n'
        "scenario = {data_seed = 5}\n"
        '[row.sweep]\n"outer.lr" = [0.5, 1.0]\n"scenario.rate" = [1, 2, 4]\n'
        '[[row]]\nname = "c"\nagainst = "b"\nmargin = 3\nscenario = {method = "data-parallel"}\n'
    )
    study = read_study(path, manifest, {"peers": 4})
    assert (study.tokens, study.seeds, study.max_seeds) == (5000, 2, 7)
    a, b, c = study.rows
    assert (a.against, a.margin, b.against, b.margin, c.against, c.margin) == (None, None, "a", 1.5, "b", 3)
    assert a.scenario.peers == b.scenario.peers == c.scenario.peers == 3
    assert (b.manifest.codec.name, b.manifest.round.inner_steps) == ("int4", 20)
    # what follows from the inner steps has followed
    assert b.manifest.round.weight_cap == 2 * a.manifest.round.weight_cap
    points = [(v.manifest.outer.lr, v.scenario.rate) for v in b.variants()]
    assert points == [(0.5, 1), (0.5, 2), (0.5, 4), (1.0, 1), (1.0, 2), (1.0, 4)]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "at least one"),
        ("[[rows]]\n", "did you mean 'row'"),
        ('[[row]]\nname = "a"\n[[row]]\nname = "a"\n', "two rows"),
        ('[[row]]\nname = "a"\nagainst = "z"\n', "no row 'z'"),
        ('[[row]]\nname = "a"\nmanifest = {outer = {lr = -1}}\n', "outer.lr"),
        ('[[row]]\nname = "a"\nscenario = {peers = 1}\n', "quorum"),
        ('[manifest.round]\nby = "time"\nevery = 60\ngrace = 0.0\n[[row]]\nname = "a"\n', "set --step-time"),
        ('[[row]]\nname = "a"\n[row.sweep]\nlr = [1]\n', "table.key"),
        ('[[row]]\nname = "a"\n[row.sweep]\n"outer.speed" = [1]\n', "speed"),
        ('[[row]]\nname = "a"\n[[row]]\nname = "b"\nmargin = -1\n', "0 for better than"),
        ('[[row]]\nname = "a"\nmargin = 1\n', "specify one with against"),
        ("= 3", "not a TOML file"),
    ],
)
def test_studies_that_cannot_be_are_refused_by_name(
    manifest: Manifest, tmp_path: Path, text: str, message: str
) -> None:
    path = tmp_path / "study.toml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=message) as error:
        read_study(path, manifest, {"peers": 4})
    assert str(path) in str(error.value)


@pytest.mark.parametrize(
    ("row", "rules"),
    [
        ("int8", {}),
        ("carry, τ = 1", {}),
        ("speeds 1:1:2:4, equal weights", {"weights": "equal"}),
        ("overwrite, τ = H/4", {}),
    ],
)
def test_results_of_before_are_found(row: str, rules: dict[str, Any]) -> None:
    """A field that a manifest did not have then changes no key where it has its usual value; weights and averages,
    which were circumstances, are looked for as such."""
    record = next(r for r in map(json.loads, RECORDED.read_text().splitlines()) if r["row"] == row)
    told = record["manifest"] | {"name": "recorded", "access": {"admit": "open", "peers": []}}
    then = Manifest.from_dict(told | {"round": told["round"] | rules})
    scenario = {k: v for k, v in record["scenario"].items() if k not in ("weights", "average", "budget")}
    wanted = Job(Row(row, then, Scenario.of(scenario, row)), record["seed"], under_todays_rules(then))
    stored = StoredRuns([record], DEFAULT_LINK)
    assert stored.find(wanted) is record
    assert stored.find(replace(wanted, manifest=wanted.manifest.replace(outer={"lr": 0.1}))) is None
    assert stored.find(replace(wanted, manifest=wanted.manifest.replace(budget={"rounds": 999}))) is None


def test_any_code_finds_runs_of_earlier_formats(manifest: Manifest, tmp_path: Path) -> None:
    """Manifests of those are refused, so no row could ask for them in another way."""
    wanted = job(Row("a", changed(manifest, {"codec": {"name": "sparse"}}), Scenario()), 0, None)
    before = wanted.describe()
    before["manifest"]["codec"]["version"] = 1
    results = Results(tmp_path)
    results.add({"key": "1", **before, "loss": 1.0})
    assert _finder(results, CompareOptions())(wanted) is None
    assert _finder(results, CompareOptions(any_code=True))(wanted) == results.found["1"]
    results.add({"key": "2", **wanted.describe(), "loss": 2.0})
    assert _finder(results, CompareOptions(any_code=True))(wanted) == results.found["2"]


def test_what_was_set_by_hand_stays(manifest: Manifest) -> None:
    by_hand = manifest.replace(round={"weight_cap": 12345})
    assert changed(by_hand, {"round": {"inner_steps": 20}}).round.weight_cap == 12345
    assert changed(manifest, {"round": {"inner_steps": 20}}).round.weight_cap == 2 * manifest.round.weight_cap
    sparse = changed(manifest, {"codec": {"name": "sparse"}})
    assert (sparse.codec.version, changed(sparse, {"codec": {"name": "int4"}}).codec.version) == (2, 1)


def test_a_changed_preset_or_text_changes_what_is_trained(tmp_path: Path) -> None:
    """A study's row, of a manifest in which both are written out."""
    base = new_manifest("base", model={"context": 64})
    tiny = changed(base, {"model": {"preset": "tiny"}})
    assert tiny.state.parameters == new_manifest("base", preset="tiny").state.parameters
    assert tiny.model["context"] == 64, "which was chosen by hand"
    (tmp_path / "text").write_text("some text of one's own, " * 400)
    other = changed(base, {"data": {"source": "text", "path": str(tmp_path / "text")}})
    assert other.data["files"] == new_manifest("other", data=tmp_path / "text").data["files"]


def test_what_is_late_follows_the_rounds_in_flight(manifest: Manifest) -> None:
    """It cannot be shortened where several are in flight, and manifests with such rounds can be changed, too."""
    several = changed(manifest, {"round": {"fragments": 3, "overlap": 8}})
    assert (manifest.round.stale, several.round.stale) == ("shorten", "keep")
    assert changed(several, {"outer": {"lr": 0.5}}).round.stale == "keep"
    assert changed(several, {"round": {"overlap": 0}}).round.stale == "shorten"
    by_hand = changed(several, {"round": {"stale": "drop", "max_age": 1}})
    assert changed(by_hand, {"round": {"overlap": 0}}).round.stale == "drop"
    assert job(Row("a", several, Scenario()), 1, None).manifest.round.stale == "keep"


def test_seeds_change_the_start_and_the_text(manifest: Manifest) -> None:
    row = Row("a", manifest, Scenario())
    zero, one = job(row, 0, None), job(row, 1, None)
    assert zero.manifest.state.theta0 == manifest.state.theta0 != one.manifest.state.theta0
    assert zero.manifest.budget.rounds == 5
    other = job(aa_row(row), 0, None)
    assert other.manifest.state.theta0 == zero.manifest.state.theta0
    assert len({each.key("code") for each in (zero, one, other)} | {zero.key("other code")}) == 4
    # names, signatures and what only a network knows are no part of what is trained
    same = manifest.replace(name="other", round={"silence": 9.0, "max_lease": 999, "max_group": 4})
    assert job(Row("b", same, Scenario()), 0, None).key("") == zero.key("")
    for change in ({"outer": {"lr": 0.5}}, {"round": {"max_group": 3}}, {"round": {"overlap": 2}}):
        assert job(Row("b", manifest.replace(**change), Scenario()), 0, None).key("") != zero.key("")


def test_budgets(manifest: Manifest) -> None:
    def rounds(tokens: int, **scenario: Any) -> tuple[int, int]:
        found = job(Row("a", manifest, Scenario.of(scenario, "")), 0, tokens)
        return found.manifest.budget.rounds, found.tokens

    step = 2 * 32
    whole = 4 * 10 * step
    assert rounds(8 * whole, peers=4) == (8, 8 * whole)
    assert rounds(8 * whole, peers=2) == (16, 8 * whole)
    # a quorum of two: rounds end when the second fastest is ready
    assert round_ticks(Scenario(speeds=(1, 1, 2, 4)), manifest.round, 256) == 5
    assert rounds(8 * whole, speeds=[1, 1, 2, 4]) == (8, 8 * whole)
    assert rounds(8 * whole, method="data-parallel") == (8, 8 * whole)
    with pytest.raises(UsageError, match="less than one round"):
        rounds(100)
    # groups of two of four peers: twice the rounds
    small = manifest.replace(round={"max_group": 2})
    found = job(Row("a", small, Scenario()), 0, 8 * whole)
    assert (found.manifest.budget.rounds, found.tokens) == (16, 8 * whole)


@pytest.mark.parametrize("tokens", [None, 12 * 4 * 10 * 64])
@pytest.mark.parametrize("common", [{}, {"peers": 8}, {"speeds": [1, 1, 2, 4]}])
def test_rows_have_the_budget_of_the_row_they_are_compared_with(
    manifest: Manifest, tmp_path: Path, common: dict[str, Any], tokens: int | None
) -> None:
    """The same tokens, whatever their manifests say, and whoever takes part."""
    (tmp_path / "m.toml").write_text(manifest.replace(budget={"rounds": 6}).to_toml())
    circumstances = "".join(f"{key} = {json.dumps(value)}\n" for key, value in common.items())
    (tmp_path / "study.toml").write_text(
        f"[scenario]\n{circumstances}"
        """[[row]]
        name = "a"
        [[row]]
        name = "longer rounds"
        manifest = { round = { inner_steps = 30 }, budget = { rounds = 50 } }
        [[row]]
        name = "fewer"
        against = "longer rounds"
        scenario = { peers = 2, speeds = [] }
        """
    )
    options = CompareOptions((tmp_path / "m.toml",), tmp_path / "study.toml", tokens=tokens, aa=False)
    a, longer, fewer = (job(row, 0, tokens) for row in chosen(read(options), options))
    assert a.manifest.budget.rounds == 6 or tokens
    assert a.tokens == longer.tokens == fewer.tokens


def test_sweeps_have_equal_tokens(manifest: Manifest, tmp_path: Path) -> None:
    (tmp_path / "m.toml").write_text(manifest.replace(budget={"rounds": 6}).to_toml())
    (tmp_path / "study.toml").write_text('[[row]]\nname = "a"\n[row.sweep]\n"round.inner_steps" = [5, 10, 30]\n')
    options = CompareOptions((tmp_path / "m.toml",), tmp_path / "study.toml", aa=False)
    (row,) = chosen(read(options), options)
    assert [job(variant, 0, None).manifest.budget.rounds for variant in row.variants()] == [12, 6, 2]


# ---------------------------------------------------------------------- what is run, and what it says


def results_of(losses: Mapping[tuple[str, int], float | None]) -> Any:
    """Answers for jobs by row name (with the swept rate, if any) and seed; they take part as finished."""
    asked: list[tuple[str, int]] = []

    def find(wanted: Job) -> Mapping[str, Any] | None:
        rate = wanted.row.chosen.get("scenario.rate")
        name = (wanted.row.name if rate is None else f"{wanted.row.name}@{rate:g}", wanted.seed)
        asked.append(name)
        if name not in losses:
            return None
        return {
            "loss": losses[name],
            "tokens": 10,
            "bytes": 20,
            "commits": 2,
            "voids": 0,
            "lost": 0,
            "commit": "c",
            "code": "d",
            "step_seconds": 0.01,
            "cpu_seconds": 1.0,
            "transfers": [[5, 0, 1000, 1, 0]],
            "curve": [{"tick": 5, "tokens": 10, "bytes": 20, "loss": losses[name]}],
        }

    return find


def names(jobs: list[Job]) -> list[tuple[str, int]]:
    return [(wanted.row.name, wanted.seed) for wanted in jobs]


def test_sweeps_come_first_and_the_best_point_is_used(manifest: Manifest) -> None:
    rows = [Row("a", manifest, Scenario()), Row("b", manifest, Scenario(), "a", 1.0, sweep={"scenario.rate": (1, 2)})]
    terms = Terms(None, 2, 0)
    _, jobs = survey(rows, terms, results_of({}))
    assert names(jobs)[:2] == [("b", SWEEP_SEED), ("b", SWEEP_SEED)]
    assert ("a", 0) in names(jobs)
    assert ("b", 0) not in names(jobs)
    done: dict[tuple[str, int], float | None] = {("b@1", SWEEP_SEED): 2.0, ("b@2", SWEEP_SEED): 1.9}
    _, jobs = survey(rows, terms, results_of(done))
    assert names(jobs) == [("a", 0), ("b", 0), ("a", 1), ("b", 1)]
    assert all(wanted.row.chosen == {"scenario.rate": 2} for wanted in jobs if wanted.row.name == "b")
    done[("b@2", SWEEP_SEED)] = None
    _, jobs = survey(rows, terms, results_of(done))
    assert all(wanted.row.chosen == {"scenario.rate": 1} for wanted in jobs if wanted.row.name == "b")


def test_the_reference_on_other_text_has_what_its_sweep_chose(manifest: Manifest) -> None:
    swept = Row("a", manifest, Scenario(), sweep={"outer.lr": (0.2, 0.9)})
    rows, terms = [swept, aa_row(swept)], Terms(None, 1, 0)
    done: dict[str, float] = {}

    def find(wanted: Job) -> Mapping[str, Any] | None:
        return {"loss": done[wanted.key("")]} if wanted.key("") in done else None

    _, jobs = survey(rows, terms, find)
    assert names(jobs) == [("a", SWEEP_SEED)] * 2, "what it is to repeat is not known yet"
    done |= {wanted.key(""): 2 - wanted.manifest.outer.lr for wanted in jobs}
    _, jobs = survey(rows, terms, find)
    assert names(jobs) == [("a", 0), ("a (A/A)", 0)]
    assert [wanted.manifest.outer.lr for wanted in jobs] == [0.9, 0.9]
    assert jobs[1].row.scenario.data_seed


def test_seeds_are_added_until_the_interval_is_narrow_or_the_budget_spent(manifest: Manifest) -> None:
    rows = [Row("a", manifest, Scenario()), Row("b", manifest.replace(outer={"lr": 0.5}), Scenario(), "a", 1.0)]
    done: dict[tuple[str, int], float | None] = {("a", 0): 2.0, ("a", 1): 2.0, ("b", 0): 2.0, ("b", 1): 2.05}
    _, jobs = survey(rows, Terms(None, 2, 0), results_of(done))
    assert jobs == []
    _, jobs = survey(rows, Terms(None, 2, 4), results_of(done))
    assert names(jobs) == [("a", 2), ("b", 2)]
    done[("b", 1)] = 2.001
    done |= {("a", 2): 2.0, ("b", 2): 2.0}
    lines, jobs = survey(rows, Terms(None, 2, 4), results_of(done))
    assert jobs == []
    assert lines[1].verdict == "met"
    # wider than of as many seeds that were asked for at once
    fixed, _ = survey(rows, Terms(None, 3, 3), results_of(done))
    widths = [found[1].difference.half_width for found in (lines, fixed) if found[1].difference]
    assert widths[0] / widths[1] == pytest.approx(t_quantile(0.99, 2) / t_quantile(0.975, 2))


@pytest.mark.slow
@pytest.mark.parametrize(("noise", "made"), [(0.1, 7), (0.0001, 3)])
def test_seeds_are_added_until_the_interval_is_narrow_or_they_are_spent(
    manifest: Manifest, noise: float, made: int
) -> None:
    rows = [Row("a", manifest, Scenario()), Row("b", manifest, Scenario(), "a", 1.0)]
    done: dict[tuple[str, int], float | None] = {}
    while jobs := survey(rows, Terms(None, 2, 7), results_of(done))[1]:
        done |= {
            (job.row.name, job.seed): 2.0 + (noise * (-1) ** job.seed if job.row.name == "b" else 0.0) for job in jobs
        }
    assert sorted(done) == [(name, seed) for name in "ab" for seed in range(made)]


def test_references_get_the_seeds_of_their_rows_while_a_sweep_is_open(manifest: Manifest) -> None:
    """Each row is compared on all of its seeds, over however many rows; and the table says where it is not yet."""
    slower, rate = manifest.replace(outer={"lr": 0.5}), {"scenario.rate": (1.0, 2.0)}
    rows = [
        Row("a", manifest, Scenario(), seeds=1),
        Row("b", slower, Scenario(), "a", seeds=1),
        Row("c", manifest.replace(outer={"lr": 0.4}), Scenario(), "b", 0, seeds=3),
        Row("open", manifest, Scenario(), "a", sweep=rate),
    ]
    done: dict[tuple[str, int], float | None] = {(name, seed): 2.0 + seed for name in "ac" for seed in range(3)}
    done |= {("b", 0): 2.1, ("b", 1): 3.1, ("open@1", SWEEP_SEED): 2.0}
    lines, jobs = survey(rows, Terms(None, 1, 0), results_of(done))
    assert names(jobs) == [("open", SWEEP_SEED), ("b", 2)]
    assert [line.planned for line in lines] == [3, 3, 3, 1]
    a, b, c, swept = (reports.cells(e) for e in reports.build(lines, Link.parse("20mbit,50ms"), None)["rows"])
    assert (a[1], b[1], c[1], swept[1]) == ("3", "2 of 3", "3", "sweep: 1 of 2")
    assert c[6].endswith("(2 of 3 seeds)")
    assert "seeds" not in b[6]


def test_a_diverged_run_is_no_success(manifest: Manifest) -> None:
    rows = [Row("a", manifest, Scenario()), Row("b", manifest.replace(outer={"lr": 0.5}), Scenario(), "a", 1.0)]
    lines, jobs = survey(rows, Terms(None, 1, 5), results_of({("a", 0): 2.0, ("b", 0): None}))
    assert jobs == []
    assert lines[1].verdict == "not met"
    text = reports.markdown(reports.build(lines, Link.parse("20mbit,50ms"), None))
    assert "diverged" in text


def test_a_diverged_seed_leaves_the_others_in_the_table(manifest: Manifest) -> None:
    """Of such a run nothing is known but that."""
    found = results_of({("a", 0): 2.0, ("a", 1): None})

    def find(wanted: Job) -> Mapping[str, Any] | None:
        result = found(wanted)
        return {"loss": None, "commit": "c", "code": "d"} if result and result["loss"] is None else result

    lines, _ = survey([Row("a", manifest, Scenario())], Terms(None, 2, 0), find)
    entry = reports.build(lines, Link.parse("20mbit,50ms"), None)["rows"][0]
    assert reports.cells(entry)[1:5] == ["2", "10", "2", "2.0000 diverged"]


def test_tables_say_what_is_known(manifest: Manifest, tmp_path: Path) -> None:
    rows = chosen(
        Study((Row("a", manifest, Scenario()), Row("b", manifest.replace(outer={"lr": 0.5}), Scenario(), "a", 1.0))),
        CompareOptions(baseline=True, rates=(1.0,)),
    )
    assert [row.name for row in rows] == ["a", "data-parallel", "a (A/A)", "b"]
    done: dict[tuple[str, int], float | None] = {}
    for seed in range(3):
        done |= {("a", seed): 2.0, ("data-parallel", seed): 1.9, ("a (A/A)", seed): 2.0 + 0.01 * seed}
    done |= {("b", 0): 2.1, ("b", 1): 2.11}
    lines, jobs = survey(rows, Terms(None, 3, 0), results_of(done))
    assert names(jobs) == [("b", 2)]
    report = reports.build(lines, Link.parse("20mbit,50ms"), None)
    reports.write(report, tmp_path)
    table = (tmp_path / "compare.md").read_text()
    assert "| b | 2 of 3 | 10 | 2 | 2.1050 | a | +5.25 % ± 3.18 | 1 % | not met |" in table
    assert "| a (A/A) | 3 | 10 | 2 | 2.0100 | a | +0.50 % ± 1.24 |" in table
    assert "| data-parallel | 3 | 10 | 2 | 1.9000 | a | -5.00 % ± 0.00 |" in table
    entry = json.loads((tmp_path / "compare.json").read_text())["rows"][0]
    assert entry["wall_seconds"] == pytest.approx(5 * 0.01 + 1000 / 2.5e6 + 5 * 0.1)


@pytest.mark.parametrize(("best", "told"), [(0.5, True), (1.0, False), (2.0, True)])
def test_a_best_point_at_the_end_of_its_sweep_is_told(manifest: Manifest, best: float, told: bool) -> None:
    rows = [Row("a", manifest, Scenario()), Row("b", manifest, Scenario(), "a", sweep={"outer.lr": (0.5, 1.0, 2.0)})]

    def find(wanted: Job) -> Mapping[str, Any] | None:
        lr = wanted.row.chosen.get("outer.lr", 1.0)
        return results_of({(wanted.row.name, wanted.seed): 2.0 + abs(lr - best)})(wanted)

    lines, _ = survey(rows, Terms(None, 1, 0), find)
    note = reports.notes(reports.build(lines, Link.parse("20mbit,50ms"), None))
    assert (f"range of: b (lr {best:g}): outer.lr." in note) is told


def test_the_baseline_is_swept_and_has_no_circumstances(manifest: Manifest) -> None:
    row = baseline_row(Row("a", manifest, Scenario(speeds=(1, 1, 2, 4))), (0.5, 1.0), None)
    assert row.scenario.speeds == ()
    assert len(row.variants()) == 2


def test_the_steps_of_the_baseline_take_as_long(manifest: Manifest, tmp_path: Path) -> None:
    """On the same machines; its own step time changes only what the table says of wall time."""
    rows = '[scenario]\nstep_time = 0.5\n[[row]]\nname = "a"\n[[row]]\nname = "b"\nscenario.method = "data-parallel"\n'
    (tmp_path / "study.toml").write_text(rows)
    (tmp_path / "m.toml").write_text(manifest.to_toml())
    options = CompareOptions((tmp_path / "m.toml",), tmp_path / "study.toml", baseline=True, rates=(1.0,), aa=False)
    found = chosen(read(options), options)
    assert [row.scenario.step_time for row in found] == [0.5] * 3
    for rules in ({}, {"by": "time", "every": 13, "grace": 0.0}):
        row = Row("b", changed(manifest, {"round": rules}), Scenario(method="data-parallel"))
        timed = Row("b", row.manifest, Scenario(method="data-parallel", step_time=0.5))
        assert job(row, 0, None).key("") == job(timed, 0, None).key("")


@pytest.mark.parametrize("tokens", [None, 40_000])
@pytest.mark.parametrize(
    ("rules", "circumstances"),
    [
        ({}, {}),
        ({}, {"speeds": (1, 2, 2, 4)}),
        ({"quorum": 3}, {"speeds": (1, 2, 2, 4)}),
        ({"by": "tokens", "every": 7 * 256, "grace": 0.0}, {}),
        ({"by": "tokens", "every": 7 * 256, "grace": 0.0}, {"real": True}),
        ({"by": "tokens", "every": 7 * 256, "grace": 0.0, "fragments": 2, "packing": "strided"}, {}),
        ({"by": "time", "every": 13, "grace": 0.0, "overlap": 2}, {"step_time": 1.0}),
        ({"by": "time", "every": 3, "grace": 0.0}, {"step_time": 1.5}),
    ],
)
def test_the_baseline_has_the_tokens_of_its_reference(
    manifest: Manifest, rules: dict[str, Any], circumstances: dict[str, Any], tokens: int | None
) -> None:
    row = Row("a", changed(manifest, {"round": rules}), Scenario(**circumstances))
    theirs = job(row, 0, tokens)
    own = job(baseline_row(row, (1.0,), tokens), 0, tokens)
    assert abs(own.tokens - theirs.tokens) < 256  # a step of everybody is not divided


def test_the_baseline_has_no_outer_steps(manifest: Manifest) -> None:
    """Its rounds, of H steps, may be fewer than those over which the reference takes its momentum."""
    rules = {"by": "tokens", "every": 2 * 256, "grace": 0.0}
    row = Row(
        "a", changed(manifest, {"round": rules, "outer": {"optimizer": "delayed-nesterov", "period": 4}}), Scenario()
    )
    assert job(baseline_row(row, (1.0,), None), 0, None).ticks == job(row, 0, None).ticks


def test_the_baseline_goes_on_from_no_overlap(manifest: Manifest) -> None:
    rules = {"overlap": 3, "merge": "eager", "eager": 0.7}
    row = Row("a", changed(manifest, {"round": rules}), Scenario(peers=2, speeds=(1, 0.5)))
    assert job(baseline_row(row, (1.0,), None), 0, None).manifest.round.merge == "carry"


def test_rows_that_are_added_need_their_names(manifest: Manifest) -> None:
    rows = (
        Row("a", manifest, Scenario()),
        Row("data-parallel", manifest, Scenario()),
        Row("a (A/A)", manifest, Scenario()),
    )
    with pytest.raises(ConfigError, match="--baseline adds a row 'data-parallel'"):
        chosen(Study(rows), CompareOptions(baseline=True, aa=False))
    with pytest.raises(ConfigError, match=r"--aa adds a row 'a \(A/A\)'"):
        chosen(Study(rows), CompareOptions())
    assert len(chosen(Study(rows), CompareOptions(aa=False))) == 3


def test_no_baseline_for_real_nodes_whose_rounds_go_by_time(manifest: Manifest) -> None:
    row = Row("a", changed(manifest, {"round": {"by": "time", "every": 60, "grace": 0.0}}), Scenario(real=True))
    with pytest.raises(UsageError, match="not known in advance"):
        baseline_row(row, (1.0,), 40_000)


def test_real_nodes_and_simulated_peers_in_one_study(manifest: Manifest, tmp_path: Path) -> None:
    simulated, real = Scenario(), Scenario(real=True)
    rows = [Row("a", manifest, simulated), Row("a, real", manifest, real, "a"), aa_row(Row("a, real", manifest, real))]
    assert rows[2].scenario.again == 1
    keys = [job(row, 0, None).key("") for row in rows]
    assert len(set(keys)) == 3
    # Silence means something to them, and a checkpoint more or less does not.
    other = manifest.replace(state={"checkpoint_every": 3})
    assert job(Row("b", other, real), 0, None).key("") == keys[1]
    assert job(Row("b", other.replace(round={"silence": 9.0}), real), 0, None).key("") != keys[1]
    lines, _ = survey(rows, Terms(None, 1, 0), results_of({("a", 0): 2.0, ("a, real", 0): 2.1}))
    for line in lines[1:2]:
        for result in line.results.values():
            result["curve"][0]["seconds"], result["utilisation"] = 7.0, 0.9  # type: ignore[index]
    report = reports.build(lines, Link.parse("20mbit,50ms"), 0.5)
    assert [entry.get("wall_seconds") for entry in report["rows"]] == [pytest.approx(5 * 0.5 + 0.5004), 7.0, None]
    assert report["rows"][1]["utilisation"] == [0.9]
    assert "by real nodes: a, real, a, real (A/A);" in reports.notes(report)


def test_curves_of_real_nodes_are_averaged_where_all_seeds_have_them(manifest: Manifest) -> None:
    def find(wanted: Job) -> dict[str, Any]:
        steps = (1, 2, 3, 5) if wanted.seed == 0 else (1, 3, 5)
        points = [{"outer_step": s, "seconds": s + wanted.seed, "tokens": s, "bytes": s, "loss": 9 - s} for s in steps]
        return {"loss": 4.0, "step_seconds": 1.0, "curve": points}

    lines, _ = survey([Row("a", manifest, Scenario(real=True))], Terms(None, 2, 0), find)
    found = curve(lines[0], None, Link.parse("20mbit,50ms"))
    expected = {"loss": [8, 6, 4], "tokens": [1, 3, 5], "bytes": [1, 3, 5], "seconds": [1.5, 3.5, 5.5]}
    assert found == expected


def test_the_wall_time_is_that_of_the_ends(manifest: Manifest) -> None:
    """Seeds may have fewer points, where rounds come to nothing: then ends do not stand at one place of the curves."""

    def find(wanted: Job) -> dict[str, Any]:
        ticks = (10, 20, 30, 40) if wanted.seed == 0 else (20, 40)
        points = [{"tick": t, "tokens": t, "bytes": 0, "loss": 9 - t / 10} for t in ticks]
        return {"loss": 5.0, "step_seconds": 1.0, "transfers": [], "curve": points}

    lines, _ = survey([Row("a", manifest, Scenario())], Terms(None, 2, 0), find)
    found = curve(lines[0], 1.0, Link.parse("20mbit,50ms"))
    assert {key: values[-1] for key, values in found.items()} == {"loss": 5, "tokens": 40, "bytes": 0, "seconds": 40}


def test_real_nodes_for_all_rows_that_do_not_say_otherwise(manifest: Manifest, tmp_path: Path) -> None:
    path, study = tmp_path / "m.toml", tmp_path / "study.toml"
    path.write_text(manifest.to_toml())
    found = chosen(read(CompareOptions(manifests=(path,), real=True)), CompareOptions(baseline=True))
    assert [row.scenario.real for row in found] == [True, False, True], "data-parallel training is simulated"
    study.write_text('[[row]]\nname = "a"\n[[row]]\nname = "b"\nscenario.real = false\nscenario.data_seed = 5\n')
    found = list(read(CompareOptions(manifests=(path,), study=study, real=True)).rows)
    assert [row.scenario.real for row in found] == [True, False]
    study.write_text('[[row]]\nname = "a"\n[[row]]\nname = "b"\nscenario.data_seed = 5\n')
    with pytest.raises(ConfigError, match="row 'b': real nodes do not support data_seed"):
        read(CompareOptions(manifests=(path,), study=study, real=True))


def test_command_lines_that_make_no_sense_are_refused(manifest: Manifest, tmp_path: Path) -> None:
    path = tmp_path / "m.toml"
    path.write_text(manifest.to_toml())
    with pytest.raises(UsageError, match="one or more manifests"):
        read(CompareOptions())
    with pytest.raises(ManifestError, match="no manifest at"):
        read(CompareOptions(manifests=(tmp_path / "none.toml",)))
    rows = '[[row]]\nname = "a"\n[[row]]\nname = "b"\n[[row]]\nname = "c"\nmargin = 0\n'
    (tmp_path / "study.toml").write_text(rows)
    found = read(CompareOptions(manifests=(path,), study=tmp_path / "study.toml", margin=2.0)).rows
    assert [row.margin for row in found] == [None, 2.0, 0]
    study = read(CompareOptions(manifests=(path,), margin=2.0))
    assert [row.name for row in study.rows] == ["m"]
    with pytest.raises(UsageError, match="matches no row"):
        chosen(study, CompareOptions(only="zzz"))
    with pytest.raises(ConfigError, match="two rows"):
        read(CompareOptions(manifests=(path, path)))


def test_rows_of_different_text_are_not_compared(manifest: Manifest, tmp_path: Path) -> None:
    (tmp_path / "text").mkdir()
    (tmp_path / "text" / "easy.txt").write_text("aaaa" * 5000)
    other = new_manifest("other", data=tmp_path / "text", model=SMALL, inner_steps=10, batch=2, rounds=5)
    paths = tmp_path / "m.toml", tmp_path / "n.toml"
    for path, each in zip(paths, (manifest, other), strict=True):
        path.write_text(each.to_toml())
    with pytest.raises(ConfigError, match="row 'n' uses different training text from 'm'"):
        read(CompareOptions(manifests=paths, margin=1.0))
    assert len(read(CompareOptions(manifests=paths[:1])).rows) == 1


def test_a_manifest_whose_state_is_of_another_model_is_refused(manifest: Manifest, tmp_path: Path) -> None:
    path, study = tmp_path / "m.toml", tmp_path / "study.toml"
    study.write_text('base = "m.toml"\n[[row]]\nname = "a"\n')
    signed = manifest.sign(Ed25519Signer.generate())
    path.write_text(signed.to_toml().replace("ffn = 32", "ffn = 64"))
    for options in (CompareOptions(manifests=(path,)), CompareOptions(study=study)):
        with pytest.raises(ManifestError, match=r"m\.toml: state\.parameters: the model has \d+, found \d+; if you"):
            read(options)
    # What follows from the rest is computed, and the rounds are those that the comparison chooses.
    slow = manifest.replace(outer={"optimizer": "delayed-nesterov", "period": manifest.budget.rounds + 1})
    path.write_text(draft_text(slow).replace("ffn = 32", "ffn = 64"))
    for options in (CompareOptions(manifests=(path,)), CompareOptions(study=study)):
        assert read(options).rows[0].manifest.model["ffn"] == 64


def test_the_command_line_comes_before_what_a_study_says_of_all_rows(manifest: Manifest, tmp_path: Path) -> None:
    path, study = tmp_path / "m.toml", tmp_path / "study.toml"
    path.write_text(manifest.to_toml())
    rows = '[[row]]\nname = "a"\n[[row]]\nname = "b"\n[[row]]\nname = "c"\nmargin = 3\nscenario.peers = 2\n'
    study.write_text(f"margin = 1.0\n[scenario]\npeers = 3\n{rows}")

    def found(**options: Any) -> list[tuple[float | None, int]]:
        rows = read(CompareOptions(manifests=(path,), study=study, **options)).rows
        return [(row.margin, row.scenario.peers) for row in rows]

    assert found() == [(None, 3), (1.0, 3), (3, 2)]
    assert found(margin=5.0, peers=8) == [(None, 8), (5.0, 8), (3, 2)]
    study.write_text(rows)
    assert found(margin=5.0) == [(None, 4), (5.0, 4), (3, 2)]


def test_chosen_rows_come_with_all_that_they_are_compared_with(manifest: Manifest) -> None:
    rows = tuple(Row(name, manifest, Scenario(), against) for name, against in (("a", None), ("b", "a"), ("c", "b")))
    rows += (Row("d", manifest, Scenario(), "a"),)
    assert [row.name for row in chosen(Study(rows), CompareOptions(only="c"))] == ["a", "b", "c"]


# ---------------------------------------------------------------------- finished runs


def test_the_code_version_covers_linked_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a checkout, ``src/atoll`` links to the packages' folders."""
    for name in ("atoll", "node"):
        (tmp_path / name).mkdir()
    (tmp_path / "atoll/node").symlink_to(tmp_path / "node")
    monkeypatch.setattr(atoll, "__file__", str(tmp_path / "atoll/__init__.py"))
    before = code_version.__wrapped__()
    (tmp_path / "node/learner.py").write_text("RATE = 2")
    assert code_version.__wrapped__() != before


@pytest.mark.parametrize("end", ['{"key": "b", "lo', '{"key": "b", "lo\n', '{"key": "b", "loss": "\xff'])
def test_finished_runs_survive_and_half_a_line_does_not(tmp_path: Path, end: str) -> None:
    results = Results(tmp_path)
    results.add({"key": "a", "loss": 1.0})
    with results.path.open("ab") as file:
        file.write(end.encode("latin-1"))
    again = Results(tmp_path)
    assert again.found == {"a": {"key": "a", "loss": 1.0}}
    again.add({"key": "c", "loss": 2.0})
    again.add({"key": "d", "loss": 3.0})
    assert list(Results(tmp_path).found) == ["a", "c", "d"]


def test_a_last_line_that_lacks_its_end_alone_is_kept(tmp_path: Path) -> None:
    (tmp_path / "results.jsonl").write_text('{"key": "a"}')
    Results(tmp_path).add({"key": "b"})
    assert list(Results(tmp_path).found) == ["a", "b"]


def test_a_line_in_the_middle_that_is_no_result_is_named(tmp_path: Path) -> None:
    (tmp_path / "results.jsonl").write_text('{"key": "a"}\n{"ke\n{"key": "b"}\n')
    with pytest.raises(StateError, match="line 2"):
        Results(tmp_path)


def test_runs_are_kept_under_the_code_that_made_them(manifest: Manifest, tmp_path: Path) -> None:
    """Sources may change while a comparison runs. Then it ends when those that run have ended: what it plans with is no
    longer what is run."""
    jobs = [job(Row("a", manifest, Scenario()), seed, None) for seed in range(3)]
    codes = {jobs[0].key(code_version()): code_version(), jobs[1].key(code_version()): "newer"}
    result = {"loss": 2.0}

    class Ended:
        """A family whose children have ended as soon as they begin."""

        children: ClassVar[dict[str, Any]] = {}

        def start(self, name: str, folder: Path, *_: Any) -> Any:
            said = {"result": result, "code": codes[name], "commit": "c"}
            (folder / "output.log").write_text(json.dumps(said) + "\n")
            tail = SimpleNamespace(close=lambda: None)
            self.children[name] = SimpleNamespace(
                name=name, folder=folder, output=folder / "output.log", code=0, tail=tail
            )
            return self.children[name]

    results, interrupts = Results(tmp_path), SimpleNamespace(wait=lambda _: 0)
    runner = Runner(results, tmp_path, 1, Console(quiet=True), cast(Any, interrupts), cast(Any, Ended()), math.inf)
    with pytest.raises(StateError, match="have changed"):
        runner.run(jobs)
    assert set(results.found) == {jobs[0].key(code_version()), jobs[1].key("newer")}
    assert [record["code"] for record in results.found.values()] == [code_version(), "newer"]


@pytest.mark.parametrize("how", [{"run": False}, {"minutes": 0.0}])
def test_scripts_get_a_report_though_nothing_has_finished(
    manifest: Manifest, tmp_path: Path, capsys: pytest.CaptureFixture[str], how: dict[str, Any]
) -> None:
    path = tmp_path / "m.toml"
    path.write_text(manifest.to_toml())
    options = CompareOptions(manifests=(path,), out=tmp_path / "out", as_json=True, baseline=True, **how)
    assert run_compare(options) == 0
    out, err = capsys.readouterr()
    rows = [(row["name"], row["seeds"], row["loss"]) for row in json.loads(out)["rows"]]
    assert rows == [("m", [], None), ("data-parallel", [], None), ("m (A/A)", [], None)]
    assert "nothing has finished yet" in err


def test_what_there_is_can_be_looked_at_while_another_command_runs_the_rest(
    manifest: Manifest, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "m.toml").write_text(manifest.to_toml())
    options = CompareOptions((tmp_path / "m.toml",), out=tmp_path / "out", seeds=1, aa=False)
    options.out.mkdir()
    with _alone(options.out):
        with pytest.raises(StateError, match="another `atoll compare` is using"):
            run_compare(options)
        assert run_compare(replace(options, run=False)) == 0
    assert "nothing has finished yet" in capsys.readouterr().out


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("name", ["lock", "compare.md", "compare.png"])
def test_a_folder_that_cannot_be_written_to_is_no_defect(manifest: Manifest, tmp_path: Path, name: str) -> None:
    """(A folder in a file's place stands for missing permissions, which root has.)"""
    (tmp_path / "m.toml").write_text(manifest.to_toml())
    options = CompareOptions((tmp_path / "m.toml",), out=tmp_path / "out", seeds=1, aa=False, run=name == "lock")
    (options.out / name / "taken").mkdir(parents=True)
    wanted = job(read(options).rows[0], 0, None)
    Results(options.out).add({"key": wanted.key(code_version()), **results_of({("m", 0): 2.0})(wanted)})
    with pytest.raises(StateError, match=f"{options.out}.* choose another folder with --out"):
        run_compare(options)
