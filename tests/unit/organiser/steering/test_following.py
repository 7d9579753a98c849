"""A run that changes gets the recipe of one that was planned that way, and no default spoils its data."""

import asyncio
import json
import shutil
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import tomlkit
import torch

import atoll
from atoll.__main__ import run
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.export import Metadata, Provenance, save
from atoll.node.runtime.checks import peer_files
from atoll.node.training.schedule import rate, schedule_progress
from atoll.organiser.data.row_cache import remembering
from atoll.organiser.drafts import scaling
from atoll.organiser.drafts.data_checks import epoch_of
from atoll.organiser.drafts.manifest_draft import read_draft
from atoll.organiser.drafts.recipe import values_of
from atoll.organiser.steering import epoch_size, live_run
from atoll.organiser.steering.changes import Change, revise
from atoll.protocol.base.errors import DataError, NetworkError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.tables.tuning_section import RECIPE_KEYS
from atoll.protocol.wire.identity import load_identity
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transition import Base
from tests.support.animal_chats import write_text
from tests.support.tiny_models import write_model

from ...node.data.chats import make_tokenizer

pytestmark = pytest.mark.slow
SIZES = "--data text.jsonl --nodes 4 --batch 2 --inner-steps 10"
ROUND = 4 * 2 * 10 * 128


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("following")
    with pytest.MonkeyPatch.context() as patch, remembering():
        patch.chdir(path)
        patch.setenv("ATOLL_CACHE", str(path / "cache"))
        patch.setattr("atoll.organiser.steering.proposer.check_sharing", AsyncMock(return_value=[]))
        patch.setattr("atoll.organiser.steering.upgrade.fetch_data_list", AsyncMock())
        write_text(path / "text.jsonl", 2000)
        write_text(path / "few.jsonl", 60)
        rows = [
            {"messages": [{"role": "user", "content": f"Count to {n}."}, {"role": "assistant", "content": "la " * 90}]}
            for n in range(300)
        ]
        (path / "long.jsonl").write_text("\n".join(map(json.dumps, rows)))
        pairs = [{"prompt": f"After {n} comes", "completion": f" {n + 1}."} for n in range(600)]
        (path / "pairs.jsonl").write_text("\n".join(map(json.dumps, pairs)))
        yield path


def drafted(words, command="manifest new"):
    assert run([*command.split(), "--force", "-o", "run.toml", *words.split()]) == 0
    return read_draft("run.toml", digest=False)


def signed(words="", rounds=50):
    drafted(f"{SIZES} --tokens {rounds * ROUND} {words}")
    return signed_draft()


def signed_draft():
    assert run(["manifest", "sign", "run.toml", "--key", "key"]) == 0
    return Phase.first_of(Manifest.load("run.toml"))


def steering_of(phase, step):
    head = Head(b"h" * 32, step, step, step, step)
    base = Base(phase.id, head, b"d" * 32, step * int(phase.manifest.round_tokens), 0)
    client = Mock(wall=lambda: 0.0)
    client.transport.wall = client.wall
    client.transport.offload = asyncio.to_thread
    log = Mock(newest=phase, first=phase.first)
    steering = live_run.Steering(client, Mock(peer_ids=[]), load_identity(Path("key")), log, Path("unused"), 1.0)
    steering.look = AsyncMock(return_value=phase)
    steering.proposer.await_archive_early = AsyncMock()
    steering.bases = AsyncMock(return_value=([base], step))
    return steering


def proposed(phase, step, *words, data=None, **length):
    """Return the proposal of ``atoll run set``, or with a length that of ``extend``."""
    steering = steering_of(phase, step)
    change = Change.read(words, data)
    return asyncio.run(steering.extend(change, **length) if length else steering.set(change))


def after(proposal):
    return proposal.phase.followed_by(proposal.transition(0), bytes([proposal.phase.number + 1]) * 32)


def recipe_of(manifest):
    return values_of(RECIPE_KEYS, InnerConfig.from_table(manifest.inner), manifest.outer)


def rates_of(manifest, steps):
    inner = InnerConfig.from_table(manifest.inner)
    return [inner.lr * rate(inner, step / manifest.regular_steps) for step in steps]


