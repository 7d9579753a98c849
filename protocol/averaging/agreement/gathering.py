"""Gathering: a member gets the averages that a proposal or a commit names, and that it does not hold yet.

It waits for the reducers while they are about to deliver, and then fetches the rest by hash from other members.
"""

import asyncio
from collections.abc import Mapping, Sequence
from functools import cached_property

from atoll.protocol.averaging.reducing.partition_work import PartitionWork
from atoll.protocol.averaging.round_state import RoundState
from atoll.protocol.base import waits
from atoll.protocol.base.errors import TransportError
from atoll.protocol.rules.averaged_chunk import check_all
from atoll.protocol.rules.deadline import ASSUMED, SLOWEST, encoded_size
from atoll.protocol.wire.messages import Body, Commit, Partition
from atoll.protocol.wire.transport import PeerId


class Gatherer:
    """Obtains the missing averages of one round."""

    def __init__(self, state: RoundState, work: PartitionWork) -> None:
        self._state = state
        self._work = work

    async def gather(self, body: Body, votes: Mapping[int, bytes], *, is_committed: bool = False) -> None:
        """Obtain and validate every chunk of ``body``.

        Args:
            body: A proposed or committed body.
            votes: Its votes by member, to which more may be added meanwhile.
            is_committed: Whether the chunks are needed to apply a commit, rather than to vote.

        Raises:
            PeerMisbehaved: A chunk is not valid.
        """
        state = self._state
        services = state.services
        began = state.now()
        while missing := [index for index, entry in enumerate(body.chunks) if entry.hash not in state.averages.held]:
            if state.is_paced and state.has_commit and not is_committed:
                return  # Our vote is not needed any more, and a slow link must not fetch the chunks twice.
            if self._are_coming(missing, began):
                await state.changed.wait(waits.RETRY(state.silence))
                continue
            donors = self._donors(list(votes))
            # The download ends only with its last chunk, which must not wait in a slow uplink.
            delays = {state.peers[member]: waits.REPEAT(state.silence) for member in state.slow}
            if is_committed and state.me in state.slow:
                self._work.cancel()  # Its reduce streams would bring the same chunks a second time.
            try:
                fetched = await services.fetch(body, donors, state.averages.held.get, delays)
                for entry, data in zip(body.chunks, fetched, strict=True):
                    state.averages.held[entry.hash] = data
            except TransportError:
                await state.changed.wait(waits.RETRY(state.silence))
        chunks = [state.averages.held[entry.hash] for entry in body.chunks]
        codec = services.replica.codec
        await services.transport.offload(check_all, body, chunks, services.layout, codec, services.manifest.merging)

    async def complete(self, commit: Commit, votes: Mapping[int, bytes]) -> None:
        """Obtain all chunks of a commit, within the round's deadline plus one failure timeout."""
        state = self._state
        limit = max(state.ends - state.now(), 0) + state.silence
        if state.me in state.slow:  # The deadline does not allow for its link.
            limit += 2 * self._download_seconds
        async with asyncio.timeout(limit):
            await self.gather(commit.body, votes, is_committed=True)

    def _donors(self, voters: Sequence[int]) -> list[PeerId]:
        """Return the members to fetch from. Voters come first, because a member signs only what it holds.

        A member that has gone on to later rounds says that it has left this one, but still serves its commit's chunks.
        """
        state = self._state
        others = [member for member in range(len(state.members)) if member not in voters]
        is_donor = state.presence.is_heard if state.has_commit else state.presence.is_alive
        return [state.peers[member] for member in [*voters, *others] if member != state.me and is_donor(member)]

    def _are_coming(self, missing: list[int], since: float) -> bool:
        """Return whether reducers are about to send the chunks that have been ``missing`` since the time ``since``."""
        state = self._state
        if any(state.averages.chunks[index] is not None for index in missing):
            return False  # Its reducer has already sent another version of that chunk.
        parts = self._work.parts()
        patience = waits.REPEAT(state.silence)
        # A large reducer can propose long before its averages have left, and fetching them would double its traffic.
        is_on_time = state.now() < state.started + 1.5 * state.times.ideal
        is_vote_optional = state.is_paced and (state.has_commit or state.me in state.slow)
        if is_on_time or is_vote_optional:
            # This member lets its streams finish for as long as they deliver.
            parts = self._work.unfinished()
            if state.has_commit and self._work.deferred:
                # A reducer that has left the round does not answer a deferred stream, so only one that delivers counts.
                parts = [partition for partition in parts if self._delivers(partition)]
            since = max(since, state.averages.arrived_at)
            # Allow twice the time in which one chunk arrives on each of the streams, which share the link.
            patience += 2 * len(parts) * self._download_seconds / len(state.averages.chunks)
        if not parts:
            return False
        if not all(state.is_trusted(partition.reducer) for partition in parts):
            return False
        return state.now() - since < patience

    def _delivers(self, partition: Partition) -> bool:
        """Return whether a partition lacks averages, and its stream either was never deferred or has brought one."""
        chunks = self._state.averages.chunks[partition.first : partition.first + partition.count]
        return None in chunks and (partition.first not in self._work.deferred or any(chunks))

    @cached_property
    def _download_seconds(self) -> float:
        """The ideal time in which this member receives all averages. The reducers' uplinks may be the limit."""
        state = self._state
        size = encoded_size(state.wire, state.services.manifest.codec.format, state.roster.members)
        rate = state.roster.members[state.me].download or ASSUMED
        return max(size / max(rate, SLOWEST), state.times.ideal)
