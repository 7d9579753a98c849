"""Reads the state of a run from its DHT, without taking part in the run."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgspec

from atoll.protocol.base.errors import NetworkError, PeerMisbehaved, TransportError
from atoll.protocol.base.printable import printable
from atoll.protocol.membership.admission import open_admission, refusal_of
from atoll.protocol.membership.clock_skew import ClockWatch
from atoll.protocol.membership.names import fetch_names
from atoll.protocol.membership.server_disks import full_disks
from atoll.protocol.watch.lies import LieRow, ask_lies
from atoll.protocol.watch.links import Link, link_fields, pace_setter
from atoll.protocol.watch.messages import known_reachability
from atoll.protocol.watch.recruiting import unit_of
from atoll.protocol.watch.suspects import Suspect, removal_of, suspects
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.connection import Connection, connection_of, has_relay
from atoll.protocol.wire.messages import GENESIS, Head, better
from atoll.protocol.wire.peer_records import is_helper
from atoll.protocol.wire.ticket import LATEST, Invitation
from atoll.protocol.wire.transport import Admission, PeerId

from .join_diagnostics import Reasons, in_words, tell_reasons

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport
    from atoll.protocol.phases.log import PhaseLog
    from atoll.protocol.pipeline.census import Census
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.rules.offenders import Riding
    from atoll.protocol.rules.phases import Phase
    from atoll.protocol.watch.follower import Follower
    from atoll.protocol.watch.messages import Status
    from atoll.protocol.watch.updates import AnnouncementRow
    from atoll.protocol.wire.anchor import Anchor
    from atoll.protocol.wire.identity import Signer
    from atoll.protocol.wire.peer_records import Record
    from atoll.protocol.wire.transport import Transport

    from .survey import Survey, Surveyor

TRAINERS = ("joining", "training", "averaging", "waiting", "finished", "leaving", "starting", "standby")
"""The states of nodes, as opposed to bootstrap peers and observers."""
LIVE = ("training", "averaging", "waiting")
"""The states of nodes that count towards the quorum."""
OVERDUE = 25.0
"""Seconds within which a running peer renews its record."""
ASKED = 3
"""The number of peers, besides those in the run address, that are asked in turn for the manifest."""
PATIENCE = 10.0
"""Seconds to wait for one peer to send the manifest or its commit log. The status is shown without them."""
POLLED, POLL_TIMEOUT = 16, 2.0
"""The most training nodes, and the most other peers, that are asked how they are, and the seconds for an answer."""


@dataclass(frozen=True)
class Snapshot:
    """The peers of a run according to their signed records, and the best head among them."""

    address: RunAddress
    records: tuple[Record, ...]
    refused: int
    """The number of records that failed verification."""
    anchor: Anchor | None = None
    """The organiser's newest valid anchor in the records."""
    sealed: bytes = b""
    """That anchor in its signed, encoded form."""
    quorum: int | None = None
    """The number of peers that a round needs, or None if the manifest is unavailable."""
    capacity: int | None = None
    """The number of peers that the run is sized for, if known."""
    admitted: frozenset[str] | None = None
    """The ids of the peers in ``records`` that the manifest admits, if known."""
    over: bool = False
    """Whether all outer steps of the run have been taken."""
    lone: int | None = None
    """The number of consecutive single-peer commits that end in the best head, as far as a log reaches, if known."""
    offenders: list[dict[str, Any]] | None = None
    """The peers that robust merging has clipped repeatedly, or None if it is off or no commit log is available."""
    divergences: Mapping[str, str] = field(default_factory=dict)
    """For each peer that answered, why its training counts as diverged, or an empty string."""
    reasons: Mapping[str, str] = field(default_factory=dict)
    """For each peer that answered, why it waits, or an empty string."""
    stages: tuple[Snapshot, ...] = ()
    """In a run with stages, the snapshot of each. ``records`` then holds only those of the bootstrap peers."""
    census: Census | None = None
    """The records of all stages, if the run has any."""
    phase: Phase | None = None
    """The newest phase, which all other fields describe, if it is known."""
    announcement: AnnouncementRow | None = None
    start: Head = GENESIS
    """The head before the phase's first commit."""
    links: Mapping[str, Link] = field(default_factory=dict)
    """For each node that answered, how its link keeps up with the rounds."""
    rests: Mapping[str, str] = field(default_factory=dict)
    """For each node that rests, the state to show."""
    unit: str = "tokens"
    """What the commits count: ``tokens``, or the ``samples`` of a user's own loop."""
    is_steerable: bool = False
    boxes: Mapping[str, str] = field(default_factory=dict)
    """The id of each peer's box, or else its own."""
    lies: Sequence[LieRow] = ()
    """The lies of which a bootstrap peer has a proof."""
    riders: Mapping[str, Riding] = field(default_factory=dict)
    names: Mapping[str, str] = field(default_factory=dict)
    """The names that the bootstrap peers remember. They are fetched only if a liar is absent."""
    restorable: Sequence[tuple[int, int]] = ()
    """The ranges of outer steps to which the archives can rewind the run."""
    reachable: Mapping[str, bool | None] = field(default_factory=dict)
    """For each peer that answered, whether it can be dialled, or None if nobody has tested that."""
    full_disks: Sequence[str] = ()
    """A warning for each server whose disk is full."""
    survey: Survey | None = None
    """The measurement of the recent rounds, if the run trains without stages and its nodes tell of a whole round."""

    def connection_of(self, record: Record) -> Connection:
        """Return how others connect to a peer."""
        is_reachable = self.reachable.get(record.peer, known_reachability(None, record))
        return connection_of(is_reachable, has_relay(record.addresses))

    @property
    def suspects(self) -> list[Suspect]:
        """The liars, free riders and repeat offenders of the whole run."""
        names = {**self.names, **{r.peer: r.name for one in (self, *self.stages) for r in one.records}}
        manifest = None if self.phase is None else self.phase.manifest
        banned, removal = ((), None) if manifest is None else (manifest.access.banned, removal_of(manifest))
        return suspects(self.lies, self.riders, self.offenders or (), names=names, banned=banned, removal=removal)

    @property
    def pace_setter(self) -> str | None:
        """The peer whose link sets the pace of the rounds, if any does."""
        return pace_setter(self.links.values())

    def link_of(self, record: Record) -> dict[str, Any]:
        """Return the JSON fields about a peer's link."""
        return link_fields(self.links.get(record.peer), record.upload, record.download, has_work=record.tokens > 0)

    @property
    def is_halted(self) -> bool:
        """Whether the run is paused or stopped."""
        return self.phase is not None and self.phase.state != "running"

    @property
    def state(self) -> str:
        """``running``, ``paused``, ``stopped`` or ``finished``."""
        return self.phase.state if self.phase and self.is_halted else "finished" if self.over else "running"

    @property
    def diverged(self) -> bool | None:
        """Whether more than half of the peers that answered have diverged, or None if none answered."""
        return 2 * sum(map(bool, self.divergences.values())) > len(self.divergences) if self.divergences else None

    def holds(self, record: Record) -> bool:
        """Return whether a peer claims that its chain contains the anchor."""
        return self.anchor is not None and record.anchored and record.anchor == self.sealed

    @property
    def best(self) -> Head:
        """The best head. With stages, it is that of the stage that has taken the fewest outer steps."""
        if self.stages:
            return min((stage.best for stage in self.stages), key=lambda head: head.outer_step)
        best = self.start
        for record in self.records:
            if better(record.head, best):
                best = record.head
        return best

    def live(self, now: float) -> int:
        """Return the number of peers whose records show that they could join a round, in the thinnest stage."""
        if self.stages:
            return min(stage.live(now) for stage in self.stages)
        return sum(
            record.state in LIVE and now - record.issued <= OVERDUE
            for record in self.records
            if self.admitted is None or record.peer in self.admitted
        )

    def below_quorum(self, now: float) -> bool | None:
        """Return whether too few peers are present for a round, or None if the quorum is unknown."""
        return None if self.quorum is None else self.state == "running" and self.live(now) < self.quorum

    def to_json(self, now: float) -> dict[str, Any]:
        fields = self._own_json(now) | {"state": self.state, "announcement": msgspec.to_builtins(self.announcement)}
        fields |= {"phase": self.phase and self.phase.number, "restorable": self.restorable}
        fields["full_disks"] = list(self.full_disks)
        fields["compute"] = self.survey and self.survey.use.to_json()
        fields |= {"suspects": self.suspects, "banned": self.phase and list(self.phase.manifest.access.banned)}
        if self.census is not None:
            stages = [stage._own_json(now) for stage in self.stages]
            fields["peers"] += [peer | {"stage": n} for n, stage in enumerate(stages) for peer in stage.pop("peers")]
            fields |= {"stages": stages, "lanes": self.census.lanes, "problems": self.census.problems()}
        return fields

    def _own_json(self, now: float) -> dict[str, Any]:
        best = self.best
        return {
            "run_id": self.address.run_id.hex(),
            "best": _head(best),
            "quorum": self.quorum,
            "capacity": self.capacity,
            "live": self.live(now),
            "below_quorum": self.below_quorum(now),
            "lone_commits": self.lone,
            "offenders": self.offenders,
            "diverged": self.diverged,
            "pace_setter": self.pace_setter,
            "unit": self.unit,
            "anchor": self.anchor and {"number": self.anchor.number, "head": _head(self.anchor.head)},
            "peers": [
                {
                    "peer": record.peer,
                    "name": record.name,
                    "box": self.boxes.get(record.peer, record.peer),
                    "state": self.rests.get(record.peer, record.state),
                    "reason": self.reasons.get(record.peer) or None,
                    "helper": is_helper(record),
                    "divergence": self.divergences.get(record.peer) or None,
                    "head": _head(record.head),
                    "behind": best.height - record.head.height,
                    "anchored": self.holds(record),
                    "step_time": record.step_time,
                    "tokens": record.tokens,
                    "reachable": record.reachable,
                    "connection": self.connection_of(record),
                    "addresses": list(record.addresses),
                    "version": record.version,
                    "age": round(now - record.issued, 1),
                    **self.link_of(record),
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


def _to_poll(records: Sequence[Record]) -> list[Record]:
    """Return the peers to ask. A crowd on standby must not displace the nodes from which the run is measured."""
    asked = [record for record in records if record.state not in ("serving", "leaving") and record.addresses]
    asked.sort(key=lambda record: not record.reachable)
    training = [record for record in asked if record.state in LIVE]
    others = [record for record in asked if record.state not in LIVE]
    return [*training[:POLLED], *others[:POLLED]]


class RunClient:
    """A read-only client of a run's DHT, with a temporary identity."""

    def __init__(self, address: RunAddress, transport: HivemindTransport, signer: Signer) -> None:
        self._address = address
        self._transport = transport
        self._signer = signer
        self._manifest: Manifest | None = None
        self._missing = ""
        """Why the manifest could not be fetched."""
        self._not_before = float("-inf")
        self._told = False
        """Whether the user has been warned that the manifest is unavailable."""
        self._log: PhaseLog | None = None
        self._follower: Follower | None = None
        self._surveyor: Surveyor | None = None
        self._followed = b""
        """The run id of the follower's chain."""
        self._clock = ClockWatch(
            transport, lonely=lambda: True, corrected=lambda: None, warn=print_warning, admits=lambda _: True
        )
        self._has_ticket = False
        self._stages: list[RunClient] = []
        self._asked = False
        """Whether any peer has answered a request for its time."""

    @property
    def transport(self) -> HivemindTransport:
        return self._transport

    @property
    def signer(self) -> Signer:
        return self._signer

    def wall(self) -> float:
        """Return the Unix time for checking records, corrected by other peers' clocks if ours is wrong."""
        return self._transport.wall()

    async def manifest(self, timeout: float, records: Sequence[Record] = ()) -> Manifest:
        """Fetch and verify the run's manifest, from a peer in the run address or in ``records``.

        Raises:
            NetworkError: No peer sent it. For a while, later calls then fail without asking again.
        """
        from atoll.protocol.sync.server import manifest_of
        from atoll.protocol.watch.follower import AGAIN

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

    async def phases(self, timeout: float, records: Sequence[Record] = ()) -> PhaseLog:
        """Fetch and verify the run's transitions and announcements. Later calls update the same log.

        Args:
            timeout: Seconds to wait for a peer.
            records: The records of peers that may be asked, beside the bootstrap peers.

        Raises:
            NetworkError: No peer sent the manifest, or none has ever told whether the run was changed.
        """
        from atoll.protocol.phases.gossip import fetch_phases
        from atoll.protocol.phases.log import PhaseLog

        log = self._log or PhaseLog(await self.manifest(timeout, records), self._signer)
        others = [*(PeerId(record.peer) for record in records if record.reachable), *self._transport.contacts()]
        others = [peer for peer in dict.fromkeys(others) if peer not in self._address.peer_ids]
        peers = [*self._address.peer_ids, *self._transport.random.sample(others, min(ASKED, len(others)))]
        has_answered = await fetch_phases(self._transport, log, peers, min(timeout, PATIENCE))
        if log.first.access.steerable and not has_answered and self._log is None:
            raise NetworkError("no peer told whether the run has been changed; check that the bootstrap peer is up")
        self._log = log
        return log

    @classmethod
    async def open(
        cls, address: RunAddress, folder: Path, timeout: float, *, quiet: bool = False, owner: Signer | None = None,
        listen: list[str] | None = None, shows_ticket: bool = True,
    ) -> RunClient:  # fmt: skip
        """Connect to a run.

        Args:
            address: The run address.
            folder: A folder for the temporary identity.
            timeout: Seconds to wait for a peer.
            quiet: Whether to omit the messages about unreachable peers while waiting.
            owner: The key of the run's owner, who needs no invitation to a run with tickets.
            listen: The multiaddresses to listen on, by default a free loopback port.
            shows_ticket: Whether to call :meth:`show_ticket` if there is an owner or an invitation.

        Raises:
            NetworkError: No peer of the run answered in time.
        """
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
            listen=listen,
            client_mode=True,
        )
        transport.admission = Admission(bootstrap_peers=address.peer_ids)
        looking = None if quiet else asyncio.create_task(tell_reasons(transport, _print_reasons))
        client = cls(address, transport, signer)
        try:
            await transport.wait_joined(timeout)
            if shows_ticket and (owner is not None or address.invitation is not None):
                await client.show_ticket(owner, timeout)
        except BaseException:
            await transport.close()
            raise
        finally:
            if looking is not None:
                looking.cancel()
        return client

    async def show_ticket(self, owner: Signer | None, timeout: float) -> None:
        """Become a guest if the run has tickets. The owner signs a ticket that lasts as long as this process."""
        manifest, address = await self.manifest(timeout), self._address
        invitation = address.invitation
        if owner is not None:
            if owner.peer_id != manifest.owner:
                return  # The caller reports the wrong key.
            invitation = Invitation.issue(address.run_id, owner, address.peer_ids, uses=0, expires=LATEST)
        if manifest.access.admit == "ticket":
            with contextlib.suppress(NetworkError):  # The phases say which bootstrap peers check tickets.
                await self.phases(timeout)
        await open_admission(
            self._transport, self._signer, manifest, "guest", address.peer_ids, invitation=invitation, timeout=timeout
        )
        self._has_ticket = True

    async def read(self, timeout: float) -> Snapshot:
        """Read all valid peer records of the newest phase, waiting up to ``timeout`` seconds for the first."""
        from atoll.protocol.archive.restore_points import ask_ranges
        from atoll.protocol.pipeline.census import read_records, take_census
        from atoll.protocol.watch.phase_rows import announcement_row
        from atoll.protocol.watch.poller import bootstrap_records

        deadline, patience = time.monotonic() + timeout, min(timeout, PATIENCE)
        while True:
            clock, manifest, phase, census = self._clock.applied, None, None, None
            reading = read_records(self._transport, self._signer, self._address.run_id)
            _, (records, refused) = await asyncio.gather(self._ask_time(), reading)
            if self._clock.applied != clock:
                continue  # Some records were checked before the clock was corrected.
            with contextlib.suppress(NetworkError):
                manifest = await self.manifest(patience, records)
                phase = (await self.phases(patience, records)).newest
            if phase is not None and phase.number:
                later, refused = await read_records(self._transport, self._signer, phase.id)
                records = list({record.peer: record for record in (*bootstrap_records(records), *later)}.values())
            if phase is not None and phase.state == "running" and self.stages(phase.manifest):
                census = await take_census(self._transport, self._signer, phase.manifest)
            is_stopped = phase is not None and phase.state == "stopped"
            if records or is_stopped or (census is not None and any(census.records)):
                break
            self._transport.admission.check()
            if manifest is not None and manifest.access.admit == "ticket" and not self._has_ticket:
                raise refusal_of("missing", manifest, None)
            if time.monotonic() > deadline:
                raise NetworkError(
                    f"no peer of run {self._address.run_id.hex()[:12]} answered within {timeout:.0f} s; "
                    "check that the bootstrap peer is up and the address is current"
                )
            await asyncio.sleep(0.5)
        snapshot, lies, disks = await asyncio.gather(
            self._snapshot(records, refused, patience), self._lies(), full_disks(self._transport, self.bootstrap)
        )
        snapshot = replace(snapshot, full_disks=disks)
        if self._log is not None:
            is_absent = {lie.peer for lie in lies} - {record.peer for record in records}
            names = await fetch_names(self._transport, self.bootstrap, POLL_TIMEOUT) if is_absent else {}
            snapshot = replace(snapshot, phase=phase, announcement=announcement_row(self._log), lies=lies, names=names)
            archives = self.bootstrap if snapshot.is_steerable else ()
            snapshot = replace(snapshot, restorable=await ask_ranges(self._transport, archives, POLL_TIMEOUT))
        elif manifest is not None:
            print_warning("no peer told whether the run has been changed, so this shows its first phase")
        if census is None:
            return snapshot
        found = zip(self._stages, census.records, census.refused, strict=True)
        stages = await asyncio.gather(*(stage._snapshot(own, count, patience) for stage, own, count in found))
        return _with_stages(snapshot, tuple(stages), census)

    @property
    def bootstrap(self) -> list[PeerId]:
        """The bootstrap peers of the address, and the owner's known changes to them."""
        return list((self._address if self._log is None else self._log.newest.address(self._address)).peer_ids)

    async def _lies(self) -> list[LieRow]:
        is_checked = self._log is not None and any(one.manifest.round.is_checked for one in self._log.phases)
        return await ask_lies(self._transport, dict.fromkeys(self.bootstrap)) if is_checked else []

    async def _snapshot(self, records: Iterable[Record], refused: int, patience: float) -> Snapshot:
        order = sorted(records, key=lambda r: (r.state not in TRAINERS, -r.tokens, r.name, r.peer))
        snapshot = await self._with_rules(Snapshot(self._address, tuple(order), refused), patience)
        return await self._with_reports(snapshot)

    def stages(self, manifest: Manifest) -> list[RunClient]:
        """Return a client for each of the run's stages, which shares this one's connection and must not be closed."""
        from atoll.protocol.pipeline.network import chain_transports

        if [one._address.run_id for one in self._stages] != [stage.run_id for stage in manifest.stage_manifests]:
            self._stages = []
            for stage, own in zip(manifest.stage_manifests, chain_transports(self._transport, manifest), strict=False):
                address = RunAddress(stage.run_id, self._address.peers)
                self._stages.append(RunClient(address, cast("HivemindTransport", own), self._signer))
                self._stages[-1]._manifest = stage
        return self._stages

    async def _with_reports(self, snapshot: Snapshot) -> Snapshot:
        """Add what only the peers themselves know: why they wait, how their links keep up, and any divergence."""
        from atoll.protocol.watch.messages import GetReport, GetStatus, public_reason
        from atoll.protocol.watch.poller import ask_report

        found: dict[str, Status] = {}

        async def poll(record: Record) -> None:
            with contextlib.suppress(TransportError, TimeoutError):
                async with asyncio.timeout(POLL_TIMEOUT):
                    found[record.peer] = await ask_report(
                        self._transport, PeerId(record.peer), GetReport(), GetStatus()
                    )

        present = [record for record in snapshot.records if self.wall() - record.issued <= OVERDUE]
        await asyncio.gather(*map(poll, _to_poll(present)))
        rests = {peer: one.details.rest for peer, one in found.items() if one.details and one.details.rest}
        return replace(
            snapshot,
            survey=await self._survey(snapshot, present, found),
            reachable={peer: known_reachability(status, None) for peer, status in found.items()},
            rests={peer: printable(state) for peer, (state, _) in rests.items()},
            divergences={peer: public_reason(status.divergence) for peer, status in found.items()},
            reasons={peer: public_reason(rests.get(peer, ("", one.reason))[1]) for peer, one in found.items()},
            links={peer: one.details.link for peer, one in found.items() if one.details and one.details.link},
        )

    async def _survey(self, snapshot: Snapshot, present: list[Record], found: dict[str, Status]) -> Survey | None:
        is_halted = self._log is not None and self._log.newest.state != "running"
        if self._surveyor is None or is_halted or snapshot.over:
            return None
        phase = 0 if self._log is None else self._log.newest.number
        admitted = [record for record in present if record.peer in (*(snapshot.admitted or ()), *self.bootstrap)]
        statuses = {peer: status for peer, status in found.items() if status.phase == phase}
        return await self._surveyor.survey(admitted, statuses, self.bootstrap)

    async def _ask_time(self) -> None:
        """Compare clocks with other peers. With a clock that is half a minute off, all records look invalid."""
        if not self._asked or self._clock.applied:  # The user may have set the clock since.
            self._asked = await self._clock.measure()

    async def _with_rules(self, snapshot: Snapshot, timeout: float) -> Snapshot:
        """Add what needs the manifest or a commit log: the anchor, the quorum and the single-peer commits."""
        from atoll.protocol.pipeline.network import chain_transports
        from atoll.protocol.rules.group_share import capacity
        from atoll.protocol.sync.anchor_gossip import newest_anchor
        from atoll.protocol.watch.follower import Follower

        from .survey import Surveyor

        if (manifest := self._manifest) is None:
            if not self._told:
                print_warning(f"the run's quorum is not known, and no anchor can be checked: {self._missing}")
            self._told = True
            return snapshot
        transport: Transport = self._transport
        boxes = {record.peer: manifest.box_of(record.peer, transport.passes) for record in snapshot.records}
        snapshot = replace(snapshot, unit=unit_of(manifest), is_steerable=manifest.access.steerable, boxes=boxes)
        if self._log is not None and (phase := self._log.newest).number:
            manifest = phase.manifest
            if phase.state != "running":
                start = msgspec.structs.replace(GENESIS, outer_step=phase.outer_step)
                return replace(snapshot, quorum=manifest.round.quorum, start=start, over=phase.state == "stopped")
            transport = transport if manifest.stage_manifests else chain_transports(transport, manifest)[0]
        if self._follower is None or self._followed != manifest.run_id:
            self._follower, self._followed = Follower(transport, manifest, self._signer), manifest.run_id
            if manifest.whole.stages.count == 1:
                self._surveyor = Surveyor(self._transport, manifest, self._follower)
        follower, snapshot = self._follower, replace(snapshot, start=manifest.start.head)
        best = snapshot.best
        anchor, sealed = self._newest(snapshot.records, manifest)
        # Records cannot carry an anchor that the owner's delegate signed, so the archives are asked for it.
        archives = [PeerId(r.peer) for r in snapshot.records if r.state == "serving" and r.head.height][:ASKED]
        anchor = await newest_anchor(transport, self._signer, manifest, archives, anchor)
        return replace(
            snapshot, anchor=anchor, sealed=sealed, quorum=manifest.round.quorum,
            capacity=capacity(manifest),
            admitted=frozenset(one.peer for one in snapshot.records if manifest.admits(one.peer, transport.passes)),
            over=best.outer_step >= manifest.outer_steps,
            lone=await follower.lone_commits(best, snapshot.records, timeout),
            offenders=await follower.offenders(best, snapshot.records, timeout), riders=follower.free_riders(),
        )  # fmt: skip

    def _newest(self, records: Sequence[Record], manifest: Manifest) -> tuple[Anchor | None, bytes]:
        """Return the organiser's newest valid anchor in ``records``, decoded and encoded."""
        from atoll.protocol.wire.anchor import newer, open_anchor

        newest: tuple[Anchor | None, bytes] = None, b""
        for sealed in sorted({record.anchor for record in records if record.anchor}):
            try:
                anchor = open_anchor(sealed, self._signer, manifest.run_id, PeerId(manifest.owner))
            except PeerMisbehaved:
                continue
            if newer(anchor, newest[0]):
                newest = anchor, sealed
        return newest

    async def close(self) -> None:
        await self._transport.close()


def _with_stages(whole: Snapshot, stages: tuple[Snapshot, ...], census: Census) -> Snapshot:
    """Return the snapshot of a whole run with what its stages show. A finding in one stage holds for the run."""
    lone = max(stage.lone or 0 for stage in stages)
    offenders = [row for stage in stages for row in stage.offenders or ()]
    anchors = [stage.anchor for stage in stages if stage.anchor is not None]
    return replace(
        whole,
        stages=stages,
        census=census,
        over=all(stage.over for stage in stages),
        refused=whole.refused + sum(census.refused),
        anchor=min(anchors, key=lambda anchor: anchor.head.outer_step) if len(anchors) == len(stages) else None,
        lone=lone if lone or all(stage.lone is not None for stage in stages) else None,
        offenders=offenders if offenders or all(stage.offenders is not None for stage in stages) else None,
        riders={peer: riding for stage in stages for peer, riding in stage.riders.items()},
        divergences={peer: reason for stage in stages for peer, reason in stage.divergences.items()},
    )


def print_warning(message: str) -> None:
    print(f"atoll: warning: {printable(message)}", file=sys.stderr, flush=True)


def _print_reasons(reasons: Reasons) -> None:
    """Print why no peer answers. Standard output is reserved for the command's result."""
    if reasons:
        print(f"atoll: {printable(in_words(reasons))}", file=sys.stderr, flush=True)
