"""Reads the state of a run from its DHT, without taking part in the run."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

import msgspec

from atoll.node.reporting.command_warnings import print_warning
from atoll.node.reporting.join_diagnostics import Reasons, format_reasons, report_join_failures
from atoll.protocol.audit.book import auditor_of
from atoll.protocol.base.errors import NetworkError, PeerMisbehaved, TicketRefused, TransportError
from atoll.protocol.base.printable import printable
from atoll.protocol.membership.clock_skew import ClockWatch
from atoll.protocol.membership.names import fetch_names
from atoll.protocol.membership.server_disks import full_disks
from atoll.protocol.membership.ticket_refusals import refusal_of
from atoll.protocol.rules.counting.padding import fill_of
from atoll.protocol.status.audits import Audits, audits_of
from atoll.protocol.status.recruiting import unit_of
from atoll.protocol.status.view.model import LIVE
from atoll.protocol.watch.lies import LieRow, ask_lies
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.ticket import LATEST, Invitation
from atoll.protocol.wire.transport import Admission, PeerId

from .snapshot import OVERDUE, TRAINERS, Snapshot, with_stages

if TYPE_CHECKING:
    from atoll.protocol.joining.joined_run import JoinedRun
    from atoll.protocol.libp2p.transport import HivemindTransport
    from atoll.protocol.phases.log import PhaseLog
    from atoll.protocol.rules.manifest import Manifest
    from atoll.protocol.rules.phases import Phase
    from atoll.protocol.status.follower import Follower
    from atoll.protocol.watch.messages import Status
    from atoll.protocol.watch.outlook import Outlook
    from atoll.protocol.watch.proxy import Proxy
    from atoll.protocol.wire.anchor import Anchor
    from atoll.protocol.wire.identity import Signer
    from atoll.protocol.wire.peer_records import Record
    from atoll.protocol.wire.transport import Transport

    from .survey import Survey, Surveyor


ASKED = 3
"""The number of peers, besides those in the run address, that are asked in turn for the manifest."""
PATIENCE = 10.0
"""Seconds to wait for one peer to send the manifest or its commit log. The status is shown without them."""
POLLED = 16
"""The most training nodes, and the most other peers, that are asked how they are."""
POLL_TIMEOUT = 2.0
"""Seconds to wait for the answer of one of them."""
RELAYED_POLL_TIMEOUT = 8.0
"""The same for a peer behind NAT. Its relay is used only after direct attempts, which take over two seconds."""


def _in_order(records: Iterable[Record]) -> tuple[Record, ...]:
    """Return records as they are shown: the nodes first, and among them those with the most tokens."""
    return tuple(sorted(records, key=lambda r: (r.state not in TRAINERS, -r.tokens, r.name, r.peer)))


def _present(records: Iterable[Record], now: float) -> list[Record]:
    return [record for record in records if now - record.issued <= OVERDUE]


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
        self._run: JoinedRun | None = None
        self._has_audits = False
        """Whether a server has sent the auditor's records."""
        self._follower: Follower | None = None
        self._stages: list[Follower] = []
        """The followers of the stages, if the follower's phase has any."""
        self._surveyor: Surveyor | None = None
        self._clock = ClockWatch(
            transport, lonely=lambda: True, corrected=lambda: None, warn=print_warning, admits=lambda _: True
        )
        self._has_ticket = False
        self.key: Signer | None = None
        """The owner's key or a bootstrap peer's identity, with which the nodes behind an access list are asked."""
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
        from atoll.protocol.status.follower import AGAIN
        from atoll.protocol.sync.client import manifest_of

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
            manifest = await manifest_of(self._transport, self._address_with(self.key), timeout, others)
        except TicketRefused as error:
            self._transport.admission.refuse(error)
            raise
        except NetworkError as error:
            self._missing, self._not_before = str(error), self._transport.now() + AGAIN
            raise
        manifest.check_signature()
        self._manifest = manifest
        return manifest

    def _address_with(self, owner: Signer | None) -> RunAddress:
        """Return the address with a ticket that the owner signs for this process, or else with the given one."""
        address = self._address
        if owner is None:
            return address
        invitation = Invitation.issue(address.run_id, owner, address.peer_ids, uses=0, expires=LATEST)
        return RunAddress(address.run_id, address.peers, invitation)

    async def phases(self, timeout: float, records: Sequence[Record] = ()) -> PhaseLog:
        """Fetch and verify the run's transitions and announcements. Later calls update the same log.

        The auditor's records are fetched too, and the members that it has removed are ignored from then on.

        Args:
            timeout: Seconds to wait for a peer.
            records: The records of peers that may be asked, beside the bootstrap peers.

        Raises:
            NetworkError: No peer sent the manifest, or none has ever told whether the run was changed.
        """
        from atoll.protocol.phases.gossip import fetch_phases

        await self.manifest(timeout, records)
        run = self._joined()
        log = run.phases
        others = [*(PeerId(record.peer) for record in records if record.reachable), *self._transport.contacts()]
        others = [peer for peer in dict.fromkeys(others) if peer not in self._address.peer_ids]
        peers = [*self._address.peer_ids, *self._transport.random.sample(others, min(ASKED, len(others)))]
        has_answered = await fetch_phases(self._transport, log, peers, min(timeout, PATIENCE))
        if not has_answered and self._log is None:
            raise NetworkError("nobody told whether the run has been changed; check that the server is up")
        self._log = log
        if auditor_of(log.newest):
            # A server also answers a peer that it does not admit, but without the records.
            is_listed = run.admits(self._transport.peer_id) or self._transport.peer_id == log.first.owner
            may_read = is_listed and (self._has_ticket or not log.first.access.has_tickets)
            self._has_audits |= await run.audits.refresh(min(timeout, PATIENCE)) and may_read
        return log

    def _joined(self) -> JoinedRun:
        """Return the run as a guest has it, once :meth:`manifest` has returned. A command serves nothing."""
        from atoll.protocol.joining.joined_run import JoinedRun
        from atoll.protocol.phases.log import PhaseLog

        if self._run is None:
            assert self._manifest is not None
            log = self._log or PhaseLog(self._manifest, self._signer)
            self._run = JoinedRun(self._transport, self._signer, log, "guest", self._address.peer_ids)
            log.may_send_ending = lambda peer: True  # The nodes may be all that is left of a finished run.
        return self._run

    def audits(self, phase: Phase) -> Audits:
        """Return what the records that :meth:`phases` has fetched say in the run's newest phase."""
        return audits_of(self._joined().audits.book, phase, is_known=self._has_audits or not auditor_of(phase))

    @classmethod
    async def open(
        cls,
        address: RunAddress,
        folder: Path,
        timeout: float,
        *,
        quiet: bool = False,
        owner: Signer | None = None,
        listen: list[str] | None = None,
        shows_ticket: bool = True,
    ) -> RunClient:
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
        looking = None if quiet else asyncio.create_task(report_join_failures(transport, _print_reasons))
        client = cls(address, transport, signer)
        client.key = owner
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
        from atoll.protocol.joining.joined_run import Application

        manifest = await self.manifest(timeout)
        if owner is not None and owner.peer_id != manifest.owner:
            return  # The caller reports the wrong key.
        if manifest.access.has_tickets:
            with contextlib.suppress(NetworkError):  # The phases say which bootstrap peers check tickets.
                await self.phases(timeout)
        await self._joined().show_ticket(Application(self._address_with(owner).invitation, timeout))
        self._has_ticket = True

    async def read(self, timeout: float) -> Snapshot:
        """Read all valid peer records of the newest phase, waiting up to ``timeout`` seconds for the first."""
        from atoll.protocol.archive.restore_points import ask_ranges
        from atoll.protocol.chains.census import read_records
        from atoll.protocol.status.collector import read_phase
        from atoll.protocol.status.phase_rows import announcement_row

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
            # These records may have been read before the removals were known.
            records = [record for record in records if record.peer not in self._transport.admission.dismissed]
            if phase is not None:
                records, refused, census = await read_phase(self._transport, self._signer, phase, (records, refused))
            is_stopped = phase is not None and phase.state == "stopped"
            if records or is_stopped or (census is not None and any(census.records)):
                break
            self._transport.admission.check()
            if manifest is not None and manifest.access.has_tickets and not self._has_ticket:
                raise refusal_of("missing", manifest, None)
            if time.monotonic() > deadline:
                raise NetworkError(
                    f"nobody in run {self._address.run_id.hex()[:12]} answered within {timeout:.0f} s; check that the "
                    "server is up and the address is current"
                )
            await asyncio.sleep(0.5)
        snapshot, lies, disks, outlook = await asyncio.gather(
            self._snapshot(records, refused, patience),
            self._lies(),
            full_disks(self._transport, self.bootstrap),
            self.outlook(),
        )
        snapshot = replace(snapshot, full_disks=disks)
        if outlook is not None and phase is not None and outlook.phase == phase.number:
            snapshot = replace(snapshot, outlook=outlook)
        if self._log is not None:
            audits = self.audits(self._log.newest)
            snapshot = replace(snapshot, audits=audits, lies=lies)
            mentioned = {row["peer"] for row in snapshot.suspects} | {audits.auditor}
            absent = mentioned - {"", *(record.peer for record in records)}
            names = await fetch_names(self._transport, self.bootstrap, POLL_TIMEOUT) if absent else {}
            snapshot = replace(snapshot, phase=phase, announcement=announcement_row(self._log), names=names)
            snapshot = replace(snapshot, restorable=await ask_ranges(self._transport, self.bootstrap, POLL_TIMEOUT))
        elif manifest is not None:
            print_warning("nobody told whether the run has been changed, so this may be out of date")
        if census is None:
            return await self._with_last_vote(snapshot)
        self._follow(census.manifest)
        found = zip(self._stages, census.records, census.refused, strict=True)
        stages = await asyncio.gather(*(self._stage(follower, own, count, patience) for follower, own, count in found))
        return await self._with_last_vote(with_stages(snapshot, tuple(stages), census))

    async def outlook(self) -> Outlook | None:
        """Return the server's outlook. It is unsigned, and may be that of another phase than the newest."""
        from atoll.protocol.watch.outlook import ask_outlook

        if (proxy := self._proxy()) is not None:
            await proxy.vouch(POLL_TIMEOUT)
        tuner = "" if self._log is None else self._log.newest.manifest.tuning.server
        if self.key is not None and tuner in self.bootstrap:
            # The answer may be signed, so no other server speaks for the one that the owner lets keep the date.
            return await ask_outlook(self._transport, [PeerId(tuner)])
        return await ask_outlook(self._transport, self.bootstrap)

    async def _with_last_vote(self, snapshot: Snapshot) -> Snapshot:
        """If no node votes, add what the servers' pages remember."""
        from atoll.protocol.watch.last_vote import is_divergence_remembered

        if snapshot.diverged is None and await is_divergence_remembered(self._transport, self.bootstrap):
            return replace(snapshot, was_diverged=True)
        return snapshot

    @property
    def bootstrap(self) -> list[PeerId]:
        """The bootstrap peers of the address, and the owner's known changes to them."""
        return list((self._address if self._log is None else self._log.newest.address(self._address)).peer_ids)

    async def _lies(self) -> list[LieRow]:
        is_robust = self._log is not None and any(one.manifest.round.robust for one in self._log.phases)
        return await ask_lies(self._transport, dict.fromkeys(self.bootstrap)) if is_robust else []

    async def _snapshot(self, records: Iterable[Record], refused: int, patience: float) -> Snapshot:
        snapshot = await self._with_phase(Snapshot(self._address, _in_order(records), refused), patience)
        snapshot = await self._with_reports(snapshot, self._way_to_nodes())
        return replace(snapshot, survey=await self._survey(snapshot))

    async def _stage(self, follower: Follower, records: Iterable[Record], refused: int, patience: float) -> Snapshot:
        """Return the snapshot of the stage that ``follower`` follows."""
        stage = follower.manifest
        address = RunAddress(stage.run_id, self._address.peers)
        snapshot = Snapshot(address, _in_order(records), refused, needs_upgrade=stage.is_outdated)
        snapshot = await self._with_chain(self._with_settings(snapshot, stage), follower, patience)
        return await self._with_reports(snapshot, follower.transport)

    def _follow(self, manifest: Manifest) -> Follower:
        """Return the follower of a phase. It and those of the stages keep their commits until the phase changes."""
        from atoll.protocol.status.collector import follow_chains
        from atoll.protocol.status.follower import Follower

        from .survey import Surveyor

        if self._follower is None or self._follower.manifest.run_id != manifest.run_id:
            followers = follow_chains(self._transport, self._signer, manifest)
            if manifest.stage_manifests:
                self._stages = followers
                self._follower = Follower(self._transport, manifest, self._signer)
            else:
                self._follower = followers[0]
                self._surveyor = Surveyor(self._follower)
        return self._follower

    async def _with_reports(self, snapshot: Snapshot, via: Transport) -> Snapshot:
        """Add what only the peers themselves know: why they wait, how their links keep up, and any divergence."""
        from atoll.protocol.status.collector import ask_report
        from atoll.protocol.watch.messages import GetReport
        from atoll.protocol.wire.connection import has_relay

        statuses: dict[str, Status] = {}

        async def poll(record: Record) -> None:
            with contextlib.suppress(TransportError, TimeoutError):
                async with asyncio.timeout(RELAYED_POLL_TIMEOUT if has_relay(record.addresses) else POLL_TIMEOUT):
                    statuses[record.peer] = await ask_report(via, PeerId(record.peer), GetReport())

        now = self.wall()
        await asyncio.gather(*map(poll, _to_poll(_present(snapshot.records, now))))
        return replace(snapshot, reports=statuses, read_at=now)

    async def _survey(self, snapshot: Snapshot) -> Survey | None:
        is_halted = self._log is not None and self._log.newest.state != "running"
        if self._surveyor is None or is_halted or snapshot.needs_upgrade or snapshot.over:
            return None
        phase = 0 if self._log is None else self._log.newest.number
        present = _present(snapshot.records, snapshot.read_at)
        admitted = [record for record in present if record.peer in (*(snapshot.admitted or ()), *self.bootstrap)]
        in_phase = {peer: status for peer, status in snapshot.reports.items() if status.phase == phase}
        return await self._surveyor.survey(admitted, in_phase, self.bootstrap, self._way_to_nodes())

    def _way_to_nodes(self) -> Transport:
        """Return what ``watch/1`` requests are sent with."""
        return cast("Transport", self._proxy() or self._transport)

    def _proxy(self) -> Proxy | None:
        """Return the way past the run's access list, if it has one and this client has a key."""
        from atoll.protocol.watch.proxy import Proxy

        manifest = self._manifest if self._log is None else self._log.newest.manifest
        if self.key is None or manifest is None or manifest.access.admit != "list" or not self.bootstrap:
            return None
        return Proxy(self._transport, self.key, manifest, self.bootstrap)

    async def _ask_time(self) -> None:
        """Compare clocks with other peers. With a clock that is half a minute off, all records look invalid."""
        if not self._asked or self._clock.applied:  # The user may have set the clock since.
            self._asked = await self._clock.measure(is_signing=self.key is not None)

    async def _with_phase(self, snapshot: Snapshot, timeout: float) -> Snapshot:
        """Add what follows from the newest phase, and from its commits if it is running."""
        if (manifest := self._manifest) is None:
            if not self._told:
                print_warning(f"the run's quorum is not known, nor how far it is: {self._missing}")
            self._told = True
            return snapshot
        snapshot = self._with_settings(snapshot, manifest)
        newest = manifest if self._log is None else self._log.newest.manifest
        snapshot = replace(snapshot, needs_upgrade=newest.is_outdated)
        if self._log is not None and (phase := self._log.newest).number:
            manifest = phase.manifest
            if phase.state != "running":
                start = msgspec.structs.replace(GENESIS, outer_step=phase.outer_step)
                snapshot = replace(snapshot, tokens=phase.bases[0].tokens)
                return replace(snapshot, quorum=manifest.round.quorum, start=start, over=phase.state == "stopped")
        return await self._with_chain(snapshot, self._follow(manifest), timeout)

    def _with_settings(self, snapshot: Snapshot, manifest: Manifest) -> Snapshot:
        boxes = {record.peer: manifest.box_of(record.peer, self._transport.passes) for record in snapshot.records}
        return replace(snapshot, unit=unit_of(manifest), fill=fill_of(manifest.data), boxes=boxes)

    async def _with_chain(self, snapshot: Snapshot, follower: Follower, timeout: float) -> Snapshot:
        """Add what needs a chain's manifest or commit log: the anchor, the quorum and the single-peer commits."""
        from atoll.protocol.rules.group_share import capacity
        from atoll.protocol.sync.anchor_gossip import newest_anchor

        transport = follower.transport
        manifest = follower.manifest
        snapshot = replace(snapshot, start=manifest.start.head, trains_through=manifest.trains_through)
        best = snapshot.best
        anchor, signed = self._newest(snapshot.records, manifest)
        # Records cannot carry an anchor that the owner's delegate signed, so the archives are asked for it.
        archives = [PeerId(r.peer) for r in snapshot.records if r.state == "serving" and r.head.height][:ASKED]
        anchor = await newest_anchor(transport, self._signer, manifest, archives, anchor)
        return replace(
            snapshot,
            anchor=anchor,
            signed=signed,
            quorum=manifest.round.quorum,
            capacity=capacity(manifest),
            admitted=frozenset(one.peer for one in snapshot.records if manifest.admits(one.peer, transport.passes)),
            over=best.outer_step >= manifest.outer_steps,
            lone=await follower.lone_commits(best, snapshot.records, timeout),
            offenders=await follower.offenders(best, snapshot.records, timeout),
            riders=follower.free_riders(),
            tokens=await follower.tokens(best, snapshot.records, POLL_TIMEOUT),
        )

    def _newest(self, records: Sequence[Record], manifest: Manifest) -> tuple[Anchor | None, bytes]:
        """Return the organiser's newest valid anchor in ``records``, decoded and encoded."""
        from atoll.protocol.wire.anchor import newer, open_anchor

        newest: tuple[Anchor | None, bytes] = None, b""
        for signed in sorted({record.anchor for record in records if record.anchor}):
            try:
                anchor = open_anchor(signed, self._signer, manifest.run_id, PeerId(manifest.owner))
            except PeerMisbehaved:
                continue
            if newer(anchor, newest[0]):
                newest = anchor, signed
        return newest

    async def close(self) -> None:
        await self._transport.close()


def _print_reasons(reasons: Reasons) -> None:
    """Print why no peer answers. Standard output is reserved for the command's result."""
    if reasons:
        print(f"atoll: {printable(format_reasons(reasons))}", file=sys.stderr, flush=True)
