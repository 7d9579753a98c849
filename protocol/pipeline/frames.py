"""The frames of ``lane/1`` and their checks (docs/spec/stages.md, Frames)."""

from typing import Annotated

import msgspec
import numpy as np

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.codecs import get_codec
from atoll.protocol.rules.stages import MAX_STAGES, Activations, StepShape
from atoll.protocol.rules.tables.state_section import MAX_TENSORS
from atoll.protocol.wire.messages import Natural, Peer, Ratio

PROTOCOL = "lane/1"
GREETING_LIMIT = 64
"""The most bytes in a frame before a link is established."""
ENVELOPE = 8192
"""The most bytes in a frame beside its activations, targets, positions and norms."""
IGNORED = -1
"""The target of a prediction that does not count."""

Norms = Annotated[bytes, msgspec.Meta(max_length=4 * MAX_TENSORS)]


class _Frame(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    pass


class Hello(_Frame, tag="hello", frozen=True):
    """Asks a peer of a neighbouring stage for a link, or accepts that request."""

    stage: Annotated[int, msgspec.Meta(ge=0, lt=MAX_STAGES)]
    outer_step: Natural


class Decline(_Frame, tag="decline", frozen=True):
    """Refuses a link, because the peer needs none or because one of the two stages has lost its state."""


class Mate(_Frame, frozen=True):
    """What the members of a lane know about each other."""

    peer: Peer
    outer_step: Natural
    """The outer steps that its stage has taken."""
    rounds: Annotated[int, msgspec.Meta(ge=0, le=256)]
    """The number of its rounds that are in flight."""
    has_tokens: bool
    """Whether it has something to contribute to its next round."""

    @property
    def target(self) -> int:
        """Its outer step once its rounds have committed."""
        return self.outer_step + self.rounds


class Beat(_Frame, tag="beat", frozen=True):
    """Lists the sender and the members beyond it, nearest first. It is also the heartbeat."""

    mates: Annotated[list[Mate], msgspec.Meta(min_length=1, max_length=MAX_STAGES)]


class Size(_Frame, tag="size", frozen=True):
    """The number of micro-batches in the next step. Only runs with ``round.nodes`` have this frame."""

    count: Annotated[int, msgspec.Meta(ge=1, le=1 << 24)]


class Forward(_Frame, tag="forward", frozen=True):
    """A micro-batch on its way to the last stage."""

    step: Natural
    index: Natural
    counted: Natural
    """The number of predictions that count in the whole step."""
    targets: bytes
    """The token to predict at each position as little-endian int32, or :data:`IGNORED`."""
    activations: bytes


class PackedForward(Forward, tag="packed", frozen=True):
    """A micro-batch whose sequences hold whole examples."""

    positions: bytes
    """Each token's position in its example as little-endian int32, or -1 for padding."""


class Backward(_Frame, tag="backward", frozen=True):
    """The gradient of a micro-batch on its way to the first stage."""

    step: Natural
    index: Natural
    gradient: bytes
    norms: Norms
    """In a step's last frame, the float32 gradient norm of each tensor of the sender's and all later stages."""
    loss: Ratio | None
    """In a step's last frame, the step's loss."""


class Apply(_Frame, tag="apply", frozen=True):
    """The first stage's decision that a step counts."""

    step: Natural
    norm: Annotated[float, msgspec.Meta(ge=0, le=3.5e38)] | None
    """The norm of the whole model's gradient, or None if it is not finite. Such a step changes no weights."""
    loss: Ratio | None
    seconds: Ratio
    """The time that the step took."""


class Cancel(_Frame, tag="cancel", frozen=True):
    """Tells the earlier stages that a step cannot be completed."""

    step: Natural
    is_non_finite: bool
    """Whether its values are the cause. The step is then skipped instead of being repeated."""


Greeting = Hello | Decline
Frame = Beat | Size | Forward | PackedForward | Backward | Apply | Cancel


def payload_size(activations: Activations, values: int) -> int:
    """Return the bytes that so many activations or gradients take."""
    return 2 * values if activations == "bfloat16" else get_codec(activations).encoded_size(values)


def frame_limit(activations: Activations, shape: StepShape) -> int:
    """Return the size in bytes of the largest valid frame."""
    tokens = shape.tokens(0)
    integers = 2 * tokens  # The tokens and their positions.
    return payload_size(activations, tokens * shape.width) + 4 * (max(integers, MAX_TENSORS) + shape.sums) + ENVELOPE


def check_values(frame: Forward | Backward, activations: Activations, shape: StepShape) -> None:
    """Raise :class:`PeerMisbehaved` unless a frame's arrays have their exact sizes and only valid values."""
    if frame.index >= shape.count:
        raise PeerMisbehaved(f"micro-batch {frame.index} in a step of {shape.count}")
    tokens = shape.tokens(frame.index)
    payload = frame.activations if isinstance(frame, Forward) else frame.gradient
    size = payload_size(activations, tokens * shape.width)
    if len(payload) != size + 4 * shape.sums:
        raise PeerMisbehaved(f"a micro-batch of {len(payload)} bytes, expected {size + 4 * shape.sums}")
    if shape.sums:
        get_codec("float32").validate(payload[size:], shape.sums)
        payload = payload[:size]
    if activations != "bfloat16":
        get_codec(activations).validate(payload, tokens * shape.width)
    elif (np.frombuffer(payload, "<u2") & 0x7FFF).max() > 0x5F80:  # 2^64, the limit of the other codecs
        raise PeerMisbehaved("a micro-batch with a value that is NaN, infinite or too large")
    if isinstance(frame, Backward):
        is_last = bool(frame.norms) if shape.is_divided else frame.index == shape.count - 1
        if len(frame.norms) % 4 or bool(frame.norms) != is_last or not are_norms(frame.norms):
            raise PeerMisbehaved("gradient norms that are missing, misplaced, negative or not finite")
        return
    if len(frame.targets) != 4 * tokens or frame.counted > shape.batch * shape.context:
        raise PeerMisbehaved(f"targets that do not fit a micro-batch of {tokens} tokens")
    targets = np.frombuffer(frame.targets, "<i4")
    if targets.min() < IGNORED or targets.max() >= shape.vocabulary:
        raise PeerMisbehaved(f"a target outside the vocabulary of {shape.vocabulary} tokens")
    if isinstance(frame, PackedForward) and not _are_positions(frame.positions, tokens, shape.context):
        raise PeerMisbehaved("positions that do not count the tokens of examples")


def _are_positions(payload: bytes, tokens: int, context: int) -> bool:
    """Return whether each position is padding, begins an example or follows the one before it."""
    if len(payload) != 4 * tokens:
        return False
    rows = np.frombuffer(payload, "<i4").reshape(-1, context).astype(np.int64)
    return bool(((rows == -1) | (rows == 0) | (np.diff(rows, prepend=-1) == 1)).all())


def are_norms(norms: bytes) -> bool:
    """Return whether all of these float32 values are finite and not negative."""
    return bool((np.frombuffer(norms, "<u4") < 0x7F800000).all())
