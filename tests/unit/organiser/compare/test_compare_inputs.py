"""``atoll compare`` shows results stored by format version 1, and refuses manifests that it cannot train."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.node.data.loader import open_samples
from atoll.node.models.catalog import spec_of
from atoll.organiser.compare.command import CompareOptions, chosen, read, run_compare
from atoll.organiser.compare.jobs import job
from atoll.organiser.compare.link import Link
from atoll.organiser.compare.rows import Row, changed
from atoll.organiser.compare.runner import Runner
from atoll.organiser.compare.scenario import Scenario
from atoll.organiser.compare.stored import StoredRuns
from atoll.organiser.compare.supported import read_manifest
from atoll.organiser.drafts.tables import Tables
from atoll.protocol.base.errors import ConfigError, ManifestError

# Written by the first release with: atoll compare float32.toml int4.toml --seeds 2 --no-aa --margin 5 --peers 2
RELEASED = Path(__file__).with_name("released")
STUDIES = Path(__file__).parents[4] / "docs/learning"


@pytest.fixture
def options(tmp_path, monkeypatch):
    """The command that wrote the released results, in a copy of its folder."""
    monkeypatch.chdir(tmp_path)
    Path("text").mkdir()
    for number in range(24):
        Path(f"text/{number}.txt").write_text("a reef around a lagoon " * 20 + f"{number}\n")
    manifests = tuple(Path(shutil.copy(RELEASED / name, name)) for name in ("float32.toml", "int4.toml"))
    Path("out").mkdir()
    shutil.copy(RELEASED / "results.jsonl", "out")
    return CompareOptions(manifests, seeds=2, aa=False, margin=5.0, peers=2, out=Path("out"), as_json=True)


@pytest.mark.slow
def test_released_results_give_the_released_report_with_any_code(options, capsys):
    assert run_compare(replace(options, any_code=True)) == 0
    out, err = capsys.readouterr()
    expected = json.loads((RELEASED / "compare.json").read_text())
    expected["rows"][1]["half_width_percent"] = pytest.approx(expected["rows"][1]["half_width_percent"], rel=1e-9)
    assert json.loads(out) == expected
    assert "--any-code" not in err
    assert Path("out/results.jsonl").read_bytes() == (RELEASED / "results.jsonl").read_bytes()


@pytest.mark.parametrize(("how", "effect"), [({"run": False}, "left out"), ({"minutes": 0.0}, "run again")])
def test_released_results_are_announced_without_any_code(options, capsys, how, effect):
    assert run_compare(replace(options, **how)) == 0
    first_line = capsys.readouterr().err.splitlines()[0]
    assert first_line.startswith("out/results.jsonl has 4 runs of this comparison from another version")
    assert first_line.endswith(f"Pass --any-code to use such runs; without it they are {effect}.")
    assert Path("out/results.jsonl").read_bytes() == (RELEASED / "results.jsonl").read_bytes()


@pytest.mark.slow
def test_a_run_that_was_stored_with_the_earlier_default_chunk_is_found(options):
    sizes = {"width": 96, "layers": 2, "heads": 3, "kv_heads": 3, "ffn": 256}
    demo = changed(read_manifest(options.manifests[0]), {"model": sizes})
    assert demo.state.chunk == 8192

    def job_with(chunk):
        return job(Row("a", changed(demo, {"state": {"chunk": chunk}}), Scenario(peers=2)), 1, None)

    record = job_with(4096).describe()
    stored = StoredRuns([record], Link.parse("10mbit,50ms"))
    assert [stored.find(job_with(chunk)) for chunk in (4096, 8192, 16384)] == [record, record, None]


def test_the_initial_digest_follows_the_seed_with_any_chunk(options):
    usual = read_manifest(options.manifests[0])
    own, seed = {"state": {"chunk": 1024}}, {"model": {"seed": 5}}
    assert changed(changed(usual, own), seed).state.theta0 == changed(usual, own | seed).state.theta0


def test_an_outdated_manifest_is_compared_under_todays_rules(options):
    manifest = read_manifest(options.manifests[1])
    assert not manifest.is_outdated
    assert (manifest.codec.name, manifest.round.inner_steps) == ("int4", 5)


def test_results_of_other_rows_are_not_announced(options, capsys):
    assert run_compare(replace(options, peers=3, run=False)) == 0
    assert "--any-code" not in capsys.readouterr().err


@pytest.mark.parametrize("place", ["manifest", "base", "study", "row"])
@pytest.mark.parametrize(
    ("setting", "named"),
    [
        ('model.source = "hf"', "model.source"),
        ('model.tokenizer = "gpt2"', "model.tokenizer"),
        ("model.lora_rank = 8", "model.lora_rank"),
        ('model.init_from = "old"', "model.init_from"),
        ('data.source = "parquet"', "'parquet'"),
    ],
)
def test_unsupported_manifests_are_refused_before_anything_starts(options, place, setting, named):
    Path("new.toml").write_text(f'protocol = 2\nname = "new"\n{setting}\n')
    row = '[[row]]\nname = "a"\n'
    studies = {
        "base": f'base = "new.toml"\n{row}',
        "study": f'base = "int4.toml"\nmanifest.{setting}\n{row}',
        "row": f'base = "int4.toml"\n{row}manifest.{setting}\n',
    }
    options = replace(options, manifests=(Path("new.toml"),), out=Path("fresh"))
    if place in studies:
        Path("study.toml").write_text(studies[place])
        options = replace(options, manifests=(), study=Path("study.toml"))
    with pytest.raises(ManifestError, match=f"^(new|study).toml: .*atoll compare .* only .*{named}; compare .*$"):
        run_compare(options)
    assert not Path("fresh").exists()


@pytest.mark.parametrize(
    ("setting", "replacement"),
    [
        ('manifest.round = { overlap = 2, merge = "overwrite" }', '"carry"'),
        ("scenario.rank = 2", '"lowrank"'),
        ('scenario.left_out = "drop"', 'round.stale = "drop"'),
        ("scenario.lost = 0.5", "testing.md"),
        ("scenario.void = 0.5", "testing.md"),
        ("scenario.deaths = [[0, 0.2, 0.4]]", "testing.md"),
        ("scenario.idle = true", "equal speed"),
        ("scenario.delay = 0", "round.overlap"),
        ("scenario.fragments = 2", "round.fragments"),
        ('scenario.budget = "wall"', "tokens"),
    ],
)
def test_a_row_with_a_retired_setting_is_not_trained(options, setting, replacement):
    Path("study.toml").write_text(f'base = "int4.toml"\n[[row]]\nname = "a"\n{setting}\n')
    with pytest.raises(ConfigError, match=f"row 'a' cannot be trained: .* is retired; use .*{replacement}"):
        run_compare(replace(options, manifests=(), study=Path("study.toml")))


def test_a_comparison_holds_out_excerpts_of_text_that_a_run_would_train_whole(options):
    manifest = read_manifest(options.manifests[0])
    assert manifest.data["too_small"]
    row = Row("a", manifest, Scenario(peers=2))
    row.check_trainable()
    tables = Tables.of(job(row, 1, None).describe()["manifest"])
    samples = open_samples(tables.data, spec_of(tables.model))
    assert samples.validation()
    assert len(samples.train) < sum(file.stat().st_size for file in Path("text").iterdir())


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("real", ["true", "false"])
def test_text_without_a_validation_loss_is_refused_before_training(options, monkeypatch, real):
    monkeypatch.setattr(Runner, "run", lambda *_: pytest.fail("training has begun"))
    for file in Path("text").iterdir():
        file.write_text(f"reef {file.stem} lies around a lagoon\n" * 4)
    assert run(["manifest", "new", "--data", "text", "-o", "small.toml"]) == 0
    Path("study.toml").write_text(f'base = "small.toml"\n[[row]]\nname = "a"\nscenario.real = {real}\n')
    with pytest.raises(ConfigError, match="leaves no validation loss"):
        run_compare(replace(options, manifests=(), study=Path("study.toml")))


@pytest.mark.slow
def test_the_stored_study_reports_each_row_from_its_own_runs(tmp_path, capsys):
    """On any version of Python, and although some of the rows have retired settings."""
    expected = {
        "carry, τ = H/4": 1.8562,
        "mix 0.5, τ = H/4": 1.8340,
        "overwrite, τ = H/4": 1.8471,
        "groups of 1, H = 30": 2.7890,
        "groups of 1, delayed Nesterov": 1.8206,
        "half lost, dropped": 1.9131,
        "rank 4, int4": 2.5027,
        "1 peer, equal time": 1.8772,
        "a peer dies, returns": 1.8139,
        "speeds 1:1:2:4, waiting": 1.8260,
        "speeds 1:1:2:4, quorum 2": 1.8055,
        "speeds 1:1:2:4, equal weights": 1.7779,
    }
    shutil.copy(STUDIES / "results.jsonl", tmp_path)
    options = CompareOptions(study=STUDIES / "study.toml", only="|".join(expected), step_time=0.01, out=tmp_path)
    assert run_compare(replace(options, any_code=True, run=False, as_json=True)) == 0
    losses = {row["name"]: row["loss"] for row in json.loads(capsys.readouterr().out)["rows"]}
    assert {name: losses[name] for name in expected} == pytest.approx(expected, abs=1e-4)


@pytest.mark.slow
def test_a_stored_run_of_equal_wall_time_is_not_reported_for_another_link(tmp_path, capsys):
    shutil.copy(STUDIES / "results.jsonl", tmp_path)
    options = CompareOptions(study=STUDIES / "study.toml", only="1 peer", step_time=0.01, out=tmp_path)
    assert run_compare(replace(options, link=Link.parse("10mbit,50ms"), any_code=True, run=False, as_json=True)) == 0
    assert [row["seeds"] for row in json.loads(capsys.readouterr().out)["rows"]] == [[0, 1, 2], []]


def test_a_row_that_takes_its_tokens_from_a_retired_budget_is_not_trained(options):
    rows = '[[row]]\nname = "a"\n[[row]]\nname = "b"\nscenario.budget = "time"\n[[row]]\nname = "c"\nagainst = "b"\n'
    Path("study.toml").write_text(f'base = "int4.toml"\n{rows}')
    options = replace(options, manifests=(), study=Path("study.toml"))
    with pytest.raises(ConfigError, match="budget of its reference is retired"):
        chosen(read(options), options)[-1].check_trainable()


def test_an_outdated_file_with_a_retired_rule_does_not_get_the_results_of_its_replacement(options):
    file = options.manifests[1]
    text = file.read_text().replace("overlap = 0", "overlap = 2")
    file.write_text(text.replace('merge = "carry"', 'merge = "overwrite"'))
    assert read_manifest(file).round.merge == "overwrite"
