"""Converts a run's rounds into ticks, the unit of simulated time.

In one tick, a peer of speed 1 trains on ``inner.batch`` sequences. That is one inner step, unless the run divides its
batch (docs/spec/protocol.md, The batch). Simulated peers know each other's speeds from the start.
"""

import math
from collections.abc import Sequence

from atoll.protocol.diloco.robust import counted_within
from atoll.protocol.rules.counting.work import OPEN_SPEED
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.tables.round_section import RoundSection

from .scenario import Scenario

_SPEED_UNIT = 1_000_000
"""Speeds are multiplied by this where the protocol's functions expect whole numbers of tokens."""


def trainer_speeds(scenario: Scenario, section: RoundSection) -> list[float]:
    """Return the speed of each peer that trains. With a divided batch, any beyond ``max_group`` take no part."""
    speeds = list(scenario.speeds) or [1.0] * scenario.peers
    return speeds[: section.max_group] if section.nodes else speeds


def steps_per_tick(section: RoundSection, scenario: Scenario) -> float:
    """Return the inner steps that the trainers of a divided batch take in a tick.

    Eight peers that divide the batch of two nodes have a quarter of the planned sequences each, and take four steps.
    """
    return sum(trainer_speeds(scenario, section)) / section.nodes


def divided_batch(manifest: Manifest, speeds: Sequence[float]) -> list[float]:
    """Return the mean number of sequences in a step of each peer."""
    allowed = _allowed_tokens(manifest.round, [max(round(speed * _SPEED_UNIT), 1) for speed in speeds])
    return [max(manifest.batch * own / sum(allowed), 1.0) for own in allowed]


def _allowed_tokens(section: RoundSection, tokens: Sequence[int]) -> Sequence[int]:
    """Return how many of each peer's ``tokens`` its allowance covers."""
    if not section.robust:
        return tokens
    speed = max(section.allowance, OPEN_SPEED) if section.nodes else section.allowance
    return counted_within(tokens, [speed] * len(tokens))


def run_ticks(scenario: Scenario, rounds: int, section: RoundSection, step_tokens: int) -> int:
    """Return the ticks of ``rounds`` rounds of each fragment, with ``step_tokens`` tokens in an inner step."""
    ticks = rounds * round_ticks(scenario, section, step_tokens) / groups(scenario, section)
    return math.ceil(ticks - 1e-9)


def round_ticks(scenario: Scenario, section: RoundSection, step_tokens: int) -> float:
    """Return the mean number of ticks from one round of a fragment to its next round.

    The result depends on ``section.by``. With ``steps``, the peers that a round waits for must finish theirs. With
    ``tokens``, all peers together must train on ``section.every`` tokens. With ``time``, each fragment must have had
    its turn; if the step time is unknown, as it is for real nodes, the ``steps`` rule serves as an estimate.
    """
    timed = section.by == "time" and scenario.step_time is not None
    if section.nodes and (scenario.method == "data-parallel" or not timed):
        return _divided_round_ticks(scenario, section, step_tokens)
    if scenario.method == "data-parallel":
        return section.inner_steps
    fastest = sorted(trainer_speeds(scenario, section), reverse=True)
    if section.by == "tokens":
        ticks = 1
        while counted_tokens([int(ticks * speed) * step_tokens for speed in fastest], section) < section.every:
            ticks += 1
        return ticks
    majority = min(scenario.peers // 2 + 1, section.max_group) if section.robust else 1
    speed = fastest[min(max(section.quorum, majority), scenario.peers) - 1]
    ticks = 1
    while int(ticks * speed) < (1 if timed else section.inner_steps):
        ticks += 1
    if timed:
        # Between two outer steps, one fragment's round first becomes due and then runs to its end.
        return (max(ticks, pause_ticks(scenario, section)) + delay_ticks(scenario, section)) * section.fragments
    return ticks


def _divided_round_ticks(scenario: Scenario, section: RoundSection, step_tokens: int) -> float:
    """Implement :func:`round_ticks` for a divided batch. Such a run keeps to its budget, so nothing is rounded."""
    if section.by != "tokens":
        return section.inner_steps / steps_per_tick(section, scenario)
    in_a_tick = [math.ceil(speed * step_tokens) for speed in trainer_speeds(scenario, section)]
    return section.every / counted_tokens(in_a_tick, section)


def delay_ticks(scenario: Scenario, section: RoundSection, *, trains_through: bool = False) -> int:
    """Return the ticks from the start of a round to its commit.

    A round takes its whole overlap. If the peers train through rounds, the overlap says nothing about the links, and a
    round takes the quarter of its inner steps that the planner aims at.
    """
    steps = section.overlap
    if trains_through:
        steps = min(steps, section.inner_steps // 4)
    if section.nodes:
        return round(steps / steps_per_tick(section, scenario))
    return steps


def counted_tokens(tokens: Sequence[int], section: RoundSection, cap: int = 2**63) -> int:
    """Return how many of the peers' uncommitted ``tokens`` count towards a round, if each counts up to ``cap``."""
    return sum(min(count, cap) for count in _allowed_tokens(section, tokens))


def pause_ticks(scenario: Scenario, section: RoundSection) -> int:
    """Return the ticks from an outer step to the next round of any fragment, for rounds triggered by time.

    The result is rounded up, because an inner step is never interrupted.
    """
    assert scenario.step_time is not None
    return max(math.ceil(section.every / section.fragments / scenario.step_time - 1e-9), 1)


def groups(scenario: Scenario, section: RoundSection) -> int:
    """Return how many rounds it takes for every peer to contribute once, given ``max_group``."""
    if scenario.method == "data-parallel" or section.nodes:
        return 1  # Nobody takes turns.
    return -(-scenario.peers // section.max_group)
