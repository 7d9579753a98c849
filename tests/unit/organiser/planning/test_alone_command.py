"""The command that a plan prints for one card trains what the plan has compared."""

import shlex

import pytest

from atoll.__main__ import run
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.planning.planner import PlanRequest, plan_for_host
from atoll.organiser.swarm import command
from atoll.organiser.swarm.template import template, token_budget
from tests.support import tiny_models


@pytest.fixture
def started(monkeypatch, tmp_path):
    """Returns the options with which a command line would start its swarm."""
    monkeypatch.chdir(tmp_path)
    swarms = []
    monkeypatch.setattr(command, "run_swarm", lambda options, on_folder: swarms.append(options) or 0)

    def start(line):
        assert run(shlex.split(line)[1:]) == 0
        return swarms.pop()

    return start


@pytest.mark.slow
def test_one_card_pre_trains_with_the_recipe_of_a_hosted_run(started, small_corpus):
    given = {"preset": "10m", "data": [str(small_corpus)], "settings": ["model.layers=3", "round.silence=9"]}
    plan = plan_for_host(PlanRequest.read(given | {"tokens": 10**8}))
    options = started(plan.alone_command)
    assert (options.nodes, options.device) == (1, "cuda")
    assert options.draft.tokens == pytest.approx(plan.outlay.tokens, rel=0.01)
    manifest = template(options)
    hosted = plan_for_host(PlanRequest.read(given | {"tokens": options.draft.tokens, "nodes": 1}))
    wanted = make_draft(hosted.draft()).manifest
    assert manifest.model["layers"] == 3
    assert manifest.inner == wanted.inner


@pytest.mark.slow
def test_one_card_fine_tunes_on_the_same_data_for_the_same_epochs(started, tmp_path):
    tiny_models.write_model(tmp_path / "my model")
    (tmp_path / "it's.txt").write_text("The tide comes in at six.\n" * 2000)
    given = {"model": "my model", "lora": 2, "context": 16, "data": ["it's.txt"], "lr": 0.003, "gpu": "cpu"}
    plan = plan_for_host(PlanRequest.read(given))
    options = started(plan.alone_command)
    manifest = template(options)
    assert options.device == "cpu"
    assert (manifest.model["lora_rank"], manifest.inner["adamw_lr"]) == (2, 0.003)
    assert token_budget(manifest, options) == plan.found.job.tokens
