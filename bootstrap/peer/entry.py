"""Runs a bootstrap peer, which serves the manifest, the pinned files and its part of the DHT at a stable address.

A bootstrap peer does not train or vote. The run continues while it is down, and reconnects when it returns. With
an archive (:mod:`atoll.protocol.archive`), it also follows the run and keeps its state.
"""

import asyncio
import contextlib
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from atoll.protocol.base.event_log import EVENT_FILE, EventLog
from atoll.protocol.base.shutdown import ending, on_signals
from atoll.protocol.base.state_folder import IRREPLACEABLE, StateFolder
from atoll.protocol.joining.joined_run import Role, join_run
from atoll.protocol.libp2p.peers.peer_cache import PeerBook
from atoll.protocol.membership.names import NameBook
from atoll.protocol.phases.disks import FolderDisks
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.status.options import LOOPBACK, url_of
from atoll.protocol.status.options import listen as listen_for_page
from atoll.protocol.watch.first_server import give_prepared_link
from atoll.protocol.wire.address import Multiaddr, peer_of
from atoll.protocol.wire.identity import Ed25519Signer, Signer, open_identity
from atoll.protocol.wire.local_address import keep_local_address
from atoll.protocol.wire.peer_records import RecordGate
from atoll.protocol.wire.transport import Transport

from .archive import archive_events, check_archive
from .duties import DUTIES
from .duties.traffic import with_helper_share
from .options import BootstrapOptions, check_options
from .own_address import OwnAddress, run_address
from .ports import keep_ports, same_ports, wait_for_ports, were_there
from .run_archive import running
from .server import Server, say, warn
from .server_watch import ServerWatch
from .shared_port import DAEMON_LISTEN, SharedPort
from .sharing import FirstData, find_first_data

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport

IDENTITY_FILE = "identity.key"
HOST_FILES = ("host.json", "run.toml")
"""What ``atoll host`` needs to resume. The owner's key is not among them, because it is meant to be taken away."""


async def run_bootstrap(options: BootstrapOptions) -> int:
    """Serve the run until a signal arrives, and return the exit code: 0 after SIGTERM, 130 after Ctrl-C.

    Raises:
        AtollError: The peer cannot start.
    """
    check_options(options)
    run = options.run
    phases = PhaseLog(run.manifest, Ed25519Signer.generate())
    with contextlib.suppress(OSError):  # An unusable folder is reported when it is locked.
        phases = PhaseLog.read(run.folder, run.manifest, Ed25519Signer.generate())
    is_further_server = bool(options.peers)  # It stays so when the owner has removed all the others.
    removed = phases.newest.servers.removed
    options = replace(options, peers=tuple(text for text in options.peers if peer_of(text) not in removed))
    first_data = await find_first_data(options, phases.newest.manifest, say, is_further_server=is_further_server)
    async with contextlib.AsyncExitStack() as stack:
        locked = stack.enter_context(StateFolder(run.folder, kept=(*IRREPLACEABLE, *HOST_FILES)))
        shared_port = stack.enter_context(listen_for_page(str(options.watch.http))) if options.shares_port else None
        page = options.watch if shared_port is None else replace(options.watch, http=f"{LOOPBACK}:0")
        watch = await stack.enter_async_context(ServerWatch(page))
        is_new_run = not (is_further_server or (run.folder / IDENTITY_FILE).exists())
        link_obstacle = None
        if run.files is not None and not is_further_server:
            link_obstacle = give_prepared_link(run.files, run.folder, run.manifest)
        signer, warning = open_identity(run.folder / IDENTITY_FILE)
        # `atoll run` recognises a new run by this name.
        NameBook(run.folder).add({signer.peer_id: "bootstrap"} if is_new_run else {})
        log = EventLog(run.folder / EVENT_FILE, signer.peer_id, echo=watch.on_event)
        stack.callback(log.close)
        if warning is not None:
            warn(log, warning)
        if link_obstacle is not None:
            warn(log, f"the manifest's link {link_obstacle}; make one for this server with `atoll ticket new-link`")
        if options.archive is not None:  # It may refuse a new identity, which the warning then explains.
            check_archive(options.archive, phases.newest.manifest, signer)
        await stack.enter_async_context(locked.mending(partial(warn, log)))
        book = PeerBook(run.folder)
        transport = await _open_transport(options, signer, log, book, phases)
        stack.push_async_callback(transport.close)
        if shared_port is not None:
            daemon_port = Multiaddr.parse(transport.bound()[-1]).port
            monitor_port = urlsplit(str(watch.url)).port or 0
            sharing = SharedPort(monitor_port, daemon_port, options.trusted_proxies, partial(warn, log))
            await stack.enter_async_context(sharing.serving(shared_port))
            watch.url = url_of(shared_port)
        own = OwnAddress(transport, partial(run_address, run, signer, options=options))
        if options.upnp:
            page_port = urlsplit(str(watch.url)).port if options.watch.is_page_public else None
            await stack.enter_async_context(own.behind_router(options.announce, page_port, say, partial(warn, log)))
        await serve(transport, signer, phases, options, log=log, watch=watch, own=own, book=book, first_data=first_data)
        return ending().code


async def serve(
    transport: Transport,
    signer: Signer,
    phases: PhaseLog,
    options: BootstrapOptions,
    *,
    log: EventLog,
    watch: ServerWatch,
    own: OwnAddress,
    book: PeerBook,
    first_data: FirstData,
) -> None:
    """Join the run, start :data:`.duties.DUTIES`, and return after a signal. This works on any transport."""
    others = [peer for text in options.peers if (peer := Multiaddr.parse(text).peer) is not None]
    role: Role = "bootstrap" if options.archive is None else "archive"
    disks, events = FolderDisks(options.run.folder), archive_events(log.write, partial(warn, log))
    stop = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        run = await stack.enter_async_context(join_run(transport, signer, phases, role, others, disks, events))
        stack.enter_context(on_signals(stop.set))
        async with running(stop.wait()) as tasks:
            server = Server(run, options, log, watch, own, book, first_data, stack, tasks)
            for start in DUTIES:
                await start(server)
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        log.write("exit", code=ending().code, reason=ending().reason, finished=False)


async def _open_transport(
    options: BootstrapOptions, signer: Ed25519Signer, log: EventLog, book: PeerBook, phases: PhaseLog
) -> HivemindTransport:
    from atoll.protocol.libp2p.transport import HivemindTransport

    run = options.run
    gate = RecordGate(run.manifest.run_id, signer)
    gate.admits = lambda peer: phases.admits(peer, gate.passes) or peer == signer.peer_id

    places = same_ports(run.folder, options.listen)
    if again := were_there(run.folder, places):
        await wait_for_ports(again, lambda text: warn(log, text))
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
        keep_ports(run.folder, transport.bound())
        keep_local_address(run.folder, transport.peer_id, transport.bound())
    except OSError as error:
        warn(log, f"the port could not be saved ({error.strerror}), so this server's address may change on a restart")
    return transport
