"""Copies of the weights that would undo the averages: how they are noticed, and how they are kept in step."""

import pytest
import torch
from torch import nn

import atoll
from atoll.protocol.base.errors import UsageError
from tests.support.api_models import MasterWeights, Net, loss_of

from .instant_peer import start, told  # noqa: F401


class Lookahead(torch.optim.Adam):
    """Every sixth step goes only half of the way from slow weights (arXiv:1907.08610)."""

    @torch.no_grad()
    def step(self):
        super().step()
        for parameter, state in self.state.items():
            slow = state.setdefault("slow", parameter.clone())
            if state["step"] % 6 == 0:
                parameter.copy_(slow.lerp_(parameter, 0.5))


class SharpnessAware(torch.optim.Adam):
    """Holds a copy that every step renews, as SAM does."""

    def step(self):
        before = {parameter: parameter.detach().clone() for parameter in self.state}
        super().step()
        for parameter, old in before.items():
            self.state[parameter]["old"] = old


def seeded(dtype=torch.float32, seed=0):
    torch.manual_seed(seed)
    model = Net().to(dtype)
    model.fixed.requires_grad_(True)
    return model


def train(run, model, optimizer, after_step=lambda: None):
    while not run.finished:
        optimizer.zero_grad()
        loss_of(model, torch.randint(15, (8,))).backward()
        optimizer.step()
        with torch.no_grad():
            after_step()
        run.step()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "lr", "inner_steps", "delay"),
    [(torch.bfloat16, 1e-2, 20, 0), (torch.bfloat16, 1e-4, 20, 7), (torch.float32, 1e-3, 5, 0)],
)
def test_master_weights_are_noticed_in_the_first_rounds(start, dtype, lr, inner_steps, delay):  # noqa: F811
    model = seeded(dtype)
    start(model, inner_steps, rounds=3, delay=delay)
    with told() as messages, atoll.join("run", model) as run:
        train(run, model, MasterWeights(model, lr))
    (message,) = messages
    assert "the step after each average has put back" in message
    assert "copies=" in message


def test_master_weights_from_before_joining_are_noticed_at_once_even_after_skipped_steps(start):  # noqa: F811
    start(seeded(seed=1))
    model = seeded(torch.bfloat16)
    optimizer, run = MasterWeights(model), atoll.join("run", model)
    run.step()
    loss_of(model).backward()
    optimizer.step()
    with pytest.warns(RuntimeWarning, match=r"the step after atoll.join\(\) has put back") as caught:
        run.step()
    assert caught[0].filename == __file__
    run.close(quiet=True)


def test_master_weights_that_come_into_use_later_are_noticed(start):  # noqa: F811
    model = seeded()
    start(model, rounds=20)
    with told() as messages, atoll.join("run", model) as run:
        while run.outer_step < 9:
            run.step()
        train(run, model, MasterWeights(model))
    assert ["has put back" in message for message in messages] == [True]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("remedy", ["copies", "on_load"])
def test_master_weights_can_be_kept_in_step(start, remedy):  # noqa: F811
    start(seeded(seed=1), delay=3)
    model = seeded(torch.bfloat16)
    optimizer, distances = MasterWeights(model), []

    def refresh():
        for parameter, master in optimizer.pairs():
            master.copy_(parameter)

    def measure():
        distances.append(max((master - own).abs().max() for own, master in optimizer.pairs()))

    with atoll.join("run", model, **{remedy: optimizer.pairs() if remedy == "copies" else refresh}) as run:
        run.on_load(measure)
        train(run, model, optimizer)
    assert len(distances) == 7
    assert max(distances) < 0.01
    assert distances[0] == distances[-1] == 0


def test_updates_that_bfloat16_cannot_show_yet_survive_the_averages(start):  # noqa: F811
    model = nn.ParameterList([torch.ones(8, dtype=torch.bfloat16)])
    peer, master = start(model, rounds=20), torch.zeros(8)
    with atoll.join("run", model, copies={model[0]: master}) as run:
        while not run.finished:
            model[0].data.copy_(master.add_(1e-4))  # A round adds a quarter of what rounds up.
            run.step()
    assert peer.weights.mean() > 1.02


def test_copies_recover_with_the_model_from_weights_that_are_not_finite(start):  # noqa: F811
    model = seeded(torch.bfloat16)
    start(model, rounds=2)
    optimizer = MasterWeights(model)
    with told() as messages, atoll.join("run", model, copies=optimizer.pairs) as run:
        optimizer.masters[0][0, 0] = model.embed.weight.data[0, 0] = torch.nan
        for _ in range(10):
            run.step()
        assert optimizer.masters[0].isfinite().all()
        train(run, model, optimizer)
    (message,) = messages
    assert "not finite" in message


