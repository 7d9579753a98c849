"""A plan says what the volunteers' time costs and buys."""

import json
from dataclasses import replace

import pytest

from atoll.__main__ import run
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.planning import corpus
from atoll.organiser.planning.gpus import GPUS
from atoll.organiser.planning.job import Job, Settings
from atoll.organiser.planning.machines import FIELDS, make_machine
from atoll.organiser.planning.outlay import Outlay, Prices
from atoll.organiser.planning.prediction import predict
from atoll.organiser.planning.published import nearest_model
from atoll.organiser.planning.worth import Worth
from atoll.protocol.status.attendance.hours import read_hours

BYTES = ModelShape.from_preset("150m")
SUBWORDS = replace(BYTES, vocab=49_152)


def machine(**values):
    return make_machine(values, {key: key for key in FIELDS})


def predicted(*machines, batch=32, shape=BYTES, **job):
    return predict(Job(shape, machines, tokens=3 * 10**9, **job), Settings(batch, inner_steps=100))


def test_electricity_counts_every_card_and_its_pc():
    found = predicted(machine(count=3, gpu="rtx3060", up="10Gbit"), machine(gpu="rtx4090", gpus=2, up="10Gbit"))
    watts = found.utilisation * (3 * 170 + 2 * 450) + 5 * 100
    assert Outlay.of(found).swarm.kwh == pytest.approx(watts * found.finish / 3.6e6)
    assert all(gpu.watts for gpu in GPUS.values())


def test_an_unlisted_card_gets_no_invented_electricity():
    outlay = Outlay.of(predicted(machine(count=2, tflops=50)))
    assert outlay.swarm.kwh is outlay.swarm.cost is None
    assert outlay.rows()[1][3].startswith("unknown")
    assert outlay.choice != "rented"


def test_the_rented_card_takes_as_long_as_its_own_plan_for_the_tokens_that_give_the_same_loss():
    swarm = predicted(machine(count=4), batch=8)
    alone = predicted(machine(gpu="h100", up="10Gbit"), batch=32)
    computing = alone.finish * alone.utilisation
    assert Outlay.of(swarm).rented.training == pytest.approx(computing / Worth.of(swarm).token_cost, rel=0.01)
    assert Outlay.of(swarm).rows()[0][0] == "For the same loss"


@pytest.mark.parametrize("speed", [{"step_time": 50.0}, {"mfu": 0.01}])
def test_the_speed_of_the_volunteers_is_not_that_of_the_rented_card(speed):
    usual, slow = (Outlay.of(predicted(machine(count=4), is_tuned=True, **job)) for job in ({}, speed))
    assert slow.rented == usual.rented
    assert slow.alone.shortest == slow.alone.seconds > 5 * usual.alone.seconds
    assert slow.rows()[0][0] == "For the same tokens"


@pytest.mark.parametrize(
    ("tokens", "name"), [(3e9, "Cerebras-GPT"), (12e9, "llm.c's GPT-2"), (250e9, "Pythia"), (1e7, None), (1e14, None)]
)
def test_the_nearest_published_model_follows_the_budget(tokens, name):
    nearest = nearest_model(Job(SUBWORDS, (machine(),), round(tokens)))
    assert (nearest and nearest.name) == name


def test_bytes_and_fine_tuning_are_compared_with_no_published_model():
    assert nearest_model(Job(BYTES, (machine(),), 3 * 10**9)) is None
    assert nearest_model(Job(SUBWORDS, (machine(),), 3 * 10**9, is_tuned=True)) is None


def test_a_model_that_reads_bytes_makes_fewer_epochs_of_the_suggested_corpus():
    assert corpus.suggest(1e11, BYTES).epochs == pytest.approx(corpus.suggest(1e11, SUBWORDS).epochs / 4.5)
    assert corpus.Suggestion(corpus.CORPUS, 1.02).describe().endswith("(1 epoch)")


@pytest.mark.parametrize(
    ("link", "down"),
    [({"up": "20Mbit"}, 100e6), ({"up": "1Gbit"}, 1e9), ({"up": "20Mbit", "down": "10Mbit"}, 10e6), ({}, 100e6)],
)
def test_an_upload_rate_alone_never_lowers_the_download(link, down):
    assert 8 * machine(**link).down == down


