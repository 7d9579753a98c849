"""What a pre-trained preset gets when conversations follow its text, in a live run and with ``--init-from``."""

import asyncio
import json
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from atoll.__main__ import run
from atoll.node.data.loader import open_samples
from atoll.node.data.tokens import plain_template
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.export import Metadata, Provenance, save
from atoll.node.training.learner import Learner
from atoll.node.training.schedule import rate
from atoll.organiser.data.row_cache import remembering
from atoll.organiser.drafts.data_checks import epoch_of
from atoll.organiser.drafts.tables import Tables
from atoll.organiser.steering import live_run
from atoll.organiser.steering.changes import Change, revise
from atoll.organiser.steering.extension import propose_extension
from atoll.organiser.steering.fine_tuning_phase import KEPT_WARNING
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import load_identity
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transition import Base
from tests.support.animal_chats import BYTES, SUBWORDS, assert_chats, write_chats, write_text

pytestmark = pytest.mark.slow
CHATS = Change.read(data=["chats.jsonl"])


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("chat")
    with pytest.MonkeyPatch.context() as patch, remembering():
        patch.chdir(path)
        patch.setenv("ATOLL_CACHE", str(path / "cache"))
        patch.setattr("atoll.organiser.steering.proposer.check_sharing", AsyncMock(return_value=[]))
        write_text(path / "text.jsonl", 600)
        write_text(path / "held.jsonl", 20)
        write_chats(path / "chats.jsonl")
        yield path


def new_run(*options):
    assert run(["manifest", "new", "--force", *options]) == 0
    assert run(["manifest", "sign", "run.toml", "--key", "key"]) == 0
    return Manifest.load("run.toml")


def pretraining(*options):
    return new_run("--data", "text.jsonl", "--tokens", "1B", "--nodes", "6", *options)


def base_at(manifest, step):
    return Base(
        manifest.run_id, Head(b"h" * 32, step, step, step, step), b"d" * 32, step * int(manifest.round.every), 0
    )


def steering_at(manifest, step):
    log = PhaseLog(manifest, Mock())
    client = Mock(wall=lambda: 0.0, outlook=AsyncMock(return_value=None))
    client.transport.wall = client.wall
    steering = live_run.Steering(client, Mock(peer_ids=[]), load_identity(Path("key")), log, Path("unused"), 1.0)
    steering.look = AsyncMock(return_value=log.newest)
    steering.bases = AsyncMock(return_value=([base_at(manifest, step)], step))
    return steering


def epochs_of(proposal):
    settings = proposal.scheduled()
    rounds = settings.budget.rounds - proposal.outer_step
    return rounds * settings.round_tokens / epoch_of(settings).tokens


@pytest.mark.parametrize("is_finished", [False, True])
def test_conversations_get_the_step_the_rates_the_schedule_and_the_budget_of_fine_tuning(is_finished):
    first = pretraining("--val-data", "held.jsonl", "--context", "512")
    assert first.inner["weight_decay"] > 0
    proposal = asyncio.run(steering_at(first, first.budget.rounds if is_finished else 40).set(CHATS))
    settings = proposal.scheduled()
    inner = InnerConfig.from_table(settings.inner)
    assert settings.data["chat_template"] == plain_template.TEXT
    assert settings.data["packing"] == "single"
    assert "val_path" not in settings.data
    assert settings.model == first.model
    assert (settings.batch, settings.round.overlap, settings.round.quorum) == (8, 0, first.round.quorum)
    assert (inner.lr, inner.adamw_lr, inner.weight_decay, settings.outer.momentum) == (0.0021, 3e-4, 0, 0)
    assert epochs_of(proposal) == pytest.approx(10, rel=0.01)

    # The run goes on while the organiser reads, and none of that counts against the conversations.
    proposal.move_to([base_at(first, proposal.outer_step + 25)], proposal.outer_step + 25)
    assert epochs_of(proposal) == pytest.approx(10, rel=0.01)
    settings = proposal.scheduled()
    inner = InnerConfig.from_table(settings.inner)
    steps = range(proposal.outer_step, settings.budget.rounds + 1)
    factors = [rate(inner, step / settings.budget.rounds) for step in steps]
    assert (factors[0], max(factors), factors[-1]) == (0.01, pytest.approx(1, abs=0.1), 0)


def test_the_preview_says_that_the_system_prompt_of_the_conversations_is_recorded():
    rows = [json.loads(line)["messages"] for line in Path("chats.jsonl").read_text().splitlines()]
    prompted = [json.dumps({"messages": [{"role": "system", "content": "Be brief."}, *row]}) for row in rows]
    Path("prompted.jsonl").write_text("\n".join(prompted))
    proposal = asyncio.run(steering_at(pretraining(), 40).set(Change.read(data=["prompted.jsonl"])))
    assert proposal.settings.data["system_prompt"] == "Be brief."
    assert any('"Be brief." is stated in the manifest' in line for line in proposal.warnings)


def test_what_the_organiser_gives_is_kept():
    first = pretraining()
    change = CHATS.with_words("inner.lr=0.005", "inner.batch=1", "round.nodes=3", "data.packing=single")
    proposal = asyncio.run(propose_extension_without_end(steering_at(first, 40), change, epochs=2))
    assert (proposal.settings.inner["lr"], proposal.settings.inner["adamw_lr"]) == (0.005, 3e-4)
    assert proposal.settings.batch == 3
    assert epochs_of(proposal) == pytest.approx(2, rel=0.02)

    proposal = asyncio.run(steering_at(first, 40).set(CHATS.with_words("budget.rounds=50")))
    kept = ("batch", "lr", "adamw_lr")
    assert [proposal.settings.inner[key] for key in kept] == [first.inner[key] for key in kept]
    assert proposal.settings.budget.rounds == 50
    assert KEPT_WARNING in proposal.warnings