@pytest.mark.parametrize("is_declared", [False, True])
def test_a_copy_in_the_state_of_an_optimizer_is_named_unless_it_follows(start, is_declared):  # noqa: F811
    model = seeded()
    start(model, rounds=3)
    optimizer = Lookahead(model.parameters(), 0.003)
    with told() as messages, atoll.join("run", model) as run:
        if is_declared:
            run.keep_in_step(lambda: {parameter: state["slow"] for parameter, state in optimizer.state.items()})
        train(run, model, optimizer)
    assert ["['slow'] of Lookahead is a copy" in message for message in messages] == [True] * (not is_declared)


def clamp(model):
    for parameter in model.parameters():
        parameter.clamp_(-0.01, 0.01)


def prune(model):
    model.body[0].weight[:, 4:] = model.fixed.weight[:, 4:] = 0


def normalise(model):
    model.embed.weight /= model.embed.weight.norm(dim=1, keepdim=True)


HONEST = {
    "weight decay": (torch.float32, lambda own: torch.optim.AdamW(own, 0.01, weight_decay=10), None),
    "clamping": (torch.float32, lambda own: torch.optim.RMSprop(own, 0.01), clamp),
    "pruning": (torch.float32, lambda own: torch.optim.Adam(own, 0.01), prune),
    "normalising": (torch.float32, lambda own: torch.optim.Adam(own, 0.01), normalise),
    "bfloat16": (torch.bfloat16, lambda own: torch.optim.AdamW(own, 3e-4), None),
    "a high rate": (torch.float32, lambda own: torch.optim.SGD(own, 1.0), None),
    "an average that is only written": (torch.float32, lambda own: torch.optim.ASGD(own, 0.1, t0=0), None),
    "a copy for one step": (torch.float32, lambda own: SharpnessAware(own, 0.003), None),
}


@pytest.mark.slow
@pytest.mark.parametrize(("inner_steps", "delay"), [(1, 0), (10, 4)])
@pytest.mark.parametrize("name", HONEST)
def test_ordinary_loops_with_tied_weights_raise_no_alarm(start, name, inner_steps, delay):  # noqa: F811
    dtype, make, constrain = HONEST[name]
    model = seeded(dtype)
    start(model, inner_steps, rounds=10, delay=delay)
    with told() as messages, atoll.join("run", model) as run:
        train(run, model, make(model.parameters()), lambda: constrain and constrain(model))
    assert messages == []


def test_a_copy_that_is_the_parameter_itself_is_left_alone(start):  # noqa: F811
    model = seeded()
    start(model)
    with atoll.join("run", model, copies=[(own, own.detach().float()) for own in model.parameters()]) as run:
        train(run, model, torch.optim.Adam(model.parameters(), 0.01))
    assert loss_of(model) < 2


@pytest.mark.parametrize(
    ("copies", "message"),
    [
        (lambda own: [own.clone()], "pairs of a parameter and its copy"),
        (lambda own: torch.optim.SGD([own]), "not as SGD"),
        (lambda own: [(own.clone(), own)], "does not belong to the model"),
        (lambda own: [(own, own.flatten().clone())], r"embed.weight has the shape \[512\]"),
        (lambda own: [(own, own.to(torch.int8))], "run.on_load"),
        (lambda own: {}, "pass a function"),
    ],
)
def test_wrong_copies_are_refused(start, copies, message):  # noqa: F811
    model = seeded()
    start(model)
    with pytest.raises(UsageError, match=message):
        atoll.join("run", model, copies=copies(model.embed.weight))
    atoll.join("run", model).close(quiet=True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::DeprecationWarning")
@pytest.mark.parametrize("is_declared", [False, True])
def test_sharded_master_weights_are_noticed_or_kept_in_step(start, monkeypatch, is_declared):  # noqa: F811
    from torch.distributed.fsdp import fully_shard

    model = seeded(torch.bfloat16)
    start(model, rounds=3)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (1,)))
        optimizer = MasterWeights(model)
        with told() as messages, atoll.join("run", model, copies=optimizer.pairs if is_declared else None) as run:
            train(run, model, optimizer)
            model.body[0].bias.data.zero_()
    finally:
        torch.distributed.destroy_process_group()
    assert ["has put back" in message for message in messages[:-1]] == [True] * (not is_declared)
    assert "body.0.bias has changed since the run's last step" in messages[-1]
