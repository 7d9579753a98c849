"""Real nodes on the simulated CUDA device, in runs with nodes on the CPU."""

import json
import os
from unittest import mock

import pytest

import atoll
from atoll.node.models.files import publish
from atoll.organiser.drafts.tables import Tables
from tests import cuda
from tests.support import tiny_models
from tests.support.manifests import new_manifest

from ...support.api_models import Net
from ...support.slowness import scaled
from ..harness import LOOPBACK, MODEL, OWNER, START, Process, Swarm, disagreements, place, text_folder

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(cuda.why_unavailable()), reason=cuda.why_unavailable())]
ROUNDS = 3


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(cuda.ROOT)
    with place(tmp_path) as here:
        plain = here.environment
        here.environment = lambda: plain() | {"ATOLL_CACHE": str(tmp_path / "cache")}
        yield here


def on_card(precision):
    """Return a context in which new processes get a card. ``float32`` stands for none."""
    return mock.patch.dict(os.environ, {} if precision == "float32" else cuda.environment(precision))


def train(here, nodes, model, **settings):
    """Run one node for each precision and its options to the end, and check that all of them took part."""
    rules = {
        "inner_steps": 4,
        "silence": scaled(10.0),
        "quorum": len(nodes) // settings.get("stages", {}).get("count", 1),
    }
    data = text_folder(here.folder / "text")
    manifest = new_manifest(data=data, model=model, batch=2, rounds=ROUNDS, round=rules, **settings).sign(OWNER)
    publish(list(Tables.of(manifest.model_dump()).model.pins().values()), here.folder / "run.files")
    swarm, started = Swarm(here, manifest), []
    for number, (precision, *more) in enumerate(nodes):
        if cuda.is_real():  # It would choose its own.
            more += ["--precision", precision]
        with on_card(precision):
            started.append(
                swarm.start(f"node-{number}", "--device", "cpu" if precision == "float32" else "cuda", *more)
            )
    assert [node.ended(2 * START) for node in started] == [0] * len(nodes), swarm.story()
    for node, (precision, *_) in zip(started, nodes, strict=True):
        (trainer,) = node.all("trainer")
        assert (trainer["device"], trainer["precision"]) == ("cpu" if precision == "float32" else "cuda:0", precision)
        assert node.all("commit", took_part=True, averaged=True), node.story()
        assert node.last("digest")["outer_step"] >= ROUNDS
    return started


def assert_one_state(nodes):
    assert disagreements(nodes) == []
    assert len({node.last("digest")["digest"] for node in nodes}) == 1


@pytest.mark.long
def test_a_float16_card_and_a_cpu_train_adapters(here):
    model = {"source": "hf", "name": str(tiny_models.write_model(here.folder / "model")), "context": 16, "lora_rank": 2}
    nodes = train(here, [["float16"], ["float32"]], model)
    assert [node.last("trainer")["encode"] for node in nodes] == ["device", "host"]
    assert_one_state(nodes)


@pytest.mark.long
@pytest.mark.parametrize("settings", [{}, {"codec": "int4", "overlap": 2, "fragments": 2}], ids=["int8", "streaming"])
def test_a_bfloat16_card_and_a_cpu_train_the_built_in_model(here, settings):
    nodes = train(here, [["bfloat16"], ["float32"]], MODEL, **settings)
    assert nodes[0].last("trainer")["encode"] == "device"
    assert_one_state(nodes)


@pytest.mark.long
def test_both_cards_and_both_places_of_encoding_in_one_run(here):
    nodes = train(here, [["bfloat16", "--encode", "host"], ["float16"], ["float32"]], MODEL, codec="sparse")
    assert [node.last("trainer")["encode"] for node in nodes] == ["host", "device", "host"]
    assert_one_state(nodes)


@pytest.mark.long
def test_a_stage_on_a_card_and_the_same_stage_on_a_cpu(here):
    precisions = "bfloat16", "float32", "float32", "bfloat16"
    nodes = [[precision, "--stage", str(number // 2)] for number, precision in enumerate(precisions)]
    nodes = train(here, nodes, MODEL | {"layers": 2}, stages={"count": 2})
    assert_one_state(nodes[:2])
    assert_one_state(nodes[2:])


@pytest.mark.long
def test_a_loop_on_a_card_and_a_loop_on_a_cpu(here):
    manifest, address = here.folder / "run.toml", here.folder / "address"
    settings = {"round": {"silence": scaled(10.0), "quorum": 2}}
    atoll.create_run(Net(), manifest, key=here.folder / "owner.key", inner_steps=10, rounds=ROUNDS, settings=settings)
    serving = ["--manifest", manifest, "--listen", LOOPBACK, "--address-file", address, "--state", here.folder / "seed"]
    Process(here, "seed", ["bootstrap", *map(str, serving)]).wait("the address", address.exists)
    loops = []
    for precision, device in (("bfloat16", "cuda"), ("float32", "cpu")):
        with on_card(precision):
            arguments = [f"@{address}", str(here.folder / device), device]
            loops.append(Process(here, device, arguments, module=["tests.cuda.loop"]))
    assert [loop.ended(START) for loop in loops] == [0, 0], "\n".join(loop.story() for loop in loops)
    card, cpu = (json.loads(loop.out.read_text()) for loop in loops)
    assert (card["device"], card["weights"]) == ("cuda:0", cpu["weights"])
    assert card["loss"] < 2
    assert_one_state(loops)
