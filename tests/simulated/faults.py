"""Injects a schedule of faults into a simulated swarm, and undoes each after its time."""

import math
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from .schedules import Planned, draw_schedule
from .swarm import Life, Swarm

FAST = 1e6
"""Bytes per second of a link of unlimited bandwidth, for slowing it down."""


@dataclass
class Strike:
    """One fault that has struck. ``until``: when it was undone; infinity while it lasts."""

    at: float
    kind: str
    victims: tuple[str, ...]
    until: float = float("inf")
    is_without_server: bool = False
    """Whether a split has cut the victims off from the run's server."""


class Faults:
    """Follows a schedule. A fault that finds nothing to strike is left out, and changes none of the later ones."""

    def __init__(self, swarm: Swarm, schedule: Iterable[Planned]) -> None:
        self.swarm = swarm
        self.log: list[Strike] = []
        self._schedule = iter(schedule)
        self._is_stopped = False
        self._undo: dict[int, Callable[[], object]] = {}
        self._copies: dict[str, dict[str, bytes]] = {}
        self._slowed: dict[str, tuple[float, float, list[float]]] = {}
        """By peer: its links as they were, and by what they are divided now."""
        swarm.chaos = self
        self._await_next()

    def stop(self) -> None:
        """No more faults, and none left."""
        self._is_stopped = True
        for number in list(self._undo):
            self._end(number)

    def touched(self, name: str, since: float) -> bool:
        """Whether a fault of that peer lasted beyond ``since``."""
        return any(name in strike.victims and strike.until > since for strike in self.log)

    def _await_next(self) -> None:
        if (fault := next(self._schedule, None)) is not None:
            self.swarm.network.loop.kernel_at(fault.at, self._strike, fault)

    def _strike(self, fault: Planned) -> None:
        if self._is_stopped:
            return
        self._await_next()
        swarm, rng, victim = self.swarm, random.Random(fault.seed), fault.victims[0]
        if rng.random() < 0.3:
            self._copy_disks(rng)
        if fault.kind == "split":
            hosts = swarm.network.hosts if fault.is_without_server else swarm.hosts
            rest = [name for name in hosts if name not in fault.victims]
            self._begin(fault, swarm.network.cut(fault.victims, rest).heal)
        elif swarm.life(victim).running or swarm.is_resting(victim):
            undo = self._do(fault.kind, victim, rng)
            if undo is not None:
                self._begin(fault, undo)

    def _begin(self, fault: Planned, undo: Callable[[], object]) -> None:
        network, number = self.swarm.network, len(self.log)
        is_without_server = fault.is_without_server and "bootstrap" in network.hosts
        self.log.append(Strike(network.loop.time(), fault.kind, fault.victims, is_without_server=is_without_server))
        self._undo[number] = undo
        if fault.kind == "hang":
            self._until_back(number, self.swarm.life(fault.victims[0]))
        else:
            network.loop.kernel_at(fault.until, self._end, number)

    def _until_back(self, number: int, life: Life) -> None:
        """Until a trainer that hung has been started again, or its peer has died."""
        loop = self.swarm.network.loop
        if life.ended is None and life.island is not None and life.island.hangs:
            loop.kernel_at(loop.time() + 1.0, self._until_back, number, life)
        else:
            self._end(number)

    def _end(self, number: int) -> None:
        undo = self._undo.pop(number, None)
        if undo is not None:
            self.log[number].until = self.swarm.network.loop.time()
            undo()

    def _do(self, kind: str, victim: str, rng: random.Random) -> Callable[[], object] | None:
        """Strike; what undoes it, None when there was nothing to strike."""
        swarm, host = self.swarm, self.swarm.hosts[victim]
        match kind:
            case "crash" | "power" | "old-disk" | "corrupt-disk" | "lost-disk":
                swarm.crash(victim, power_cut=kind == "power" or rng.random() < 0.3)
                if kind == "old-disk":
                    swarm.disks[victim].files = dict(self._copies.get(victim, {}))
                elif kind == "corrupt-disk":
                    self._corrupt(victim, rng)
                elif kind == "lost-disk" and sum(self._has_state(name) for name in swarm.hosts if name != victim) >= 2:
                    swarm.disks[victim].files = {}
                return lambda: swarm.restart(victim)
            case "leave":
                swarm.pause(victim, "its owner needs it")
                return lambda: swarm.pause(victim, "")
            case "full-disk":
                disk = swarm.disks[victim]
                disk.capacity = sum(map(len, disk.files.values()))
                return lambda: setattr(disk, "capacity", None)
            case "freeze":
                host.freeze()
                return host.thaw
            case "cut" | "one-way":
                others = [name for name in swarm.hosts if name != victim]
                chosen = rng.sample(others, rng.randint(1, len(others)))
                return swarm.network.cut(victim, chosen, one_way=kind == "one-way").heal
            case "island":
                life = swarm.life(victim)
                if not life.running or life.island is None:
                    return None
                life.island.fail_next = True
                return lambda: None
            case "hang":
                life = swarm.life(victim)
                if not life.running or life.island is None or life.island.hangs or life.peer.replica is None:
                    return None
                life.island.hang()
                return lambda: None
            case "slow":
                share = rng.uniform(10, 50)
                upload, download, shares = self._slowed.setdefault(victim, (host.upload, host.download, []))

                def follow() -> None:
                    """It may be slowed more than once, and the first of them may end first."""
                    # Only the worst share applies. With their product, one packet could outlast all of the faults.
                    links = upload, download
                    if shares:
                        links = [(FAST if math.isinf(rate) else rate) / max(shares) for rate in links]
                    host.bandwidth(upload=links[0], download=links[1])

                def over() -> None:
                    shares.remove(share)
                    follow()

                shares.append(share)
                follow()
                return over
            case "clock":
                jump = rng.choice([-1, 1]) * rng.uniform(5, 600)
                host.clock_offset += jump

                def back() -> None:
                    host.clock_offset -= jump

                return back
        raise ValueError(f"unknown kind of fault {kind!r}")

    def _has_state(self, name: str) -> bool:
        life = self.swarm.life(name)
        return life.running and life.peer.replica is not None and life.peer.head.height > 0

    def _copy_disks(self, rng: random.Random) -> None:
        for name, disk in self.swarm.disks.items():
            if rng.random() < 0.5:
                self._copies[name] = {file: bytes(data) for file, data in disk.files.items()}

    def _corrupt(self, victim: str, rng: random.Random) -> None:
        files = self.swarm.disks[victim].files
        for name in rng.sample(sorted(files), min(rng.randint(1, 4), len(files))):
            data = bytearray(files[name])
            match rng.choice(["flip", "cut", "remove"]):
                case "flip" if data:
                    data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
                    files[name] = bytes(data)
                case "cut" if data:
                    files[name] = bytes(data[: rng.randrange(len(data))])
                case _:
                    del files[name]


class Chaos(Faults):
    """Strikes the present peers of a swarm at random, from now on. See :func:`.schedules.draw_schedule`."""

    def __init__(
        self,
        swarm: Swarm,
        seed: int,
        *,
        every: float = 8.0,
        back: tuple[float, float] = (1.0, 15.0),
        kinds: tuple[str, ...] = ("crash", "power", "freeze", "cut", "one-way", "island"),
        **limits,
    ) -> None:
        names, now = list(swarm.hosts), swarm.network.loop.time()
        super().__init__(swarm, draw_schedule(names, seed, kinds=kinds, every=every, back=back, since=now, **limits))
