"""Tells whether the state of a halted run is only a claim (docs/spec/phases.md)."""

from atoll.protocol.rules.phases import Phase

UNCONFIRMED_WEIGHTS = (
    "the run was stopped at the state that its server's pause claims. If atoll before 0.8.0 stopped it, and the server "
    "or a node may be dishonest, export again after `atoll run resume` or `atoll run rewind`"
)
"""The warning for whoever exports a run that its owner has stopped there. A stored stop may be unchecked."""
UNCONFIRMED = "no peer has confirmed the newest state"
"""The reason of an owner's pause whose base is a placeholder. It is part of the specification."""


def unconfirmed_pause(phase: Phase) -> Phase | None:
    """Return the pause that has named a halted phase's state, if a server signed it or the state is a placeholder."""
    if phase.state == "running":
        return None
    states = _states(phase)
    for earlier in reversed(phase.line[phase.last_rewind :]):
        is_claim = bool(earlier.delegate) or earlier.reason == UNCONFIRMED
        if earlier.state == "paused" and is_claim and _states(earlier) == states:
            return earlier
    return None


def open_claim(phase: Phase) -> Phase | None:
    """Like :func:`unconfirmed_pause`, but only while the run is paused. The owner checks the state before a stop."""
    return unconfirmed_pause(phase) if phase.state == "paused" else None


def interrupted_by(pause: Phase) -> Phase:
    """Return the phase that was training until a result of :func:`unconfirmed_pause`."""
    phase = pause.previous if pause.delegate else pause.holding(pause.bases[0])
    assert phase is not None
    return phase


def _states(phase: Phase) -> list[tuple[bytes, bytes, bytes]]:
    """Return the bases without their cursors, which new data changes."""
    return [(base.chain, base.head.id, base.digest) for base in phase.bases]