async def propose_extension_without_end(steering, change, **length):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("atoll.organiser.steering.extension.measure_pace", AsyncMock(return_value=None))
        patch.setattr("atoll.organiser.steering.extension.expiries", AsyncMock(return_value=[]))
        return await propose_extension(steering, change, **length)


@pytest.mark.parametrize(
    ("step", "data"), [(0, ["chats.jsonl"]), (40, ["held.jsonl"]), (40, ["text.jsonl:9", "chats.jsonl:1"])]
)
def test_pretraining_goes_on_with_random_weights_or_with_mostly_text(step, data):
    first = pretraining()
    proposal = asyncio.run(steering_at(first, step).set(Change.read(data=data)))
    # So little data cuts the budget, and a shorter run has no lower rates. Fine-tuning would lower them and the batch.
    assert proposal.own_rounds is None
    assert proposal.settings.batch == first.batch
    assert proposal.settings.inner["lr"] >= first.inner["lr"]
    assert ("chat_template" in proposal.settings.data) == ("chats" in data[-1])


def test_a_server_that_tunes_the_run_leaves_the_fine_tuning_alone():
    first = pretraining("--optimizer", "adamw")
    permission = {"server": first.owner, "expires": 2**32, "changes": 9}
    proposal = asyncio.run(steering_at(first.replace(tuning=permission), 40).set(CHATS))
    assert {"budget.rounds", "round.nodes", "round.overlap"} <= set(proposal.settings.tuning.keep)
    assert not [warning for warning in proposal.warnings if "no effect" in warning]


def test_conversations_in_bytes_get_the_plain_template():
    first = pretraining()
    assert revise(first, CHATS.values(first)).data["chat_template"] == plain_template.TEXT


def saved(manifest, weights, name):
    """Write a checkpoint into a folder of this name."""
    metadata = Metadata(manifest.run_id.hex(), name, dict(manifest.model), 1, 1, 1, "00" * 32)
    save(Path(name), weights, metadata, provenance=Provenance.of(manifest, "", {}))
    return Path(name)


def initial_weights(manifest):
    return spec_of(read_model_table(manifest.model)).initial().copy()


def test_a_continued_run_gets_the_template_and_the_rates_of_fine_tuning(capsys):
    first = pretraining("--lr", "0.01")
    continued = ["--init-from", str(saved(first, initial_weights(first), "untrained")), "--nodes", "2"]
    second = new_run(*continued, "--data", "chats.jsonl", "--set", "inner.adamw_lr=1e-3")
    assert second.data["chat_template"] == plain_template.TEXT
    assert [second.inner[key] for key in ("lr", "adamw_lr", "weight_decay")] == [0.0021, 1e-3, 0]
    assert "has no effect" not in capsys.readouterr().err

    assert run(["plan", *continued, "--data", "chats.jsonl", "--up", "10Mbit", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["learning_rates"] == {"lr": 0.0021, "adamw_lr": 3e-4}
    assert new_run(*continued, "--data", "held.jsonl").inner["lr"] == 0.01


def trained(manifest, weights, start=0):
    """Return the weights after one node has trained the rounds of a manifest from ``start`` on."""
    tables = Tables.of(manifest.model_dump())
    samples = open_samples(tables.data.located(), spec_of(tables.model))
    steps, rounds, batch = manifest.round.inner_steps, manifest.budget.rounds, tables.inner.batch
    weights = weights.copy()
    learner = Learner(tables.model, tables.inner, steps, rounds, samples, weights, device="cpu")
    for step in range((rounds - start) * steps):
        learner.step(np.arange(step * batch, (step + 1) * batch), start + step // steps, step % steps)
    return weights


@pytest.fixture(
    scope="module",
    params=[BYTES, pytest.param(SUBWORDS, marks=[pytest.mark.long, pytest.mark.hub])],
    ids=["bytes", "subwords"],
)
def pretrained(request):
    manifest = new_run("--data", "text.jsonl", "--nodes", "1", "--quorum", "1", *request.param)
    return manifest, trained(manifest, initial_weights(manifest))


def test_a_finished_run_learns_to_chat_when_it_gets_conversations(pretrained, capsys):
    first, weights = pretrained
    settings = asyncio.run(steering_at(first, first.budget.rounds).set(CHATS)).scheduled()
    assert_chats(saved(settings, trained(settings, weights, first.budget.rounds), f"set-{len(weights)}"), capsys)


@pytest.mark.long
@pytest.mark.parametrize("source", ["export", "checkpoint"])
def test_a_run_that_continues_a_preset_on_conversations_learns_to_chat(pretrained, capsys, source):
    first, weights = pretrained
    path = str(saved(first, weights, f"base-{len(weights)}"))
    if source == "export":
        assert run(["export", path, "-o", f"{path}-export"]) == 0
        path += "-export"
    second = new_run("--init-from", path, "--data", "chats.jsonl", "--nodes", "1", "--quorum", "1")
    assert_chats(saved(second, trained(second, initial_weights(second)), f"{path}-chat"), capsys)
