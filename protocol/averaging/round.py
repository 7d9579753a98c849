"""One round after its seal: reduce, sign, until a commit or a void roster (design: "One round", 3 and 4)."""

from __future__ import annotations

import asyncio

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.errors import PeerMisbehaved, PeerSlow, RoundVoid, TransportError
from atoll.protocol.codecs import averages_codec
from atoll.protocol.membership.bandwidth import Account
from atoll.protocol.rules.averaged_chunk import hash_chunk
from atoll.protocol.wire.control_messages import Ballot, Control, Ping, Reassign, Voided
from atoll.protocol.wire.messages import Commit, Part, Seal
from atoll.protocol.wire.transport import PeerId, Stream

from .all_reduce import PROTOCOL as REDUCE
from .all_reduce import Hello, Progress, exchange
from .contribution import Contribution, watched
from .device_encoder import Encoded
from .reassignment import Reassignment
from .reducer import Reducer
from .round_state import CHUNK_RETRY, Surroundings
from .voting import Voting


class Round(Reassignment, Voting):
    """A sealed roster on its way to a commit. ``run`` ends with the commit, or raises :class:`RoundVoid`.

    theta: this peer's frozen local parameters (float32, all of them; those of the fragment are read), or what the
    island has encoded of them; None when its weight is 0.
    """

    def __init__(
        self, around: Surroundings, seal: Seal, signature: bytes, roster_id: bytes,
        theta: NDArray[np.float32] | Encoded | None,
    ) -> None:  # fmt: skip
        super().__init__(around, seal, signature, roster_id, theta)
        self._sends: Contribution | None = None
        self._others: dict[int, bytes] = {}
        """By chunk: the hash of the newest version beside the first."""
        self._exchanges: dict[asyncio.Task[None], Progress] = {}
        self._streams: dict[int, Stream] = {}
        self._sent = self._received = 0
        self._before = around.carried() if around.carried is not None else None
        self._whole: Account | None = None

    @property
    def carried(self) -> tuple[int, int]:
        """Bytes sent and received for this round so far."""
        streams = self._streams.values()
        return (
            self._sent + sum(stream.bytes_sent for stream in streams),
            self._received + sum(stream.bytes_received for stream in streams),
        )

    def stay(self, until: float) -> None:
        """Last until that moment of ``Transport.now()`` at least, since an earlier round is in flight; before
        :meth:`run`."""
        self.ends = max(self.ends, until)

    def news(self) -> None:
        """The head is another: it may be this round's turn."""
        self._changed.pulse()

    async def run(self) -> Commit:
        """Reduce and sign. Raises :class:`RoundVoid`; all tasks have ended when it returns."""
        try:
            for part in self.seal.parts:
                self._take(part)
            self._spawn(self._ping())
            self._spawn(self._lead())
            async with asyncio.timeout(max(self.ends - self.around.transport.now(), 0)):
                commit = await self.outcome
            await self._complete(commit)
            return commit
        except TimeoutError:
            reason = f"no commit within {self.seal.deadline:.1f} s"
            if self.outcome.done() and not self.outcome.cancelled():
                reason = "the commit's chunks did not arrive in time"
            self._say_void(reason)
            raise RoundVoid(reason) from None
        except RoundVoid as void:
            self._say_void(str(void))
            raise
        except PeerMisbehaved as error:
            self._say_void(str(error))
            raise RoundVoid(str(error)) from None
        finally:
            await self._end()

    def _say_void(self, reason: str) -> None:
        self.around.messenger.post_all(self.peers, Voided(self.roster_id, reason[:200]))

    async def _end(self) -> None:
        self._over = True
        committed = self.has_commit
        # Where only the explicit end of a stream is missing, it is waited for: nobody needs it, but its lack is told.
        ending = [t for t, p in self._exchanges.items() if committed and p.whole and p.written and not t.done()]
        if ending:
            self.around.afterwards(self._see_off(ending))
        tasks = [task for task in self._tasks if task not in ending]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for reducer in self._serving.values():
            # After a commit others may still be reading their averages; after a void round nobody wants them.
            asyncio.get_running_loop().call_later(self.silence if committed else 0.0, reducer.close)
        if not self.outcome.done():
            self.outcome.cancel()

    async def _see_off(self, tasks: list[asyncio.Task[None]]) -> None:
        try:
            # An end within T of the last average, and a close within T of that.
            await asyncio.wait(tasks, timeout=2 * self.silence)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _ping(self) -> None:
        while True:
            await asyncio.sleep(self.silence / 3)
            self.around.messenger.post_all(self.peers, Ping(self.roster_id))

    # --- all-reduce

    def _own(self) -> Contribution | None:
        theta, replica = self.theta, self.around.replica
        if theta is None:
            return None
        if self._sends is None:
            sends, witness = replica.sender(theta, self.seal.fragment), self.around.witness
            self._sends = sends if witness is None else watched(sends, witness)
        return self._sends

    def _take(self, part: Part) -> None:
        """Begin to work on a part, as its reducer or as one of its contributors."""
        key = (part.first, part.count)
        self._reducer_of[key] = part.reducer
        self._progress[key] = self.around.transport.now()
        if part.reducer == self.me:
            around, cutoff = self.around, self.ends - 2 * self.silence
            reducer = Reducer(
                around.transport, self._chunks, around.replica.codec, self.seal.members, self.me, part,
                merging=self._merging, silence=self.silence, cutoff=cutoff, sink=self._hold,
                refused=self._refused,
                floor=lambda: max(self.started, around.messenger.epoch), silent=self._silent,
                witness=around.witness,
            )  # fmt: skip
            self._serving[key] = reducer
            self._work[key] = self._spawn(reducer.run(self._own()))
        else:
            progress = Progress.of(part)
            task = self._work[key] = self._spawn(self._exchange(part, progress))
            self._exchanges[task] = progress
        self._changed.pulse()

    def _hold(self, index: int, data: bytes, digest: bytes | None = None) -> None:
        """An averaged chunk is here. digest: its hash, where that is known."""
        digest = hash_chunk(data) if digest is None else digest
        self.held[digest] = data
        for first, count in self._progress:
            if first <= index < first + count:
                self._progress[(first, count)] = self.around.transport.now()
        if self.chunks[index] not in (None, digest):
            # One more than the first, and those that are proposed: a leader may have a part averaged again and again.
            other, self._others[index] = self._others.get(index, digest), digest
            if other != digest and not self._named(index, other):
                self.held.pop(other, None)
        if self.chunks[index] is None:
            self.chunks[index] = digest
            if None not in self.chunks:
                self._whole_since = self.around.transport.now()
                self._whole = self.account()
        self._changed.pulse()

    def _named(self, index: int, digest: bytes) -> bool:
        """Whether a version of a chunk stands in a body that may be committed, or is."""
        bodies = [proposal.body for proposal in self.proposals.values()]
        if self.has_commit:
            bodies.append(self.outcome.result().body)
        return any(body.chunks[index].hash == digest for body in bodies)

    def account(self) -> Account:
        """What this peer's link carried, up to the last average, or until now without it."""
        if self._whole is not None:
            return self._whole
        layout, codec = self._chunks, self.around.replica.codec
        averages = averages_codec(codec.name)
        weighed = sum(member.weight > 0 for member in self.seal.members)
        sizes = [layout.size(i) for i in range(layout.count)]
        contribution = sum(map(codec.encoded_size, sizes)) / layout.count
        average = sum(averages.average_size(size, weighed) for size in sizes) / layout.count
        here = [len(self.held[digest]) for digest in self.chunks if digest is not None]
        if here and not averages.fixed:
            average = sum(here) / len(here)
        (sent, received), load = self.carried, 1.0
        if self.around.carried is not None and self._before is not None:
            # What the link carried in this time, of all rounds together.
            own, total = sent + received, self.around.carried()
            sent, received = total[0] - self._before[0], total[1] - self._before[1]
            load = max((sent + received) / max(own, 1), 1.0)
        return Account(
            self.seal, self.me, contribution, average,
            seconds=self.around.transport.now() - self.started, sent=sent, received=received,
            whole=bool(self.chunks) and None not in self.chunks, load=load,
        )  # fmt: skip

    def _open(self, stream: Stream) -> None:
        self.around.messenger.watch(stream)
        self._streams[id(stream)] = stream

    def _shut(self, stream: Stream) -> None:
        self.around.messenger.unwatch(stream)
        if self._streams.pop(id(stream), None) is not None:
            self._sent += stream.bytes_sent
            self._received += stream.bytes_received

    async def _exchange(self, part: Part, progress: Progress) -> None:
        """Contribute to another's part until all its averages are here; reconnects as long as the round lasts."""
        around, reducer = self.around, self.peers[part.reducer]
        while True:
            stream: Stream | None = None
            try:
                stream = await around.transport.open(reducer, REDUCE, timeout=self.silence)
                self._open(stream)
                hello = Hello(self.seal, self.signature, part.first, part.count, progress.due)
                await exchange(
                    stream, hello, self.roster_id, progress, transport=around.transport, layout=self._chunks,
                    codec=around.replica.codec, members=self.seal.members, me=self.me, merging=self._merging,
                    silence=self.silence, own=self._own(), sink=self._hold,
                )  # fmt: skip
                return
            except (PeerMisbehaved, PeerSlow) as error:
                self._distrusted.add(part.reducer)
                self.faulty[reducer] = None
                self._refused(part.reducer, str(error), error.fault)
                self._changed.pulse()
                return
            except (TransportError, TimeoutError):
                if progress.whole:  # all that this peer wants, even if the end never came
                    return
            finally:
                if stream is not None:
                    self._shut(stream)
                    await stream.close()
            await asyncio.sleep(self.silence * CHUNK_RETRY)

    async def serve(self, stream: Stream, hello: Hello) -> None:
        """A member opened a reduce stream to this peer. Raises TransportError."""
        member = self.peers.index(stream.peer)
        key = (hello.first, hello.count)
        waited = self.around.transport.now() + self.silence
        # The part may be one that has just been reassigned to this peer, and the news is still under way.
        while key not in self._serving and self.around.transport.now() < waited:
            await self._changed.wait(self.silence / 4)
        reducer = self._serving.get(key)
        if reducer is None:
            # It may follow a leader that this peer does not.
            raise PeerSlow(f"part {hello.first}+{hello.count} is not this peer's, for all that it was told")
        self._open(stream)
        try:
            await reducer.accept(member, stream, hello, self.roster_id)
        finally:
            self._shut(stream)

    # --- control messages and leading

    def receive(self, peer: PeerId, message: Control) -> None:
        """A message of this roster from one of its members."""
        if peer not in self.peers:
            return
        if isinstance(message, Reassign):
            if not self._over and self._entitled(self.peers.index(peer)):
                self._reassigned(message)
        elif isinstance(message, Ballot):
            self.learn(message, peer)
            self._led = self._led or peer == self.peers[self._order[0]]
        elif isinstance(message, Voided):
            self._gone.add(self.peers.index(peer))
        self._changed.pulse()

    async def _lead(self) -> None:
        """Lead while it is this member's turn: replace silent reducers, then propose; end what cannot be won."""
        proposed_at, repeated_at = float("-inf"), self.around.transport.now()
        expected_since = repeated_at
        while not self.outcome.done():
            if self.around.transport.now() >= self.ends:
                # Timers may stand still while a machine is suspended; the round's end does not move.
                self.outcome.set_exception(RoundVoid(f"no commit within {self.seal.deadline:.1f} s"))
                return
            self._give_up_if_hopeless()
            if self._turn_at is None and self._in_turn():
                self._turn_at = self.around.transport.now()
            if self.leader() == self.me:
                now = self.around.transport.now()
                if now - repeated_at > self.silence / 2:
                    repeated_at = now
                    for message in self._given:
                        self.around.messenger.post_all(self.peers, message)
                if None in self.chunks:
                    self._replace_silent()
                elif now - proposed_at > self.silence / 2 and self._in_turn():
                    proposed_at = now
                    await self._propose()
            elif not self._expects_proposal():
                expected_since = self.around.transport.now()
            elif (waited := self.around.transport.now() - expected_since) > self._patience(1):
                self._unled = True
                if waited > self._patience(self._order.index(self.me)):
                    await self._propose()
            await self._changed.wait(self.silence / 5)
