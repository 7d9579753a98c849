"""The counters of a frozen island. Both the Island and the Encoder interface return them."""

from dataclasses import dataclass, field

from atoll.protocol.wire.messages import Span


@dataclass(frozen=True)
class Snapshot:
    """The counters of an island at the moment of a freeze (see :class:`.island.Progress`)."""

    steps: int
    tokens: int
    units: int
    leased: int
    stopped: float = 0.0
    """Seconds for which this operation paused training, or 0 if training was paused anyway."""
    history: tuple[Span, ...] = field(default=(), compare=False)
    """The sample units of the newest steps in the frozen weights, in their order. They include at least those that any
    fragment has yet to contribute, and none of a step that is unfinished or was lost. Only audits need them."""
