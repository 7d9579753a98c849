"""The inputs of a prediction: what is to be trained on which machines, and with which settings."""

import math
from dataclasses import dataclass, field, replace

from atoll.node.sizing.shape import ModelShape
from atoll.organiser.data.traffic import DataCost
from atoll.organiser.drafts.scaling import FULL
from atoll.protocol.codecs.sparse import KEPT, with_density
from atoll.protocol.rules.manifest import Manifest

from .machines import Machine

STARTUP = 30.0
"""The seconds that a node is assumed to need to start and find the run."""
CHECKPOINT_EVERY: int = Manifest.SUGGESTED["state"]["checkpoint_every"]
"""The usual outer steps between two checkpoints."""


@dataclass(frozen=True)
class Rehearsal:
    """A run's ``data.rehearsal``, the rows that it adds to each sequence, and their mean tokens."""

    share: float = 0.0
    rows: float = 0.0
    tokens: float = 0.0


@dataclass(frozen=True)
class Job:
    """What is to be trained, and on what."""

    shape: ModelShape
    machines: tuple[Machine, ...]
    tokens: int
    optimizer: str = "muon"
    is_pretrained: bool = False
    rtt: float = 0.1
    """The round-trip time between nodes in seconds."""
    mfu: float | None = None
    """The share of their peak that the cards reach, which replaces the one that :mod:`.speed` calculates."""
    step_time: float | None = None
    """The measured seconds of an inner step, which replace the calculated ones."""
    mtbf: float = math.inf
    """The mean seconds between two failures of one node."""
    downtime: float = 60.0
    """The mean seconds for which a failed node is away."""
    startup: float = STARTUP
    silence: float = 5.0
    """The run's failure timeout."""
    pace: str = "majority"
    """The run's ``round.pace``."""
    relay: float = math.inf
    """The cap of the run's relay in bytes per second."""
    allowance: int = 0
    """How many times the median node's work counts for one node, or 0 without robust merging."""
    contributors: int = 1
    """The fewest members that a round waits for."""
    is_checked: bool = False
    """Whether members check the reducers."""
    relayed: float = 1.0
    """The share of the pairs behind NAT that need the relay."""
    helper: float = 0.0
    """The bytes per second of a helper on the relay's server, or 0 if there is none."""
    is_divided: bool = False
    """Whether the nodes divide one batch by speed, if they fit into one group."""
    counts_tokens: bool = False
    """Whether a run with a divided batch gets ``budget.by = "tokens"``, so that its rounds may grow longer."""
    is_tuned: bool = False
    """Whether the run fine-tunes trained weights."""
    examples_per_sequence: float | None = None
    """The mean for data of counted examples, by which a fine-tuning run sizes its steps."""
    data: DataCost = field(default_factory=DataCost)
    """What the training data costs a node in downloads and disk space."""
    rehearsal: Rehearsal = Rehearsal()
    is_audited: bool = False
    """Whether the run has an auditor. That is decided after its settings, and changes only the disk space."""
    checkpoint_every: int = CHECKPOINT_EVERY
    """The run's ``state.checkpoint_every``. Unless the user gives it, :mod:`.disk_wear` chooses it last."""
    is_unhurried: bool = False
    """Whether :mod:`.waiting` has found the run so short that its nodes may as well pause for the rounds."""

    @property
    def fill(self) -> float:
        """The run's ``data.fill``, or 1 if it has none."""
        return self.shape.fill if self.shape.fill < FULL else 1.0

    @property
    def real_tokens(self) -> int:
        """The tokens of the budget that are not padding."""
        return round(self.tokens * self.fill)

    @property
    def nodes(self) -> int:
        return sum(machine.count for machine in self.machines)

    @property
    def gpus(self) -> int:
        return sum(machine.count * machine.gpus for machine in self.machines)

    @property
    def is_behind_nat(self) -> bool:
        """Whether no node can be dialled."""
        return all(machine.is_behind_nat for machine in self.machines)

    def machines_in_lane(self, stages: int) -> float:
        """Return the mean number of machines whose failure stops one copy of the model, if there is no spare."""
        return max(stages * self.nodes / self.gpus, 1)

    def with_links(self, factor: float) -> Job:
        """Return this job with every link ``factor`` times as fast."""
        faster = (replace(kind, up=kind.up * factor, down=kind.down * factor) for kind in self.machines)
        return replace(self, machines=tuple(faster))


@dataclass(frozen=True)
class Settings:
    """The manifest fields that decide the speed of a run."""

    batch: int
    inner_steps: int
    codec: str = "int8"
    fragments: int = 1
    overlap: int = 0
    max_group: int = 16
    stages: int = 1
    density: int = KEPT
    """The values of every 4096 that the ``sparse`` codec sends."""
    nodes: int = 0
    """The run's ``round.nodes``."""

    @property
    def format(self) -> str:
        """The name of the codec, including its density."""
        return with_density(self.codec, self.density)


def may_train_through(job: Job, settings: Settings) -> bool:
    """Return whether the largest overlap would let the nodes train through rounds of any length."""
    return job.counts_tokens and settings.nodes > 0 and settings.stages == 1


def will_train_through(job: Job, settings: Settings) -> bool:
    return may_train_through(job, settings) and settings.overlap == settings.inner_steps // settings.fragments
