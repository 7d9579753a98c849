"""Runs a bootstrap peer, which serves the manifest, the pinned files and its part of the DHT at a stable address.

A bootstrap peer does not train or vote. The run continues while it is down, and reconnects when it returns. With
an archive (:mod:`atoll.protocol.archive`), it also follows the run and keeps its state.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import json
import os
import shlex
import sys
import time
from collections.abc import Awaitable, Callable, Sequence, Set
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import atoll
from atoll.monitoring.options import LOOPBACK, WatchOptions, url_of
from atoll.monitoring.options import listen as listen_for_page
from atoll.monitoring.service import Watch
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import DataChanged, DataError, ResourceError, UsageError, WrongRun
from atoll.protocol.base.event_log import EVENT_FILE, EventLog
from atoll.protocol.base.printable import printable
from atoll.protocol.base.rates import UNCAPPED, Caps
from atoll.protocol.base.shutdown import aside, ending, on_signals
from atoll.protocol.base.state_folder import IRREPLACEABLE, StateFolder, default_state, folder_error
from atoll.protocol.libp2p.daemon.ports import reserve
from atoll.protocol.libp2p.daemon.proxied import TRUSTED_PROXIES
from atoll.protocol.libp2p.peers.peer_cache import PeerBook
from atoll.protocol.libp2p.peers.run_handshake import OTHER_RUN
from atoll.protocol.membership.names import NameBook
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.signed_manifest import load_signed
from atoll.protocol.sync.data_pieces import LOCAL_SOURCES
from atoll.protocol.sync.files import FileServer, files_beside
from atoll.protocol.wire.address import Multiaddr, RunAddress, peer_of
from atoll.protocol.wire.identity import Ed25519Signer, open_identity
from atoll.protocol.wire.local_address import keep_local_address
from atoll.protocol.wire.peer_records import RecordGate
from atoll.protocol.wire.transport import PeerId

from .anchors import EXPIRES_IN as EXPIRES_IN
from .anchors import PUBLISH_EVERY as PUBLISH_EVERY
from .archive import ArchiveOptions, archive_events, check_archive, check_folder, keep_manifest, permission_expiry
from .own_address import OwnAddress
from .shared_port import DAEMON_LISTEN, SharedPort, is_shared
from .sharing import PhaseFiles, SharedRange, missing_files, shared_data, unshared_data
from .traffic import count_traffic, follow_helper_share, with_helper_share
from .watch import monitor_events

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport
    from atoll.protocol.phases.gossip import PhaseGossip

IDENTITY_FILE = "identity.key"
PORT_FILE = "port"
"""The file that lists the port of each listen address, in order.

When any port will do, a restarted peer takes the same one again, because it has been published or forwarded.
"""
ADDRESS_FILE = "address"
"""The file with the run address of the previous start. It is used to warn when the address changes."""
HOST_FILES = ("host.json", "run.toml")
"""What ``atoll host`` needs to resume. The owner's key is not among them, because it is meant to be taken away."""
PROGRESS_EVERY = 5.0
PORT_PATIENCE = 20.0
"""Seconds to wait for the ports of the previous start, which a killed process may hold a little longer."""
PORT_RETRY = 0.5
REFRESH_WITHIN = 3.0
"""Seconds that a starting peer waits for other peers to tell it of changes to the run."""
PEERS_WITHIN = 15.0
"""Seconds that a starting peer waits to learn which run the peers of ``--peer`` serve."""
LOST_AFTER = 60.0
"""Seconds without an answer from another server, after which the organiser is told how to remove it."""


@dataclass(frozen=True)
class Run:
    """The run that a bootstrap peer serves."""

    manifest: Manifest
    toml: bytes
    """The manifest in the form in which it is sent to peers."""
    folder: Path
    """The state folder of this bootstrap peer."""
    files: Path | None = None
    """The folder of the files that the manifest pins."""


