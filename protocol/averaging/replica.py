"""One peer's copy of the run's state, and the arithmetic by which a commit changes it.

The rules are Decoupled DiLoCo's carry with error feedback (arXiv 2604.21428, 2506.21263), applied exactly: no inner
step counts twice, and a chunk that was not averaged keeps its global weights.
"""

import asyncio
import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.digest import BytesLike
from atoll.protocol.base.vectors import clear, release
from atoll.protocol.codecs import Codec, averages_codec
from atoll.protocol.codecs.base import LIMIT_BITS
from atoll.protocol.codecs.kernels import frozen, subnormals_on, table
from atoll.protocol.diloco.global_state import GlobalState, spread
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.lowrank import Factors, LowRankLayout, estimate
from atoll.protocol.diloco.outer_step import check_outer, outer_step
from atoll.protocol.diloco.overlap import Overlap
from atoll.protocol.diloco.partial_step import partial_step
from atoll.protocol.diloco.products import dot
from atoll.protocol.diloco.radial import Norms, radius, scales, squares
from atoll.protocol.rules.averaged_chunk import Averaged, check_all
from atoll.protocol.rules.commits import position_of
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.rules.group_share import group_share
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import START, Position
from atoll.protocol.wire.messages import Body
from atoll.protocol.wire.transport import Transport

from .contribution import Contribution
from .device_encoder import Encoded

Floats = NDArray[np.float32]
CARRY = Overlap()


@dataclass(frozen=True)
class Applied:
    """The effect of a commit on this peer."""

    share: float
    """The share of the fragment, from 0 to 1, in which this peer's contribution was averaged."""
    runs: list[slice]
    """The ranges of the local weights that the shift applies to. It is empty unless a shift was requested."""


