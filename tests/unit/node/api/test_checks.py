"""What the Python API notices about a loop's model, batches and metrics, without a peer process."""

import copy
import pickle
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import atoll
from atoll.node.api.arguments import console_echo
from atoll.node.api.batches import BatchHashes
from atoll.node.api.metrics import Metrics
from atoll.node.api.model_check import ModelCheck, check_base
from atoll.node.api.sampler import LeaseSampler
from atoll.node.api.seeding import reseed
from atoll.node.api.tensors import ModuleTensors
from atoll.node.api.world import World
from atoll.node.islands.loop_channel import Drawn
from atoll.node.reporting.console import LogStyle
from atoll.node.runtime.batch_check import STEPS
from atoll.protocol.base.errors import ConfigError, UsageError
from tests.support.api_models import Net, WithCopy, loss_of

from .specs import spec


@pytest.fixture
def create(tmp_path):
    return lambda model, **options: atoll.create_run(model, tmp_path / "run.toml", key=tmp_path / "key", **options)


def watched(model):
    tensors = ModuleTensors(model)
    return tensors, ModelCheck(tensors, tensors.inventory(check_values=True))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda m: m.fixed.requires_grad_(True), "fixed.weight (and 1 more) has been unfrozen"),
        (lambda m: m.fixed.weight.data.mul_(0.999), "fixed.weight is changing"),
        (lambda m: m.mask.data.zero_(), "mask is changing"),
        (lambda m: m.body.append(nn.Linear(2, 2, bias=False)), "body.3.weight has been added"),
        (lambda m: setattr(m.head, "weight", nn.Parameter(m.embed.weight.clone())), "head.weight has been added"),
        (lambda m: m.body.__setitem__(0, nn.Linear(32, 32)), "body.0.weight (and 1 more) has been replaced"),
    ],
)
def test_a_change_that_is_not_averaged_is_named_once(change, message):
    model = Net()
    tensors, check = watched(model)
    change(model)
    (warning,) = check.check()
    assert warning.startswith(message)
    assert "atoll.create_run(" in warning
    assert check.check() == []
    assert tensors["body.0.weight"] is model.body[0].weight


def test_a_checkpoint_that_is_restored_after_joining_is_reported():
    model, checkpoint = Net(), Net().state_dict()
    _, check = watched(model)
    for copied in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        copied.load_state_dict(checkpoint)
    with pytest.warns(RuntimeWarning, match="restore checkpoints before atoll.join") as caught:
        model.load_state_dict(checkpoint)
    assert caught[0].filename == __file__
    check.check()
    assert not model._load_state_dict_post_hooks


def test_harmless_changes_pass():
    model = Net()
    _, check = watched(model)
    loss_of(model).backward()
    model.body.requires_grad_(False)
    model.load_state_dict(model.state_dict())
    assert check.check() == []
    model.bfloat16()
    assert check.check() == []


@pytest.mark.parametrize(("new", "message"), [(nn.Linear(32, 8), "shape of body.0.weight"), (nn.ReLU(), "removed")])
def test_a_model_that_no_longer_fits_is_an_error(new, message):
    model = Net()
    _, check = watched(model)
    model.body[0] = new
    with pytest.raises(ConfigError, match=message):
        check.check()


def test_marks_decide_what_is_averaged(create):
    marks = {"averaged": "ema", "trained": ["net.fix*"], "local": ["own"]}
    manifest = create(WithCopy(), **marks, settings={"state": {"exact": 0}})
    inventory = spec(manifest).inventory
    assert {"net.fixed.weight", "net.embed.weight"} <= set(inventory.parameters)
    assert {"ema.0.weight", "ema.1.running_mean"} <= set(inventory.buffers)
    assert inventory.local == ("own",)
    assert "own" not in spec(manifest).state_dict(spec(manifest).initial())
    for is_trained in (False, True):
        model = WithCopy()
        model.own = nn.Parameter(torch.zeros(7))
        model.net.fixed.requires_grad_(is_trained)
        inventory.check(ModuleTensors(model).inventory())
    model.ema[0] = nn.Linear(2, 2)
    with pytest.raises(ConfigError, match=r"ema\.0\.weight"):
        inventory.check(ModuleTensors(model).inventory())


@pytest.mark.parametrize(
    ("marks", "message"),
    [
        ({"local": "emma"}, "matches no tensor"),
        ({"local": nn.ReLU()}, "takes names"),
        ({"local": "head", "averaged": "embed"}, "both averaged and local"),
    ],
)
def test_wrong_marks_are_refused(create, marks, message):
    with pytest.raises(UsageError, match=message):
        create(Net(), **marks)


