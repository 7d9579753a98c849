"""The ``[state]`` table of a manifest."""

from typing import Annotated, Self

from pydantic import Field, field_validator, model_validator

from atoll.protocol.rules.field_marks import BelongsTo, Fixed, Written
from atoll.protocol.wire.messages import MAX_CHUNKS, MAX_KINDS

from .values import Bounds, Columns, Layers, Numbers, Section

MAX_LAYERS = 4096
MAX_TENSORS = 65536
_DIGEST = r"^[0-9a-f]{64}$"


def _power_of_two(value: int) -> int:
    if value & (value - 1):
        below = 1 << (value.bit_length() - 1)
        raise ValueError(f"expected a power of two, found {value} (nearest: {below} and {2 * below})")
    return value


class StateSection(Section):
    """The ``[state]`` table: the shape of the global state and the digest of its initial value."""

    parameters: Annotated[int, Fixed()] = Field(ge=1, le=2**40, description="elements in the flattened model")
    chunk: Annotated[int, Fixed()] = Field(ge=64, le=2**22, description="elements in a chunk, a power of two")
    layers: Annotated[Layers, Written()] = Field(
        default=(),
        max_length=MAX_LAYERS,
        description='tensor sizes of each layer; empty with one fragment and average = "mean"',
    )
    embeddings: Annotated[Numbers, BelongsTo("round.average")] = Field(
        default=(),
        max_length=MAX_LAYERS,
        description='indices, from 0, of tensors that use the mean even with average = "radial"',
    )
    selective: Annotated[Bounds, BelongsTo("round.minority")] = Field(
        default=(),
        max_length=MAX_KINDS,
        description="with round.minority: where the token tables and routed experts start and stop",
    )
    columns: Columns = Field(
        default=(), max_length=MAX_TENSORS, description='columns of each tensor; empty unless the codec is "lowrank"'
    )
    buffers: Annotated[int, Fixed()] = Field(
        default=0,
        ge=0,
        le=2**40,
        description=(
            "final elements, such as BatchNorm statistics, that are averaged without outer optimizer and error feedback"
        ),
    )
    exact: Annotated[int, Fixed()] = Field(
        default=0,
        ge=0,
        le=2**40,
        description=(
            "final elements (small parameters and buffers) that are sent as float32 and clipped separately; "
            "atoll.create_run sets it"
        ),
    )
    theta0: str = Field(pattern=_DIGEST, description="digest of the initial state, in hex")
    checkpoint_every: int = Field(ge=1, le=10**6, description="outer steps between checkpoints")

    _check_chunk = field_validator("chunk")(_power_of_two)

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        chunks = -(-self.parameters // self.chunk)
        if chunks > MAX_CHUNKS:
            raise ValueError(
                f"parameters = {self.parameters} makes {chunks} chunks of {self.chunk}, and {MAX_CHUNKS} are allowed; "
                "use larger chunks"
            )
        if self.buffers >= self.parameters:
            raise ValueError(f"buffers = {self.buffers} leaves nothing to train of parameters = {self.parameters}")
        if self.exact and not self.buffers <= self.exact <= self.parameters:
            raise ValueError(
                f"exact = {self.exact}: expected 0, or between buffers = {self.buffers} and parameters = "
                f"{self.parameters}"
            )
        for bounds in self.selective:
            if len(bounds) % 2 or list(bounds) != sorted(bounds) or max(bounds, default=0) > self.parameters:
                raise ValueError(
                    f"selective: expected pairs of a start and a stop, rising to at most {self.parameters}"
                )
        size = sum(sum(layer) for layer in self.layers)
        if self.layers and size != self.parameters:
            raise ValueError(f"layers add up to {size} elements, but parameters = {self.parameters}")
        sizes = [size for layer in self.layers for size in layer]
        if self.columns and len(self.columns) != len(sizes):
            raise ValueError(f"columns lists {len(self.columns)} tensors, but layers has {len(sizes)}")
        for size, width in zip(sizes, self.columns, strict=False):
            if size % width:
                raise ValueError(f"columns: {width} columns do not divide a tensor of {size} elements")
        return self
