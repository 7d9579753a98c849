"""Chooses the stage in which a node or a box is needed most, and the spare nodes that should move."""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from blake3 import blake3

from atoll.protocol.chains.census import LOADING, Census
from atoll.protocol.wire.box import Pass, open_pass
from atoll.protocol.wire.peer_records import Record, pass_in

from .box import box_stages, neighbour_in_box
from .lane import Side


@dataclass(frozen=True)
class Placement:
    """Where nodes belong according to a census."""

    census: Census

    def _pass_of(self, record: Record) -> Pass | None:
        return open_pass(self.census.manifest.first.run_id, record.peer, pass_in(record))

    def has_own_neighbour(self, record: Record, stage: int, side: Side) -> bool:
        """Return whether a node of ``stage`` has a neighbour on one side in its own box."""
        box = self._pass_of(record)
        return (
            box is not None and neighbour_in_box(box.index, box.size, stage, len(self.census.records), side) is not None
        )

    @cached_property
    def _places(self) -> dict[tuple[str, int], tuple[int, Record]]:
        """The stage and record of each node by box and index. A single node is a box of its own."""
        found: dict[tuple[str, int], tuple[int, Record]] = {}
        announced = found.copy()
        for stage, record in ((one, record) for one in self.census.stages for record in self.census.nodes(one)):
            box = self._pass_of(record)
            found[(record.peer, 0) if box is None else (box.box, box.index)] = stage, record
            if box is not None and not box.index and record.state in LOADING:  # The other nodes start after it.
                stages = box_stages(box.size, len(self.census.records), stage)
                announced |= {(box.box, index): (one, record) for index, one in enumerate(stages)}
        return found | {key: place for key, place in announced.items() if found.get(key, (-1,))[0] != place[0]}

    def _counts(self, without: Container[tuple[str, int]] = ()) -> list[int]:
        counts = Counter(stage for key, (stage, _) in self._places.items() if key not in without)
        return [counts[stage] for stage in self.census.stages]

    def neediest(self, peer: str, width: int = 1) -> int:
        """Return the first of ``width`` consecutive stages with the fewest nodes beside those of ``peer``.

        Ties go to a multiple of ``width`` or the end of another box, and then by a hash of the peer id.
        """
        counts = self._counts([(peer, index) for index in range(width)])

        def rank(first: int) -> tuple[list[int], bool, bytes]:
            is_aligned = first % width == 0 or counts[first - 1] > counts[first]
            return sorted(counts[first : first + width]), not is_aligned, _rank(f"{peer} {first}")

        return min(range(len(counts) - width + 1), key=rank)

    def _has_trained(self, record: Record, stage: int) -> bool:
        return record.head.outer_step > self.census.manifest.chains[stage].start.head.outer_step

    def may_leave(self, peer: str, stage: int) -> bool:
        """Return whether a stage can spare ``peer``: it has two more nodes than another, and its state stays safe."""
        counts = [len(self.census.nodes(other)) for other in self.census.stages]
        holders = [record.peer for record in self.census.live(stage) if self._has_trained(record, stage)]
        is_needed = peer in holders and len(holders) <= 2
        return counts[stage] - min(counts) >= 2 and not is_needed

    def _spares(self) -> dict[str, range]:
        """Return the stages of the nodes and boxes that may move, with those that should rather stay first."""
        places, spares = self._places, dict[str, range]()
        holders = [
            sum(self._has_trained(record, stage) for record in self.census.live(stage)) for stage in self.census.stages
        ]
        firsts = [place for (_, index), place in places.items() if not index]
        for first, record in sorted(firsts, key=lambda place: (place[1].state in LOADING, _rank(place[1].peer)))[::-1]:
            box = self._pass_of(record)
            width = 1 if box is None else box.size % len(self.census.records)
            nodes = [places[record.peer, index] for index in range(width) if (record.peer, index) in places]
            trained = [stage for stage, node in nodes if self._has_trained(node, stage)]
            if not width or [stage for stage, _ in nodes] != list(range(first, first + width)):
                continue
            if not any(node.step_time for _, node in nodes) and all(holders[stage] > 2 for stage in trained):
                spares[record.peer] = range(first, first + width)
                holders = [count - (stage in trained) for stage, count in enumerate(holders)]
        return dict(reversed(spares.items()))

    def moves(self) -> dict[str, int]:
        """Return the first stage to which each surplus node or box should move. Peers with the same records agree."""
        spares = self._spares()
        fixed = self._counts([(peer, index) for peer, held in spares.items() for index in range(len(held))])
        # Boxes that stay can leave gaps that no other fits, so they are also packed from stage 0.
        layouts = [spares, _arranged(fixed, spares, may_stay=True), _arranged(fixed, spares, may_stay=False)]
        best = max(layouts, key=lambda layout: sorted(_with(fixed, layout.values())))
        return {peer: held.start for peer, held in best.items() if held != spares[peer]}


def _with(counts: Sequence[int], added: Iterable[range]) -> list[int]:
    more = Counter(stage for held in added for stage in held)
    return [count + more[stage] for stage, count in enumerate(counts)]


def _arranged(counts: Sequence[int], spares: Mapping[str, range], *, may_stay: bool) -> dict[str, range]:
    """Give each spare, widest first, the stages with the fewest nodes. With ``may_stay``, occupied ones win ties."""
    occupied = Counter(spares.values() if may_stay else ())
    free: list[range] = []
    for width in sorted(map(len, spares.values()), reverse=True):
        choices = [range(first, first + width) for first in range(len(counts) - width + 1)]
        free.append(min(choices, key=lambda held: (sorted(counts[held.start : held.stop]), occupied[held] <= 0)))
        occupied[free[-1]] -= 1
        counts = _with(counts, free[-1:])
    layout = {}
    for peer, held in spares.items():
        if held in free:
            layout[peer] = free.pop(free.index(held))
    for peer, held in reversed(list(spares.items())):
        if peer not in layout:
            layout[peer] = free.pop(list(map(len, free)).index(len(held)))
    return layout


def _rank(text: str) -> bytes:
    return blake3(text.encode()).digest(8)
