"""The interface that the main loop in :mod:`.life` drives, and the states of that loop."""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from atoll.protocol.chains.whole import StageState
    from atoll.protocol.rules.phases import Phase

    from .obstacles import Obstacle
    from .session import Session


class Situation(Enum):
    """The next state of the main loop. After a retryable error, it is an :class:`.obstacles.Obstacle` instead."""

    NEW_PHASE = auto()
    """The organiser has changed the run's settings, or this peer has only just started."""
    READY = auto()
    """Nothing is known to keep the peer from taking part."""
    RESTING = auto()
    """The node's owner needs the machine, or the group is full."""
    IDLE = auto()
    """The organiser has paused or stopped the run."""
    OUTDATED = auto()
    """The run has the rules of an earlier protocol, and waits for its organiser's upgrade."""
    OTHER_PYTHON = auto()
    """The run pins the standard library of another Python, until its organiser moves it to this one."""
    FINISHED = auto()
    """The run is over, or this process was asked to end."""


class Participant(ABC):
    """A node, an observer or another peer that follows a run. The defaults suit one that never rests or waits."""

    stays_after_end = False
    """Whether the peer keeps serving a run that has finished."""

    def lifespan(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Wrap the whole loop, and release at its end whatever has been kept between attempts."""
        return contextlib.nullcontext()

    @abstractmethod
    async def attempt(self) -> Situation | Obstacle:
        """Load the model, run the peer with the run's current settings, and return why it has stopped.

        Each peer runs inside :meth:`.session.Session.running_peer`. When another phase begins, it raises
        ``Superseded``, or the attempt is cancelled if no peer runs.
        """

    @abstractmethod
    async def on_idle(self, phase: Phase) -> None:
        """Free the device when the run is paused, stopped or outdated, and do the last work after a stop."""

    async def on_last_state(self, chain: Session, state: StageState) -> None:  # noqa: B027 - an export has no use for it
        """Use the weights of a run that has finished under an earlier protocol or on another Python's library."""

    async def unless_resting(self, waiting: Awaitable[Situation]) -> Situation:
        """Return the result of ``waiting``, or cancel it and return ``NEW_PHASE`` if the node has to pause."""
        return await waiting

    async def release_device(self) -> None:  # noqa: B027 - only a node holds a trainer
        """End the trainer, and keep its optimizer's state for the next one."""

    async def wait_while_resting(self) -> Situation:
        """Close the data, and wait until no reason to rest is left or the run is over."""
        return Situation.READY

    def report_obstacle(self, obstacle: Obstacle) -> None:  # noqa: B027 - not every peer meets obstacles
        """Tell the user and the run's page what this peer lacks."""

    async def wait_before_retry(self, obstacle: Obstacle, seconds: float) -> Situation:
        """Keep announcing this peer for about ``seconds``, and return whether to try again or the run is over."""
        raise obstacle
