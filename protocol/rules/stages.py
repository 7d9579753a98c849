"""The ``[stages]`` table, and how each pipeline stage becomes a run of its own (docs/spec/stages.md).

This is consensus, apart from :func:`stage_folder` and :class:`StageSchedule`, which are local policy.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Annotated, Any, Literal, Self

from blake3 import blake3
from pydantic import BeforeValidator, Field, model_validator

from atoll.protocol.diloco.round_schedule import Schedule, Told

from .field_marks import Fixed, Written
from .tables.round_section import RoundSection
from .tables.state_section import StateSection
from .tables.values import Columns, Section

MAX_STAGES = 64
MAX_FRAME_VALUES = 1 << 28
"""The most activation values in one micro-batch."""

Activations = Literal["int8", "bfloat16", "float32"]
Digests = Annotated[
    tuple[Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")], ...],
    BeforeValidator(lambda value: tuple(value) if isinstance(value, list) else value),
]


class StagesSection(Section):
    """The ``[stages]`` table: how the model is divided between the peers of a lane. Other runs omit it."""

    count: Annotated[int, Fixed(), Written()] = Field(
        default=1, ge=1, le=MAX_STAGES, description="number of pipeline stages; 1 is a whole model"
    )
    activations: Annotated[Activations, Written()] = Field(
        default="int8", description="how activations and their gradients travel"
    )
    micro_batch: Annotated[int, Written()] = Field(
        default=1, ge=1, le=1 << 16, description="sequences that travel through a lane together"
    )
    in_flight: Annotated[int, Written()] = Field(
        default=1,
        ge=1,
        le=256,
        description="micro-batches in a lane at once; more of them hide more latency and take more memory",
    )
    parameters: Annotated[Columns, Fixed(), Written()] = Field(
        default=(), max_length=MAX_STAGES, description="elements of the flattened model in each stage"
    )
    theta0: Annotated[Digests, Written()] = Field(
        default=(), max_length=MAX_STAGES, description="digest of each stage's initial state"
    )

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if self.count == 1:
            if any(getattr(self, name) != field.default for name, field in type(self).model_fields.items()):
                raise ValueError("count = 1 is a run without stages; set count to 2 or more, or remove the table")
            return self
        for name in ("parameters", "theta0"):
            if len(getattr(self, name)) != self.count:
                raise ValueError(
                    f'{name} lists {len(getattr(self, name))} stages, but count = {self.count}; write {name} = "auto", '
                    "and sign again"
                )
        return self


def stage_run_id(run_id: bytes, stage: int) -> bytes:
    """Return the run id of a stage, which its records, commits and anchors carry."""
    return blake3(b"atoll stage 1\0" + run_id + bytes([stage])).digest()


def stage_protocol(stage: int, protocol: str) -> str:
    """Return the name under which a stage's peers use a stream protocol."""
    return f"stage/{stage}/{protocol}"


def without_stage(protocol: str) -> str:
    """Return a protocol's name without the prefixes of a phase, a stage or a base."""
    return re.sub(r"^(phase/[0-9a-f]+/)?((stage|base)/\d+/)?", "", protocol)


def stage_folder(stage: int) -> str:
    """Return the name of the folder that holds a stage's store and checkpoints, inside a state folder."""
    return f"stage-{stage}"


def initial_digest_of(digests: Iterable[str]) -> str:
    """Return ``state.theta0`` of a run with stages, from the hex digests of the stages' initial states."""
    return blake3(b"atoll stages 1\0" + b"".join(map(bytes.fromhex, digests))).hexdigest()


def model_digest(run_id: bytes, outer_step: int, digests: Iterable[bytes]) -> bytes:
    """Return the name of the whole model at an outer step, from the state digests of its stages."""
    return blake3(b"atoll model 1\0" + run_id + outer_step.to_bytes(8, "big") + b"".join(digests)).digest()


