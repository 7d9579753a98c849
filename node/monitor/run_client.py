"""TODO."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.protocol.base.errors import NetworkError, PeerMisbehaved
from atoll.protocol.base.printable import printable
from atoll.protocol.membership.clock_skew import ClockWatch
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.messages import GENESIS, Head, better
from atoll.protocol.wire.transport import PeerId

from .join_diagnostics import Reasons, in_words, tell_reasons
from .solo_commits import AGAIN, LoneCommits

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.wire.anchor import Anchor
    from atoll.protocol.wire.identity import Signer
    from atoll.protocol.wire.peer_records import Record

TRAINERS = ("joining", "training", "averaging", "waiting", "finished", "leaving", "starting")
"""States of peers that train; the others are bootstrap peers and observers."""
LIVE = ("training", "averaging", "waiting")
"""States of those that make up a quorum."""
OVERDUE = 25.0
"""Seconds after which a peer that is alive has published its record anew."""
ASKED = 3
"""Peers besides those of the address who are asked for the manifest, one after another."""
PATIENCE = 10.0
"""Seconds for one peer to give what the status can do without: the manifest, and a log."""


@dataclass(frozen=True)
class Snapshot:
    """Who takes part in a run, by their own signed records, and the best head among them."""

    address: RunAddress
    records: tuple[Record, ...]
    refused: int
    """Records that were found and not believed."""
    anchor: Anchor | None = None
    """The organiser's newest anchor among them, checked."""
    sealed: bytes = b""
    """That anchor as it travels."""
    quorum: int | None = None
    """Peers that a round needs; None where nobody gave the manifest."""
    capacity: int | None = None
    """Peers that the run's outer steps are made for: ``round.max_group`` × ``outer.period``; None likewise."""
    admitted: frozenset[str] | None = None
    """Those of the peers that the manifest admits; None where nobody gave it."""
    over: bool = False
    """Whether all outer steps of the run have been taken."""
    lone: int | None = None
    """Commits of one peer alone, in a row up to the best head, as far back as a log reaches; None where that is not
    known."""

    def holds(self, record: Record) -> bool:
        """Whether a peer says that the anchor is behind its head."""
        return self.anchor is not None and record.anchored and record.anchor == self.sealed

    @property
    def best(self) -> Head:
        best = GENESIS
        for record in self.records:
            if better(record.head, best):
                best = record.head
        return best

    def live(self, now: float) -> int:
        """Peers that a round could be made of, by their own records."""
        return sum(
            record.state in LIVE and now - record.issued <= OVERDUE
            for record in self.records
            if self.admitted is None or record.peer in self.admitted
        )

    def below_quorum(self, now: float) -> bool | None:
        """Whether too few are there for a round; None where the quorum is not known."""
        return None if self.quorum is None else not self.over and self.live(now) < self.quorum

    def to_json(self, now: float) -> dict[str, Any]:
        best = self.best
        return {
            "run_id": self.address.run_id.hex(),
            "best": _head(best),
            "quorum": self.quorum,
            "capacity": self.capacity,
            "live": self.live(now),
            "below_quorum": self.below_quorum(now),
            "lone_commits": self.lone,
            "anchor": self.anchor and {"number": self.anchor.number, "head": _head(self.anchor.head)},
            "peers": [
                {
                    "peer": record.peer,
                    "name": record.name,
                    "state": record.state,
                    "head": _head(record.head),
                    "behind": best.height - record.head.height,
                    "anchored": self.holds(record),
                    "step_time": record.step_time,
                    "tokens": record.tokens,
                    "reachable": record.reachable,
                    "addresses": list(record.addresses),
                    "version": record.version,
                    "age": round(now - record.issued, 1),
                }
                for record in self.records
            ],
            "refused": self.refused,
        }


def _head(head: Head) -> dict[str, Any]:
    return {
        "id": head.id.hex(),
        "round": head.round,
        "outer_step": head.outer_step,
        "height": head.height,
        "weight": head.weight,
    }