@pytest.mark.parametrize("step", [25, 47, 50])
def test_an_extended_run_gets_the_recipe_and_the_rates_of_one_that_was_planned_that_long(step):
    planned = signed(rounds=1000).manifest
    first = signed()
    proposal = proposed(first, step, rounds=950)
    extended = after(proposal).manifest
    assert first.manifest.inner["weight_decay"] > 9 * planned.inner["weight_decay"]
    assert recipe_of(extended) == recipe_of(planned)
    # At step 25, the long run would still warm up. The short one has done so, and enters the decay a little earlier.
    assert rates_of(extended, range(100, 1000)) == pytest.approx(rates_of(planned, range(100, 1000)), rel=0.02)
    preview = "\n".join(proposal.describe())
    assert f"weight decay: 0.1 -> {planned.inner['weight_decay']} (derived)" in preview
    assert f"rising to {proposal.to_json()['learning_rate']['highest']:.3g}" in preview


@pytest.mark.parametrize("decay", ["linear", "wsd"])
def test_a_run_that_is_cut_short_decays_from_its_present_rate_unless_the_owner_raises_it(decay):
    first = signed(f"--decay {decay}", rounds=1000)
    (present,) = rates_of(first.manifest, [200])
    cut = after(proposed(first, 200, "budget.rounds=220")).manifest
    assert cut.inner["lr"] > 1.4 * first.manifest.inner["lr"]
    assert rates_of(cut, [200, 210, 220]) == pytest.approx([present, present / 2, 0])
    raised = after(proposed(first, 200, "budget.rounds=220", f"inner.lr={2 * first.manifest.inner['lr']}")).manifest
    assert rates_of(raised, [200]) == pytest.approx([2 * present])


def test_a_hosted_plan_follows_too():
    short = drafted("--preset tiny --nodes 4 --tokens 500k", "plan")
    extended = after(proposed(signed_draft(), short.budget.rounds, rounds=19 * short.budget.rounds)).manifest
    assert recipe_of(extended) == pytest.approx(
        recipe_of(drafted("--preset tiny --nodes 4 --tokens 10M --batch 1 --inner-steps 10")), rel=0.02
    )


def test_an_owner_who_has_only_the_key_fetches_the_configuration_or_is_warned(folder, monkeypatch):
    write_model(folder / "base")
    first = signed("--model base --lora 2 --context 32", rounds=2)
    at_home = recipe_of(proposed(first, 1, rounds=2000).settings)
    assert at_home["inner.adamw_lr"] < first.manifest.inner["adamw_lr"]

    monkeypatch.setenv("ATOLL_CACHE", str(folder / "laptop"))
    for module in (peer_files, epoch_size):
        monkeypatch.setattr(module, "fetch_file", AsyncMock(side_effect=NetworkError("no other peer is known")))
    alone = proposed(first, 1, rounds=2000)
    assert recipe_of(alone.settings) == recipe_of(first.manifest)
    assert "do not follow this change" in str(alone.warnings)

    async def serve(transport, peers, digest, target, limit):
        target.parent.mkdir(exist_ok=True)
        shutil.copy(folder / "run.files" / digest, target)

    monkeypatch.setattr(peer_files, "fetch_file", serve)
    assert recipe_of(proposed(first, 1, rounds=2000).settings) == at_home


def test_a_run_with_fixed_settings_keeps_them():
    drafted("--rounds 20")
    extended = after(proposed(signed_draft(), 20, rounds=380)).manifest
    assert recipe_of(extended) == recipe_of(drafted("--rounds 400"))


def test_longer_rounds_and_a_second_extension_count_the_whole_budget():
    planned = signed(rounds=400).manifest
    phase = after(proposed(signed(), 20, "round.inner_steps=20"))
    phase = after(proposed(phase, 30, rounds=25))
    phase = after(proposed(phase, 55, "round.inner_steps=10", rounds=300))
    assert recipe_of(phase.manifest) == pytest.approx(recipe_of(planned), rel=0.02)
    assert phase.manifest.inner["schedule_done"] == pytest.approx(90 / 400)


