"""Keeps a run's outer steps in line with the tokens that its chain has counted (docs/spec/protocol.md, The budget).

The learning rate, the checkpoints and the end of a run all follow the outer step. A round that takes longer than
planned holds more tokens, because the nodes train through it. Its commit may then skip outer steps, so that the run
has fewer rounds instead of more tokens.

Only whole rounds are skipped, so the counted tokens can differ from the plan by half a round, or by more if the median
member's steps have limited the skip. :func:`stretch_of` resizes the next rounds to cancel that difference.

Only :func:`outer_step_after` is consensus. The size of the next round and the other functions are local policy.
"""

import math
from fractions import Fraction
from statistics import median_high

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Body

from .work import contributors_of, credited

STRETCH = 0.6, 1.5
"""The smallest and the largest factor on a round's planned tokens that may bring the run back to its budget."""
LAST_STRETCH = 0.05, 2.0
"""The same for the last round that trains. The range is wider, since no later round can make up for this one."""
SKIPPING_STRETCH = 2 * STRETCH[0]
"""The factor for a round that is meant to skip one. Each of its two outer steps gets the tokens of a shortest round."""
NEARLY_DONE = Fraction(1, 50)
"""The most of its budget that a run may leave untrained by skipping its last round."""


def outer_step_after(before: int, body: Body, manifest: Manifest) -> int:
    """Return the outer step of a commit whose parent has the outer step ``before``. ``body.tokens`` must be set."""
    if not body.chunks:
        return before
    next_step = before + 1
    if not manifest.is_elastic or next_step >= manifest.regular_steps:
        return next_step
    # Only whole rounds are skipped, so that the fragments keep their order.
    return next_step + _skipped_rounds(next_step, body, manifest) * manifest.round.fragments


def _skipped_rounds(next_step: int, body: Body, manifest: Manifest) -> int:
    """Return how many rounds of all fragments a commit skips beyond ``next_step``.

    With one fragment and 400 tokens in a planned round, a commit that brings the chain from 2,000 to 3,200 tokens goes
    from outer step 5 to 8, and so skips two rounds.
    """
    fragments = manifest.round.fragments
    last_step = manifest.regular_steps

    # Add in advance the tokens that the other fragments have yet to average: half a round for each, on average.
    waiting_tokens = Fraction(sum(credited(body, manifest)) * (fragments - 1), 2)
    earned_step = _planned_step(body.tokens + waiting_tokens, manifest)
    rounds_by_tokens = math.floor((earned_step - next_step) / fragments + Fraction(1, 2))  # rounded to the nearest

    # Limit the skip by the median member's steps, which a long round raises and a lying minority cannot. Each round
    # needs over half of the planned steps: of 20, a median of 21 to 30 allows one skipped round, and 31 to 40 two.
    median_steps = median_high([member.steps for member in contributors_of(body)] or [0])
    rounds_by_steps = (2 * median_steps - 1) // manifest.round.inner_steps - 1

    rounds_left = (last_step - next_step) // fragments
    rounds = min(rounds_by_tokens, rounds_by_steps, rounds_left)

    # Skip one round fewer if rounding up would end the run while a noticeable part of its budget is untrained.
    is_last = next_step + rounds * fragments == last_step
    if is_last and last_step - earned_step > NEARLY_DONE * last_step:
        rounds -= 1

    # Long rounds of several fragments leave many tokens waiting. Until the end, the schedule may anticipate as many as
    # planned rounds would leave, and be one round ahead of that.
    if next_step + rounds * fragments < last_step:
        counted_step = _planned_step(body.tokens, manifest) + Fraction(fragments - 1, 2)
        rounds = min(rounds, math.floor((counted_step - next_step) / fragments) + 1)
    return max(rounds, 0)


def has_passed(body: Body, every: int, manifest: Manifest) -> bool:
    """Return whether a commit has reached or skipped an outer step that is a multiple of ``every``."""
    if manifest.is_elastic:
        before = body.roster.base.outer_step
    elif body.chunks:
        before = body.outer_step - 1
    else:
        before = body.outer_step
    # With every = 10, a commit from outer step 9 to 12 has passed one, and a commit from 10 to 12 has not.
    return body.outer_step // every > before // every


def steps_per_round(body: Body, manifest: Manifest) -> float:
    """Return the median member's steps in a round with the planned tokens, judging by a commit that averaged."""
    median_steps = median_high([member.steps for member in contributors_of(body)] or [0])
    counted_tokens = max(sum(credited(body, manifest)), 1)
    # If 30 steps have brought 1.5 times the planned tokens, a planned round takes 20.
    return median_steps * manifest.round.every / manifest.round.fragments / counted_tokens


def stretch_of(outer_step: int, tokens: float, manifest: Manifest, usual_steps: float = 0.0) -> float:
    """Return the factor on the next round's tokens that makes up for those that earlier rounds lacked or added.

    If five rounds have counted the tokens of 4.75, the next one gets 1.25 times its planned tokens. In an elastic run
    it gets 1.125 unless it is the last, so that long and short rounds do not alternate.

    An elastic run that is a whole round ahead makes the next one long enough to skip a round, if ``usual_steps`` from
    :func:`steps_per_round` allow that. Slow links may not permit shorter rounds, and the run would then stay ahead.
    """
    start = manifest.start
    fragments = manifest.round.fragments
    steps = outer_step - start.head.outer_step
    if steps < fragments or not manifest.round_tokens:
        return 1.0
    # The fragments' first rounds are shortened to stagger them, by (fragments - 1) / 2 outer steps' tokens in all.
    planned_rounds = (steps - (fragments - 1) / 2) / fragments
    counted_rounds = (tokens - start.tokens) / manifest.round_tokens
    is_last = manifest.is_elastic and outer_step + 1 == manifest.regular_steps
    smallest, largest = LAST_STRETCH if is_last else STRETCH
    missing = planned_rounds - counted_rounds
    if manifest.is_elastic and not is_last:
        rounds_left = (manifest.regular_steps - outer_step) / fragments + missing
        can_skip = SKIPPING_STRETCH * usual_steps > manifest.round.inner_steps + 1
        if missing <= -1 and can_skip and rounds_left > 2 * SKIPPING_STRETCH:
            return SKIPPING_STRETCH
        missing /= 2
    return min(max(1 + missing, smallest), largest)


def tokens_left(outer_step: int, tokens: int, manifest: Manifest) -> float:
    """Return the tokens that a run has yet to count after an outer step at which its chain has ``tokens``."""
    rules = manifest.round
    last_step = manifest.regular_steps
    steps_in_budget = float(last_step - _planned_step(tokens, manifest))
    # False claims can use up the budget early, so return at least the tokens of a shortest round for each remaining
    # outer step. This minimum leaves out the last two rounds, because an honest run may need fewer tokens in them.
    fewest_steps = STRETCH[0] * (last_step - outer_step - 2 * rules.fragments)
    return max(steps_in_budget, fewest_steps) * rules.every / rules.fragments


def _planned_step(tokens: Fraction | int, manifest: Manifest) -> Fraction:
    """Return the outer step at which the plan has trained ``tokens``. A phase counts from its own start."""
    start = manifest.start
    rules = manifest.round
    rounds = (tokens - start.tokens) / Fraction(rules.every)
    return start.head.outer_step + rounds * rules.fragments  # A round takes an outer step for each fragment.
