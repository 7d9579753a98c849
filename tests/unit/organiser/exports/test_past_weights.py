"""Which states ``atoll export`` takes."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from atoll.__main__ import run
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.models.export import Metadata, save
from atoll.organiser.exports.past_weights import Wanted, earlier_steps, read_wanted
from atoll.protocol.base.errors import UsageError

FIXTURES = Path(__file__).parents[3] / "fixtures"
LINEAR = {"decay": "linear", "final_lr": 0.0, "warmup": 0.05}


@pytest.mark.parametrize(
    ("ranges", "since", "steps"),
    [
        ([(0, 1000)], 0, [850, 900, 950]),
        ([(0, 0), (640, 640), (880, 880), (970, 1000)], 0, [880, 970]),
        ([(0, 1000)], 960, [970, 980, 990]),
        ([(0, 700), (1000, 1000)], 0, []),
    ],
)
def test_a_mean_takes_evenly_spaced_states_of_the_last_fifth(ranges, since, steps):
    assert earlier_steps(ranges, 1000, since) == steps


@pytest.mark.parametrize(
    ("wanted", "state", "outer_step", "tables", "is_mean"),
    [
        (Wanted(), "stopped", 400, {}, True),
        (Wanted(is_published=True), "running", 400, {}, True),
        (Wanted(), "running", 400, {}, False),
        (Wanted(), "stopped", 900, {}, False),
        (Wanted(), "stopped", 750, {"inner": LINEAR | {"decay": "wsd"}}, True),
        (Wanted(), "stopped", 70, {}, False),
        (Wanted(), "stopped", 200, {"inner": LINEAR | {"warmup": 0.2}}, False),
        (Wanted(), "stopped", 400, {"model": {"source": "hf", "name": "a/b", "lora_rank": 8}}, False),
        (Wanted(400), "stopped", 400, {}, False),
        (Wanted(average=False), "stopped", 400, {}, False),
        (Wanted(average=True), "running", 900, {}, True),
    ],
)
def test_the_mean_is_the_default_for_a_run_that_ends_or_is_published_early(wanted, state, outer_step, tables, is_mean):
    manifest = SimpleNamespace(**{"model": {}, "inner": LINEAR, "regular_steps": 1000} | tables)
    assert wanted.is_mean(SimpleNamespace(manifest=manifest, state=state), outer_step) == is_mean


def test_a_folder_of_checkpoints_gives_the_steps_that_it_has(tmp_path, capsys):
    model = read_model_table({})
    for step in (10, 20):
        save(tmp_path, spec_of(model).initial() + step, Metadata("ab" * 32, "reef", model.to_table(), 1, step, 1, "cd"))
    assert (read_wanted(tmp_path, Wanted(10)).params == spec_of(model).initial() + 10).all()
    for source, option, words in (
        (tmp_path, "--step=15", "choose one of 10, 20"),
        (tmp_path / "step-00000020.json", "--step=10", "choose one of 20"),
        (tmp_path, "--average", "only a server has them"),
    ):
        assert run(["export", str(source), "-o", str(tmp_path / "out"), option]) != 0
        assert words in capsys.readouterr().err


@pytest.mark.parametrize(("flags", "average"), [([], None), (["--average"], True), (["--no-average"], False)])
def test_the_command_passes_on_the_choice_of_a_mean(tmp_path, monkeypatch, flags, average):
    monkeypatch.setattr("atoll.cli.commands.export.read_source", read_source := Mock(side_effect=UsageError("enough")))
    assert run(["export", str(tmp_path), "-o", str(tmp_path / "out"), *flags]) == 2
    assert read_source.call_args.args[2].average is average


@pytest.mark.slow
def test_the_json_of_an_export_has_its_warnings(tmp_path, capsys, monkeypatch):
    model = read_model_table({})
    save(tmp_path, spec_of(model).initial(), Metadata("ab" * 32, "reef", model.to_table(), 1, 10, 1, "cd"))
    found = read_wanted(tmp_path, Wanted())
    found = replace(found, provenance=replace(found.provenance, uncredited=1))
    monkeypatch.setattr("atoll.cli.commands.export.read_source", lambda *_: found)
    assert run(["export", str(tmp_path), "-o", str(tmp_path / "out"), "--json"]) == 0
    assert "does not know who contributed" in json.loads(capsys.readouterr().out)["warnings"][0]


@pytest.mark.parametrize("name", ["v3/archive", "v6/host"])
def test_the_archives_of_releases_give_their_earlier_steps_also_with_stages(tmp_path, name):
    folder = shutil.copytree(FIXTURES / name, tmp_path / "archive")
    newest = read_wanted(folder, Wanted())
    first, earlier = (read_wanted(folder, Wanted(step)) for step in (0, 2))
    assert (first.params == spec_of(first.model).initial()).all()
    assert 0 < earlier.metadata.outer_step <= 2 < newest.metadata.outer_step
    assert len({found.params.tobytes() for found in (first, earlier, newest)}) == 3
    assert earlier.provenance.uncredited == 0


@pytest.mark.parametrize(
    ("asked", "state", "reached", "is_told"),
    [(None, "running", 4, True), (None, "paused", 4, True), (None, "running", 12, False), (None, "stopped", 4, False),
     (4, "running", 4, False)],
)  # fmt: skip
def test_the_newest_weights_of_a_run_that_goes_on_are_called_unfinished(asked, state, reached, is_told):
    told = []
    wanted = Wanted(asked, on_unfinished=lambda *steps: told.append(steps))
    wanted.note_progress(SimpleNamespace(manifest=SimpleNamespace(outer_steps=12), state=state), reached)
    assert told == [(4, 12)] * is_told