def test_the_values_that_the_owner_has_set_stay_until_they_are_handed_back():
    first = signed("--lr 0.005 --set outer.lr=1")
    assert first.manifest.tuning.keep == ("inner.lr", "outer.lr")
    usual_decay = first.manifest.inner["weight_decay"]
    phase = after(proposed(first, 10, f"inner.weight_decay={usual_decay}", "round.quorum=3"))
    phase = after(proposed(phase, 20, rounds=950))
    assert (phase.manifest.inner["lr"], phase.manifest.inner["weight_decay"]) == (0.005, usual_decay)
    assert phase.manifest.outer.momentum > first.manifest.outer.momentum

    released = after(proposed(phase, 30, "tuning.keep="))
    assert recipe_of(released.manifest) == pytest.approx(recipe_of(signed(rounds=1000).manifest), rel=0.02)


def test_a_value_in_an_edited_draft_stays_and_the_others_follow_it():
    usual = drafted(f"{SIZES} --tokens {50 * ROUND}")
    file = Path("run.toml")
    file.write_text(file.read_text().replace(f"lr = {usual.inner['lr']}", "lr = 0.004", 1))
    first = signed_draft()
    assert first.manifest.tuning.keep == ("inner.lr",)
    assert signed_draft().manifest == first.manifest
    phase = after(proposed(first, 20, rounds=450))
    phase = after(proposed(phase, 30, rounds=500))
    assert recipe_of(phase.manifest) == pytest.approx(recipe_of(signed("--lr 0.004", 1000).manifest), rel=0.02)


@pytest.mark.parametrize("key", RECIPE_KEYS)
def test_signing_records_the_smallest_edit_of_any_value_and_no_other(key):
    value = recipe_of(drafted(f"{SIZES} --tokens {50 * ROUND}"))[key]
    table, name = key.split(".")
    document = tomlkit.parse(Path("run.toml").read_text())
    document[table][name] = 0.999 * value
    document["budget"]["rounds"] = 500  # The other values no longer suit the budget, but nobody has chosen them.
    Path("run.toml").write_text(tomlkit.dumps(document))
    first = signed_draft()
    assert first.manifest.tuning.keep == (key,)
    assert recipe_of(proposed(first, 20, rounds=500).settings)[key] == 0.999 * value


def test_a_typed_value_stays_although_the_same_command_hands_others_back():
    phase = after(proposed(signed("--set outer.lr=0.9"), 10, "tuning.keep=", "inner.lr=0.004"))
    assert phase.manifest.tuning.keep == ("inner.lr",)
    assert proposed(phase, 20, rounds=950).settings.inner["lr"] == 0.004


def test_a_run_follows_a_formula_that_has_changed_since_it_was_signed(monkeypatch):
    first = signed()
    monkeypatch.setattr(scaling, "SWEPT_RATE", scaling.SWEPT_RATE / 2)
    assert recipe_of(proposed(first, 25, rounds=950).settings) == recipe_of(signed(rounds=1000).manifest)


LORA = "--model base --lora 2 --context 32 --batch 1 --tokens 12160"
"""Each of the four nodes takes 95 steps, for which 0.12.0 derived the rate 8.2e-4, and 0.13.0 the rate 1e-3."""
WAITING = f"{LORA} --overlap 0"


def stored(manifest, protocol, **tables):
    """Return the first phase of such a run as an earlier release signed it."""
    tuning = {"recipe": []} | tables.pop("tuning", {})
    return Phase.first_of(manifest.replace(protocol=protocol, tuning=tuning, **tables).sign(load_identity(Path("key"))))


@pytest.fixture
def lora(folder):
    if not (folder / "base").exists():
        write_model(folder / "base")
    return signed(LORA).manifest


