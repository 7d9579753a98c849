"""What a look shows, and how the looks at a member add up."""

import itertools
import math

import numpy as np
import pytest
from scipy.stats import mannwhitneyu, norm

from atoll.protocol.audit.findings import NAMED_AT, Findings, weigh
from atoll.protocol.audit.look import Look, Standard
from atoll.protocol.audit.prober import Match


def look(z, predicted=5.0, alignment=15.0, steps=10):
    return Look(32, steps, z, predicted, alignment, is_aligned_if_honest=predicted >= 3.5)


HONEST = look(4.5)
COPY = look(0.0)
NOISE = look(0.0, alignment=0.0)
HARD = look(0.0, predicted=1.0, alignment=1.0)
"""Honest work on a file of nearly equal lines."""


class Run:
    """Member a is looked at in every check, beside one of the others in turn."""

    def __init__(self, others=3, strangers=()):
        self.strangers = strangers
        self.members = {name: Findings(0) for name in ["a", *map(str, range(others))]}
        self.a = self.members["a"]
        self.checks = 0

    def check(self, own, witness=HONEST):
        self.checks += 1
        other = str(self.checks % (len(self.members) - 1))
        witness = witness(other) if callable(witness) else witness
        return weigh(self.members, {"a": own, other: witness}, self.checks, 0, self.strangers)["a"].outcome

    def checks_until_named(self, own, witness=HONEST, most=300):
        for number in range(1, most + 1):
            self.check(own() if callable(own) else own, witness)
            if self.a.suspicion >= NAMED_AT:
                return number
        return math.inf


def match(shift, rows=32, controls=32, distinctness=30.0, seed=0):
    random = np.random.default_rng(seed)
    return Match(random.normal(shift, 1, rows), random.normal(0, 1, controls), (9.0, 7.0), distinctness)


def test_the_z_is_that_of_the_mann_whitney_test():
    found = match(0.7, controls=25)
    reference = mannwhitneyu(*found[:2], alternative="greater", use_continuity=False, method="asymptotic")
    assert Look.of(found, 400, 10).z == pytest.approx(norm.isf(reference.pvalue))


@pytest.mark.parametrize("claimed", [100, 900, 10_000])
def test_the_prediction_is_the_mean_z_of_rows_that_stand_out_by_their_findability(claimed):
    looks = [Look.of(match(30 / math.sqrt(claimed), seed=seed), claimed, 10) for seed in range(200)]
    assert np.mean([one.z for one in looks]) == pytest.approx(looks[0].predicted, abs=0.2)


def test_work_in_one_half_of_the_model_does_not_pass_although_the_claim_is_too_large_to_predict_an_alignment():
    def with_alignments(*alignments):
        return Look.of(match(3.0)._replace(alignments=alignments), 1300, 10)

    first_layer = with_alignments(37.9, 0.4)
    assert first_layer.is_confirmed
    assert not first_layer.is_aligned_if_honest
    assert Run(others=2).checks_until_named(first_layer) == 3
    for doubtful in with_alignments(9.6, 1.2), with_alignments(30.0, -12.0):
        run = Run(others=2)
        assert ({run.check(doubtful) for _ in range(10)}, run.a.suspicion) == ({"skipped"}, 0)
    assert Run(others=2).check(with_alignments(16.3, 12.3)) == "passed"


def test_few_probes_identical_rows_and_missing_controls_predict_nothing():
    for found in match(0, rows=4, controls=4), match(0, distinctness=0.0), match(0, rows=0, controls=0):
        assert (Look.of(found, 40, 10).predicted, Look.of(found, 40, 10).is_aligned_if_honest) == (0, False)
    alone = Look.of(match(0, controls=0), 40, 10)
    assert (alone.z, alone.predicted, alone.is_aligned_if_honest, alone.alignment) == (0, 0, True, 7.0)


@pytest.mark.parametrize(("cheat", "checks"), [(NOISE, 3), (COPY, 6), (look(4.5, alignment=0.0), 3)])
def test_a_look_is_one_observation_and_passes_cannot_be_stockpiled(cheat, checks):
    veteran = Run()
    assert [veteran.check(HONEST) for _ in range(100)] == ["passed"] * 100
    assert veteran.checks_until_named(cheat) == Run().checks_until_named(cheat) == checks
    assert (veteran.a.share, len(veteran.a.failures)) == (0, 3)
    assert Run().checks_until_named(look(-50.0, alignment=-50.0)) == 3


def test_a_stranger_far_below_the_others_gets_no_pass_and_no_suspicion():
    full, eighth = look(8.0, predicted=8.0), look(0.37 * 8, predicted=8.0)
    invited, stranger = Run(), Run(strangers={"a"})
    assert {invited.check(eighth, full) for _ in range(20)} == {"passed"}
    assert {stranger.check(eighth, full) for _ in range(20)} == {"skipped"}
    assert stranger.check(look(4.5, predicted=8.0), full) == "skipped", "one lucky look is not enough"
    assert stranger.a.suspicion == 0
    assert stranger.check(full, full) == "passed"