@dataclass(frozen=True)
class BootstrapOptions:
    run: Run
    listen: tuple[str, ...]
    announce: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    """The multiaddresses of the run's other bootstrap peers, including ``/p2p/``."""
    address_file: Path | None = None
    as_json: bool = False
    share_data: tuple[Path, ...] | None = None
    """Where the data to serve is. An empty tuple means the paths in the manifest, and None serves no data."""
    watch: WatchOptions = field(default_factory=WatchOptions)
    """The web page."""
    archive: ArchiveOptions | None = None
    """The archive's settings, or None to keep no state of the run."""
    relay_rate: float | None = None
    """The most bytes per second to relay between members, or None to relay nothing."""
    caps: Caps = UNCAPPED
    """The upload and download caps."""
    upnp: bool = False
    """Whether to have the router forward the ports."""
    trusted_proxies: int = TRUSTED_PROXIES
    """The number of reverse proxies in front of the page's port, if peers connect through it."""

    @property
    def shares_port(self) -> bool:
        """Whether peers connect through the page's port."""
        return self.watch.serves_page and is_shared(self.listen, self.announce)


def load_run(path: Path, state: Path | None = None) -> Run:
    """Read and check the manifest to serve.

    Raises:
        ManifestError: The manifest is malformed or pins no data.
        SignatureError: It is unsigned, or its signature is invalid.
        VersionError: It needs an unsupported protocol version.
    """
    manifest = load_signed(path)
    folder = state if state is not None else default_state(manifest.run_id, "bootstrap-")
    return Run(manifest, manifest.to_toml().encode(), folder, files_beside(path))


