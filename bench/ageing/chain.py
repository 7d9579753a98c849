"""Makes the valid, signed commits of a swarm whose members come and go."""

import multiprocessing
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray
from tests.support.partitions import split_parts

from atoll.protocol.averaging.replica import Replica
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.attestation import Attestation, average_bytes
from atoll.protocol.rules.averaged_chunk import ATTESTED, hash_chunk, pack
from atoll.protocol.rules.commits import make_body, votes_needed
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import ChunkEntry, Commit, Member, Roster, Vote, decode, encode, hash_of, vote_bytes

from .new_run import CONTEXT, INNER_STEPS, MEMBERS, UNITS

NEWCOMER_EVERY = 10
"""The commits after which a new identity replaces a random member."""
UPLOAD = 2.5e6
DOWNLOAD = 12.5e6
NONCE = bytes(16)


def commits_of(manifest_file: Path, initial: GlobalState, count: int) -> Iterator[tuple[Commit, list[bytes]]]:
    """Yield a chain's commits with their averaged chunks. Another process makes them, while this one stores them."""
    context = multiprocessing.get_context("spawn")
    receiver, sender = context.Pipe(duplex=False)
    maker = context.Process(target=_send_commits, args=(manifest_file, initial.params.copy(), count, sender))
    maker.start()
    sender.close()
    try:
        for _ in range(count):
            commit, chunks = receiver.recv()
            yield decode(commit, Commit), chunks
    finally:
        maker.kill()
        maker.join()
        receiver.close()


def _send_commits(manifest_file: Path, params: NDArray[np.float32], count: int, sender: Connection) -> None:
    manifest = Manifest.load(manifest_file)
    chain = Chain(manifest, GlobalState.fresh(manifest.layout, params))
    for _ in range(count):
        commit, chunks = chain.extend()
        sender.send((encode(commit), chunks))


class Chain:
    """A run's chain, which :meth:`extend` lengthens by one commit. The averages are noise."""

    def __init__(self, manifest: Manifest, initial: GlobalState) -> None:
        self._manifest = manifest
        self._random = np.random.default_rng(1)
        self._replica = Replica(manifest, manifest.layout, get_codec(manifest.codec.format), initial, manifest.start)
        self._signers = [self._newcomer() for _ in range(MEMBERS)]
        self._with_samples: set[str] = set()
        self._parts = split_parts([(True, UPLOAD, DOWNLOAD)] * MEMBERS, manifest.layout.count)

    def _newcomer(self) -> Ed25519Signer:
        return Ed25519Signer.from_seed(self._random.bytes(32))

    def extend(self) -> tuple[Commit, list[bytes]]:
        """Apply a new commit, and return it with its averaged chunks. The first one only grants leases."""
        manifest = self._manifest
        parent = self._replica.position
        if parent.head.height % NEWCOMER_EVERY == NEWCOMER_EVERY - 1:
            self._signers[self._random.integers(MEMBERS)] = self._newcomer()

        seal = self._roster()
        contributors = [number for number, member in enumerate(seal.members) if member.weight]
        chunks = []
        for part in seal.parts:
            for index in range(part.first, part.first + part.count):
                chunks.append(self._average(seal, index, part.reducer, contributors))
        entries = [ChunkEntry(hash_chunk(chunk), bitmap(contributors, MEMBERS)) for chunk in chunks]
        clipped = bytes(MEMBERS) if manifest.round.robust else b""
        state = self._replica.state.digest()
        body = make_body(seal, hash_of(seal), parent, state, entries, manifest, manifest.layout, clipped)

        commit_id = hash_of(body)
        voters = self._signers[: votes_needed(seal, manifest)]
        votes = [Vote(number, signer.sign(vote_bytes(commit_id))) for number, signer in enumerate(voters)]
        self._replica.apply(body, commit_id, chunks)
        self._with_samples = {member.peer for member in seal.members}
        return Commit(body, votes), chunks

    def _member(self, peer: str) -> Member:
        if peer in self._with_samples:
            return Member(peer, NONCE, UNITS * CONTEXT, INNER_STEPS, UNITS, UPLOAD, DOWNLOAD, True)
        return Member(peer, NONCE, 0, 0, self._manifest.round.first_lease, UPLOAD, DOWNLOAD, True)

    def _roster(self) -> Roster:
        manifest = self._manifest
        head = self._replica.position.head
        members = [self._member(signer.peer_id) for signer in self._signers]
        is_for_leases = not self._with_samples
        parts = [] if is_for_leases else self._parts
        deadline = deadline_seconds(members, manifest.layout.wire(0, 0), manifest.codec.format, manifest.round.silence)
        coordinator = members[0].peer
        return Roster(
            manifest.run_id, head.round + 1, 0, head, coordinator, NONCE, members, parts, is_for_leases, deadline
        )

    def _average(self, seal: Roster, index: int, reducer: int, contributors: list[int]) -> bytes:
        manifest = self._manifest
        mean = 1e-3 * self._random.standard_normal(manifest.layout.size(index), np.float32)
        weight = manifest.merging.total(seal.members, contributors)
        clipped = bytes(len(contributors)) if manifest.round.robust else None
        chunk = pack(index, bitmap(contributors, MEMBERS), weight, self._replica.averages.encode(mean), None, clipped)
        if not manifest.round.robust:
            return chunk
        chunk = bytes([chunk[0] + ATTESTED]) + chunk[1:]
        inputs = self._random.bytes(32)  # Only the members of a round can check this hash of its contributions.
        signature = self._signers[reducer].sign(average_bytes(hash_of(seal), blake3(chunk).digest(), inputs, b""))
        return chunk + Attestation(reducer, inputs, b"", signature).trailer()
