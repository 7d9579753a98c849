"""A plan counts the training data in a node's traffic and disk space, and suggests a corpus that costs little."""

import shlex
from dataclasses import replace
from types import SimpleNamespace

import huggingface_hub
import pytest

from atoll.node.data.cache import DEFAULT_LIMIT
from atoll.node.data.mixing.advice import mixing_warnings, validation_warnings
from atoll.node.data.shards import schedule_for
from atoll.node.models.data_config import DataConfig
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.data.hub_survey import survey_hub
from atoll.organiser.data.traffic import EXTRA_SHARE
from atoll.organiser.drafts.data_checks import measure_cost
from atoll.organiser.planning import corpus
from atoll.organiser.planning.planner import PlanRequest, plan_for_host

CONTEXT, NODES = 1024, 12
SUBWORDS = SimpleNamespace(name="subwords", bytes_per_token=None)


@pytest.fixture
def listed(monkeypatch):
    """Let the Hub list so many Parquet files, and return the table and the index of that data set."""

    def listing(files, size, **fields):
        entries = [
            huggingface_hub.RepoFile(path=f"shard_{number:05}.parquet", size=size, oid=f"{number:040x}")
            for number in range(files)
        ]
        info = SimpleNamespace(sha="a" * 40, card_data=None, gated=False)
        monkeypatch.setattr(huggingface_hub.HfApi, "dataset_info", lambda *_, **__: info)
        monkeypatch.setattr(huggingface_hub.HfApi, "list_repo_tree", lambda *_, **__: entries)
        data = DataConfig.from_table({"source": "hub", "path": corpus.CORPUS} | fields)
        return data, survey_hub(data, SUBWORDS).index

    return listing


def cost_of(data, index):
    return measure_cost(data, SUBWORDS, CONTEXT, index)


@pytest.mark.slow
@pytest.mark.parametrize("tokens", [200e9, 360e9])
def test_the_suggested_corpus_is_large_enough_and_gives_no_warning(listed, tokens):
    advice = corpus.data_for(tokens, replace(ModelShape.from_preset("150m"), vocab=49_152))
    options, _, epochs = advice.partition("such as")[2].partition("(")
    _, name, *setting = shlex.split(options)
    assert name == corpus.CORPUS
    fields = {"tokens_per_byte": float(setting[1].partition("=")[2])} if setting else {}
    data, index = listed(corpus.FILES, corpus.FILE_BYTES, **fields)
    schedule = schedule_for(data, index, CONTEXT, is_bytes=False)
    assert 4 * schedule.units * CONTEXT >= tokens
    assert float(epochs.removesuffix(" epochs)")) == pytest.approx(tokens / (schedule.units * CONTEXT), rel=0.03)
    assert mixing_warnings(data, index, schedule, tokens, NODES) + validation_warnings(index, schedule) == []


@pytest.mark.slow
def test_small_files_keep_the_documented_bounds_and_a_plan_assumes_them(listed):
    cost = cost_of(*listed(corpus.FILES, corpus.FILE_BYTES))
    needed = 60e9 * cost.bytes_per_token / NODES
    assert needed < cost.download(60e9, NODES) <= (1 + EXTRA_SHARE) * needed + DEFAULT_LIMIT
    assert cost.disk == DEFAULT_LIMIT
    assumed = corpus.assumed_cost(ModelShape.from_preset("150m", vocab=49152))
    assert assumed.download(60e9, NODES) == pytest.approx(cost.download(60e9, NODES), rel=0.01)
    assert assumed.disk == cost.disk


def test_large_files_cost_more_than_those_bounds(listed):
    cost = cost_of(*listed(14, 2_150_000_000))
    tokens = 4 * cost.epoch_tokens
    assert cost.download(tokens, NODES) > 3 * ((1 + EXTRA_SHARE) * 4 * cost.size / NODES + DEFAULT_LIMIT)
    assert 12e9 < cost.disk < 16e9


def test_small_data_is_downloaded_once(listed):
    cost = cost_of(*listed(4, 1_000_000))
    assert cost.download(3 * cost.epoch_tokens, NODES) == 4_000_000
    assert cost.disk < 20e6


@pytest.mark.slow
def test_a_plan_counts_its_data(listed):
    def planned(files, size):
        listed(files, size)
        options = {"preset": "10m", "nodes": NODES, "tokens": 10**10, "data": [corpus.CORPUS]}
        plan = plan_for_host(PlanRequest.read(options | {"tokenizer": "bytes"}))
        return plan.run_traffic.volunteer.data, plan.found.needs[0].disk

    small_download, small_disk = planned(320, corpus.FILE_BYTES)
    large_download, large_disk = planned(14, 2_150_000_000)
    assert 10**10 / 1.5 / NODES < small_download < large_download
    assert large_disk - small_disk > 8e9
