"""Lets a small model stand for a large one on the simulated network."""

from collections.abc import Callable
from dataclasses import dataclass

from .links import PIECE_TIME, SMALL


@dataclass(frozen=True)
class Scale:
    """How many bytes a frame takes on a link. By default that is its length.

    A simulation can afford only a small model, but its control messages are as large as real ones. On links that are
    slow enough for such a model, they would take all the time. With a scale, the links keep their real rates, and each
    byte of the model takes the place of ``factor`` bytes.
    """

    factor: float = 1.0
    """The real model's size divided by the simulated one's. Streams divide their byte counts by it, so that peers
    measure rates that fit the model which they know."""
    sizer: Callable[[str], Callable[[bytes], int]] = lambda protocol: len
    """Returns, for the name of a protocol, the function that gives the real size of its frames."""
    piece_time: float = PIECE_TIME
    """The most seconds that a piece occupies the slowest part of its path. Longer pieces cost less to simulate."""
    small: int = SMALL
    """The most bytes of a message that gets ahead of bulk data."""
    small_turns: int = 1
    """How many such messages a link serves between two pieces of bulk data. Longer pieces need more."""


UNSCALED = Scale()
