"""Describes faults as data and injects them into a simulated network, at a given time or on an event.

Faults can be listed explicitly or drawn from a seed::

    inject(network, Fault("crash", "n3", event="proposed", delay=0.01, duration=20.0))  # back after 20 s
    inject(network, *random_faults(random.Random(1), list(network.hosts), until=3600.0, every=60.0))
"""

import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from .errors import SimulationError
from .host import SimHost
from .network import SimNetwork

Kind = Literal["crash", "power", "freeze", "isolate", "deaf", "mute", "cut", "slow", "clock"]


@dataclass(frozen=True)
class Fault:
    """One fault on one host. Give exactly one of ``at`` and ``event``.

    The kinds are:
    - ``crash``: the process dies and its connections are reset. A restart undoes it.
    - ``power``: the machine goes silent. A restart undoes it.
    - ``freeze``: the process stops, as with SIGSTOP.
    - ``isolate``, ``deaf``, ``mute``: all, incoming or outgoing traffic is blocked.
    - ``cut``: traffic to and from ``others`` is blocked, or only outgoing traffic with ``one_way``.
    - ``slow``: the bandwidths are divided by ``amount``.
    - ``clock``: the wall clock jumps by ``amount`` seconds.

    Args:
        kind: One of the kinds above.
        host: The name of the affected host.
        at: The virtual time of the fault.
        event: The event that triggers the fault.
        by: The host that must report the event, or ``*`` for any. The default is the affected host.
        where: Field values that the event must have.
        count: Which occurrence of the event triggers the fault.
        delay: Seconds from the event to the fault. With None, it happens inside the call that reports the event.
        duration: Seconds until the fault is undone. With None, it is permanent.
    """

    kind: Kind
    host: str
    at: float | None = None
    event: str | None = None
    by: str | None = None
    where: Mapping[str, Any] = field(default_factory=dict)
    count: int = 1
    delay: float | None = None
    duration: float | None = None
    others: tuple[str, ...] = ()
    one_way: bool = False
    amount: float = 0.0

    def __post_init__(self) -> None:
        if self.kind not in get_args(Kind):
            raise SimulationError(f"unknown kind of fault {self.kind!r}; there are {', '.join(get_args(Kind))}")
        if (self.at is None) == (self.event is None):
            raise SimulationError("a fault happens at a time or upon an event: give exactly one of at and event")
        if self.kind == "cut" and not self.others:
            raise SimulationError("a cut needs the names of the other hosts in others")
        if self.kind == "slow" and self.amount <= 0:
            raise SimulationError("slow needs an amount above 0 to divide the bandwidths by")


def inject(network: SimNetwork, *faults: Fault) -> None:
    """Schedule ``faults`` in ``network``."""
    for fault in faults:
        host = network.hosts.get(fault.host)
        if host is None:
            raise SimulationError(f"there is no host {fault.host}; add it with .host() before the faults")
        _arrange(network, host, fault)


def _arrange(network: SimNetwork, host: SimHost, fault: Fault) -> None:
    def strike() -> None:
        undo = _strike(network, host, fault)
        if undo is not None and fault.duration is not None:
            network.at(network.loop.clock + fault.duration, undo)

    if fault.at is not None:
        network.at(fault.at, strike)
    elif fault.event is not None:
        by = None if fault.by == "*" else host if fault.by is None else fault.by
        network.when(
            fault.event,
            lambda _: strike(),
            host=by,
            where=lambda fields: all(fields.get(key) == value for key, value in fault.where.items()),
            count=fault.count,
            delay=fault.delay,
        )


def _strike(network: SimNetwork, host: SimHost, fault: Fault) -> Callable[[], object] | None:
    """Apply the fault. Return a function that undoes it, or None if it had no effect."""
    transport = host.transport
    others = [name for name in network.hosts if name != host.name]
    if fault.kind in ("crash", "power"):
        if host.dead:
            return None
        host.crash(power_cut=fault.kind == "power")
        return lambda: host.restart() if host.transport is transport else None
    if fault.kind == "freeze":
        if not host.running:
            return None
        host.freeze()
        return lambda: host.thaw() if host.transport is transport else None
    if fault.kind == "isolate":
        return network.isolate(host).heal
    if fault.kind == "deaf":
        return network.cut(others, host, one_way=True).heal
    if fault.kind == "mute":
        return network.cut(host, others, one_way=True).heal
    if fault.kind == "cut":
        return network.cut(host, fault.others, one_way=fault.one_way).heal
    if fault.kind == "slow":
        host.bandwidth(upload=host.upload / fault.amount, download=host.download / fault.amount)
        return lambda: host.bandwidth(upload=host.upload * fault.amount, download=host.download * fault.amount)
    host.clock_offset += fault.amount

    def back() -> None:
        host.clock_offset -= fault.amount

    return back


def random_faults(
    rng: random.Random,
    hosts: Sequence[str],
    *,
    until: float,
    every: float,
    start: float = 0.0,
    kinds: Sequence[Kind] = ("crash", "power", "freeze", "isolate", "deaf", "mute"),
    down: tuple[float, float] = (1.0, 60.0),
) -> list[Fault]:
    """Draw faults of the given ``kinds`` on random hosts, one per ``every`` seconds on average.

    Durations are log-uniform in the range ``down``. ``slow`` divides the bandwidths by 2 to 50, ``clock`` jumps by up
    to an hour either way, and ``cut`` separates the host from a random half of the others.
    """
    faults = []
    now = start + rng.expovariate(1 / every)
    while now < until:
        kind = rng.choice(list(kinds))
        host = rng.choice(list(hosts))
        rest = [name for name in hosts if name != host]
        faults.append(
            Fault(
                kind,
                host,
                at=now,
                duration=down[0] * (down[1] / down[0]) ** rng.random(),
                others=tuple(sorted(rng.sample(rest, max(1, len(rest) // 2)))) if kind == "cut" else (),
                amount=rng.uniform(2, 50) if kind == "slow" else rng.uniform(-3600, 3600) if kind == "clock" else 0.0,
            )
        )
        now += rng.expovariate(1 / every)
    return faults
