"""The verdict on the curves of a model that really trains, and the limit of its advice."""

import numpy as np
import pytest
from msgspec.structs import replace

from atoll.bootstrap.monitor.history import History
from atoll.bootstrap.monitor.verdict import verdict_of
from atoll.node.models.config import InnerConfig
from atoll.node.training.schedule import continue_schedule, rate
from atoll.protocol.rules.phases import Phase, base_at
from atoll.protocol.status.results.epochs import may_teach_facts, read_epoch, read_epoch_limit, write_epoch
from atoll.protocol.status.series import METRIC
from atoll.protocol.status.service import describe_run
from atoll.protocol.status.updates import About, PhaseRow
from atoll.protocol.wire.messages import Head
from tests.simulated.swarm import manifest
from tests.simulated.tickets import OWNER

ROUNDS, WORDS, BATCH = 20, 48, 192
FALLING = [4.0, 3.0, 2.2, 1.6, 1.3, 1.2]
RECORDED = {
    0: 6.349, 10: 4.996, 15: 4.756, 17: 4.687, 18: 4.550, 19: 4.515, 21: 4.524, 22: 4.470, 24: 4.408, 25: 4.349,
    26: 4.265, 27: 4.259, 28: 4.220, 29: 4.185, 30: 4.164, 31: 4.158, 32: 4.093, 33: 4.066, 34: 4.074, 35: 4.104,
    37: 4.082, 38: 4.016, 39: 3.981, 40: 3.961, 42: 3.924, 43: 3.895, 44: 3.883, 45: 3.852, 46: 3.849, 48: 3.823,
    49: 3.783, 50: 3.751, 51: 3.742, 52: 3.759, 53: 3.759, 55: 3.751, 56: 3.684, 57: 3.677, 59: 3.653, 60: 3.637,
    61: 3.624, 62: 3.602, 63: 3.585, 64: 3.569, 66: 3.553, 67: 3.543, 68: 3.538,
}  # fmt: skip
"""The validation loss of a tiny hosted run by outer step. It has a bump where its last fifth begins."""


def run_with(rounds=ROUNDS, **inner):
    run = manifest().replace(inner=inner, budget={"rounds": rounds})
    return describe_run(run, "ADDRESS")


def judge(run, losses, phases=(), tokens=0):
    history = History(None, run.run_id)
    for step, loss in enumerate(losses):
        history.set_loss(True, step, loss)
    verdict = verdict_of(run, history.curves, phases, (), len(losses) - 1, tokens)
    history.close()
    return verdict


