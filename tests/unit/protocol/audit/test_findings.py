"""How the spot checks of a member add up."""

import math

import numpy as np
import pytest
from scipy.optimize import brentq
from scipy.stats import beta, binom, norm

from atoll.protocol.audit.findings import (
    HIGHEST_RATE,
    LOWEST_RATE,
    NAMED_AT,
    SPECIFIC,
    Count,
    Findings,
    honest_rate_of,
    rate_of,
    suspicion_of,
)

RATE = LOWEST_RATE


def check(findings, share, rows, random, tokens=100):
    """Add a check of a member that does a share of its work, and return whether it passes."""
    count = Count(int(random.binomial(rows, rate_of(share, RATE))), rows)
    findings.weigh(SPECIFIC, count, RATE, tokens)
    return findings.try_to_pass(count, RATE)


def checks_until_named(findings, share, rows, random):
    for number in range(1, 1000):
        check(findings, share, rows, random)
        if findings.suspicion >= NAMED_AT:
            return number
    return math.inf


def rates_at(z, controls):
    """Return equally likely miss rates of rows with this signal. They differ because the controls' median does."""
    quantiles = beta.ppf((np.arange(400) + 0.5) / 400, (controls + 1) / 2, (controls + 1) / 2)
    return norm.cdf(norm.ppf(quantiles) - z)


@pytest.mark.parametrize("rows", [1, 4, 20, 100, 300])
@pytest.mark.parametrize("rate", [LOWEST_RATE, 0.25, HIGHEST_RATE])
def test_the_evidence_against_an_honest_member_is_an_e_value(rows, rate):
    """The stated rate of false accusations follows from this. A check has as few controls as it may."""
    controls = max(rows, 20)
    z = brentq(lambda z: rates_at(z, controls).mean() - rate, 0, 4)
    chances = binom.pmf(np.arange(rows + 1), rows, rates_at(z, controls)[:, None]).mean(0)
    ratios = [math.exp(suspicion_of(Count(missed, rows), rate)) for missed in range(rows + 1)]
    assert chances @ ratios <= 1


def test_one_check_a_minute_names_fewer_than_one_honest_member_in_a_thousand_in_a_year():
    assert 2 * 365 * 24 * 60 * math.exp(-NAMED_AT) < 1e-3


@pytest.mark.parametrize(("share", "most"), [(0, 4), (1 / 3, 20)])
def test_too_little_work_is_named_and_credited_with_its_share(share, most):
    random = np.random.default_rng(0)
    members = [Findings(0) for _ in range(50)]
    checks = [checks_until_named(findings, share, 80, random) for findings in members]
    assert min(checks) >= 3
    assert np.median(checks) <= most
    assert np.mean([findings.share for findings in members]) == pytest.approx(share, abs=0.07)


def test_passes_cannot_be_stockpiled():
    veteran = Findings(0)
    random = np.random.default_rng(0)
    assert sum(check(veteran, 1, 12, random) for _ in range(1000)) > 100
    assert not veteran.is_short
    for findings in veteran, Findings(0):
        for _ in range(3):
            findings.weigh(SPECIFIC, Count(40, 80), RATE, 100)
        assert findings.suspicion >= NAMED_AT


def test_a_slow_member_is_never_named_and_a_cheat_that_looks_slow_is_named_later():
    random = np.random.default_rng(0)
    assert checks_until_named(Findings(0), 1, 4, random) == math.inf
    assert 10 < checks_until_named(Findings(0), 0, 4, random) < 200


def test_a_check_stands_for_the_tokens_since_the_last_one():
    findings = Findings(0)
    findings.weigh(SPECIFIC, Count(120, 800), RATE, 100)
    findings.weigh(SPECIFIC, Count(400, 800), RATE, 900)
    assert findings.is_short
    assert findings.share == pytest.approx(0.1, abs=0.05)


def test_a_third_of_the_work_rarely_passes():
    random = np.random.default_rng(0)
    assert np.mean([check(Findings(0), 1 / 3, 26, random) for _ in range(2000)]) < 1 / 50
    assert np.mean([check(Findings(0), 0.99, 26, random) for _ in range(200)]) > 0.4


def seen(missed, load=1.0):
    findings = Findings(0)
    findings.note_counts([Count(missed, 1000)] * 2, load)
    return findings


def test_others_can_make_the_test_more_lenient_but_not_stricter_than_its_floor():
    member = seen(450, load=1e-4)
    assert honest_rate_of(member, SPECIFIC, [member, *[seen(0, load=1e-4)] * 10]) == LOWEST_RATE
    rate = honest_rate_of(member, SPECIFIC, [member, seen(440, load=1e-4)])
    assert rate > HIGHEST_RATE
    assert member.weigh(SPECIFIC, Count(80, 80), rate, 100) == member.suspicion == 0


def test_a_good_history_accuses_nobody_once_all_rows_are_hard_to_find():
    best, member = seen(50, load=1e-4), seen(50, load=1e-4)
    best.note_counts([Count(5, 12)] * 2, 1e-4)
    member.note_counts([Count(50, 100)] * 2, 1e-4)
    assert honest_rate_of(member, SPECIFIC, [best, member]) > HIGHEST_RATE


def test_work_that_no_check_could_judge_counts_as_done():
    findings = Findings(0)
    for _ in range(20):
        findings.weigh(SPECIFIC, Count(45, 100), 0.45, 100)
    findings.weigh(SPECIFIC, Count(50, 100), RATE, 100)
    assert not findings.is_short
    assert findings.share > 0.9


def test_others_cannot_make_the_test_expect_more_than_a_members_load_allows():
    member = seen(300, load=0.01)
    assert honest_rate_of(member, SPECIFIC, [member, seen(0, load=0.01)]) == pytest.approx(0.29, abs=0.01)


def test_a_member_with_more_rows_than_the_best_may_have_more_of_them_missed():
    best, fast = seen(100, load=1e-4), seen(300, load=4e-4)
    assert honest_rate_of(fast, SPECIFIC, [best, fast]) == pytest.approx(0.27, abs=0.01)