async def run_bootstrap(options: BootstrapOptions) -> int:
    """Serve the run until a signal arrives, and return the exit code: 0 after SIGTERM, 130 after Ctrl-C.

    Raises:
        AtollError: The peer cannot start.
    """
    run = options.run
    for text in (*options.announce, *options.peers):
        Multiaddr.parse(text)
    for text in options.listen:
        Multiaddr.parse(text, listen=True)
    paths, first = options.share_data, run.manifest
    if first.access.admit == "earned" and options.archive is None:
        raise UsageError('with access.admit = "earned", a server must see who trains; add --archive')
    check_folder(run.folder, first)
    phases = PhaseLog(first, Ed25519Signer.generate())
    with contextlib.suppress(OSError):  # An unusable folder is reported when it is locked.
        phases = PhaseLog.read(run.folder, first, Ed25519Signer.generate())
    is_further_server = bool(options.peers)  # It stays so when the owner has removed all the others.
    removed = phases.newest.servers.removed
    options = replace(options, peers=tuple(text for text in options.peers if peer_of(text) not in removed))
    # A steerable run may have other data by now, or get local data later.
    is_first_data = phases.newest.manifest.data == first.data
    is_waiting = first.access.steerable and first.data.get("source") not in (*LOCAL_SOURCES, "private")
    shared: list[SharedRange] = []
    changed_file = None
    verified_since = time.time_ns()
    if paths is not None and is_first_data and not is_waiting:
        try:
            shared = await aside(lambda: shared_data(first, run.files, paths, _say))
        except DataError as error:
            if paths or not is_further_server:  # Otherwise the data comes from the other bootstrap peers.
                # The owner can give new data only to a live run, so a peer that has served it before starts anyway.
                can_be_changed = first.access.steerable and (run.folder / ADDRESS_FILE).exists()
                # Given paths hold a copy, which is mended by copying again or by correcting the path.
                if paths or not (isinstance(error, DataChanged) and can_be_changed):
                    raise
                changed_file = error.file
    stop = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        locked = stack.enter_context(StateFolder(run.folder, kept=(*IRREPLACEABLE, *HOST_FILES)))
        shared_port = stack.enter_context(listen_for_page(str(options.watch.http))) if options.shares_port else None
        page = options.watch if shared_port is None else replace(options.watch, http=f"{LOOPBACK}:0")
        watch = await stack.enter_async_context(Watch(page))
        is_new_run = not (is_further_server or (run.folder / IDENTITY_FILE).exists())
        signer, warning = open_identity(run.folder / IDENTITY_FILE)
        # `atoll run` recognises a new run by this name.
        NameBook(run.folder).add({signer.peer_id: "bootstrap"} if is_new_run else {})
        log = EventLog(run.folder / EVENT_FILE, signer.peer_id, echo=watch.on_event)
        stack.callback(log.close)
        if warning is not None:
            _warn(log, warning)
        if options.archive is not None:  # It may refuse a new identity, which the warning then explains.
            check_archive(options.archive, phases.newest.manifest, signer)
        await stack.enter_async_context(locked.mending(partial(_warn, log)))
        book = PeerBook(run.folder)
        transport = await _open_transport(options, signer, log, book, phases)
        stack.push_async_callback(transport.close)
        if shared_port is not None:
            daemon_port = Multiaddr.parse(transport.bound()[-1]).port
            monitor_port = urlsplit(str(watch.url)).port or 0
            sharing = SharedPort(monitor_port, daemon_port, options.trusted_proxies, partial(_warn, log))
            await stack.enter_async_context(sharing.serving(shared_port))
            watch.url = url_of(shared_port)
        elif options.trusted_proxies != TRUSTED_PROXIES:
            _warn(log, "--trusted-proxies has no effect, because no peers come through the page's port")
        own = OwnAddress(transport, partial(run_address, run, signer, options=options))
        if options.upnp:
            page_port = urlsplit(str(watch.url)).port if options.watch.is_page_public else None
            await stack.enter_async_context(own.behind_router(options.announce, page_port, _say, partial(_warn, log)))
        from atoll.monitoring.stored import stored_results
        from atoll.protocol.archive.results import serve_results
        from atoll.protocol.archive.stated_license import serve_license
        from atoll.protocol.audit.gate import Gate
        from atoll.protocol.audit.keeper import AuditKeeper
        from atoll.protocol.membership.admission import TicketAdmission, open_admission
        from atoll.protocol.phases.disks import FolderDisks
        from atoll.protocol.phases.gossip import PhaseGossip, fetch_phases
        from atoll.protocol.sync.server import serve_manifest
        from atoll.protocol.watch.credit_keeper import CreditKeeper
        from atoll.protocol.watch.proof_keeper import ProofKeeper

        from .disk_watch import DiskWatch
        from .roles import Roles
        from .run_archive import running

        others = [peer for text in options.peers if (peer := Multiaddr.parse(text).peer) is not None]
        await fetch_phases(transport, phases, ())  # The stored badges may come from servers that the owner has added.
        await open_admission(transport, signer, run.manifest, "bootstrap", others, folder=run.folder, events=log.write)
        await _check_peers(transport, others, log)
        stack.enter_context(on_signals(stop.set))
        warn = partial(_warn, log)
        gossip = PhaseGossip(
            transport,
            phases,
            FolderDisks(run.folder),
            bootstrap=others,
            events=archive_events(log.write, warn),
            takes_any_ending=options.archive is None,
        )
        await stack.enter_async_context(gossip)
        await gossip.refresh(REFRESH_WITHIN)
        if isinstance(transport.admission, TicketAdmission):
            await transport.admission.exchange(REFRESH_WITHIN)  # This shows whether the others accept this peer.
        if options.archive is not None:
            await stack.enter_async_context(CreditKeeper(gossip, signer, run.folder, is_archive=True))
        await stack.enter_async_context(ProofKeeper(gossip, signer, run.folder, is_bootstrap=True))
        audits = await stack.enter_async_context(
            AuditKeeper(gossip, signer, FolderDisks(run.folder), is_bootstrap=True)
        )
        await serve_results(
            transport, partial(stored_results, run.folder), partial(phases.admits, passes=transport.passes)
        )
        await serve_license(transport, run.folder, partial(phases.admits, passes=transport.passes))
        files = FileServer(transport, partial(phases.admits, passes=transport.passes))
        if run.files is not None:
            files.add_folder(run.files)
        later = PhaseFiles(transport, files, run.folder, run.files, paths, _say, warn)
        await later.watch.add(shared, first.data, verified_since)
        roles = Roles(gossip, signer, run.folder, run.files, options.archive, later, log, book, warn)
        later.served |= {first.data.get("files")} if shared else set()
        if changed_file is not None:
            later.report_changed(first.data, changed_file)
        if first.access.steerable:
            await later.start(signer, first)
        else:
            later.serve_stored()
        # An archive publishes its head first, so that no newcomer gets the manifest and takes the run for a new one.
        serving, *starting = await stack.enter_async_context(running(roles.run(), roles.is_serving.wait(), stop.wait()))
        await asyncio.wait([serving, *starting], return_when=asyncio.FIRST_COMPLETED)
        if serving.done():
            serving.result()
        if options.archive is not None:
            keep_manifest(run.folder, first)
        await serve_manifest(transport, run.toml)
        await files.start()
        address = str(phases.newest.address(own.current()))
        log.write(
            "start",
            run=run.manifest.run_id,
            name="bootstrap",
            run_name=run.manifest.name,
            version=atoll.__version__,
            pid=os.getpid(),
            addresses=transport.addresses(),
            device="none",
        )
        log.write("state", state="waiting" if transport.admission.is_shut_out else "serving")
        _tell(options, address, signer, watch.url, phases.newest.manifest, is_forwarded=own.is_forwarded)
        for line in () if options.as_json else roles.notes:
            _say(line)
        disk = DiskWatch(gossip, run.folder, None if options.archive is None else options.archive.budget, warn)
        gate = None
        if first.access.admit == "earned" and isinstance(transport.admission, TicketAdmission):
            gate = Gate(transport.admission, audits, roles.attendance)
        watching = watch.running(
            transport,
            signer,
            run.manifest,
            run.folder,
            monitor_events(log, _say, is_url_shown=options.as_json and os.isatty(2)),
            str(own.current()),
            is_data_shared=options.share_data is not None,
            phases=phases,
            restorable=roles.restorable,
            has_changed_data=lambda: later.has_changed(phases.newest.manifest.data),
            disk_forecast=lambda: disk.forecast,
            permission=partial(permission_expiry, run.folder, options.archive, first, signer),
            own_address=own.current,
            audit_book=audits.book,
            seats=lambda: None if gate is None else gate.seats,
        )
        await stack.enter_async_context(watching)
        if _only_here(transport.addresses()) and not _only_here(list(options.listen)):
            message = "nobody but this machine can reach this address; say how others do with --announce"
            if options.as_json and options.announce:  # `atoll host` starts it so, and has warned with its own option.
                log.write("warning", message=message)
            else:
                _warn(log, message)
        elif not options.as_json and (note := _only_near(transport.addresses())):
            _say(note)
        if run.files is not None and is_first_data and (warning := missing_files(run.manifest, run.files)):
            _warn(log, warning)
        if paths is None and (warning := unshared_data(phases.newest.manifest, bool(options.peers))):
            _warn(log, warning)
        if paths is not None and is_first_data and is_waiting and not options.as_json:
            _warn(log, "there is no data to share until `atoll run set --data` gives the run local files")
        added = {peer for phase in phases.phases for peer in phase.bootstrap}
        own_addresses = {text for text in own.current().peers if peer_of(text) == signer.peer_id}
        if was := _another_address(run.folder, address, added - own_addresses):
            _warn(
                log,
                f"this peer's address was {was} until now; start it with --listen, --announce and --peer as then, or "
                "publish the new one",
            )
        duties: list[Awaitable[object]] = [serving, _progress(transport, log), later.watch.run(), stop.wait()]
        duties.append(disk.run())
        if gate is not None:
            duties.append(gate.run())
        duties += [_follow_address(gossip, own, address, options, log), _report_lost(transport, phases, own, log)]
        relay = None
        if options.relay_rate is not None:
            from .relay import Relay

            admission, has_tickets = transport.admission, run.manifest.access.has_tickets
            relay = Relay(
                transport, admission.admits, options.relay_rate, log.write,
                is_guest=lambda peer: has_tickets and admission.allows(peer, "sync/1"),
            )  # fmt: skip
            duties.append(relay.run())
        duties.append(count_traffic(run.folder, transport, lambda: 0 if relay is None else relay.bytes_relayed))
        duties.append(follow_helper_share(run.folder, transport))
        async with running(*duties) as tasks:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        log.write("exit", code=ending().code, reason=ending().reason, finished=False)
        return ending().code