@pytest.mark.parametrize("organiser", [torch.float32, torch.bfloat16, torch.float16])
def test_the_fingerprint_tolerates_another_type_but_not_another_base(create, organiser):
    base = Net()
    base.fixed.bias.data *= 1e-6
    inventory = spec(create(copy.deepcopy(base).to(organiser), share_frozen=False)).inventory
    for dtype in (torch.float64, torch.float32, torch.bfloat16, torch.float16):
        check_base(ModuleTensors(copy.deepcopy(base).to(dtype)), inventory)
    tuned, narrow, without = (copy.deepcopy(base) for _ in range(3))
    tuned.fixed.weight.data += 0.001  # This is 1 % of a typical weight.
    narrow.fixed.weight.data = torch.zeros(2, 2)
    without.fixed = nn.Identity()
    for model, message in [(tuned, "has other values"), (narrow, "has the shape"), (without, "is missing")]:
        with pytest.raises(ConfigError, match=rf"fixed\.weight {message}"):
            check_base(ModuleTensors(model), inventory)


@pytest.mark.parametrize("options", [{"local": "own"}, {"averaged": "ema"}, {"share_frozen": False}])
def test_marks_work_in_a_run_whose_peers_divide_the_batch(create, options):
    manifest = create(WithCopy(), peers=8, **options)
    assert manifest.round.nodes == 8


@pytest.mark.parametrize("share_frozen", [True, False])
@pytest.mark.parametrize("requires_grad", [True, False])
def test_load_takes_a_model_whatever_it_trains(create, monkeypatch, share_frozen, requires_grad):
    base = WithCopy()
    found = spec(create(base, averaged="ema", local="own", share_frozen=share_frozen))
    newest = SimpleNamespace(model=found.config, params=found.initial() + 1, metadata=SimpleNamespace(outer_step=7))
    monkeypatch.setattr("atoll.node.api.loading.fetch_weights", lambda address, **options: newest)
    monkeypatch.setattr("atoll.node.api.loading.read_address", str)
    model = copy.deepcopy(base).requires_grad_(requires_grad)
    assert atoll.load("address", model) == 7
    for name, tensor in model.state_dict().items():
        is_averaged = name in found.inventory.averaged or name == "net.head.weight"
        assert torch.equal(tensor, base.state_dict()[name] + is_averaged), name
    with pytest.raises(ConfigError, match="differs"):
        atoll.load("address", Net())


def test_only_the_first_rank_downloads(create, monkeypatch):
    inventory = spec(create(Net())).inventory
    world = SimpleNamespace(is_leader=False, on_leader=lambda work, kind: (inventory, 7), broadcast=torch.Tensor.zero_)
    monkeypatch.setattr("atoll.node.api.loading.World", lambda distributed: world)
    model = Net()
    assert atoll.load("address", model) == 7
    assert not any(tensor.any() for tensor in model.state_dict().values())


def hashes(model, seed, call=None):
    chance, watcher, found = torch.Generator().manual_seed(seed), BatchHashes(model), []
    for _ in range(STEPS + 2):
        with torch.no_grad():
            loss_of(model)  # An evaluation is the same on all peers.
        (call or model)(torch.randint(15, (8,), generator=chance))
        found.append(watcher.end_step(None))
    assert not any(module._forward_pre_hooks for module in model.modules())
    return {value for value in found if value}


def test_equal_batches_have_equal_hashes_whatever_the_weights():
    first, other = hashes(Net(), 0), Net().bfloat16()
    assert len(first) == STEPS
    assert hashes(other, 0, other.embed) == first
    assert not hashes(Net(), 1) & first


def watch(inputs):
    model = nn.Embedding(100, 1)
    watcher = BatchHashes(model)
    for value in inputs:
        model(torch.tensor(value))
        yield watcher, watcher.end_step(None)


def test_a_few_inputs_in_another_order_are_not_the_same_batches():
    assert not {found for _, found in watch(range(8))} & {found for _, found in watch(reversed(range(8)))}


@pytest.mark.parametrize(
    ("inputs", "difference", "told"), [(range(20), 0, 1), (range(20), 1, 0), ([7] * 20, 0, 0)], ids=str
)
def test_ranks_with_the_same_batches_are_found_once(inputs, difference, told):
    world = SimpleNamespace(size=2, add_up=lambda own: [2 * own + difference])
    assert sum(watcher.are_equal_on(world) for watcher, _ in watch(inputs)) == told


