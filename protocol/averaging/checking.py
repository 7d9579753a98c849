"""Checking: a member repeats the merge of a few chunks before it votes (docs/spec/protocol.md, Checks).

It checks a private sample as the averages arrive, every average that is suspiciously large, and those that other
members doubt. Nobody takes another member's word, and nobody waits for another member's checks.
"""

import asyncio
import contextlib
import math
from collections import Counter, defaultdict
from collections.abc import Sequence

from blake3 import blake3

from atoll.protocol.base import waits
from atoll.protocol.base.errors import (
    Fault,
    PeerMisbehaved,
    PeerSlow,
    PeerUnreachable,
    StreamClosed,
    TransportError,
    fault_of,
)
from atoll.protocol.diloco.robust import FEWEST
from atoll.protocol.rules.attestation import detach
from atoll.protocol.rules.averaged_chunk import index_of
from atoll.protocol.rules.deadline import chunk_seconds, slowest_link
from atoll.protocol.rules.pace import Course
from atoll.protocol.wire.control_messages import Doubt
from atoll.protocol.wire.messages import Body, encode
from atoll.protocol.wire.transport import PeerId

from .evidence import fetch
from .inspection.free_riding import EXAMINE_EVERY
from .inspection.magnitudes import EXCESSIVE, Screen
from .notary import Attester, Notary
from .proofs import Lie, Proof, find_lie, signed_limit
from .round_state import RoundState, chunks_of

SAMPLED = 0.1
"""The share of the averages that all members together check at random."""
SAMPLE_WAIT = 0.05
"""After the last average, a vote waits for the sample for at most this share of the time that the all-reduce took."""
MAX_DOUBTS = 2
"""The most checks that one member's doubts can cause in one round."""