@pytest.mark.parametrize(
    ("protocol", "rate", "keep", "is_own"),
    [
        (13, 8.21e-4, [], False),
        (13, 8.21e-4, ["inner.adamw_lr"], True),
        (13, 1e-3, [], True),
        (14, 1e-3, [], False),
        (14, 8.21e-4, [], True),
    ],
    ids=["0.12.0", "0.12.0 with --lr", "0.12.0 edited", "0.13.0", "0.13.0 edited"],
)
def test_a_stored_lora_run_keeps_only_the_rate_that_its_owner_has_set(lora, protocol, rate, keep, is_own):
    first = stored(lora, protocol, inner={"adamw_lr": rate}, outer={"momentum": 0.0}, tuning={"keep": keep})
    upgraded = after(asyncio.run(steering_of(first, 2).upgrade([])))
    assert recipe_of(upgraded.manifest) == recipe_of(first.manifest)
    assert upgraded.manifest.tuning.keep == (("inner.adamw_lr",) if is_own else ())
    expected = recipe_of(proposed(Phase.first_of(lora), 5, rounds=300).settings)
    assert (expected["inner.adamw_lr"], expected["outer.momentum"]) == (4e-4, 0.6)
    if is_own:
        expected["inner.adamw_lr"] = rate
    for phase in (first, upgraded):
        assert recipe_of(proposed(phase, 5, rounds=300).settings) == expected


def test_the_rate_of_adapters_follows_the_crowd(lora):
    first = signed(WAITING)
    alone = proposed(first, 2, "tuning.crowd=1").settings
    assert (lora.outer.momentum, first.manifest.outer.momentum, alone.outer.momentum) == (0, 0.6, 0)
    assert first.manifest.inner["adamw_lr"] / (1 - 0.6) == pytest.approx(2 * alone.inner["adamw_lr"], rel=0.02)


@pytest.mark.parametrize(
    ("words", "beta1", "has_shared_divisor"),
    [
        ("--data pairs.jsonl", 0.5, True),
        ("--data pairs.jsonl --set inner.beta1=0.8", 0.8, True),
        ("--data pairs.jsonl --optimizer muon", 0.9, True),
        ("--data pairs.jsonl --overlap 5", 0.9, True),
        ("--data pairs.jsonl --nodes 1", 0.9, False),
        ("--data text.jsonl", 0.9, False),
    ],
)
def test_nodes_that_train_all_weights_on_examples_step_as_one_process(lora, words, beta1, has_shared_divisor):
    usual = "--model base --context 32 --nodes 4 --batch 1 --inner-steps 10 --tokens 12160 --overlap 0"
    inner = InnerConfig.from_table(drafted(f"{usual} {words}").inner)
    assert (inner.adamw_lr, inner.beta1, inner.other_predictions > 0) == (5e-5, beta1, has_shared_divisor)


def test_a_given_or_inherited_rate_of_adapters_never_gets_a_new_outer_momentum(lora):
    saved_run(lora.replace(inner={"adamw_lr": 1e-3}), "adapters")
    for words in (f"{WAITING} --lr 1e-3", "--init-from adapters --tokens 12160 --overlap 0"):
        first = signed(words)
        for manifest in (first.manifest, proposed(first, 2, "tuning.crowd=8").settings):
            assert (manifest.inner["adamw_lr"], manifest.outer.lr, manifest.outer.momentum) == (1e-3, 1, 0)


def test_a_short_run_with_the_usual_beta1_never_gets_the_outer_momentum(lora):
    changed = proposed(signed(f"{WAITING} --nodes 2"), 2, "tuning.crowd=4").settings
    assert (changed.inner["beta1"], changed.outer.momentum) == (0.9, 0)


def test_a_rate_that_the_owner_sets_later_keeps_the_outer_momentum(lora):
    changed = proposed(signed(WAITING), 2, "inner.adamw_lr=1e-3", "tuning.crowd=8").settings
    assert (changed.inner["adamw_lr"], changed.outer.momentum) == (1e-3, 0.6)


def test_an_upgrade_does_not_guess_the_owners_values_without_the_configuration(lora, folder, monkeypatch):
    first = stored(lora, 14)
    monkeypatch.setenv("ATOLL_CACHE", str(folder / "other laptop"))
    monkeypatch.setattr(peer_files, "fetch_file", AsyncMock(side_effect=NetworkError("no other peer is known")))
    with pytest.raises(NetworkError, match=r"the upgrade needs the model's config\.json"):
        asyncio.run(steering_of(first, 2).upgrade([]))


