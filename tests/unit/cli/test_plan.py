"""``atoll plan``, and the defaults that ``atoll manifest new`` derives from the size of a run."""

import json
import subprocess
import sys

import pytest

from atoll.__main__ import run
from atoll.node.models.config import InnerConfig
from atoll.node.models.presets import INNER, PRESETS
from atoll.organiser.drafts.manifest_draft import read_draft
from tests.support import tiny_models

HOME = "--preset 150m --nodes 12 --gpu rtx3090 --up 20Mbit --down 100Mbit --tokens 3B --open-ports"
ROBUST = "--batch 32 --inner-steps 100 --fragments 1 --overlap 0 --codec float32"
PLAIN = f"{ROBUST} --set round.robust=false"


@pytest.fixture
def plan(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def planned(line, code=0):
        assert run(["plan", *line.split(), "--json"]) == code
        return json.loads(capsys.readouterr().out)

    return planned


@pytest.mark.slow
def test_the_manifest_has_the_planned_settings_and_budget(plan, tmp_path, small_corpus):
    found = plan(f"{HOME} -o run.toml --data {small_corpus} --plot plot.png")
    assert found["fits"]
    assert found["utilisation"] >= 0.95
    assert found["bottleneck"] is None
    manifest, settings = read_draft("run.toml", digest=False), found["settings"]
    written = manifest.round.model_dump() | {"batch": manifest.inner["batch"], "codec": manifest.codec.name}
    assert {key: written[key] for key in settings if key != "stages"} | {"stages": 1} == settings
    assert manifest.budget.rounds == found["rounds"]
    assert manifest.round.every * manifest.budget.rounds == pytest.approx(3e9, rel=1e-6)
    assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")
    values = [point["utilisation"] for point in found["curve"]]
    assert values == sorted(values)
    assert values[0] < 0.2


def test_a_plain_round_costs_what_a_butterfly_all_reduce_sends(plan):
    found = plan(f"--parameters 100M --nodes 4 --up 80Mbit --down 80Mbit --rtt 0 --step-time 1s {PLAIN}")
    assert found["bytes_per_round"] == pytest.approx(2 * 3 / 4 * 400e6, rel=1e-3)
    assert found["seconds_per_round"] == pytest.approx(100 + 1.15 * 60, rel=0.01)
    assert found["utilisation"] == pytest.approx(100 / found["seconds_per_round"], abs=1e-3)
    assert found["seconds_to_finish"] == pytest.approx(found["rounds"] * found["seconds_per_round"], rel=0.02)
    assert found["bottleneck"] == "upload"
    checked = plan(f"--parameters 100M --nodes 4 --up 80Mbit {ROBUST}")
    assert checked["bytes_per_round"] - found["bytes_per_round"] == pytest.approx(400e6 / 10)


@pytest.mark.slow
def test_fast_links_cost_no_loss_and_slow_ones_are_named(plan):
    options = HOME.replace("20Mbit", "10Gbit").replace("100Mbit", "10Gbit")
    fast, fine = plan(options), plan(f"{options} --codec int4")  # int4 has practically the loss of int8.
    assert fast["settings"]["fragments"] == 1
    assert fast["worth"]["loss_cost"] <= fine["worth"]["loss_cost"]
    slow = plan(HOME.replace("20Mbit", "100kbit"))
    assert slow["utilisation"] / slow["stretch"] < 0.95
    assert slow["bottleneck"] == "upload"
    assert "reach 95%" in slow["explanation"]


def test_failures_lower_the_goodput_but_not_the_utilisation(plan):
    calm, rough = plan(HOME), plan(f"{HOME} --mtbf 1h --downtime 1h")
    assert calm["goodput"] == calm["utilisation"] == rough["utilisation"]
    assert 0.42 < rough["goodput"] < 0.5
    assert rough["seconds_to_finish"] > 2 * calm["seconds_to_finish"]


@pytest.mark.slow
def test_a_model_that_no_node_holds_is_cut_or_refused(plan, tmp_path):
    assert plan("--parameters 8B --nodes 32 --gpu rtx4090 --up 10Gbit")["settings"]["stages"] > 1
    assert plan("--preset 1b --nodes 8 --gpu rtx3070 --up 1Gbit")["fits"]
    tuned = plan("--parameters 70B --lora 16 --base-dtype nf4 --tokens 1B --nodes 16 --gpu rtx3060 --up 1Gbit")
    assert 70e9 * 0.516 / tuned["settings"]["stages"] < tuned["machines"][0]["device_memory"]
    assert plan("--parameters 8B --lora 16 --base-dtype nf4 --tokens 1B --up 20Mbit")["fits"]
    found = plan("--preset 1b --nodes 1 --gpu-memory 2GB --tokenizer bytes -o run.toml", code=7)
    assert (found["fits"], found["bottleneck"], found["manifest"]) == (False, "device memory", None)
    assert not (tmp_path / "run.toml").exists()


@pytest.mark.slow
def test_a_box_sends_only_its_outer_cuts_over_its_link(plan):
    line = f"--parameters 8B --layers 32 --width 4096 --gpu h100 --stages 8 --rtt 0 --step-time 1ms {PLAIN}"

    def frames(machines):
        """Return the frames by which one more micro-batch lengthens a step on the link."""
        short, long = (plan(f"{line} {machines} --up 8Mbit --down 8Mbit --batch {n}")["machines"][0] for n in (32, 33))
        return (long["step_seconds"] - short["step_seconds"]) / (1.15 * 2048 * 4096 * 1.03 / 1e6)

    assert frames("--nodes 8") == frames("--nodes 4 --gpus 2") == pytest.approx(2)
    assert frames("--nodes 2 --gpus 4") == pytest.approx(1)
    assert frames("--nodes 2 --gpus 8") < 0.01
    assert frames("--nodes 4 --gpus 2 --relay-rate 8Mbit") == pytest.approx(6)


def test_the_stages_of_a_box_share_its_link_in_rounds_and_count_as_one_node(plan):
    line = f"--parameters 8B --gpu h100 --stages 4 --step-time 10s {PLAIN}"
    boxes, singles = plan(f"{line} --nodes 3 --gpus 4 --up 400Mbit"), plan(f"{line} --nodes 12 --up 100Mbit")
    assert boxes["averaging_seconds"] == singles["averaging_seconds"]
    (box,), (single,) = boxes["machines"], singles["machines"]
    assert (box["count"], box["gpus"], box["up"], box["device_memory"]) == (3, 4, 400e6, single["device_memory"])
    for name in ("host_memory", "disk", "bytes_sent_per_round"):
        assert box[name] == pytest.approx(4 * single[name])


@pytest.mark.slow
def test_the_largest_stage_sets_the_pace(plan):
    line = "--parameters 20B --width 8192 --nodes 1 --gpus 8 --gpu b200 --up 1Gbit --mfu 0.01 --stages 8 --batch 4000"
    assert plan(f"{line} --layers 16")["utilisation"] > 0.9
    assert plan(f"{line} --layers 17")["utilisation"] == pytest.approx(17 / 24, abs=0.05)


@pytest.mark.slow
def test_stages_fill_whole_boxes_of_any_mix(plan, tmp_path):
    line = "--parameters 107B --layers 78 --width 8192 --gpu a800 --mfu 0.35 --up 1Gbit --rtt 2ms"
    found = plan(f"{line} --nodes 20 --gpus 8")
    assert (found["settings"]["stages"], found["settings"]["overlap"]) == (40, 0)
    assert found["utilisation"] >= 0.9
    assert found["machines"][0]["repeated"] == pytest.approx(1 / 4, abs=0.01)
    (tmp_path / "m.toml").write_text("[[machine]]\ncount = 12\ngpus = 8\n[[machine]]\ncount = 17\ngpus = 4\n")
    mixed = plan(f"{line} --machines m.toml")
    assert mixed["settings"]["stages"] == 40
    assert mixed["utilisation"] == pytest.approx(found["utilisation"] * 160 / 164, abs=0.005)


@pytest.mark.slow
def test_a_model_that_fits_no_number_of_stages_names_the_card_that_is_too_small(plan, tmp_path):
    (tmp_path / "m.toml").write_text('[[machine]]\ncount = 25\ngpu = "rtx4090"\n[[machine]]\ncount = 4\ngpu = "t4"\n')
    found = plan("--parameters 30B --layers 48 --up 1Gbit --machines m.toml", 7)
    assert [kind["fits"] for kind in found["machines"]] == [True, False]
    assert "the hardest stage on one t4" in found["explanation"]


@pytest.mark.slow
def test_a_box_with_whole_lanes_does_not_wait_for_the_others(plan, tmp_path):
    (tmp_path / "m.toml").write_text('[[machine]]\ngpus = 4\ngpu = "h100"\n[[machine]]\ncount = 5\n')
    line = f"--parameters 2B --stages 4 --up 1Gbit {PLAIN} --set round.nodes=0"
    box, singles = plan(f"{line} --machines m.toml")["machines"]
    assert box["step_seconds"] == plan(f"{line} --nodes 1 --gpus 4 --gpu h100")["machines"][0]["step_seconds"]
    assert box["step_seconds"] < singles["step_seconds"]


@pytest.mark.slow
def test_a_box_with_more_lanes_than_its_ticket_allows_is_pointed_out(capsys):
    line = ["plan", "--preset", "1b", "--gpus", "4", "--up", "1Gbit", "--admit", "ticket", "--stages"]
    for stages, is_limited in (("2", True), ("4", False)):
        assert run([*line, stages]) == 0
        assert ("--speed" in capsys.readouterr().err) == is_limited


@pytest.mark.slow
def test_a_mixture_computes_only_the_experts_that_a_token_meets(plan, tmp_path):
    def step(**more):
        config = {"hidden_size": 1024, "num_hidden_layers": 8, "rms_norm_eps": 1e-5} | more
        (tmp_path / "config.json").write_text(json.dumps(config))
        return plan(f"--model . --tokens 1B --gpu b200 --mfu 0.5 --up 1Gbit {PLAIN}")["machines"][0]["step_seconds"]

    mixture = step(intermediate_size=1024, num_local_experts=16, num_experts_per_tok=2)
    assert mixture == pytest.approx(step(intermediate_size=2048))


@pytest.mark.slow
def test_a_slow_minority_delays_nobody_and_is_told_what_would_suffice(plan, tmp_path, capsys):
    def planned(slow, more=""):
        (tmp_path / "m.toml").write_text(f'[[machine]]\ncount = 3\nup = "80Mbit"\n[[machine]]\n{slow}\n')
        return plan(f"--parameters 100M --machines m.toml --step-time 1s {PLAIN} {more}")

    alone = plan(f"--parameters 100M --nodes 3 --up 80Mbit --step-time 1s {PLAIN}")
    found = planned('up = "4Mbit"\ndown = "80Mbit"')
    fast, slow = found["machines"]
    assert found["averaging_seconds"] == pytest.approx(alone["averaging_seconds"], rel=0.05)
    # Only what arrives makes a round due, so the others train for longer between two pauses.
    assert alone["utilisation"] < found["utilisation"] < alone["utilisation"] + 0.1
    assert (fast["sets_pace"], fast["share"], slow["slow"], slow["behind"]) == (True, 1, True, False)
    assert slow["share"] == pytest.approx(4e6 / found["sufficient_up"], abs=0.01)
    assert found["goodput"] == pytest.approx(found["utilisation"] * (3 + slow["share"]) / 4, abs=1e-3)
    assert planned(f'up = "{found["sufficient_up"]}bit"\ndown = "80Mbit"')["machines"][1]["share"] == 1
    assert planned('up = "4Mbit"\ndown = "80Mbit"', "--set round.pace=slowest")["utilisation"] < 0.15
    found = planned('up = "4Mbit"\ndown = "4Mbit"')
    assert (found["machines"][1]["behind"], found["machines"][1]["share"]) == (True, 0)
    assert found["sufficient_down"] > 4e6
    assert found["tokens_per_second"] == pytest.approx(alone["tokens_per_second"], rel=0.15)
    assert [point["up"] for point in found["curve"]] == [point["up"] for point in alone["curve"]]
    assert any("cannot download" in warning for warning in found["warnings"])
    assert found["seconds_to_join"] == pytest.approx(alone["seconds_to_join"], rel=0.15)


@pytest.mark.slow
def test_nodes_behind_nat_share_the_cap_of_the_relay(plan, tmp_path):
    line = f"--parameters 100M --up 1Gbit --rtt 0 --step-time 1s {PLAIN}"
    found = plan(f"{line} --nodes 4 --relay-rate 80Mbit")
    assert found["averaging_seconds"] == pytest.approx(4 * 1.15 * 60, rel=0.01)
    assert (found["bottleneck"], found["relay_rate"]) == ("relay", 80e6)
    (tmp_path / "m.toml").write_text("[[machine]]\ncount = 3\nnat = true\n[[machine]]\n")
    found = plan(f"{line} --machines m.toml")
    # The open port takes as much as it can in the time that the relay needs for the rest.
    assert found["averaging_seconds"] == pytest.approx(1.15 * 3.2 * 40 / 14 + 0.8, rel=0.02)
    punched = plan(f"{line} --machines m.toml --relayed 0")
    assert (punched["relay_rate"], punched["averaging_seconds"]) == (
        None,
        pytest.approx(1.15 * 3.2 * 1.5 + 0.8, rel=0.02),
    )
    helped = plan(f"{line} --machines m.toml --helper-rate 20Gbit --up 100Mbit")
    assert (helped["helper_share"], helped["averaging_seconds"]) == (1, pytest.approx(1.15 * 32 + 0.8, rel=0.02))
    (tmp_path / "m.toml").write_text("[[machine]]\nnat = 1\n")
    assert run(["plan", *line.split(), "--machines", "m.toml"]) == 2


@pytest.mark.slow
def test_listed_machines_are_behind_nat_unless_they_or_the_options_say_otherwise(plan, tmp_path):
    (tmp_path / "m.toml").write_text("[[machine]]\ncount = 3\n[[machine]]\nnat = false\n")
    line = f"--preset 10m --machines m.toml {ROBUST}"
    assert (plan(line)["open_ports"], plan(f"{line} --open-ports")["open_ports"]) == (1, 4)


@pytest.mark.slow
def test_a_model_of_only_a_size_counts_subwords(plan, tmp_path, monkeypatch, small_corpus):
    tiny_models.write_model(tmp_path / "model")
    monkeypatch.setattr("atoll.organiser.drafts.tokenizer_choice._local_copy", lambda: tmp_path / "model")
    line = f"--parameters 8B --lora 16 --context 64 --epochs 1 --data {small_corpus}"
    assert plan(line)["tokens"] == plan(f"{line} --tokenizer model")["tokens"]
    assert plan(line)["tokens"] != plan(f"{line} --tokenizer bytes")["tokens"]


def test_a_relayed_share_needs_machines_behind_nat(capsys):
    assert run(["plan", *HOME.split(), "--relayed", "0.3"]) == 2
    assert "no machine is behind NAT" in capsys.readouterr().err


@pytest.mark.slow
def test_unequal_machines_add_up_and_the_slowest_link_sets_the_round(plan, tmp_path):
    (tmp_path / "m.toml").write_text(
        '\ufeff[[machine]]\ncount = 2\ngpu = "NVIDIA H100"\nup = "1Gbit"\n[[machine]]\ncount = 3\ngpu = "RTX 3060"\n'
    )
    found = plan(f"--preset 150m --machines m.toml --up 80Mbit --open-ports {PLAIN}")
    fast, slow = found["machines"]
    assert (found["nodes"], fast["gpu"], slow["gpu"], slow["up"]) == (5, "h100", "rtx3060", 80e6)
    assert fast["bytes_sent_per_round"] > slow["bytes_sent_per_round"] >= 4 * found["parameters"]
    assert found["averaging_seconds"] > slow["bytes_sent_per_round"] / 10e6


def test_without_a_divided_batch_a_fast_node_counts_only_within_the_allowance(plan, tmp_path):
    (tmp_path / "m.toml").write_text("[[machine]]\ntflops = 400\n[[machine]]\ncount = 2\ntflops = 100\n")
    line = f"--preset 150m --machines m.toml --up 10Gbit --open-ports {ROBUST} --set round.nodes=0 --tokenizer bytes"
    line += " --inner-steps 200"  # The averaging and its checks then take a negligible share of a round.
    limited, trusted = plan(line), plan(f"{line} --set round.allowance=4")
    assert [kind["counted"] for kind in limited["machines"]] == [0.25, 1]
    assert limited["tokens_per_second"] == pytest.approx(trusted["tokens_per_second"] / 2, rel=0.05)
    assert limited["goodput"] == pytest.approx(0.75 * limited["utilisation"], abs=0.01)
    assert any("--speed 4" in warning for warning in limited["warnings"])
    assert trusted["warnings"] == ["round.nodes has no effect without -o"]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("line", "quorum"),
    [
        ("", 2),
        ("--nodes 1", 1),
        ("--nodes 12", 4),
        ("--nodes 12 --set round.nodes=0", 7),
        ("--nodes 12 --mtbf 1h --downtime 1h", 4),
        ("--nodes 6 --gpus 4 --stages 3", 3),
        ("--nodes 12 --set round.quorum=3", 3),
        ("--nodes 12 --set round.robust=false", 2),
    ],
)
def test_the_planned_quorum_is_a_third_of_the_copies(plan, small_corpus, line, quorum):
    plan(f"--preset 10m --up 1Gbit -o run.toml --data {small_corpus} {line}")
    assert read_draft("run.toml", digest=False).round.quorum == quorum


