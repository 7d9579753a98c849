"""Turns the survey of a live run into the planner's machines, in a way that one lying node cannot steer."""

import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from atoll.node.lookup.survey import Survey
from atoll.organiser.planning.gpus import Gpu
from atoll.organiser.planning.machines import Machine
from atoll.organiser.planning.units import RATES
from atoll.protocol.rules.cost import Link, completed
from atoll.protocol.status.compute.volunteers import Volunteer, without_extremes

CARD = Gpu("measured", gigabytes=1e6, tflops=1.0)
"""Stands for any card. The model fits it, since it trains, and its speed is that of its machine."""
SAME_KIND = 1.3
"""Nodes whose speeds and rates differ by less than this factor are planned as one kind of machine, to save time."""
FASTEST_LINK = 1.25e9
"""The bytes per second of a download that has never limited anything, and so is unknown."""


class Node(NamedTuple):
    """A volunteer as the planner believes it. ``speed`` is in tokens per second, and the rates in bytes per second."""

    speed: float
    up: float
    down: float
    is_behind_nat: bool


@dataclass(frozen=True)
class Swarm:
    """The nodes that are present, those with a seat first."""

    nodes: Sequence[Node]
    seated: int
    relayed: float
    """The share of the pairs behind NAT that need the relay."""

    @classmethod
    def of(cls, survey: Survey) -> Swarm:
        volunteers = [volunteer for volunteer in survey.volunteers if volunteer.presence != "away"]
        last_rounds = survey.testimony.window.commits[-survey.manifest.round.fragments :]
        contributors = {peer for commit in last_rounds for peer in commit.work}

        def precedence(volunteer: Volunteer) -> tuple[bool, bool, str]:
            # If more nodes claim a seat than there are seats, those whose work was committed lately are believed.
            return volunteer.presence != "seated", volunteer.peer not in contributors, volunteer.peer

        volunteers.sort(key=precedence)
        seated = sum(volunteer.presence == "seated" for volunteer in volunteers)
        if survey.manifest.has_seats:
            seated = min(seated, survey.manifest.round.max_group)
        links = completed([Link(volunteer.upload, volunteer.download) for volunteer in volunteers[:seated]])
        ups = without_extremes([_possible(link.upload) for link in links])
        downs = without_extremes([_possible(link.download) for link in links])
        nodes = [
            Node(survey.use.speeds[volunteer.peer], up, down, not volunteer.is_reachable)
            for volunteer, up, down in zip(volunteers, ups, downs, strict=False)
        ]
        # A node on standby has measured nothing, so it is taken to be like the median one with a seat.
        if nodes:
            median_node = Node(*(statistics.median_low(values) for values in zip(*nodes, strict=True)))
            nodes += [median_node] * (len(volunteers) - seated)
        return cls(nodes, seated, _relayed_share(volunteers))

    @property
    def standing_by(self) -> int:
        return len(self.nodes) - self.seated

    def speed(self, count: int) -> float:
        """Return the tokens per second that the first ``count`` nodes can compute."""
        return sum(node.speed for node in self.nodes[:count])

    def machines(self, count: int) -> tuple[Machine, ...]:
        """Return the first ``count`` nodes by kind. A machine's ``speed`` is its tokens per second."""
        kinds = defaultdict[tuple[int, ...], list[Node]](list)
        for node in self.nodes[:count]:
            classes = (round(math.log(value, SAME_KIND)) for value in (node.speed, node.up, node.down))
            kinds[(*classes, node.is_behind_nat)].append(node)
        return tuple(map(_machine_of, kinds.values()))


def _relayed_share(volunteers: Sequence[Volunteer]) -> float:
    """Return the share of the pairs behind NAT that need the relay, from what the nodes report."""
    links = [volunteer.link for volunteer in volunteers if volunteer.link is not None]
    reported = [link.relayed for link in links if link.relayed is not None]
    if len(reported) > 2:
        return statistics.median(reported)
    # So few reports cannot outvote a liar, so the worst case holds.
    return max(reported, default=1.0)


def _possible(rate: float) -> float:
    return min(max(rate, RATES[0]), FASTEST_LINK)


def _machine_of(nodes: Sequence[Node]) -> Machine:
    return Machine(
        count=len(nodes),
        gpu=CARD,
        gpus=1,
        up=statistics.fmean(node.up for node in nodes),
        down=statistics.fmean(node.down for node in nodes),
        is_behind_nat=nodes[0].is_behind_nat,
        speed=statistics.fmean(node.speed for node in nodes),
    )
