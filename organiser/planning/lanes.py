"""How a model is cut into stages, how machines hold them, and how long a step of their lane takes."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from atoll.node.models.cuts import balanced_cuts, block_ranges
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts.stage_drafts import IN_FLIGHT_PER_STAGE

from .machines import Machine
from .network import DAEMON_RATE, LINK_OVERHEAD


@lru_cache(maxsize=128)
def stages_of(shape: ModelShape, stages: int) -> tuple[ModelShape, ...]:
    """Return the shapes of the stages into which ``atoll manifest new`` cuts a model."""
    if stages == 1:
        return (shape,)
    if shape.frozen:
        adapters = shape.trained // shape.layers
        return tuple(
            replace(base, trained=adapters * base.layers, frozen=base.trained)
            for base in stages_of(replace(shape, trained=shape.frozen, frozen=0), stages)
        )
    table, block = shape.vocab * shape.width, (shape.trained - shape.embeddings - shape.width) // shape.layers
    cuts = balanced_cuts([block] * shape.layers, stages, before=table, after=table + shape.width)
    sizes = [block * len(blocks) for blocks in block_ranges(cuts, shape.layers)]
    sizes[0] += table
    sizes[-1] += table + shape.width
    return tuple(shape.stage(cuts, index, size) for index, size in enumerate(sizes))


def stage_of(shape: ModelShape, stages: int) -> ModelShape:
    """Return the shape of the stage with the most parameters."""
    return max(stages_of(shape, stages), key=lambda stage: (stage.trained, stage.frozen))


def as_nodes(machine: Machine, stages: int) -> Machine:
    """Return a kind of machine as rounds see it. With stages, each GPU is a peer with its share of the link and RAM."""
    if stages == 1 or machine.gpus == 1:
        return machine
    gpus = machine.gpus
    ram = machine.ram and machine.ram // gpus
    return replace(machine, count=machine.count * gpus, gpus=1, up=machine.up / gpus, down=machine.down / gpus, ram=ram)


def cuts_on_link(machine: Machine, stages: int) -> int:
    """Return how many cuts cross the link of a machine: none if it holds whole lanes, and one for half a lane."""
    return 0 if machine.gpus % stages == 0 else 1 if stages == 2 * machine.gpus else 2


def working_shares(machines: Sequence[Machine], stages: int) -> list[float]:
    """Return the share of each kind's GPUs that is in a lane. The others are spares."""
    shared = sum(machine.count * machine.gpus for machine in machines if cuts_on_link(machine, stages))
    return [1 - shared % stages / shared if cuts_on_link(machine, stages) else 1.0 for machine in machines]


@dataclass(frozen=True)
class Pipeline:
    """A lane of equal machines, each of which holds consecutive stages."""

    machine: Machine
    passes: Sequence[float]
    """The seconds that each stage computes for one micro-batch."""
    frame: float
    """The bytes of a micro-batch at a cut. As many come back."""
    rtt: float
    relay: float = math.inf
    """The lane's share of the relay's cap in bytes per second, if it needs the relay."""

    @property
    def crossings(self) -> int:
        """The number of cuts between two machines."""
        stages = len(self.passes)
        return max(math.ceil(stages / self.machine.gpus) - 1, 1) if cuts_on_link(self.machine, stages) else 0

    @property
    def link_seconds(self) -> float:
        """The seconds for which one micro-batch occupies the machine's link, or else the lane's share of the relay."""
        link = cuts_on_link(self.machine, len(self.passes)) / min(self.machine.up, self.machine.down)
        return LINK_OVERHEAD * self.frame * max(link, 2 * self.crossings / self.relay)

    def seconds(self, micro_batches: int) -> float:
        """Return the seconds from the first forward pass of a step to its last backward pass."""
        stages, inside = len(self.passes), self.frame / DAEMON_RATE
        across = self.rtt / 2 + max(LINK_OVERHEAD * self.frame / min(self.machine.up, self.machine.down), inside)
        hops = self.crossings * across + (stages - 1 - self.crossings) * inside
        passage = sum(self.passes) + 2 * hops  # One micro-batch goes there and back.
        daemon = min(stages - 1, 2) * inside  # A middle stage sends both ways.
        each = max(*self.passes, self.link_seconds, daemon, passage / (IN_FLIGHT_PER_STAGE * stages))
        return passage + (micro_batches - 1) * each
