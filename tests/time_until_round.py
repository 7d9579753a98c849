"""What a wait for a commit of real processes may take beside the bound on it: inner steps, as event logs tell them.

``(v + 1)(D + 3T)`` counts from when a round is due (docs/spec/protocol.md), so the inner steps that were still to be
done at a fault come on top of it, and no others.
"""

import statistics
from collections.abc import Iterable, Sequence

from atoll.node.reporting.events import Event
from atoll.protocol.rules.tables.round_section import RoundSection

BUSY = 5.0
"""Seconds on top of what is promised: the processes of all peers, and of other work, share a few cores, so one that has
something to do may wait for its turn, and inner steps take longer than they just did."""
RECENT = 60.0
"""Seconds from which the pace of a trainer is taken."""
SILENT = 3.0
"""Seconds without a word after which a log says nothing of a moment: its node tells its progress every second."""


def inner_seconds(logs: Iterable[Sequence[Event]], at: float, rules: RoundSection) -> float | None:
    """Seconds from ``at`` until a round is due: until a quorum has done its inner steps, and grace is over.

    logs: of processes that could make one, oldest event first. Where they are fewer than a quorum, or do not say how
    far they were, one inner phase of the slowest; None where nobody tells its pace.
    """
    paces, left = list[float](), list[float]()
    for log in logs:
        before = [event for event in log if event["t"] <= at]
        told = [event for event in before if event["event"] == "progress"]
        if (pace := _step_seconds([event for event in told if event["t"] > at - RECENT])) is None:
            continue
        paces.append(pace)
        child = [event["event"] for event in before if event["event"] in ("trainer", "ended")]
        if at - told[-1]["t"] <= SILENT and child[-1:] != ["ended"]:
            # What has been brought since it told its steps counts no more.
            brought = any(
                event["event"] == "commit" and event["contributors"].get(event["peer"])
                for event in before[before.index(told[-1]) :]
            )
            left.append(pace * max(rules.inner_steps - (0 if brought else told[-1]["steps"]), 0))
    if not paces:
        return None
    if len(left) < rules.quorum:
        return max(paces) * rules.inner_steps * (1 + rules.grace)
    return sorted(left)[rules.quorum - 1] + rules.grace * rules.inner_steps * statistics.median_low(paces)


def _step_seconds(told: Sequence[Event]) -> float | None:
    """Seconds of an inner step, from the progress of one process."""
    made = [event for event in told if event["steps"]]
    if not made:
        return None
    # Steps are told since the last contribution, tokens in all.
    tokens = [event["contributed"] + event["tokens"] for event in (told[0], told[-1])]
    steps = (tokens[1] - tokens[0]) / (made[-1]["tokens"] / made[-1]["steps"])
    return (told[-1]["trained"] - told[0]["trained"]) / steps if steps > 0 else None