def test_the_migration_knows_what_the_releases_derived_for_pretraining():
    """If this fails, a formula has changed that ``stored_recipes.py`` shares. Copy the old one there."""
    inner = {"lr": 0.0157, "adamw_lr": 0.0235, "beta2": 0.987, "warmup": 0.2, "weight_decay": 0.1}
    first = stored(signed().manifest, 14, inner=inner, outer={"lr": 1.0, "momentum": 0.75})
    assert recipe_of(proposed(first, 25, rounds=950).settings) == recipe_of(signed(rounds=1000).manifest)


def test_a_draft_of_an_earlier_release_gets_its_record_when_it_is_signed():
    usual = drafted(f"{SIZES} --tokens {50 * ROUND}")
    document = tomlkit.parse(Path("run.toml").read_text())
    del document["tuning"]
    document["protocol"] = 14
    document["inner"]["beta2"] = 0.9
    Path("run.toml").write_text(tomlkit.dumps(document))
    first = signed_draft()
    assert first.manifest.tuning.keep == ("inner.beta2",)
    assert proposed(first, 25, rounds=950).settings.inner["lr"] < usual.inner["lr"]


def test_the_outer_step_follows_the_crowd_and_late_averages_and_an_extension_keeps_that():
    first = signed("--nodes 12 --batch 1", rounds=600)
    few = after(proposed(first, 10, "tuning.crowd=4"))
    late = after(proposed(few, 20, "tuning.delay=1"))
    extended = after(proposed(late, 30, rounds=400))
    assert [phase.manifest.outer.momentum for phase in (first, few, late, extended)] == [0.83, 0.75, 0.6, 0.6]


def test_the_progress_of_an_own_loop_goes_back_when_it_is_extended_after_its_end():
    own = {"outer": {"lr": 0.5}}
    first = atoll.create_run(torch.nn.Linear(2, 2), "loop.toml", key="key", rounds=50, admit="open", settings=own)
    assert first.tuning.keep == ("outer.lr",)
    extended = after(proposed(Phase.first_of(first), 50, rounds=150)).manifest
    assert extended.outer == first.outer
    inner = InnerConfig.from_table(extended.inner)
    assert [schedule_progress(inner, step / 200) for step in (50, 100, 200)] == pytest.approx([0.25, 0.5, 1])


def saved_run(manifest, name):
    weights = spec_of(read_model_table(manifest.model)).initial()
    metadata = Metadata(manifest.run_id.hex(), name, dict(manifest.model), 1, 1, 1, "00" * 32)
    save(Path(name), weights, metadata, provenance=Provenance.of(manifest, "", {}))


def test_continued_pretraining_gets_the_recipe_of_its_own_budget_but_no_higher_rates():
    short, long = signed().manifest, signed(rounds=1000).manifest
    saved_run(short, "short")
    saved_run(long, "long")
    assert recipe_of(drafted(f"{SIZES} --init-from short --tokens {1000 * ROUND}")) == recipe_of(long)
    brief = drafted(f"{SIZES} --init-from long --tokens {50 * ROUND}")
    falling = {key: recipe_of(long)[key] for key in ("inner.lr", "inner.adamw_lr", "inner.weight_decay")}
    assert recipe_of(brief) == recipe_of(short) | falling


def test_an_export_continues_pretraining_as_a_checkpoint_does():
    saved_run(signed().manifest, "brief")
    assert run(["export", "brief", "-o", "exported"]) == 0
    checkpoint, export = (
        recipe_of(drafted(f"{SIZES} --init-from {source} --tokens {1000 * ROUND}")) for source in ("brief", "exported")
    )
    assert export == checkpoint
    assert recipe_of(proposed(signed("--init-from exported"), 25, rounds=950).settings) == export


def test_the_rates_of_the_old_run_remain_only_upper_limits_when_a_continued_run_is_extended():
    saved_run(signed(rounds=400).manifest, "old")
    planned = {
        rounds: recipe_of(drafted(f"{SIZES} --init-from old --tokens {rounds * ROUND}")) for rounds in (100, 8000)
    }
    assert planned[8000]["inner.weight_decay"] < planned[100]["inner.weight_decay"] / 5
    brief = signed("--init-from old")
    for rounds, recipe in planned.items():
        assert recipe_of(proposed(brief, 25, rounds=rounds - 50).settings) == pytest.approx(recipe, rel=0.02)