class Checker:
    """Checks the reducers of one round. It exists only with ``round.robust``, in a round that has averages.

    A reducer that fails a check is added to ``state.presence.doubted``, and its averages are withdrawn.
    """

    def __init__(self, state: RoundState) -> None:
        services = state.services
        assert services.checks is not None
        self._state = state
        self._checks = services.checks
        self.notary = Notary(services.manifest, state.roster, services.signer)
        self._key = services.transport.nonce()
        """The secret from which this member's sample follows."""
        self._pending: set[bytes] = set()
        """The hashes of the averages whose checks are running."""
        self._passed: set[bytes] = set()
        self._excessive: set[bytes] = set()
        """The hashes of the averages that are too large to be signed, whatever a check says."""
        self._accusers: dict[bytes, set[int]] = {}
        """The members that doubt each average, by hash."""
        self._failed_check: dict[int, bytes] = {}
        """For each reducer that this member doubts, the hash of the average that it has named to the others."""
        self._doubts: Counter[int] = Counter()
        """Per member, the number of averages that it was the first to doubt."""
        self._turns: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """Each reducer is asked for one chunk at a time, which bounds the time that an honest one needs."""
        self._screen: Screen | None = None
        self._screening = asyncio.Lock()
        self._screened: Sequence[bytes | None] = ()
        """The last complete set of averages in which none was found too large."""

    def _evidence_seconds(self, reducer: int | None = None) -> float:
        """Return the time in which a reducer must deliver a chunk's contributions, even if all members ask at once.

        The links may be slower than stated, so it gets at least as long as the averages have taken. Without
        ``reducer``, the result holds for the slowest link that the round waits for.
        """
        state = self._state
        members = state.roster.members
        size = max(state.wire.payload_sizes(state.services.replica.codec))
        # Only two links carry the evidence, so a third member's slow link gives a liar no more time.
        upload = state.times.rate
        if reducer is not None and reducer < len(members):
            upload = max(upload, members[reducer].upload)
        sending = len(members) * chunk_seconds(size, len(members), upload)
        receiving = chunk_seconds(size, len(members), slowest_link(members[state.me : state.me + 1]))
        ideal = state.services.manifest.round.in_flight * max(sending, receiving)
        averages_took = state.averages.arrived_at - state.started
        return state.silence + max(ideal, averages_took)

    def attester(self, course: Course) -> Attester:
        """Return the attester of a partition that this peer reduces."""
        state = self._state
        auditor = state.services.manifest.audit.auditor
        readers = [*state.members, PeerId(auditor)] if auditor else state.members
        shelf = self._checks.evidence.shelf(state.roster_id, readers)
        # Only original partitions are examined for free riders. The first reducer of a reassigned one may have passed
        # contributions on, so a copy could arrive before its original.
        examined: set[int] = set()
        if course.part in state.roster.parts:
            positions = chunks_of(course.part)[::-EXAMINE_EVERY]
            examined = {course.chunk(position) for position in positions}
        return Attester(self.notary, state.me, shelf, examined, state.services.previous)

    def close(self) -> None:
        """End the round's screening, and keep the evidence for as long as others may ask."""
        state = self._state
        asked_for = state.silence
        if not state.has_commit:  # The other members may go on until the deadline.
            asked_for = max(state.ends - state.now(), state.silence)
        is_audited = state.has_commit and bool(state.services.manifest.audit.auditor)
        self._checks.evidence.retire(state.roster_id, asked_for + self._evidence_seconds(), is_audited=is_audited)
        self._screen = None

    # --- choosing what to check

    def admit(self, index: int, digest: bytes, data: bytes) -> bool:
        """Note an average with a verified attestation, and perhaps check it. Return whether its reducer is trusted."""
        state = self._state
        if digest not in state.averages.attested_by:
            _, attestation = detach(data)
            if attestation.reducer in state.presence.doubted:
                return False
            state.averages.attested_by[digest] = attestation.reducer
            if not self.notary.is_enough(self._contributors(index, data)):
                # The attested average proves this by itself, without any contributions.
                lie = find_lie(self.notary, data, [])
                assert lie is not None
                self._convict(lie, digest, data, [])
            elif digest in self._accusers or self._is_drawn(digest):
                self._start_check(index, digest, data)
        return state.averages.attested_by[digest] not in state.presence.doubted

    def _contributors(self, index: int, data: bytes) -> list[int]:
        """Return the members that an averaged chunk names as its contributors."""
        gauge = self.notary.gauge
        return gauge.inside(gauge.unpack(index, data))

    def _is_drawn(self, digest: bytes) -> bool:
        """Return whether an average is in this member's sample. One draw tells a reducer nothing about the next."""
        state = self._state
        if state.me in state.slow or len(state.members) < FEWEST:
            return False
        # All members but the slow ones and the reducer share the work: in a roster of 11, each draws 1 % of the chunks.
        checkers = len(state.members) - len(state.slow) - 1
        chance = SAMPLED / checkers
        draw = int.from_bytes(blake3(self._key + digest).digest(4), "big")
        return draw < chance * 2**32

    def hear_doubt(self, accuser: int, digest: bytes) -> None:
        """Check an average that another member doubts, now or when it arrives."""
        state = self._state
        if not self._checks.is_credible(state.peers[accuser], state.roster.base.height):
            return
        if digest not in self._accusers:  # Joining another member's doubt causes no further check.
            self._doubts[accuser] += 1
        if self._doubts[accuser] > MAX_DOUBTS or digest in self._passed:
            return
        self._accusers.setdefault(digest, set()).add(accuser)
        data = state.averages.held.get(digest)
        if data is not None and digest in state.averages.attested_by:
            self._start_check(index_of(data), digest, data)

    async def screen_when_whole(self) -> None:
        """Screen each complete set of averages, until the round has an outcome."""
        state = self._state
        while not state.outcome.done():
            if not state.reducing and not self.is_screened():
                await self._screen_all([digest for digest in state.averages.chunks if digest is not None])
            else:
                await state.changed.wait(state.silence)

    def is_screened(self) -> bool:
        """Return whether none of the averages that this peer would propose is too large to be believed."""
        return self._screened == self._state.averages.chunks

    async def _screen_all(self, digests: list[bytes]) -> None:
        """Check the suspiciously large ones among a complete set of averages, until none is left."""
        state = self._state
        if self._screen is None:
            self._screen = Screen(self.notary.gauge, state.me, state.contribution())
        screen = self._screen
        while digests != self._screened and not state.outcome.done():
            averages = {
                index: (digest, state.averages.held[digest])
                for index, digest in enumerate(digests)
                if state.averages.attested_by[digest] not in state.presence.doubted
            }
            async with self._screening:
                index = await state.services.transport.offload(screen.most_suspicious, averages)
                if index is None:
                    measured = [digest for digest, _ in averages.values()]
                    self._abstain(await state.services.transport.offload(screen.excessive, measured))
                    if digests == state.averages.chunks:
                        self._screened = digests
                        state.changed.pulse()
                    return
            # The lock is free meanwhile, so withheld evidence does not hold up a proposal that replaces the suspect.
            suspect, data = averages[index]
            self._start_check(index, suspect, data, is_needed=True)
            await self._until_checked([suspect])
            if suspect in self._passed or state.averages.attested_by[suspect] == state.me:
                async with self._screening:
                    screen.believe(suspect)

    def _abstain(self, digests: list[bytes]) -> None:
        """Never sign these excessive averages, and warn of that once in a round."""
        state = self._state
        if digests and not self._excessive:
            message = (
                f"this peer does not vote in this round: an average is over {EXCESSIVE:.0f} times as "
                "large as its own update. Either most contributors have diverged or are dishonest, or its learning "
                "rate is far below theirs"
            )
            state.services.events("warning", message=message)
        self._excessive.update(digests)

    def abstains(self) -> bool:
        """Return whether one of the averages that this member holds is too large for it to sign."""
        return not self._excessive.isdisjoint(self._state.averages.chunks)

    async def _until_checked(self, digests: Sequence[bytes]) -> None:
        while not self._pending.isdisjoint(digests) and not self._state.outcome.done():
            await self._state.changed.wait(self._state.silence)

    # --- the verdict on a proposal

    async def verify(self, body: Body) -> None:
        """Verify the attestations of the chunks that were fetched for a body. Raises :class:`PeerMisbehaved`."""
        for index, entry in enumerate(body.chunks):
            if entry.hash not in self._state.averages.attested_by:
                data = self._state.averages.held[entry.hash]
                await self._state.services.transport.offload(self.notary.verify, data)
                self.admit(index, entry.hash, data)

    def is_acceptable(self, body: Body) -> bool:
        """Return whether every average of a body comes from a reducer that was assigned to it and is not doubted."""
        state = self._state
        assigned = {
            (partition.reducer, index)
            for partition in (*state.roster.parts, *state.reassigned)
            if partition.reducer not in state.presence.doubted
            for index in chunks_of(partition)
        }
        attested_by = state.averages.attested_by
        return all((attested_by.get(entry.hash), index) in assigned for index, entry in enumerate(body.chunks))

    async def passes(self, body: Body) -> bool:
        """Finish the checks of an acceptable body's averages, and return whether this member may sign it."""
        state = self._state
        digests = [entry.hash for entry in body.chunks]
        await self._screen_all(digests)
        # The random sample may delay the vote only briefly, and its checks go on afterwards.
        sample_ends = state.averages.arrived_at + SAMPLE_WAIT * (state.averages.whole_since - state.started)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(sample_ends - state.now(), 0)):
                await self._until_checked(digests)
        # The check of an average that another member doubts must finish.
        while doubted := self._pending.intersection(self._accusers, digests):
            await self._until_checked(list(doubted))
            if state.outcome.done():
                return False
        return self.is_acceptable(body) and self._excessive.isdisjoint(digests)

    # --- one check

    def _start_check(self, index: int, digest: bytes, data: bytes, *, is_needed: bool = False) -> None:
        """Start a check, which may outlast the round. Otherwise a liar would only have to answer late.

        ``is_needed`` says that the average is suspiciously large, and must not be signed unchecked.
        """
        state = self._state
        is_own = state.averages.attested_by[digest] == state.me
        if is_own or digest in self._pending or digest in self._passed or state.is_over:
            return
        self._pending.add(digest)
        state.services.spawn_cleanup(self._check(index, digest, data, is_needed))

    async def _check(self, index: int, digest: bytes, data: bytes, is_needed: bool) -> None:
        """Fetch the contributions to an average from its reducer, and repeat the merge."""
        state = self._state
        reducer = state.averages.attested_by[digest]
        try:
            async with self._turns[reducer]:
                if reducer in state.presence.doubted or state.outcome.done():
                    return
                signed = await self._fetch(reducer, digest, len(self._contributors(index, data)))
                if signed is None:
                    return
                lie = await state.services.transport.offload(find_lie, self.notary, data, signed)
                if lie is None:
                    self._pass(digest)
                else:
                    self._convict(lie, digest, data, signed)
        except TransportError as error:
            self._checks.on_fault(state.peers[reducer])
            # A reducer that has died leaves its finished averages in the round, unless there is a reason to doubt them.
            if is_needed or digest in self._accusers or not isinstance(error, PeerUnreachable):
                self._doubt(digest, f"the check of chunk {index} failed: {error}", fault_of(error))
        finally:
            self._pending.discard(digest)
            state.changed.pulse()

    async def _fetch(self, reducer: int, digest: bytes, frames: int) -> list[bytes] | None:
        """Return the signed contributions to an average, or None if this process has stalled and the round is over.

        Raises:
            PeerUnreachable: The reducer has fallen silent.
            PeerSlow: It has not delivered them in time.
            PeerMisbehaved: It has sent too much.
        """
        state = self._state
        services = state.services
        began = state.now()
        if not frames:
            return []
        asking = asyncio.get_running_loop().create_task(self._ask(reducer, digest, frames))
        try:
            while True:
                done, _ = await asyncio.wait([asking], timeout=waits.RETRY(state.silence))
                if done:
                    return asking.result()
                if state.outcome.done() and services.messenger.epoch > began:
                    return None
                self._raise_if_overdue(reducer, began)
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    def _raise_if_overdue(self, reducer: int, asked_at: float) -> None:
        """Raise :class:`PeerUnreachable` or :class:`PeerSlow` if the wait for a reducer's evidence is over."""
        state = self._state
        # Averages that are still arriving share the links with the evidence.
        since = state.after_stall(max(asked_at, state.averages.arrived_at))
        patience = self._evidence_seconds(reducer)
        is_late = state.now() > since + patience
        has_left = reducer in state.presence.gone and state.now() > since + state.silence
        is_gone = has_left or state.presence.silent_for(reducer) > state.silence
        # Members send no pings after the round, so silence then counts only once the evidence is late too.
        if is_gone and (is_late or not state.outcome.done()):
            raise PeerUnreachable(f"nothing from its reducer in {state.silence:.1f} s")
        if is_late:
            raise PeerSlow(f"no evidence in {patience:.1f} s")

    async def _ask(self, reducer: int, digest: bytes, frames: int) -> list[bytes]:
        """Request the evidence again and again until it arrives. :meth:`_fetch` limits the time."""
        state = self._state
        longest = state.wire.longest(state.services.replica.codec)
        limit = max(signed_limit(codec, size, state.merging) for codec, size in longest)
        limit += self.notary.coefficient_size
        peer = state.peers[reducer]
        refused_since = math.inf
        while True:
            has_left = reducer in state.presence.gone
            try:
                return await fetch(
                    state.services.transport, peer, state.roster_id + digest, frames, limit, state.silence
                )
            except PeerMisbehaved:
                raise
            except (TransportError, TimeoutError) as error:
                # A reducer that has left the round still delivers, unless it has restarted and lost the evidence.
                if has_left and not state.outcome.done():
                    raise PeerUnreachable("its reducer has left the round") from None
                now = state.now()
                refused_since = min(refused_since, now) if isinstance(error, StreamClosed) else math.inf
                if now - refused_since > state.silence:
                    # It answers, so its link is not the cause, and more time would not help.
                    raise PeerSlow(f"it has closed every request for evidence for {state.silence:.1f} s") from None
                await asyncio.sleep(waits.RETRY(state.silence))

    def _pass(self, digest: bytes) -> None:
        """Record that an average is correct, so that any doubts about it were false."""
        state = self._state
        self._passed.add(digest)
        for accuser in sorted(self._accusers.pop(digest, ())):
            commits = self._checks.discredit(state.peers[accuser], state.roster.base.height)
            reason = f"doubts a correct average of round {state.roster.round}, and is ignored for {commits} commits"
            state.services.events("warning", message=f"{state.peers[accuser]} {reason}")

    def _convict(self, lie: Lie, digest: bytes, data: bytes, signed: list[bytes]) -> None:
        """Record the proof of a false average, and give up on its reducer."""
        self._checks.convict(lie, encode(Proof(self._state.roster, data, signed)))
        self._doubt(digest, lie.reason, Fault.HOSTILE)

    def _doubt(self, digest: bytes, reason: str, fault: Fault) -> None:
        """Give up all averages of the reducer that has failed a check, so that its partitions are reassigned."""
        state = self._state
        reducer = state.averages.attested_by[digest]
        state.log_refusal(reducer, reason, fault)
        state.presence.doubted.add(reducer)
        self._failed_check[reducer] = digest
        state.faults.distrusted.add(reducer)
        state.faults.failed[state.peers[reducer]] = None
        if state.outcome.done():
            return
        if fault is Fault.HOSTILE or digest not in self._accusers:
            state.services.messenger.post_all(state.members, Doubt(state.roster_id, digest))
        state.averages.withdraw(state.presence.doubted)
        state.changed.pulse()

    def repeat_doubts(self, body: Body) -> None:
        """Name an average of each doubted reducer that has left, if a proposal lacks the one whose check has failed.

        That chunk may have been reassigned before it reached the leader, who then cannot repeat the check. It would
        keep proposing the reducer's other averages, which this member never signs.
        """
        state = self._state
        proposed = [entry.hash for entry in body.chunks]
        for reducer, failed in self._failed_check.items():
            suspects = [digest for digest in proposed if state.averages.attested_by.get(digest) == reducer]
            # A reducer that is still there could pass the check of another average, which would discredit us.
            if suspects and failed not in suspects and reducer in state.presence.gone:
                self._failed_check[reducer] = suspects[0]
                state.services.messenger.post_all(state.members, Doubt(state.roster_id, suspects[0]))