@pytest.mark.slow
def test_a_model_is_planned_from_its_configuration_alone(plan, tmp_path):
    config = {
        "hidden_size": 4096,
        "num_hidden_layers": 32,
        "intermediate_size": 14336,
        "num_attention_heads": 32,
        "num_key_value_heads": 8,
        "vocab_size": 128256,
        "rms_norm_eps": 1e-5,
        "tie_word_embeddings": False,
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    found = plan("--model . --tokens 1B --gpu h100 --gpus 8 --up 1Gbit")
    assert found["parameters"] == pytest.approx(8.03e9, rel=0.01)
    assert run(["plan", "--model", ".", "--tokens", "1B", "--up", "1Gbit", "--stages", "2"]) == 2  # It is no Llama.


@pytest.mark.slow
def test_fine_tuning_is_planned_for_three_epochs_as_it_is_hosted(plan, tmp_path, small_corpus):
    tiny_models.write_model(tmp_path / "model")
    line = f"--model model --lora 2 --context 16 --data {small_corpus} --nodes 2 --up 20Mbit"
    assert plan(line) == plan(f"{line} --epochs 3")


@pytest.mark.slow_after(3)
@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--preset 10m --up 0Mbit", ["--up", "above zero"]),
        ("--preset 10m --up 20 ", ["--up", "Mbit"]),
        ("--preset 10m --up 1Gbit --down 5furlongs", ["--down", "Gbit"]),
        ("--preset 10m --up 1Gbit --nodes 0", ["--nodes", "the nearest is 1"]),
        ("--preset 10m --up 1Gbit --gpu rtx3095", ["--gpu", "rtx3090"]),
        ("--preset 10m --up 1Gbit --mtbf 3", ["--mtbf", "min, h"]),
        ("--preset 10m --up 1Gbit --mfu nan", ["--mfu"]),
        ("--preset 10m --kwh-price nan", ["--kwh-price", "0.15"]),
        ("--preset 10m --rent-price -1", ["--rent-price"]),
        ("--preset 10m --benchmark absent.json", ["--benchmark", "no file"]),
        ("--preset 10m --up 1Gbit --tokens 5", ["--tokens", "the nearest is 2,048"]),
        ("--preset 10m --up 1Gbit --stages 9", ["--stages", "the nearest is 4"]),
        ("--preset 10m --up 1Gbit -H 5 --overlap 6", ["--overlap", "the nearest is 5"]),
        ("--parameters 100B --nodes 99 --up 1Gbit --stages 70", ["--stages", "the nearest is 64"]),
        ("--parameters 1B --layers 0 --up 1Gbit", ["--layers", "the nearest is 1"]),
        ("--parameters 1B --layers 78 --width 8192 --up 1Gbit", ["too few", "--layers", "--width"]),
        ("--preset 10m --width 512 --up 1Gbit", ["--width", "--parameters", "model.width"]),
        ("--preset 7b --up 1Gbit", ["--preset", "400m", "--parameters"]),
        ("--up 1Gbit", ["--preset", "--model", "--parameters"]),
        ("--parameters 1B --up 1Gbit -o run.toml", ["-o", "--preset"]),
        ("--preset 10m --machines absent.toml", ["--machines", "no file"]),
    ],
)
def test_impossible_input_is_refused_with_its_name(capsys, line, words):
    assert run(["plan", *line.split()]) == 2
    error = capsys.readouterr().err
    assert [word for word in words if word not in error] == []