def epochs_of(manifest, step=0):
    return (manifest.budget.rounds - step) * manifest.round_tokens / epoch_of(manifest).tokens


@pytest.mark.parametrize("command", ["plan", "manifest new"])
@pytest.mark.parametrize("data", ["text.jsonl", "few.jsonl"])
def test_a_default_budget_stays_within_the_limit_of_epochs(command, data, capsys):
    assert 3.5 < epochs_of(drafted(f"--preset tiny --nodes 2 --data {data}", command)) < 4.05
    assert "memorises" not in capsys.readouterr().err


def test_the_organisers_own_budget_stays_and_signing_warns_of_it(capsys):
    assert epochs_of(drafted("--data few.jsonl --nodes 2 --tokens 1M")) > 20
    assert "memorises" in capsys.readouterr().err
    signed_draft()
    assert "memorises" in capsys.readouterr().err


def test_small_new_data_cuts_the_budget_unless_the_command_gives_one():
    first = signed()
    cut = proposed(first, 10, data=["few.jsonl"])
    assert epochs_of(cut.settings, 10) <= 4
    assert any("so it is cut" in note for note in cut.notes)
    own = proposed(first, 10, "budget.rounds=50", data=["few.jsonl"])
    assert own.settings.budget.rounds == 50
    assert any(f"its data {epochs_of(own.settings, 10):.1f} times" in warning for warning in own.warnings)


def test_an_extension_warns_of_the_epochs_that_it_makes_in_all():
    first = signed(rounds=10)
    assert not any("memorises" in warning for warning in proposed(first, 5, rounds=1).warnings)
    proposal = proposed(first, 5, rounds=2000)
    assert any(f"its data {epochs_of(proposal.settings):.1f} times" in warning for warning in proposal.warnings)


@pytest.mark.parametrize("command", ["plan", "manifest new"])
def test_the_default_context_fits_the_examples_and_one_that_fits_none_is_refused(command, capsys):
    assert drafted("--preset tiny --data long.jsonl", command).model["context"] == 512
    assert "context: 512 tokens instead of 128" in capsys.readouterr().out
    assert drafted("--preset tiny --data text.jsonl", command).model["context"] == 128
    words = "--force -o run.toml --preset tiny --data long.jsonl --context 128"
    assert run([*command.split(), *words.split()]) != 0
    assert "raise --context to 512" in capsys.readouterr().err


def write_chats(name, answers, **fields):
    question = {"role": "user", "content": "Tide?"}
    rows = [{"messages": [question, {"role": "assistant", "content": text} | fields]} for text in answers]
    Path(name).write_text("\n".join(map(json.dumps, rows)))


def test_data_of_which_many_answers_exceed_the_context_is_refused_also_in_a_live_run(capsys):
    write_chats("some.jsonl", [f"At {n}." * (50 if n < 3 else 1) for n in range(100)])
    assert run(["plan", "--preset", "tiny", "--data", "some.jsonl", "--context", "128"]) != 0
    assert "3 of 100 answers do not fit the context" in (said := capsys.readouterr().err)
    assert "--context 512" in said
    drafted("--preset tiny --data some.jsonl --context 512")
    settings = signed().manifest
    with pytest.raises(DataError, match="answers do not fit the context"):
        revise(settings, {"data.path": ["some.jsonl"]})
    revise(settings, {"data.path": ["some.jsonl"], "data.overlong": "drop"})


def test_reasoning_without_a_place_is_refused_and_can_be_kept_or_left_out(capsys):
    write_chats("thoughts.jsonl", [f"At {n}." for n in range(20)], reasoning_content="The moon.")
    Path("bare.jinja").write_text("{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}")
    make_tokenizer(Path("tokenizer"))
    show = ["data", "show", "thoughts.jsonl", "--tokenizer", "tokenizer", "--chat-template"]
    assert run([*show, "bare.jinja"]) != 0
    assert "--columns reasoning=" in capsys.readouterr().err
    assert run([*show, "plain"]) == 0
    assert "The moon." in capsys.readouterr().out
    assert run([*show, "bare.jinja", "--columns", "reasoning="]) == 0
    assert "The moon." not in capsys.readouterr().out