async def _open_transport(
    options: BootstrapOptions, signer: Ed25519Signer, log: EventLog, book: PeerBook, phases: PhaseLog
) -> HivemindTransport:
    from atoll.protocol.libp2p.transport import HivemindTransport

    run = options.run
    gate = RecordGate(run.manifest.run_id, signer)
    gate.admits = lambda peer: phases.admits(peer, gate.passes) or peer == signer.peer_id

    places = _same_ports(run.folder, options.listen)
    if again := _were_there(run.folder, places):
        await wait_for_ports(again, lambda text: _warn(log, text))
    often, known = book.seeds()
    caps = with_helper_share(options.caps, run.folder)
    transport = await HivemindTransport.create(
        identity_path=run.folder / IDENTITY_FILE,
        run_id=run.manifest.run_id,
        listen=[*places, DAEMON_LISTEN] if options.shares_port else list(places),
        announce=list(options.announce) or None,
        seeds=[*options.peers, *often],
        known=known,
        validator=gate,
        caps=replace(caps, relay=min(options.relay_rate or 0.0, caps.upload, caps.download)),
    )
    transport.add_runs(chain.run_id for chain in run.manifest.chains)
    try:
        _keep_ports(run.folder, transport.bound())
        keep_local_address(run.folder, transport.peer_id, transport.bound())
    except OSError as error:
        _warn(log, f"the port could not be saved ({error.strerror}), so this peer's address may change on a restart")
    return transport