class Replica:
    """The global weights, outer momentum and error-feedback residual at one position in the chain.

    Arrays are float32 with one element per model parameter. ``residual`` is None for peers that contribute nothing
    (observers and archives) and for lossless codecs.
    """

    def __init__(
        self,
        manifest: Manifest,
        layout: ChunkLayout,
        codec: Codec,
        state: GlobalState,
        position: Position = START,
        *,
        residual: Floats | None = None,
        rank: int | None = None,
    ) -> None:
        self.manifest = manifest
        self.layout = layout
        self.codec = codec
        self.averages = averages_codec(codec.name)
        """The codec of averaged chunks."""
        self.state = state
        self.position = position
        self.residual = residual
        self._factors = Factors(layout) if isinstance(layout, LowRankLayout) else None
        self.rank = rank_in_force(manifest, layout, state, position) if rank is None else rank
        """The rank of the next round's low-rank factors if the run re-estimates it periodically, and otherwise 0."""
        self._digest: asyncio.Task[bytes] | None = None
        self._memory = threading.local()

    @property
    def params(self) -> Floats:
        return self.state.params

    # --- digest

    def start_digest(self, transport: Transport) -> asyncio.Task[bytes]:
        """Start hashing the changed state in a worker thread, and return a task that yields the digest at the head."""
        if self._digest is None:
            self._digest = asyncio.get_running_loop().create_task(transport.offload(self.state.digest), name="digest")
        return self._digest

    async def digest(self, transport: Transport) -> bytes:
        """Return the state digest at the head, waiting until it has been computed."""
        return await asyncio.shield(self.start_digest(transport))

    # --- contributing

    def contribution(self, index: int, theta: Floats, out: Floats | None = None, *, fragment: int = 0) -> Floats:
        """Compute one chunk of the contribution: global weights minus local weights, plus the residual.

        Args:
            index: The chunk's index in the fragment.
            theta: The frozen local weights of the whole model.
            out: An optional float32 array of the chunk's length, which is filled and returned.
            fragment: The fragment that the chunk belongs to.
        """
        span = self.layout.fragment(fragment).span(index)
        x = np.empty(span.stop - span.start, np.float32) if out is None else out
        params = self.state.params[span]
        local = theta[span]
        if self.residual is None:
            np.subtract(params, local, out=x)
        else:
            # A decay below 1 lets old quantization errors fade (arXiv 2508.15706).
            decay = np.float32(self.manifest.codec.error_feedback)
            subnormals_on()
            table().contribution(frozen(params), frozen(local), frozen(self.residual[span]), decay, x)
        self._release(span, theta)
        return x

    def _release(self, span: slice, *others: Floats | None) -> None:
        """Unmap one chunk of the state, of the residual and of other whole-model vectors, if they live on disk."""
        vectors = self.state.params, self.state.momentum, self.residual, *others
        release(*(vector[span] for vector in vectors if vector is not None))

    def encode(
        self, index: int, theta: Floats, fragment: int = 0, out: bytearray | None = None
    ) -> bytearray | memoryview:
        """Encode one chunk for sending. The bytes stay the same until the next commit.

        ``out`` is an optional output buffer, as in ``Codec.encode``.
        """
        scratch = self._scratch(self.layout.fragment(fragment).size(index))
        x = self.contribution(index, theta, scratch, fragment=fragment)
        return self._packed(fragment, index, self.rank, x, out)

    def _packed(
        self, fragment: int, index: int, rank: int, x: Floats, out: bytearray | None = None
    ) -> bytearray | memoryview:
        """Encode the values ``x`` of a chunk, first projecting them to low-rank factors if the run uses those."""
        place = self.layout.place(fragment, index)
        codec = self.layout.codec_of(place, self.codec)
        if self._factors is None:
            return codec.encode(x, out)
        factors = self._factors.project(place, x, self.state.momentum, rank)
        self._release(self.layout.span(place))
        return codec.encode(factors, out)

    def _unpacked(self, codec: Codec, fragment: int, index: int, rank: int, payload: BytesLike, out: Floats) -> None:
        """Decode a validated payload into the chunk's elements, in ``out``."""
        place = self.layout.place(fragment, index)
        codec = self.layout.codec_of(place, codec)
        if self._factors is None:
            codec.decode(payload, len(out), out, is_valid=True)
            return
        values = np.empty(self.layout.wire(fragment, rank).size(index), np.float32)
        codec.decode(payload, len(values), values)
        self._factors.expand(place, values, self.state.momentum, out, rank)

    def _forget_factors(self) -> None:
        """Drop the cached low-rank bases, which depend on the outer momentum."""
        if isinstance(self.layout, LowRankLayout):
            self._factors = Factors(self.layout)

    def sender(self, theta: Floats | Encoded, fragment: int = 0) -> Contribution:
        """Return a function that yields each chunk of the contribution as it is sent.

        The bytes come from :meth:`encode`, or from the island if it has encoded them. With radial merging, each chunk
        is prefixed with the norms of its tensors.
        """
        part = self.manifest.merging.of(fragment).part

        def payload(index: int, out: bytearray | None = None) -> BytesLike:
            return self._payload(theta, fragment, index, out)

        if part is None:
            return payload

        def decoded(index: int) -> Floats:
            sent = np.empty(self.layout.fragment(fragment).size(index), np.float32)
            self.layout.fragment(fragment).codec_of(index, self.codec).decode(payload(index), len(sent), sent)
            return sent

        norms = Norms(part, decoded, self.layout.chunk)
        return lambda index, out=None: norms.of(index) + payload(index, out)

    def scales(self, theta: Floats | Encoded, fragment: int = 0) -> tuple[float, ...]:
        """Return the scales that a member states for this contribution (:mod:`atoll.protocol.diloco.selective`)."""
        selective = self.manifest.merging.selective
        if selective is None:
            return ()
        wire = self.layout.wire(fragment, self.rank)

        def rms_of(index: int) -> float:
            payload = self._payload(theta, fragment, index)
            size = wire.size(index)
            return math.sqrt(dot(wire.codec_of(index, self.codec), payload, size) / size)

        return selective.scales(fragment, rms_of)

    def _payload(self, theta: Floats | Encoded, fragment: int, index: int, out: bytearray | None = None) -> BytesLike:
        if isinstance(theta, Encoded):
            return theta.payload(index, out)
        return self.encode(index, theta, fragment, out)

    def _scratch(self, size: int) -> Floats:
        """Return this thread's buffer for one chunk. Allocating one per chunk would take as long as encoding it."""
        memory: Floats | None = getattr(self._memory, "chunk", None)
        if memory is None:
            memory = self._memory.chunk = np.empty(min(self.layout.chunk, self.layout.parameters), np.float32)
        return memory[:size]

    def sendable(self, theta: Floats, fragment: int = 0) -> bool:
        """Return whether every element of the fragment's contribution is finite and within the codec's range."""
        part = self.layout.fragment(fragment)
        for index in range(part.count):
            x = self.contribution(index, theta, self._scratch(part.size(index)), fragment=fragment)
            if table().largest(frozen(x)) > LIMIT_BITS:
                return False
        return True

    # --- applying

    def means(self, body: Body, chunks: Sequence[bytes]) -> list[Floats | None]:
        """Decode a commit's averaged chunks in their wire shape. A chunk without contributors gives None.

        Raises:
            PeerMisbehaved: A chunk is not valid.
        """
        means: list[Floats | None] = []
        wire = self.layout.wire(body.fragment, body.roster.rank)
        averages = check_all(body, chunks, self.layout, self.codec, self.manifest.merging)
        lengthen = self._lengthen(body, averages)
        for index, averaged in enumerate(averages):
            mean = np.empty(wire.size(index), np.float32) if averaged.weight else None
            if mean is not None:
                wire.codec_of(index, self.averages).decode(averaged.payload, len(mean), mean)
                lengthen(index, mean)
            means.append(mean)
        return means

    def _lengthen(self, body: Body, averages: Sequence[Averaged]) -> Callable[[int, Floats], None]:
        """Return a function that rescales the averaged directions of a decoded chunk in place. CPU-heavy.

        This completes radial merging (:mod:`atoll.protocol.diloco.radial`). With plain means the function does nothing.
        """
        merging = self.manifest.merging.of(body.fragment)
        part = merging.part
        if part is None:
            return lambda index, values: None
        layout = self.layout.fragment(body.fragment)
        members = body.roster.members

        def measure(index: int) -> tuple[list[float], list[float]] | None:
            """Return the squared length of each piece's mean direction, and the norm that it should get."""
            averaged = averages[index]
            if not averaged.weight:
                return None
            values = self._scratch(layout.size(index))
            layout.codec_of(index, self.averages).decode(averaged.payload, len(values), values)
            weights = merging.chunk_weights(members, members_in(averaged.contributors, len(members)))
            sums = [squares(values[piece.place]) for piece in part.pieces(index)]
            return sums, [radius(weights, list(map(float, norms))) for norms in averaged.norms]

        factors = scales(part, spread(measure, range(len(averages)), 4 * self.layout.chunk))

        def lengthen(index: int, values: Floats) -> None:
            for piece, factor in zip(part.pieces(index), factors[index], strict=True):
                values[piece.place] *= factor

        return lengthen

    def apply(  # noqa: PLR0915 - one outer step, whose writes to a chunk must be read in their order
        self,
        body: Body,
        commit_id: bytes,
        chunks: Sequence[bytes],
        *,
        me: int | None = None,
        frozen: Floats | None = None,
        local: Floats | None = None,
        shift: Floats | None = None,
        rule: Overlap = CARRY,
        checked: Sequence[Averaged] | None = None,
        is_spent: bool = False,
    ) -> Applied:
        """Take one outer step for the commit's fragment, leaving other fragments untouched.

        This is CPU-heavy, so run it off the event loop. In chunks that averaged this peer's contribution, the frozen
        pseudo-gradient is removed from the local weights and the codec's error becomes the residual. Other chunks keep
        both.

        Args:
            body: The body of the commit.
            commit_id: The id of the commit.
            chunks: Its averaged chunks.
            me: This peer's index in the roster, if it took part.
            frozen: This peer's local weights at the freeze. Without them the codec's error is unknown, so the residual
                becomes zero wherever it was sent.
            local: The current local weights, which are moved in place along with the global weights. Pass the same
                array as ``frozen`` if training has been paused since the freeze.
            shift: Used instead of ``local`` while training goes on, to receive the shift of the local weights. It may
                be the ``frozen`` array, which is not needed after the commit.
            rule: How the local weights move if training went on after the freeze.
            checked: The result of :func:`atoll.protocol.rules.averaged_chunk.check_all` for these chunks, if known.
            is_spent: Remove this peer's contribution from the chunks that were averaged without it too. A slow member
                also removes it from empty chunks, where it would pile up. Its unsent work would be outdated in a later
                round, and keeping it did not lower the loss.
        """
        # Validate everything before the first write. Then work chunk by chunk, which needs almost no extra memory.
        averages = checked
        if averages is None:
            averages = check_all(body, chunks, self.layout, self.codec, self.manifest.merging)
        lengthen = self._lengthen(body, averages)
        outer = self.manifest.outer
        check_outer(outer.lr, outer.momentum, outer.optimizer)
        member_count = len(body.roster.members)
        fragment = body.fragment
        part = self.layout.fragment(fragment)
        rank = body.roster.rank
        # The period of delayed momentum counts the outer steps of this fragment only.
        phase = (body.outer_step - 1) // self.layout.fragments % outer.period
        step_share = float(group_share(body, self.manifest))
        moves_local = local is not None or shift is not None
        has_trained_on = frozen is not local
        slow = body.roster.slow

        def apply_chunk(index: int) -> int:
            """Apply one chunk. Return its size if it includes our contribution, else 0."""
            averaged = averages[index]
            contributors = members_in(averaged.contributors, member_count)
            is_contributor = me in contributors or (is_spent and (bool(contributors) or me in slow))
            # Without the frozen weights, the averaged work cannot be told from later work.
            is_mine = is_contributor and frozen is not None
            span = part.span(index)
            size = span.stop - span.start
            if not (averaged.weight or is_contributor) and (shift is None or not rule.departs):
                if shift is not None:
                    shift[span] = 0
                return 0

            scratch = self._scratch(size)
            if is_contributor:
                self._update_residual(fragment, index, rank, frozen, scratch)

            # `new` is a view of the global weights, which the outer step changes in place. `old` is what they were
            # before, and `start` is where training went on from after the freeze.
            new = self.state.params[span]
            start = new
            if frozen is not None and has_trained_on:
                start = frozen[span]
                if rule.departs:
                    start = rule.start(start, new, np.empty_like(start))
            old = new.copy() if moves_local and not is_mine else new
            # A chunk without contributors keeps its momentum. Decaying it would be a step that nobody contributed.
            if averaged.weight:
                self._unpacked(self.averages, fragment, index, rank, averaged.payload, scratch)
                lengthen(index, scratch)
                self._take_outer_step(self.layout.place(fragment, index), scratch, phase, step_share)

            own_size = size if is_mine else 0
            if not moves_local:
                return own_size
            if is_mine and local is not None and not has_trained_on:
                local[span] = new
                return own_size
            # The mean is no longer needed, so its buffer can be reused.
            out = shift[span] if shift is not None else scratch
            if is_mine:
                rule.committed(start, new, out)
            elif frozen is None or not has_trained_on:
                CARRY.left_out(old, old, old, new, out)
            else:
                rule.left_out(frozen[span], start, old, new, out)
            if local is not None:
                local[span] += out
            return own_size

        def apply_and_release(index: int) -> int:
            result = apply_chunk(index)
            self._release(part.span(index), frozen, local, shift)
            return result

        done = spread(apply_and_release, range(len(chunks)), 4 * self.layout.chunk, spare=shift is not None)
        self._forget_factors()
        # Clear the digest before moving the position, because another round in flight may read both at any moment.
        self._digest = None
        self.position = position_of(body, commit_id)
        self.rank = rank_in_force(self.manifest, self.layout, self.state, self.position)
        share = sum(done) / part.parameters
        return Applied(share, list(part.stretches()) if shift is not None else [])

    def _take_outer_step(self, chunk: int, mean: Floats, phase: int, share: float) -> None:
        """Update one chunk of the global weights and momentum. Several threads may each step a different chunk.

        Args:
            chunk: The chunk's index in the whole model.
            mean: Its averaged pseudo-gradient.
            phase: This step's position in the period of delayed momentum.
            share: The group's share of the swarm's tokens. Below 1, it takes only that share of a step.
        """
        outer = self.manifest.outer
        span = self.state.layout.span(chunk)
        params = self.state.params[span]
        momentum = self.state.momentum[span]
        first_buffer = max(self.state.layout.parameters - self.manifest.state.buffers - span.start, 0)
        if first_buffer > 0:
            trained = params[:first_buffer], momentum[:first_buffer], mean[:first_buffer]
            if share < 1:
                partial_step(*trained, outer.lr, outer.momentum, outer.optimizer, share)
            else:
                outer_step(*trained, outer.lr, outer.momentum, outer.optimizer, phase=phase, period=outer.period)
        if first_buffer < len(params):
            # The model's buffers come last. This sets them to the peers' average, and leaves their momentum at zero.
            outer_step(params[first_buffer:], momentum[first_buffer:], mean[first_buffer:], 1.0, 0.0, "sgd")
        release(params, momentum)
        self.state.forget_chunk(chunk)

    def _update_residual(self, fragment: int, index: int, rank: int, theta: Floats | None, scratch: Floats) -> None:
        """Set the residual of a chunk that has averaged our contribution to what the codec lost of that contribution.

        ``theta`` holds the frozen weights. Call this before the outer step changes the chunk's global weights.
        """
        if self.residual is None:
            return
        span = self.layout.fragment(fragment).span(index)
        residual = self.residual[span]
        if theta is None:
            residual[:] = 0  # The old residual has been averaged, and the codec's new error is unknown.
            return
        x = self.contribution(index, theta, scratch, fragment=fragment)
        payload = self._packed(fragment, index, rank, x)
        # The scratch buffer holds the contribution, so decode into the residual and subtract in place.
        self._unpacked(self.codec, fragment, index, rank, payload, residual)
        np.subtract(x, residual, out=residual)
        # The model's buffers come last. They return to their true values in every round, so feeding their errors back
        # would overshoot.
        first_buffer = self.layout.parameters - self.manifest.state.buffers
        residual[max(first_buffer - span.start, 0) :] = 0

    def start(self, rule: Overlap, frozen: Floats, out: Floats, fragment: int = 0) -> None:
        """Write the weights that training continues from while a round of ``fragment`` is in flight. CPU-heavy.

        Elements of ``out`` outside the fragment are not changed.
        """
        part = self.layout.fragment(fragment)

        def start_chunk(index: int) -> None:
            span = part.span(index)
            rule.start(frozen[span], self.state.params[span], out[span])
            self._release(span, frozen, out)

        spread(start_chunk, range(part.count), 4 * self.layout.chunk)

    def abort(self, rule: Overlap, frozen: Floats, fragment: int = 0) -> list[slice]:
        """Compute the shift that undoes :meth:`start` after an aborted round, and write it into ``frozen``.
        CPU-heavy."""
        part = self.layout.fragment(fragment)

        def abort_chunk(index: int) -> None:
            span = part.span(index)
            mine = frozen[span]
            start = rule.start(mine, self.state.params[span], np.empty_like(mine))
            rule.aborted(mine, start, mine)
            self._release(span, frozen)

        spread(abort_chunk, range(part.count), 4 * self.layout.chunk, spare=1)
        return list(part.stretches())

    def adopt(self, state: GlobalState, position: Position, rank: int | None = None, *, residual: bool = False) -> None:
        """Replace the state with that of another head (a resynchronisation).

        Args:
            state: The global weights and outer momentum at that head.
            position: Its position in the chain.
            rank: The result of :func:`rank_in_force` there, if known.
            residual: Keep the residual, because the head is on our own chain. Otherwise it is set to zero.
        """
        self.state = state
        self.position = position
        self._digest = None
        self._forget_factors()
        self.rank = rank_in_force(self.manifest, self.layout, state, position) if rank is None else rank
        if self.residual is not None and not residual:
            clear(self.residual)


def rank_in_force(manifest: Manifest, layout: ChunkLayout, state: GlobalState, position: Position) -> int:
    """Return the low-rank factors' rank for rounds that build on a head, or 0 if the manifest's fixed rank applies.

    This is CPU-heavy at the end of an estimation window.
    """
    codec = manifest.codec
    head = position.head
    if not codec.window or not isinstance(layout, LowRankLayout):
        return 0
    if head.outer_step == manifest.start.head.outer_step:
        return codec.rank
    if manifest.estimates(head.outer_step):
        rank = estimate(layout, state.momentum, codec.kept)
        release(state.momentum)
        return rank
    return position.rank
