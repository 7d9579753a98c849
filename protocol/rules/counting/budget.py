"""Keeps a run's outer steps in line with the tokens that its chain has counted (docs/spec/protocol.md, The budget).

The learning rate, the checkpoints and the end of a run all follow the outer step. A round that takes longer than
planned holds more tokens, because the nodes train through it. Its commit may then skip outer steps, so that the run
has fewer rounds instead of more tokens. The next round's size makes up for the rest, which is at most half a round.
"""

from __future__ import annotations

import math
from fractions import Fraction
from statistics import median_high

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Body

from .work import contributors_of, credited

STRETCH = 0.6, 1.5
"""The least and the most of its planned tokens that a round is due at, in order to bring the run back to its budget."""
LAST_STRETCH = 0.05, 2.0
"""The same for the last round that trains, since no later one can make up for it."""
NEARLY_DONE = Fraction(1, 50)
"""The most of its budget that a run may leave untrained by skipping its last round."""


def outer_step_after(before: int, body: Body, manifest: Manifest) -> int:
    """Return the outer step of a commit whose parent has the outer step ``before``. ``body.tokens`` must be set."""
    if not body.chunks:
        return before
    step, fragments, last = before + 1, manifest.round.fragments, manifest.regular_steps
    if not manifest.is_elastic or step >= last:
        return step
    # The other fragments have not had their turn for the newest work. On average they lack half a round of it.
    waiting = Fraction(sum(credited(body, manifest)) * (fragments - 1), 2)
    reached = _steps_for(body.tokens + waiting, manifest)
    # Only whole rounds are skipped, so that the fragments keep their order.
    rounds = min(math.floor((reached - step) / fragments + Fraction(1, 2)), (last - step) // fragments)
    # A long round gives every member more steps. A minority that overstates its tokens does not.
    steps = median_high([member.steps for member in contributors_of(body)] or [0])
    rounds = min(rounds, (steps - 1) // manifest.round.inner_steps)
    if step + rounds * fragments == last and last - reached > NEARLY_DONE * last:
        rounds -= 1
    return step + max(rounds, 0) * fragments


def has_passed(body: Body, every: int, manifest: Manifest) -> bool:
    """Return whether a commit has reached or skipped an outer step that is a multiple of ``every``."""
    before = body.seal.base.outer_step if manifest.is_elastic else body.outer_step - bool(body.chunks)
    return body.outer_step // every > before // every


def stretch_of(outer_step: int, tokens: float, manifest: Manifest) -> float:
    """Return the factor on the next round's tokens that makes up for those that earlier rounds lacked or added."""
    start, fragments = manifest.start, manifest.round.fragments
    steps = outer_step - start.head.outer_step
    is_last = manifest.is_elastic and outer_step + 1 == manifest.regular_steps
    if steps < fragments or not manifest.round_tokens:
        return 1.0
    rounds = (steps - (fragments - 1) / 2) / fragments  # The first round of all fragments but one is shorter.
    done = (tokens - start.tokens) / manifest.round_tokens
    least, most = LAST_STRETCH if is_last else STRETCH
    return min(max(1 + rounds - done, least), most)


def tokens_left(outer_step: int, tokens: int, manifest: Manifest) -> float:
    """Return the tokens that a run has yet to count after an outer step at which its chain has ``tokens``."""
    rules, last = manifest.round, manifest.regular_steps
    # False claims can use up the budget early. The remaining outer steps then still get their shortest rounds.
    least = STRETCH[0] * (last - outer_step - 2 * rules.fragments)
    return max(float(last - _steps_for(tokens, manifest)), least) * rules.every / rules.fragments


def _steps_for(tokens: Fraction | int, manifest: Manifest) -> Fraction:
    """Return the outer step at which the plan has trained ``tokens``. A phase counts from its own start."""
    start, rules = manifest.start, manifest.round
    return start.head.outer_step + (tokens - start.tokens) * rules.fragments / Fraction(rules.every)