async def _check_peers(transport: HivemindTransport, peers: list[PeerId], log: EventLog) -> None:
    """Raise :class:`WrongRun` if one of these peers serves another run. One that is down may return, so only warn."""
    for reason in (await transport.first_answers(peers, PEERS_WITHIN)).values():
        if OTHER_RUN in reason:
            raise WrongRun(f"--peer {reason.rpartition('. ')[0]}; name only bootstrap peers of this run")
        _warn(log, f"--peer {reason}. It stays in the address, and is tried again")


async def _follow_address(
    gossip: PhaseGossip, own: OwnAddress, address: str, options: BootstrapOptions, log: EventLog
) -> None:
    """Keep this peer's address, and the peers that the owner signs, in the address files, which hold ``address``."""
    from .run_archive import running

    while True:
        phase = gossip.log.newest
        cause = "the router has another address" if own.moved.is_set() else "the owner has changed the bootstrap peers"
        own.moved.clear()
        newest_address = str(phase.address(own.current()))
        if newest_address != address:
            address = newest_address
            _say(f"{cause}; publish this address: {address}")
            for file in filter(None, (options.run.folder / ADDRESS_FILE, options.address_file)):
                try:
                    replace_file(file, f"{address}\n".encode())
                except OSError as error:
                    _warn(log, f"the new address could not be written to {file}: {error.strerror}")
        async with running(gossip.changed(phase), own.moved.wait()) as news:
            await asyncio.wait(news, return_when=asyncio.FIRST_COMPLETED)


