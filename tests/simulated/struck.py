"""Tracks which peers of a simulated swarm could not take part, as seen by the network, whatever caused the fault."""

from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from tests.sim.host import SimHost
from tests.sim.network import Cut, SimNetwork, _names

from .bound import Fault


class StruckNetwork(SimNetwork):
    """Notes every fault of a host or a link. Whoever comes later counts as out until then.

    ended: called when what runs on it has come to its end, before the clock goes on.
    """

    def __init__(self, ended: Callable[[], object], **conditions: Any) -> None:
        super().__init__(**conditions)
        self.faults: list[Fault] = []
        self._ended = ended
        self._lasting: dict[Cut | str, int] = {}

    def run[T](self, main: Coroutine[Any, Any, T], *, limit: float | None = None) -> T:
        async def whole() -> T:
            result = await main
            self._ended()
            return result

        return super().run(whole(), limit=limit)

    def host(self, name: str, **more: Any) -> SimHost:
        host = super().host(name, **more)
        if self.loop.time() > 0:
            self.faults.append(Fault(0.0, self.loop.time(), frozenset([name])))
        return host

    def cut(
        self,
        source: SimHost | str | Iterable[SimHost | str],
        target: SimHost | str | Iterable[SimHost | str],
        *,
        one_way: bool = False,
    ) -> Cut:
        near, far = _names(source), _names(target)
        cut = super().cut(near, far, one_way=one_way)
        fewer = frozenset(near if len(near) <= len(far) else far)
        # Where some reach both sides, or one hears the other, nothing is expected of the smaller one.
        apart = len(fewer) > 1 and not one_way and {*near, *far} >= self.hosts.keys()
        self._begins(cut, fewer, apart)
        return cut

    def changed(self) -> None:
        super().changed()
        for name, host in self.hosts.items():
            if not host.running and name not in self._lasting:
                self._begins(name, frozenset([name]))
        for what, number in list(self._lasting.items()):
            if self.hosts[what].running if isinstance(what, str) else what not in self._cuts or not what.links:
                self.faults[number] = self.faults[number]._replace(until=self.loop.time())
                del self._lasting[what]

    def _begins(self, what: Cut | str, victims: frozenset[str], apart: bool = False) -> None:
        self._lasting[what] = len(self.faults)
        self.faults.append(Fault(self.loop.time(), float("inf"), victims, apart))
