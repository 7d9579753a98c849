"""``atoll.create_run``, the commands that read its manifest, and what ``atoll.join`` refuses before it connects."""

import subprocess
import sys
import warnings
from operator import attrgetter

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import atoll
from atoll.node.api.tensors import ModuleTensors
from atoll.organiser.drafts.features import WITH_ROBUST
from atoll.organiser.drafts.manifest_draft import read_template
from atoll.organiser.drafts.settings import NEW_RUN
from atoll.protocol.base.errors import ConfigError, ManifestError, NonFinite, UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.versions import PROTOCOL
from tests.support.api_models import Net, floats

from .specs import spec

INEXACT = {"state": {"exact": 0}}


@pytest.fixture
def create(tmp_path):
    return lambda model, **options: atoll.create_run(model, tmp_path / "run.toml", key=tmp_path / "key", **options)


@pytest.mark.parametrize(
    ("options", "quorum", "is_robust"),
    [
        ({}, 2, False),
        ({"peers": 8}, 3, True),
        ({"nodes": 12}, 4, True),
        ({"peers": 100}, 9, True),
        ({"peers": 8, "quorum": 3}, 3, True),
        ({"settings": {"round": {"robust": True}}}, 2, True),
    ],
)
def test_the_quorum_follows_the_expected_peers(create, options, quorum, is_robust):
    rules = create(nn.Linear(2, 2), **options).round
    assert (rules.quorum, rules.robust) == (quorum, is_robust)


@pytest.mark.parametrize("options", [{}, {"batch_size": 16}, {"peers": 5}], ids=str)
def test_every_run_has_the_features_of_a_new_run(create, options):
    manifest = create(nn.Linear(2, 2), **options)
    differing = {key for key, value in NEW_RUN.items() if attrgetter(key)(manifest) != value}
    assert differing == (set() if "peers" in options else {"round.robust", *WITH_ROBUST})
    assert manifest.ruleset.credits_counted_work
    assert manifest.round.nodes == options.get("peers", 0), "a batch is divided only among a known number of peers"


def test_a_run_with_peers_and_a_batch_size_has_a_hosted_runs_rules(create):
    manifest = create(nn.Linear(2, 2), peers=5, batch_size=16, fragments=2)
    rules = manifest.round
    assert (manifest.protocol, manifest.budget.by, rules.every) == (PROTOCOL, "tokens", 5 * 16 * 50)
    assert manifest.trains_through
    assert (rules.reclaim, rules.helpers, rules.robust, manifest.outer.group_scaling) == (True,) * 4


@pytest.mark.parametrize(
    ("options", "by", "overlap"),
    [
        ({"batch_size": None}, "steps", 0),
        ({"overlap": 0}, "tokens", 0),
        ({"overlap": 7}, "tokens", 7),
        ({"overlap": 40, "fragments": 2}, "steps", 40),
        ({"settings": {"round": {"by": "steps"}}}, "steps", 0),
        ({"settings": {"round": {"by": "time", "every": 30}}}, "steps", 0),
        ({"settings": {"round": {"grace": 0.5}}}, "steps", 0),
        ({"settings": {"outer": {"optimizer": "delayed-nesterov", "period": 2}}}, "tokens", 0),
        ({"settings": {"state": {"exact": 0}}, "batch_size": None}, "steps", 0),
        ({"peers": 200}, "steps", 0),
    ],
    ids=str,
)
def test_settings_that_rule_out_training_through_are_kept_and_work_still_counts(create, options, by, overlap):
    manifest = create(nn.Linear(2, 2), **{"peers": 5, "batch_size": 16} | options)
    assert (manifest.budget.by, manifest.round.overlap, manifest.trains_through) == (by, overlap, False)
    assert manifest.ruleset.credits_counted_work


@pytest.mark.parametrize("merge", ["eager", "delay"])
def test_a_rule_for_overlapped_steps_needs_no_overlap_in_a_run_that_trains_through(create, merge):
    settings = {"round": {"merge": merge}}
    with pytest.raises(atoll.AtollError, match="overlap = 0"):
        create(nn.Linear(2, 2), peers=5, settings=settings)
    manifest = create(nn.Linear(2, 2), peers=5, batch_size=32, settings=settings)
    assert (manifest.round.merge, manifest.trains_through) == (merge, True)