@pytest.mark.slow
def test_a_plan_imports_no_heavy_library():
    script = (
        f"import sys; from atoll.__main__ import run; run(['plan', '--verbose', *{HOME!r}.split()]);"
        "print(sorted({'torch', 'numba', 'matplotlib', 'transformers', 'hivemind'} & sys.modules.keys()))"
    )
    out = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout
    assert "<- yours" in out
    assert out.endswith("[]\n")


@pytest.fixture
def new(tmp_path, small_corpus):
    def drafted(line="", data=small_corpus):
        path = tmp_path / "run.toml"
        assert run(["manifest", "new", "-o", str(path), "--force", "--data", str(data), *line.split()]) == 0
        return read_draft(path, digest=False)

    return drafted


def test_the_demo_keeps_its_settings_and_given_values_are_kept(new):
    assert {key: new(data="private").inner[key] for key in INNER} == INNER
    given = new("--preset 60m --tokens 1B --batch 3 --lr 0.05 -H 7 --decay cosine")
    assert (given.inner["batch"], given.inner["lr"], given.inner["decay"]) == (3, 0.05, "cosine")
    assert given.round.inner_steps == 7


def test_half_as_many_nodes_again_get_a_seat_and_more_seats_bring_a_warning(new, capsys):
    assert new("--nodes 8", data="private").round.max_group == 12
    assert "higher loss" not in capsys.readouterr().err
    assert new("--nodes 8 --max-group 24", data="private").round.max_group == 24
    assert "higher loss" in capsys.readouterr().err


