"""Nodes that train adapters move as far as one process at its best rate."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from atoll.node.models.config import HFModelConfig
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts import scaling
from atoll.organiser.drafts.recipe import Outline, derive
from atoll.organiser.tuning.recipe_inputs import is_recipe_off
from atoll.protocol.rules.tables.tuning_section import TuningSection

SHAPE = replace(ModelShape.from_preset("150m"), frozen=135_000_000)
RUN = Outline(
    model=HFModelConfig.model_construct(source="hf", name="", lora_rank=8),
    optimizer="adamw",
    codec="int8",
    steps=140,
    tokens=1e6,
    round_steps=10,
    peers=4,
    is_pretraining=False,
)


def derived(**changes):
    return derive(SHAPE, replace(RUN, **changes))


@pytest.mark.parametrize(
    ("parameters", "alpha", "steps", "rate"),
    [
        (82e6, 16, 70, 3e-3),
        (82e6, 16, 280, 1.5e-3),
        (82e6, 128, 280, 7.5e-4),
        (1.5e9, 16, 35, 1e-3),
        (1.5e9, 16, 4000, 5e-4),
        (70e9, 16, 4000, 3e-4),
    ],
)
def test_the_rate_of_one_process_falls_with_the_size_the_alpha_and_the_steps(parameters, alpha, steps, rate):
    assert scaling.lora_rate(parameters, alpha, steps) == pytest.approx(rate)


@pytest.mark.parametrize("peers", [2, 4])
def test_the_run_of_the_readme_keeps_the_recipe_with_which_its_facts_were_measured(peers):
    schedule = {"inner.warmup": 0.2, "inner.decay": "linear", "inner.final_lr": 0.0}
    assert derived(peers=peers, is_rehearsing=True) == schedule | {
        "inner.adamw_lr": 1e-3,
        "inner.beta1": 0.9,
        "outer.lr": 1.0,
        "outer.momentum": 0.0,
    }


@pytest.mark.parametrize(
    ("changes", "momentum", "factor"),
    [
        ({"peers": 1}, 0, 1),
        ({"peers": 2}, 0, 2**0.5),
        ({}, 0.6, 2),
        ({"peers": 8}, 0.6, 8**0.5),
        ({"peers": 32}, 0.6, 8**0.5),
        ({"has_overlap": True}, 0, 2),
        ({"round_steps": 50}, 0, 2),
        ({"codec": "sparse"}, 0, 2),
        ({"has_lora_momentum": False}, 0, 2),
        ({"own": {"inner.beta1": 0.9}}, 0, 2),
        ({"own": {"outer.momentum": 0.8}}, 0.8, 2),
        ({"own": {"outer.optimizer": "sgd"}}, 0, 2),
    ],
)
def test_the_rate_makes_up_for_the_peers_and_for_the_outer_momentum(changes, momentum, factor):
    found = derived(**changes)
    lone_rate = scaling.lora_rate(SHAPE.frozen, 16, RUN.steps)
    assert found.get("outer.momentum", momentum) == momentum
    assert found["inner.adamw_lr"] / (1 - momentum) == pytest.approx(factor * lone_rate, rel=0.01)
    assert found.get("inner.beta1", 0.9) == (0.5 if momentum else 0.9)


@pytest.mark.parametrize(
    ("present", "rounds_left", "keep", "is_off"),
    [
        (4, 50, (), True),
        (6, 50, (), False),
        (16, 50, (), False),
        (4, 14, (), False),
        (4, 50, ("inner.adamw_lr",), False),
    ],
)
def test_a_server_derives_the_rate_again_when_half_of_eight_nodes_train(present, rounds_left, keep, is_off):
    tuning = TuningSection(keep=keep, recipe=("inner.adamw_lr=0.001",))
    manifest = SimpleNamespace(model={"lora_rank": 8}, round=SimpleNamespace(nodes=8), tuning=tuning)
    forecast = SimpleNamespace(prediction=SimpleNamespace(replicas=present), rounds_left=rounds_left)
    assert is_recipe_off(forecast, SimpleNamespace(manifest=manifest)) == is_off
