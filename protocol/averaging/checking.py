"""Checking: a member repeats the merge of a few chunks before it votes (docs/spec/protocol.md, Checks).

It checks a private sample as the averages arrive, every average that is suspiciously large, and those that other
members doubt. Nobody takes another member's word, and nobody waits for another member's checks.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Sequence

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from atoll.protocol.base import waits
from atoll.protocol.base.errors import Fault, PeerMisbehaved, PeerSlow, PeerUnreachable, TransportError, fault_of
from atoll.protocol.diloco.robust import FEWEST
from atoll.protocol.rules.attestation import detach
from atoll.protocol.rules.averaged_chunk import index_of
from atoll.protocol.rules.deadline import chunk_seconds, slowest_link
from atoll.protocol.rules.pace import Course
from atoll.protocol.wire.control_messages import Doubt
from atoll.protocol.wire.messages import Body, Seal, encode

from .checks import Checks
from .device_encoder import Encoded
from .evidence import fetch
from .free_riding import EVERY
from .magnitudes import EXCESSIVE, Screen
from .notary import Attester, Notary
from .proofs import Proof, find_lie, signed_limit
from .round_state import RoundState, Surroundings

SAMPLED = 0.1
"""The share of the chunks that all members together draw."""
SAMPLE_WAIT = 0.05
"""After the last average, a vote waits for the sample for at most this share of the time that the all-reduce took."""
MAX_DOUBTS = 2
"""The most checks that one member's doubts can cause in one round."""