def test_the_quorum_follows_the_expected_nodes_or_their_lanes(new, capsys):
    assert new("--peers 9").round.quorum == 3
    said = capsys.readouterr()
    assert "a round needs 3 nodes" in said.out
    assert "--peers" not in said.err
    assert new("--peers 18 --stages 2").round.quorum == 3
    assert new().round.quorum == 2


def test_longer_runs_get_larger_batches_and_lower_rates(new):
    short, long = (new(f"--preset 10m --peers 4 --tokens {tokens}").inner for tokens in ("100M", "30B"))
    assert long["batch"] > short["batch"]
    assert long["lr"] < short["lr"]
    assert long["adamw_lr"] < short["adamw_lr"]
    assert new("--preset 10m --peers 16 --tokens 30B").inner["batch"] < long["batch"]


def test_a_rule_for_merging_works_with_the_default_overlap(new):
    rules = new("--preset tiny --tokens 4M --peers 8 --set round.merge=eager --set round.eager=0.25").round
    assert (rules.merge, rules.eager, rules.overlap) == ("eager", 0.25, rules.inner_steps)


def test_muon_fits_the_rounds_and_a_given_momentum_brings_its_rate(new):
    line = "--preset tiny --batch 4 --tokens 16.384M --peers 8"  # Each peer takes 4,000 steps.
    fitted, usual = new(line).inner, new(f"{line} --set inner.momentum=0.95").inner
    assert (fitted["momentum"], fitted["beta2"], fitted["warmup"]) == (0.85, 0.99, 0.1)
    assert fitted["lr"] == pytest.approx(0.01 * (3000 / 4000) ** 0.25, rel=0.005)
    assert fitted["lr"] == pytest.approx(3**0.5 * usual["lr"], rel=0.005)
    assert new("--preset tiny --tokens 16M --peers 2").inner["beta2"] ** 2 == pytest.approx(0.95, abs=0.001)
    adamw = new(f"{line} --optimizer adamw").inner
    assert (adamw["momentum"], adamw["beta2"], adamw["warmup"]) == (0.95, 0.95, 0.1)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_lora_keeps_its_inner_optimizer(new, tmp_path, optimizer):
    tiny_models.write_model(tmp_path / "model")
    inner = new(f"--model {tmp_path / 'model'} --lora 2 --context 32 --tokens 1M --optimizer {optimizer}").inner
    assert (inner["momentum"], inner["beta2"], inner["warmup"]) == (0.95, 0.95, 0.02)


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("preset", ["10m", "60m", "150m", "400m", "1b"])
def test_the_default_batch_is_large_enough_for_muon(new, preset):
    manifest = new(f"--preset {preset} --peers 16", data="private")  # A small corpus would shorten the run.
    assert manifest.inner["batch"] * manifest.model["context"] >= 32 * PRESETS[preset]["width"]