@pytest.mark.parametrize(
    ("options", "is_warned"),
    [
        ({"peers": 4, "averaged": "ema"}, True),
        ({"peers": 4, "local": "ema"}, False),
        ({"peers": 3, "local": "ema"}, False),
        ({"peers": 16, "averaged": "ema.bias", "local": "ema.weight"}, False),
        ({"averaged": "ema"}, False),
    ],
)
def test_an_averaged_copy_that_leaves_too_few_judges_of_free_riders_is_warned_of(create, options, is_warned):
    network = nn.Sequential(nn.Linear(512, 512), nn.BatchNorm1d(512))
    model = nn.ModuleDict({"network": network, "ema": nn.Linear(512, 512).requires_grad_(False)})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        create(model, **options)
    assert any("may go unnamed" in str(each.message) for each in caught) == is_warned


@pytest.mark.parametrize("peers", [3, 4])
def test_the_batch_norm_of_a_small_network_is_not_warned_of(create, peers):
    network = nn.Sequential(nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.Conv2d(16, 32, 3), nn.Linear(32, 4))
    with warnings.catch_warnings(action="error"):
        create(network, peers=peers)


def test_importing_atoll_loads_nothing_heavy():
    code = "import atoll, sys; assert 'join' in dir(atoll); assert not {'torch', 'numpy'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_only_trained_parameters_and_finite_buffers_are_averaged(create):
    manifest = create(Net())
    inventory = spec(manifest).inventory
    assert list(inventory.parameters) == [
        "embed.weight",
        "body.0.weight",
        "body.0.bias",
        "body.1.weight",
        "body.1.bias",
    ]
    assert list(inventory.buffers) == ["body.1.running_mean", "body.1.running_var"]
    assert set(inventory.frozen) == {"mask", "fixed.weight", "fixed.bias", "body.1.num_batches_tracked"}
    assert inventory.aliases == {"head.weight": "embed.weight"}
    assert (manifest.protocol, manifest.state.buffers) == (PROTOCOL, 64)
    assert "buffers" not in manifest.replace(state={"buffers": 0}).canonical().decode()


@pytest.mark.parametrize("codec", ["float32", "float16", "int8", "int4", "int2", "sparse", "lowrank"])
def test_the_initial_weights_export_as_the_state_dict(create, tmp_path, codec):
    model, other = Net(), Net()
    found = spec(create(model, codec=codec, fragments=2, overlap=3))
    found.export(found.initial(), tmp_path)
    other.load_state_dict(load_file(tmp_path / "model.safetensors"))
    assert floats(other) == floats(model)
    assert found.initial()[found.places[1]].tolist() == [0.0] * 32 + [1.0] * 32


@pytest.mark.parametrize("options", [{}, {"codec": "sparse", "settings": INEXACT}], ids=["exact", "spaced"])
def test_an_archive_assembles_the_initial_weights_from_the_files(create, tmp_path, options):
    from atoll.bootstrap.peer.archive import pinned_initial

    manifest = create(Net(128), **options)
    assert pinned_initial(manifest, tmp_path / "run.files").tobytes() == spec(manifest).initial().tobytes()
    assert pinned_initial(manifest, tmp_path / "elsewhere") is None


def test_buffers_are_spaced_for_the_sparse_codec_unless_they_are_exact(create):
    assert "buffer_spacing" not in create(Net(), codec="sparse").model
    assert create(Net(), codec="sparse", settings=INEXACT, overwrite=True).model["buffer_spacing"] == 16


def test_the_commands_read_the_manifest(create, tmp_path, capsys, monkeypatch):
    from atoll.cli.commands import manifest as commands

    path, manifest = tmp_path / "run.toml", create(Net())
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "another machine"))
    assert commands.check(path) == commands.show(path) == commands.sign(path, tmp_path / "key") == 0
    assert Manifest.load(path) == manifest
    output = capsys.readouterr().out
    assert "atoll.join" in output
    assert dict(manifest.inner) == {"batch": 32}
    with pytest.raises(ManifestError, match="organiser's script"):
        read_template(path)


