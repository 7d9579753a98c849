"""Draws schedules of faults. A schedule follows from its seed alone, so it is the same for every version of atoll."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

KINDS = (
    "crash", "power", "freeze", "cut", "one-way", "island", "slow", "clock", "old-disk", "corrupt-disk", "split",
)  # fmt: skip
"""crash: SIGKILL. power: the machine is gone without a word. freeze: SIGSTOP. cut: nothing between a peer and some
others. one-way: nothing from it to them. island: its trainer dies. slow: its links have a tenth to a fiftieth of their
bandwidth. clock: its wall clock jumps by minutes. old-disk: it crashes and comes back with what its disk held a while
ago. corrupt-disk: it crashes and comes back with flipped bits, shortened or missing files. split: nothing between two
halves of the swarm, for minutes."""
NAMED = ("hang", "lost-disk", "full-disk")
"""Kinds that strike only where they are named. hang: a trainer makes no step and answers nothing, until its peer
notices and starts another. lost-disk: it crashes and comes back with an empty disk, unless fewer than two others have
the state. full-disk: nothing more fits on it, for as long as a split lasts."""
ORDINARY = ("leave",) * 3 + ("crash", "power", "slow") * 2 + ("freeze", "lost-disk")
"""What happens to volunteers on an ordinary day, in proportion. leave: its owner pauses it."""
LASTING = frozenset({"slow", "clock", "island", "full-disk"})
"""Kinds that leave a peer in the swarm."""
WITHOUT_SERVER = 0.75
"""The share of the splits that cut one side off from the run's servers. In the others, both sides reach them."""


@dataclass(frozen=True)
class Planned:
    """A fault that is due at the virtual second ``at``, and lasts ``seconds``. A split names one of its sides."""

    at: float
    kind: str
    victims: tuple[str, ...]
    seconds: float
    seed: int = 0
    """Decides its details, such as the links that are cut."""
    is_without_server: bool = False
    """Whether a split also cuts the victims off from the servers."""

    @property
    def until(self) -> float:
        return self.at + self.seconds


def draw_schedule(
    names: Sequence[str],
    seed: int,
    *,
    kinds: Sequence[str],
    every: float,
    back: tuple[float, float],
    split: tuple[float, float] = (60.0, 300.0),
    down: int = 1,
    since: float = 0.0,
) -> Iterator[Planned]:
    """Yield faults without end, in the order of their times.

    Args:
        names: The peers.
        seed: Decides everything that is drawn.
        kinds: The kinds of fault. One that is named twice is twice as likely.
        every: The mean seconds between two faults while all peers are up. A fault that meets a peer which is gone
            already is left out, so each peer that is up fails at the same rate.
        back: The fewest and the most seconds after which a crashed peer returns, or a cut heals.
        split: The same for a split or a full disk. At most one split lasts at a time.
        down: The most peers that are gone at once, so that a quorum can remain.
        since: The virtual second at which the schedule starts.
    """
    rng, at, lasting = random.Random(f"chaos {seed}"), since, list[Planned]()
    if not any(len(names) >= (4 if kind == "split" else 2) for kind in kinds):
        return
    while True:
        at += rng.expovariate(1 / every)
        kind = rng.choice(kinds)
        seconds = rng.uniform(*(split if kind in ("split", "full-disk") else back))
        lasting = [fault for fault in lasting if fault.until > at]
        gone = {fault.victims[0] for fault in lasting if fault.kind not in (*LASTING, "split")}
        present = [name for name in names if name not in gone]
        if kind == "split":
            if len(present) < 4 or any(fault.kind == "split" for fault in lasting):
                continue
            side = rng.sample(present, rng.randint(2, len(present) - 2))
            fault = Planned(at, kind, tuple(side), seconds, rng.getrandbits(32), rng.random() < WITHOUT_SERVER)
        else:
            victim = rng.choice(names)
            if victim in gone or len(present) < 2 or (kind not in LASTING and len(gone) >= down):
                continue
            fault = Planned(at, kind, (victim,), seconds, rng.getrandbits(32))
        lasting.append(fault)
        yield fault
