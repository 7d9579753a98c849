"""Learns when a run's recent commits were made, for a command that was not there to see them.

Commits are signed, but hold no time. Nodes tell their ages over ``watch/1``, and a node can lie about those. Several
are therefore asked, and the one with the median pace is believed.
"""

import asyncio
import statistics
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from atoll.protocol.base.errors import TransportError
from atoll.protocol.rules.manifest import Manifest

from ..updates import CommitRow, RoundRules
from .window import ROUNDS, Window

WITNESSES = 3
"""The median of three is between two honest answers if at most one is false."""
ATTEMPTS = 3
"""How often further nodes are asked in place of those that gave no usable answer."""
AGREEMENT = 1.2
"""Two witnesses agree if their paces are within this factor."""
PAGE_BYTES = 150_000
"""The bytes of commits to ask for. A home uplink that is busy with a round carries them before the request expires."""
MEMBER_BYTES = 300
"""The bytes of a commit for each member with its vote."""
CHUNK_BYTES = 40
"""The bytes of a commit for each chunk."""
FEWEST_ROUNDS = 2
"""The rounds that are asked for even if they exceed :data:`PAGE_BYTES`."""


@dataclass(frozen=True)
class Testimony:
    """What the witnesses agree on."""

    window: Window
    averaging: float | None
    """The seconds that the averaging of a fragment usually takes, if the witnesses have taken part in any."""
    witnesses: int
    windows: Sequence[Window] = ()
    """What each of the witnesses has told, from the lowest pace to the highest."""

    @classmethod
    def of(cls, answers: Sequence[Window]) -> Testimony | None:
        """Return the median of the usable answers, or None if there is none."""
        windows = sorted(_usable(answers), key=_tokens_per_second)
        if not windows:
            return None
        durations = [seconds for seconds in map(_averaging_seconds, windows) if seconds is not None]
        averaging = statistics.median(durations) if durations else None
        median_window = windows[len(windows) // 2]
        return cls(median_window, averaging, len(windows), windows)

    def since(self, height: int) -> Testimony | None:
        """Return the testimony about the whole rounds after the commit of this height, or None if there is none."""
        later = ([row for row in window.rows if row.height >= height] for window in self.windows)
        windows = (Window.of(rows, self.window.rules) for rows in later)
        return Testimony.of([window for window in windows if window is not None])

    @property
    def is_disputed(self) -> bool:
        """Whether there are just two witnesses, who tell of clearly different paces. Either may be lying."""
        if len(self.windows) != 2:
            return False
        slower, faster = map(_tokens_per_second, self.windows)
        return faster > AGREEMENT * slower


def commits_to_ask(manifest: Manifest, members: int) -> int:
    """Return how many commits to ask of a witness, in a run whose rounds have so many members."""
    fragments = manifest.round.fragments
    round_bytes = fragments * members * MEMBER_BYTES + manifest.layout.count * CHUNK_BYTES
    rounds = min(max(PAGE_BYTES // round_bytes, FEWEST_ROUNDS), ROUNDS)
    # One more marks the start, and two may only have granted leases.
    return rounds * fragments + 3


async def ask_witnesses(
    peers: Sequence[str], commits_of: Callable[[str], Awaitable[list[CommitRow]]], rules: RoundRules
) -> Testimony | None:
    """Ask ``peers`` in this order until enough have answered. Return None if none knows a whole round.

    ``commits_of`` returns a peer's newest commits, verified and with the times that it states.
    """

    async def window_of(peer: str) -> Window | None:
        try:
            return Window.of(await commits_of(peer), rules)
        except TransportError, TimeoutError:
            return None

    waiting = list(peers)
    answers: list[Window] = []
    for _ in range(ATTEMPTS):
        missing = max(WITNESSES - len(_usable(answers)), 0)
        asked = waiting[:missing]
        waiting = waiting[missing:]
        replies = await asyncio.gather(*map(window_of, asked))
        answers += [window for window in replies if window is not None]
    return Testimony.of(answers)


def _usable(windows: Sequence[Window]) -> list[Window]:
    """Leave out the answers that are much shorter or older than most, because they describe another time."""
    if not windows:
        return []
    median_rounds = statistics.median_high(window.rounds for window in windows)
    median_height = statistics.median_high(window.commits[-1].height for window in windows)
    usable: list[Window] = []
    for window in windows:
        # An answer may be one round shorter, and one round behind.
        is_long_enough = window.rounds >= median_rounds - 1
        is_recent = window.commits[-1].height >= median_height - window.rules.fragments
        if is_long_enough and is_recent:
            usable.append(window)
    return usable


def _tokens_per_second(window: Window) -> float:
    return (window.commits[-1].tokens - window.start.tokens) / window.seconds


def _averaging_seconds(window: Window) -> float | None:
    seconds = [row.seconds for row in window.commits if row.seconds is not None]
    return statistics.median(seconds) if seconds else None