def test_the_wsd_schedule_is_flat_until_its_last_fifth(new):
    from atoll.node.training.schedule import rate

    manifest = new("--preset 10m --decay wsd --no-robust --no-group-scaling")
    config = InnerConfig.from_table(manifest.inner)
    assert [rate(config, at) for at in (0.2, 0.8, 0.9, 1.0)] == pytest.approx([1, 1, 0.5, 0])
    assert rate(config, config.warmup / 2) == pytest.approx(0.5)


@pytest.mark.slow
def test_fast_cards_make_an_open_run_faster(plan, tmp_path):
    kinds = '[[machine]]\ncount = 8\ngpu = "rtx3060"\n[[machine]]\ncount = 4\ngpu = "{}"\n'
    line = "--preset 150m --tokenizer bytes --tokens 3B --up 100Mbit --down 500Mbit --open-ports"
    found = {}
    for card in ("rtx3060", "rtx4090", "h100"):
        (tmp_path / "machines.toml").write_text(kinds.format(card))
        found[card] = plan(f"{line} --machines machines.toml")
    assert found["rtx4090"]["tokens_per_second"] > 2 * found["rtx3060"]["tokens_per_second"]
    slow, fast = found["rtx4090"]["machines"]
    assert slow["step_seconds"] == pytest.approx(fast["step_seconds"])
    assert found["h100"]["compute_share"] < 0.35 < 0.9 < found["rtx4090"]["compute_share"]
    assert "--speed" in found["h100"]["warnings"][0]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("nodes", "quorum"), [(3, 2), (8, 3), (64, 9)])
def test_plan_and_manifest_new_choose_one_quorum_under_both_names(plan, nodes, quorum):
    found = plan(f"--preset tiny --tokens 100M --up 1Gbit --open-ports --peers {nodes} --data private -o planned.toml")
    assert run(f"manifest new --preset tiny --tokens 100M --nodes {nodes} --data private -o new.toml".split()) == 0
    planned, new = (read_draft(name, digest=False).round for name in ("planned.toml", "new.toml"))
    assert (planned.nodes, planned.quorum) == (new.nodes, new.quorum) == (nodes, quorum)
    assert nodes < planned.max_group == found["useful_nodes"] <= new.max_group <= max(1.5 * nodes, nodes + 4)
