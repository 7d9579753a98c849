"""One member's share of a lane's inner steps (docs/spec/stages.md, A step).

Frames are checked and queued as they arrive. :meth:`Steps.next_work` then chooses the next call of the device: an
update before a backward pass, and that before a forward pass.

If float16 overflows, the lane repeats the step. A common loss scale would need further frames, and the stage with the
largest gradients would decide it for all.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

import msgspec
import numpy as np

from atoll.protocol.base.errors import NonFinite, Overflow, PeerMisbehaved
from atoll.protocol.rules.stages import StepShape

from .compute import Compute
from .frames import IGNORED, Apply, Backward, Cancel, Forward, PackedForward, Size, are_norms
from .lane import Lane, Side
from .link import LaneStream

Work = Callable[[], Awaitable[None]]


def first_frames(step: int, parts: list[bytes], shape: StepShape) -> list[Forward]:
    """Return the first stage's inputs for the result of :meth:`.compute.Compute.read`."""
    targets = [part[: 4 * shape.tokens(index)] for index, part in enumerate(parts)]
    counted = sum(int((np.frombuffer(part, "<i4") != IGNORED).sum()) for part in targets)
    frames: list[Forward] = []
    for index, part in enumerate(targets):
        fields, positions = (step, index, counted, part, b""), parts[index][len(part) :]
        frames.append(PackedForward(*fields, positions) if positions else Forward(*fields))
    return frames


def _positions(frame: Forward) -> tuple[bytes, ...]:
    """Return the optional argument of a pass, which only a micro-batch of whole examples has."""
    return (frame.positions,) if isinstance(frame, PackedForward) else ()


@dataclass(eq=False)
class _Step:
    number: int
    earlier: LaneStream | None
    later: LaneStream | None
    """The links on which the step began. A neighbour that is linked afterwards knows nothing of it."""
    count: int
    """The number of its micro-batches."""
    began: float = 0.0
    inputs: deque[Forward] = field(default_factory=deque)
    gradients: deque[Backward] = field(default_factory=deque)
    received: int = 0
    forwarded: int = 0
    returned: int = 0
    finished: int = 0
    """The number of micro-batches that have arrived, gone on, come back, and completed their backward pass here."""
    is_dropped: bool = False

    def expects(self, frame: Backward) -> bool:
        """Return whether this is the next gradient that is due. The last one, and no other, must carry the norms."""
        is_next = frame.index == self.returned and frame.index < self.forwarded
        is_last = frame.index == self.count - 1
        return is_next and bool(frame.norms) == is_last