@pytest.mark.slow
def test_the_text_and_the_json_agree(capsys):
    words = ["plan", "--preset", "150m", "--nodes", "12", "--tokens", "100B"]
    assert run([*words, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["suggested_data"]["epochs"] == pytest.approx(100 / 57, rel=0.01)
    assert run(words) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert said.startswith({"swarm": "Ask your", "alone": "Train on", "rented": "Rent a"}[report["outlay"]["choice"]])
    assert f"for {round(report['outlay']['kwh'], -1):.0f} kWh" in said
    assert f"one rented h100 {report['outlay']['rented']['seconds'] / 3600:.0f} h" in said
    assert "audits the server checks the nodes' work every " in said
    assert run([*words, "--verbose"]) == 0
    full = " ".join(capsys.readouterr().out.split())
    assert full.startswith(said.partition(" model ")[0])
    assert f"nearest model {report['nearest_model']['name']} (" in full


def test_the_best_card_alone_takes_as_long_as_its_own_plan():
    swarm = predicted(machine(count=3, gpu="rtx3060"), machine(gpu="rtx4090"), batch=8, is_tuned=True)
    alone = predicted(machine(gpu="rtx4090"), batch=32, is_tuned=True)
    outlay = Outlay.of(swarm)
    assert outlay.alone.name == "one rtx4090"
    assert outlay.alone.training == pytest.approx(alone.finish * alone.utilisation, rel=0.01)
    assert outlay.alone.shortest < outlay.alone.seconds < outlay.alone.longest


@pytest.mark.parametrize(
    ("machines", "prices", "advice"),
    [
        ([{"count": 8, "gpu": "rtx3060", "up": "1Gbit"}], Prices(), "Ask your friends: 8 nodes are"),
        ([{"count": 8, "gpu": "rtx3060", "up": "1Gbit"}], Prices(kwh=0.4), "Rent a GPU"),
        ([{"count": 8, "gpu": "rtx3060", "up": "1Gbit"}], Prices(rent=1), "Rent a GPU"),
        ([{"gpu": "rtx5090"}, {"gpu": "rtx3050"}], Prices(), "Train on one rtx5090 alone"),
    ],
)
def test_the_advice_follows_the_machines_and_the_prices(machines, prices, advice):
    found = predicted(*(machine(**values) for values in machines), batch=16)
    assert Outlay.of(found, prices).verdict().startswith(advice)


def test_hours_of_rest_delay_only_the_machines_at_home():
    found = predicted(machine(count=4, gpu="gtx 1660"), batch=8)
    always, evenings = Outlay.of(found), Outlay.of(found, hours=read_hours("18-24"))
    assert evenings.swarm.seconds > 3 * always.swarm.seconds
    assert evenings.alone.seconds > 3 * always.alone.seconds
    assert (evenings.rented, evenings.swarm.kwh) == (always.rented, always.swarm.kwh)


def test_a_run_of_seconds_takes_minutes_with_its_set_up_and_the_rent_covers_them():
    job = Job(BYTES, (machine(count=5, gpu="rtx4090"),), 10**6, is_tuned=True, is_pretrained=True)
    outlay = Outlay.of(predict(job, Settings(8, inner_steps=10)))
    download = 2 * BYTES.total / (100e6 / 8)
    assert outlay.alone.training < 60
    assert outlay.alone.setup == pytest.approx(120 + download)
    assert outlay.swarm.setup == pytest.approx(720 + download)
    assert outlay.rented.setup == pytest.approx(720 + download / 10)
    assert outlay.rented.cost == pytest.approx(3 * outlay.rented.seconds / 3600)
    assert all(way.shortest > way.setup for way in (outlay.swarm, outlay.alone, outlay.rented))


def test_one_machine_is_not_compared_with_a_swarm_of_itself():
    outlay = Outlay.of(predicted(machine(gpu="rtx4090")))
    assert "swarm" not in outlay.verdict()
    assert [row[0].strip() for row in outlay.rows()[1:]] == ["one rtx4090 alone", "one rented h100"]


@pytest.mark.parametrize(("tokens", "is_advised"), [("4M", False), ("4B", True)])
def test_the_warnings_about_a_swarm_are_set_apart_from_the_advice_against_it(capsys, tokens, is_advised):
    assert run(f"plan --parameters 600M --lora 16 --nodes 5 --gpu rtx4090 --tokens {tokens}".split()) == 0
    said = capsys.readouterr().out
    assert said.startswith("Ask your friends") == is_advised
    assert ("warnings concern only the swarm" in said) != is_advised


def test_a_model_that_needs_stages_needs_the_friends():
    job = Job(ModelShape.from_parameters(30 * 10**9), (machine(count=32, gpu="rtx5090", up="10Gbit"),), 10**9)
    outlay = Outlay.of(predict(job, Settings(64, inner_steps=10, stages=32)))
    assert (outlay.choice, outlay.alone, outlay.rented) == ("swarm", None, None)
    assert "fits none" in outlay.verdict()


@pytest.mark.parametrize(
    ("name", "listed"),
    [
        ("RTX 4060 Ti 16GB", "rtx4060ti-16gb"),
        ("rtx4060ti", "rtx4060ti-8gb"),
        ("NVIDIA GeForce RTX 5060 Ti", "rtx5060ti-8gb"),
        ("3060 (12 GB)", "rtx3060"),
        ("rtx3060", "rtx3060"),
        ("RTX 3090 24G", "rtx3090"),
        ("T4 16GB", "t4"),
        ("A100 80GB", "a100"),
        ("A100 40GB", "a100-40gb"),
    ],
)
def test_the_name_of_a_card_may_state_its_memory(name, listed):
    assert machine(gpu=name).gpu == GPUS[listed]


def test_an_unknown_card_is_refused_before_the_data_is_read(capsys):
    assert run(["plan", "--preset", "10m", "--gpu", "RTX 4060 Ti 12GB", "--data", "no-such-folder"]) == 2
    assert "8 or 16 GB" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    ("best", "more", "has_four_bits"), [("5090", "", False), ("5090", "--base-dtype nf4", True), ("5070", "", True)]
)
def test_one_card_gets_four_bits_only_if_it_needs_them_or_the_user_asks(tmp_path, capsys, best, more, has_four_bits):
    (tmp_path / "cards.toml").write_text(f'[[machine]]\ngpu = "{best}"\n[[machine]]\ngpu = "rtx3060"\n')
    words = f"plan --parameters 7B --lora 16 --tokens 1M --json {more} --machines".split()
    assert run([*words, str(tmp_path / "cards.toml")]) == 0
    assert ("nf4" in json.loads(capsys.readouterr().out)["outlay"]["command"]) == has_four_bits


def test_a_short_plan_for_one_node_has_no_newcomer_and_no_audit_after_its_end(capsys):
    words = "plan --preset 150m --nodes 1 --gpu rtx4090 --tokens 1M --verbose"
    assert run(words.split()) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert "cannot join" not in said
    assert "time to join" not in said
    assert "checks the nodes' work only at the start" in said
    assert "Total time Set-up" in said