def extended(inner):
    """Return the ``[inner]`` table of a run that is extended by half after its end."""
    first = manifest().replace(inner=inner, budget={"rounds": ROUNDS})
    return inner | continue_schedule(first, first.replace(budget={"rounds": ROUNDS * 3 // 2}), ROUNDS)


def train(inner, steps, samples, peak, seed=0):
    """Return the exact losses of a bigram model on a Markov chain: of a run, and then of the advised extension."""
    chance = np.random.default_rng(seed)
    truth = chance.dirichlet(np.full(WORDS, 0.3), WORDS).ravel() / WORDS
    data = chance.choice(WORDS**2, samples, p=truth)
    first, longer = InnerConfig(**inner), InnerConfig(**extended(inner))
    logits, losses = np.zeros((WORDS, WORDS)), []
    for step in range(steps * 3 // 2 + 1):
        factor = rate(first, step / steps) if step < steps else rate(longer, step / (1.5 * steps))
        predicted = np.exp(logits) / np.exp(logits).sum(1, keepdims=True)
        if step % (steps // ROUNDS) == 0:
            losses.append(float(-truth @ np.log(predicted).ravel()))
        counts = np.bincount(chance.choice(data, BATCH), minlength=WORDS**2).reshape(WORDS, WORDS)
        logits -= peak * factor * (predicted * counts.sum(1, keepdims=True) - counts)
    return losses


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("decay", ["linear", "cosine", "wsd"])
@pytest.mark.parametrize(
    ("steps", "samples", "peak", "trend"),
    [(40, 200_000, 0.15, "falling"), (1000, 200_000, 1.2, "level"), (400, 1000, 0.3, "risen")],
    ids=["too short", "long enough", "overfitted"],
)
def test_only_a_run_that_an_extension_improves_is_told_to_extend(decay, steps, samples, peak, trend):
    inner = {"decay": decay, "final_lr": 0.0 if decay == "linear" else 0.1}
    losses = train(inner, steps, samples, peak)
    assert (losses[-1] < 0.99 * losses[ROUNDS]) == (trend == "falling")
    verdict = judge(run_with(**inner), losses[: ROUNDS + 1])
    assert (verdict.trend, "extend" in str(verdict.command)) == (trend, trend == "falling")
    assert judge(run_with(30, **extended(inner)), losses).trend == trend


def test_one_high_evaluation_does_not_hide_that_the_loss_still_falls():
    losses = np.interp(range(max(RECORDED) + 1), list(RECORDED), list(RECORDED.values())).tolist()
    assert judge(run_with(max(RECORDED), decay="linear", final_lr=0.0), losses).trend == "falling"


def shortened(rounds, outer_step, to):
    """Return the description of a run with a linear decay that was shortened at an outer step."""
    inner = {"decay": "linear", "final_lr": 0.0}
    first = manifest().replace(inner=inner, budget={"rounds": rounds}).sign(OWNER)
    shorter = first.replace(budget={"rounds": to})
    shorter = shorter.replace(inner=inner | continue_schedule(first, shorter, outer_step))
    start = Phase.first_of(first)
    head = Head(id=bytes(range(32)), height=outer_step, round=outer_step, outer_step=outer_step, weight=outer_step)
    signed = start.next_transition("set", [base_at(first, head, bytes(32), outer_step, 0)], now=1, settings=shorter)
    return describe_run(start.followed_by(signed, bytes(32)).manifest, "ADDRESS")


@pytest.mark.parametrize(
    ("losses", "trend"),
    [([2.376, 2.280, 2.225, 2.191, 2.111], "falling"), ([2.212, 2.205, 2.198, 2.191, 2.111], "level")],
)
def test_the_steep_end_of_a_shortened_run_does_not_hide_what_it_learnt_before(losses, trend):
    curve = np.interp(range(146), [0, 10, 29, 58, 87, 116, 133, 145], [5.5, 2.6, *losses[:4], 2.18, losses[4]]).tolist()
    assert judge(shortened(490, 133, to=145), curve).trend == trend
    assert judge(run_with(145, decay="linear", final_lr=0.0), curve).trend == "level"


@pytest.mark.parametrize("name", ["validation_loss", "eval_loss"])
def test_the_validation_loss_that_a_loop_logs_is_judged(name):
    run = replace(run_with(5), about=About(own_loop=True), decay="none")
    history = History(None, run.run_id)
    for step, loss in enumerate([3.0, 1.5, 1.0, 1.1, 1.2, 1.3]):
        history.set_loss(False, step, FALLING[step])
        history.curves.set(f"{METRIC}{name}", step, loss)
    verdict = verdict_of(run, history.curves, (), (), 5)
    history.close()
    assert verdict.trend == "risen"
    assert "since outer step 2" in verdict.text


def test_a_loss_near_zero_has_nothing_left_to_gain():
    assert judge(run_with(5), [4.2, 1.5, 0.3, 0.02, 0.002, 0.001]).trend == "level"


@pytest.mark.parametrize("round_tokens", [0, 600])
def test_the_advice_ends_at_four_epochs_of_the_present_data(round_tokens):
    def command(epoch, phases=(), rounds=5):
        run = replace(run_with(rounds), epoch_tokens=epoch, round_tokens=round_tokens)
        verdict = judge(run, FALLING, phases, tokens=3000)
        assert verdict.trend == "falling"
        return verdict.command

    assert command(3000).endswith("--rounds 3")
    assert command(1000).endswith("--rounds 1")
    assert command(800) is None
    assert command(800, [PhaseRow(1, "1", "running", "set", 1, 600, 0.0, "", has_new_data=True)]).endswith("--rounds 1")
    stop = PhaseRow(1, "1", "stopped", "stop", 5, 3000, 0.0, "")
    assert "resume" in command(1500, [stop], rounds=10)
    assert command(800, [stop], rounds=10) is None
    too_long = replace(run_with(10), epoch_tokens=1400, round_tokens=round_tokens)
    verdict = judge(too_long, FALLING, [stop], tokens=3000)
    assert "resume" in verdict.command
    assert "2.1 passes over its data. Resume it, but add data or stop it again by outer step 9" in verdict.text


def test_a_run_that_was_planned_with_many_epochs_gets_advice_that_suits_it():
    run = replace(run_with(5), epoch_tokens=400, may_teach_facts=True)
    falling = judge(run, FALLING, tokens=3200)
    assert ("8.0 passes" in falling.text, "memorises" in falling.text, falling.command) == (True, False, None)
    risen = [3.0, 1.5, 1.0, 1.1, 1.2, 1.3]
    assert "check its answers" in judge(run, risen, tokens=3200).text
    assert "check its answers" not in judge(run, risen, tokens=1200).text
    assert "check its answers" not in judge(replace(run, may_teach_facts=False), risen, tokens=3200).text


def test_few_examples_are_extended_and_resumed_up_to_their_own_limit(tmp_path):
    signed = manifest().replace(data={"files": "a"})
    write_epoch(tmp_path, signed, 500, 10)
    assert read_epoch_limit(tmp_path, signed.replace(data={"files": "b"})) == 4
    limit = read_epoch_limit(tmp_path, signed)
    run = replace(run_with(5), epoch_tokens=500, round_tokens=600, epoch_limit=limit)
    assert judge(run, FALLING, tokens=3000).command.endswith("--rounds 3")

    # Its ten epochs were rounded up to whole rounds.
    run = replace(run_with(10), epoch_tokens=599, round_tokens=600, epoch_limit=limit)
    stop = PhaseRow(1, "1", "stopped", "stop", 5, 3000, 0.0, "")
    assert "resume" in judge(run, FALLING, [stop], tokens=3000).command


def test_plain_text_gets_no_advice_for_facts():
    tuned = manifest().replace(model={"source": "hf"}, data={"source": "files"})
    assert not may_teach_facts(tuned)
    assert may_teach_facts(tuned.replace(data={"packing": "single"}))


def test_a_server_knows_the_epoch_until_the_data_changes(tmp_path):
    run = manifest().replace(data={"files": "a"})
    write_epoch(tmp_path / "observer", run, 1472)
    assert (read_epoch(tmp_path, run), read_epoch(tmp_path, run.replace(data={"files": "b"}))) == (1472, 0)


def test_a_run_that_was_stopped_before_it_had_a_curve_can_be_resumed():
    stop = PhaseRow(1, "1", "stopped", "stop", 0, 0, 0.0, "")
    assert judge(run_with(), [4.0], [stop]).command == "atoll run resume ADDRESS --key owner.key"
    assert judge(run_with(), [4.0]).command is None