async def _report_lost(transport: HivemindTransport, phases: PhaseLog, own: OwnAddress, log: EventLog) -> None:
    """Warn once when other servers have stopped answering, with the command that removes them."""
    heard_at: dict[PeerId, float] = {}
    reported: set[PeerId] = set()
    while True:
        await asyncio.sleep(PROGRESS_EVERY)
        address = phases.newest.address(own.current())
        now = transport.now()
        silent = transport.unreached()
        heard_at = {peer: heard_at.get(peer, now) if peer in silent else now for peer in address.peer_ids}
        lost = {peer for peer, moment in heard_at.items() if now - moment >= LOST_AFTER}
        newly_lost = lost - reported
        if newly_lost and phases.first.access.steerable and not transport.admission.is_shut_out:
            gone = [text for text in address.peers if peer_of(text) in lost]
            remaining = [text for text in address.peers if peer_of(text) not in lost]
            cause = f"no answer from the server {', '.join(gone)} for {LOST_AFTER:g} s"
            remedy = f"atoll run set {address} --key owner.key --peer {','.join(remaining)}"
            log.write("warning", message=cause)
            _say(f"warning: {cause}. If it is lost for good, the owner removes it with:\n    {remedy}")
        reported = lost


async def wait_for_ports(
    addresses: Sequence[str], warn: Callable[[str], None], patience: float = PORT_PATIENCE
) -> None:
    """Wait until the ports of the published addresses are free. Nodes would not find this peer on other ports.

    Raises:
        ResourceError: The ports are still taken after ``patience`` seconds.
    """
    loop = asyncio.get_running_loop()
    deadline, warned = loop.time() + patience, False
    while True:
        try:
            reserve(list(addresses)).release()
            return
        except ResourceError as error:
            if loop.time() >= deadline:
                raise ResourceError(
                    f"{error}. It is the port that this run's address was published with; stop its user, or choose "
                    "another one with --listen and publish the new address"
                ) from None
            if not warned:
                warned = True
                warn(f"{error}; waiting for it, at most {patience:.0f} s")
        await asyncio.sleep(PORT_RETRY)


def _warn(log: EventLog, message: str) -> None:
    log.write("warning", message=message)
    _say(f"warning: {printable(message)}")


def _say(text: str) -> None:
    with contextlib.suppress(OSError):  # The peer keeps serving when its standard error is closed.
        print(f"atoll: {text}", file=sys.stderr, flush=True)


def _ports(folder: Path) -> list[int]:
    """Return the ports of the previous start in the order of its ``--listen`` options, if they are known."""
    try:
        ports = [int(line) for line in (folder / PORT_FILE).read_text("utf-8").split()]
    except (OSError, ValueError):
        return []
    return ports if all(0 < port < 65536 for port in ports) else []


def _same_ports(folder: Path, listen: tuple[str, ...]) -> tuple[str, ...]:
    """Return ``listen`` with each port 0 replaced by the port of the previous start."""
    same = list(listen)
    for at, port in enumerate(_ports(folder)[: len(same)]):
        address = Multiaddr.parse(same[at], listen=True)
        if address.port == 0:
            same[at] = str(replace(address, port=port))
    return tuple(same)


def _were_there(folder: Path, listen: tuple[str, ...]) -> list[str]:
    """Return the addresses that use a port of the previous start, which a dying process may still hold."""
    ports = _ports(folder)
    return [text for text in listen if Multiaddr.parse(text, listen=True).port in ports]


def _keep_ports(folder: Path, bound: list[str]) -> None:
    ports = [Multiaddr.parse(text, listen=True).port for text in bound]
    replace_file(folder / PORT_FILE, "".join(f"{port}\n" for port in ports).encode())


def _another_address(folder: Path, address: str, added: Set[str] = frozenset()) -> str:
    """Save ``address``, and return this run's previous one if it differs in more than the owner's ``added`` peers."""
    file, was = folder / ADDRESS_FILE, ""
    with contextlib.suppress(OSError, UnicodeDecodeError):  # Losing this warning must not stop the peer.
        if file.exists():
            was = file.read_text("utf-8").strip()
        if was != address:
            replace_file(file, f"{address}\n".encode())
    (old_run, _, old), (run, _, new) = was.partition("@"), address.partition("@")
    return was if old_run == run and (set(old.split(",")) ^ set(new.split(","))) - added else ""


