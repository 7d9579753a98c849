"""What replaces the weights after the last average is named, and the shared model can still be had."""

import copy

import msgspec
import pytest
import torch

import atoll
from atoll.protocol.watch.credits import CREDITS_FILE, Place, Tally
from atoll.protocol.wire.messages import GENESIS
from tests.support.api_models import Net, floats, loss_of

from .instant_peer import start, told  # noqa: F401
from .trainers import Regression, import_lightning, lightning_module, train_with_lightning, train_with_transformers

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")


def flat(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).tolist()


def assert_recoverable(run, model, peer):
    own = flat(model)
    with run.global_weights():
        assert flat(model) == peer.weights[: len(own)].tolist() != own
    assert flat(model) == own


def finish(run, model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    while not run.finished:
        optimizer.zero_grad()
        loss_of(model).backward()
        optimizer.step()
        run.step()


def trainable():
    return Net().requires_grad_(True)


def test_a_checkpoint_that_replaces_the_final_weights_is_reported(start, tmp_path):  # noqa: F811
    model = trainable()
    peer, best = start(model, rounds=2), copy.deepcopy(model.state_dict())
    with told() as messages, atoll.join("run", model) as run:
        finish(run, model)
        model.load_state_dict(best)
    (message,) = messages
    for part in ("embed.weight (and", "a checkpoint", "with run.global_weights():", f"atoll export {tmp_path}/state"):
        assert part in message
    assert_recoverable(run, model, peer)


def test_changed_statistics_get_other_advice(start):  # noqa: F811
    model = trainable()
    start(model, rounds=2)
    with told() as messages, atoll.join("run", model) as run:
        finish(run, model)
        loss_of(model)
    (message,) = messages
    assert "running_mean" in message
    assert "eval mode" in message


def test_the_final_weights_outlast_leaving_and_a_change_of_type(start):  # noqa: F811
    model = trainable()
    start(model, rounds=2)
    with atoll.join("run", model) as run:
        finish(run, model)
        final = floats(model.bfloat16())
    model.body[0].weight.data.zero_()
    with run.global_weights():
        assert floats(model) == final
    assert not model.body[0].weight.any()


def own_callback(hook):
    def replace(self, trainer, module):
        module.network.bias.data.zero_()

    return type("RestoreBest", (import_lightning().Callback,), {hook: replace})()


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1], ids=["before", "after"])
@pytest.mark.parametrize(
    "make",
    [
        lambda callbacks: callbacks.EMAWeightAveraging(decay=0.9),
        lambda callbacks: callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=1),
        lambda callbacks: own_callback("on_train_end"),
        lambda callbacks: own_callback("on_fit_end"),
    ],
    ids=["EMA", "SWA", "on_train_end", "on_fit_end"],
)
def test_a_lightning_callback_that_replaces_the_final_weights_is_named(start, make, order):  # noqa: F811
    module, callback = lightning_module(), atoll.LightningCallback("run")
    peer, other = start(module, rounds=3), make(import_lightning().pytorch.callbacks)
    with told() as messages:
        train_with_lightning(module, [other, callback][::order])
    (message,) = messages
    assert f". {type(other).__name__} has probably replaced it" in message
    assert "with callback.run.global_weights():" in message
    assert_recoverable(callback.run, module, peer)


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1], ids=["before", "after"])
def test_a_trainer_callback_that_replaces_the_final_weights_is_named(start, tmp_path, order):  # noqa: F811
    from transformers import TrainerCallback

    class Average(TrainerCallback):
        def on_train_end(self, args, state, control, model, **kwargs):
            model.weight.data *= 0.5

    model, callback = Regression(), atoll.TrainerCallback("run", follow_schedule=True)
    peer = start(model, rounds=3)
    with told() as messages:
        trainer = train_with_transformers(model, tmp_path, [Average(), callback][::order])
    (message,) = messages
    assert ". Average has probably replaced it" in message
    assert_recoverable(callback.run, model, peer)
    assert [own for own in trainer.callback_handler.callbacks if "atoll" in type(own).__module__] == [callback]


@pytest.mark.parametrize(("log", "times"), [("plain", 1), ("json", 0), ("quiet", 0)])
def test_a_finished_loop_is_told_its_total(start, tmp_path, capsys, log, times):  # noqa: F811
    model = trainable()
    peer = start(model, rounds=2)
    counts = {"peer": (1000, 2), "other": (3000, 2)}
    tally = Tally(Place.of(bytes(32), GENESIS), peer.manifest.outer_steps, 4000, counts)
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / CREDITS_FILE).write_bytes(msgspec.json.encode({0: tally}))
    with told(), atoll.join("run", model, log=log) as run:
        finish(run, model)
    run.close()
    assert "".join(capsys.readouterr()).count("You have contributed 1k samples (25 % of all)") == times