def check_stages(stages: StagesSection, state: StateSection, rules: RoundSection) -> None:
    """Raise :class:`ValueError` if ``[stages]`` contradicts the other tables."""
    if sum(stages.parameters) != state.parameters:
        raise ValueError(
            f"stages.parameters add up to {sum(stages.parameters)}, but state.parameters = {state.parameters}; write "
            '"auto" for both, and sign again'
        )
    stage_ends = set(accumulate(stages.parameters))
    layer_ends = set(accumulate(map(sum, state.layers)))
    if state.layers and not stage_ends <= layer_ends:
        raise ValueError("stages.parameters: a stage ends inside a layer of state.layers")
    if state.buffers:
        raise ValueError("a model with state.buffers cannot be cut into stages")
    if state.exact:
        raise ValueError("a model with state.exact cannot be cut into stages")
    if rules.by == "time":
        raise ValueError(
            'round.by = "time" cannot be combined with stages, because a stage that fell behind could never catch up; '
            'use by = "steps" or "tokens"'
        )


def stage_tables(whole: Mapping[str, Any], stage: int) -> dict[str, Any]:
    """Return the tables of a stage's own manifest, from ``model_dump()`` of the run's manifest."""
    stages = whole["stages"]
    # The stage holds the elements from start to stop of the flattened model.
    start = sum(stages["parameters"][:stage])
    stop = start + stages["parameters"][stage]

    state = dict(whole["state"])
    layer_ends = accumulate(map(sum, state["layers"]))
    layers = list(zip(state["layers"], layer_ends, strict=True))
    state["layers"] = tuple(layer for layer, end in layers if start < end <= stop)

    # A stage numbers its own tensors from 0.
    first_tensor = sum(len(layer) for layer, end in layers if end <= start)
    end_tensor = first_tensor + sum(map(len, state["layers"]))
    state["columns"] = state["columns"][first_tensor:end_tensor]
    embeddings = [number for number in state["embeddings"] if first_tensor <= number < end_tensor]
    state["embeddings"] = tuple(number - first_tensor for number in embeddings)

    # Ranges in other stages become empty.
    state["selective"] = tuple(
        tuple(min(max(bound, start), stop) - start for bound in bounds) for bounds in state["selective"]
    )

    state |= {"parameters": stop - start, "theta0": stages["theta0"][stage]}
    tables = {name: table for name, table in whole.items() if name not in ("stages", "signature")}
    return tables | {"state": state, "model": {**whole["model"], "stage": stage}}


@dataclass(frozen=True)
class StageSchedule(Schedule):
    """The rule for starting the rounds of a stage. A spare is paused, and its presence makes no round due.

    The quorum therefore counts lanes, and it is met in all stages at about the same time.
    """

    def wait(self, trainers: Sequence[Told], *, outer_step: int, elapsed: float) -> float:
        if sum(told.tokens > 0 or told.ready for told in trainers) < self.quorum:
            return math.inf
        return super().wait(trainers, outer_step=outer_step, elapsed=elapsed)


@dataclass(frozen=True)
class StepShape:
    """The sizes of one inner step, which all members of a lane derive from the manifest."""

    batch: int
    """The sequences in a step."""
    micro_batch: int
    """The sequences in a micro-batch. The last one of a step may have fewer."""
    context: int
    width: int
    """The values per token that cross a cut."""
    vocabulary: int
    sums: int = 0
    """The float32 values that follow the activations and the gradient of a micro-batch: two for each expert of a
    mixture with a balancing loss."""
    is_divided: bool = False
    """Whether ``batch`` is only a limit, a multiple of ``micro_batch``, and each step states its micro-batches."""

    @property
    def count(self) -> int:
        """The number of micro-batches in a step."""
        return -(-self.batch // self.micro_batch)

    def sequences(self, index: int) -> int:
        """Return the number of sequences in a micro-batch."""
        return min(self.micro_batch, self.batch - index * self.micro_batch)

    def tokens(self, index: int) -> int:
        """Return the number of tokens in a micro-batch."""
        return self.sequences(index) * self.context
