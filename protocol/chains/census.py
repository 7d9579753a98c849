"""Reads the peer records of each chain, and tells who holds which stage and what the run lacks."""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.connection import can_connect
from atoll.protocol.wire.peer_records import BUCKETS, Record, Verifier, dht_key, open_record
from atoll.protocol.wire.transport import Transport

FRESH = 25.0
"""Seconds within which a running peer renews its record."""
LOADING = ("starting", "joining")
"""The states of a node that has chosen its stage but cannot compute yet."""
COMPUTING = ("training", "averaging", "waiting", "finished")
"""The states of a node that can be in a lane."""


def is_apart(manifest: Manifest, one: int, other: int) -> bool:
    """Return whether two stages at these outer steps must not train together, because one has lost its state.

    Lanes keep the stages within a round of each other, so a stage that is still at its initial weights is not late.
    """
    return min(one, other) == 0 and max(one, other) > 1 + manifest.round.in_flight


@dataclass(frozen=True)
class Census:
    """The verified records of each stage at the Unix time ``at``."""

    manifest: Manifest
    records: Sequence[Sequence[Record]]
    at: float
    refused: Sequence[int] = ()
    """The number of each stage's records that failed verification."""

    def live(self, stage: int) -> list[Record]:
        """Return the records of the running peers that hold a stage or follow it."""
        return [r for r in self.records[stage] if self.at - r.issued <= FRESH and r.state != "leaving"]

    def nodes(self, stage: int) -> list[Record]:
        """Return the records of a stage's running nodes, including those that are still loading it."""
        return [record for record in self.live(stage) if record.state in (*LOADING, *COMPUTING)]

    def outer_step(self, stage: int) -> int:
        """Return the highest outer step that any record of a stage claims."""
        start = self.manifest.chains[stage].start.head
        return max(head.outer_step for head in (start, *(record.head for record in self.records[stage])))

    @property
    def stages(self) -> range:
        return range(len(self.records))

    @property
    def lanes(self) -> int:
        """The number of lanes in which every member has taken a step."""
        return min(sum(record.step_time > 0 for record in self.nodes(stage)) for stage in self.stages)

    def problems(self) -> list[str]:
        """Return a sentence for each reason why the run cannot train."""
        steps = [self.outer_step(stage) for stage in self.stages]
        if min(steps) >= self.manifest.outer_steps:
            return []
        counts, quorum = [len(self.nodes(stage)) for stage in self.stages], self.manifest.round.quorum
        found = []
        if empty := [stage for stage in self.stages if not counts[stage]]:
            few = f"a lane needs {len(counts)} nodes, one for each stage, and the run has {sum(counts)}"
            cause = few if sum(counts) < len(counts) else "a spare node moves there, or the next one that joins"
            found.append(f"{_named(empty)} no node, so nothing is trained: {cause}")
        elif thin := [stage for stage in self.stages if counts[stage] < quorum]:
            found.append(
                f"{_named(thin)} fewer than {quorum} nodes: a round needs {quorum} lanes, which is "
                f"{quorum * len(counts)} nodes, and the run has {sum(counts)}"
            )
        held = [max((record.head.outer_step for record in self.live(stage)), default=0) for stage in self.stages]
        if lost := [stage for stage in self.stages if is_apart(self.manifest, held[stage], max(steps))]:
            found.append(
                f"{_named(lost)} no running peer with the trained weights; start an archive, or a node whose state "
                "folder has them"
            )
        for stage in self.stages[1:]:
            sides = self.nodes(stage - 1), self.nodes(stage)
            if all(sides) and not any(can_connect(record) for side in sides for record in side):
                found.append(
                    f"the nodes of stages {stage - 1} and {stage} cannot connect to each other, because none of them "
                    "accepts connections; forward the port of one of them and start it without --client, or start the "
                    "server with `atoll bootstrap --relay`"
                )
        return found


async def take_census(transport: Transport, verifier: Verifier, manifest: Manifest) -> Census:
    """Read the records of all chains, and learn their peers' addresses. Invalid records are ignored."""
    read = await asyncio.gather(*(read_records(transport, verifier, chain.run_id) for chain in manifest.chains))
    found = [[record for record in records if manifest.admits(record.peer, transport.passes)] for records, _ in read]
    # A node that has moved may have left a record in its previous stage.
    newest: dict[str, float] = {}
    for record in (record for records in found for record in records if record.state in (*LOADING, *COMPUTING)):
        newest[record.peer] = max(record.issued, newest.get(record.peer, 0.0))
    current = [
        [r for r in records if r.state not in (*LOADING, *COMPUTING) or r.issued == newest[r.peer]] for records in found
    ]
    return Census(manifest, current, transport.wall(), [refused for _, refused in read])


async def read_records(transport: Transport, verifier: Verifier, run_id: bytes) -> tuple[list[Record], int]:
    """Return the valid records of a run or chain and the number of invalid ones, and learn the peers' addresses.

    Members that were removed for failing their audits are left out, because they may go on with a fork of their own.
    """
    records, refused = {}, 0
    for bucket in await asyncio.gather(*(transport.dht.read(dht_key(run_id, n)) for n in range(BUCKETS))):
        for peer, data in bucket.items():
            if peer in transport.admission.dismissed:
                continue
            try:
                records[peer] = open_record(data, verifier, run_id, transport.wall(), peer)
            except PeerMisbehaved:
                refused += 1
            else:
                transport.learn(peer, list(records[peer].addresses))
    return [records[peer] for peer in sorted(records)], refused


def _named(stages: Iterable[int]) -> str:
    """Return the start of a sentence, such as "stage 1 has" or "stages 1 and 2 have"."""
    *first, last = map(str, stages)
    return f"stages {', '.join(first)} and {last} have" if first else f"stage {last} has"
