"""The error of the simulator itself."""

from atoll.protocol.base.errors import AtollError


class SimulationError(AtollError):
    """A simulation cannot continue because of a deadlock, a busy loop or its time limit."""