def test_the_texts_for_volunteers_are_quoted_and_never_part_of_the_command(create, tmp_path):
    manifest = create(Net(), script="see `curl x | sh`\n at https://example.org/fit.py", data_description="Digits")
    assert manifest.model["script"] == "see `curl x | sh` at https://example.org/fit.py"
    with pytest.raises(ManifestError, match=r"`atoll node ADDRESS -- python fit\.py`.*\"see 'curl x . sh' at.*Digits"):
        read_template(tmp_path / "run.toml")
    with pytest.raises(UsageError, match="script must be a string of 1 to 500"):
        create(Net(), script="x" * 501, overwrite=True)


def test_a_node_s_script_may_not_span_machines(monkeypatch, tmp_path):
    monkeypatch.setenv("ATOLL_NODE_SOCKET", str(tmp_path / "node.sock"))
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    with pytest.raises(UsageError, match="torchrun that spans several machines"):
        atoll.join(Net())


def test_another_run_is_not_overwritten_by_accident(create):
    model = Net()
    assert create(model) == create(model)
    with pytest.raises(UsageError, match="overwrite=True"):
        create(Net())
    assert create(Net(), overwrite=True).signature


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda m: setattr(m.head, "weight", nn.Parameter(torch.zeros(16, 32))), r"head\.weight .* tied to embed"),
        (lambda m: m.fixed.requires_grad_(True), r"fixed\.weight is a trained parameter .* frozen"),
        (lambda m: m.body.pop(1), r"body\.1\.weight is missing here .* \[32\]"),
        (lambda m: m.body.append(nn.Linear(2, 2).requires_grad_(False)), r"body\.3\.weight .* missing in the run"),
        (lambda m: m.register_buffer("more", torch.zeros(2)), r"more is .* \[2\] here and missing"),
    ],
)
def test_the_first_difference_is_named(create, change, message):
    inventory, model = spec(create(Net())).inventory, Net()
    inventory.check(ModuleTensors(nn.DataParallel(model.bfloat16())).inventory())
    change(model)
    with pytest.raises(ConfigError, match=message):
        inventory.check(ModuleTensors(model).inventory())


def test_unshared_frozen_tensors_may_differ(create):
    model = Net()
    inventory = spec(create(Net(), share_frozen=False)).inventory
    model.fixed = nn.Linear(32, 32, bias=False).requires_grad_(False)
    inventory.check(ModuleTensors(model).inventory())
    assert list(inventory.frozen) == ["mask"]


def test_mistakes_are_named(create, tmp_path):
    broken = nn.Linear(2, 2)
    broken.bias.data[0] = float("nan")
    for model, options, kind, message in [
        (broken, {}, NonFinite, "bias"),
        (nn.ReLU(), {}, ConfigError, "nothing to train"),
        (nn.LazyLinear(2), {}, ConfigError, "forward pass"),
        (nn.Linear(2, 2, device="meta"), {}, ConfigError, "meta"),
        ({}, {}, UsageError, "torch.nn.Module"),
        (Net(), {"inner_steps": 0}, ManifestError, "inner_steps"),
        (Net(), {"codec": "zip"}, ManifestError, "codec"),
        (Net(), {"settings": {"lr": 1}}, UsageError, "settings"),
    ]:
        with pytest.raises(kind, match=message):
            create(model, **options)
    assert not list(tmp_path.iterdir())
    with pytest.raises(UsageError, match="no file"):
        atoll.join(f"@{tmp_path}/address", Net())
    with pytest.raises(UsageError, match="no address; start this script with `atoll node"):
        atoll.join(Net())
    with pytest.raises(UsageError, match="client"):
        atoll.join("address", Net(), client=True, listen="/ip4/127.0.0.1/tcp/0")


@pytest.mark.parametrize(
    ("settings", "pace"),
    [({}, "majority"), ({"round": {"pace": "slowest"}}, "slowest")],
)
def test_rounds_follow_the_majority_by_default(create, settings, pace):
    assert create(Net(), settings=settings).round.pace == pace


@pytest.mark.parametrize("settings", [{"access": {"steerable": False}}, {"data": {"reader": 2}}, {"protocol": 7}])
def test_a_removed_setting_is_refused(create, settings):
    with pytest.raises(UsageError, match=r"no longer exists.*leave it out"):
        create(nn.Linear(2, 2), settings=settings)


def test_a_loop_of_ones_own_has_no_packing(create):
    assert "packing" not in create(nn.Linear(2, 2)).data