def test_a_watched_model_can_be_copied_and_hidden_inputs_leave_the_loss():
    model = Net()
    watcher = BatchHashes(model)
    loss_of(pickle.loads(pickle.dumps(model)))
    loss_of(copy.deepcopy(model))
    assert [watcher.end_step(loss) for loss in (None, 0.0, 10.8125, float("nan"))] == [None] * 4
    first, same, other = (BatchHashes(model).end_step(loss) for loss in (2.71828, 2.71828, 2.71))
    assert first == same != other


@pytest.mark.slow
def test_watching_does_not_break_a_compiled_graph():
    model = Net()
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    assert hashes(compiled, 0) == hashes(Net(), 0)
    torch.compiler.reset()
    watcher = BatchHashes(model)
    loss_of(compiled)
    assert watcher.end_step(None) is None


def sampler(size, **options):
    units = iter(range(0, 10**6, 7))
    is_finished = lambda: made.yielded >= 35  # noqa: E731
    draw = lambda: Drawn(spans=[(next(units), 7)], generation=0, finished=False)  # noqa: E731
    made = LeaseSampler(size, 0, World(False), draw, is_finished, **options)
    return made


def test_the_sampler_has_a_length_and_epochs():
    loader = DataLoader(range(10), 4, sampler=sampler(10, epochs=True))
    assert len(loader) == 3
    epochs = [torch.cat([torch.zeros(0), *loader]).tolist() for _ in range(5)]
    assert list(map(len, epochs)) == [10, 10, 10, 5, 0]
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(10))
    assert epochs[0] != epochs[1]


def test_the_sampler_yields_no_more_of_a_revoked_lease():
    kept, revoked = sampler(100), sampler(100)
    order = list(kept)
    indices = iter(revoked)
    assert [next(indices), next(indices)] == order[:2]
    revoked.set_generation(1)
    assert next(indices) == order[7], "the first unit of the next lease"


@pytest.mark.parametrize("expect", [len, lambda loader: loader.sampler.set_epoch(0)])
def test_one_pass_still_lasts_the_whole_run_and_warns_a_loop_that_expects_an_epoch(expect):
    assert sum(1 for _ in DataLoader(range(10), sampler=sampler(10))) == 35
    loader = DataLoader(range(10), sampler=sampler(10))
    expect(loader)
    with pytest.warns(RuntimeWarning, match="epochs=True"):
        assert sum(1 for _ in loader) == 35


@pytest.mark.parametrize(
    "options",
    [
        lambda data: {"shuffle": True},
        lambda data: {"shuffle": True, "generator": torch.Generator().manual_seed(1)},
        lambda data: {"sampler": DistributedSampler(data, 1, 0)},
    ],
)
def test_the_peers_seed_decides_the_order(options):
    def order(seed):
        torch.manual_seed(0)
        loader = DataLoader(range(50), 50, **options(range(50)))
        reseed(seed, [loader])
        return next(iter(loader)).tolist()

    assert order(1) == order(1) != order(2)


@pytest.mark.parametrize("library", [random, np.random])
def test_ranks_that_differ_only_outside_torch_stay_apart(library):
    def draw(seed, rank):
        torch.manual_seed(0)
        library.seed(rank)
        reseed(seed, [])
        return library.random()

    assert draw(1, 0) == draw(1, 0) not in (draw(1, 1), draw(2, 0))


def test_metrics_are_averaged_over_an_outer_step():
    metrics = Metrics()
    assert metrics.add(0, {"reward": torch.tensor(1.0, requires_grad=True), "kl": float("nan")})
    assert not metrics.add(0, {"reward": 2})
    assert metrics.take().metrics == {"reward": 1.5}
    assert metrics.take() is None
    assert metrics.add(1, {"reward": 5})
    assert ((note := metrics.take()).outer_step, note.metrics) == (1, {"reward": 5})
    with pytest.raises(UsageError, match="one number"):
        metrics.add(1, {"reward": "high"})
    with pytest.raises(UsageError, match="at most 64"):
        metrics.add(1, {f"m{number}": 0 for number in range(64)})


def test_a_loops_progress_counts_samples(capsys):
    console_echo(LogStyle.plain)({"event": "progress", "tokens_per_s": 9, "credited": 80})
    line = capsys.readouterr().err
    assert ("9 samples/s" in line, "contributed 80 samples" in line) == (True, True)
