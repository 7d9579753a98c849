"""Scaled-down links, on which averaging and state downloads take a realistic share of the time.

A model that is cheap to simulate is so small that it would cross a real link instantly. The links are therefore slowed
down, and the protocol's thresholds for slow rates and small sizes are reduced by the same factor. Control messages
keep their size, so they weigh far too much. Only the plain swarms of older protocols use these links; new runs are
simulated with :mod:`.real_scale`.
"""

import random
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from atoll.protocol.codecs import averages_codec, get_codec
from atoll.protocol.sync.server import Limits

LINK = 2e6
"""Bytes per second of the link that the slowest here stand for."""
WINDOW = 1 << 18
"""Bytes under way on a stream over that link."""
BYTES = ("ASSUMED", "SLOWEST", "MEASURABLE", "USUAL_RELAY", "ROSTER_BYTES")
"""The names of what the protocol's modules say in bytes, or bytes per second, of links and transfers."""
SLOW, FASTER = 1 / 3, 3.0
"""Share of the peers with such a link; that of the others is so many times as fast, and they do the reducing."""
UNEQUAL = 1.5, 5.0
"""With unequal links, the uplink of each of those peers is so many times slower still."""
MEMBER, VOTE, ENTRY, SENT = 115, 70, 37, 1.3
"""Bytes of what a body says of a member, a vote, and a chunk; how often a member sends one to each of the others."""
PACKED = {"float32": "sparse", "int8": "int4", "lowrank": "int4"}
"""Codecs in their place: with these the state takes several rounds to come where averaging takes a part of one."""


@dataclass(frozen=True)
class Sizes:
    """What a seed's links carry."""

    codec: str
    share: float
    """Of the inner steps of a round, that a contribution, or the averages, take over the slowest link."""
    bandwidths: tuple[float, ...]
    """Bytes per second of each peer, up and down."""
    rounds: float
    """That the state takes to come over the slowest link."""

    @property
    def factor(self) -> float:
        """How many times less everything is than what it stands for."""
        return LINK / min(self.bandwidths)

    @property
    def window(self) -> int:
        return max(int(WINDOW / self.factor), 1 << 12)

    @property
    def donors(self) -> Limits:
        """What each gives at most."""
        return donor_limits(self.factor)


def donor_limits(factor: float) -> Limits:
    """Return what a peer gives at most to those who fetch a state that stands for one ``factor`` times as large."""
    real = Limits()
    return Limits(
        rate=real.rate / factor,
        burst=real.burst / factor,
        slowest=real.slowest / factor,
        request_cost=real.request_cost / factor,
    )


def control_bytes(members: int, chunks: int) -> float:
    """Return the bytes of control messages that a member sends in a round."""
    return SENT * (members - 1) * (members * (MEMBER + VOTE) + chunks * ENTRY)


def draw(
    seed: int, codec: str, *, parameters: int, chunk: int, peers: int, length: float, percent: tuple[int, int]
) -> Sizes:
    """The sizes of a seed. percent: of the inner steps (``length`` seconds) that averaging is to take."""
    rng = random.Random(f"sizes {seed}")
    share = rng.uniform(*percent) / 100
    count = -(-parameters // chunk)
    average = count * max(get_codec(codec).encoded_size(chunk), averages_codec(codec).average_size(chunk, peers))
    slowest = (average + control_bytes(peers, count)) / (share * length)
    slow = rng.sample(range(peers), max(int(SLOW * peers), 1))
    rates = tuple(slowest * (1.0 if i in slow else FASTER) for i in range(peers))
    return Sizes(codec, share, rates, 8 * parameters / slowest / (length * (1 + share)))


def uplinks(seed: int, links: Sizes) -> list[tuple[float, bool]]:
    """For unequal links: each peer's upload in bytes per second, and whether it declares that as its cap."""
    rng = random.Random(f"uplinks {seed}")
    return [
        (rate / rng.uniform(*UNEQUAL), rng.random() < 0.5) if rate < max(links.bandwidths) else (rate, False)
        for rate in links.bandwidths
    ]


@contextmanager
def scaled(factor: float, functions: Mapping[str, Any] | None = None) -> Iterator[None]:
    """All that the protocol says of links and transfers in bytes is so many times less in here.

    ``functions`` replaces those of the same names. With it, control messages do not grow relative to the links.
    """
    names = [*BYTES, *functions] if functions else [name for name in BYTES if name != "ROSTER_BYTES"]
    found: list[tuple[Any, str, Any]] = [
        (module, name, getattr(module, name))
        for key, module in sorted(sys.modules.items())
        if key.startswith("atoll.protocol.")
        for name in names
        if hasattr(module, name)
    ]
    try:
        for module, name, value in found:
            setattr(module, name, value / factor if name in BYTES else functions[name])
        yield
    finally:
        for module, name, value in found:
            setattr(module, name, value)