class RunClient:
    """A client of the run's DHT, with an identity that lives as long as it does."""

    def __init__(self, address: RunAddress, transport: HivemindTransport, signer: Signer) -> None:
        self._address = address
        self._transport = transport
        self._signer = signer
        self._manifest: Manifest | None = None
        self._missing = ""
        """Why nobody gave the manifest."""
        self._not_before = float("-inf")
        self._told = False
        """Whether it was said that there is no manifest."""
        self._lone: LoneCommits | None = None
        self._clock = ClockWatch(
            transport, lonely=lambda: True, corrected=lambda: None, warn=print_warning, admits=lambda _: True
        )
        self._asked = False
        """Whether anybody has told the time."""

    @property
    def transport(self) -> HivemindTransport:
        return self._transport

    def wall(self) -> float:
        """The time by which records are judged: others', where this machine's clock is wrong."""
        return self._transport.wall()

    async def manifest(self, timeout: float, records: Sequence[Record] = ()) -> Manifest:
        """The run's manifest, checked, from a peer of the address or the owner of one of these records. Raises
        :class:`NetworkError` when nobody gives it, and then again for a while without asking."""
        from atoll.protocol.sync.server import manifest_of

        if self._manifest is not None:
            return self._manifest
        if self._transport.now() < self._not_before:
            raise NetworkError(self._missing)
        others: list[PeerId] = []
        for record in records:
            if record.reachable and record.peer not in self._address.peer_ids and len(others) < ASKED:
                others.append(PeerId(record.peer))
                self._transport.learn(others[-1], list(record.addresses))
        try:
            manifest = await manifest_of(self._transport, self._address, timeout, others)
        except NetworkError as error:
            self._missing, self._not_before = str(error), self._transport.now() + AGAIN
            raise
        manifest.check_signature()
        self._manifest = manifest
        return manifest

    @classmethod
    async def open(cls, address: RunAddress, folder: Path, timeout: float, *, quiet: bool = False) -> RunClient:
        """Raises :class:`NetworkError` when no peer of the run answers in time. quiet: say nothing while waiting."""
        from atoll.protocol.libp2p.transport import HivemindTransport
        from atoll.protocol.wire.identity import load_or_create_identity
        from atoll.protocol.wire.peer_records import RecordGate

        signer = load_or_create_identity(folder / "identity.key")
        gate = RecordGate(address.run_id, signer)
        transport = await HivemindTransport.create(
            identity_path=folder / "identity.key",
            run_id=address.run_id,
            seeds=list(address.peers),
            validator=gate,
            client_mode=True,
        )
        looking = None if quiet else asyncio.create_task(tell_reasons(transport, _print_reasons))
        try:
            await transport.wait_joined(timeout)
        except BaseException:
            await transport.close()
            raise
        finally:
            if looking is not None:
                looking.cancel()
        return cls(address, transport, signer)

    async def read(self, timeout: float) -> Snapshot:
        """All believable records; waits up to ``timeout`` seconds for the first."""
        from atoll.protocol.wire.peer_records import BUCKETS, dht_key, open_record

        deadline = time.monotonic() + timeout
        while True:
            clock = self._clock.applied
            async with asyncio.TaskGroup() as group:
                group.create_task(self._ask_time())
                keys = [dht_key(self._address.run_id, bucket) for bucket in range(BUCKETS)]
                reading = [group.create_task(self._transport.dht.read(key)) for key in keys]
            if self._clock.applied != clock:
                continue  # some of what was found has been judged by the wrong time
            records: dict[str, Record] = {}
            refused = 0
            for bucket in reading:
                for peer, data in bucket.result().items():
                    try:
                        records[peer] = open_record(
                            data, self._signer, self._address.run_id, self._transport.wall(), peer
                        )
                    except PeerMisbehaved:
                        refused += 1
            if records or time.monotonic() > deadline:
                break
            await asyncio.sleep(0.5)
        if not records:
            raise NetworkError(
                f"no peer of run {self._address.run_id.hex()[:12]} answered within {timeout:.0f} s; "
                "check that the bootstrap peer is up and the address is current"
            )
        order = sorted(records.values(), key=lambda r: (r.state not in TRAINERS, -r.tokens, r.name, r.peer))
        return await self._with_rules(Snapshot(self._address, tuple(order), refused), min(timeout, PATIENCE))

    async def _ask_time(self) -> None:
        """A healthy run looks dead to whoever judges its records by a clock that is wrong by half a minute."""
        if not self._asked or self._clock.applied:  # which somebody may set meanwhile
            self._asked = await self._clock.measure()

    async def _with_rules(self, snapshot: Snapshot, timeout: float) -> Snapshot:
        """The same with what only the manifest and a log tell: the organiser's anchor, whether a quorum is there, and
        what the head is."""
        try:
            manifest = await self.manifest(timeout, snapshot.records)
        except NetworkError as error:
            if not self._told:
                print_warning(f"the run's quorum is not known, and no anchor can be checked: {error}")
            self._told = True
            return snapshot
        self._lone = self._lone or LoneCommits(self._transport, manifest, self._signer)
        best = snapshot.best
        anchor, sealed = self._newest(snapshot.records, PeerId(manifest.owner))
        return replace(
            snapshot, anchor=anchor, sealed=sealed, quorum=manifest.round.quorum,
            capacity=manifest.round.max_group * manifest.outer.period,
            admitted=frozenset(record.peer for record in snapshot.records if manifest.admits(PeerId(record.peer))),
            over=best.outer_step >= manifest.outer_steps,
            lone=await self._lone.up_to(best, snapshot.records, timeout),
        )  # fmt: skip

    def _newest(self, records: Sequence[Record], owner: PeerId) -> tuple[Anchor | None, bytes]:
        """The newest anchor of the organiser that these peers tell of."""
        from atoll.protocol.wire.anchor import newer, open_anchor

        newest: tuple[Anchor | None, bytes] = None, b""
        for sealed in sorted({record.anchor for record in records if record.anchor}):
            try:
                anchor = open_anchor(sealed, self._signer, self._address.run_id, owner)
            except PeerMisbehaved:
                continue
            if newer(anchor, newest[0]):
                newest = anchor, sealed
        return newest

    async def close(self) -> None:
        await self._transport.close()


def print_warning(message: str) -> None:
    print(f"atoll: warning: {printable(message)}", file=sys.stderr, flush=True)


def _print_reasons(reasons: Reasons) -> None:
    """On standard error: what the command has found out is all that belongs on the other."""
    if reasons:
        print(f"atoll: {printable(in_words(reasons))}", file=sys.stderr, flush=True)
