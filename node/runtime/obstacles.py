"""Decides after which errors a peer retries instead of exiting, and how long it waits between its attempts.

A volunteer who has exited rarely comes back, and hears of no change to the run. docs/reference/node.md lists the cases.
"""

import asyncio
import contextlib
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

from atoll.node.islands.trainer.base_supervisor import TrainerLost
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import (
    AtollError,
    Banned,
    ConfigError,
    DataError,
    DataUnavailable,
    Lack,
    ModelUnavailable,
    NetworkError,
    NonFinite,
    ResourceError,
    TicketRefused,
)
from atoll.protocol.base.retry import RetryDelay

if TYPE_CHECKING:
    from .session import Session

RETRY_DELAY, MAX_RETRY_DELAY = 5.0, 300.0
"""Seconds before a peer tries again to enter a phase for which it lacks something. The delay doubles each time."""
RECOVERED_AFTER = 3600.0
"""Seconds after which an attempt has succeeded, so that the next obstacle starts with the shortest delay."""

_FOREIGN_URL = re.compile(r"\bhttps?://(?!huggingface\.co\b)[^\s,;)]+")
_PROGRAM_FOLDER = re.compile(r"`/[^\s`]*/")
_LOCAL_PATH = re.compile(r"(?<![\w:/.])(?:~|\.{1,2})?/[^\s,;)]+")


class Obstacle(Exception):
    """A retryable error, such as a failed download. It ends an attempt to train, which is repeated later."""

    def __init__(self, lack: Lack, error: AtollError) -> None:
        super().__init__(str(error))
        self.lack = lack

    @property
    def public_reason(self) -> str:
        """The cause as the run's web page shows it, without local paths."""
        return redact_paths(str(self))

    def without_traceback(self) -> Obstacle:
        """Return this obstacle without its tracebacks, whose frames hold the peer's copy of the model."""
        self.__context__ = None
        return self.with_traceback(None)


class Backoff:
    """The delays between the attempts at one phase."""

    def __init__(self) -> None:
        self._clock = asyncio.get_running_loop().time
        self._delay = RetryDelay(RETRY_DELAY, MAX_RETRY_DELAY)
        self._tried_at = self._clock()

    def next_delay(self) -> float:
        """Return the seconds to wait after an obstacle."""
        if self._clock() - self._tried_at > RECOVERED_AFTER:
            self._delay.reset()
        return self._delay.next()

    def note_retry(self) -> None:
        """Note that a wait is over. The time spent waiting is no sign of a recovery."""
        self._tried_at = self._clock()


def redact_paths(text: str) -> str:
    """Return a text without this machine's folders and mirrors."""
    text = _FOREIGN_URL.sub("[mirror]", _PROGRAM_FOLDER.sub("`", text))
    return _LOCAL_PATH.sub("[path]", text)


def obstacle_of(error: AtollError, session: Session, fetching: Lack = Lack.OTHER) -> Obstacle:
    """Return the obstacle for an error. ``fetching`` is what a network error has kept from arriving."""
    if isinstance(error, ModelUnavailable):
        return Obstacle(Lack.MODEL, error)
    if isinstance(error, DataError) and not _is_about_own_files(error, session):
        return Obstacle(Lack.DATA, error)
    return Obstacle(fetching if isinstance(error, NetworkError) else Lack.OTHER, error)


@contextlib.contextmanager
def retry_as_obstacle(session: Session, fetching: Lack = Lack.OTHER, *, has_worked: bool) -> Iterator[None]:
    """Raise :class:`Obstacle` in place of an error of the block for which the peer should wait.

    Args:
        session: The session of the whole run.
        fetching: What the block downloads.
        has_worked: Whether this process has shown that its options and its machine suit the run. Until then, it waits
            only for what the organiser can fix, because whoever has just started it should hear of a mistake.
    """
    try:
        yield
    except Banned, TicketRefused, NonFinite, TrainerLost:
        raise  # The organiser has decided, the device is faulty, or the stage restarts its trainer itself.
    except (ConfigError, DataError, NetworkError, ResourceError) as error:
        if has_worked or _can_organiser_fix(error, session, fetching):
            raise obstacle_of(error, session, fetching) from None
        raise


def _can_organiser_fix(error: AtollError, session: Session, fetching: Lack) -> bool:
    if isinstance(error, DataError):
        return not _is_about_own_files(error, session)
    if isinstance(error, ModelUnavailable):
        return True
    if isinstance(error, NetworkError):
        return fetching is not Lack.OTHER  # Otherwise it concerns the further machines of this node.
    return isinstance(error, ConfigError) and session.manifest.phase > 0  # A change may have caused it.


def _is_about_own_files(error: DataError, session: Session) -> bool:
    """Return whether an error concerns what the volunteer supplies: a copy of the data, or Python's library."""
    data = session.data
    if isinstance(error, DataUnavailable) or data.source == "hub":
        return False
    if data.source in ("stdlib", "private"):
        return True
    # A copy is ignored once the organiser has changed the data.
    return data.path is not None and data.files == DataConfig.from_table(session.manifest.first.data).files