class Steps:
    """Runs the steps of one lane member.

    Args:
        lane: The member's lane.
        compute: Its stage of the model.
        in_flight: The most micro-batches in the lane at once.
        now: The clock.
        on_decided: Called when a step counts. The gradient stays on the device until :attr:`decision` is taken.
    """

    def __init__(
        self, lane: Lane, compute: Compute, in_flight: int, now: Callable[[], float], on_decided: Callable[[], None]
    ) -> None:
        self._lane, self._compute, self._in_flight = lane, compute, in_flight
        self._now, self._on_decided = now, on_decided
        self._count = compute.shape.count
        """The micro-batches of the next step."""
        self._is_last = lane.stage == lane.count - 1
        self._step: _Step | None = None
        self._begun = 0
        self._decided_count = 0
        """The micro-batches of the step that was decided last."""
        self.decision: Apply | None = None
        """The step that counts, but has not been applied here yet."""

    @property
    def is_running(self) -> bool:
        """Whether a step has begun and is neither decided nor dropped."""
        return self._step is not None and not self._step.is_dropped

    @property
    def batch(self) -> int:
        """The sequences of the step that was decided last."""
        return min(self._decided_count * self._compute.shape.micro_batch, self._compute.shape.batch)

    async def begin(self, units: list[int]) -> None:
        """In the first stage, begin a step on these sample units."""
        self._begun += 1
        count = -(-len(units) // self._compute.shape.micro_batch)
        step = self._step = _Step(self._begun, None, self._lane.links[Side.LATER], count, self._now())
        step.inputs.extend(first_frames(step.number, await self._compute.read(units), self._compute.shape))

    def next_work(self, *, may_begin: bool) -> Work | None:
        """Return the next pass to compute, or None. Without ``may_begin``, only a step in progress continues."""
        step = self._step
        if step is None or step.is_dropped:
            return None
        if step.gradients:
            return partial(self._checked, step, self._backward)
        if step.inputs and (may_begin or step.forwarded) and step.forwarded - step.finished < self._in_flight:
            return partial(self._checked, step, self._score if self._is_last else self._forward)
        return None

    def on_new_weights(self) -> None:
        """Cancel a step whose remaining passes would use other weights than its first ones."""
        step = self._step
        if step is not None and step.forwarded and step.finished < step.count:
            self._cancel(step)

    def on_lane_changed(self) -> None:
        """Give up a step that has lost one of its links."""
        step, links = self._step, self._lane.links
        if step is None:
            return
        if step.earlier is not links.get(Side.EARLIER):
            step.is_dropped, self._step = True, None
        elif step.later is not links.get(Side.LATER) and step.finished < step.count:
            self._cancel(step)

    def abandon(self) -> None:
        """In the first stage, give up the current step."""
        if self._step is not None:
            self._cancel(self._step)

    # --- incoming frames

    def receive(self, side: Side, frame: Size | Forward | Backward | Apply | Cancel) -> None:
        """Queue a frame whose values have been checked. Raises :class:`PeerMisbehaved` if it is out of order."""
        if isinstance(frame, Size | Forward | Apply) != (side is Side.EARLIER):
            raise PeerMisbehaved(f"a {type(frame).__name__} frame that travels in the wrong direction")
        step = self._step
        if isinstance(frame, Size):
            if not self._compute.shape.is_divided or frame.count > self._compute.shape.count:
                raise PeerMisbehaved(f"a step of {frame.count} micro-batches, which the run does not allow")
            self._count = frame.count
        elif isinstance(frame, Forward):
            self._on_forward(frame)
        elif isinstance(frame, Apply):
            self._on_apply(frame)
        elif step is None or step.is_dropped or frame.step != step.number or step.later is not self._lane.links[side]:
            return  # The step was given up while the frame was under way.
        elif isinstance(frame, Cancel):
            self._cancel(step, is_non_finite=frame.is_non_finite)
        elif step.expects(frame):
            step.returned += 1
            step.gradients.append(frame)
        else:
            raise PeerMisbehaved(f"the gradient of micro-batch {frame.index} out of turn")

    def _on_forward(self, frame: Forward) -> None:
        step, links = self._step, self._lane.links
        if step is None or frame.step > step.number:
            if step is not None:
                step.is_dropped = True
            step = self._step = _Step(frame.step, links[Side.EARLIER], links.get(Side.LATER), self._count)
            if step.later is None and not self._is_last:
                self._cancel(step)
        if (frame.step, frame.index) != (step.number, step.received) or frame.index >= step.count:
            raise PeerMisbehaved(f"micro-batch {frame.index} of step {frame.step} out of turn")
        step.received += 1
        if step.is_dropped:
            return
        if step.received - step.finished > self._in_flight:
            raise PeerMisbehaved(f"more than {self._in_flight} micro-batches in flight")
        step.inputs.append(frame)

    def _on_apply(self, frame: Apply) -> None:
        step = self._step
        if step is None or frame.step > step.number:  # A step that was skipped early never got this far.
            step = _Step(frame.step, self._lane.links[Side.EARLIER], self._lane.links.get(Side.LATER), self._count)
        elif step.is_dropped and step.received < 0:
            raise PeerMisbehaved(f"a second decision on step {frame.step}")
        if frame.step != step.number or (frame.norm is not None and step.finished < step.count):
            raise PeerMisbehaved(f"a decision on step {frame.step}, whose gradient is not complete")
        self._decide(step, frame)

    def _decide(self, step: _Step, decision: Apply) -> None:
        if self._step is not None:
            self._step.is_dropped = True
        # The step stays as a marker, so that no later frame can reuse its number.
        step.is_dropped, step.received, self._step = True, -1, step
        if step.later is not None:
            step.later.send(decision)
        if self.decision is None:  # Otherwise this step was skipped before it reached the device.
            self.decision = decision
            self._decided_count = step.count
            self._on_decided()

    def _cancel(self, step: _Step, *, is_non_finite: bool = False) -> None:
        if step.is_dropped:
            return
        step.is_dropped = True
        step.inputs.clear()
        step.gradients.clear()
        if step.earlier is not None:
            step.earlier.send(Cancel(step.number, is_non_finite))
        elif is_non_finite:
            self._decide(step, Apply(step.number, None, None, self._now() - step.began))

    # --- passes

    async def _checked(self, step: _Step, work: Callable[[_Step], Awaitable[None]]) -> None:
        try:
            await work(step)
        except NonFinite as error:
            self._cancel(step, is_non_finite=not isinstance(error, Overflow))

    async def _forward(self, step: _Step) -> None:
        frame = step.inputs.popleft()
        output = await self._compute.forward(frame.index, frame.activations, *_positions(frame))
        step.forwarded += 1
        if step.later is not None and not step.is_dropped:
            if not frame.index and self._compute.shape.is_divided:
                step.later.send(Size(step.count))
            step.later.send(msgspec.structs.replace(frame, activations=output))

    async def _score(self, step: _Step) -> None:
        frame = step.inputs.popleft()
        step.forwarded += 1
        gradient = await self._compute.score(
            frame.index, frame.activations, frame.targets, frame.counted, *_positions(frame)
        )
        await self._pass_back(step, Backward(step.number, frame.index, gradient, b"", None))

    async def _backward(self, step: _Step) -> None:
        frame = step.gradients.popleft()
        gradient = await self._compute.backward(frame.index, frame.gradient)
        await self._pass_back(step, Backward(step.number, frame.index, gradient, frame.norms, frame.loss))

    async def _pass_back(self, step: _Step, frame: Backward) -> None:
        """Send a gradient on. The last one collects the norms, and with it the first stage decides the step."""
        is_final = frame.index == step.count - 1
        norm = 0.0
        if is_final:
            norms, loss = await self._compute.summarise()
            frame = Backward(step.number, frame.index, frame.gradient, norms + frame.norms, loss or frame.loss)
            if step.earlier is None:
                norm = await self._compute.total_norm(frame.norms)
            if not (are_norms(norms) and math.isfinite(norm) and 0 <= (frame.loss or 0) <= 1e15):
                raise NonFinite("the gradient or the loss is not finite")
        if step.is_dropped:
            return
        step.finished += 1
        if step.earlier is not None:
            step.earlier.send(frame)
        elif is_final:
            self._decide(step, Apply(step.number, norm, frame.loss, self._now() - step.began))