class Checking(RoundState):
    """The part of :class:`.round.Round` that checks the reducers. It does nothing without ``round.check``."""

    def __init__(
        self, around: Surroundings, seal: Seal, signature: bytes, roster_id: bytes,
        theta: NDArray[np.float32] | Encoded | None,
    ) -> None:  # fmt: skip
        super().__init__(around, seal, signature, roster_id, theta)
        is_checked = around.manifest.round.is_checked and bool(seal.parts)
        self._notary = Notary(around.manifest, self.seal, around.signer) if is_checked else None
        self._key = around.transport.nonce() if is_checked else b""
        """The secret from which this member's sample follows."""
        self._attested_by: dict[bytes, int] = {}
        """The reducer of each average that has arrived, by hash."""
        self._pending: set[bytes] = set()
        self._passed: set[bytes] = set()
        self._excessive: set[bytes] = set()
        self._accusers: dict[bytes, set[int]] = {}
        self._doubts: Counter[int] = Counter()
        self._turns: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """Each reducer is asked for one chunk at a time, which bounds the time that an honest one needs."""
        self._screen: Screen | None = None
        self._screening = asyncio.Lock()
        self._screened: Sequence[bytes | None] = ()
        """The last complete set of averages in which none was found too large."""

    @property
    def _checks(self) -> Checks:
        assert self.around.checks is not None
        return self.around.checks

    def _evidence_seconds(self) -> float:
        """Return the time in which a reducer must deliver a chunk's contributions, even if all members ask at once.

        The links may be slower than stated, so it gets at least as long as the averages have taken.
        """
        count, rate = len(self.members), self.times.rate
        if self.me in self._slow:
            rate = min(rate, slowest_link([self.seal.members[self.me]]))
        size = self.around.replica.codec.encoded_size(max(map(self._chunks.size, range(self._chunks.count))))
        ideal = self.around.manifest.round.in_flight * count * chunk_seconds(size, count, rate)
        return self.silence + max(ideal, self._held_at - self.started)

    def _attester(self, course: Course) -> Attester | None:
        """Return what attests the averages of a partition that this peer reduces."""
        if self._notary is None:
            return None
        part, shelf = course.part, self._checks.evidence.shelf(self.roster_id, self.members)
        # The first reducer of a reassigned partition may have passed contributions on, so a copy could arrive first.
        positions = range(part.first + part.count - 1, part.first - 1, -EVERY) if part in self.seal.parts else ()
        return Attester(self._notary, self.me, shelf, set(map(course.chunk, positions)), self.around.previous)

    def _end_checks(self) -> None:
        """Keep the evidence for as long as others may ask."""
        if self._notary is None:
            return
        left = self.silence if self.has_commit else max(self.ends - self.around.transport.now(), self.silence)
        self._checks.evidence.retire(self.roster_id, left + self._evidence_seconds())
        self._screen = None

    # --- choosing what to check

    def _admit(self, index: int, digest: bytes, data: bytes) -> bool:
        """Note an average with a verified attestation, and perhaps check it. Return whether its reducer is trusted."""
        if self._notary is None:
            return True
        if digest not in self._attested_by:
            reducer = detach(data)[1].reducer
            if reducer in self._doubted:
                return False
            self._attested_by[digest], gauge = reducer, self._notary.gauge
            if not self._notary.is_enough(gauge.inside(gauge.unpack(index, data))):
                lie = find_lie(self._notary, data, [])
                assert lie is not None
                self._checks.convict(lie, encode(Proof(self.seal, data, [])))
                self._doubt(digest, lie.reason, Fault.HOSTILE)
            elif digest in self._accusers or self._is_drawn(digest):
                self._start_check(index, digest, data)
        return self._attested_by[digest] not in self._doubted

    def _is_drawn(self, digest: bytes) -> bool:
        """Return whether an average is in this member's sample. One draw tells a reducer nothing about the next."""
        if self.me in self._slow or len(self.members) < FEWEST:
            return False
        chance = SAMPLED / (len(self.members) - len(self._slow) - 1)
        return int.from_bytes(blake3(self._key + digest).digest(4), "big") < chance * 2**32

    def _hear_doubt(self, accuser: int, digest: bytes) -> None:
        """Check an average that another member doubts, now or when it arrives."""
        if self._notary is None or not self._checks.is_credible(self.peers[accuser], self.seal.base.height):
            return
        self._doubts[accuser] += digest not in self._accusers
        if self._doubts[accuser] <= MAX_DOUBTS and digest not in self._passed:
            self._accusers.setdefault(digest, set()).add(accuser)
            if digest in self._attested_by and (data := self.held.get(digest)) is not None:
                self._start_check(index_of(data), digest, data)

    async def _screen_when_whole(self) -> None:
        while not self.outcome.done():
            if None not in self.chunks and not self._is_screened():
                await self._screen_all([digest for digest in self.chunks if digest is not None])
            else:
                await self._changed.wait(self.silence)

    def _is_screened(self) -> bool:
        """Return whether none of the averages that this peer would propose is too large to be believed."""
        return self._notary is None or self._screened == self.chunks

    async def _screen_all(self, digests: list[bytes]) -> None:
        """Check the suspiciously large ones among a complete set of averages, until none is left."""
        assert self._notary is not None
        async with self._screening:
            if self._screen is None:
                self._screen = Screen(self._notary.gauge, self.me, self._sender())
            screen = self._screen
            while digests != self._screened and not self.outcome.done():
                averages = {
                    index: (digest, self.held[digest])
                    for index, digest in enumerate(digests)
                    if self._attested_by[digest] not in self._doubted
                }
                index = await self.around.transport.offload(screen.most_suspicious, averages)
                if index is None:
                    self._abstain(
                        await self.around.transport.offload(screen.excessive, [d for d, _ in averages.values()])
                    )
                    if digests == self.chunks:
                        self._screened = digests
                        self._changed.pulse()
                    return
                self._start_check(index, *averages[index], is_needed=True)
                await self._until_checked([digests[index]])
                if digests[index] in self._passed or self._attested_by[digests[index]] == self.me:
                    screen.believe(digests[index])

    def _abstain(self, digests: list[bytes]) -> None:
        if digests and not self._excessive:
            message = (
                f"this peer does not vote in round {self.seal.round}: an average is over {EXCESSIVE:.0f} times as "
                "large as its own update. Either most contributors have diverged or are dishonest, or its learning "
                "rate is far below theirs"
            )
            self.around.events("warning", message=message)
        self._excessive.update(digests)

    async def _until_checked(self, digests: Sequence[bytes]) -> None:
        while not self._pending.isdisjoint(digests) and not self.outcome.done():
            await self._changed.wait(self.silence)

    # --- the verdict on a proposal

    async def _verify(self, body: Body) -> None:
        """Verify the attestations of the chunks that were fetched for a body. Raises :class:`PeerMisbehaved`."""
        assert self._notary is not None
        for index, entry in enumerate(body.chunks):
            if entry.hash not in self._attested_by:
                data = self.held[entry.hash]
                await self.around.transport.offload(self._notary.verify, data)
                self._admit(index, entry.hash, data)

    def _is_acceptable(self, body: Body) -> bool:
        """Return whether every average of a body comes from a reducer that was assigned to it and is not doubted."""
        assigned = {
            (part.reducer, index)
            for part in (*self.seal.parts, *self._moved)
            if part.reducer not in self._doubted
            for index in range(part.first, part.first + part.count)
        }
        return all((self._attested_by.get(entry.hash), index) in assigned for index, entry in enumerate(body.chunks))

    async def _passes(self, body: Body) -> bool:
        """Finish the checks of an acceptable body's averages, and return whether this member may sign it."""
        digests = [entry.hash for entry in body.chunks]
        await self._screen_all(digests)
        wait = SAMPLE_WAIT * (self._whole_since - self.started)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(self._held_at + wait - self.around.transport.now(), 0)):
                await self._until_checked(digests)
        while doubted := self._pending.intersection(self._accusers, digests):
            await self._until_checked(list(doubted))
            if self.outcome.done():
                return False
        return self._is_acceptable(body) and self._excessive.isdisjoint(digests)

    # --- one check

    def _start_check(self, index: int, digest: bytes, data: bytes, *, is_needed: bool = False) -> None:
        """Start a check, which may outlast the round. Otherwise a liar would only have to answer late."""
        if self._attested_by[digest] != self.me and digest not in self._pending | self._passed and not self._over:
            self._pending.add(digest)
            self.around.afterwards(self._check(index, digest, data, is_needed))

    async def _check(self, index: int, digest: bytes, data: bytes, is_needed: bool) -> None:
        assert self._notary is not None
        reducer, gauge = self._attested_by[digest], self._notary.gauge
        try:
            async with self._turns[reducer]:
                if reducer in self._doubted or self.outcome.done():
                    return
                signed = await self._fetch(reducer, digest, len(gauge.inside(gauge.unpack(index, data))))
                if signed is None:
                    return
                lie = await self.around.transport.offload(find_lie, self._notary, data, signed)
                if lie is None:
                    self._pass(digest)
                else:
                    self._checks.convict(lie, encode(Proof(self.seal, data, signed)))
                    self._doubt(digest, lie.reason, Fault.HOSTILE)
        except TransportError as error:
            self._checks.on_fault(self.peers[reducer])
            # A reducer that has died leaves its finished averages in the round, unless there is a reason to doubt them.
            if is_needed or digest in self._accusers or not isinstance(error, PeerUnreachable):
                self._doubt(digest, f"the check of chunk {index} failed: {error}", fault_of(error))
        finally:
            self._pending.discard(digest)
            self._changed.pulse()

    async def _fetch(self, reducer: int, digest: bytes, frames: int) -> list[bytes] | None:
        """Return the signed contributions to an average, or None if this process has stalled and the round is over.

        Raises:
            PeerUnreachable: The reducer has fallen silent.
            PeerSlow: It has not delivered them in time.
            PeerMisbehaved: It has sent too much.
        """
        around, began = self.around, self.around.transport.now()
        if not frames:
            return []
        asking = asyncio.get_running_loop().create_task(self._ask(reducer, digest, frames))
        try:
            while not (await asyncio.wait([asking], timeout=waits.RETRY(self.silence)))[0]:
                if self.outcome.done() and around.messenger.epoch > began:
                    return None
                # Averages that are still arriving share the links with the evidence.
                since, patience = max(began, self._held_at, around.messenger.epoch), self._evidence_seconds()
                is_late = around.transport.now() > since + patience
                is_gone = reducer in self._gone and around.transport.now() > since + self.silence
                if (is_gone or self._silent(reducer) > self.silence) and (is_late or not self.outcome.done()):
                    raise PeerUnreachable(f"nothing from its reducer in {self.silence:.1f} s")
                if is_late:
                    raise PeerSlow(f"no evidence in {patience:.1f} s")
            return asking.result()
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    async def _ask(self, reducer: int, digest: bytes, frames: int) -> list[bytes]:
        limit = signed_limit(self.around.replica.codec, self._chunks.chunk, self._merging)
        peer = self.peers[reducer]
        while True:
            has_left = reducer in self._gone
            try:
                return await fetch(self.around.transport, peer, self.roster_id + digest, frames, limit, self.silence)
            except PeerMisbehaved:
                raise
            except (TransportError, TimeoutError):
                # A reducer that has left the round still delivers, unless it has restarted and lost the evidence.
                if has_left and not self.outcome.done():
                    raise PeerUnreachable("its reducer has left the round") from None
                await asyncio.sleep(waits.RETRY(self.silence))

    def _pass(self, digest: bytes) -> None:
        self._passed.add(digest)
        for accuser in sorted(self._accusers.pop(digest, ())):
            commits = self._checks.discredit(self.peers[accuser], self.seal.base.height)
            reason = f"doubts a correct average of round {self.seal.round}, and is ignored for {commits} commits"
            self.around.events("warning", message=f"{self.peers[accuser]} {reason}")

    def _doubt(self, digest: bytes, reason: str, fault: Fault) -> None:
        """Give up all averages of the reducer that has failed a check, so that its partitions are reassigned."""
        reducer = self._attested_by[digest]
        self._refused(reducer, reason, fault)
        self._doubted.add(reducer)
        self._distrusted.add(reducer)
        self.failed_reducers[self.peers[reducer]] = None
        if self.outcome.done():
            return
        if fault is Fault.HOSTILE or digest not in self._accusers:
            self.around.messenger.post_all(self.members, Doubt(self.roster_id, digest))
        for index, held in enumerate(self.chunks):
            if held is not None and self._attested_by[held] == reducer:
                other = self._others.pop(index, None)
                is_usable = other is not None and other in self.held and self._attested_by[other] not in self._doubted
                self.chunks[index] = other if is_usable else None
        self._changed.pulse()
