"""The health check of a local node, which reads only the node's event log."""

import json
import time
from itertools import islice
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import Lack, StateError, why_unreadable
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.base.printable import printable

from .divergence import describe_divergence
from .event_lines import OFFLINE, below_quorum, describe
from .events import Alone, events_backwards, last_event, last_head_time, last_step_time, lone_commits

FOLLOWERS = ("observing", "serving")
"""The states of peers that follow the run without training."""
QUEUED_WITHIN = 660.0
"""The seconds within which a stranger in line logs its place again, as long as a server answers it."""


def in_a_row(commits: int) -> str:
    """Return the start of a sentence about the latest commits, such as "the last 3 commits were"."""
    return "the last round was" if commits == 1 else f"the last {commits} rounds were"


def event_log_of(state: Path) -> Path:
    """Return the path of the event log, which may not exist. Raises :class:`StateError` if it is unreadable."""
    path = state / EVENT_FILE
    try:
        with path.open("rb"):
            pass
    except FileNotFoundError:
        pass
    except OSError as error:
        raise StateError(f"{why_unreadable(path, error)}; give the state folder of a node that you may read") from None
    return path


def _time_of(event: dict[str, Any]) -> float:
    return float(event.get("t") or 0)


def divergence_of(path: Path, *, across_restarts: bool = False) -> dict[str, Any]:
    """Return the ``diverged`` event of a peer's current process if it has not recovered, or an empty dictionary."""
    event = last_event(path, ["diverged", "recovered", *([] if across_restarts else ["start"])])
    return event if event.get("event") == "diverged" else {}


def offline_reason(path: Path) -> str:
    """Return why a peer's current process is offline, or an empty string if it is not."""
    event = last_event(path, ["offline", "start", "phase"])
    return str(event.get("reason") or "") if event.get("event") == "offline" else ""


def _is_restart(path: Path, phase: dict[str, Any]) -> bool:
    """Return whether a ``phase`` event only repeats the previous one, as after a restart. That is no progress."""
    return any(event.get("phase") == phase.get("phase") for event in islice(events_backwards(path, "phase"), 1, 2))


def _last_step_of(state: Path, follows: bool) -> float | None:
    """Return the time of the last outer step that counts for a peer's health, if there is one."""
    path = state / EVENT_FILE
    if follows:
        stages = [int(name) for one in state.glob("stage-*") if (name := one.name[6:]).isdecimal()]
        steps = (last_step_time(path, with_own_work=False, stage=stage) for stage in stages or (None,))
        return min(steps, key=lambda at: at or 0.0)
    # The first node of a box may be a spare while the others train.
    logs = [path, *state.glob(f"node-[0-9]*/{EVENT_FILE}")]
    return max((last_step_time(log, with_own_work=True) for log in logs), key=lambda at: at or 0.0)


def _conclude(healthy: bool, text: str) -> int:
    print(f"{'healthy' if healthy else 'unhealthy'}: {text}")
    return 0 if healthy else 1


def check_health(state: Path, max_age: float, *, as_json: bool) -> int:
    """Print whether a local peer is healthy, and return 0 if it is and 1 otherwise.

    A node is healthy if an outer step has averaged its work within ``max_age`` seconds, its training has not diverged,
    and it has not committed alone for longer than that while others are in the run. For a peer that does not train, any
    outer step counts, but every stage needs one. After the run, a peer that has not diverged is healthy while it lives,
    and during a pause any peer is. A new phase or the end of a pause counts as an outer step. In a box, the work of
    any node counts. A peer that waits for something that it lacks is unhealthy. A stranger that waits for a seat is
    healthy while a server keeps it in line.
    """
    path, now = event_log_of(state), time.time()
    newest = last_event(path, ["state", "progress"])
    phase = last_event(path, ["phase"])
    rest = last_event(path, ["rest", "looking"])
    is_paused = "paused" in (phase.get("state"), newest.get("state")) or bool(rest.get("state"))
    is_finished = not is_paused and (newest.get("state") == "finished" or phase.get("state") == "stopped")
    over = is_finished or is_paused
    # After the run, the log may hold days of progress events, which are not worth searching.
    latest = None if over else last_head_time(path)
    age = None if latest is None else max(0.0, now - latest)
    alone = Alone(0) if latest is None else lone_commits(path, now)
    apart = None if alone.since is None else max(0.0, now - alone.since)
    follows = newest.get("state") in FOLLOWERS
    stepped = None if latest is None else _last_step_of(state, follows)
    step_age = None if stepped is None else max(0.0, now - stepped)
    is_new = bool(phase) and now - _time_of(phase) <= max_age and not _is_restart(path, phase)
    has_rested = rest.get("event") == "rest" and now - _time_of(rest) <= max_age
    has_recent_step = is_new or has_rested or (step_age is not None and step_age <= max_age)
    is_alone_too_long = apart is not None and apart > max_age
    healthy = has_recent_step and not is_alone_too_long
    divergence = divergence_of(path)
    told = {} if over else last_event(path, ["state"])
    if over:
        alive = max(0.0, now - max(_time_of(newest), _time_of(phase)))
        healthy = alive <= max_age
    healthy = healthy and (is_paused or not divergence) and rest.get("state") not in tuple(Lack)
    entry = last_event(path, ["queued", "looking", "ticket", "exit", "progress"])
    is_queued = entry.get("event") == "queued"
    if is_queued:  # All other events are those of an earlier start.
        healthy = now - _time_of(entry) <= max(max_age, QUEUED_WITHIN)
    lacking = below_quorum(told)
    offline = "" if over else offline_reason(path)
    if as_json:
        fields = {"healthy": healthy, "head_age": age, "max_age": max_age, "below_quorum": lacking}
        fields |= {"finished": is_finished, "step_age": step_age, "diverged": bool(divergence), "paused": is_paused}
        print(json.dumps({**fields, "offline": bool(offline), "lone_commits": alone.commits, "apart": apart}))
        return 0 if healthy else 1
    if is_queued:
        text = f"{max(0.0, now - _time_of(entry)):.0f} s ago, the node was {describe(entry)}"
        return _conclude(healthy, printable(text))
    if rest.get("state"):
        text = printable(f"the node is {rest['state']}, and was alive {alive:.0f} s ago: {rest.get('reason')}")
    elif over:
        text = f"the run is {'paused' if is_paused else 'over'}, and the node was alive {alive:.0f} s ago"
    elif latest is None:
        text = f"{path} shows no round yet" if path.exists() else f"there is no {path}"
    else:
        text = f"the last round is {age:.0f} s old (limit {max_age:.0f} s)"
    if age is not None and age <= max_age and (step_age is None or step_age > max_age):
        which = "taken an outer step" if follows else "averaged this node's work"
        text += f", but no round has {which} " + ("yet" if step_age is None else f"for {step_age:.0f} s")
    if is_new and not over:
        text += f"; the run was changed {max(0.0, now - _time_of(phase)):.0f} s ago"
    if divergence:
        text += f"; {printable(describe_divergence(divergence))}"
    if alone.commits:
        text += f"; {in_a_row(alone.commits)} made by a single node, "
        text += "and no other is known" if apart is None else f"for {apart:.0f} s, though others are in the run"
    if offline:
        text += f"; {OFFLINE}: {printable(offline)}"
    elif lacking:
        text += f"; {printable(str(told['reason']))}"
    return _conclude(healthy, text)
