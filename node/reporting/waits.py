"""Knows from a node's events what it is waiting for, and decides when its terminal says so."""

from collections.abc import Mapping
from typing import Any

from atoll.protocol.base.units import format_duration

from .transfers import DOWNLOADS

FIRST_PAUSE = 30.0
"""Seconds without an advance after which a wait gets its first line."""
GROWTH = 3
LONGEST_PAUSE = 6 * 3600.0
"""The pause between two lines about one cause grows by ``GROWTH`` up to these seconds: 33 lines in the first week."""
USUAL_STEPS = 3
"""A trainer counts as waiting only after the time of so many of its steps, because a slow one needs minutes for one."""
MAX_CAUSES = 64

TASKS = {
    "devices": "this machine's devices are being checked",
    "machine": "this machine's memory, disk and device are being checked against the run's needs",
    "model": "the model's files are being fetched and checked",
    "base": "the weights from which the run continues are being fetched",
    "data": "the data is being fetched and checked",
    "stage": "this node is choosing its stage",
    "trainer": "the trainer is loading PyTorch and the model, which takes minutes on a busy machine",
    "script": "the training script is starting, and has not called atoll.join yet",
    "kernels": "the kernels for averaging are being compiled or loaded",
    "evaluator": "PyTorch, the model and the validation data are being loaded",
}
"""The words for each ``task`` of a ``preparing`` event."""
AFTER = {
    "looking": "this node is connecting to the run, and asking for its settings and for admission",
    "queued": "",  # The event says so itself, and is repeated.
    "ticket": "this node is asking for the run's news, and opening its state folder",
    "start": "this node is loading the run's weights, and looking for the other nodes",
    "exit": "",
}
"""What a node does after each of these events."""
IN_STATE = {
    "starting": "this node is getting ready",
    "joining": "this node is catching up with the run",
    "waiting": "this node has no samples until the next round gives it some",
    "averaging": "the nodes are averaging their work in a round",
    "paused": "the run is paused until its organiser resumes it",
    "finished": "the run is over, and this node stays so that others can fetch the result",
    "leaving": "this node is saving its work, and leaving",
}
"""What a node does in each state but ``training``. An observer that follows the run waits for nothing."""
RESTARTING = "the trainer is being restarted"
HELD = "training pauses until a round has ended"
NO_SAMPLES = "this node has used up its samples, and the next round gives it more"
IN_STEP = "the trainer is reading its samples or computing a step; the first step takes longest"


class Waits:
    """A wait is the time since the node last advanced: by an inner step, a commit or a part of a download.

    Args:
        now: The time at which the node starts.
        task: The key in :data:`TASKS` of what it does before its first event, if anything.
    """

    def __init__(self, now: float, task: str = "") -> None:
        self._doing = TASKS.get(task, "")
        """What the node does while it is not training, or else ""."""
        self._is_training = False
        self._is_restarting = False
        self._rest = ""
        self._progress: Mapping[str, Any] = {}
        self._is_held = False
        self._since = now
        self._told_at = now
        self._pauses: dict[str, float] = {}
        """The pause before the next line about each cause that this wait has had."""

    def note(self, event: Mapping[str, Any], now: float) -> None:
        """Take note of one event of the node."""
        kind = event["event"]
        if kind in AFTER:
            self._begin(AFTER[kind])
        elif kind == "preparing":
            self._begin(TASKS.get(event["task"], ""))
        elif kind == "state":
            self._note_state(event)
            if event.get("state") == "leaving":  # Whatever the node has waited for, it no longer does.
                self._advance(now)
        elif kind == "rest":
            is_resting = event.get("state") and event.get("step") != "asked"
            reason = event.get("detail") or event.get("reason")
            self._rest = f"this node is {event['state']} ({reason})" if is_resting else ""
        elif kind in ("ended", "trainer"):
            self._is_restarting = kind == "ended"
        elif kind == "progress":
            self._note_progress(event, now)
        elif kind in ("commit", "resync") or (kind in DOWNLOADS and not event.get("background")):
            self._advance(now)

    def line(self, now: float) -> str | None:
        """Return the line about the present wait, if one is due."""
        cause = self._cause()
        if not cause:
            self._advance(now)
            return None
        if len(self._pauses) > MAX_CAUSES:
            self._pauses.clear()
        pause = self._pauses.setdefault(cause, FIRST_PAUSE)
        if cause == IN_STEP:
            pause = max(pause, USUAL_STEPS * (self._progress.get("step_time") or 0))
        if now - self._told_at < pause:
            return None
        self._pauses[cause] = min(GROWTH * pause, LONGEST_PAUSE)
        self._told_at = now
        duration = format_duration(round(now - self._since))
        if len(self._pauses) > 1:
            return f"waiting for {duration} so far; at the moment, {cause}"
        return f"waiting for {duration} now: {cause}"

    def _cause(self) -> str:
        if self._rest:
            return self._rest
        if not self._is_training:
            return self._doing
        if self._is_restarting:
            return RESTARTING
        if self._is_held:
            return HELD
        return NO_SAMPLES if self._progress.get("leased") == 0 else IN_STEP

    def _begin(self, doing: str) -> None:
        self._doing = doing
        self._is_training = False

    def _note_state(self, event: Mapping[str, Any]) -> None:
        state = str(event.get("state"))
        doing = IN_STATE.get(state, "")
        reason = str(event.get("reason") or "")
        if reason.startswith("for "):  # Such as "for a round".
            reason = "" if reason == "for a round" else f"it waits {reason}"
        if state == "paused" and reason:  # Only the wait for an upgrade has one.
            doing, reason = reason, ""
        self._begin(f"{doing} ({reason})" if doing and reason else doing)
        self._is_training = state == "training"

    def _note_progress(self, event: Mapping[str, Any], now: float) -> None:
        before = self._progress
        self._progress = event
        held, trained = ((event.get(use) or 0) - (before.get(use) or 0) for use in ("held", "trained"))
        self._is_held = held > trained  # Handing over work holds a trainer for milliseconds, also in a long step.
        if any(event.get(count) and event[count] != before.get(count) for count in ("steps", "skipped")):
            self._advance(now)

    def _advance(self, now: float) -> None:
        self._since = now
        self._told_at = now
        self._pauses.clear()