def test_a_stranger_passes_where_everybody_is_below_the_prediction_or_its_rows_are_hard():
    low = look(3.0, predicted=8.0)
    run = Run(strangers={"a"})
    assert {run.check(low, low) for _ in range(10)} == {"passed"}
    assert {run.check(look(0.0, predicted=1.0, alignment=6.0)) for _ in range(10)} == {"passed"}


def test_rows_that_could_not_have_been_found_count_for_nothing():
    run = Run()
    assert run.checks_until_named(HARD) == math.inf
    assert run.a.suspicion == 0
    assert run.check(look(0.0, predicted=1.0, alignment=6.0)) == "passed"


def test_looks_on_hard_files_end_a_doubt_but_do_not_clear_a_copy():
    aligned = look(0.0, predicted=1.0, alignment=6.0)
    turns = itertools.cycle([COPY, aligned, aligned])
    assert Run().checks_until_named(lambda: next(turns)) == 19
    run = Run()
    assert [run.check(one) for one in (COPY, COPY, *[aligned] * 13)][-2:] == ["skipped", "passed"]


@pytest.mark.parametrize("witness", [NOISE, HARD], ids=["everybody is missed", "nobody could be found"])
def test_nobody_is_accused_without_a_witness_in_the_same_commit(witness):
    run = Run(others=30)
    for _ in range(60):
        run.check(HONEST)
    assert run.checks_until_named(NOISE, witness) == math.inf
    assert (run.a.suspicion, run.a.unfound) == (0, 0)
    assert Standard.of(NOISE, 1.0, []) == Standard(expected=5.0, provable=0.0, must_align=False)


def test_a_minority_that_forges_its_updates_cannot_raise_the_standard():
    weak, forged = look(1.0), look(6.5)
    run = Run(others=5)
    for name in "234":
        weigh(run.members, {name: weak}, 0, 0)
    assert run.checks_until_named(weak, lambda name: forged if name in "01" else weak) == math.inf
    assert Standard.of(HONEST, 3.0, [forged]).provable == HONEST.predicted


def test_members_with_very_short_rounds_set_no_standard():
    """With LoRA or AdamW, the rows of one step are all found, and those of ten steps hardly."""
    weak = look(1.0, alignment=2.0)
    run = Run()
    assert run.checks_until_named(weak, look(5.0, steps=4)) == math.inf
    assert run.check(look(1.0), look(5.0, steps=4)) == "passed"
    assert Run().checks_until_named(weak, look(5.0, steps=5)) == 3


def test_an_update_that_shows_its_rows_in_both_halves_need_not_be_aligned():
    """Real nodes have reached a z of 7.6 with an alignment of -0.4."""
    found, missed = match(3.0)[:2], match(0.0)[:2]
    honest, cut_short = (Match(*found, (9.0, -0.4), 30.0, [found, late]) for late in (found, missed))
    assert Run().checks_until_named(Look.of(honest, 400, 10)) == math.inf
    assert Run().checks_until_named(Look.of(cut_short, 400, 10)) == 3


def test_rows_that_are_clearly_found_never_count_against_their_member():
    assert Run().checks_until_named(look(2.5, predicted=9.0), look(9.0, predicted=9.0)) == math.inf


@pytest.mark.parametrize("predicted", [2.5, 4.0, 6.0])
def test_honest_work_that_reaches_less_than_the_others_is_not_named(predicted):
    random = np.random.default_rng(0)
    assert Run().checks_until_named(lambda: look(random.normal(0.75 * predicted), predicted), most=3000) == math.inf


def test_a_doubted_member_gets_no_pass_until_it_has_cleared_itself():
    run = Run()
    assert [run.check(one) for one in (NOISE, HONEST, HONEST)] == ["failed", "skipped", "passed"]


def test_passes_cover_both_halves_of_the_rows_and_a_missed_half_stays():
    run = Run()
    halves = []
    for one in HONEST, HONEST, HONEST, COPY, COPY, HONEST:
        run.check(one)
        halves.append(run.a.half)
    assert halves == [1, 0, 1, 1, 1, 1]


def test_a_member_is_unfound_only_while_others_pass():
    run = Run()
    for witness in HONEST, HARD, HONEST:
        run.check(HARD, witness)
    assert (run.a.unpassed, run.a.unfound, run.a.unconfirmed) == (3, 2, 3)
    run.check(look(0.0, predicted=1.0))
    assert (run.a.unpassed, run.a.unfound, run.a.unconfirmed) == (0, 0, 4)
    run.check(HONEST)
    assert run.a.unconfirmed == 0