def run_address(run: Run, signer: Ed25519Signer, own: list[str], options: BootstrapOptions) -> str:
    """Return the address that volunteers join with. Loopback addresses are left out if there are others."""
    if not own:
        raise ResourceError(
            "the bootstrap peer found no address under which others could reach it; give one with --announce"
        )
    parsed = [Multiaddr.parse(text) for text in own]
    outside = [found for found in parsed if not found.loopback] or parsed
    outside.sort(key=lambda found: (not _anywhere(found), found.host == "ip6", found.transport != ("tcp",)))
    mine = [str(found.at(signer.peer_id)) for found in outside[:4]]
    return str(RunAddress(run.manifest.run_id, [*mine, *options.peers]))


def _only_here(addresses: list[str]) -> bool:
    return all(Multiaddr.parse(text, listen=True).loopback for text in addresses)


def _only_near(addresses: list[str]) -> str:
    """Return a hint if all non-loopback addresses are private, or else an empty string."""
    parsed = [address for address in map(Multiaddr.parse, addresses) if not address.loopback]
    if not parsed or any(_anywhere(address) for address in parsed):
        return ""
    return (
        "only machines in the same network can dial this address; for others forward the port, and give the public "
        "address with --announce HOST:PORT"
    )


def _anywhere(address: Multiaddr) -> bool:
    try:
        return ipaddress.ip_address(address.name).is_global
    except ValueError:
        return True  # A DNS name is assumed to be public.


def _tell(
    options: BootstrapOptions,
    address: str,
    signer: Ed25519Signer,
    url: str | None = None,
    current: Manifest | None = None,
    *,
    is_forwarded: bool | None = None,
) -> None:
    if options.address_file is not None:
        try:
            options.address_file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(options.address_file, f"{address}\n".encode())
        except OSError as error:
            fault = folder_error(options.address_file, error)
            raise type(fault)(str(fault).replace("--state", "--address-file")) from error
    manifest = options.run.manifest
    if options.as_json:
        fields = {"address": address, "run_id": manifest.run_id.hex(), "name": manifest.name, "peer": signer.peer_id}
        fields["state"] = str(options.run.folder)
        if url:
            fields["url"] = url
        router = {} if is_forwarded is None else {"forwarded": is_forwarded}
        print(json.dumps(fields | router), flush=True)
    else:
        # Standard output holds only the address, for scripts.
        with contextlib.suppress(BrokenPipeError):
            print(address, flush=True)
        for line in _invitation(
            current or manifest, address, options.address_file, is_sharing=options.share_data is not None
        ):
            _say(line)


def _invitation(manifest: Manifest, address: str, file: Path | None, *, is_sharing: bool) -> list[str]:
    """Return the lines that tell the organiser which run this is and how others join it."""
    begins = manifest.round.quorum
    text = " --data PATH" if manifest.data.get("source") in ("text", "files", "private") and not is_sharing else ""
    begins *= manifest.stages.count
    run = manifest.first.run_id.hex()[:12]
    lines = [
        f"this is the address of run {run} ({manifest.name}, rounds: {manifest.budget.rounds}); "
        f"training begins when {begins} {'nodes are' if begins > 1 else 'node is'} there",
        f"to join: atoll node {address}{text}",
    ]
    if manifest.access.has_tickets:
        return [lines[0], f"to invite a volunteer: atoll ticket issue {address} --key KEYFILE"]
    if manifest.model.get("source") == "module":
        lines[-1] = f'to join, in the training script: atoll.join("{address}", model)'
    elif file is not None:
        lines.append(f"to join on this machine: atoll node {shlex.quote(f'@{file.absolute()}')}{text}")
    return [*lines, f"to see who is there: atoll status {address}"]


async def _progress(transport: HivemindTransport, log: EventLog) -> None:
    while True:
        log.write(
            "progress",
            state="serving",
            bytes_sent=transport.bytes_sent,
            bytes_received=transport.bytes_received,
            peers=len(transport.neighbours()),
        )
        await asyncio.sleep(PROGRESS_EVERY)
